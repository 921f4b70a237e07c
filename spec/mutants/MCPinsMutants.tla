---------------------------- MODULE MCPinsMutants ----------------------------
(* Wrong versions of Pins.tla.  registry.toml names the property that each must break. *)
EXTENDS Pins

SameRequestId(i, j) == \E r \in Reqs : {i, j} \subseteq jobs[r]
No == FALSE
FreeAtOnce(r, lost) ==
  /\ lost \subseteq table[r] /\ table' = [table EXCEPT ![r] = @ \ lost]
  /\ ref' = [b \in Blocks |-> IF b \in lost THEN 0 ELSE ref[b]] /\ UNCHANGED <<jobs, pins, waiting, dma>>
=============================================================================
