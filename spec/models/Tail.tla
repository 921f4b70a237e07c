-------------------------------- MODULE Tail --------------------------------
(***************************************************************************)
(* A prompt has ended within a block.  What another engine could go on     *)
(* from is stored: the begin of the request's attention block, and the     *)
(* state of the recurrent layers there.                                    *)
(*                                                                         *)
(* In MooncakeStore a block is right or wrong as a whole, and nobody may   *)
(* write into one that a transfer reads.  Here the request itself does, in *)
(* each step, behind the bytes that the transfer is about.  So this is a   *)
(* model of its own, of one such end: three blocks, one request, whoever   *)
(* gets the blocks next, and a GPU that runs behind the scheduler.  The    *)
(* job is one of MooncakeStore (its pins, its single report); that its     *)
(* request goes on does not concern it, as if it were of another.          *)
(*                                                                         *)
(* Every step runs here, and the job may start without a verdict.  The     *)
(* verdict of MooncakeStore only delays the job, or drops it.              *)
(***************************************************************************)
EXTENDS Naturals

CONSTANTS Units,          \* parts of a block after which a hit may end
          End,            \* after so many of them the prompt has ended
          Depth           \* steps in flight

Kv == "kv"                \* the request's attention block
State == "state"          \* its state, written again in each step
Copy == "copy"            \* the state at End: core copies it before the next step writes, and hands over the copy
Blocks == {Kv, State, Copy}
Foreign == Units + 1      \* in place of a number of units: somebody else's bytes

VARIABLES scheduled,      \* units that core has scheduled
          computed,       \* units that the GPU has computed
          running,        \* whether the request still runs
          kv,             \* units of Kv that hold the request's KV
          state,          \* of State and Copy: after how many units the state is
          job,            \* "none", "due" (emitted, to be told with the next step), "told", "over"
          early,          \* whether the job has found the state in the prefix cache before any copy
          object          \* what the job has read: units of KV, state, and which blocks

vars == <<scheduled, computed, running, kv, state, job, early, object>>

(***************************************************************************)
(* Decisions of kvledger.                                                  *)
(***************************************************************************)
Source == IF scheduled > End /\ ~early THEN Copy ELSE State   \* where the state is read: a request that ends there leaves its own
Pins == {Kv, Source}      \* references that the job holds
Held == {"due", "told"}   \* and when it holds them
Fence == End + 1          \* the step that a running request's job is told with has run: with it the copy is made
Settled == ~running       \* whether a state that another request has hit may be read in place
Hit == End                \* units that a request counts as computed when it has loaded the object

Init ==
  /\ scheduled = 0 /\ computed = 0 /\ running = TRUE
  /\ kv = {} /\ state = [b \in {State, Copy} |-> 0]
  /\ job = "none" /\ early = FALSE /\ object = [kv |-> {}, state |-> 0, read |-> {}]

(* Core schedules the next unit.  With the first one behind the prompt's   *)
(* end it hands over the state, and kvledger emits the job.                *)
Schedule ==
  /\ running /\ scheduled < Units /\ scheduled - computed < Depth
  /\ scheduled' = scheduled + 1
  /\ job' = IF scheduled' = End + 1 /\ job = "none" THEN "told" ELSE job
  /\ UNCHANGED <<early, computed, running, kv, state, object>>

(* A step of others, or an empty one.                                      *)
Tell ==
  /\ job = "due" /\ job' = "told"
  /\ UNCHANGED <<early, scheduled, computed, running, kv, state, object>>

(* The GPU runs the oldest step: first the copy, if it has one.            *)
Forward ==
  /\ computed < scheduled
  /\ computed' = computed + 1
  /\ kv' = kv \cup {computed'}
  /\ state' = [state EXCEPT ![State] = computed', ![Copy] = IF computed' = End + 1 THEN state[State] ELSE @]
  /\ UNCHANGED <<early, scheduled, running, job, object>>

(* The request is preempted, or ends: its blocks are free.  If it is       *)
(* aborted just at the prompt's end, core hands over the state before that.*)
Preempt ==
  /\ running /\ computed = scheduled /\ running' = FALSE
  /\ UNCHANGED <<early, scheduled, computed, kv, state, job, object>>

Finish ==
  /\ running /\ computed = scheduled /\ running' = FALSE
  /\ job' = IF scheduled = End /\ job = "none" THEN "due" ELSE job
  /\ UNCHANGED <<early, scheduled, computed, kv, state, object>>

(* A request hits the end in the prefix cache, which nobody has handed     *)
(* over: the same request after its preemption, or another request.        *)
Resume ==
  /\ job = "none" /\ scheduled = End /\ state[State] = End /\ 1..End \subseteq kv /\ Settled
  /\ job' = "told" /\ early' = TRUE
  /\ UNCHANGED <<scheduled, computed, running, kv, state, object>>

(* Somebody else gets a free block and writes there.  The copy belongs to  *)
(* nobody but the prefix cache once it is made.                            *)
GiveAway(b) ==
  /\ b = Copy => computed > End
  /\ b # Copy => ~running
  /\ ~(job \in Held /\ b \in Pins)
  /\ IF b = Kv THEN kv' = {} /\ UNCHANGED state ELSE state' = [state EXCEPT ![b] = Foreign] /\ UNCHANGED kv
  /\ UNCHANGED <<early, scheduled, computed, running, job, object>>

(* The rank reads a block, behind its fence.                               *)
MayRead == job = "told" /\ (scheduled > End => computed >= Fence)
Read(b) ==
  /\ MayRead /\ b \notin object.read
  /\ object' = [kv |-> IF b = Kv THEN kv ELSE object.kv,
                state |-> IF b = Source THEN state[b] ELSE object.state,
                read |-> object.read \cup {b}]
  /\ UNCHANGED <<early, scheduled, computed, running, kv, state, job>>

Report ==
  /\ job = "told" /\ object.read = {Kv, Source} /\ job' = "over"
  /\ UNCHANGED <<early, scheduled, computed, running, kv, state, object>>

Next ==
  \/ Schedule \/ Tell \/ Forward \/ Preempt \/ Resume \/ Finish \/ Report
  \/ \E b \in Blocks : GiveAway(b)
  \/ \E b \in {Kv, Source} : Read(b)
Spec == Init /\ [][Next]_vars

TypeOK ==
  /\ scheduled \in 0..Units /\ computed \in 0..scheduled /\ running \in BOOLEAN /\ early \in BOOLEAN
  /\ kv \subseteq 1..Units /\ state \in [{State, Copy} -> 0..Foreign]
  /\ job \in {"none", "due", "told", "over"}
  /\ object \in [kv : SUBSET (1..Units), state : 0..Foreign, read : SUBSET Blocks]

(* What is in the store is what its name says.                             *)
NoPoison == job = "over" => 1..End \subseteq object.kv /\ object.state = End

(* Whoever loads it goes on behind bytes that are there.                   *)
NoWrongBytesUsed == job = "over" => 1..Hit \subseteq object.kv
=============================================================================
