----------------------------- MODULE MCProducer -----------------------------
(***************************************************************************)
(* Loads in an engine whose role is kv_producer.  With several steps in    *)
(* flight, core frees such an engine's blocks at once (DeferFree = FALSE). *)
(* So an earlier forward may still read or write the target of a load.     *)
(*                                                                         *)
(* MooncakeStore lets a load start at any time, and so needs DeferFree.    *)
(* This module adds the load's fence, and shows that the fence is enough.  *)
(***************************************************************************)
EXTENDS MCRefineInd

(* CODE  LoadFences.bind records the fence, before the forward of the load's own step; await_blocks waits for it.
   SIMPLIFIED the whole load waits.  A staged load fills its slots earlier, and only its copy into the blocks waits. *)
LoadFencePassed(k, j) == \A s \in Slots : j \in pipeline[s].jobs => forwarded[k] >= s - 1
StartsLoad(k, j) == job[j].kind = "load" /\ rankJob[k][j].state = "queued" /\ rankJob'[k][j].state = "running"
FencedNext == Next /\ \A k \in Ranks, j \in JobIds : StartsLoad(k, j) => LoadFencePassed(k, j)

(* MooncakeStoreInd admits no load into a busy block.  So here a block counts as busy only while a load fills it.
   A load that starts too early would make its target busy, and no step of MooncakeStoreInd allows that.           *)
Filled(k) == {ItemOf(t).block : t \in {t \in OfKind("load") : t.rank = k}}
FencedMapped == [Mapped EXCEPT !.busy = [k \in Ranks |-> @[k] \cap Filled(k)]]
FencedSpec == Init /\ ind = FencedMapped /\ [][FencedNext /\ ind' = FencedMapped']_<<vars, ind>>

(* A wrong fence, for the mutants. *)
OnlyLaunched(k, j) == \A s \in Slots : j \in pipeline[s].jobs => accepted[k] >= s - 1
=============================================================================
