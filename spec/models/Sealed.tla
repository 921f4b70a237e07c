------------------------------- MODULE Sealed -------------------------------
(***************************************************************************)
(* Encrypted objects: in which memory and in which order a rank encrypts,  *)
(* decrypts, checks and uses them, with default settings (format 5) and    *)
(* with `secret_file` (format 4).                                          *)
(*                                                                         *)
(* The other models assume that the store computes no checksum.  Here      *)
(* OTHERS may.  They read and rewrite all OUTSIDE memory at any time: the  *)
(* store's memory, the rank's buffers for ciphertext, and with             *)
(* `secret_file` the disk tier.  So that memory is no variable, and each   *)
(* read of it returns whatever they choose.  They lack the secrets, and    *)
(* cannot reach the staging rows or the default's plain disk tier.         *)
(*                                                                         *)
(* Engines save three keys, and one rank loads the key "mine".  A save     *)
(* only gives the others more to choose from, so all saves come between    *)
(* loads.  The trailer's tag of the key is left out, so the cipher alone   *)
(* must be enough.  A CPU takes a plain file's sum during the copy into    *)
(* the block, as RankTransfers shows; here the sum comes first.  The model *)
(* says nothing about what names reveal.                                   *)
(*                                                                         *)
(* ASSUMED  Only a holder of a secret can make a tag, and a tag fits only  *)
(*          its own AES key, nonce, associated data and bytes.  AES-GCM    *)
(*          gives that while no nonce repeats under an AES key.            *)
(*          The kernel's random bytes do not repeat.                       *)
(*          No plain object is forged before the conversion has ended.     *)
(*          The release that stored those objects relied on that, too.     *)
(***************************************************************************)
EXTENDS Naturals

CONSTANTS Count,     \* the number of pieces of each object
          Salts      \* one for each save

Pieces == 1..Count
Keys == {"mine", "other block", "other tenant"}

(* Bytes are named after the key and the piece that they belong to.  Others
   give "forged" bytes a right sum; "damaged" bytes have a wrong sum. *)
Bytes(what) == [index \in Pieces |-> <<what, index>>]
Empty == Bytes("none")
Least(numbers) == {least \in numbers : \A other \in numbers : least <= other}

VARIABLES secretFile,\* whether the engine has `secret_file`
          made,      \* every encrypted piece that an engine has made
          sinceStart,\* the salts that the saving process has used since its start
          repeated,  \* whether a nonce has been used twice under one AES key
          converted, \* whether the plain objects of an earlier release have been converted
          file,      \* the plain file of "mine" in the disk tier
          load,      \* its step, its secret, the pieces that it wants, and the number that the object seems to have
          row,       \* the load's staging row
          block,     \* the load's KV block
          exposed    \* whether plain KV has been outside
saveVars == <<made, sinceStart, repeated>>
loadVars == <<load, row, block>>
vars == <<secretFile, saveVars, converted, file, loadVars, exposed>>

Idle == [step |-> "idle", secret |-> "new", wanted |-> {}, count |-> Count]

-----------------------------------------------------------------------------
(* The rules.  Each mutant replaces one definition. *)

Name(key) == key                                \* a keyed digest of the whole key, with its tenant
AesKey(secret, salt, name) == <<secret, salt, name>>
Nonce(stored, index) == stored + index
Associated(index, count) == <<index, count>>    \* others choose the stored nonce, so the nonce binds nothing
NextSalts == Least(Salts \ {piece.salt : piece \in made})
WritingSecret == "new"
SaveRowIsPrivate == TRUE
LoadRowIsPrivate == TRUE
CipherWritesPrivately == TRUE                   \* it may read its own output again, to compute the tag
CipherReadsPrivately == TRUE                    \* it may read its input twice: for the tag, and for the bytes
Fits(tag, expected) == tag = expected
MayUse == load.step = "checked"
ReadsPlainNames == FALSE
DiskIsPlain == ~secretFile
FileIsSound(bytes) == bytes # Bytes("damaged")  \* by its sum; an encrypted object needs no sum
ObjectIsSound(bytes) == bytes # Bytes("damaged")
MayConvert == ~converted

-----------------------------------------------------------------------------
StoredNonce == 1                                \* the salt alone makes each AES key new

Tag(secret, salt, key, stored, index, count, bytes) ==
  [aesKey |-> AesKey(secret, salt, Name(key)), nonce |-> Nonce(stored, index),
   associated |-> Associated(index, count), bytes |-> bytes]

Object(secret, salt, key, bytes) ==
  {[secret |-> secret, salt |-> salt, index |-> index,
    tag |-> Tag(secret, salt, key, StoredNonce, index, Count, bytes[index])] : index \in Pieces}

Init ==
  /\ secretFile \in BOOLEAN /\ converted = secretFile   \* no plain object has a key of format 4
  /\ made = Object("old", 0, "mine", Bytes("mine")) /\ sinceStart = {} /\ repeated = FALSE
  /\ file = Empty /\ load = Idle /\ row = Empty /\ block = Empty /\ exposed = FALSE

(* A private row is encrypted, and the result goes outside. *)
Encrypt(key, bytes) ==
  \E salt \in NextSalts, tagged \in IF CipherWritesPrivately THEN {bytes} ELSE {bytes, Bytes("forged")} :
    LET new == Object(WritingSecret, salt, key, tagged)
        Clash(a, b) == a.tag.aesKey = b.tag.aesKey /\ a.tag.nonce = b.tag.nonce
    IN /\ made' = made \cup new /\ sinceStart' = sinceStart \cup {salt}
       /\ repeated' = (repeated \/ \E a \in new : \E b \in made \cup (new \ {a}) : Clash(a, b))

Save(key) ==
  /\ load = Idle /\ Encrypt(key, Bytes(key))
  /\ exposed' = (exposed \/ ~SaveRowIsPrivate)
  /\ UNCHANGED <<secretFile, converted, file, loadVars>>

(* The saving process restarts or forks. *)
Restart ==
  /\ load = Idle /\ sinceStart' = {}
  /\ UNCHANGED <<secretFile, made, repeated, converted, file, loadVars, exposed>>

(* What the store may have under the plain name of "mine". *)
PlainObjects == {Bytes("mine"), Bytes("damaged")} \cup IF converted THEN {Bytes("forged")} ELSE {}

Convert ==
  /\ load = Idle /\ MayConvert /\ converted' = TRUE
  /\ \E bytes \in PlainObjects : IF ObjectIsSound(bytes) THEN Encrypt("mine", bytes) ELSE UNCHANGED saveVars
  /\ UNCHANGED <<secretFile, file, loadVars, exposed>>

(* An encrypted file is one more place outside, so only plain files have actions. *)
WriteFile ==
  /\ load = Idle /\ DiskIsPlain
  /\ file' \in {Bytes("mine"), Bytes("damaged")} \cup IF secretFile THEN {Bytes("forged")} ELSE {}
  /\ exposed' = (exposed \/ secretFile)
  /\ UNCHANGED <<secretFile, saveVars, converted, loadVars>>

ReadPlain(bytes) ==
  /\ load = Idle /\ row' = bytes
  /\ load' = [Idle EXCEPT !.step = IF FileIsSound(bytes) THEN "checked" ELSE "refused", !.wanted = Pieces]
  /\ UNCHANGED <<secretFile, saveVars, converted, block, exposed>>

ReadFile == file # Empty /\ ReadPlain(file) /\ file' = Empty

(* A load wants all pieces, or only those with its heads.  The object's size tells it the number of pieces. *)
Begin(secret, wanted, count) ==
  /\ load = Idle /\ file = Empty
  /\ \/ /\ load' = [step |-> "reading", secret |-> secret, wanted |-> wanted, count |-> count]
        /\ UNCHANGED <<secretFile, saveVars, converted, row, block, exposed>>
     \/ ReadsPlainNames /\ \E bytes \in PlainObjects : ReadPlain(bytes)
  /\ UNCHANGED file

Unread == {index \in load.wanted : index <= load.count /\ row[index] = Empty[index]}

(* Others offer any piece that they have seen, with any nonce, as it is or with changed bytes.
   The cipher writes the bytes into the row before it knows whether their tag fits. *)
Decrypt(index) ==
  /\ load.step = "reading" /\ index \in Unread
  /\ \E piece \in made, stored \in 0..Count : \E bytes, tagged \in {piece.tag.bytes, <<"forged", index>>} :
       /\ CipherReadsPrivately => tagged = bytes
       /\ row' = [row EXCEPT ![index] = bytes]
       /\ load' = IF Fits(piece.tag, Tag(load.secret, piece.salt, "mine", stored, index, load.count, tagged))
                  THEN load ELSE [load EXCEPT !.step = "refused"]
  /\ UNCHANGED <<secretFile, saveVars, converted, file, block, exposed>>

Accept ==
  /\ load.step = "reading" /\ Unread = {} /\ \E index \in load.wanted : index <= load.count
  /\ load' = [load EXCEPT !.step = "checked"]
  /\ row' \in IF LoadRowIsPrivate THEN {row} ELSE {row, Bytes("forged")}
  /\ exposed' = (exposed \/ ~LoadRowIsPrivate)
  /\ UNCHANGED <<secretFile, saveVars, converted, file, block>>

Fill ==
  /\ MayUse
  /\ block' = [index \in Pieces |-> IF index \notin load.wanted THEN Empty[index]
                                    ELSE IF index <= load.count THEN row[index] ELSE <<"cut off", index>>]
  /\ UNCHANGED <<secretFile, saveVars, converted, file, load, row, exposed>>

(* A whole row is also copied to another tier: into the memory, or into a plain file. *)
Copy ==
  /\ MayUse /\ load.wanted = Pieces /\ load.count = Count
  /\ \/ Encrypt("mine", row) /\ UNCHANGED file
     \/ DiskIsPlain /\ file' = row /\ UNCHANGED saveVars
  /\ load' = Idle /\ row' = Empty /\ block' = Empty
  /\ UNCHANGED <<secretFile, converted, exposed>>

End ==
  /\ load.step \in {"checked", "refused"} /\ load' = Idle /\ row' = Empty /\ block' = Empty
  /\ UNCHANGED <<secretFile, saveVars, converted, file, exposed>>

Next ==
  \/ \E key \in Keys : Save(key)
  \/ \E secret \in {"new", "old"}, wanted \in (SUBSET Pieces) \ {{}}, count \in Pieces : Begin(secret, wanted, count)
  \/ \E index \in Pieces : Decrypt(index)
  \/ Restart \/ Convert \/ WriteFile \/ ReadFile \/ Accept \/ Fill \/ Copy \/ End
Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
(* A KV block gets only the right bytes of its own key, each in its place, and never others for a moment. *)
OnlyAuthenticInBlock == \A index \in Pieces : block[index] \in {Empty[index], Bytes("mine")[index]}

(* Plain KV never lies where others can read it. *)
PlainStaysPrivate == ~exposed

NoNonceRepeats == ~repeated

(* After a rotation, the old secret encrypts nothing new. *)
OldSecretOnlyReads == \A piece \in made : piece.secret = "old" => piece.salt \notin Salts
=============================================================================
