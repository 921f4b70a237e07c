------------------------------- MODULE Copies -------------------------------
(***************************************************************************)
(* Which ranks hold the same bytes, for each cache group.                  *)
(*                                                                         *)
(* MooncakeStore takes for granted that ranks with one shard hold the same *)
(* bytes.  This model is about that belief.  In each group, a rank either  *)
(* has a copy of its neighbour's bytes (MLA, or one KV head on two ranks), *)
(* or its own share (most recurrent states).  kvledger reads which from    *)
(* vLLM's facts, and those may be wrong for a new architecture.  So ranks  *)
(* compare a sample before the engine stores anything of such a group.     *)
(*                                                                         *)
(* There is one block in each group, and one store job.  For MooncakeStore *)
(* a job that is held back is a job whose ranks are slow to start, and a   *)
(* job that is dropped here is a job that every rank has dropped.          *)
(*                                                                         *)
(* ASSUMED  a share differs from its neighbour in every computed block.    *)
(***************************************************************************)
EXTENDS Naturals

CONSTANTS Groups, NumRanks

Ranks == 0..(NumRanks - 1)
NoObj == NumRanks
Sizes == {1, 2}           \* so many ranks, one after the other, hold the same bytes

VARIABLES truth,          \* for each group, how many ranks hold the same bytes
          facts,          \* for each group, how many do so by vLLM's facts
          earlier,        \* whether an engine that compares nothing has stored an object for each rank
          check,          \* for each group: "open", "asked", "passed" or "differs"
          origin,         \* for each group, where the sampled block came from: "computed" or "loaded"
          heard,          \* for each group, the ranks whose answer the scheduler side has
          blank,          \* for each group, whether some rank has answered without a sample
          job,            \* "none", "held", "told" or "dropped"
          content,        \* the groups of which the job has a block
          store,          \* for each group and shard, whose bytes the object has
          wrong           \* whether a rank has loaded other bytes than its own

vars == <<truth, facts, earlier, check, origin, heard, blank, job, content, store, wrong>>

First(k, n) == k - (k % n)                      \* the first of the n ranks to which rank k belongs
Bytes(g, k) == First(k, truth[g])               \* what rank k computes, named by the first rank that has it
FactsAreTrue == \A g \in Groups : facts[g] <= truth[g]
Stopped == \E g \in Groups : check[g] = "differs"

(***************************************************************************)
(* Decisions of kvledger.                                                  *)
(***************************************************************************)
Replicas(g) == facts[g]                         \* each group has its own number
Shard(g, k) == First(k, Replicas(g))            \* so the first rank's object of an earlier release has the same key
Origins == {"computed"}                         \* copies load the same object, so a loaded block proves nothing
HeardEnough(g, R) == R = Ranks
Proves(missing) == ~missing                     \* without every rank's sample the group is asked again
MayTell == \A g \in content : check[g] = "passed"
MayLoad == ~Stopped

Init ==
  /\ truth \in [Groups -> Sizes] /\ facts \in [Groups -> Sizes] /\ earlier \in BOOLEAN
  /\ check = [g \in Groups |-> IF Replicas(g) = 1 THEN "passed" ELSE "open"]
  /\ origin = [g \in Groups |-> "computed"] /\ heard = [g \in Groups |-> {}] /\ blank = [g \in Groups |-> FALSE]
  /\ job = "none" /\ content = {} /\ wrong = FALSE
  /\ store = [g \in Groups |-> [s \in Ranks |-> IF earlier THEN Bytes(g, s) ELSE NoObj]]

(* A step has a full block of the group, and asks every rank for a sample. *)
Ask(g) ==
  /\ check[g] = "open" /\ ~Stopped
  /\ check' = [check EXCEPT ![g] = "asked"]
  /\ \E from \in Origins : origin' = [origin EXCEPT ![g] = from]
  /\ UNCHANGED <<truth, facts, earlier, heard, blank, job, content, store, wrong>>

(* Whether the samples of these ranks show a difference between copies.    *)
Differ(g, R) ==
  /\ origin[g] = "computed"
  /\ \E k \in R : First(k, Replicas(g)) \in R /\ Bytes(g, k) # Bytes(g, First(k, Replicas(g)))

(* A rank answers.  It has no sample if its forward has failed.  With the  *)
(* last answer the scheduler side compares.                                *)
Answer(g, k, hasSample) ==
  LET R == heard[g] \cup {k}
      missing == blank[g] \/ ~hasSample
      verdict == IF ~Proves(missing) THEN "open" ELSE IF ~missing /\ Differ(g, R) THEN "differs" ELSE "passed"
  IN /\ check[g] = "asked" /\ k \notin heard[g]
     /\ \A lower \in 0..(k - 1) : lower \in heard[g]         \* the order of the ranks does not matter
     /\ IF HeardEnough(g, R)
        THEN /\ check' = [check EXCEPT ![g] = verdict]
             /\ heard' = [heard EXCEPT ![g] = {}] /\ blank' = [blank EXCEPT ![g] = FALSE]
        ELSE /\ heard' = [heard EXCEPT ![g] = R] /\ blank' = [blank EXCEPT ![g] = missing]
             /\ UNCHANGED check
     /\ UNCHANGED <<truth, facts, earlier, origin, job, content, store, wrong>>

(* The ledger emits a store job, and pins its blocks.                      *)
Emit(G) ==
  /\ job = "none" /\ G # {}
  /\ job' = "held" /\ content' = G
  /\ UNCHANGED <<truth, facts, earlier, check, origin, heard, blank, store, wrong>>

Tell ==
  /\ job = "held" /\ ~Stopped /\ MayTell
  /\ job' = "told"
  /\ UNCHANGED <<truth, facts, earlier, check, origin, heard, blank, content, store, wrong>>

(* A job waits only for answers that are on their way.                     *)
MustDrop == Stopped \/ \E g \in content : check[g] = "open"
Drop ==
  /\ job = "held" /\ MustDrop
  /\ job' = "dropped"
  /\ UNCHANGED <<truth, facts, earlier, check, origin, heard, blank, content, store, wrong>>

(* Copies divide the work, so any of them may put the object.              *)
Put(g, k) ==
  /\ job = "told" /\ g \in content /\ store[g][Shard(g, k)] = NoObj
  /\ store' = [store EXCEPT ![g][Shard(g, k)] = Bytes(g, k)]
  /\ UNCHANGED <<truth, facts, earlier, check, origin, heard, blank, job, content, wrong>>

(* An engine loads from its first request on, or a restart would cost hits.*)
(* That leaves one gap (docs/internals/keys.md): the facts are wrong,      *)
(* this engine has not compared yet, and the objects are of an engine that *)
(* had nothing to compare.                                                 *)
InTheGap(g) == earlier /\ facts[g] > truth[g] /\ check[g] \in {"open", "asked"}
Load(g, k) ==
  /\ MayLoad /\ store[g][Shard(g, k)] # NoObj /\ ~InTheGap(g)
  /\ wrong' = (wrong \/ store[g][Shard(g, k)] # Bytes(g, k))
  /\ UNCHANGED <<truth, facts, earlier, check, origin, heard, blank, job, content, store>>

Answers == \E g \in Groups, k \in Ranks, hasSample \in BOOLEAN : Answer(g, k, hasSample)
Next ==
  \/ \E g \in Groups : Ask(g)
  \/ Answers
  \/ \E G \in SUBSET Groups : Emit(G)
  \/ Tell \/ Drop
  \/ \E g \in Groups, k \in Ranks : Put(g, k) \/ Load(g, k)
Spec == Init /\ [][Next]_vars

TypeOK ==
  /\ truth \in [Groups -> Sizes] /\ facts \in [Groups -> Sizes] /\ earlier \in BOOLEAN
  /\ check \in [Groups -> {"open", "asked", "passed", "differs"}]
  /\ origin \in [Groups -> {"computed", "loaded"}]
  /\ heard \in [Groups -> SUBSET Ranks] /\ blank \in [Groups -> BOOLEAN]
  /\ job \in {"none", "held", "told", "dropped"} /\ content \subseteq Groups
  /\ store \in [Groups -> [Ranks -> 0..NoObj]] /\ wrong \in BOOLEAN

(* An object that this engine stores is right for every rank that reads it.*)
NoPoison == ~earlier => \A g \in Groups, k \in Ranks : store[g][Shard(g, k)] \in {NoObj, Bytes(g, k)}

(* Every rank gets its own bytes back.                                     *)
NoWrongBytesUsed == ~wrong

(* The check stops only an engine about which vLLM's facts are wrong.      *)
TrueFactsNeverStop == FactsAreTrue => ~Stopped

(* A job that holds pins can go on, or an answer is on its way.            *)
NeverHeldInVain == job = "held" => ENABLED (Tell \/ Drop) \/ \E g \in content : check[g] = "asked"
=============================================================================
