------------------------------ MODULE DiskTier ------------------------------
(***************************************************************************)
(* A tier behind the store's memory: a folder, or a read-only tier.        *)
(*                                                                         *)
(* There is one key, and two engines that share the memory and the folder. *)
(* Engine 1 has requests, which save and load through its staging rows.    *)
(* Each engine has a keeper: a thread that writes files, and copies the    *)
(* object between the tiers.  Any call to the disk may hang for ever, so   *)
(* no step is fair.  MooncakeStore has the loads from memory.              *)
(* The size limit is left out: the file may be evicted at any time.        *)
(*                                                                         *)
(* At the start a tier may have an object that is wrong although its       *)
(* checksum is right.  An operator removes it with `kvledger clear`.       *)
(* With Outages the master may be away, and may keep its objects: it was   *)
(* frozen or cut off.  Engine 1 may then discard the object, too.          *)
(*                                                                         *)
(* ASSUMED  the checksum is ideal, and a rename is atomic.                 *)
(*          Saves bring right bytes: engines with wrong KV have ended.     *)
(*          The clear reaches the memory of every engine of the folder.    *)
(*          A put that has ended without an answer makes no object later.  *)
(***************************************************************************)
EXTENDS Naturals, FiniteSets

CONSTANTS Kind,           \* "folder", "read-only folder" or "old store"
          Rows,           \* the staging rows of engine 1; with none it has no requests
          Copiers,        \* the engines whose keepers copy between the tiers
          Outages         \* whether the master may be away

Engines == {1, 2}
NoRow == 0
Buffer == 0               \* the old store's own memory for gets, which is no row
Key == 0                  \* the name of the key's file; 1 and 2 are temporary names
Names == {Key} \cup Engines
Sound == {"right", "wrong"}                     \* bytes whose checksum is right
Bytes == Sound \cup {"none", "part", "damaged in memory", "damaged on disk"}

VARIABLES memory,         \* for each store, the bytes of its object
          files,          \* for each name, the bytes of the file
          rows,           \* for each staging row, its bytes
          save,           \* "idle", "waiting" for a row, or "copied"
          saveRow,        \* the row into which the save has copied its block
          load,           \* "idle", "found" by a lookup, or "running"
          loadRow,        \* the row for which the running load waits
          reader,         \* for each row, the thread that reads into it: "none", "reading", "read" or "checked"
          keeper,         \* for each engine, the keeper's step, its source, its bytes, and the row that it was lent
          clear,          \* "not yet", "locked", "memory done", "memory failed", "half done" or "done"
          away,           \* whether the master answers nobody
          discard,        \* "not yet", "owed" to the memory, or "done"
          harm            \* what fills have done wrong: "unsound" bytes, or too "late"

(* Only a read-only tier changes these variables.                          *)
VARIABLES hit,            \* the bytes in the KV block of a load, until a save has had its turn
          tierAway,       \* whether the tier answers nobody
          owed,           \* whether engine 1 still has to remove the key from the tier
          removed,        \* history: the tier's object has outlived its removal
          moving,         \* the memory that a get may still write, although its call has ended
          buffer          \* "free" or in "quarantine"

removalVars == <<owed, removed>>
getVars == <<moving, buffer>>
readOnlyVars == <<hit, tierAway, removalVars, getVars>>
saveVars == <<save, saveRow>>
loadVars == <<load, loadRow, reader, harm>>
tierVars == <<memory, files, rows, saveVars, loadVars, keeper, clear>>
vars == <<tierVars, away, discard, readOnlyVars>>

Idle == [step |-> "idle", source |-> "none", bytes |-> "none", row |-> NoRow]
KeeperSteps == {"idle", "begun", "read", "checked", "created", "written"}
Lent(r) == keeper[1].row = r
WithDisk == {r \in Rows : Lent(r) \/ reader[r] = "reading"}     \* a hung disk never gives these rows back
Lowest(R) == CHOOSE r \in R : \A other \in R : r <= other

(***************************************************************************)
(* Decisions of kvledger.                                                  *)
(***************************************************************************)
TempName(e) == e                                \* no two writers have the same temporary name
IsFree(r) == saveRow # r /\ ~Lent(r) /\ reader[r] = "none"
DiskMayTake(r) == WithDisk \cup {r} # Rows      \* one row is always left for the memory
SaveHoldsBlock == save = "waiting"              \* the pin goes when the row has its copy
MayGiveUp == load # "idle"                      \* also while the read hangs
LoadAccepts(bytes) == bytes \in Sound
AfterFailedCheck == [files EXCEPT ![Key] = "none"]
MayFill(r) == loadRow = r
MemoryAfterFill(r) == memory                    \* a load holds no lock, so it leaves the copy to the keeper
KeeperAccepts(source, bytes) == bytes \in Sound
LockedSteps == KeeperSteps \ {"idle"}           \* from before the read until after the rename or the put
ClearMayLock(holders) == holders = {}
ClearingSteps == {"locked", "memory done", "memory failed"}    \* one exclusive lock around both tiers
FilesAfterClear == [files EXCEPT ![Key] = "none"]
ClearWithoutMaster == "memory failed"           \* the command removes the files, and says that it has failed
DiscardWithoutMaster == "owed"
UsesMemory(e) == ~away /\ (e = 1 => discard # "owed")        \* an owed removal comes before any other call
AsksFolder == ~UsesMemory(1) \/ memory[1] = "none"
SaveGoesOn == TRUE                              \* to the folder, also without the master

(* Decisions for a read-only tier.                                         *)
CopySources == {"file"}                         \* the keeper copies only upwards
StoresAgain == TRUE                             \* a loaded block does not count as stored
SkipsPut == memory[1] # "none"                  \* a save asks only the memory
UsesTier == ~tierAway /\ ~owed
RemovesInTier == TRUE
OwesTier == tierAway
GetTarget(r) == Buffer
BufferAfterTimeout == "quarantine"
TierFailsMemory == FALSE                        \* each tier has its own health
ClearedFirst == "tier"
ClearWithoutTier == "not yet"                   \* the command says that it has failed

(* The last two assumptions.                                               *)
SavedBytes == {"right"}
StoreOf(e) == 1

Stores == {StoreOf(e) : e \in Engines}
FreeRows == {r \in Rows : IsFree(r)}
HoldsLock(state) == state.source \in {"memory", "file"} /\ state.step \in LockedSteps

Init ==
  /\ memory \in [Stores -> {"none", "wrong"}]
  /\ \E bytes \in {"none", "wrong"} : files = [name \in Names |-> IF name = Key THEN bytes ELSE "none"]
  /\ rows = [r \in Rows |-> "none"] /\ reader = [r \in Rows |-> "none"]
  /\ save = "idle" /\ saveRow = NoRow /\ load = "idle" /\ loadRow = NoRow
  /\ keeper = [e \in Engines |-> Idle] /\ clear = "not yet" /\ harm = {}
  /\ away = FALSE /\ discard = "not yet"
  /\ hit = "none" /\ tierAway = FALSE /\ owed = FALSE /\ removed = FALSE /\ moving = {} /\ buffer = "free"

(* The store keeps the object that it has.                                 *)
AfterPut(e, bytes) ==
  IF UsesMemory(e) /\ memory[StoreOf(e)] = "none" THEN [memory EXCEPT ![StoreOf(e)] = bytes] ELSE memory

(***************************************************************************)
(* A save pins its block, copies it into a row, and puts the row into      *)
(* memory.  Then it lends the row to the keeper, if the keeper can take it.*)
(***************************************************************************)
Pin ==
  /\ save = "idle" /\ Rows # {}
  /\ save' = "waiting"
  /\ UNCHANGED <<memory, files, rows, saveRow, loadVars, keeper, clear>>

Stage ==
  /\ save = "waiting" /\ FreeRows # {}
  /\ save' = "copied" /\ saveRow' = Lowest(FreeRows)
  /\ \E bytes \in SavedBytes : rows' = [rows EXCEPT ![saveRow'] = bytes]
  /\ UNCHANGED <<memory, files, loadVars, keeper, clear>>

