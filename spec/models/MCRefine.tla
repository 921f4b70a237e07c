------------------------------- MODULE MCRefine -------------------------------
(* MooncakeStore implements the abstract map: the refinement mapping.  A read is a load job on a rank; an index of it has
   arrived when its bytes no longer move and it is not listed as bad.                                                  *)
EXTENDS MCMutants

Arrivals ==
  UNION {{<<k, j, Key(j, x), memory[k][x.block]>> :
            x \in {x \in job[j].items : Transfer(k, j, x.index) \notin dma /\ x.index \notin rankJob[k][j].bad}} :
         <<k, j>> \in {<<n, l>> \in Ranks \X JobIds : /\ job[l].kind = "load"
                                                     /\ rankJob[n][l].state \in {"running", "quarantined", "ready", "sent"}}}
Abs == INSTANCE MooncakeStoreAbs WITH Shards <- Ranks, Readers <- JobIds, Nothing <- NoObj, pub <- store, ans <- Arrivals

(* Every hit returns the bytes last published under its key, on every rank, whatever else goes on. *)
Refines == Abs!AbsSpec
=============================================================================
