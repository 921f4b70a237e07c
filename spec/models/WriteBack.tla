------------------------------ MODULE WriteBack ------------------------------
(***************************************************************************)
(* With write-back, a step only notes the blocks that it would save.  The  *)
(* save comes when a block nears the front of vLLM's free queue.  No       *)
(* request owns the block then, and much may have happened since the note. *)
(*                                                                         *)
(* Each request and each job has one block.  The margin has no size here:  *)
(* it may grow at any time, with or without a save.  All names of blocks   *)
(* share one of vLLM's hashes, as with a draft that reads ahead (G18 of    *)
(* impl/kvledger/vllm_glue/vllm-contract.md).  That is the worst case for  *)
(* the comparison of hashes.                                               *)
(*                                                                         *)
(* Loads, fences, staging and refused resets are left to MooncakeStore.    *)
(* The model also leaves out NaN, and does not say that any block is saved *)
(* in time.                                                                *)
(***************************************************************************)
EXTENDS Naturals, Sequences, FiniteSets

CONSTANTS NumBlocks, Ranks, MaxJob,
          Names,          \* what requests call their blocks: positive numbers
          Depth,          \* steps in flight
          Fates,          \* what may become of a step: "runs", "fails", "taken back"
          MaxVersion      \* changes of the weights or of the adapter

Blocks == 1..NumBlocks
JobIds == 1..MaxJob
Keys == Names \X (0..MaxVersion)      \* a name and a version; also the bytes that belong under that key
None == <<0, 0>>                      \* no key, or bytes that belong under no key

VARIABLES queue,          \* vLLM's free queue; the head is evicted first
          ref,            \* per block: its reference count
          owned,          \* the blocks that a request uses
          cached,         \* per block: the bytes that its hash promises, or None without a hash
          mem,            \* per block: its bytes, once the steps in flight have run
          pipe,           \* the steps in flight, oldest first
          version,        \* of the weights and the adapter together.  A grade is the version that has computed the KV
          mark,           \* per block: "none", "promised" or "confirmed"
          note,           \* per block: its name and its writer's grade, or None
          job,            \* the jobs so far
          life,           \* per rank and job: "queued", "running", "read", "ready", "told"
          front,          \* the blocks that have entered the margin, in order.  Pinned blocks keep their places here
          order,          \* the free queue, as it would be if no save had taken blocks out of it
          poisoned        \* history: a rank has read other bytes than those of the job's key

pool == <<queue, ref, owned, front, order>>
content == <<cached, mem, mark>>
jobs == <<job, life, poisoned>>
vars == <<pool, content, version, jobs, pipe, note>>

Bit(p) == IF p THEN 1 ELSE 0
Items(s) == {s[i] : i \in DOMAIN s}
Only(s, set) == SelectSeq(s, LAMBDA b : b \in set)
Without(s, b) == Only(s, Blocks \ {b})
Insert(s, i, b) == SubSeq(s, 1, i) \o <<b>> \o SubSeq(s, i + 1, Len(s))
Precedes(s, a, b) == \E i, j \in DOMAIN s : i < j /\ s[i] = a /\ s[j] = b
Max(numbers) == CHOOSE n \in numbers : \A m \in numbers : m <= n
Each(value) == [b \in Blocks |-> value]
Ended == [block |-> 0, key |-> None, grade |-> 0, verdict |-> "none", pins |-> FALSE]
PinsOn(b) == {j \in DOMAIN job : job[j].pins /\ job[j].block = b}

(* vLLM's free_blocks: a block without a hash is reused first, and any other block last. *)
Freed(s, b) == IF cached[b] = None THEN <<b>> \o s ELSE Append(s, b)

(***************************************************************************)
(* Decisions of kvledger.  Each mutant replaces some of them.              *)
(*                                                                         *)
(* Some guards overlap, so a mutant must remove several at once:           *)
(* - Old weights: the new epoch drops the notes, the emission checks the   *)
(*   grade, and so does the verdict.  Any one of these is enough.          *)
(* - An old adapter: the epoch may stay, so only the two checks of the     *)
(*   grade apply.  Either is enough.                                       *)
(* - A reused block: the allocation drops the note, and the emission       *)
(*   compares the hash.  The comparison alone fails if one hash has        *)
(*   several names.                                                        *)
(***************************************************************************)
NoteAfterAllocation(b) == None
NotesAfterEpoch == Each(None)
NotesAfterDiscard == Each(None)
HasHash(b) == cached[b] # None
MaySave(grade) == grade = version
Pins == TRUE
IsConfirmed(b) == mark'[b] = "confirmed"
IsCurrent(j) == job[j].grade = version
Releases(told) == told = Ranks
CancelReleases == FALSE
FrontAfterHit(b) == Without(front, b)
Returns(b) == b \in Items(front)

(* Positions in the queue: of the last free block among `blocks`, and of the last of the empty blocks that lead the queue. *)
LastOf(blocks) == Max({0} \cup {i \in DOMAIN queue : queue[i] \in blocks})
LastEmpty == Max({i \in 0..Len(queue) : \A b \in Items(SubSeq(queue, 1, i)) : cached[b] = None /\ b \notin Items(front)})
Behind(blocks) == IF LastOf(blocks) > 0 THEN LastOf(blocks) ELSE LastEmpty

MarginEnd == IF front = <<>> THEN 0 ELSE Behind(Items(front))
OldPlace(b) == Behind({a \in Blocks : Precedes(front, a, b)})

Init ==
  /\ queue = [b \in Blocks |-> b] /\ order = queue /\ ref = Each(0) /\ owned = {} /\ front = <<>>
  /\ cached = Each(None) /\ mem = Each(None) /\ mark = Each("none") /\ note = Each(None)
  /\ pipe = <<>> /\ version = 0
  /\ job = <<>> /\ life = [k \in Ranks |-> [j \in JobIds |-> "queued"]] /\ poisoned = FALSE

-----------------------------------------------------------------------------
(* Requests. *)

Take(b) ==
  /\ owned' = owned \cup {b} /\ ref' = [ref EXCEPT ![b] = @ + 1]
  /\ queue' = Without(queue, b) /\ order' = Without(order, b)

(* A request gets the head of the queue.  kvledger evicts the hash of a step that is taken back at once.  Whether a step
   will fail is chosen here, and no decision reads it.  Some requests save nothing, for example by their options.      *)
MayDefer == BOOLEAN
Compute(name, fate, defers) ==
  /\ queue # <<>> /\ Len(pipe) < Depth
  /\ LET b == Head(queue)
         key == <<name, version>>
         stays == fate # "taken back"
         earlier == [i \in DOMAIN pipe |-> [pipe[i] EXCEPT !.blocks = @ \ {b}]]
     IN /\ Take(b) /\ front' = Without(front, b)
        /\ cached' = [cached EXCEPT ![b] = IF stays THEN key ELSE None]
        /\ mem' = [mem EXCEPT ![b] = IF fate = "runs" THEN key ELSE None]
        /\ mark' = [mark EXCEPT ![b] = IF stays THEN "promised" ELSE "none"]
        /\ note' = [note EXCEPT ![b] = IF stays /\ defers THEN key ELSE NoteAfterAllocation(b)]
        /\ pipe' = IF stays THEN Append(earlier, [blocks |-> {b}, saves |-> {}, fate |-> fate]) ELSE earlier
  /\ UNCHANGED <<version, jobs>>

(* A request hits a block, which may be pinned.  Its writer gets the block's grade, and may note the block again.
   ASSUMED: no request hits a discarded block.  vLLM's own answer would be wrong.                                 *)
IsDiscarded(b) == mark[b] = "confirmed" /\ mem[b] = None
Hit(b, defers) ==
  /\ b \notin owned /\ cached[b] # None /\ ~IsDiscarded(b)
  /\ Take(b) /\ front' = FrontAfterHit(b)
  /\ note' = IF defers /\ cached[b][2] = version THEN [note EXCEPT ![b] = cached[b]] ELSE note
  /\ UNCHANGED <<content, version, jobs, pipe>>

(* The request ends or is preempted, perhaps with its step in flight. *)
Free(b) ==
  /\ b \in owned /\ owned' = owned \ {b} /\ ref' = [ref EXCEPT ![b] = @ - 1]
  /\ IF ref[b] = 1 THEN queue' = Freed(queue, b) /\ order' = Freed(order, b) ELSE UNCHANGED <<queue, order>>
  /\ UNCHANGED <<front, content, version, jobs, pipe, note>>

-----------------------------------------------------------------------------
(* What may happen between a note and its save.  After a change, the key of a new job stands for the new version. *)

Change == version < MaxVersion /\ version' = version + 1 /\ UNCHANGED <<pool, content, jobs, pipe>>

(* New weights begin an epoch.  A new adapter need not.  In both cases the old KV stays in vLLM's cache. *)
NewWeights == Change /\ note' = NotesAfterEpoch
NewAdapter == Change /\ UNCHANGED note

(* A hash goes, as in a reset.  The block keeps its mark and its place. *)
MayLoseHash == Blocks
EvictHash(b) ==
  /\ b \in MayLoseHash /\ cached[b] # None /\ cached' = [cached EXCEPT ![b] = None]
  /\ UNCHANGED <<pool, mem, mark, version, jobs, pipe, note>>

(* The ranks of an idle engine give their memory away, and nobody resets the cache.  Hashes and marks stay. *)
Discard ==
  /\ ref = Each(0) /\ pipe = <<>> /\ mem' = Each(None) /\ note' = NotesAfterDiscard
  /\ UNCHANGED <<pool, cached, mark, version, jobs, pipe>>

-----------------------------------------------------------------------------
(* Saves. *)

Enters(b) == MarginEnd < Len(queue) /\ b = queue[MarginEnd + 1] /\ front' = Append(front, b)

(* A block enters the margin without a save: it has no valid note, or a request will need it too soon. *)
Advance(b) == Enters(b) /\ UNCHANGED <<queue, ref, owned, order, content, version, jobs, pipe, note>>

(* A noted block enters the margin.  The pin takes it out of the queue, and the ranks hold the job. *)
EmitWriteBack(b, fate) ==
  /\ Len(job) < MaxJob /\ Len(pipe) < Depth
  /\ Enters(b) /\ note[b] # None /\ HasHash(b) /\ MaySave(note[b][2])
  /\ job' = Append(job, [block |-> b, key |-> <<note[b][1], version>>, grade |-> note[b][2], verdict |-> "none", pins |-> Pins])
  /\ pipe' = Append(pipe, [blocks |-> {}, saves |-> {Len(job')}, fate |-> fate])
  /\ note' = [note EXCEPT ![b] = None]
  /\ IF Pins THEN ref' = [ref EXCEPT ![b] = @ + 1] /\ queue' = Without(queue, b) ELSE UNCHANGED <<ref, queue>>
  /\ UNCHANGED <<owned, order, content, version, life, poisoned>>