Save ==
  /\ save = "copied" /\ SaveGoesOn
  /\ memory' = AfterPut(1, rows[saveRow])
  /\ save' = "idle" /\ saveRow' = NoRow
  /\ IF keeper[1] = Idle /\ DiskMayTake(saveRow)
     THEN /\ keeper' = [keeper EXCEPT ![1] = [step |-> "checked", source |-> "row", bytes |-> "none", row |-> saveRow]]
          /\ UNCHANGED rows
     ELSE /\ rows' = [rows EXCEPT ![saveRow] = "none"]
          /\ UNCHANGED keeper
  /\ UNCHANGED <<files, loadVars, clear>>

(***************************************************************************)
(* The keeper.  It gets no shared lock while a clear has the exclusive one.*)
(***************************************************************************)
Becomes(e, state) ==
  /\ HoldsLock(state) /\ ~HoldsLock(keeper[e]) => clear \notin ClearingSteps
  /\ keeper' = [keeper EXCEPT ![e] = state]
  /\ rows' = [r \in Rows |-> IF keeper[e].row = r /\ state = Idle THEN "none" ELSE rows[r]]
  /\ UNCHANGED <<saveVars, loadVars, clear>>
GoesTo(e, step) == Becomes(e, [keeper[e] EXCEPT !.step = step])

