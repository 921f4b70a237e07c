-------------------------- MODULE MooncakeStoreInd --------------------------
(***************************************************************************)
(* What keeps blocks and stored bytes right, small enough to prove by      *)
(* induction for any number of requests, blocks, jobs, ranks and slots:    *)
(* IndInv holds at the start, every step keeps it, and it implies the      *)
(* properties.  `./dev prove` checks that; models/MCRefineInd.tla ties     *)
(* MooncakeStore.tla to it; PROOF.md tells the argument.                   *)
(*                                                                         *)
(* Core, which is vLLM's scheduler, may take a step back, fail a step, and *)
(* keep a hash without bytes.  Three RULES of kvledger keep such blocks    *)
(* out of the store.  TRUST labels what these rules still need from vLLM.  *)
(*                                                                         *)
(* An action says what a step may change at most, not what it chooses:     *)
(* next values are bounded, not computed.  So budget, retry, trackers, the *)
(* order of jobs and what is hit do not occur here; no choice of theirs    *)
(* can do harm.                                                            *)
(***************************************************************************)
EXTENDS Naturals, FiniteSets

CONSTANTS Reqs, Blocks, JobIds, Ranks,
          Steps,       \* a step is the work that one schedule() gives to one request
          Slots,       \* staging slots of a rank
          Bytes        \* what a block can hold; the bytes that belong under a key are named by the key
ASSUME IsFiniteSet(Reqs) /\ IsFiniteSet(JobIds)

VARIABLES
  own,                 \* per request: its blocks
  ref,                 \* per block: reference count in the block pool
  full,                \* <<b, x>>: core takes block b for the bytes x, in a request or in the prefix index.  It may be wrong
  lost,                \* the steps that core takes back or that fail: any set, chosen at the start.  kvledger cannot see it
  marked,              \* the blocks that have a mark: they are promised or confirmed
  waits,               \* per marked block: the steps whose outputs must arrive before the block is confirmed
  held,                \* the store jobs that no verdict has confirmed
  reads,               \* per store job: <<b, x>>: block b, pinned, is to be stored under key x
  fills,               \* per load job: <<b, x>>: block b is to be filled with what is stored under x
  reserved,            \* targets of abandoned loads: each has one reference that is no request's
  bad,                 \* per load job: blocks that are not known to have arrived on every rank
  life,                \* per rank and job, as far as the job's blocks go: queued, running, ready (untouched from now on), told
  put, get,            \* <<k, j, b, x>>: the bytes of block b are moving from or to rank k's memory
  send,                \* <<k, s, x>>: rank k's slot s is kept for its bytes, on their way to the object under x or into a block
  fetch,               \* <<k, s, x>>: the bytes of the object under x are moving into rank k's slot s
  due, busy,           \* per rank: blocks whose bytes forwards sent to it are still to change; that they read or write
  mem, slot,           \* per rank: bytes of a block, once all forwards sent so far have run; of a slot
  poison               \* <<k, x>>: rank k has put other bytes under x, with a valid checksum
markVars == <<marked, waits, held>>
ivars == <<own, ref, full, reads, fills, bad, life, put, get, send, fetch, due, busy, mem, slot, poison, reserved, lost, markVars>>

Pairs == Blocks \X Bytes
Moves == Ranks \X JobIds \X Blocks \X Bytes
Bit(p) == IF p THEN 1 ELSE 0
In(b, S) == \E p \in S : p[1] = b
Owners(b) == {r \in Reqs : b \in own[r]}
PinsOn(b) == {j \in JobIds : In(b, reads[j])}
Unused(j) == reads[j] = {} /\ fills[j] = {} /\ \A k \in Ranks : life[k][j] = "queued"
Awaited(b) == \E j \in JobIds : In(b, fills[j])             \* a load's target
Loading(r) == \E b \in own[r] : Awaited(b)
Holds(p) == \A k \in Ranks : mem[k][p[1]] = p[2]            \* p is <<b, x>>: block b has the bytes x on every rank
Faultless == lost = {}                                      \* this core keeps all its promises

IInit ==
  /\ lost \in SUBSET Steps /\ marked = {} /\ waits = [b \in Blocks |-> {}] /\ held = {}
  /\ own = [r \in Reqs |-> {}] /\ ref = [b \in Blocks |-> 0] /\ full = {} /\ reserved = {}
  /\ reads = [j \in JobIds |-> {}] /\ fills = [j \in JobIds |-> {}] /\ bad = [j \in JobIds |-> {}]
  /\ life = [k \in Ranks |-> [j \in JobIds |-> "queued"]] /\ put = {} /\ get = {} /\ send = {} /\ fetch = {}
  /\ due = [k \in Ranks |-> {}] /\ busy = [k \in Ranks |-> {}]
  /\ mem \in [Ranks -> [Blocks -> Bytes]] /\ slot \in [Ranks -> [Slots -> Bytes]] /\ poison = {}

-----------------------------------------------------------------------------
(* Marks.  kvledger decides by the ids of blocks, steps and jobs.  Nothing here looks at bytes, at hashes or at `lost`.
   A mark may go at any time: that is how kvledger refuses a block.  A refused job stays held until the ranks drop it. *)

Confirmed(b) == b \in marked /\ waits[b] = {}

(* RULE 1.  A save starts only after its verdict. *)
AfterVerdict(j) == j \notin held

(* RULE 2.  An allocation removes the block's mark.  `fresh` has the blocks that core allocates. *)
StillMarked(fresh) == marked \ fresh

(* RULE 3.  A block is confirmed only after its base: the blocks that it is computed on. *)
AfterBase(b, base) == \A a \in base : a \in marked /\ waits[a] \subseteq waits'[b]

(* Why block b has a mark in the next state: it keeps its mark, or step s promises it, or the output of step s counts for it. *)
Keep(b, fresh) == b \in StillMarked(fresh) /\ waits[b] \subseteq waits'[b]
Promise(b, s, base) == s \in waits'[b] /\ AfterBase(b, base)
Confirm(b, s) == b \in marked /\ waits[b] \ {s} \subseteq waits'[b]

MarksChange == marked' \in SUBSET Blocks /\ waits' \in [Blocks -> SUBSET Steps]
NoNewMarks(fresh) == MarksChange /\ \A b \in marked' : Keep(b, fresh)

(* A verdict lets a job start only if all its blocks are confirmed. *)
Verdict == held' \in SUBSET held /\ \A j \in held \ held' : \A p \in reads'[j] : p[1] \in marked' /\ waits'[p[1]] = {}

-----------------------------------------------------------------------------
(* Core. *)

(* TRUST.  Core uses a marked block only under the hash that it has promised, until it allocates the block again. *)
OwnHash(fresh) == \A p \in full' \ full : p[1] \in marked => p[1] \in fresh

(* TRUST.  A step whose output arrives has run. *)
HasRun(s) == s \notin lost

(* TRUST.  A step that runs on a right base fills its blocks with the bytes of their hashes.  Any other step leaves any bytes. *)
RightBase(base) == \A p \in full : p[1] \in base => Holds(p)
Computes(s, fresh, base) ==
  s \notin lost /\ RightBase(base) => \A p \in full' : p[1] \in fresh => \A k \in Ranks : mem'[k][p[1]] = p[2]

(* TRUST.  Core changes the bytes of no other blocks than those that kvledger sees as fresh. *)
WritesOnly(fresh) == mem' \in [Ranks -> [Blocks -> Bytes]] /\ \A k \in Ranks, b \in Blocks \ fresh : mem'[k][b] = mem[k][b]

(* r gains blocks: free ones, and hits that no load fills.  It may write into the free ones, and into those of its own that
   have no hash and no job.                                                                                               *)
New(r, b) == b \in own'[r] /\ b \notin own[r]
Used(b) == In(b, full) \/ \E j \in JobIds : In(b, reads[j]) \/ In(b, fills[j])
Filling(r, b) == b \in own'[r] /\ IF b \in own[r] THEN ~Used(b) ELSE ref[b] = 0
Gains(r) ==
  /\ own' \in [Reqs -> SUBSET Blocks] /\ own' = [own EXCEPT ![r] = own'[r]] /\ own[r] \subseteq own'[r]
  /\ \A b \in Blocks : New(r, b) => ref[b] = 0 \/ ~Awaited(b)

(* r gets work (Compute, AdmitCompute, SiblingLoads): step s shall compute the blocks `fresh` on the blocks `base`.  Core hashes
   them at once, though the step may be lost.  A new store job pins any hashed blocks, confirmed or not, and is held.
   A block that r has begun in an earlier step counts as fresh again.                                                       *)
NewPins(b) == {j \in JobIds : In(b, reads'[j]) /\ ~In(b, reads[j])}
Schedule(r, s, fresh, base) ==
  /\ UNCHANGED <<fills, bad, life, put, get, send, fetch, slot, poison, reserved, lost>>
  /\ ~Loading(r) /\ Gains(r) /\ \A b \in fresh : Filling(r, b)
  /\ due' \in [Ranks -> SUBSET Blocks] /\ \A k \in Ranks : due'[k] \subseteq due[k] \cup fresh
  /\ busy' \in [Ranks -> SUBSET Blocks] /\ \A k \in Ranks : busy'[k] \subseteq busy[k] \cup own'[r]
  /\ full' \in SUBSET Pairs /\ \A p \in full' \ full : p[1] \in fresh
  /\ WritesOnly(fresh) /\ Computes(s, fresh, base)
  /\ MarksChange /\ \A b \in marked' : Keep(b, fresh) \/ (b \in fresh /\ Promise(b, s, base))
  /\ reads' \in [JobIds -> SUBSET Pairs]
  /\ \A j \in JobIds : reads'[j] = reads[j] \/ (Unused(j) /\ reads'[j] \subseteq full')
  /\ held' = held \cup {j \in JobIds : reads'[j] # reads[j]}
  /\ ref' = [b \in Blocks |-> ref[b] + Bit(New(r, b)) + Cardinality(NewPins(b))]

(* A faulty core allocates the blocks `fresh`, and no step follows.  It takes these blocks, and any blocks without a mark, for any
   bytes.  Later steps and jobs use them so.  Core spares only the targets of open loads.                                     *)
KeepHash(fresh) ==
  /\ UNCHANGED <<own, ref, reads, fills, bad, life, put, get, send, fetch, due, busy, slot, poison, reserved, lost, held>>
  /\ ~Faultless /\ \A b \in fresh : ref[b] = 0
  /\ WritesOnly(fresh) /\ NoNewMarks(fresh)
  /\ full' \in SUBSET Pairs /\ \A p \in full' : ~Awaited(p[1])
  /\ OwnHash(fresh)

(* r waits for a load (AdmitLoad) into blocks that were free, that no forward sent before still reads or writes,
   and that have lost their hashes.                                                                                         *)
Idle(b) == \A k \in Ranks : b \notin busy[k]
AdmitLoad(r, j) ==
  /\ UNCHANGED <<reads, bad, life, put, get, send, fetch, due, busy, mem, slot, poison, reserved, lost, held>>
  /\ Unused(j) /\ Gains(r)
  /\ full' \in SUBSET full
  /\ fills' \in [JobIds -> SUBSET Pairs] /\ fills' = [fills EXCEPT ![j] = fills'[j]]
  /\ \A p \in fills'[j] : /\ New(r, p[1]) /\ ref[p[1]] = 0 /\ Idle(p[1]) /\ ~In(p[1], full')
                          /\ \A i \in JobIds : \A q \in fills'[i] : q[1] = p[1] => i = j /\ q = p
  /\ NoNewMarks({b \in Blocks : In(b, fills'[j])})
  /\ ref' = [b \in Blocks |-> ref[b] + Bit(New(r, b))]

(* r loses its blocks (Preempt, PreemptForSpace, Finish, Abort, TakeBack), or some of them (SlideOut), not while a load fills
   them.  Their hashes may stay, also those of a lost step.                                                                 *)
Gone(r, b) == b \in own[r] /\ b \notin own'[r]
Lose(r) ==
  /\ UNCHANGED <<reads, fills, bad, life, put, get, send, fetch, due, busy, mem, slot, poison, reserved, lost, held>>
  /\ ~Loading(r)
  /\ own' \in [Reqs -> SUBSET Blocks] /\ own' = [own EXCEPT ![r] = own'[r]] /\ own'[r] \subseteq own[r]
  /\ full' \in SUBSET full /\ NoNewMarks({})
  /\ ref' = [b \in Blocks |-> ref[b] - Bit(Gone(r, b))]

(* Hashes go (Reset, ResetRefused), marks go, or an object goes (Evict). *)
Forget ==
  /\ UNCHANGED <<own, ref, reads, fills, bad, life, put, get, send, fetch, due, busy, mem, slot, reserved, lost, held>>
  /\ full' \in SUBSET full /\ NoNewMarks({}) /\ poison' \in SUBSET poison

-----------------------------------------------------------------------------
(* Ranks. *)

(* RankForward: `mem` tells already what comes of it. *)
Forward ==
  /\ UNCHANGED <<own, ref, full, reads, fills, bad, life, put, get, send, fetch, mem, slot, poison, reserved, lost, markVars>>
  /\ due' \in [Ranks -> SUBSET Blocks] /\ \A k \in Ranks : due'[k] \subseteq due[k]
  /\ busy' \in [Ranks -> SUBSET Blocks] /\ \A k \in Ranks : busy'[k] \subseteq busy[k]

Become(k, j, from, to) == life[k][j] = from /\ life' = [life EXCEPT ![k][j] = to]
Worse == bad' \in [JobIds -> SUBSET Blocks] /\ \A j \in JobIds : bad[j] \subseteq bad'[j]

(* RankStart: a store behind its compute fence; for what the store refuses, and for what is staged, no put begins. *)
FencePassed(k, j) == \A p \in reads[j] : p[1] \notin due[k]
Start(k, j) ==
  /\ UNCHANGED <<own, ref, full, reads, fills, send, fetch, due, busy, mem, slot, poison, reserved, lost, markVars>>
  /\ Become(k, j, "queued", "running") /\ FencePassed(k, j) /\ Worse
  /\ AfterVerdict(j)
  /\ put' \in SUBSET Moves /\ \A t \in put' : t \in put \/ (t[1] = k /\ t[2] = j /\ <<t[3], t[4]>> \in reads[j])
  /\ get' = get \cup {<<k, j, p[1], p[2]>> : p \in fills[j]}

(* RankFinish, RankExpire: nothing moves from or to the job's blocks any more.  RankDrop: it never did.  RankQuarantine: what
   still moves counts as bad.                                                                                              *)
NothingMoves(k, j) == \A t \in put \cup get : ~(t[1] = k /\ t[2] = j)
End(k, j) ==
  /\ UNCHANGED <<own, ref, full, reads, fills, put, get, send, fetch, due, busy, mem, slot, poison, reserved, lost, markVars>>
  /\ Worse
  /\ \/ Become(k, j, "running", "ready") /\ NothingMoves(k, j)
     \/ Become(k, j, "queued", "ready") /\ \A p \in fills[j] : p[1] \in bad'[j]
     \/ UNCHANGED life

(* RankCopySlot, RankCopied: some blocks of a running store are copied into staging slots that nothing else is sent from. *)
Sent(k, s) == \E t \in send : t[1] = k /\ t[2] = s
Fetched(k, s) == \E t \in fetch : t[1] = k /\ t[2] = s
Copy(k, j) ==
  /\ UNCHANGED <<own, ref, full, reads, fills, bad, put, get, fetch, due, busy, mem, poison, reserved, lost, markVars>>
  /\ Become(k, j, "running", "running") \/ (Become(k, j, "running", "ready") /\ NothingMoves(k, j))
  /\ slot' \in [Ranks -> [Slots -> Bytes]] /\ \A q \in Ranks, s \in Slots : Sent(q, s) => slot'[q][s] = slot[q][s]
  /\ send' \in SUBSET (Ranks \X Slots \X Bytes)
  /\ \A t \in send' : t \in send \/ \E p \in reads[j] : /\ t[1] = k /\ t[3] = p[2] /\ ~Fetched(k, t[2])
                                                      /\ slot'[k][t[2]] = mem[k][p[1]]

(* The store may return anything: any bytes `got`, with any checksum that an engine may have written, of key y and bytes z.
   A rank that has asked for key x accepts the answer only if the checksum is that of x and `got`.                          *)
Written(k, y, z) == z = y \/ <<k, y>> \in poison
Passes(k, x, got) == \E y, z \in Bytes : Written(k, y, z) /\ y = x /\ z = got

(* Staged loads: gets into slots that nothing is kept in begin and end, perhaps long after their job was given up; a slot that
   passes the check is kept until it is copied.                                                                             *)
Fetch ==
  /\ UNCHANGED <<own, ref, full, reads, fills, bad, life, put, get, due, busy, mem, poison, reserved, lost, markVars>>
  /\ fetch' \in SUBSET (Ranks \X Slots \X Bytes) /\ \A t \in fetch' : t \in fetch \/ ~Sent(t[1], t[2])
  /\ slot' \in [Ranks -> [Slots -> Bytes]] /\ \A k \in Ranks, s \in Slots : Fetched(k, s) \/ slot'[k][s] = slot[k][s]
  /\ send' \in SUBSET (Ranks \X Slots \X Bytes)
  /\ \A t \in send' : \/ t \in send
                      \/ /\ t \in fetch /\ \A u \in fetch' : ~(u[1] = t[1] /\ u[2] = t[2])
                         /\ Passes(t[1], t[3], slot'[t[1]][t[2]])

-----------------------------------------------------------------------------
(* Transfers of single blocks (DmaMove, DmaFail, DmaAnything), and reports. *)

Stored(k, x, right) == poison' \in SUBSET (Ranks \X Bytes) /\ \A o \in poison' : o \in poison \/ (o = <<k, x>> /\ ~right)
Put(t) ==
  /\ UNCHANGED <<own, ref, full, reads, fills, life, get, send, fetch, due, busy, mem, slot, reserved, lost, markVars>>
  /\ put' = put \ {t} /\ Worse /\ Stored(t[1], t[4], t[3] \notin due[t[1]] /\ mem[t[1]][t[3]] = t[4])
Send(t) ==
  /\ UNCHANGED <<own, ref, full, reads, fills, life, put, get, fetch, due, busy, mem, reserved, lost, markVars>>
  /\ send' = send \ {t} /\ Worse /\ Stored(t[1], t[3], slot[t[1]][t[2]] = t[3])
  /\ slot' \in [Ranks -> [Slots -> Bytes]] /\ \A u \in send' : slot'[u[1]][u[2]] = slot[u[1]][u[2]]

(* A get writes any bytes into its target, and changes whatever a forward makes of it that uses it. *)
Get(t) ==
  /\ UNCHANGED <<own, ref, full, reads, fills, life, put, send, fetch, due, busy, slot, poison, reserved, lost, markVars>>
  /\ get' = get \ {t} /\ Worse
  /\ mem' \in [Ranks -> [Blocks -> Bytes]]
  /\ \A k \in Ranks, b \in Blocks : mem'[k][b] = mem[k][b] \/ (k = t[1] /\ (b = t[3] \/ t[3] \in busy[t[1]]))
  /\ t[3] \in bad'[t[2]] \/ Passes(t[1], t[4], mem'[t[1]][t[3]])

(* The end of a copy out of a checked slot. *)
Scatter(t, s) ==
  /\ UNCHANGED <<own, ref, full, reads, fills, bad, life, put, send, fetch, due, busy, slot, poison, reserved, lost, markVars>>
  /\ get' = get \ {t} /\ <<t[1], s, t[4]>> \in send
  /\ mem' = [mem EXCEPT ![t[1]][t[3]] = slot[t[1]][s]]

(* A load writes unchecked bytes into a target, or clears the target.  The block is still on its way. *)
Write(t) ==
  /\ UNCHANGED <<own, ref, full, reads, fills, bad, life, put, get, send, fetch, due, busy, slot, poison, reserved, lost, markVars>>
  /\ \E x \in Bytes : mem' = [mem EXCEPT ![t[1]][t[3]] = x]

(* A staged load ends, and writes no more.  Each block that was still on its way is bad. *)
Stop(k, j) ==
  /\ UNCHANGED <<own, ref, full, reads, fills, put, send, fetch, due, busy, mem, slot, poison, reserved, lost, markVars>>
  /\ Become(k, j, "running", "ready") /\ reads[j] = {} /\ Worse
  /\ get' = {t \in get : t[1] # k \/ t[2] # j}
  /\ \A t \in get \ get' : t[3] \in bad'[j]

(* UpdateFromOutput, EarlyOutput, FailStep: the output of step s confirms blocks and decides jobs, and reports are applied.
   Outputs may come in any order, and reports may come without an output.  When every rank is through with a job's blocks, its
   pins are given back.  A load confirms the blocks that it has brought, but a faulty core may hash the other targets, too.
   Requests may lose their blocks.  Before its load is over, a request loses only reserved targets (RankAbandon), and they stay
   reserved until then.                                                                                                     *)
Over(j) == \A k \in Ranks : life'[k][j] = "told"
Ended(b) == {j \in JobIds : In(b, reads[j]) /\ Over(j)}
Losers(b) == {r \in Reqs : b \in own[r] /\ b \notin own'[r]}
Brought(b) == \E j \in JobIds : Over(j) /\ In(b, fills[j]) /\ b \notin bad[j]
Report(s) ==
  /\ UNCHANGED <<put, get, send, fetch, due, busy, mem, slot, poison, lost>>
  /\ life' \in [Ranks -> [JobIds -> {"queued", "running", "ready", "told"}]]
  /\ \A k \in Ranks, j \in JobIds : life'[k][j] = life[k][j] \/ (life[k][j] = "ready" /\ life'[k][j] = "told")
  /\ reads' = [j \in JobIds |-> IF Over(j) THEN {} ELSE reads[j]]
  /\ fills' = [j \in JobIds |-> IF Over(j) THEN {} ELSE fills[j]]
  /\ bad' \in [JobIds -> SUBSET Blocks] /\ \A j \in JobIds : Over(j) \/ bad[j] \subseteq bad'[j]
  /\ reserved' \in SUBSET Blocks /\ \A j \in JobIds : \A p \in fills'[j] : p[1] \in reserved => p[1] \in reserved'
  /\ own' \in [Reqs -> SUBSET Blocks]
  /\ \A r \in Reqs : own'[r] = own[r] \/ (own'[r] = {} /\ \A j \in JobIds : \A p \in fills'[j] : p[1] \notin own[r] \ reserved')
  /\ full' \in SUBSET Pairs
  /\ \A p \in full' : p \in full \/ \E j \in JobIds : Over(j) /\ p \in fills[j] /\ (Faultless => p[1] \notin bad[j])
  /\ MarksChange /\ \A b \in marked' : Keep(b, {}) \/ (HasRun(s) /\ Confirm(b, s)) \/ Brought(b)
  /\ Verdict
  /\ ref' = [b \in Blocks |-> ref[b] + Bit(b \in reserved') - Bit(b \in reserved) - Cardinality(Ended(b)) - Cardinality(Losers(b))]

(* TLC tries the actions in this order, so those with many choices come last. *)
INext ==
  \/ Forward
  \/ \E k \in Ranks, j \in JobIds : Start(k, j)
  \/ \E k \in Ranks, j \in JobIds : End(k, j)
  \/ \E k \in Ranks, j \in JobIds : Copy(k, j)
  \/ \E t \in put : Put(t)
  \/ \E t \in send : Send(t)
  \/ \E t \in get : Get(t)
  \/ Fetch
  \/ \E t \in get, s \in Slots : Scatter(t, s)
  \/ \E t \in get : Write(t)
  \/ \E k \in Ranks, j \in JobIds : Stop(k, j)
  \/ Forget
  \/ \E r \in Reqs : Lose(r)
  \/ \E s \in Steps : Report(s)
  \/ \E r \in Reqs, j \in JobIds : AdmitLoad(r, j)
  \/ \E fresh \in SUBSET Blocks : KeepHash(fresh)
  \/ \E r \in Reqs, s \in Steps, fresh \in SUBSET Blocks, base \in SUBSET Blocks : Schedule(r, s, fresh, base)
ISpec == IInit /\ [][INext]_ivars

-----------------------------------------------------------------------------
(* The properties, as in MooncakeStoreProps.  The first is of all blocks that a rank may be reading, for a put or to copy them;
   the target of a load has no references but its request's and its reservation.                                           *)
Kept(k, b, x) == ref[b] > 0 /\ b \notin due[k] /\ mem[k][b] = x
PinnedNotFreed ==
  /\ \A t \in put : Kept(t[1], t[3], t[4])
  /\ \A k \in Ranks, j \in JobIds : life[k][j] = "running" => \A p \in reads[j] : Kept(k, p[1], p[2])
TargetNotFreed ==
  \A t \in get : (ref[t[3]] = 1 \/ (ref[t[3]] = 2 /\ t[3] \in reserved)) /\ t[3] \notin busy[t[1]] /\ ~In(t[3], full)
NoPoison == poison = {}
ConfirmedIsRight == \A p \in full : Confirmed(p[1]) => Holds(p)
NoWrongBytesUsed == Faultless => \A p \in full : Holds(p)

(* The inductive invariant, conjunct by conjunct.  Its idea: a marked block is right, or waits for an output that never comes. *)
Confirmable(b) == b \in marked /\ \A s \in waits[b] : s \notin lost
IndTypes ==
  /\ lost \subseteq Steps /\ marked \subseteq Blocks /\ waits \in [Blocks -> SUBSET Steps] /\ held \subseteq JobIds
  /\ own \in [Reqs -> SUBSET Blocks] /\ ref \in [Blocks -> Nat] /\ full \subseteq Pairs
  /\ reads \in [JobIds -> SUBSET Pairs] /\ fills \in [JobIds -> SUBSET Pairs]
  /\ bad \in [JobIds -> SUBSET Blocks] /\ reserved \subseteq Blocks
  /\ life \in [Ranks -> [JobIds -> {"queued", "running", "ready", "told"}]]
  /\ put \subseteq Moves /\ get \subseteq Moves /\ send \subseteq Ranks \X Slots \X Bytes
  /\ fetch \subseteq Ranks \X Slots \X Bytes
  /\ due \in [Ranks -> SUBSET Blocks] /\ busy \in [Ranks -> SUBSET Blocks]
  /\ mem \in [Ranks -> [Blocks -> Bytes]] /\ slot \in [Ranks -> [Slots -> Bytes]] /\ poison \subseteq Ranks \X Bytes
IndRefs == \A b \in Blocks : ref[b] = Cardinality(Owners(b)) + Cardinality(PinsOn(b)) + Bit(b \in reserved)
IndFull == Faultless => \A p \in full : Holds(p)
IndMarks == \A p \in full : Confirmable(p[1]) => Holds(p)
IndReads == \A j \in JobIds : \A p \in reads[j] : j \notin held \/ Confirmable(p[1]) => Holds(p)     \* what may be stored is right
IndHeld == \A k \in Ranks, j \in held : life[k][j] # "running"
IndFence == \A k \in Ranks, j \in JobIds : life[k][j] = "running" => FencePassed(k, j)
IndPut == \A t \in put : life[t[1]][t[2]] = "running" /\ <<t[3], t[4]>> \in reads[t[2]]
IndSend == \A t \in send : slot[t[1]][t[2]] = t[3] /\ ~Fetched(t[1], t[2])
IndFills ==       \* a load's targets are its request's alone or reserved, each once; no forward touches them, nobody counts on them
  \A j \in JobIds : \A p \in fills[j] :
    /\ p[1] \in reserved \/ \E r \in Reqs : p[1] \in own[r]
    /\ \A q, r \in Reqs : p[1] \in own[q] /\ p[1] \in own[r] => q = r
    /\ Idle(p[1]) /\ ~In(p[1], full) /\ \A i \in JobIds : ~In(p[1], reads[i])
    /\ \A i \in JobIds : \A q \in fills[i] : q[1] = p[1] => i = j /\ q = p
IndUnmarked == \A j \in JobIds : \A p \in fills[j] : p[1] \notin marked
IndGet == \A t \in get : life[t[1]][t[2]] = "running" /\ <<t[3], t[4]>> \in fills[t[2]]
IndArrived ==     \* what is not bad has arrived, or is still on its way
  \A k \in Ranks, j \in JobIds : \A p \in fills[j] :
    life[k][j] = "queued" \/ <<k, j, p[1], p[2]>> \in get \/ p[1] \in bad[j] \/ mem[k][p[1]] = p[2]
IndClean == poison = {}
IndInv == IndTypes /\ IndRefs /\ IndFull /\ IndMarks /\ IndReads /\ IndHeld /\ IndFence /\ IndPut /\ IndSend
          /\ IndFills /\ IndUnmarked /\ IndGet /\ IndArrived /\ IndClean

-----------------------------------------------------------------------------
THEOREM ISpec => [](PinnedNotFreed /\ TargetNotFreed /\ NoPoison /\ ConfirmedIsRight /\ NoWrongBytesUsed)
=============================================================================
