------------------------- MODULE MooncakeStoreTypes -------------------------
(* Constants, variables, values and types of MooncakeStore.tla, and the notions that all parts share. *)
EXTENDS Naturals, FiniteSets, Util

CONSTANTS
  Reqs,        \* request ids, 1..n; a smaller number is the higher priority
  Prompts,     \* the token sequences a request may have, each as a function 1..len -> block hash
  Blocks,      \* KV blocks of the pool, 1..n (vLLM's null block is not among them)
  Ranks,       \* worker ranks
  Depth,       \* pipeline depth: schedule() may run this many steps ahead of update_from_output()
  DeferFree,   \* TRUE: core keeps blocks until no step in flight uses them (kv_role consumer/both)
  Loads,       \* TRUE: the connector offers hits, and loads them
  PartSteps,   \* subset of BOOLEAN: TRUE = a step may end inside a block or carry unverified drafts
  MaxPinned,   \* the connector's budget of distinct pinned blocks
  MaxAttempts, \* how often a generation may put one failed block back into `retry`
  MaxJob,      \* jobs in one behaviour (a bound of the model, not of the protocol)
  MaxEpoch     \* resets with new weights in one behaviour

(* TLC 1.8 may warn that the field `epoch` has the name of a variable.  That is harmless. *)
NoJob == [kind |-> "none", request |-> 0, generation |-> 0, epoch |-> 0, items |-> {}]

VARIABLES
  \* ---- core: vLLM's scheduler, block pool and step pipeline
  status,              \* per request: whether it waits, loads or runs; "none" if the id is not in use
  prompt,              \* per request: the hash of each of its blocks
  currentGeneration,   \* per request: the number of its admission, which changes when it resumes or its id is reused
  fullBlocks,          \* per request: how many of its blocks count as computed
  blockTable,          \* per request: the blocks that it owns
  refCount,            \* per block: its references; a block without one is free
  cachedHash,          \* per block: its hash in the prefix cache
  preempted,           \* the ids that the next scheduler output lists as preempted
  makingRoomFor,       \* the running request that schedule() is preempting others for, or 0
  pipeline,            \* the steps in flight; slot 1 has the oldest
  calm,                \* TRUE: no more arrivals, aborts, evictions or resets (liveness models)
  epoch,               \* the version of the weights
  \* ---- kvledger, scheduler side
  tracker,             \* per request: which of its blocks are still to be stored, and the state of its load
  nextJob,             \* the id of the next job
  job,                 \* per job: the message that the ranks get
  ledger,              \* per job: its pins, and the ranks that have reported
  mark,                \* per block: whether its bytes are confirmed, or which step promises them
  knownStored,         \* the hashes that every rank is believed to have stored
  hitFailed,           \* per request: a load of it failed, so no hit is offered again
  stalled,             \* there was no report and no new job for stall_timeout_s
  mute,                \* what core has cached may be wrong: nothing is stored until a reset succeeds
  \* ---- ranks
  accepted,            \* per rank: how many steps of the pipeline it has accepted
  polled,              \* per rank: for how many of them it has handed in its reports
  forwarded,           \* per rank: of how many of them it has run the forward
  rankJob,             \* per rank and job: the state of the job on that rank
  memory,              \* per rank and block: the bytes in the KV cache
  dma,                 \* the transfers of single blocks that are in flight
  \* ---- Mooncake
  store                \* per shard and key: the bytes that were put, or NoObj

requestVars == <<status, prompt, currentGeneration, fullBlocks, blockTable>>
coreVars == <<requestVars, refCount, cachedHash, preempted, makingRoomFor, pipeline, calm, epoch>>
schedulerVars == <<tracker, nextJob, job, ledger, mark, knownStored, hitFailed, stalled, mute>>
rankVars == <<accepted, polled, forwarded, rankJob, memory, dma>>
vars == <<coreVars, schedulerVars, rankVars, store>>

-----------------------------------------------------------------------------
(* Values and types. *)

Hashes == UNION {{p[i] : i \in DOMAIN p} : p \in Prompts}
Hittable == UNION {{p[i] : i \in {i \in DOMAIN p : i < Cardinality(DOMAIN p)}} : p \in Prompts}
Len(p) == Cardinality(DOMAIN p)
Indices == 1..Max({Len(p) : p \in Prompts})
JobIds == 1..MaxJob
Generations == 1..(2 * Cardinality(Reqs) + MaxJob + 1)  \* more than can be in use at one time
Slots == 1..Depth
NoHash == "none"
Part == "part"                              \* "hash" of a block that is not full, or holds draft tokens
Right(h) == <<h, epoch>>                    \* the bytes that belong under h
Junk == <<"junk", 0>>                       \* any other bytes
NoObj == <<"none", 0>>                      \* no object
NoStore == 0                                \* among the bad blocks of a report: the store was away, which says nothing about the others
Bytes == (Hashes \X (0..MaxEpoch)) \cup {Junk}

KeyOf(h, e) == <<h, e>>                     \* the key of an object: block hash and key epoch (fingerprint, group left out)
Keys == Hashes \X (0..MaxEpoch)
HashOf(y) == y[1]                           \* of a key, or of bytes
EpochOf(y) == y[2]

Item(i, b, h) == [index |-> i, block |-> b, hash |-> h]     \* of a job: block b has index i in its request, and hash h
Use(b, h) == [block |-> b, hash |-> h]                      \* of a forward: it reads or writes block b as hash h
Transfer(k, j, i) == [rank |-> k, job |-> j, index |-> i]   \* rank k moves the item of job j that has index i
Word(k, j) == [rank |-> k, job |-> j]                       \* rank k says something about job j

NoPrompt == CHOOSE p \in Prompts : TRUE      \* the prompt of an id that is not in use
NoTable == [i \in Indices |-> 0]
NoAttempts == [i \in Indices |-> 0]
NoTracker == [generation |-> 0, frontier |-> 0, retry |-> {}, load |-> "none", attempts |-> NoAttempts]
NoEntry == [state |-> "none", held |-> {}, reported |-> {}, reportCount |-> 0, copiedOrAbandoned |-> {},
            bad |-> {}, verdict |-> "none", verdictSlot |-> 0]
Mark(state, s) == [state |-> state, step |-> s]
NoMark == Mark("none", 0)
Confirmed == Mark("confirmed", 0)
NoSlot == [i \in Indices |-> NoObj]
NoRankJob == [state |-> "none", bad |-> {}, slot |-> NoSlot]
NoStep == [inFlight |-> FALSE, request |-> 0, writes |-> {}, reads |-> {}, jobs |-> {},
           reported |-> {}, copiedOrAbandoned |-> {}, fate |-> "good"]

Staged == FALSE      \* TRUE: stores are copied into staging slots first, and sent from there
Outages == FALSE     \* TRUE: the store may be away for a while, and ranks say so instead of trying
Siblings == FALSE    \* TRUE: a connector beside this one loads blocks within the step that computes on them
Damages == FALSE     \* TRUE: a get may return anything and report success
MidStep == FALSE     \* TRUE: requests arrive and are aborted while a step runs, also at Depth = 1 (vLLM 0.35)
Polls == FALSE       \* TRUE: ranks are asked for reports between steps, too (vLLM 0.35)
Abandons == FALSE    \* TRUE: a rank may tell core that a direct load has failed while its bytes still move
EarlyOutputs == FALSE    \* TRUE: a step's output may leave before a draft model's forward has ended
CoreFaults == {}     \* how core may break a promise: any of "takes back", "fails" and "keeps hash"

(* Cache groups.  Each layer group of a model has blocks of its own; a prompt lists them all in the order in which they
   become full.  Sliding: hashes of blocks whose layers look back only so far, over the last Window of them (a recurrent
   state: over the last one).  All others look at everything.                                                       *)
Sliding == {}
Window == 1
Seen(p, i, n) == p[i] \notin Sliding \/ Cardinality({x \in i..n : p[x] \in Sliding}) <= Window    \* by what follows the first n

(* Ranks.  Each has its own heads, and its own shard of the store's objects.  Where some hold the same (MLA; fewer KV heads
   than ranks) they have one shard, ShardOf, and divide the stores: of a job with indices I rank k stores Share(k, I).    *)