(* The oldest step's output confirms its block and decides its job.  A failed step refuses both, and its hash is evicted. *)
EndStep ==
  /\ pipe # <<>> /\ pipe' = Tail(pipe)
  /\ LET step == Head(pipe)
         ran == step.fate = "runs"
         Verdict(j) == IF ran /\ IsConfirmed(job[j].block) /\ IsCurrent(j) THEN "confirmed" ELSE "refused"
     IN /\ mark' = [b \in Blocks |-> IF b \notin step.blocks THEN mark[b] ELSE IF ran THEN "confirmed" ELSE "none"]
        /\ cached' = [b \in Blocks |-> IF b \in step.blocks /\ ~ran THEN None ELSE cached[b]]
        /\ job' = [j \in DOMAIN job |-> IF j \in step.saves /\ job[j] # Ended THEN [job[j] EXCEPT !.verdict = Verdict(j)] ELSE job[j]]
  /\ UNCHANGED <<pool, mem, version, life, poisoned, note>>

(* A block that a request has hit meanwhile has lost its old place, and is freed like any other block. *)
Unpin(b) ==
  /\ ref' = [ref EXCEPT ![b] = @ - 1] /\ UNCHANGED <<owned, front>>
  /\ order' = IF ref'[b] = 0 /\ b \notin Items(order) THEN Freed(order, b) ELSE order
  /\ queue' = IF Returns(b) THEN Insert(queue, OldPlace(b), b) ELSE IF ref'[b] = 0 THEN Freed(queue, b) ELSE queue

Become(k, j, from, to) == j \in DOMAIN job /\ life[k][j] = from /\ life' = [life EXCEPT ![k][j] = to]
OnRank == UNCHANGED <<pool, content, version, job, pipe, note>>

RankStart(k, j) == Become(k, j, "queued", "running") /\ job[j].verdict = "confirmed" /\ OnRank /\ UNCHANGED poisoned
DmaMove(k, j) == Become(k, j, "running", "read") /\ poisoned' = (poisoned \/ mem[job[j].block] # job[j].key) /\ OnRank
RankFinish(k, j) == Become(k, j, "read", "ready") /\ OnRank /\ UNCHANGED poisoned

(* A refusal or a cancellation reaches a rank that has not started the job.  Another rank may be reading already. *)
RankDrop(k, j) == Become(k, j, "queued", "ready") /\ OnRank /\ UNCHANGED poisoned

(* So the cancellation itself must change nothing.  Only a mutant takes this step. *)
Cancel(j) ==
  /\ CancelReleases /\ j \in DOMAIN job /\ job[j].pins
  /\ Unpin(job[j].block) /\ job' = [job EXCEPT ![j].pins = FALSE]
  /\ UNCHANGED <<content, version, life, poisoned, pipe, note>>

ApplyReport(k, j) ==
  /\ Become(k, j, "ready", "told")
  /\ LET told == {q \in Ranks : life'[q][j] = "told"}
         releases == job[j].pins /\ Releases(told)
     IN /\ IF releases THEN Unpin(job[j].block) ELSE UNCHANGED pool
        /\ job' = [job EXCEPT ![j] = IF told = Ranks THEN Ended ELSE [@ EXCEPT !.pins = @ /\ ~releases]]
  /\ UNCHANGED <<content, version, poisoned, pipe, note>>

Next ==
  \/ \E name \in Names, fate \in Fates, defers \in MayDefer : Compute(name, fate, defers)
  \/ \E b \in Blocks, defers \in MayDefer : Hit(b, defers)
  \/ \E b \in Blocks : Free(b) \/ EvictHash(b) \/ Advance(b)
  \/ NewWeights \/ NewAdapter \/ Discard \/ EndStep
  \/ \E b \in Blocks, fate \in Fates \ {"taken back"} : EmitWriteBack(b, fate)
  \/ \E k \in Ranks, j \in JobIds : RankStart(k, j) \/ DmaMove(k, j) \/ RankFinish(k, j) \/ RankDrop(k, j) \/ ApplyReport(k, j)
  \/ \E j \in JobIds : Cancel(j)
Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
TypeOK ==
  /\ Items(queue) \cup Items(order) \cup owned \cup Items(front) \subseteq Blocks
  /\ \A b \in Blocks : {cached[b], mem[b], note[b]} \subseteq Keys \cup {None}
  /\ mark \in [Blocks -> {"none", "promised", "confirmed"}] /\ version \in 0..MaxVersion

(* No rank stores other bytes than those of the key. *)
NoPoison == ~poisoned

(* vLLM cannot hand out a block that a rank reads. *)
PinnedNotFreed == \A k \in Ranks, j \in DOMAIN job : life[k][j] = "running" => job[j].block \notin Items(queue)

(* No pin leaks: each reference belongs to a request or to an open job. *)
RefsExact == \A b \in Blocks : ref[b] = Bit(b \in owned) + Cardinality(PinsOn(b))

(* The queue has exactly the blocks without a reference, each once. *)
QueueIsFree == Items(queue) = {b \in Blocks : ref[b] = 0} /\ Len(queue) = Cardinality(Items(queue))

(* No save moves a cached block ahead of another free block.  vLLM passes over a block only while it is pinned. *)
OrderKept == \A a, b \in Blocks : Precedes(queue, a, b) /\ cached[a] # None => Precedes(order, a, b)

(* A bound for WriteBackOrder.cfg. *)
InUse == owned

(* For the reachability checks. *)
Never_SaveWithoutOwner == ~\E j \in DOMAIN job : owned = {} /\ \A k \in Ranks : life[k][j] = "read"
Never_HitDuringWriteBack == ~\E j \in DOMAIN job, k \in Ranks : life[k][j] = "running" /\ job[j].block \in owned
=============================================================================
