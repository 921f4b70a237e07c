-------------------------------------------- MODULE BeforeFix --------------------------------------------
(* vLLM's Mooncake store connector before pull request #52372, on one rank.  Nothing holds a block for its copy.
   Instead, the rank counts the open saves of each request id, and a finished request keeps its blocks until that
   counter is zero.  Both properties hold until a request is preempted.  Pins.tla is the fix. *)
EXTENDS Integers
CONSTANTS Reqs, Blocks
VARIABLES table,     \* the blocks of each request id
          finished,  \* the requests that only wait for their saves
          dma,       \* <<r, b>>: the rank is copying block b for request r, or has yet to
          counter    \* the open saves of each request id, as the rank counts them
vars == <<table, finished, dma, counter>>
Free == {b \in Blocks : \A r \in Reqs : b \notin table[r]}
Init == table = [r \in Reqs |-> {}] /\ finished = {} /\ dma = {} /\ counter = [r \in Reqs |-> 0]

(* Request r computes into a free block, and the rank queues its save. *)
Schedule(r, b) == /\ r \notin finished /\ b \in Free /\ <<r, b>> \notin dma
                  /\ table' = [table EXCEPT ![r] = @ \cup {b}] /\ dma' = dma \cup {<<r, b>>}
                  /\ counter' = [counter EXCEPT ![r] = @ + 1] /\ UNCHANGED finished

(* vLLM frees the blocks of r at once, and the rank deletes the counter.  The saves go on. *)
Forget(r) == table' = [table EXCEPT ![r] = {}] /\ counter' = [counter EXCEPT ![r] = 0] /\ UNCHANGED dma
Preempt(r) == r \notin finished /\ table[r] # {} /\ Forget(r) /\ UNCHANGED finished

(* A save ends.  If its request id has a counter by now, the save counts for that one, however old the save is. *)
EndDma(r, b) == /\ <<r, b>> \in dma /\ dma' = dma \ {<<r, b>>} /\ UNCHANGED <<table, finished>>
                /\ counter' = IF table[r] = {} THEN counter ELSE [counter EXCEPT ![r] = @ - 1]

Finish(r) == r \notin finished /\ table[r] # {} /\ finished' = finished \cup {r} /\ UNCHANGED <<table, dma, counter>>
Release(r) == r \in finished /\ counter[r] = 0 /\ Forget(r) /\ finished' = finished \ {r}

Next == \E r \in Reqs : (\E b \in Blocks : Schedule(r, b) \/ EndDma(r, b)) \/ Preempt(r) \/ Finish(r) \/ Release(r)
Spec == Init /\ [][Next]_vars

NotReused == \A r, other \in Reqs : \A b \in table[other] : <<r, b>> \in dma => r = other   \* #52360 breaks this
NoLeak == dma = {} => \A r \in finished : counter[r] = 0                                    \* #51637 breaks this
==========================================================================================================