(* A request waits for the block or has used it, and one tier lacks the    *)
(* object.  A load that shares its read takes these steps beside its own.  *)
BeginCopy(e, source) ==
  /\ e \in Copiers /\ keeper[e] = Idle
  /\ IF source = "memory" THEN files[Key] = "none" ELSE memory[StoreOf(e)] = "none"
  /\ Becomes(e, [step |-> "begun", source |-> source, bytes |-> "none", row |-> NoRow])
  /\ UNCHANGED <<memory, files>>

ReadSource(e) ==
  LET bytes == IF keeper[e].source = "file" THEN files[Key] ELSE IF UsesMemory(e) THEN memory[StoreOf(e)] ELSE "none"
  IN /\ keeper[e].step = "begun"
     /\ Becomes(e, IF bytes = "none" THEN Idle ELSE [keeper[e] EXCEPT !.step = "read", !.bytes = bytes])
     /\ UNCHANGED <<memory, files>>

CheckCopy(e) ==
  /\ keeper[e].step = "read"
  /\ IF KeeperAccepts(keeper[e].source, keeper[e].bytes) THEN GoesTo(e, "checked") ELSE Becomes(e, Idle)
  /\ UNCHANGED <<memory, files>>

PutBack(e) ==
  /\ keeper[e].step = "checked" /\ keeper[e].source = "file"
  /\ memory' = AfterPut(e, keeper[e].bytes)
  /\ Becomes(e, Idle) /\ UNCHANGED files

Create(e) ==
  /\ keeper[e].step = "checked" /\ keeper[e].source # "file"
  /\ files' = [files EXCEPT ![TempName(e)] = "part"]
  /\ GoesTo(e, "created") /\ UNCHANGED memory

(* A file that was deleted meanwhile takes the bytes, but has no name.     *)
Write(e) ==
  LET bytes == IF keeper[e].source = "row" THEN rows[keeper[e].row] ELSE keeper[e].bytes
  IN /\ keeper[e].step = "created"
     /\ files' = [files EXCEPT ![TempName(e)] = IF @ = "none" THEN @ ELSE bytes]
     /\ GoesTo(e, "written") /\ UNCHANGED memory

Rename(e) ==
  /\ keeper[e].step = "written"
  /\ files' = IF files[TempName(e)] = "none" THEN files
              ELSE [files EXCEPT ![TempName(e)] = "none", ![Key] = files[TempName(e)]]
  /\ Becomes(e, Idle) /\ UNCHANGED memory

