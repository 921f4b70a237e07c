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
(***************************************************************************)
EXTENDS Naturals, Sequences

CONSTANTS End,            \* the block is full after so many tokens
          Longest,        \* tokens of the request at most
          Depth,          \* steps in flight
          Recurrent       \* whether the block has a recurrent state, or else the KV of a window

Foreign == Longest + 1    \* in place of a number of tokens: somebody else's bytes

VARIABLES steps,          \* the steps in flight, each with the tokens that are computed behind it
          processed,      \* tokens of the steps that have run
          running,        \* whether the request still runs
          block,          \* after how many tokens the block's content is
          cached,         \* whether vLLM's prefix cache has the block under the hash of End
          job,            \* "none", "due" (emitted, to be told with the next step), "told", "over", "dropped"
          object          \* what the job has read

vars == <<steps, processed, running, block, cached, job, object>>
Scheduled == IF steps = <<>> THEN processed ELSE steps[Len(steps)]
Min(a, b) == IF a < b THEN a ELSE b

(***************************************************************************)
(* Decisions of kvledger.                                                  *)
(***************************************************************************)
Counted == processed                \* tokens that count as computed when the request ends
Held == {"due", "told"}             \* when the job holds a reference on the block
Vouched == Recurrent => cached      \* whether the job goes to the ranks

Init == steps = <<>> /\ processed = 0 /\ running = TRUE /\ block = 0 /\ cached = FALSE /\ job = "none" /\ object = 0

(* A step has one token, or two with a draft.                              *)
Schedule(tokens) ==
  /\ running /\ Len(steps) < Depth /\ Scheduled + tokens <= Longest
  /\ steps' = Append(steps, Scheduled + tokens)
  /\ UNCHANGED <<processed, running, block, cached, job, object>>

(* The oldest step runs.  A state behind End goes into the next block.  A  *)
(* step that is in flight when its request ends may have a rejected token. *)
Forward ==
  /\ steps # <<>> /\ steps' = Tail(steps) /\ processed' = Head(steps)
  /\ block' = IF processed >= End THEN block
              ELSE IF ~running THEN Foreign
              ELSE IF Recurrent /\ processed' > End THEN block
              ELSE Min(processed', End)
  /\ UNCHANGED <<running, cached, job, object>>

(* kvledger emits the job.  Then vLLM frees the blocks, and perhaps caches *)
(* the state: releases before 0.35 do not.                                 *)
Finish ==
  /\ running /\ running' = FALSE
  /\ job' = IF Counted >= End THEN "due" ELSE job
  /\ cached' \in {FALSE, Recurrent /\ block = End}
  /\ UNCHANGED <<steps, processed, block, object>>

(* The next step, of others or an empty one.                               *)
Tell ==
  /\ job = "due" /\ job' = IF Vouched THEN "told" ELSE "dropped"
  /\ UNCHANGED <<steps, processed, running, block, cached, object>>

GiveAway ==
  /\ ~running /\ steps = <<>> /\ job \notin Held
  /\ block' = Foreign /\ cached' = FALSE
  /\ UNCHANGED <<steps, processed, running, job, object>>

(* The rank reads the block behind its fence, and reports.                 *)
Read ==
  /\ job = "told" /\ steps = <<>> /\ object' = block /\ job' = "over"
  /\ UNCHANGED <<steps, processed, running, block, cached>>

Next == (\E tokens \in 1..2 : Schedule(tokens)) \/ Forward \/ Finish \/ Tell \/ GiveAway \/ Read
Spec == Init /\ [][Next]_vars

TypeOK ==
  /\ processed \in 0..Longest /\ block \in 0..Foreign /\ object \in 0..Foreign
  /\ running \in BOOLEAN /\ cached \in BOOLEAN
  /\ job \in {"none", "due", "told", "over", "dropped"}

(* What is in the store is what its name says.                             *)
NoPoison == job = "over" => object = End
=============================================================================
