---------------------------- MODULE MooncakeStore ----------------------------
(***************************************************************************)
(* MooncakeStore: a KV cache connector for vLLM, on a Mooncake store.      *)
(* Read Pins.tla first.  It has the protocol on one page, and this module  *)
(* refines it with all that the connector does.                            *)
(*                                                                         *)
(* A GPU holds the KV cache of requests in BLOCKS.  vLLM's scheduler       *)
(* ("core") hands blocks out and counts their references.  It may take a   *)
(* request's blocks away at any time and give them to another request.     *)
(* Each copy to or from the store is a JOB.  A store job holds a reference *)
(* on each of its blocks (a PIN) until every rank has reported the job.    *)
(*                                                                         *)
(* Core may also hash a block that nobody computes.  So each rank HOLDS a  *)
(* store job until the scheduler has CONFIRMED all the job's blocks.       *)
(*                                                                         *)
(*   core       vLLM's scheduler and block pool                            *)
(*   scheduler  kvledger's ledger of jobs and pins, in the same process    *)
(*   ranks      one per GPU: KV memory, a queue of jobs, transfer threads  *)
(*   store      one object per rank and block hash                         *)
(*                                                                         *)
(* Part 1 states PinnedNotFreed, and maps this module to Pins.  Part 2 has *)
(* the life of a store job.  The later parts add the rest of a step's      *)
(* output, loads, faults and resets.  The theorem is at the end.           *)
(*                                                                         *)
(* Bytes are part of the state, so TLC sees wrong bytes directly.  The     *)
(* right bytes of a block are named by its hash and the weights' epoch.    *)
(* A model step works on one request: a batch of n requests is n steps.    *)
(*                                                                         *)
(* MooncakeStoreTypes declares the variables, MooncakeStoreLedger has what *)
(* the scheduler decides, and MooncakeStoreProps the other properties.     *)
(* impl/kvledger/vllm_glue/vllm-contract.md has what we rely on in vLLM.   *)
(* To check the main case, in this folder:                                 *)
(*                                                                         *)
(*   java -cp tla2tools.jar tlc2.TLC -config MC.cfg MooncakeStore.tla      *)
(***************************************************************************)
EXTENDS MooncakeStoreProps

Numbered(S) == S # {} /\ S = 1..Cardinality(S)            \* 0 stands for "none"
ASSUME Numbered(Reqs) /\ Numbered(Blocks) /\ Numbered(Ranks)
ASSUME Prompts # {} /\ \A p \in Prompts : Numbered(DOMAIN p)
ASSUME Hashes \cap {NoHash, Part, HashOf(Junk)} = {}
ASSUME \A p, q \in Prompts : \A i \in DOMAIN p, n \in DOMAIN q :      \* hashes chain: a hash stands for its whole prefix
         p[i] = q[n] => i = n /\ \A m \in 1..i : p[m] = q[m]
ASSUME Depth \in Nat \ {0}
ASSUME DeferFree \in BOOLEAN /\ Loads \in BOOLEAN
ASSUME PartSteps \subseteq BOOLEAN /\ FALSE \in PartSteps
ASSUME {MaxPinned, MaxAttempts, MaxJob, MaxEpoch} \subseteq Nat

-----------------------------------------------------------------------------
(* Part 1.  The property, and the mapping to Pins.

   `dma` holds the transfers of single blocks that are in flight, and TouchesBlock those of them that use the block itself
   and not a copy.  `refCount[b]` counts the references of block b, and `blockTable[r]` lists the blocks of request r.

   No memory is given away while a transfer uses it.  The target of a load belongs to the load's request alone.
   A block that a store reads may be shared, but only by requests for which it holds the same bytes.                *)

Shared(b, h) == \A r \in Reqs, i \in Indices : blockTable[r][i] = b => prompt[r][i] = h /\ i <= fullBlocks[r]
PinnedNotFreed ==
  \A transfer \in TouchesBlock :
    LET its == job[transfer.job]
        item == ItemOf(transfer)
    IN /\ refCount[item.block] > 0
       /\ IF its.kind = "load"
          THEN \A r \in Reqs : item.block \in Range(blockTable[r]) => r = its.request
          ELSE Shared(item.block, item.hash)

(* How this module implements Pins.tla.  The jobs of Pins are the store jobs.  A staged store is over for Pins when every rank
   has its copy.  Pins sees the targets of a load as blocks of its request, and does not see their reservation.        *)
Owing(j) ==
  IF j \in Live /\ job[j].kind = "store" THEN Ranks \ (ledger[j].reported \cup ledger[j].copiedOrAbandoned) ELSE {}
MayRead(k, j) == \/ rankJob[k][j].state \in {"none", "held", "refused", "queued", "running", "quarantined"}
                 \/ \E t \in TouchesBlock : t.rank = k /\ t.job = j
P == INSTANCE Pins WITH
  Jobs    <- JobIds,
  table   <- [r \in Reqs |-> Range(blockTable[r])],
  ref     <- [b \in Blocks |-> refCount[b] - Cardinality({j \in Live : WasAbandoned(j) /\ b \in ledger[j].held})],
  jobs    <- [r \in Reqs |-> {j \in JobIds : job[j].request = r /\ Owing(j) # {}}],
  pins    <- [j \in JobIds |-> IF job[j].kind = "store" THEN ledger[j].held ELSE {}],
  waiting <- [j \in JobIds |-> Owing(j)],
  dma     <- [j \in JobIds |-> [k \in Ranks |-> IF job[j].kind = "store" /\ MayRead(k, j) THEN BlocksOf(job[j].items) ELSE {}]]
RefinesPins == P!Init /\ [][UNCHANGED P!vars \/ P!Next]_(P!vars)     \* most steps change nothing, which TLC then sees first

-----------------------------------------------------------------------------
(* Part 2.  The life of one store job, in six steps.

     Compute           core computes a block; the scheduler emits a job for it and pins the block (one more reference)
     PreemptForSpace   core takes the request's references away, to give its blocks to another; the pin stays
     RankStart         a rank begins the transfer, after the forward that fills the block and the scheduler's verdict
     DmaMove           the bytes move
     RankFinish        the rank's report is ready, but only when nothing moves any more
     ReleasePins       the last rank's report (TakeReports) arrives with a step's output, and the pin goes

   So a transfer implies an unreported job, an unreported job implies a pin, and core hands out only blocks
   without a reference.  In the actions, r is a request, b a block, k a rank, j a job, i an index in a block table, and s a
   slot of the pipeline.                                                                                            *)

(* The scheduler side emits the job J: it enters the ledger with its pins. *)
Send(J) ==
  /\ nextJob' = nextJob + Bit(J # NoJob)
  /\ job' = IF J = NoJob THEN job ELSE [job EXCEPT ![nextJob] = J]
  /\ ledger' = IF J = NoJob THEN ledger
               ELSE [ledger EXCEPT ![nextJob] = [NoEntry EXCEPT !.state = "live", !.held = Pins(J)]]
  /\ stalled' = (stalled /\ ~(J.kind = "store" /\ Pinned = {}))  \* only the first pins of a busy period restart the clock

Fates(writes) == IF "fails" \in CoreFaults /\ writes # {} THEN {"good", "fails"} ELSE {"good"}

(* A step for request r leaves for the ranks, with the job J or with NoJob. *)
Push(r, writes, reads, J) ==
  \E fate \in Fates(writes) :
    pipeline' = [pipeline EXCEPT ![NextSlot] =
                  [NoStep EXCEPT !.inFlight = TRUE, !.request = r, !.writes = writes, !.reads = reads, !.fate = fate,
                                 !.jobs = IF J = NoJob THEN {} ELSE {nextJob}]]

(* The common end of every schedule() that gives request r something to do.  No other thread can come between schedule()
   and build_connector_meta, so both are one step of the model.
     t, table, p     the tracker, the block table and the prompt of r
     n               the number of its full blocks after the step
     gained          the blocks that r did not own before
     writes, reads   the blocks that the forward uses
     load            the items of a load, or {}
     beside          whether another connector loads for r in this step
     stored          the hashes that are believed to be stored after the lookup                                      *)
BuildMeta(r, t, table, p, n, gained, writes, reads, load, beside, stored) ==
  LET current == EndGeneration(r, t, t.generation)
      storable == Storable(current, n, beside)
      J == IF load # {} THEN EmitLoad(r, current, load) ELSE EmitStore(r, current, table, p, storable, stored)
      updated == IF J.kind = "load" THEN current ELSE AfterEmit(current, table, p, storable, stored)
  IN /\ Send(J)
     /\ Push(r, writes, reads, J)
     /\ mark' = Promise(gained \cap BlocksOf(writes \cup load), BlocksOf(writes), BlocksOf(reads))
     /\ refCount' = [b \in Blocks |-> refCount[b] + Bit(b \in gained) + Bit(b \in Pins(J))]
     /\ tracker' = [x \in Reqs |-> IF x = r THEN updated ELSE EndGeneration(x, tracker[x], currentGeneration[x])]
     /\ blockTable' = [blockTable EXCEPT ![r] = table]
     /\ fullBlocks' = [fullBlocks EXCEPT ![r] = n]
     /\ preempted' = {}
     /\ makingRoomFor' = 0
     /\ knownStored' = stored
     /\ mute' = MuteAfter(beside)
     /\ UNCHANGED <<prompt, calm, epoch, rankVars, store>>

Allocatable(B) == B                           \* narrow models: only the lowest free block, for blocks are alike

(* Forward work on one block: index i of r in block b, ending inside the block if part. *)
Indexed(h) == IF h \in Hittable THEN h ELSE NoHash         \* only what some admission can hit need be in the index
Index(b, h) == [cachedHash EXCEPT ![b] = Indexed(h)]
Writes(b, h, part) == {Use(b, IF part THEN Part ELSE h)}
Reads(T, p, n) == {Use(T[x], p[x]) : x \in {x \in 1..n : Seen(p, x, n)}}

(* ACTION  Compute(r, b, part)            WHO core, then kvledger's scheduler side
   CODE    schedule(): a RUNNING request gets a chunk; build_connector_meta -> side.build_step
   The next block of r is computed: b is the block it has there, or a free one.  A full block enters the
   prefix cache at once (before it is computed, as in vLLM).
   SIMPLIFIED a chunk is one block, whole or in part; which free block is taken is not determined.   *)
Compute(r, b, part) ==
  /\ Room /\ makingRoomFor \in {0, r}
  /\ status[r] = "running" /\ fullBlocks[r] < Len(prompt[r])
  /\ LET i == fullBlocks[r] + 1 IN
     /\ IF blockTable[r][i] = 0 THEN b \in Allocatable(FreeBlocks) ELSE b = blockTable[r][i] /\ ~part
     /\ BuildMeta(r, tracker[r], [blockTable[r] EXCEPT ![i] = b], prompt[r], IF part THEN fullBlocks[r] ELSE i,
                  {b} \ {blockTable[r][i]}, Writes(b, prompt[r][i], part), Reads(blockTable[r], prompt[r], fullBlocks[r]),
                  {}, FALSE, knownStored)
     /\ cachedHash' = Index(b, IF part THEN NoHash ELSE prompt[r][i])
  /\ UNCHANGED <<status, currentGeneration, hitFailed>>

FreeableNow(r) == DeferFree => StepsOf(r) = {}            \* core's _request_blocks_can_be_freed / defer_block_free
CoreIdle == Depth = 1 => InFlight = {}                    \* without a pipeline, core waits for the step it has sent
Drop(R) == [b \in Blocks |-> refCount[b] - Cardinality({r \in R : b \in Range(blockTable[r])})]
Unadmit(r) ==
  /\ refCount' = Drop({r})
  /\ currentGeneration' = [currentGeneration EXCEPT ![r] = 0]
  /\ fullBlocks' = [fullBlocks EXCEPT ![r] = 0]
  /\ blockTable' = [blockTable EXCEPT ![r] = NoTable]
ToWaiting(r) ==
  /\ status[r] = "running" /\ FreeableNow(r)
  /\ status' = [status EXCEPT ![r] = "waiting"]
  /\ preempted' = preempted \cup {r}
  /\ Unadmit(r)
  /\ UNCHANGED <<prompt, pipeline, calm, epoch, schedulerVars, rankVars, store>>

(* ACTION  PreemptForSpace(v, r)          WHO core            CODE schedule(), running loop -> _preempt_request
   r needs a block and none is free.  Core preempts the running request v of the lowest priority, perhaps r itself, and goes
   on for r in the same schedule.  Before each victim it asks has_pending_block_frees.  If pins are about to give a block back,
   such as those on the blocks of the last victim, core ends the schedule and r waits.                              *)
Starved(r) ==
  /\ status[r] = "running" /\ fullBlocks[r] < Len(prompt[r])
  /\ blockTable[r][fullBlocks[r] + 1] = 0 /\ FreeBlocks = {}
Victim == Max({x \in Reqs : status[x] = "running"})
MayPreempt == ~HasPendingBlockFrees /\ FreeableNow(Victim)
PreemptForSpace(v, r) ==
  /\ Room /\ makingRoomFor \in {0, r}
  /\ Starved(r) /\ MayPreempt /\ v = Victim
  /\ ToWaiting(v)
  /\ makingRoomFor' = IF v # r /\ (FreeBlocks # {} \/ MayPreempt)' THEN r ELSE 0
  /\ UNCHANGED cachedHash

(* ACTION  Preempt(r)                     WHO core            CODE reset_prefix_cache(reset_running_requests=True)
   The other preemption, by a reset of the prefix cache.
   r loses its blocks at once; the connector hears of it in the next schedule, which may already have re-admitted r.
   Nothing stops a transfer that reads the blocks.  The prefix cache is emptied if no block is held then, and stays as it
   is if pins hold one: core refuses (G12 of vllm-contract.md).                                                     *)
Preempt(r) ==
  /\ makingRoomFor = 0 /\ ~calm /\ CoreIdle
  /\ ToWaiting(r)
  /\ cachedHash' = IF \A b \in Blocks : refCount'[b] = 0 THEN [b \in Blocks |-> NoHash] ELSE cachedHash
  /\ UNCHANGED makingRoomFor

(* What the actions of a rank leave unchanged, and what they share. *)
schedulerProcess == <<coreVars, schedulerVars>>
schedulerButPipeline == <<requestVars, refCount, cachedHash, preempted, makingRoomFor, calm, epoch, schedulerVars>>
Queued(k, kind) == {j \in JobIds : rankJob[k][j].state = "queued" /\ job[j].kind = kind}
FencePassed(k, j) == \A s \in Slots : j \in pipeline[s].jobs => forwarded[k] >= s
PollOrder(k, s) == TRUE                       \* narrow models: only after the forward
Mine(k, j) == IF job[j].kind = "store" THEN Share(k, IndicesOf(job[j].items)) ELSE IndicesOf(job[j].items)
Refusals(k, j) == IF job[j].kind = "store" THEN SUBSET Mine(k, j) ELSE {{}}
Set(k, j, state, bad) == rankJob' = [rankJob EXCEPT ![k][j].state = state, ![k][j].bad = bad]
Copies(j) == Staged /\ job[j].kind = "store"
ReportedBad(bad) == bad                       \* whatever did not provably arrive

(* ACTION  RankStart(k, j, R)             WHO transfer thread CODE rank.start; batch_put/get is called
   The least queued job of its kind starts, however many of them run.  A store waits for its compute fence.  A load waits for
   no forward, not even that of the previous step: it is an EARLY load.  R is what the store refuses in the end, with a final
   code (no space): for that no transfer begins.                                                                     *)
RankStart(k, j, R) ==
  /\ rankJob[k][j].state = "queued" /\ j = Min(Queued(k, job[j].kind))
  /\ job[j].kind = "store" => FencePassed(k, j)
  /\ R \in Refusals(k, j)
  /\ Set(k, j, "running", R)
  /\ dma' = dma \cup {Transfer(k, j, i) : i \in Mine(k, j) \ R}
  /\ UNCHANGED <<schedulerProcess, accepted, polled, forwarded, memory, store>>

Key(j, x) == KeyOf(x.hash, job[j].epoch)        \* the object that item x of job j is about
MayMove(t) == t \in dma /\ (Copies(t.job) => InSlot(t.rank, t.job, t.index))   \* a staged store is sent when it is copied
Moved(k, j, i, bad) ==                        \* the transfer is over; a slot's cell is free then
  /\ dma' = dma \ {Transfer(k, j, i)}
  /\ rankJob' = [rankJob EXCEPT ![k][j].slot[i] = NoObj, ![k][j].bad = @ \cup bad]

Joined(S, x) ==                               \* a block read out of several objects
  LET B == {store[s][x] : s \in S} IN IF Cardinality(B) = 1 THEN CHOOSE b \in B : TRUE ELSE Junk

(* ACTION  DmaMove(k, j, i)               WHO transfer engine
   The bytes of one block move.  A put never replaces an object; a get finds what is there now.
   SIMPLIFIED one instant per block: a torn read is a read of wrong bytes, and those can be read here too. *)
DmaMove(k, j, i) ==
  /\ MayMove(Transfer(k, j, i))
  /\ \E x \in job[j].items :
       /\ x.index = i
       /\ IF job[j].kind = "store"
          THEN /\ store' = IF store[ShardOf(k)][Key(j, x)] = NoObj
                           THEN [store EXCEPT ![ShardOf(k)][Key(j, x)] =
                                   IF InSlot(k, j, i) THEN rankJob[k][j].slot[i] ELSE memory[k][x.block]]
                           ELSE store
               /\ Moved(k, j, i, {}) /\ UNCHANGED memory
          ELSE IF There(k, Key(j, x)) # {}
               THEN /\ \E S \in There(k, Key(j, x)) : memory' = [memory EXCEPT ![k][x.block] = Joined(S, Key(j, x))]
                    /\ Moved(k, j, i, {}) /\ UNCHANGED store
               ELSE Moved(k, j, i, {i}) /\ UNCHANGED <<store, memory>>
  /\ UNCHANGED <<schedulerProcess, accepted, polled, forwarded>>

(* ACTION  RankFinish(k, j)               WHO transfer thread CODE rank.finish; the one exit of a job
   The transfer call returned and nothing of it moves any more: the report is ready.  Of a staged store, whatever still
   moves does so out of a slot, and is reported as not stored at once; a copy may end halfway (no slot), and is thrown away.
   If the store did not answer, or is left alone because it has not, the report of a store says so.                          *)
MayBeAway(k, j) == Outages /\ job[j].kind = "store" /\ rankJob[k][j].bad # {}
LateBytes == TRUE                             \* narrow models: a call to the store returns when its bytes have stopped
Uncopied(k, j) == IF Copies(j) THEN {t \in TouchesBlock : t.rank = k /\ t.job = j} ELSE {}
RankFinish(k, j) ==
  /\ IF Copies(j) THEN rankJob[k][j].state \in {"running", "copied", "sending"} ELSE rankJob[k][j].state = "running"
  /\ Moving(k, j) # {} => Copies(j) /\ LateBytes
  /\ \E away \in {FALSE, MayBeAway(k, j)} :
       Set(k, j, "ready", ReportedBad(rankJob[k][j].bad \cup Moving(k, j)) \cup IF away THEN {NoStore} ELSE {})
  /\ dma' = dma \ Uncopied(k, j)
  /\ UNCHANGED <<schedulerProcess, accepted, polled, forwarded, memory, store>>

JobsIn(k, state) == {j \in JobIds : rankJob[k][j].state = state}
Handed(x) == IF x.state = "ready" THEN [x EXCEPT !.state = "sent"]
             ELSE IF x.state = "copied" THEN [x EXCEPT !.state = "sending"] ELSE x
Words(k, state) == {Word(k, j) : j \in JobsIn(k, state)}
WithNews(k, s) == [pipeline EXCEPT ![s].reported = @ \cup Words(k, "ready"), ![s].copiedOrAbandoned = @ \cup Words(k, "copied")]
HandIn(k, s) == pipeline' = WithNews(k, s) /\ rankJob' = [rankJob EXCEPT ![k] = [j \in JobIds |-> Handed(rankJob[k][j])]]

(* ACTION  TakeReports(k)                 WHO rank k          CODE get_transfer_results, build_connector_worker_meta
                                                                   -> rank.take_reports
   Every report that is ready leaves with the output of the step, once, and word of each job that is copied.  It may happen
   before or after the saves of the same step are accepted.                                                           *)
TakeReports(k) ==
  LET s == polled[k] + 1 IN
  /\ s <= Depth /\ pipeline[s].inFlight /\ s <= accepted[k] + 1 /\ PollOrder(k, s)
  /\ polled' = [polled EXCEPT ![k] = s]
  /\ HandIn(k, s)
  /\ UNCHANGED <<schedulerButPipeline, accepted, forwarded, memory, dma, store>>

(* The output that carries the last rank's report releases the job's pins, whatever the job's result.  For a staged store it
   is enough that every rank has its copy.  `refs` are the reference counts before that release.                      *)
Releases(j) == Complete(j) \/ SourcesFree(j)
ReleasePins(refs) ==
  refCount' = [b \in Blocks |-> refs[b] - Cardinality({j \in JobIds : Releases(j) /\ b \in ledger[j].held \cup Reserves(j)})]

-----------------------------------------------------------------------------
(* Part 3.  The output of a step.  UpdateFromOutput, at the end of this part, consists of the parts before it. *)

(* Loads.  A load that is over makes its request run with what has arrived (its good prefix).  If nothing has arrived, the
   request waits again.  An aborted request gives its targets back now.
   Core does not wait for the report of a rank that has abandoned the load.  The request then loses all its blocks, also its
   local prefix, and waits again: with any computed token left it would compute into the targets (L-06 of vllm-contract.md).
   SIMPLIFIED policy "recompute" only; promotion to RUNNING happens here, not in the next schedule().                 *)
Answered(j) == Complete(j) \/ (IsAbandoned(j) /\ Ranks \subseteq ApplyCopied(j) \cup ledger[j].reported \cup Heard(j))
LoadsOf(r) == {j \in JobIds : Answered(j) /\ job[j].kind = "load" /\ job[j].generation = currentGeneration[r]}
LastIndex(j) == Max(IndicesOf(job[j].items))
GoodEnd(j) ==                          \* of several groups core takes all of a load, or nothing
  IF BadOf(j) = {} THEN LastIndex(j) ELSE IF Sliding # {} THEN 0 ELSE Min(BadOf(j)) - 1
Usable(j) == IF IsAbandoned(j) THEN 0 ELSE GoodEnd(j)
Loaded(r) == status[r] = "loading" /\ LoadsOf(r) # {}
Arrived(r) == CHOOSE n \in {0} \cup Indices : \E j \in LoadsOf(r) : n = Usable(j)
Restart(r) == Loaded(r) /\ Arrived(r) = 0                  \* nothing arrived and no local prefix: look up again
Released(r) == Restart(r) \/ (status[r] = "zombie" /\ LoadsOf(r) # {})
EndLoads ==
  /\ status' = [r \in Reqs |-> IF Restart(r) THEN "waiting" ELSE IF Released(r) THEN "none"
                               ELSE IF Loaded(r) THEN "running" ELSE status[r]]
  /\ fullBlocks' = [r \in Reqs |-> IF Released(r) THEN 0 ELSE IF Loaded(r) THEN Arrived(r) ELSE fullBlocks[r]]
  /\ blockTable' = [r \in Reqs |-> IF Released(r) THEN NoTable ELSE blockTable[r]]
  /\ currentGeneration' = [r \in Reqs |-> IF Released(r) THEN 0 ELSE currentGeneration[r]]
  /\ prompt' = [r \in Reqs |-> IF Released(r) /\ ~Restart(r) THEN NoPrompt ELSE prompt[r]]
RefsAfterLoads ==
  [b \in Blocks |-> refCount[b] + Cardinality({j \in JobIds : b \in Reserves(j)})
                                - Cardinality({r \in Reqs : Released(r) /\ b \in Range(blockTable[r])})]

(* Marks.  The output confirms the blocks of its step, and a load confirms the blocks that it has brought.  Core hashes the
   loaded blocks, and kvledger evicts the hashes of broken promises.
   SIMPLIFIED the code confirms a loaded block only with the next step's output, and evicts it if that step fails.     *)
Brought(j) == {x \in job[j].items : x.index <= Usable(j)}
EndedLoads(R) == UNION {LoadsOf(r) : r \in R}
ConfirmBlocks ==
  LET loaded == UNION {BlocksOf(Brought(j)) : j \in EndedLoads(Reqs)} IN
  mark' = [b \in Blocks |-> IF b \in loaded THEN Confirmed ELSE [Confirm(b) EXCEPT !.step = IF @ > 0 THEN @ - 1 ELSE @]]
LoadedPrefixes == UNION {{Item(i, blockTable[r][i], prompt[r][i]) : i \in 1..Arrived(r)} : r \in {r \in Reqs : Loaded(r)}}
TakenOnTrust ==                        \* core hashes the targets that it frees, whatever has arrived (G33 of vllm-contract.md)
  IF "keeps hash" \in CoreFaults THEN UNION {job[j].items : j \in EndedLoads({r \in Reqs : Released(r)})} ELSE {}
UpdateHashes ==
  LET hashed == LoadedPrefixes \cup TakenOnTrust IN
  cachedHash' = [b \in Blocks |-> IF b \in BlocksOf(hashed) THEN Indexed((CHOOSE x \in hashed : x.block = b).hash)
                                  ELSE IF Broken(b) THEN Evicted(cachedHash[b]) ELSE cachedHash[b]]

(* Jobs.  The ledger counts the reports, and gives its verdict on the step's stores.  A job that is over is forgotten. *)
Told(k, j) == Word(k, j) \in pipeline[1].reported
AllGone(j) == \A k \in Ranks : (rankJob[k][j].state = "gone" \/ Told(k, j)) /\ Moving(k, j) = {}
UpdateJobs ==
  /\ ledger' = [j \in JobIds |-> [Verdict(j, ApplyReport(j)) EXCEPT !.verdictSlot = IF @ > 1 THEN @ - 1 ELSE @]]
  /\ job' = [j \in JobIds |-> IF AllGone(j) THEN NoJob ELSE job[j]]
  /\ rankJob' = [k \in Ranks |-> [j \in JobIds |->
                  IF Told(k, j) THEN [rankJob[k][j] EXCEPT !.state = "gone", !.bad = {}] ELSE rankJob[k][j]]]

(* Results.  kvledger learns what the store has, which blocks a generation must save again, and whose hit has failed. *)
Completed == {j \in JobIds : Complete(j)}
Failing(r) == \E j \in LoadsOf(r) : BadOf(j) # {}
NoteResults ==
  /\ knownStored' = (knownStored \cup UNION {StoredBy(j) : j \in Completed})
                    \ UNION {LostBy(j) : j \in {j \in JobIds : Complete(j) \/ ApplyAbandoned(j)}}
  /\ tracker' = [r \in Reqs |-> IF LosesLoad(tracker[r]) THEN [tracker[r] EXCEPT !.load = "tainted"]
                                 ELSE IF LoadsOf(r) # {} /\ tracker[r].load = "pending" THEN LoadFinished(tracker[r], ~Failing(r))
                                 ELSE AfterReports(tracker[r])]
  /\ hitFailed' = [r \in Reqs |-> hitFailed[r] \/ LosesLoad(tracker[r]) \/ (Failing(r) /\ status[r] # "zombie")]
  /\ stalled' = (stalled /\ ~\E x \in pipeline[1].reported \cup pipeline[1].copiedOrAbandoned : job[x.job].kind = "store")
  /\ mute' = StillMute

(* The pipeline.  Every later step moves up by one slot. *)
Shift(c) == [k \in Ranks |-> c[k] - 1]
AdvancePipeline ==
  /\ pipeline' = [s \in Slots |-> IF s < Depth THEN pipeline[s + 1] ELSE NoStep]
  /\ accepted' = Shift(accepted)
  /\ polled' = Shift(polled)
  /\ forwarded' = Shift(forwarded)

(* ACTION  UpdateFromOutput               WHO core, then kvledger's scheduler side
   CODE    update_from_output -> marks.end_step; update_connector_output -> ledger.apply_report; finished_recving
   The oldest step is over on every rank, and its output arrives with the ranks' reports.                             *)
StepOver == pipeline[1].inFlight /\ \A k \in Ranks : accepted[k] > 0 /\ polled[k] > 0 /\ forwarded[k] > 0
UpdateFromOutput ==
  /\ StepOver /\ makingRoomFor = 0 /\ pipeline[1].fate # "fails"
  /\ EndLoads
  /\ ConfirmBlocks /\ UpdateHashes
  /\ UpdateJobs /\ ReleasePins(RefsAfterLoads)
  /\ NoteResults
  /\ AdvancePipeline
  /\ UNCHANGED <<preempted, makingRoomFor, calm, epoch, nextJob, memory, dma, store>>

-----------------------------------------------------------------------------
(* Part 4.  Core admits requests, with or without a load. *)

(* Admission of a waiting request with n blocks computed, by others or by a load: of the local prefix l what its layers will
   look at, whose blocks become shared, then new blocks f.                                                            *)
HitBlock(h) == Min({b \in Blocks : cachedHash[b] = h})
Hits(p, l, n) == {HitBlock(p[i]) : i \in {i \in 1..l : Seen(p, i, n)}}
NewTable(p, l, n, f) ==
  [i \in Indices |-> IF i <= l /\ Seen(p, i, n) THEN HitBlock(p[i]) ELSE IF i \in DOMAIN f THEN f[i] ELSE 0]
CanAdmit(r) == Room /\ makingRoomFor = 0 /\ status[r] = "waiting"
Admit(r, state) == status' = [status EXCEPT ![r] = state] /\ currentGeneration' = [currentGeneration EXCEPT ![r] = FreshGeneration]

(* ACTION  AdmitCompute(r, b, part)       WHO core, then kvledger's scheduler side
   CODE    schedule(): get_num_new_matched_tokens, allocate_slots, update_state_after_alloc(.., 0),
           build_connector_meta -> hits.match, side.admitted, ledger.begin_generation, side.build_step
   A waiting request runs, without a load: no external hit, or core did not accept it.
   SIMPLIFIED core may accept any number of the blocks offered: here none, or n in AdmitLoad.         *)
AdmitCompute(r, b, part) ==
  /\ CanAdmit(r)
  /\ LET p == prompt[r]
         l == LocalHit(p)
         T == NewTable(p, l, l, [i \in {l + 1} |-> b])
     IN /\ b \in Allocatable(FreeBlocks \ Hits(p, l, l))
        /\ BuildMeta(r, BeginGeneration(FreshGeneration, "none"), T, p, IF part THEN l ELSE l + 1, Hits(p, l, l) \cup {b},
                     Writes(b, p[l + 1], part), Reads(T, p, l), {}, FALSE, Relearned(r, p, l))
        /\ cachedHash' = Index(b, IF part THEN NoHash ELSE p[l + 1])
  /\ Admit(r, "running")
  /\ UNCHANGED hitFailed

(* ACTION  AdmitLoad(r, n)                WHO core, then kvledger's scheduler side
   CODE    schedule(): get_num_new_matched_tokens -> (n, async), update_state_after_alloc(.., n), build_connector_meta
           -> hits.match, ledger.begin_generation, ledger.emit_load
   Core accepts n of the blocks found in the store; r waits (WAITING_FOR_REMOTE_KVS) with free blocks f as targets.
   They are r's alone, not hashed, and r is not preemptible, until every rank has reported (G1 of vllm-contract.md). *)
AdmitLoad(r, n) ==
  /\ CanAdmit(r) /\ Loads
  /\ LET p == prompt[r]
         l == LocalHit(p)
     IN /\ n <= ExternalHit(r, p, l)
        /\ \E f \in Injections(Targets(p, l, l + n), FreeBlocks \ Hits(p, l, l + n)) :
             /\ BuildMeta(r, BeginGeneration(FreshGeneration, "pending"), NewTable(p, l, l + n, f), p, l,
                          Hits(p, l, l + n) \cup Vals(f),
                          {}, {}, {Item(i, f[i], p[i]) : i \in DOMAIN f}, FALSE, Relearned(r, p, l))
             /\ cachedHash' = [b \in Blocks |-> IF b \in Vals(f) THEN NoHash ELSE cachedHash[b]]
  /\ Admit(r, "loading")
  /\ UNCHANGED hitFailed

(* ACTION  SiblingLoads(r, n, good)       WHO core, then kvledger's scheduler side
   CODE    under MultiConnector: get_num_new_matched_tokens and update_state_after_alloc(.., 0) as in AdmitCompute, while a
           connector beside kvledger loads; build_connector_meta -> has_sync_kv_loads, ledger.sibling_loads
   Another connector loads n blocks of r, and r computes its next block behind them in the same step.  All of them are in the
   prefix cache at once; whether they arrived (good) is said with the step's output.
   SIMPLIFIED a load fails as a whole; core goes on with what it did not bring, as it may after an abort
   (K2 of conformance/upstream/README.md).                                                                             *)
SiblingLoads(r, n, good) ==
  /\ Siblings /\ CanAdmit(r)
  /\ LET p == prompt[r]
         l == LocalHit(p)
         c == l + n + 1
     IN /\ c <= Len(p)
        /\ \E f \in Injections((l + 1)..c, FreeBlocks \ Hits(p, l, l)) :
             /\ BuildMeta(r, BeginGeneration(FreshGeneration, "none"), NewTable(p, l, l, f), p, c, Hits(p, l, l) \cup Vals(f),
                          {Use(f[i], IF good THEN p[i] ELSE Part) : i \in (l + 1)..c}, Reads(NewTable(p, l, l, f), p, l),
                          {}, TRUE, Relearned(r, p, l))
             /\ cachedHash' = [b \in Blocks |-> IF b \in Vals(f) THEN Indexed(p[CHOOSE i \in DOMAIN f : f[i] = b])
                                                ELSE cachedHash[b]]
  /\ Admit(r, "running")
  /\ UNCHANGED hitFailed

(* ACTION  SlideOut(r)                    WHO core            CODE allocate_slots -> remove_skipped_blocks
   Before r gets its next chunk core gives back the blocks that none of its layers will look at any more; the table has null
   there from now on.  The connector is not asked, and a store may still read them.                                   *)
SlideOut(r) ==
  LET old == {i \in 1..fullBlocks[r] : blockTable[r][i] # 0 /\ ~Seen(prompt[r], i, fullBlocks[r])} IN
  /\ status[r] = "running" /\ StepsOf(r) = {} /\ old # {}
  /\ blockTable' = [blockTable EXCEPT ![r] = [i \in Indices |-> IF i \in old THEN 0 ELSE blockTable[r][i]]]
  /\ refCount' = [b \in Blocks |-> refCount[b] - Bit(\E i \in old : blockTable[r][i] = b)]
  /\ UNCHANGED <<status, prompt, currentGeneration, fullBlocks, cachedHash, preempted, makingRoomFor, pipeline, calm, epoch,
                 schedulerVars, rankVars, store>>

MayIdle == TRUE          \* a waiting request may be held back for many reasons (liveness models: only if nothing else can be done)

(* ACTION  EmptyStep                      WHO core
   CODE    a schedule() that gives nobody anything; build_connector_meta is called all the same
   The engine steps as long as it has work (requests, or has_pending_push_work), and only steps carry verdicts and reports.
   SIMPLIFIED only when no step is in flight: on top of others it would just poll earlier.                  *)
EmptyStep ==
  /\ InFlight = {} /\ makingRoomFor = 0 /\ MayIdle
  /\ HasPendingPushWork \/ \E r \in Reqs : status[r] # "none"
  /\ Push(0, {}, {}, NoJob)
  /\ tracker' = [x \in Reqs |-> EndGeneration(x, tracker[x], currentGeneration[x])]
  /\ preempted' = {}
  /\ UNCHANGED <<requestVars, refCount, cachedHash, makingRoomFor, calm, epoch, nextJob, job, ledger, mark, knownStored,
                 hitFailed, stalled, mute, rankVars, store>>

-----------------------------------------------------------------------------
(* Part 5.  Requests arrive and end, and the weights change. *)

TakesInput == MidStep \/ CoreIdle                         \* arrivals and aborts; resets always wait
MayArrive(r, p) == TRUE                                   \* narrow models: only some prompts, in some order

(* ACTION  Arrive(r, p)                   WHO environment     CODE add_request -> on_new_request
   A new request under an id that is not in use: perhaps the id of an earlier one, with another prompt. *)
Arrive(r, p) ==
  /\ status[r] = "none" /\ ~calm /\ TakesInput /\ MayArrive(r, p)
  /\ status' = [status EXCEPT ![r] = "waiting"]
  /\ prompt' = [prompt EXCEPT ![r] = p]
  /\ UNCHANGED <<currentGeneration, fullBlocks, blockTable, refCount, cachedHash, preempted, makingRoomFor, pipeline, calm,
                 epoch, schedulerVars, rankVars, store>>

(* ACTION  Finish(r) / Abort(r)           WHO core            CODE _free_request -> request_finished[_all_groups]
   The request ends, with its generation (EndGeneration); its blocks are free at once, whatever is still queued for
   them.  An aborted request whose load is pending keeps its targets until every rank has reported (G3 of vllm-contract.md).
   Core looks for aborts once more between the end of a step and its output.  With MidStep it looks at any time, and the
   step runs on.
   SIMPLIFIED under DeferFree the hook is called earlier than the blocks are freed; here both happen when they are. *)
Gone(r, s) ==
  /\ status' = [status EXCEPT ![r] = s]
  /\ tracker' = [tracker EXCEPT ![r] = NoTracker]
  /\ hitFailed' = [hitFailed EXCEPT ![r] = FALSE]
  /\ prompt' = IF s = "none" THEN [prompt EXCEPT ![r] = NoPrompt] ELSE prompt
  /\ UNCHANGED <<cachedHash, preempted, makingRoomFor, pipeline, calm, epoch, nextJob, job, ledger, mark, knownStored,
                 stalled, mute, rankVars, store>>
Finish(r) ==
  /\ status[r] = "running" /\ fullBlocks[r] = Len(prompt[r]) /\ StepsOf(r) = {} /\ makingRoomFor = 0
  /\ Gone(r, "none") /\ Unadmit(r)
Abort(r) ==
  /\ ~calm /\ makingRoomFor = 0
  /\ TakesInput \/ StepOver
  /\ \/ status[r] \in {"waiting", "running"} /\ FreeableNow(r) /\ Gone(r, "none") /\ Unadmit(r)
     \/ status[r] = "loading" /\ Gone(r, "zombie") /\ UNCHANGED <<currentGeneration, fullBlocks, blockTable, refCount>>

Wiped(s) == s                                 \* old objects stay until the store evicts them

(* ACTION  Reset                          WHO core, then kvledger's scheduler side
   CODE    reset_prefix_cache(reset_connector=True) -> reset_cache -> ledger.reset
   This action and the next are the fallback for an engine that cannot read its weights.  By default it can: a reset then changes
   nothing in the ledger, and the weights' content chooses the epoch.  models/Epochs.tla has those rules.
   New weights: whatever was computed before is wrong from now on.  Running requests were preempted before (Preempt); with
   a load pending the answer is False (no step here).  All generations end, nothing is believed stored, and from now on
   keys carry a new epoch: a job still in flight publishes under the old one, which nobody looks up any more.
   SIMPLIFIED core refuses while pins are held (G12 of vllm-contract.md); here it may go on, to show that the epoch alone
   is enough.                                                                                                              *)
Reset ==
  /\ epoch < MaxEpoch /\ ~calm /\ makingRoomFor = 0 /\ InFlight = {}
  /\ \A r \in Reqs : status[r] \in {"none", "waiting"}
  /\ epoch' = epoch + 1
  /\ cachedHash' = [b \in Blocks |-> NoHash]
  /\ knownStored' = {}
  /\ tracker' = [r \in Reqs |-> NoTracker]
  /\ store' = Wiped(store)
  /\ mute' = FALSE
  /\ UNCHANGED <<requestVars, refCount, preempted, makingRoomFor, pipeline, calm, nextJob, job, ledger, mark, hitFailed,
                 stalled, rankVars>>

(* ACTION  ResetRefused                   WHO core, then kvledger's scheduler side
   CODE    reset_prefix_cache(reset_connector=True) -> False, reset_cache all the same -> ledger.reset(refused=True)
   New weights, but a block is in use, by a request or a pin: core keeps its prefix index and goes on with what it has.
   Nobody can tell which later generations rest on it, so nothing is stored until a Reset, which draws another epoch.
   Generations end but for those whose load is out, which are tainted.                                                   *)
ResetRefused ==
  /\ epoch < MaxEpoch /\ ~calm /\ makingRoomFor = 0 /\ InFlight = {}
  /\ \E b \in Blocks : refCount[b] > 0
  /\ epoch' = epoch + 1
  /\ mute' = TRUE
  /\ knownStored' = {}
  /\ tracker' = [r \in Reqs |-> IF tracker[r].load = "pending" THEN [tracker[r] EXCEPT !.load = "tainted"] ELSE NoTracker]
  /\ UNCHANGED <<requestVars, refCount, cachedHash, preempted, makingRoomFor, pipeline, calm, nextJob, job, ledger, mark,
                 hitFailed, stalled, rankVars, store>>

-----------------------------------------------------------------------------
(* Part 6.  Ranks: forwards, staged stores, and transfers that do not end well. *)

(* ACTION  RankAccept(k)                  WHO rank k          CODE start_load_kv, wait_for_save -> rank.accept, rank.apply_verdicts
   The rank queues the loads of its next step, and holds the stores with the compute fence of that step.  It applies the step's
   verdicts to the stores that it holds.  The forward of the step is launched.  An empty step has no forward to wait for. *)
Taken(j) == IF job[j].kind = "store" THEN "held" ELSE "queued"
Judged(j) == IF ledger[j].verdict = "confirmed" THEN "queued" ELSE "refused"
Accepted(k, j, s) ==
  IF j \in pipeline[s].jobs THEN [NoRankJob EXCEPT !.state = Taken(j)]
  ELSE IF rankJob[k][j].state = "held" /\ ledger[j].verdictSlot = s THEN [NoRankJob EXCEPT !.state = Judged(j)] ELSE rankJob[k][j]
RankAccept(k) ==
  LET s == accepted[k] + 1 IN
  /\ s <= Depth /\ pipeline[s].inFlight /\ polled[k] >= accepted[k]
  /\ accepted' = [accepted EXCEPT ![k] = s]
  /\ forwarded' = [forwarded EXCEPT ![k] = IF pipeline[s].writes = {} /\ pipeline[s].jobs = {} /\ @ = s - 1 THEN s ELSE @]
  /\ rankJob' = [rankJob EXCEPT ![k] = [j \in JobIds |-> Accepted(k, j, s)]]
  /\ UNCHANGED <<schedulerProcess, polled, memory, dma, store>>

(* ACTION  RankForward(k)                 WHO GPU of rank k   CODE the forward
   The next launched forward finishes.  It turns right inputs into right bytes, wrong inputs or half a block into others.
   A step that will fail writes wrong bytes, and raises nothing.                                                        *)
RankForward(k) ==
  LET s == forwarded[k] + 1 IN
  /\ s <= accepted[k]
  /\ forwarded' = [forwarded EXCEPT ![k] = s]
  /\ LET good == pipeline[s].fate = "good" /\ \A x \in pipeline[s].reads : memory[k][x.block] = Right(x.hash)
     IN memory' = [memory EXCEPT ![k] = [b \in Blocks |->
                    IF ~\E x \in pipeline[s].writes : x.block = b THEN memory[k][b]
                    ELSE IF good /\ \E x \in pipeline[s].writes : x.block = b /\ x.hash # Part
                    THEN Right((CHOOSE x \in pipeline[s].writes : x.block = b).hash) ELSE Junk]]
  /\ UNCHANGED <<schedulerProcess, accepted, polled, rankJob, dma, store>>

(* ACTION  Poll(k, s)                     WHO rank k          CODE the hooks of TakeReports, between steps
   vLLM holds a rank's reports until the next output leaves that rank.  So a report may leave with any step in flight, also
   with an earlier step than the one that emitted the job.  One output may tell both that a job is copied and its result.
   SIMPLIFIED the model allows more than vLLM does: vLLM keeps the order of what a rank says, and asks for reports of
   stores only if the poll finds a finished load.                                                                     *)
MayPoll(k, s) == Polls /\ s <= polled[k] /\ JobsIn(k, "ready") \cup JobsIn(k, "copied") # {}
Poll(k, s) ==
  /\ MayPoll(k, s)
  /\ HandIn(k, s)
  /\ UNCHANGED <<schedulerButPipeline, accepted, polled, forwarded, memory, dma, store>>

(* ACTION  RankCopySlot(k, j, i)          WHO transfer thread CODE rank.check_pinned, then the copy; staged stores only
   A job of several blocks may need several slots.  One block is copied, and may be sent at once.  The job keeps its pins. *)
RankCopySlot(k, j, i) ==
  /\ Copies(j) /\ rankJob[k][j].state = "running" /\ Cardinality(job[j].items) > 1 /\ Transfer(k, j, i) \in TouchesBlock
  /\ rankJob' = [rankJob EXCEPT ![k][j].slot[i] = memory[k][BlockAt(j, i)]]
  /\ UNCHANGED <<schedulerProcess, accepted, polled, forwarded, memory, dma, store>>

(* ACTION  RankCopied(k, j)               WHO transfer thread CODE rank.copied; staged stores only
   The last slot takes the blocks that are left.  Nothing reads the job's blocks any more, and the scheduler side is told.
   SIMPLIFIED a slot is the job's alone until its transfer is over (MooncakeStoreInd has the reuse).                      *)
RankCopied(k, j) ==
  /\ Copies(j) /\ rankJob[k][j].state = "running"
  /\ rankJob' = [rankJob EXCEPT ![k][j] =
                  [state |-> "copied", bad |-> @.bad,
                   slot |-> [i \in Indices |-> IF Transfer(k, j, i) \in TouchesBlock THEN memory[k][BlockAt(j, i)] ELSE @.slot[i]]]]
  /\ UNCHANGED <<schedulerProcess, accepted, polled, forwarded, memory, dma, store>>

(* ACTION  RankDrop(k, j)                 WHO rank k          CODE rank.drop (forward raised, no KV layers, shutdown; a
                                                              refused store; a queued load whose request was aborted)
   A job that never starts is reported all the same.                                                                *)
RankDrop(k, j) ==
  /\ rankJob[k][j].state \in {"held", "refused", "queued"}
  /\ Set(k, j, "ready", IndicesOf(job[j].items))
  /\ UNCHANGED <<schedulerProcess, accepted, polled, forwarded, memory, dma, store>>

(* ACTION  RankQuarantine(k, j)           WHO transfer thread CODE rank.quarantine (-800, exception; direct mode)
   The call gave up, its bytes may still move: no report yet.                                                 *)
RankQuarantine(k, j) ==
  /\ rankJob[k][j].state = "running" /\ Moving(k, j) # {} /\ ~Copies(j)
  /\ Set(k, j, "quarantined", rankJob[k][j].bad \cup Moving(k, j))
  /\ UNCHANGED <<schedulerProcess, accepted, polled, forwarded, memory, dma, store>>

(* ACTION  RankAbandon(k, j, s)           WHO rank k          CODE get_transfer_results -> rank.abandon; direct loads only
   The load is in quarantine, or its call is late.  The output of step s tells core that the whole load has failed, and tells
   the scheduler side that bytes may still move.  The job's life goes on, and its report calls every block bad.
   SIMPLIFIED at any time, or never; the code abandons a load in quarantine as soon as vLLM asks for results.           *)
HasAbandoned(k, j) == k \in ledger[j].copiedOrAbandoned \/ \E s \in Slots : Word(k, j) \in pipeline[s].copiedOrAbandoned
RankAbandon(k, j, s) ==
  /\ Abandons /\ ~Staged /\ job[j].kind = "load" /\ rankJob[k][j].state \in {"running", "quarantined"} /\ ~HasAbandoned(k, j)
  /\ pipeline[s].inFlight /\ (s = polled[k] + 1 \/ (Polls /\ s <= polled[k]))
  /\ pipeline' = [pipeline EXCEPT ![s].copiedOrAbandoned = @ \cup {Word(k, j)}]
  /\ Set(k, j, rankJob[k][j].state, IndicesOf(job[j].items))
  /\ UNCHANGED <<schedulerButPipeline, accepted, polled, forwarded, memory, dma, store>>

(* ACTION  RankExpire(k, j)               WHO clock of rank k CODE rank.expire: a quarantine is over, or a call never came back
   ASSUMPTION the bound is longer than any transfer outlives its call, or its limit: by then nothing moves.  Not needed of
   a staged store: a copy that ends after this is thrown away, and what moves out of a slot may do so.                *)
Outlived(k, j) == Moving(k, j) = {}
RankExpire(k, j) ==
  /\ IF Copies(j) THEN rankJob[k][j].state \in {"running", "copied", "sending"}
     ELSE rankJob[k][j].state \in {"running", "quarantined"} /\ Outlived(k, j)
  /\ Set(k, j, "ready", IF rankJob[k][j].state = "quarantined" THEN ReportedBad(rankJob[k][j].bad) ELSE IndicesOf(job[j].items))
  /\ dma' = dma \ Uncopied(k, j)
  /\ UNCHANGED <<schedulerProcess, accepted, polled, forwarded, memory, store>>

-----------------------------------------------------------------------------
(* Part 7.  Faults of the store, and the rest of the world. *)

(* ACTION  DmaFail(k, j, i)               WHO transfer engine
   The transfer of one block ends without success.  A get may have written part of the target (short read). *)
MayFail(k, j) == TRUE                         \* narrow models: only some transfers
DmaFail(k, j, i) ==
  /\ MayMove(Transfer(k, j, i)) /\ MayFail(k, j) /\ Moved(k, j, i, {i})
  /\ \E x \in job[j].items :
       x.index = i /\ memory' = IF job[j].kind = "load" THEN [memory EXCEPT ![k][x.block] = Junk] ELSE memory
  /\ UNCHANGED <<schedulerProcess, accepted, polled, forwarded, store>>

(* A put writes a checksum of three things: which heads the object holds, its key x, and its bytes b.  Checksums is every
   checksum that some engine may have written (NoPoison).  The bytes of other heads are Junk to the rank that reads.
   ASSUMPTION different inputs have different checksums, and the store computes no checksum itself.                     *)
Checksum(heads, x, b) == <<heads, x, b>>
Checksums == {Checksum("own", x, x) : x \in Keys} \cup {Checksum("other", x, Junk) : x \in Keys}

(* ACTION  DmaAnything(k, j, i)           WHO store, then transfer thread     CODE checksum.wrong
   A get reports success and returns any bytes with any checksum, whatever was put: a swapped, torn or changed object.  The
   rank compares the checksum before the block counts as loaded.
   SIMPLIFIED wrong bytes reach the target block; a staged load leaves them in its slot.                                *)
DmaAnything(k, j, i) ==
  /\ Damages /\ Transfer(k, j, i) \in dma /\ job[j].kind = "load"
  /\ \E x \in {x \in job[j].items : x.index = i}, b \in Bytes :
       /\ memory' = [memory EXCEPT ![k][x.block] = b]
       /\ \E passes \in {sum = Checksum("own", Key(j, x), b) : sum \in Checksums} : Moved(k, j, i, IF passes THEN {} ELSE {i})
  /\ UNCHANGED <<schedulerProcess, accepted, polled, forwarded, store>>

(* ACTION  Evict(k, x)                    WHO store: an object goes (eviction, lost segment, removed by a rank). *)
Evict(k, x) ==
  /\ store[k][x] # NoObj /\ ~calm
  /\ store' = [store EXCEPT ![k][x] = NoObj]
  /\ UNCHANGED <<coreVars, schedulerVars, rankVars>>

(* ACTION  ForeignPut(k, x)               WHO another engine that shares the store: it puts right bytes. *)
ForeignPut(k, x) ==
  /\ store[k][x] = NoObj /\ ~calm /\ EpochOf(x) = epoch
  /\ store' = [store EXCEPT ![k][x] = x]
  /\ UNCHANGED <<coreVars, schedulerVars, rankVars>>

(* ACTION  ReplayReport(k, j)             WHO aggregator: a report that was applied comes once more with a later output
   (0.33 replays salvaged outputs of failed workers).                                                                *)
ReplayReport(k, j) ==
  /\ j \in Live /\ rankJob[k][j].state = "gone" /\ InFlight # {}
  /\ pipeline' = [pipeline EXCEPT ![1].reported = @ \cup {Word(k, j)}]
  /\ UNCHANGED <<schedulerButPipeline, rankVars, store>>

(* ACTION  StallTimeout                   WHO clock: no store was reported for stall_timeout_s (ledger.has_pending_frees). *)
StallTimeout ==
  /\ Live # {} /\ ~stalled
  /\ stalled' = TRUE
  /\ UNCHANGED <<coreVars, tracker, nextJob, job, ledger, mark, knownStored, hitFailed, mute, rankVars, store>>

(* ACTION  BecomeCalm                     WHO environment: from now on no disturbance (liveness models only). *)
BecomeCalm ==
  /\ ~calm /\ calm' = TRUE
  /\ UNCHANGED <<requestVars, refCount, cachedHash, preempted, makingRoomFor, pipeline, epoch, schedulerVars, rankVars,
                 store>>

-----------------------------------------------------------------------------
(* Part 8.  Core breaks its promises.  NoPoison holds all the same. *)

(* ACTION  TakeBack(r, b)                 WHO core, then kvledger's scheduler side
   CODE    schedule() with priorities: allocate_slots, then _preempt_request of the same request; marks.take_back
   Core schedules the next block of r, and hashes it.  A more urgent request then preempts r, and the step leaves without r.
   kvledger finds a promise without a step, and evicts the hash.
   SIMPLIFIED the work of the more urgent request is a step of its own.                                                *)
TakeBack(r, b) ==
  /\ "takes back" \in CoreFaults /\ Room /\ makingRoomFor = 0 /\ ~calm
  /\ status[r] = "running" /\ fullBlocks[r] < Len(prompt[r]) /\ FreeableNow(r)
  /\ LET i == fullBlocks[r] + 1 IN
     /\ IF blockTable[r][i] = 0 THEN b \in Allocatable(FreeBlocks) ELSE b = blockTable[r][i]
     /\ cachedHash' = Index(b, Evicted(prompt[r][i]))
  /\ mark' = [mark EXCEPT ![b] = NoMark]
  /\ status' = [status EXCEPT ![r] = "waiting"] /\ Unadmit(r)
  /\ Push(0, {}, {}, NoJob)
  /\ tracker' = [x \in Reqs |-> IF x = r THEN NoTracker ELSE EndGeneration(x, tracker[x], currentGeneration[x])]
  /\ preempted' = {}
  /\ UNCHANGED <<prompt, makingRoomFor, calm, epoch, nextJob, job, ledger, knownStored, hitFailed, stalled, mute, rankVars,
                 store>>

(* ACTION  FailStep                       WHO core: its recovery from a lost expert-parallel peer
   The oldest step fails after its forward has returned.  Core preempts every running request, and drops the outputs of all
   steps in flight.  Only their reports are salvaged (UpdateFromOutput).  kvledger notices that with the next output.
   SIMPLIFIED core evicts no hash here; vLLM evicts the hashes that these steps made for requests that still run.
   The code notices the failure earlier if vLLM passes the salvaged reports with an empty schedule.                      *)
FailStep ==
  LET R == {r \in Reqs : status[r] = "running"} IN
  /\ pipeline[1].fate = "fails" /\ makingRoomFor = 0
  /\ \A k \in Ranks, s \in InFlight : forwarded[k] >= s /\ polled[k] >= s
  /\ pipeline' = [s \in Slots |-> IF pipeline[s].inFlight
                                  THEN [pipeline[s] EXCEPT !.fate = "lost", !.request = 0, !.writes = {}, !.reads = {}]
                                  ELSE NoStep]
  /\ mark' = [b \in Blocks |-> Voided(mark[b])]
  /\ status' = [r \in Reqs |-> IF r \in R THEN "waiting" ELSE status[r]]
  /\ currentGeneration' = [r \in Reqs |-> IF r \in R THEN 0 ELSE currentGeneration[r]]
  /\ fullBlocks' = [r \in Reqs |-> IF r \in R THEN 0 ELSE fullBlocks[r]]
  /\ blockTable' = [r \in Reqs |-> IF r \in R THEN NoTable ELSE blockTable[r]]
  /\ refCount' = Drop(R)
  /\ preempted' = preempted \cup R
  /\ UNCHANGED <<prompt, cachedHash, makingRoomFor, calm, epoch, tracker, nextJob, job, ledger, knownStored, hitFailed,
                 stalled, mute, rankVars, store>>

(* ACTION  KeepHash(b, h)                 WHO core: a mistake that nobody has found yet
   Core allocates a block, hashes it and frees it, and nobody writes the block.  kvledger sees only the allocation.      *)
KeepHash(b, h) ==
  /\ "keeps hash" \in CoreFaults /\ Room /\ makingRoomFor = 0 /\ ~calm
  /\ b \in Allocatable(FreeBlocks) /\ \A x \in Blocks : cachedHash[x] # h
  /\ cachedHash' = Index(b, h)
  /\ mark' = Promise({b}, {}, {})
  /\ UNCHANGED <<requestVars, refCount, preempted, makingRoomFor, pipeline, calm, epoch, tracker, nextJob, job, ledger,
                 knownStored, hitFailed, stalled, mute, rankVars, store>>

(* ACTION  EarlyOutput                    WHO core, then kvledger's scheduler side
   The oldest step's output arrives while a draft model still writes the step's blocks.  So a verdict does not replace the fence.
   SIMPLIFIED the step keeps its slot and its reports until the forward has ended.                                       *)
EarlyOutput ==
  /\ EarlyOutputs /\ makingRoomFor = 0 /\ pipeline[1].fate = "good"
  /\ \A k \in Ranks : accepted[k] > 0 /\ polled[k] > 0
  /\ \E k \in Ranks : forwarded[k] = 0
  /\ mark' = [b \in Blocks |-> Confirm(b)]
  /\ ledger' = [j \in JobIds |-> Verdict(j, ledger[j])]
  /\ UNCHANGED <<coreVars, tracker, nextJob, job, knownStored, hitFailed, stalled, mute, rankVars, store>>

-----------------------------------------------------------------------------
SchedulerNext ==
  \/ \E r \in Reqs, b \in Blocks, part \in PartSteps : Compute(r, b, part) \/ AdmitCompute(r, b, part)
  \/ \E r \in Reqs, n \in Indices : AdmitLoad(r, n) \/ \E good \in BOOLEAN : SiblingLoads(r, n, good)
  \/ EmptyStep \/ UpdateFromOutput
  \/ \E v, r \in Reqs : PreemptForSpace(v, r)
  \/ \E r \in Reqs : Finish(r) \/ SlideOut(r)
EnvironmentNext ==
  \/ \E r \in Reqs : Preempt(r) \/ Abort(r) \/ (\E p \in Prompts : Arrive(r, p))
  \/ \E k \in {ShardOf(k) : k \in Ranks} \cup Foreign, x \in Keys : Evict(k, x) \/ ForeignPut(k, x)
  \/ \E k \in Ranks, j \in JobIds : ReplayReport(k, j)
  \/ Reset \/ ResetRefused \/ StallTimeout \/ BecomeCalm
  \/ \E b \in Blocks : (\E r \in Reqs : TakeBack(r, b)) \/ (\E h \in Hittable : KeepHash(b, h))
  \/ FailStep \/ EarlyOutput
RankNext(k) ==
  \/ RankAccept(k) \/ RankForward(k) \/ TakeReports(k)
  \/ \E s \in Slots : Poll(k, s)
  \/ \E j \in JobIds : \/ RankDrop(k, j) \/ RankFinish(k, j) \/ RankQuarantine(k, j) \/ RankExpire(k, j) \/ RankCopied(k, j)
                       \/ \E R \in SUBSET Indices : RankStart(k, j, R)
                       \/ \E i \in Indices : RankCopySlot(k, j, i)
                       \/ \E s \in Slots : RankAbandon(k, j, s)
DmaNext(k) == \E j \in JobIds, i \in Indices : DmaMove(k, j, i) \/ DmaFail(k, j, i) \/ DmaAnything(k, j, i)

Next == SchedulerNext \/ EnvironmentNext \/ \E k \in Ranks : RankNext(k) \/ DmaNext(k)
Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
(* The choices of MC.cfg, which keep the main case small.  MC.tla has those of the other models. *)
MainPrompts == {<<"a", "b">>, <<"c">>, <<"d">>}    \* each letter is the hash of a block; nothing is shared
HasSave(h) == HashInFlight(h) \/ h \in knownStored
MainArrivals(r, p) ==                              \* id 1 grows to two blocks; id 2 is used for "c", and then for "d"
  IF r = 1 THEN p = <<"a", "b">> /\ nextJob = 1
  ELSE p = IF HasSave("c") THEN <<"d">> ELSE <<"c">>
AtPromptEnd(p, n) == nextJob <= MaxJob /\ n = Len(p)   \* one job saves all blocks of a prompt
FailsLate(k, j) ==                                 \* a transfer fails only on the last rank, after its request id has come back
  k = Max(Ranks) /\ tracker[job[j].request].generation \notin {0, job[j].generation}
FullSteps == {FALSE}                               \* each step fills its block
LowestFree(B) == IF B = {} THEN {} ELSE {Min(B)}   \* blocks are alike: core takes the lowest free one
PollLate(k, s) == forwarded[k] >= s                \* results are collected after the forward, never before the saves
NoRefusal(k, j) == {{}}                            \* the store has room
NothingToDo ==                                     \* an empty step only if nobody can be given work
  \A r \in Reqs : /\ status[r] = "waiting" => FreeBlocks \ Hits(prompt[r], LocalHit(prompt[r]), LocalHit(prompt[r])) = {}
                  /\ status[r] = "running" /\ fullBlocks[r] < Len(prompt[r]) => Starved(r)
WaitsForStep == \E k \in Ranks, j \in JobIds : rankJob[k][j].state \in {"held", "ready", "copied"}
HasNews == NothingToDo /\ WaitsForStep             \* and only if it carries a verdict or a report

-----------------------------------------------------------------------------
(* TLC checks this theorem within the bounds of MC.cfg and of the other models.  The proofs for any size are about Pins
   and MooncakeStoreInd (PROOF.md); that Spec refines these two is checked within bounds, too.                          *)
THEOREM Spec => []PinnedNotFreed /\ RefinesPins
=============================================================================