(* The keeper is killed, or its call fails.  The lock goes, and the        *)
(* temporary file stays.                                                   *)
Kill(e) == keeper[e] # Idle /\ Becomes(e, Idle) /\ UNCHANGED <<memory, files>>

(***************************************************************************)
(* A load from the folder.  It holds its KV block until Fill or GiveUp.    *)
(***************************************************************************)
Lookup ==
  /\ load = "idle" /\ Rows # {} /\ AsksFolder /\ files[Key] # "none"
  /\ load' = "found"
  /\ UNCHANGED <<memory, files, rows, saveVars, loadRow, reader, harm, keeper, clear>>

BeginRead ==
  /\ load = "found" /\ FreeRows # {} /\ DiskMayTake(Lowest(FreeRows))
  /\ load' = "running" /\ loadRow' = Lowest(FreeRows)
  /\ reader' = [reader EXCEPT ![loadRow'] = "reading"]
  /\ UNCHANGED <<memory, files, rows, saveVars, harm, keeper, clear>>

(* The read returns, however late.                                         *)
Read(r) ==
  /\ reader[r] = "reading"
  /\ reader' = [reader EXCEPT ![r] = "read"] /\ rows' = [rows EXCEPT ![r] = files[Key]]
  /\ UNCHANGED <<memory, files, saveVars, load, loadRow, harm, keeper, clear>>

EndRead(r) ==
  /\ reader' = [reader EXCEPT ![r] = "none"] /\ rows' = [rows EXCEPT ![r] = "none"]
  /\ IF loadRow = r THEN load' = "idle" /\ loadRow' = NoRow ELSE UNCHANGED <<load, loadRow>>

Check(r) ==
  /\ reader[r] = "read"
  /\ IF rows[r] # "none" /\ LoadAccepts(rows[r])
     THEN reader' = [reader EXCEPT ![r] = "checked"] /\ UNCHANGED <<files, rows, load, loadRow>>
     ELSE EndRead(r) /\ files' = IF rows[r] = "none" THEN files ELSE AfterFailedCheck
  /\ UNCHANGED <<memory, saveVars, harm, keeper, clear>>

