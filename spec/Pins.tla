---------------------------------------------- MODULE Pins ----------------------------------------------
(* How to save vLLM's KV blocks in the background: the protocol of vLLM's pull request #52372.
   Each save is a job.  The job holds a reference on each of its blocks, a pin, until every rank (one per GPU)
   has reported it.  Bytes are left out, and so are loads: their waiting request keeps their blocks without pins. *)
EXTENDS Naturals, FiniteSets
CONSTANTS Reqs, Blocks, Jobs, Ranks
ASSUME IsFiniteSet(Reqs) /\ IsFiniteSet(Jobs) /\ IsFiniteSet(Ranks) /\ Ranks # {}
VARIABLES table, ref,           \* vLLM: the blocks of each request id; the references of each block
          jobs, pins, waiting,  \* the open jobs of each id; each job's pins; the ranks that owe it a report
          dma                   \* dma[j][k]: the blocks that rank k is copying for job j, or has yet to copy
vars == <<table, ref, jobs, pins, waiting, dma>>
Free == {b \in Blocks : ref[b] = 0}                    \* vLLM may give these to any request, and overwrite them
Bit(p) == IF p THEN 1 ELSE 0
Init == /\ table = [r \in Reqs |-> {}] /\ ref = [b \in Blocks |-> 0] /\ jobs = [r \in Reqs |-> {}]
        /\ pins = [j \in Jobs |-> {}] /\ waiting = [j \in Jobs |-> {}] /\ dma = [j \in Jobs |-> [k \in Ranks |-> {}]]

Open(j, r, saved) ==                                   \* a new job takes an id that no open job has
  /\ waiting[j] = {} /\ waiting' = [waiting EXCEPT ![j] = Ranks] /\ jobs' = [jobs EXCEPT ![r] = jobs[r] \cup {j}]
  /\ pins' = [pins EXCEPT ![j] = saved] /\ dma' = [dma EXCEPT ![j] = [k \in Ranks |-> saved]]
(* Request r gets any `new` blocks: free ones, or hits that it shares.  A new job may save any blocks of r. *)
Schedule(r, new, saved) ==
  /\ new \cap table[r] = {} /\ saved \subseteq table[r] \cup new /\ table' = [table EXCEPT ![r] = table[r] \cup new]
  /\ ref' = [b \in Blocks |-> ref[b] + Bit(b \in new) + Bit(b \in saved)]          \* one for r, one for the pin
  /\ IF saved = {} THEN UNCHANGED <<jobs, pins, waiting, dma>> ELSE \E j \in Jobs : Open(j, r, saved)

(* vLLM takes blocks from r at any time.  The pins stay, and the id may come back while its old jobs are open. *)
Preempt(r, lost) ==
  /\ lost \subseteq table[r] /\ table' = [table EXCEPT ![r] = table[r] \ lost]
  /\ ref' = [b \in Blocks |-> ref[b] - Bit(b \in lost)] /\ UNCHANGED <<jobs, pins, waiting, dma>>

(* Each rank ends its copy at its own speed, with or without success. *)
EndDma(j, k) == dma[j][k] # {} /\ dma' = [dma EXCEPT ![j][k] = {}] /\ UNCHANGED <<table, ref, jobs, pins, waiting>>

HasPendingPushWork == \E j \in Jobs : waiting[j] # {}  \* makes vLLM go on stepping without any request
CountsFor(i, j) == i = j      \* A report names its job.  To see why, try \E r \in Reqs : {i, j} \subseteq jobs[r]
(* With a step's output, each rank k reports the jobs reports[k], and some requests finish. *)
Output(reports, finished) ==
  /\ \A k \in Ranks : \A j \in reports[k] : k \in waiting[j] /\ dma[j][k] = {}     \* once, and after its own copy
  /\ HasPendingPushWork \/ \E r \in Reqs : table[r] # {}
  /\ waiting' = [j \in Jobs |-> {k \in waiting[j] : ~\E i \in reports[k] : CountsFor(i, j)}]
  /\ LET closed == {j \in Jobs : waiting'[j] = {}} IN                              \* the last report releases the pins
     /\ pins' = [j \in Jobs |-> IF j \in closed THEN {} ELSE pins[j]] /\ jobs' = [r \in Reqs |-> jobs[r] \ closed]
     /\ table' = [r \in Reqs |-> IF r \in finished THEN {} ELSE table[r]] /\ UNCHANGED dma
     /\ ref' = [b \in Blocks |-> ref[b] - Cardinality({j \in closed : b \in pins[j]})
                                        - Cardinality({r \in finished : b \in table[r]})]

Next == \/ \E j \in Jobs, k \in Ranks : EndDma(j, k)
        \/ \E r \in Reqs, lost \in SUBSET Blocks : Preempt(r, lost)
        \/ \E r \in Reqs, new \in SUBSET Blocks, saved \in SUBSET Blocks : Schedule(r, new, saved)
        \/ \E reports \in [Ranks -> SUBSET Jobs], finished \in SUBSET Reqs : Output(reports, finished)
Progress(j, k) == EndDma(j, k) \/ Output([q \in Ranks |-> IF q = k THEN {j} ELSE {}], {})
Spec == Init /\ [][Next]_vars /\ \A j \in Jobs, k \in Ranks : WF_vars(Progress(j, k))  \* copies end, and are reported

PinnedNotFreed == \A j \in Jobs, k \in Ranks : dma[j][k] \cap Free = {}            \* no block is freed during a DMA
RefsExact == \A b \in Blocks : ref[b] = Cardinality({r \in Reqs : b \in table[r]}) \* no reference leaks
                                      + Cardinality({j \in Jobs : b \in pins[j]})
PinsReleased == \A j \in Jobs : []<>(pins[j] = {})                                 \* every pin is released
THEOREM Spec => []PinnedNotFreed /\ []RefsExact /\ PinsReleased   \* TLC checks all three; Inv proves the first two

TypeOK == /\ table \in [Reqs -> SUBSET Blocks] /\ ref \in [Blocks -> Nat] /\ jobs \in [Reqs -> SUBSET Jobs]
          /\ pins \in [Jobs -> SUBSET Blocks] /\ waiting \in [Jobs -> SUBSET Ranks]
          /\ dma \in [Jobs -> [Ranks -> SUBSET Blocks]]
Covered == \A j \in Jobs, k \in Ranks : dma[j][k] # {} => k \in waiting[j] /\ dma[j][k] \subseteq pins[j]
NoStalePins == \A j \in Jobs : waiting[j] = {} => pins[j] = {}
Inv == TypeOK /\ Covered /\ NoStalePins /\ RefsExact
=========================================================================================================
