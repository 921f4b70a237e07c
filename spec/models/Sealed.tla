------------------------------- MODULE Sealed -------------------------------
(***************************************************************************)
(* Sealed objects (format 4): in which memory and in which order a rank    *)
(* seals, opens, checks and uses them.                                     *)
(*                                                                         *)
(* The other models assume that the store computes no checksum.  Here it   *)
(* may.  It reads and rewrites all OUTSIDE memory at any time: its own     *)
(* memory, files, and the rank's registered rows.  It lacks only the       *)
(* secret, and cannot reach the rank's private rows.                       *)
(*                                                                         *)
(* Engines save two keys, and one rank loads the key "mine".  The right    *)
(* bytes of a key are named as the key.  An object is read piece by piece. *)
(* The trailer inside is left out, so the seal alone must be enough.       *)
(* The model says nothing about what the keys of objects reveal.           *)
(*                                                                         *)
(* ASSUMED  only a holder of the secret can make a tag, and a tag fits     *)
(*          only its own key, salt and bytes.  AES-GCM gives that while no *)
(*          salt repeats.  "Salt" stands for the salt with the nonce.      *)
(*          The kernel's random bytes do not repeat.                       *)
(***************************************************************************)
EXTENDS Naturals

CONSTANTS Pieces, Salts

Keys == {"mine", "other"}
Whole(bytes) == [piece \in Pieces |-> bytes]
Bodies == [Pieces -> Keys \cup {"forged"}]     \* what the ciphertext decrypts to
NoTag == [key |-> "none", salt |-> 0, body |-> Whole("none")]

VARIABLES tags,      \* every tag that an engine has made
          sinceStart,\* the salts that the saving process has used since its start
          repeated,  \* whether two objects have got the same salt
          outside,   \* the body that lies outside, under the key "mine"
          step,      \* of the load: "reading", "authentic" or "refused"
          row,       \* the pieces that the load has decrypted
          block,     \* the KV block of the load
          exposed    \* whether plain bytes have been outside
saveVars == <<tags, sinceStart, repeated>>
vars == <<saveVars, outside, step, row, block, exposed>>

UsedSalts == {tag.salt : tag \in tags}

-----------------------------------------------------------------------------
(* The rules.  Each mutant replaces one definition. *)

Tag(key, salt, body) == [key |-> key, salt |-> salt, body |-> body]
NextSalts == Salts \ UsedSalts
SaveRowIsPrivate == TRUE
LoadRowIsPrivate == TRUE
Authenticated == row                           \* the tag is computed over the rank's own copy
Fits(tag) == tag = Tag("mine", tag.salt, Authenticated)
MayFill == step = "authentic"

-----------------------------------------------------------------------------
Init ==
  /\ tags = {} /\ sinceStart = {} /\ repeated = FALSE /\ outside = Whole("forged")
  /\ step = "reading" /\ row = Whole("none") /\ block = Whole("none") /\ exposed = FALSE

(* A save copies a block into a row, and seals it from there into a staging slot. *)
Seal(key, salt) ==
  /\ tags' = tags \cup {Tag(key, salt, Whole(key))}
  /\ sinceStart' = sinceStart \cup {salt} /\ repeated' = (repeated \/ salt \in UsedSalts)
  /\ exposed' = (exposed \/ ~SaveRowIsPrivate)
  /\ UNCHANGED <<outside, step, row, block>>

(* The saving process restarts or forks. *)
Restart ==
  /\ sinceStart' = {}
  /\ UNCHANGED <<tags, repeated, outside, step, row, block, exposed>>

(* The store offers any bytes: right, changed, torn or swapped. *)
Rewrite(body) ==
  /\ outside' = body
  /\ row' \in IF LoadRowIsPrivate THEN {row} ELSE {row, body}
  /\ UNCHANGED <<saveVars, step, block, exposed>>

Decrypt(piece) ==
  /\ step = "reading" /\ row[piece] = "none"
  /\ row' = [row EXCEPT ![piece] = outside[piece]]
  /\ exposed' = (exposed \/ (~LoadRowIsPrivate /\ outside[piece] \in Keys))
  /\ UNCHANGED <<saveVars, outside, step, block>>

(* The store also chooses the tag: any tag that it has seen, or none, as in an unsealed object. *)
Check(tag) ==
  /\ step = "reading" /\ \A piece \in Pieces : row[piece] # "none"
  /\ step' = IF Fits(tag) THEN "authentic" ELSE "refused"
  /\ UNCHANGED <<saveVars, outside, row, block, exposed>>

Fill ==
  /\ MayFill /\ block' = row
  /\ UNCHANGED <<saveVars, outside, step, row, exposed>>

Next ==
  \/ \E key \in Keys, salt \in NextSalts : Seal(key, salt)
  \/ \E body \in Bodies : Rewrite(body)
  \/ \E piece \in Pieces : Decrypt(piece)
  \/ \E tag \in tags \cup {NoTag} : Check(tag)
  \/ Restart \/ Fill
Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
(* No unauthenticated byte is in a KV block, even for a moment. *)
OnlyAuthenticInBlock == \A piece \in Pieces : block[piece] \in {"none", "mine"}

(* Plain KV never lies in memory that others can read. *)
PlainStaysPrivate == ~exposed

NoSaltRepeats == ~repeated
=============================================================================
