----------------------------- MODULE EarlyLoad -----------------------------
(***************************************************************************)
(* Which fence a load waits for, and when the load starts.                 *)
(*                                                                         *)
(* The model has one block, its former owner, a load into that block, and  *)
(* one rank.  The rank's device runs three parts of each step, in order:   *)
(*                                                                         *)
(*   Before   zeroing and copies; the rank binds the plan behind this part *)
(*   Forward  the step's output may leave behind this part                 *)
(*   After    a draft's forward, and copies of recurrent states            *)
(*                                                                         *)
(* The rank records a fence at each bind.  An early load waits for the     *)
(* fence of the previous step, and so runs beside that step's forward.     *)
(* Any other load waits for the fence of its own step, as in MCProducer.   *)
(* impl/kvledger/vllm_glue/vllm-contract.md has what we rely on in vLLM.   *)
(***************************************************************************)
EXTENDS Naturals

CONSTANTS Steps,          \* steps at most
          Depth           \* steps in flight at most

VARIABLES engine,         \* facts that never change; see Engines
          scheduled,      \* the newest step
          ended,          \* the newest step whose output has arrived
          owner,          \* who has the block: "request", "leaving" (the rank has not heard of the request's end), "nobody"
          used,           \* the last step in which the request computes; 0 after a recovery
          touches,        \* the parts that have yet to read or write the block
          load,           \* the load's step or 0, and whether the load is early
          launched,       \* the newest step that the rank has begun
          bound,          \* the newest step whose plan the rank has bound
          fence,          \* the part that the load waits for
          state,          \* the load on the rank: "none", "told", "queued", "writing"
          asked,          \* whether vLLM has called start_load_kv in the load's step
          ran             \* the last part that the device has run

scheduler == <<scheduled, ended, owner, used, touches, load>>
rank == <<launched, bound, fence, state, asked>>
vars == <<engine, scheduler, rank, ran>>

Engines == [defers : BOOLEAN,     \* vLLM frees a block only after the outputs of the steps that use it (G10 and G38 of vllm-contract.md)
            pipeline : BOOLEAN,   \* a stage copies a request's state at the start of a later step (H-25 of vllm-contract.md)
            sibling : BOOLEAN]    \* another connector may use a freed block until its hooks of the next step have run

Before(s) == 3 * s - 2
Forward(s) == 3 * s - 1
After(s) == 3 * s

(***************************************************************************)
(* Decisions of kvledger.                                                  *)
(* CODE  scheduler/early_loads.py, and LoadFences of worker/fence.py       *)
(***************************************************************************)
Defers == engine.defers
OneStage == ~engine.pipeline
Alone == ~engine.sibling
PreviousInFlight == ended < scheduled
Untouched(prepared) == ~prepared
IsEarly(prepared) == Defers /\ OneStage /\ Alone /\ PreviousInFlight /\ Untouched(prepared)

HasPreviousFence == bound = launched
PreviousFence == IF bound = 0 THEN 0 ELSE Before(bound)
StartsAtBind == ~engine.sibling

Init ==
  /\ engine \in Engines /\ ran = 0
  /\ scheduled = 0 /\ ended = 0 /\ owner = "request" /\ used = 0 /\ touches = {} /\ load = [step |-> 0, early |-> FALSE]
  /\ launched = 0 /\ bound = 0 /\ fence = 0 /\ state = "none" /\ asked = FALSE

(***************************************************************************)
(* The scheduler.                                                          *)
(***************************************************************************)
IsFree == owner # "request" /\ (engine.defers => used <= ended)

(* `prepared`: the schedule zeroes or copies the block.  Any schedule may do so, also for a step that is taken back. *)
Schedule(computes, prepared, loads) ==
  LET s == scheduled + 1
      unannounced == engine.sibling \/ (engine.pipeline /\ owner # "nobody")
  IN /\ load.step = 0 /\ s <= Steps /\ s - ended <= Depth
     /\ computes => owner = "request"
     /\ loads => IsFree
     /\ scheduled' = s
     /\ owner' = IF owner = "leaving" THEN "nobody" ELSE owner
     /\ used' = IF computes THEN s ELSE used
     /\ touches' = touches \cup (IF computes THEN {Before(s), Forward(s), After(s)} ELSE {})
                           \cup (IF prepared \/ unannounced THEN {Before(s)} ELSE {})
     /\ load' = IF loads THEN [step |-> s, early |-> IsEarly(prepared)] ELSE load
     /\ UNCHANGED <<engine, ended, rank, ran>>

(* The request ends or is preempted, or its window or state moves on.      *)
GiveUp ==
  /\ owner = "request" /\ owner' = "leaving"
  /\ UNCHANGED <<engine, scheduled, ended, used, touches, load, rank, ran>>

Output ==
  /\ load.step = 0 /\ ran >= Forward(ended + 1) /\ ended' = ended + 1
  /\ UNCHANGED <<engine, scheduled, owner, used, touches, load, rank, ran>>

(* The steps in flight have failed, and vLLM may free the block without their outputs.  kvledger still counts these steps as
   in flight.  The rank waits for its device before the engine goes on (H-26 of vllm-contract.md). *)
Recover ==
  /\ load.step = 0 /\ ran = After(scheduled) /\ used' = 0
  /\ UNCHANGED <<engine, scheduled, ended, owner, touches, load, rank, ran>>

(***************************************************************************)
(* The rank.  A step that raises early never binds its plan.               *)
(***************************************************************************)
Launch(binds) ==
  LET s == launched + 1
  IN /\ s <= scheduled /\ launched' = s
     /\ bound' = IF binds THEN s ELSE bound
     /\ IF binds /\ s = load.step
          THEN /\ fence' = IF load.early /\ HasPreviousFence THEN PreviousFence ELSE Before(s)
               /\ state' = IF StartsAtBind THEN "queued" ELSE "told"
          ELSE UNCHANGED <<fence, state>>
     /\ UNCHANGED <<engine, scheduler, asked, ran>>

StartLoadKv ==
  /\ state \in {"told", "queued"} /\ state' = "queued" /\ asked' = TRUE
  /\ UNCHANGED <<engine, scheduler, launched, bound, fence, ran>>

Write ==
  /\ state = "queued" /\ ran >= fence /\ state' = "writing"
  /\ UNCHANGED <<engine, scheduler, launched, bound, fence, asked, ran>>

Run ==
  /\ ran < After(launched) /\ ran' = ran + 1 /\ touches' = touches \ {ran'}
  /\ UNCHANGED <<engine, scheduled, ended, owner, used, load, rank>>

Next ==
  \/ \E computes, prepared, loads \in BOOLEAN : Schedule(computes, prepared, loads)
  \/ \E binds \in BOOLEAN : Launch(binds)
  \/ GiveUp \/ Output \/ Recover \/ StartLoadKv \/ Write \/ Run
Spec == Init /\ [][Next]_vars

TypeOK ==
  /\ engine \in Engines /\ owner \in {"request", "leaving", "nobody"} /\ asked \in BOOLEAN
  /\ {scheduled, ended, used, launched, bound, load.step} \subseteq 0..Steps
  /\ touches \cup {fence, ran} \subseteq 0..After(Steps)
  /\ state \in {"none", "told", "queued", "writing"}

(* Nobody else will read or write the block once the load writes it.  MooncakeStoreInd assumes that. *)
TargetIsUnused == state = "writing" => touches = {} /\ (engine.sibling => asked)

(* For the reachability check: a load fills a block that was just in use, while the previous forward still runs. *)
Never_LoadBesideForward == ~(state = "writing" /\ used > 0 /\ ran < Forward(load.step - 1))

(* Wrong decisions, for the mutants. *)
Always == TRUE
AlwaysUntouched(prepared) == TRUE
NoFence == 0
BehindEarlierStep == IF bound = 0 THEN 0 ELSE After(bound - 1)
=============================================================================