ShardOf(k) == k
Share(k, I) == I

(* Engines of other tensor parallel sizes divide the same heads into other shards, Foreign: they put there, and this engine
   reads.  Sources(k): sets of shards; each set together holds the heads of rank k.                                       *)
Foreign == {}
Sources(k) == {{ShardOf(k)}}
Shards == Ranks \cup Foreign

CoreTypes ==
  /\ status \in [Reqs -> {"none", "waiting", "loading", "running", "zombie"}]  \* zombie: aborted while loading
  /\ prompt \in [Reqs -> Prompts]
  /\ currentGeneration \in [Reqs -> {0} \cup Generations]    \* 0: not admitted
  /\ fullBlocks \in [Reqs -> {0} \cup Indices]               \* num_computed_tokens in full blocks
  /\ blockTable \in [Reqs -> [Indices -> {0} \cup Blocks]]   \* 0: no block at this index, yet or any more
  /\ refCount \in [Blocks -> 0..(Cardinality(Reqs) + MaxJob)]
  /\ cachedHash \in [Blocks -> {NoHash} \cup Hashes]
  /\ preempted \subseteq Reqs
  /\ makingRoomFor \in {0} \cup Reqs
  /\ \A s \in Slots :
       /\ pipeline[s].inFlight \in BOOLEAN
       /\ pipeline[s].request \in {0} \cup Reqs
       /\ pipeline[s].writes \subseteq [block : Blocks, hash : Hashes \cup {Part}]   \* what the forward writes
       /\ pipeline[s].reads \subseteq [block : Blocks, hash : Hashes]                \* what it reads
       /\ pipeline[s].jobs \subseteq JobIds                                          \* the connector's metadata
       /\ pipeline[s].reported \subseteq [rank : Ranks, job : JobIds]                \* the reports in its output
       /\ pipeline[s].copiedOrAbandoned \subseteq [rank : Ranks, job : JobIds]       \* copied stores, abandoned loads
       /\ pipeline[s].fate \in {"good", "fails", "lost"}                             \* kvledger cannot see "fails"
  /\ calm \in BOOLEAN
  /\ epoch \in 0..MaxEpoch
