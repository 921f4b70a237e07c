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

(* This stands before the variable `epoch`. After it, TLC 1.8 would warn about the field of that name. *)
NoJob == [kind |-> "none", req |-> 0, gen |-> 0, epoch |-> 0, items |-> {}]

VARIABLES
  \* ---- core: vLLM's scheduler, block pool and step pipeline
  rst, rp, rgen, full, tbl,    \* per request: status, prompt, generation, full blocks, block table
  ref, cached,                 \* per block: reference count, hash in the prefix-cache index
  preempted,                   \* ids that the next scheduler output lists as preempted
  owed,                        \* the running request that schedule() is preempting others for, or 0
  pipe,                        \* steps in flight, slot 1 is the oldest
  calm,                        \* TRUE: no more arrivals, aborts, evictions, resets (liveness models)
  epoch,                       \* weights version
  \* ---- kvledger, scheduler side
  trk,                         \* per request: its tracker
  nextJob, job, led,           \* job ids; per job: the message as sent; the ledger entry
  mark,                        \* per block: whether its bytes are confirmed, or which step promises them
  known,                       \* hashes believed to be stored by every rank
  nohit,                       \* per request: a load of it failed, so no hit is offered again
  stalled,                     \* no report and no new job for stall_timeout_s
  mute,                        \* what core has cached may be wrong: nothing is stored until a reset succeeds
  \* ---- ranks
  hooked, polled, fwd,         \* per rank: slots of pipe told / whose reports were collected / computed
  rk,                          \* per rank and job: life of the job
  mem, dma,                    \* per rank and block: content; transfers of single blocks in flight
  \* ---- Mooncake
  store                        \* per rank shard and key: the bytes that were put, or NoObj

coreVars == <<rst, rp, rgen, full, tbl, ref, cached, preempted, owed, pipe, calm, epoch>>
schedVars == <<trk, nextJob, job, led, mark, known, nohit, stalled, mute>>
rankVars == <<hooked, polled, fwd, rk, mem, dma>>
vars == <<coreVars, schedVars, rankVars, store>>

