------------------------------- MODULE Answer -------------------------------
(***************************************************************************)
(* A request ends, and the state at the last block's end of its answer is  *)
(* stored.  vLLM frees the request's blocks in the same call, and no step  *)
(* carries a job until the next one.  So the block is read after its owner *)
(* has gone.                                                               *)
(*                                                                         *)
(* The model has that one block, the request, whoever gets the block next, *)
(* and a GPU that runs behind the scheduler.  A recurrent state is written *)
(* again with each step, and a step of several tokens may pass the block's *)
(* end, so that the block never has the state there.  Only vLLM knows, and *)
(* shows it by caching the block.  A window's block is right once it is    *)
(* full.  The job is one of MooncakeStore: its pins, its single report.    *)
(*                                                                         *)
(* After a preemption the request has another block, which any connector   *)
(* may load while the request waits.  vLLM counts the load's tokens at     *)
(* once, and the ledger knows nothing of another connector's load.         *)
(*                                                                         *)
(* Every step runs here, and the job may start without a verdict.  The     *)
(* verdict of MooncakeStore only delays the job, or drops it.              *)
(***************************************************************************)
EXTENDS Naturals, Sequences

CONSTANTS End,            \* the block is full after so many tokens
          Longest,        \* tokens of the request at most
          Depth,          \* steps in flight
          Recurrent       \* whether the block has a recurrent state, or else the KV of a window

Foreign == Longest + 1    \* in place of a number of tokens: somebody else's bytes

VARIABLES steps,          \* the steps in flight, each with the tokens that are computed behind it
          processed,      \* tokens that vLLM counts as computed, without the steps in flight
          loading,        \* whether the request waits for a load
          reached,        \* kvledger's note: the tokens behind the last step that it has seen
          running,        \* whether the request still runs
          block,          \* after how many tokens the block's content is
          cached,         \* whether vLLM's prefix cache has the block under the hash of End
          job,            \* "none", "due" (emitted, to be told with the next step), "told", "over", "dropped"
          object          \* what the job has read

vars == <<steps, processed, loading, reached, running, block, cached, job, object>>
Scheduled == IF steps = <<>> THEN processed ELSE steps[Len(steps)]
Min(a, b) == IF a < b THEN a ELSE b

(***************************************************************************)
(* Decisions of kvledger.                                                  *)
(***************************************************************************)
Counted == Min(reached, processed)  \* tokens that count as computed when the request ends
Inherited == 0                      \* what a new generation has reached
LeftCounted == 0                    \* the answer's tokens that vLLM still counts when a loading request has ended
Held == {"due", "told"}             \* when the job holds a reference on the block
Kept == TRUE                        \* whether a reference keeps the window's block while the request goes on
Vouched == Recurrent => cached      \* whether the job goes to the ranks

Init ==
  /\ steps = <<>> /\ processed = 0 /\ loading = FALSE /\ reached = 0
  /\ running = TRUE /\ block = 0 /\ cached = FALSE /\ job = "none" /\ object = 0

(* A step has one token, or two with a draft.                              *)
Schedule(tokens) ==
  /\ running /\ ~loading /\ Len(steps) < Depth /\ Scheduled + tokens <= Longest
  /\ steps' = Append(steps, Scheduled + tokens) /\ reached' = Scheduled + tokens
  /\ UNCHANGED <<processed, loading, running, block, cached, job, object>>

(* The request was preempted, and is admitted with an asynchronous load.   *)
AdmitLoad(tokens) ==
  /\ running /\ ~loading /\ steps = <<>>
  /\ loading' = TRUE /\ processed' = tokens /\ reached' = Inherited /\ block' = Foreign
  /\ UNCHANGED <<steps, running, cached, job, object>>

(* The load arrives, or fails.  A load that never does either is silent.   *)
EndLoad(arrives) ==
  /\ running /\ loading /\ loading' = FALSE
  /\ processed' = IF arrives THEN processed ELSE 0
  /\ block' = IF arrives THEN processed ELSE block
  /\ UNCHANGED <<steps, reached, running, cached, job, object>>

(* The oldest step runs.  A state behind End goes into the next block.  A  *)
(* step that is in flight when its request ends may have a rejected token. *)
Forward ==
  /\ steps # <<>> /\ steps' = Tail(steps) /\ processed' = Head(steps)
  /\ block' = IF processed >= End THEN block
              ELSE IF ~running THEN Foreign
              ELSE IF Recurrent /\ processed' > End THEN block
              ELSE Min(processed', End)
  /\ UNCHANGED <<loading, reached, running, cached, job, object>>

(* kvledger emits the job.  Then vLLM frees the blocks, and perhaps caches *)
(* the state: releases before 0.35 do not.  vLLM takes a load on trust.    *)
Finish ==
  /\ running /\ running' = FALSE
  /\ job' = IF Counted >= End THEN "due" ELSE job
  /\ cached' \in {FALSE, Recurrent /\ IF loading THEN LeftCounted = End ELSE block = End}
  /\ UNCHANGED <<steps, processed, loading, reached, block, object>>

(* The next step, of others or an empty one.                               *)
Tell ==
  /\ job = "due" /\ job' = IF Vouched THEN "told" ELSE "dropped"
  /\ UNCHANGED <<steps, processed, loading, reached, running, block, cached, object>>

(* vLLM also frees a block that the window of the last token has left.     *)
GiveAway ==
  /\ IF running THEN ~Recurrent /\ processed > End /\ ~Kept ELSE steps = <<>>
  /\ job \notin Held
  /\ block' = Foreign /\ cached' = FALSE
  /\ UNCHANGED <<steps, processed, loading, reached, running, job, object>>

(* The rank reads the block behind its fence, and reports.                 *)
Read ==
  /\ job = "told" /\ steps = <<>> /\ object' = block /\ job' = "over"
  /\ UNCHANGED <<steps, processed, loading, reached, running, block, cached>>

Next ==
  \/ \E tokens \in 1..2 : Schedule(tokens)
  \/ \E tokens \in 1..End : AdmitLoad(tokens)
  \/ \E arrives \in BOOLEAN : EndLoad(arrives)
  \/ Forward \/ Finish \/ Tell \/ GiveAway \/ Read
Spec == Init /\ [][Next]_vars

TypeOK ==
  /\ processed \in 0..Longest /\ block \in 0..Foreign /\ object \in 0..Foreign
  /\ running \in BOOLEAN /\ cached \in BOOLEAN /\ loading \in BOOLEAN /\ reached \in 0..Longest
  /\ job \in {"none", "due", "told", "over", "dropped"}

(* What is in the store is what its name says.                             *)
NoPoison == job = "over" => object = End

(* So is what vLLM caches.  Later requests compute on it, and are saved.   *)
CacheIsRight == cached => block = End
=============================================================================
