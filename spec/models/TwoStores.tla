------------------------------ MODULE TwoStores ------------------------------
(* An upgrade of the store: a client writes to the new store, and reads from the old store what the new store lacks.

   A key names its content, so two undamaged copies are equally right, whichever was stored last.  The two stores are therefore
   one store that has a key while either store has an undamaged copy (Refines).  Keys are independent, so the model has one key.
   tests/model/test_two_stores.py runs the code along the client's steps.                                                     *)
VARIABLES new, old,  \* the object in each store: "none", "right" or "wrong"
          up,        \* the old store answers
          owed,      \* the client still has to remove the key from the old store
          pc,        \* what the client does
          memory,    \* the target of the load
          moving,    \* a get has timed out, and may still write to the memory
          source,    \* the store that the memory was read from
          removed    \* history: the old store's object was there when the client removed the key
stores == <<new, old, up, owed, removed>>
load == <<memory, moving, source>>
vars == <<stores, load, pc>>
Objects == {"none", "right", "wrong"}
Results == {"found", "absent", "error", "failed", "stored"}

(* ---- What kvledger decides.  Each mutant replaces one definition. *)
ReadsOld == up /\ ~owed
LookupWithoutOld == "absent"
AfterNewTimeout == "quarantine"
AfterOldTimeout == "quarantine"
Accepts == memory = "right"
RemovesOld == TRUE
OwesRemoval == ~up
StoresAgain == source = "old"
SkipsPut == new # "none"

Init == /\ new = "none" /\ old = "none" /\ up = TRUE /\ owed = FALSE /\ removed = FALSE
        /\ pc = "idle" /\ memory = "none" /\ moving = FALSE /\ source = "none"

(* ---- The client *)
Lookup ==
  /\ pc = "idle" /\ UNCHANGED <<stores, load>>
  /\ pc' = IF new # "none" THEN "found" ELSE IF ~ReadsOld THEN LookupWithoutOld ELSE IF old # "none" THEN "found" ELSE "absent"

Arrives(object, store) == pc' = "arrived" /\ memory' = object /\ source' = store /\ UNCHANGED moving
TimesOut(next) == pc' = next /\ moving' = TRUE /\ UNCHANGED <<stores, memory, source>>

GetNew ==
  /\ pc = "idle" /\ UNCHANGED stores
  /\ IF new # "none" THEN Arrives(new, "new") ELSE pc' = "missing" /\ UNCHANGED load
GetNewTimesOut == pc = "idle" /\ new # "none" /\ TimesOut(AfterNewTimeout)
GetOld ==
  /\ pc = "missing" /\ UNCHANGED stores
  /\ IF ReadsOld /\ old # "none" THEN Arrives(old, "old") ELSE pc' = "failed" /\ UNCHANGED load
GetOldTimesOut == pc = "missing" /\ ReadsOld /\ old # "none" /\ TimesOut(AfterOldTimeout)

Check == pc = "arrived" /\ pc' = (IF Accepts THEN "hit" ELSE "rejected") /\ UNCHANGED <<stores, load>>

Remove ==
  /\ pc = "rejected" /\ pc' = "failed" /\ new' = "none" /\ UNCHANGED <<up, load>>
  /\ old' = IF RemovesOld /\ ReadsOld THEN "none" ELSE old
  /\ owed' = (owed \/ OwesRemoval)
  /\ removed' = (old' # "none")
RemoveLater == owed /\ up /\ owed' = FALSE /\ old' = "none" /\ removed' = FALSE /\ UNCHANGED <<new, up, load, pc>>

StoreAgain ==
  /\ pc = "hit" /\ pc' = "stored" /\ UNCHANGED <<old, up, owed, removed, load>>
  /\ new' = IF StoresAgain /\ ~SkipsPut THEN memory ELSE new

End ==
  /\ pc \in Results \/ (pc = "quarantine" /\ ~moving)
  /\ pc' = "idle" /\ memory' = "none" /\ source' = "none" /\ UNCHANGED <<stores, moving>>

(* ---- The world.  Other engines write to both stores, and each store evicts or damages its object. *)
After(object) == IF object = "none" THEN {"right"} ELSE {"none", "wrong"} \ {object}
NewChanges == pc \notin Results /\ new' \in After(new) /\ UNCHANGED <<old, up, owed, removed, load, pc>>
OldChanges == old' \in After(old) /\ removed' = (removed /\ old' # "none") /\ UNCHANGED <<new, up, owed, load, pc>>
OldStopsOrReturns == up' = ~up /\ UNCHANGED <<new, old, owed, removed, load, pc>>
LateWrite == moving /\ moving' = FALSE /\ memory' = "wrong" /\ UNCHANGED <<stores, source, pc>>

Next == \/ Lookup \/ GetNew \/ GetNewTimesOut \/ GetOld \/ GetOldTimesOut \/ Check \/ Remove \/ RemoveLater \/ StoreAgain \/ End
        \/ NewChanges \/ OldChanges \/ OldStopsOrReturns \/ LateWrite
Spec == Init /\ [][Next]_vars

(* ---- Properties *)
TypeOK == {new, old, memory} \subseteq Objects /\ {up, owed, moving, removed} \subseteq BOOLEAN

OneStore == INSTANCE MooncakeStoreAbs WITH
  Shards <- {0}, Keys <- {"right"}, Readers <- {0}, Nothing <- "none",
  pub <- [s \in {0} |-> [x \in {"right"} |-> IF "right" \in {new, old} THEN "right" ELSE "none"]],
  ans <- IF pc \in {"hit", "stored"} \/ (pc = "arrived" /\ memory = "right") THEN {<<0, 0, "right", memory>>} ELSE {}

(* A hit returns what was stored under its key.  MooncakeStore implements the same abstract store (MCRefine). *)
Refines == OneStore!AbsSpec

(* Nobody gets memory that a get may still write to. *)
MovingMemoryHeld == moving => pc = "quarantine"

(* The client never reads an object again that it has removed. *)
RemovedStaysRemoved == ~(pc = "arrived" /\ source = "old" /\ removed)

(* After a hit in the old store, the new store has the key. *)
HitsMove == pc = "stored" /\ source = "old" => new # "none"

(* The old store never makes a lookup fail, and never hides an object of the new store. *)
OldCostsOnlyItsHits == pc # "error" /\ (pc = "absent" => new = "none")
=============================================================================