-----------------------------------------------------------------------------
(* Values and types.  A type predicate stands beside each variable's meaning. *)

Hashes == UNION {{p[i] : i \in DOMAIN p} : p \in Prompts}
Hittable == UNION {{p[i] : i \in {i \in DOMAIN p : i < Cardinality(DOMAIN p)}} : p \in Prompts}
Len(p) == Cardinality(DOMAIN p)
Idx == 1..Max({Len(p) : p \in Prompts})
JobIds == 1..MaxJob
Gens == 1..(2 * Cardinality(Reqs) + MaxJob + 1)       \* more than can be in use at one time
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

Item(i, b, h) == [idx |-> i, block |-> b, hash |-> h]       \* of a job: block b has index i in its request, and hash h
Use(b, h) == [block |-> b, hash |-> h]                      \* of a forward: it reads or writes block b as hash h
Transfer(k, j, i) == [rank |-> k, job |-> j, idx |-> i]     \* rank k moves the item of job j that has index i
Word(k, j) == [rank |-> k, job |-> j]                       \* rank k says something about job j

NoTable == [i \in Idx |-> 0]
NoTries == [i \in Idx |-> 0]
NoTrk == [gen |-> 0, front |-> 0, retry |-> {}, load |-> "none", att |-> NoTries]
NoLed == [st |-> "none", held |-> {}, rep |-> {}, cnt |-> 0, cop |-> {}, bad |-> {}, verdict |-> "none", plan |-> 0]
Mark(st, s) == [st |-> st, step |-> s]
NoMark == Mark("none", 0)
Confirmed == Mark("confirmed", 0)
NoSlot == [i \in Idx |-> NoObj]
NoRk == [st |-> "none", bad |-> {}, slot |-> NoSlot]
NoStep == [on |-> FALSE, req |-> 0, wr |-> {}, rd |-> {}, jobs |-> {}, rep |-> {}, cop |-> {}, fate |-> "good"]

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
  /\ rst \in [Reqs -> {"none", "waiting", "loading", "running", "zombie"}]   \* zombie: aborted while loading
  /\ rp \in [Reqs -> Prompts]
  /\ rgen \in [Reqs -> {0} \cup Gens]                        \* 0: not admitted
  /\ full \in [Reqs -> {0} \cup Idx]                         \* num_computed_tokens in full blocks
  /\ tbl \in [Reqs -> [Idx -> {0} \cup Blocks]]              \* 0: no block at this index, yet or any more
  /\ ref \in [Blocks -> 0..(Cardinality(Reqs) + MaxJob)]
  /\ cached \in [Blocks -> {NoHash} \cup Hashes]
  /\ preempted \subseteq Reqs
  /\ owed \in {0} \cup Reqs
  /\ \A s \in Slots : /\ pipe[s].on \in BOOLEAN
                      /\ pipe[s].req \in {0} \cup Reqs
                      /\ pipe[s].wr \subseteq [block : Blocks, hash : Hashes \cup {Part}]  \* what the forward writes
                      /\ pipe[s].rd \subseteq [block : Blocks, hash : Hashes]              \* what it reads
                      /\ pipe[s].jobs \subseteq JobIds                          \* the connector metadata
                      /\ pipe[s].rep \subseteq [rank : Ranks, job : JobIds]     \* reports its output carries
                      /\ pipe[s].cop \subseteq [rank : Ranks, job : JobIds]     \* and who says that a store is copied, a load abandoned
                      /\ pipe[s].fate \in {"good", "fails", "lost"}             \* kvledger cannot see that a step will fail
  /\ calm \in BOOLEAN
  /\ epoch \in 0..MaxEpoch
SchedTypes ==
  /\ trk \in [Reqs -> [gen : {0} \cup Gens, front : {0} \cup Idx, retry : SUBSET Idx,
                       load : {"none", "pending", "failed", "tainted"}, att : [Idx -> 0..MaxAttempts]]]
  /\ nextJob \in 1..(MaxJob + 1)
  /\ \A j \in JobIds : /\ job[j].kind \in {"none", "store", "load"}
                       /\ job[j].req \in {0} \cup Reqs /\ job[j].gen \in {0} \cup Gens
                       /\ job[j].epoch \in 0..MaxEpoch
                       /\ job[j].items \subseteq [idx : Idx, block : Blocks, hash : Hashes]
  /\ \A j \in JobIds : /\ led[j].st \in {"none", "live", "done"}
                       /\ led[j].held \subseteq Blocks                         \* pinned by a store, reserved by an abandoned load
                       /\ led[j].rep \subseteq Ranks /\ led[j].cnt \in 0..(2 * Cardinality(Ranks))
                       /\ led[j].cop \subseteq Ranks                          \* ranks that have copied a store, abandoned a load
                       /\ led[j].bad \subseteq Idx \cup {NoStore}
                       /\ led[j].verdict \in {"none", "confirmed", "refused"}
                       /\ led[j].plan \in 0..(Depth + 1)                      \* the slot of the step that carries the verdict
  /\ mark \in [Blocks -> [st : {"none", "promised", "void", "confirmed"}, step : 0..Depth]]
  /\ known \subseteq Hashes
  /\ nohit \in [Reqs -> BOOLEAN]
  /\ stalled \in BOOLEAN
  /\ mute \in BOOLEAN
RankTypes ==
  /\ hooked \in [Ranks -> 0..Depth] /\ polled \in [Ranks -> 0..Depth] /\ fwd \in [Ranks -> 0..Depth]
  /\ rk \in [Ranks -> [JobIds -> [st : {"none", "held", "refused", "queued", "running", "copied", "sending",
                                        "quar", "ready", "sent", "gone"},
                                  bad : SUBSET (Idx \cup {NoStore}), slot : [Idx -> Bytes \cup {NoObj}]]]]
  /\ mem \in [Ranks -> [Blocks -> Bytes]]
  /\ dma \subseteq [rank : Ranks, job : JobIds, idx : Idx]
  /\ store \in [Shards -> [Keys -> Bytes \cup {NoObj}]]
TypeOK == CoreTypes /\ SchedTypes /\ RankTypes

Init ==
  /\ rst = [r \in Reqs |-> "none"] /\ rp \in {[r \in Reqs |-> p] : p \in {CHOOSE p \in Prompts : TRUE}}
  /\ rgen = [r \in Reqs |-> 0] /\ full = [r \in Reqs |-> 0] /\ tbl = [r \in Reqs |-> NoTable]
  /\ ref = [b \in Blocks |-> 0] /\ cached = [b \in Blocks |-> NoHash]
  /\ preempted = {} /\ owed = 0 /\ pipe = [s \in Slots |-> NoStep] /\ calm = FALSE /\ epoch = 0
  /\ trk = [r \in Reqs |-> NoTrk] /\ nextJob = 1
  /\ job = [j \in JobIds |-> NoJob] /\ led = [j \in JobIds |-> NoLed] /\ mark = [b \in Blocks |-> NoMark]
  /\ known = {} /\ nohit = [r \in Reqs |-> FALSE] /\ stalled = FALSE /\ mute = FALSE
  /\ hooked = [k \in Ranks |-> 0] /\ polled = [k \in Ranks |-> 0] /\ fwd = [k \in Ranks |-> 0]
  /\ rk = [k \in Ranks |-> [j \in JobIds |-> NoRk]]
  /\ mem = [k \in Ranks |-> [b \in Blocks |-> Junk]] /\ dma = {}
  /\ store = [s \in Shards |-> [x \in Keys |-> NoObj]]

-----------------------------------------------------------------------------
(* Derived notions. *)

Range(T) == {T[i] : i \in Idx} \ {0}                      \* blocks in a block table
Vals(f) == {f[i] : i \in DOMAIN f}
BlocksOf(items) == {x.block : x \in items}
IdxOf(items) == {x.idx : x \in items}
ItemAt(j, i) == CHOOSE x \in job[j].items : x.idx = i
BlockAt(j, i) == ItemAt(j, i).block
ItemOf(t) == ItemAt(t.job, t.idx)                         \* what transfer t moves
FreeBlocks == {b \in Blocks : ref[b] = 0}
Live == {j \in JobIds : led[j].st = "live"}               \* some rank's report is still outstanding
ReadBySome(j) == led[j].st = "live" /\ \E k \in Ranks : k \notin led[j].rep \cup led[j].cop    \* may still read its blocks
WasAbandoned(j) == job[j].kind = "load" /\ led[j].cop # {}
Pinned == UNION {led[j].held : j \in {j \in Live : ~WasAbandoned(j)}}
Reserved == UNION {led[j].held : j \in {j \in Live : WasAbandoned(j)}}      \* outside the budget: nobody can refuse them
InFlight == {s \in Slots : pipe[s].on}
Moving(k, j) == {i \in Idx : Transfer(k, j, i) \in dma}         \* indices of job j whose bytes may move on rank k
InSlot(k, j, i) == rk[k][j].slot[i] # NoObj               \* they move out of a staging slot, not out of the block
TouchesBlock == {t \in dma : ~InSlot(t.rank, t.job, t.idx)}
There(k, x) == {S \in Sources(k) : \A s \in S : store[s][x] # NoObj}       \* whence rank k can read object x
NextSlot == Cardinality(InFlight) + 1
Room == NextSlot <= Depth /\ pipe[1].fate # "lost"
StepsOf(r) == {s \in InFlight : pipe[s].req = r}
HashesOf(b) == ({cached[b]} \ {NoHash}) \cup UNION {{rp[r][i] : i \in {i \in 1..full[r] : tbl[r][i] = b}} : r \in Reqs}
HashInFlight(h) == \E j \in Live : job[j].kind = "store" /\ \E x \in job[j].items : x.hash = h
FreshGen ==        \* a new generation number: one that nothing refers to any more is as good as a never used one
  Min(Gens \ ({rgen[r] : r \in Reqs} \cup {trk[r].gen : r \in Reqs} \cup {job[j].gen : j \in JobIds}))

=============================================================================