(* Under the load's guard, the thread copies the row into the KV block.    *)
Fill(r) ==
  LET unsound == IF rows[r] \in Sound THEN {} ELSE {"unsound"}
      late == IF loadRow = r THEN {} ELSE {"late"}
  IN /\ reader[r] = "checked"
     /\ IF MayFill(r)
        THEN harm' = harm \cup unsound \cup late /\ memory' = MemoryAfterFill(r)
        ELSE UNCHANGED <<harm, memory>>
     /\ EndRead(r)
     /\ UNCHANGED <<files, saveVars, keeper, clear>>

(* The load has taken too long.  vLLM gets the block back, and computes it.*)
GiveUp ==
  /\ MayGiveUp
  /\ load' = "idle" /\ loadRow' = NoRow
  /\ UNCHANGED <<memory, files, rows, saveVars, reader, harm, keeper, clear>>

(***************************************************************************)
(* `kvledger clear`, and the rest of the world.                            *)
(***************************************************************************)
Clear ==
  /\ \/ /\ clear = "not yet" /\ ClearMayLock({e \in Engines : HoldsLock(keeper[e])})
        /\ clear' = "locked" /\ UNCHANGED <<memory, files>>
     \/ /\ clear = "locked" /\ away
        /\ clear' = ClearWithoutMaster /\ UNCHANGED <<memory, files>>
     \/ /\ clear = "memory failed"
        /\ clear' = "not yet" /\ files' = FilesAfterClear /\ UNCHANGED memory
     \/ /\ clear = "locked" /\ ~away
        /\ clear' = "memory done" /\ memory' = [memory EXCEPT ![1] = "none"] /\ UNCHANGED files
     \/ /\ clear = "memory done"
        /\ clear' = "done" /\ files' = FilesAfterClear /\ UNCHANGED memory
  /\ UNCHANGED <<rows, saveVars, loadVars, keeper>>

SetMemory(s, bytes) ==
  /\ memory[s] # "none" /\ memory' = [memory EXCEPT ![s] = bytes]
  /\ UNCHANGED <<files, rows, saveVars, loadVars, keeper, clear>>
SetFile(name, bytes) ==
  /\ files[name] # "none" /\ files' = [files EXCEPT ![name] = bytes]
  /\ UNCHANGED <<memory, rows, saveVars, loadVars, keeper, clear>>

Evict == \E s \in Stores : SetMemory(s, "none")
Trim == SetFile(Key, "none")
(* An old temporary file may belong to a writer that is only slow.         *)
Sweep == \E name \in Names \ {Key} : SetFile(name, "none")
(* Bytes change, or a power cut tears a file that had been renamed.        *)
Damage == SetFile(Key, "damaged on disk") \/ \E s \in Stores : SetMemory(s, "damaged in memory")

(* The keeper of engine 1 removes the objects of a save that it distrusts. *)
Discard ==
  /\ discard = "not yet" /\ keeper[1] = Idle /\ \A r \in Rows : reader[r] = "none"
  /\ files' = [files EXCEPT ![Key] = "none"]
  /\ IF away THEN discard' = DiscardWithoutMaster /\ UNCHANGED memory
     ELSE discard' = "done" /\ memory' = [memory EXCEPT ![1] = "none"]
  /\ UNCHANGED <<rows, saveVars, loadVars, keeper, clear, away>>

OwesRemoval ==
  /\ discard = "owed" /\ ~away
  /\ discard' = "done" /\ memory' = [memory EXCEPT ![1] = "none"]
  /\ UNCHANGED <<files, rows, saveVars, loadVars, keeper, clear, away>>

MasterLeavesOrReturns == away' = ~away /\ UNCHANGED <<tierVars, discard>>

TierStep ==
  \/ Pin \/ Stage \/ Save
  \/ \E e \in Engines : \/ BeginCopy(e, "memory") \/ BeginCopy(e, "file") \/ ReadSource(e) \/ CheckCopy(e)
                        \/ PutBack(e) \/ Create(e) \/ Write(e) \/ Rename(e) \/ Kill(e)
  \/ Lookup \/ BeginRead \/ GiveUp
  \/ \E r \in Rows : Read(r) \/ Check(r) \/ Fill(r)
  \/ Clear \/ Evict \/ Trim \/ Sweep \/ Damage
FolderNext ==
  \/ TierStep /\ UNCHANGED <<away, discard>>
  \/ Outages /\ (Discard \/ OwesRemoval \/ MasterLeavesOrReturns)

(***************************************************************************)
(* A read-only tier has the same loads and the same keeper.  `files[Key]`  *)
(* is its object.  The old store of an upgrade may be away, and its gets   *)
(* may write late.  A read-only folder cannot remove an object.            *)
(* To keep the model small, requests and the keeper take turns.            *)
(*                                                                         *)
(* ASSUMED  a quarantine lasts longer than a late write.                   *)
(*          No engine holds the wrong bytes when the clear reaches the     *)
(*          memory.  No lock ensures that.                                 *)
(***************************************************************************)
NothingOnItsWay == "wrong" \notin {hit, keeper[1].bytes} \cup {rows[r] : r \in Rows}
CanRemove == Kind = "old store" /\ ~tierAway
EngineRests == load = "idle" /\ hit = "none" /\ keeper[1] = Idle /\ \A r \in Rows : reader[r] = "none"
IsRejected(r) == rows[r] # "none" /\ ~LoadAccepts(rows[r])

AsInFolder ==
  /\ \/ EngineRests /\ UsesTier /\ (Lookup \/ \E source \in CopySources : BeginCopy(1, source))
     \/ UsesTier /\ (ReadSource(1) \/ \E r \in Rows : Read(r))
     \/ \E r \in Rows : ~IsRejected(r) /\ Check(r)
     \/ BeginRead \/ GiveUp \/ CheckCopy(1) \/ PutBack(1) \/ Create(1) \/ Kill(1)
     \/ Evict \/ Trim \/ SetFile(Key, "damaged on disk")
  /\ UNCHANGED readOnlyVars

Hit(r) ==
  /\ Fill(r) /\ hit' = IF MayFill(r) THEN rows[r] ELSE hit
  /\ UNCHANGED <<tierAway, removalVars, getVars>>

EndHit == hit # "none" /\ hit' = "none" /\ UNCHANGED <<files, rows, saveVars, loadVars, keeper, clear, tierAway, removalVars, getVars>>
StoreAgain == EndHit /\ memory' = IF StoresAgain /\ ~SkipsPut THEN AfterPut(1, hit) ELSE memory
(* A consumer saves nothing, and the next step overwrites a loaded state.  *)
LeaveToKeeper == EndHit /\ UNCHANGED memory

Reject(r) ==
  /\ reader[r] = "read" /\ IsRejected(r) /\ EndRead(r)
  /\ files' = IF RemovesInTier /\ CanRemove THEN AfterFailedCheck ELSE files
  /\ owed' = (owed \/ OwesTier) /\ removed' = (files'[Key] # "none")
  /\ UNCHANGED <<memory, saveVars, harm, keeper, clear, hit, tierAway, getVars>>

RemoveLater ==
  /\ owed /\ ~tierAway
  /\ owed' = FALSE /\ removed' = FALSE /\ files' = AfterFailedCheck
  /\ UNCHANGED <<memory, rows, saveVars, loadVars, keeper, clear, hit, tierAway, getVars>>

GetTimesOut(r) ==
  /\ reader[r] = "reading" /\ EndRead(r)
  /\ moving' = moving \cup {GetTarget(r)} /\ buffer' = BufferAfterTimeout
  /\ UNCHANGED <<memory, files, saveVars, harm, keeper, clear, hit, tierAway, removalVars>>

LateWrite ==
  /\ moving # {} /\ moving' = {} /\ buffer' = "free"
  /\ rows' = [r \in Rows |-> IF r \in moving THEN "part" ELSE rows[r]]
  /\ UNCHANGED <<memory, files, saveVars, loadVars, keeper, clear, hit, tierAway, removalVars>>

(* An engine that has not been upgraded, or the maker of the folder.       *)
AnotherWrites ==
  /\ files[Key] = "none" /\ files' = [files EXCEPT ![Key] = "right"] /\ removed' = FALSE
  /\ UNCHANGED <<memory, rows, saveVars, loadVars, keeper, clear, hit, tierAway, owed, getVars>>

TierLeavesOrReturns ==
  /\ tierAway' = ~tierAway /\ away' = (tierAway' /\ TierFailsMemory)
  /\ UNCHANGED <<tierVars, hit, removalVars, getVars>>

ClearWithoutLock ==
  LET next == IF clear = "not yet" THEN "half done" ELSE "done"
      isTiersTurn == (clear = "not yet") = (ClearedFirst = "tier")
  IN /\ clear # "done"
     /\ \/ isTiersTurn /\ CanRemove /\ clear' = next /\ files' = FilesAfterClear /\ UNCHANGED memory
        \/ isTiersTurn /\ ~CanRemove /\ clear' = ClearWithoutTier /\ UNCHANGED <<memory, files>>
        \/ ~isTiersTurn /\ NothingOnItsWay /\ clear' = next /\ memory' = [memory EXCEPT ![1] = "none"] /\ UNCHANGED files
     /\ UNCHANGED <<rows, saveVars, loadVars, keeper, readOnlyVars>>

ReadOnlyNext ==
  \/ /\ \/ AsInFolder \/ StoreAgain \/ LeaveToKeeper \/ AnotherWrites \/ ClearWithoutLock
        \/ \E r \in Rows : Hit(r) \/ Reject(r)
        \/ Kind = "old store" /\ (RemoveLater \/ LateWrite \/ \E r \in Rows : GetTimesOut(r))
     /\ UNCHANGED away
  \/ Kind = "old store" /\ TierLeavesOrReturns

Next ==
  \/ Kind = "folder" /\ FolderNext /\ UNCHANGED readOnlyVars
  \/ Kind # "folder" /\ ReadOnlyNext /\ UNCHANGED discard
Spec == Init /\ [][Next]_vars

TypeOK ==
  /\ memory \in [Stores -> Bytes] /\ files \in [Names -> Bytes] /\ rows \in [Rows -> Bytes]
  /\ save \in {"idle", "waiting", "copied"} /\ load \in {"idle", "found", "running"}
  /\ {saveRow, loadRow} \subseteq Rows \cup {NoRow}
  /\ reader \in [Rows -> {"none", "reading", "read", "checked"}]
  /\ \A e \in Engines : keeper[e].step \in KeeperSteps /\ keeper[e].bytes \in Bytes
  /\ clear \in {"not yet", "locked", "memory done", "memory failed", "half done", "done"} /\ harm \subseteq {"unsound", "late"}
  /\ away \in BOOLEAN /\ discard \in {"not yet", "owed", "done"}
  /\ hit \in Bytes /\ {tierAway, owed, removed} \subseteq BOOLEAN
  /\ moving \subseteq Rows \cup {Buffer} /\ buffer \in {"free", "quarantine"}

(* No request gets bytes that fail the check.                              *)
OnlySoundBytesUsed == "unsound" \notin harm

(* A file under the key's name is whole, unless it was damaged there.      *)
FileIsWhole == files[Key] # "part"

(* A file that fails a load's check goes, so that it can be written again. *)
FailedFileGoes == \A r \in Rows : rows[r] = "damaged on disk" => ~ENABLED (Check(r) /\ files'[Key] # "none")

(* Damaged bytes never reach the other tier.                               *)
DamageStaysInItsTier == files[Key] # "damaged in memory" /\ \A s \in Stores : memory[s] # "damaged on disk"

(* After a clear, the cleared object never comes back.                     *)
ClearIsFinal == clear = "done" => memory[1] # "wrong" /\ files[Key] # "wrong"

(* Neither does a discarded object, unless another engine copies it first. *)
DiscardIsFinal == (discard # "not yet" => files[Key] # "wrong") /\ (discard = "done" => memory[1] # "wrong")

(* Without the master, a file is still found, and a save still ends.       *)
FolderNeedsNoMaster ==
  away => /\ load = "idle" /\ files[Key] # "none" => ENABLED Lookup
          /\ save = "copied" => ENABLED Save

(* A row is not used again while a read or a write of the disk has it.     *)
RowHasOneUser == \A r \in Rows : Cardinality({n \in 1..3 : <<saveRow = r, Lent(r), reader[r] # "none">>[n]}) <= 1

(* A load that was given up fills no block.                                *)
NoFillAfterGiveUp == "late" \notin harm

(* Every KV block can be released without an answer from the disk.         *)
DiskHoldsNoBlock ==
  /\ SaveHoldsBlock => save = "waiting" /\ WithDisk # Rows
  /\ load # "idle" => MayGiveUp

(* No engine begins a write in a read-only tier.                           *)
NothingWritten == \A e \in Engines : files[TempName(e)] = "none"

(* A save brings a hit to the memory.  Without a save, the keeper can.     *)
HitsMove ==
  /\ ~ENABLED (StoreAgain /\ memory'[1] = "none")
  /\ EngineRests /\ UsesTier /\ memory[1] = "none" => ENABLED (AsInFolder /\ keeper'[1].source = "file")

(* Nobody gets a buffer that a get may still write.                        *)
MovingMemoryHeld == Buffer \in moving => buffer = "quarantine"

(* The engine never reads an object again that it has removed.             *)
RemovedStaysRemoved == removed /\ files[Key] # "none" => ~UsesTier

(* A tier that is away does not keep the engine from the memory.           *)
CostsOnlyItsHits == tierAway => UsesMemory(1)
=============================================================================