SchedulerTypes ==
  /\ tracker \in [Reqs -> [generation : {0} \cup Generations,
                           frontier : {0} \cup Indices,               \* the blocks up to here have been looked at
                           retry : SUBSET Indices,                    \* those of them that are still to be stored
                           attempts : [Indices -> 0..MaxAttempts],    \* how often each has come back after a failure
                           load : {"none", "pending", "failed", "tainted"}]]
  /\ nextJob \in 1..(MaxJob + 1)
  /\ \A j \in JobIds :
       /\ job[j].kind \in {"none", "store", "load"}
       /\ job[j].request \in {0} \cup Reqs
       /\ job[j].generation \in {0} \cup Generations
       /\ job[j].epoch \in 0..MaxEpoch
       /\ job[j].items \subseteq [index : Indices, block : Blocks, hash : Hashes]
  /\ \A j \in JobIds :
       /\ ledger[j].state \in {"none", "live", "done"}
       /\ ledger[j].held \subseteq Blocks                             \* pinned by a store, or reserved by an abandoned load
       /\ ledger[j].reported \subseteq Ranks
       /\ ledger[j].reportCount \in 0..(2 * Cardinality(Ranks))
       /\ ledger[j].copiedOrAbandoned \subseteq Ranks                 \* ranks that have copied a store, or abandoned a load
       /\ ledger[j].bad \subseteq Indices \cup {NoStore}              \* the blocks that have failed on some rank
       /\ ledger[j].verdict \in {"none", "confirmed", "refused"}
       /\ ledger[j].verdictSlot \in 0..(Depth + 1)                    \* the slot of the step that carries the verdict
  /\ mark \in [Blocks -> [state : {"none", "promised", "void", "confirmed"}, step : 0..Depth]]
  /\ knownStored \subseteq Hashes
  /\ hitFailed \in [Reqs -> BOOLEAN]
  /\ stalled \in BOOLEAN
  /\ mute \in BOOLEAN
RankJobStates ==
  {"none",          \* the rank has not heard of the job
   "held",          \* a store waits for its verdict
   "refused",       \* the verdict is no
   "queued",        \* the job waits for a transfer thread
   "running",       \* its transfer call has begun
   "copied",        \* a staged store is in its slots
   "sending",       \* and the rank has said so
   "quarantined",   \* the call gave up, but bytes may still move
   "ready",         \* the report waits for an output
   "sent",          \* the report is in an output
   "gone"}          \* the report has arrived
RankTypes ==
  /\ accepted \in [Ranks -> 0..Depth]
  /\ polled \in [Ranks -> 0..Depth]
  /\ forwarded \in [Ranks -> 0..Depth]
  /\ rankJob \in [Ranks -> [JobIds -> [state : RankJobStates,
                                       bad : SUBSET (Indices \cup {NoStore}),
                                       slot : [Indices -> Bytes \cup {NoObj}]]]]    \* the copies of a staged store
  /\ memory \in [Ranks -> [Blocks -> Bytes]]
  /\ dma \subseteq [rank : Ranks, job : JobIds, index : Indices]
  /\ store \in [Shards -> [Keys -> Bytes \cup {NoObj}]]
