------------------------------ MODULE Suspects ------------------------------
(***************************************************************************)
(* What engines do with a stored block on which a request computes NaN.    *)
(*                                                                         *)
(* There is one block, and two engines that share a store.  At the start,  *)
(* the store and both local prefix caches may have bad bytes of the block. *)
(* NaN is only evidence: a request may read bad bytes and show none, and a *)
(* client can cause NaN behind right bytes as often as it likes.           *)
(* For MooncakeStore, a removal is an eviction, a withheld block is a miss,*)
(* and a refused save is a dropped job.  DiskTier has the removal of files.*)
(*                                                                         *)
(* ASSUMED  the store keeps the note, and the bound's period does not end. *)
(*          An engine's removal ends before the engine's next save does.   *)
(***************************************************************************)
EXTENDS Naturals

CONSTANT MostRemovals

Engines == {1, 2}
Bytes == {"none", "right", "bad"}

VARIABLES store,          \* the bytes of the object
          note,           \* whether the store has the note that the block is suspect
          cache,          \* for each engine, the bytes in its local prefix cache
          isOld,          \* history: for each engine, whether those bytes date from the start
          save,           \* for each engine, its open save
          owed,           \* for each engine, what its ranks have yet to do: "nothing", the "removal" or the "note"
          withheld,       \* for each engine, whether its lookups miss the block
          dropped,        \* for each engine, whether it has dropped a suspect copy
          removals,       \* for each engine, how often it has removed the block
          harm            \* history: what has gone wrong

vars == <<store, note, cache, isOld, save, owed, withheld, dropped, removals, harm>>

NoSave == [step |-> "none", bytes |-> "none", fromCache |-> FALSE, isOld |-> FALSE, isLate |-> FALSE, isUndone |-> FALSE]

(***************************************************************************)
(* Decisions of kvledger.                                                  *)
(***************************************************************************)
MayRemove(e) == removals[e] < MostRemovals
CacheAfterNan(e) == "none"                      \* the hit leaves the local prefix cache, too
UndoesOpenSave == TRUE                          \* its object is removed when the save has ended
MayLoad(e) == ~withheld[e]
AfterRemoval == "note"
AsksForNote(e) == save[e].fromCache /\ ~dropped[e]    \* each engine obeys the note once
CacheAfterRefusal(e) == "none"                  \* so the next request computes the block, and saves it

Init ==
  /\ store \in Bytes /\ cache \in [Engines -> Bytes] /\ note = FALSE /\ harm = {}
  /\ isOld = [e \in Engines |-> cache[e] # "none"] /\ save = [e \in Engines |-> NoSave]
  /\ owed = [e \in Engines |-> "nothing"] /\ removals = [e \in Engines |-> 0]
  /\ withheld = [e \in Engines |-> FALSE] /\ dropped = [e \in Engines |-> FALSE]

SetCache(e, bytes) ==
  /\ cache' = [cache EXCEPT ![e] = bytes]
  /\ isOld' = [isOld EXCEPT ![e] = @ /\ bytes = cache[e]]

Compute(e) ==
  /\ cache[e] = "none" /\ save[e] = NoSave /\ SetCache(e, "right")
  /\ save' = [save EXCEPT ![e] = [NoSave EXCEPT !.step = "new", !.bytes = "right"]]
  /\ UNCHANGED <<store, note, owed, withheld, dropped, removals, harm>>

Load(e) ==
  /\ cache[e] = "none" /\ store # "none" /\ MayLoad(e) /\ SetCache(e, store)
  /\ harm' = IF owed[e] = "removal" THEN harm \cup {"loaded"} ELSE harm
  /\ UNCHANGED <<store, note, save, owed, withheld, dropped, removals>>

(* After a recheck has missed the object, or by write-back.                *)
SaveCached(e) ==
  /\ cache[e] # "none" /\ save[e] = NoSave
  /\ save' = [save EXCEPT ![e] = [NoSave EXCEPT !.step = "new", !.bytes = cache[e], !.fromCache = TRUE, !.isOld = isOld[e]]]
  /\ UNCHANGED <<store, note, cache, isOld, owed, withheld, dropped, removals, harm>>

(* Several requests of a burst show the same NaN, and count once.          *)
ComputesNan(e) ==
  /\ cache[e] # "none" /\ ~withheld[e] /\ MayRemove(e) /\ SetCache(e, CacheAfterNan(e))
  /\ save' = [save EXCEPT ![e].isUndone = save[e] # NoSave /\ UndoesOpenSave]
  /\ owed' = [owed EXCEPT ![e] = "removal"] /\ removals' = [removals EXCEPT ![e] = @ + 1]
  /\ withheld' = [withheld EXCEPT ![e] = TRUE] /\ dropped' = [dropped EXCEPT ![e] = TRUE]
  /\ UNCHANGED <<store, note, harm>>

Remove(e) ==
  /\ owed[e] = "removal" /\ store' = "none" /\ owed' = [owed EXCEPT ![e] = AfterRemoval]
  /\ UNCHANGED <<note, cache, isOld, save, withheld, dropped, removals, harm>>

WriteNote(e) ==
  /\ owed[e] = "note" /\ note' = TRUE /\ owed' = [owed EXCEPT ![e] = "nothing"]
  /\ UNCHANGED <<store, cache, isOld, save, withheld, dropped, removals, harm>>

IsOver(e) == removals[e] > 0 /\ owed[e] = "nothing"
Ask(e) ==
  /\ save[e].step = "new"
  /\ IF note /\ AsksForNote(e)
     THEN /\ save' = [save EXCEPT ![e] = NoSave] /\ SetCache(e, CacheAfterRefusal(e))
          /\ dropped' = [dropped EXCEPT ![e] = TRUE]
          /\ harm' = IF save[e].isOld \/ (save[e].fromCache /\ ~dropped[e]) THEN harm ELSE harm \cup {"refused"}
     ELSE /\ save' = [save EXCEPT ![e].step = "asked", ![e].isLate = \E any \in Engines : IsOver(any)]
          /\ UNCHANGED <<cache, isOld, dropped, harm>>
  /\ UNCHANGED <<store, note, owed, withheld, removals>>

Put(e) ==
  LET revives == save[e].bytes = "bad" /\ save[e].isOld /\ (save[e].isLate \/ removals[e] > 0) /\ ~save[e].isUndone
  IN /\ save[e].step = "asked" /\ owed[e] = "nothing"
     /\ store' = IF store = "none" THEN save[e].bytes ELSE store
     /\ owed' = [owed EXCEPT ![e] = IF save[e].isUndone THEN "removal" ELSE @]
     /\ withheld' = [withheld EXCEPT ![e] = @ /\ save[e].isUndone]
     /\ harm' = IF revives THEN harm \cup {"saved"} ELSE harm
     /\ save' = [save EXCEPT ![e] = NoSave]
     /\ UNCHANGED <<note, cache, isOld, dropped, removals>>

EvictObject == store' = "none" /\ UNCHANGED <<note, cache, isOld, save, owed, withheld, dropped, removals, harm>>
EvictBlock(e) == SetCache(e, "none") /\ UNCHANGED <<store, note, save, owed, withheld, dropped, removals, harm>>

Next ==
  \/ \E e \in Engines : \/ Compute(e) \/ Load(e) \/ SaveCached(e) \/ ComputesNan(e) \/ EvictBlock(e)
                        \/ Remove(e) \/ WriteNote(e) \/ Ask(e) \/ Put(e)
  \/ EvictObject
Spec == Init /\ [][Next]_vars

TypeOK ==
  /\ store \in Bytes /\ cache \in [Engines -> Bytes] /\ note \in BOOLEAN
  /\ \A e \in Engines : /\ save[e].step \in {"none", "new", "asked"} /\ save[e].bytes \in Bytes
                        /\ {isOld[e], withheld[e], dropped[e]} \subseteq BOOLEAN /\ removals[e] \in Nat
  /\ owed \in [Engines -> {"nothing", "removal", "note"}] /\ harm \subseteq {"loaded", "saved", "refused"}

(* An engine does not load an object whose removal it has ordered.         *)
SuspectNotLoaded == "loaded" \notin harm

(* No engine brings the bad bytes back from its local prefix cache.        *)
(* The exception is another engine's save that has asked before the note.  *)
SuspectNotSavedAgain == "saved" \notin harm

(* The note costs an engine at most one copy, and never a computed block.  *)
BlockHeals == "refused" \notin harm

(* A client cannot flush the block again and again.                        *)
RemovalsBounded == \A e \in Engines : removals[e] <= MostRemovals
=============================================================================