TypeOK == CoreTypes /\ SchedulerTypes /\ RankTypes

Init ==
  /\ status = [r \in Reqs |-> "none"]
  /\ prompt = [r \in Reqs |-> NoPrompt]
  /\ currentGeneration = [r \in Reqs |-> 0]
  /\ fullBlocks = [r \in Reqs |-> 0]
  /\ blockTable = [r \in Reqs |-> NoTable]
  /\ refCount = [b \in Blocks |-> 0]
  /\ cachedHash = [b \in Blocks |-> NoHash]
  /\ preempted = {}
  /\ makingRoomFor = 0
  /\ pipeline = [s \in Slots |-> NoStep]
  /\ calm = FALSE
  /\ epoch = 0
  /\ tracker = [r \in Reqs |-> NoTracker]
  /\ nextJob = 1
  /\ job = [j \in JobIds |-> NoJob]
  /\ ledger = [j \in JobIds |-> NoEntry]
  /\ mark = [b \in Blocks |-> NoMark]
  /\ knownStored = {}
  /\ hitFailed = [r \in Reqs |-> FALSE]
  /\ stalled = FALSE
  /\ mute = FALSE
  /\ accepted = [k \in Ranks |-> 0]
  /\ polled = [k \in Ranks |-> 0]
  /\ forwarded = [k \in Ranks |-> 0]
  /\ rankJob = [k \in Ranks |-> [j \in JobIds |-> NoRankJob]]
  /\ memory = [k \in Ranks |-> [b \in Blocks |-> Junk]]
  /\ dma = {}
  /\ store = [s \in Shards |-> [x \in Keys |-> NoObj]]

-----------------------------------------------------------------------------
(* Derived notions. *)

Range(T) == {T[i] : i \in Indices} \ {0}                  \* blocks in a block table
Vals(f) == {f[i] : i \in DOMAIN f}
BlocksOf(items) == {x.block : x \in items}
IndicesOf(items) == {x.index : x \in items}
ItemAt(j, i) == CHOOSE x \in job[j].items : x.index = i
BlockAt(j, i) == ItemAt(j, i).block
ItemOf(t) == ItemAt(t.job, t.index)                       \* what transfer t moves
FreeBlocks == {b \in Blocks : refCount[b] = 0}
Live == {j \in JobIds : ledger[j].state = "live"}         \* some rank's report is still outstanding
ReadBySome(j) == ledger[j].state = "live" /\ \E k \in Ranks : k \notin ledger[j].reported \cup ledger[j].copiedOrAbandoned  \* may still read its blocks
WasAbandoned(j) == job[j].kind = "load" /\ ledger[j].copiedOrAbandoned # {}
Pinned == UNION {ledger[j].held : j \in {j \in Live : ~WasAbandoned(j)}}
Reserved == UNION {ledger[j].held : j \in {j \in Live : WasAbandoned(j)}}   \* outside the budget: nobody can refuse them
InFlight == {s \in Slots : pipeline[s].inFlight}
Moving(k, j) == {i \in Indices : Transfer(k, j, i) \in dma}     \* indices of job j whose bytes may move on rank k
InSlot(k, j, i) == rankJob[k][j].slot[i] # NoObj          \* they move out of a staging slot, not out of the block
TouchesBlock == {t \in dma : ~InSlot(t.rank, t.job, t.index)}
There(k, x) == {S \in Sources(k) : \A s \in S : store[s][x] # NoObj}       \* whence rank k can read object x
NextSlot == Cardinality(InFlight) + 1
Room == NextSlot <= Depth /\ pipeline[1].fate # "lost"
StepsOf(r) == {s \in InFlight : pipeline[s].request = r}
HashesOf(b) == ({cachedHash[b]} \ {NoHash}) \cup UNION {{prompt[r][i] : i \in {i \in 1..fullBlocks[r] : blockTable[r][i] = b}} : r \in Reqs}
HashInFlight(h) == \E j \in Live : job[j].kind = "store" /\ \E x \in job[j].items : x.hash = h
FreshGeneration ==  \* a new generation number: one that nothing refers to any more is as good as a never used one
  Min(Generations \ ({currentGeneration[r] : r \in Reqs} \cup {tracker[r].generation : r \in Reqs} \cup {job[j].generation : j \in JobIds}))

=============================================================================
