------------------------ MODULE MooncakeStoreLedger ------------------------
(* kvledger's scheduler side: what its functions decide.  These operators carry the names used in
   docs/internals/protocol.md; the actions of MooncakeStore.tla apply them where vLLM calls the hook.
   Everything here is a pure function of the state: no primes.                                    *)
EXTENDS MooncakeStoreTypes

(* BeginGeneration: a fresh tracker.  vLLM hook: update_state_after_alloc at an admission from zero. *)
BeginGeneration(g, load) == [generation |-> g, frontier |-> 0, retry |-> {}, load |-> load, attempts |-> NoAttempts]

(* EndGeneration: a request listed as preempted loses its tracker t, unless t is of the generation g that the
   request has now (same-step resume).  vLLM hook: preempted_req_ids in build_connector_meta.                 *)
EndGeneration(x, t, g) == IF x \in preempted /\ t.generation # g THEN NoTracker ELSE t

(* Two things make the engine mute: a reset that core refuses, for what is still in its prefix cache may be of other weights; and
   a load that another connector makes within a step (`beside`), for nobody can tell what will rest on bytes that it did not
   bring.  The second counts for the stores of that very step, and whatever the step's output says.                          *)
MayStore(beside) == ~mute /\ ~beside
MuteAfter(beside) == mute \/ beside
StillMute == mute

(* Which blocks of a generation may be stored: t tracker, n full blocks after this step.  Nothing while a load is pending. *)
Storable(t, n, beside) == IF ~MayStore(beside) \/ t.generation = 0 \/ t.load \in {"pending", "tainted"} THEN 0 ELSE n

(* EmitStore: of the due blocks, those not stored nor on their way, as many as the pin budget takes.  A block that core has
   given back since, because no layer looks at it any more, is lost to the store (T[i] = 0).
   K: the hashes believed to be stored by now; a lookup of the same schedule() has already struck out what it missed. *)
Due(t, n) == {i \in 1..n : i > t.frontier \/ i \in t.retry}
Want(t, T, p, n, K) == {i \in Due(t, n) : T[i] # 0 /\ p[i] \notin K /\ ~HashInFlight(p[i])}
WithinBudget(B) == Cardinality(Pinned \cup B) <= MaxPinned
MayEmit(p, n) == nextJob <= MaxJob               \* narrow models: the budget has no room until the prompt is whole
Take(t, T, p, n, K) ==
  {i \in Want(t, T, p, n, K) : MayEmit(p, n) /\ WithinBudget({T[x] : x \in {x \in Want(t, T, p, n, K) : x <= i}})}
Waits(t, T, p, n, K) == {i \in Want(t, T, p, n, K) \ Take(t, T, p, n, K) : i > t.frontier}
NewFront(t, T, p, n, K) == IF Waits(t, T, p, n, K) # {} THEN Min(Waits(t, T, p, n, K)) - 1 ELSE Max({t.frontier, n})
NewRetry(t, T, p, n, K) ==    \* still due: did not fit, or the same hash is in flight for another job
  {i \in 1..NewFront(t, T, p, n, K) : /\ i > t.frontier \/ i \in t.retry
                                      /\ i \notin Take(t, T, p, n, K)
                                      /\ i <= n => T[i] # 0 /\ p[i] \notin K}
EmitStore(r, t, T, p, n, K) ==
  IF Take(t, T, p, n, K) = {} THEN NoJob
  ELSE [kind |-> "store", request |-> r, generation |-> t.generation, epoch |-> epoch,
        items |-> {Item(i, T[i], p[i]) : i \in Take(t, T, p, n, K)}]
AfterEmit(t, T, p, n, K) ==
  [t EXCEPT !.frontier = NewFront(t, T, p, n, K), !.retry = NewRetry(t, T, p, n, K)]

(* EmitLoad: one job on exactly the target blocks.  Their owner is the request; nothing is pinned. *)
Targets(p, l, n) == {i \in (l + 1)..n : Seen(p, i, n)}      \* of a hit of n blocks, l of which core has itself
EmitLoad(r, t, items) ==
  IF t.load # "pending" THEN NoJob
  ELSE [kind |-> "load", request |-> r, generation |-> t.generation, epoch |-> epoch, items |-> items]

(* What a job holds: one block-pool reference on every block that a store reads. *)
Pins(J) == IF J.kind = "store" THEN BlocksOf(J.items) ELSE {}

(* Promise: the marks after a schedule() that has allocated the blocks `fresh`, for a step that writes the blocks `written`
   and reads the blocks `base`.  An allocated block loses its mark.  The step and its hashes are only a promise, which the step's
   output confirms.  A promise is void if a block of its base will not be confirmed by then.  So is a hit without a mark.
   SIMPLIFIED the code judges the base when the output arrives.  Outputs arrive in order, so the answer is the same.      *)
Allocated(b) == NoMark
Unseen == Mark("void", NextSlot)
AsHit(b) == IF mark[b] = NoMark THEN Unseen ELSE mark[b]
SoundBase(base) == \A b \in base : AsHit(b).state \in {"promised", "confirmed"}
Promised(base) == Mark(IF SoundBase(base) THEN "promised" ELSE "void", NextSlot)
Promise(fresh, written, base) ==
  [b \in Blocks |-> IF b \in written THEN Promised(base) ELSE IF b \in fresh THEN Allocated(b)
                    ELSE IF b \in base THEN AsHit(b) ELSE mark[b]]
Voided(m) == IF m.step > 0 THEN Mark("void", 0) ELSE m          \* the output of the promise's step will never come

(* Confirm: the output of the oldest step confirms that step's promises.  It refuses the void promises of that step and of
   lost steps, and kvledger evicts their hashes.  The salvaged reports of a lost step decide nothing.                     *)
HasOutput == pipeline[1].fate # "lost"
Decided(b) == HasOutput /\ mark[b].step <= 1
Broken(b) == mark[b].state = "void" /\ Decided(b)
Confirm(b) == IF mark[b].state = "promised" /\ Decided(b) THEN Confirmed ELSE IF Broken(b) THEN NoMark ELSE mark[b]
Evicted(h) == NoHash

(* Verdict: the same output decides the store jobs of that step and of lost steps.  A job is confirmed if all its blocks are.
   The verdict leaves with the next step that core schedules.  e is the ledger's entry of job j.
   SIMPLIFIED the code saves less: it refuses every job of a lost step, and emits none behind a base that it has refused. *)
AllConfirmed(B) == \A b \in B \cap Blocks : Confirm(b) = Confirmed
Verdict(j, e) ==
  IF /\ e.state = "live" /\ e.verdict = "none" /\ job[j].kind = "store"
     /\ HasOutput /\ \A s \in Slots \ {1} : j \notin pipeline[s].jobs
  THEN [e EXCEPT !.verdict = IF AllConfirmed(BlocksOf(job[j].items)) THEN "confirmed" ELSE "refused", !.verdictSlot = NextSlot]
  ELSE e

(* ApplyReport: who has reported j once the output of the oldest step is in.  A report of a rank already heard,
   or for a job that is not live, changes nothing (in the code: ProtocolError).                                *)
Reporters(j) == {k \in Ranks : Word(k, j) \in pipeline[1].reported}
Heard(j) == IF j \in Live THEN Reporters(j) \ ledger[j].reported ELSE {}
Count(j) == ledger[j].reportCount + Cardinality(Heard(j))
BadOf(j) == ledger[j].bad \cup UNION {rankJob[k][j].bad : k \in Heard(j)}
Complete(j) == j \in Live /\ Count(j) = Cardinality(Ranks)

(* ApplyCopied: a staged store's blocks are released when every rank has copied them, or will never read them any more,
   long before the job's result is known.  In direct mode nobody says so, and both moments are one.                  *)
ApplyCopied(j) ==
  IF j \in Live THEN ledger[j].copiedOrAbandoned \cup {k \in Ranks : Word(k, j) \in pipeline[1].copiedOrAbandoned} ELSE {}
SourcesFree(j) == Staged /\ j \in Live /\ Ranks \subseteq ApplyCopied(j) \cup ledger[j].reported \cup Heard(j)

(* ApplyAbandoned: the first rank says that it has abandoned load j.  The job takes a reference on every target, before core
   takes the targets from the request.  The job stays open and keeps these references until every rank has reported.     *)
IsAbandoned(j) == job[j].kind = "load" /\ ApplyCopied(j) # {}
ApplyAbandoned(j) == IsAbandoned(j) /\ ~WasAbandoned(j)
Reserves(j) == IF ApplyAbandoned(j) THEN BlocksOf(job[j].items) ELSE {}
LosesLoad(t) == \E j \in JobIds : ApplyAbandoned(j) /\ job[j].generation = t.generation

ApplyReport(j) ==
  IF Complete(j) THEN [NoEntry EXCEPT !.state = "done"]
  ELSE [ledger[j] EXCEPT !.reported = @ \cup Heard(j), !.reportCount = Count(j), !.bad = BadOf(j),
                         !.copiedOrAbandoned = ApplyCopied(j),
                         !.held = IF SourcesFree(j) THEN {} ELSE @ \cup Reserves(j)]

(* Retry: failed blocks go back to the tracker of the generation that issued them, if it still stands; each MaxAttempts times.
   Where a rank says that the store was away, nothing is known about the blocks, and no attempt is used up.                *)
Current(j, t) == job[j].generation = t.generation
Ended(t) == {j \in JobIds : Complete(j) /\ job[j].kind = "store" /\ Current(j, t)}
Failed(t) == (UNION {BadOf(j) : j \in Ended(t)}) \ {NoStore}
Untried(t) == (UNION {BadOf(j) : j \in {j \in Ended(t) : NoStore \in BadOf(j)}}) \ {NoStore}
Again(t) == {i \in Failed(t) : i \in Untried(t) \/ t.attempts[i] < MaxAttempts}
AfterReports(t) == [t EXCEPT !.retry = @ \cup Again(t),
                             !.attempts = [i \in Indices |-> t.attempts[i] + Bit(i \in Again(t) \ Untried(t))]]

(* What a job that is over tells about the store. *)
StoredBy(j) == {x.hash : x \in {x \in job[j].items : x.index \notin BadOf(j) /\ job[j].epoch = epoch}}
LostBy(j) ==                           \* an abandoned load forgets at once: by its report the blocks may be stored again
  IF IsAbandoned(j) THEN {x.hash : x \in {x \in job[j].items : ApplyAbandoned(j)}}
  ELSE IF job[j].kind = "load" THEN {x.hash : x \in {x \in job[j].items : x.index \in BadOf(j)}} ELSE {}

(* LoadFinished: the load job of generation t is over, g says whether all of it arrived. *)
LoadFinished(t, g) == [t EXCEPT !.load = IF g THEN "none" ELSE "failed"]

(* The answers of has_pending_block_frees and has_pending_push_work. *)
PinsOn(b) == Cardinality({j \in Live : b \in ledger[j].held})
HasPendingBlockFrees == ~stalled /\ \E b \in Pinned : refCount[b] = PinsOn(b)
HasPendingPushWork == Live # {}

(* get_num_new_matched_tokens: blocks beyond the local prefix l that every rank's shard of the store has.  A hit is usable as
   a whole: whatever the layers of any group will look at must be there, and nothing else need be.                         *)
LocalHit(p) == MaxOr({n \in 1..(Len(p) - 1) : \A i \in 1..n : Seen(p, i, n) => \E b \in Blocks : cachedHash[b] = p[i]}, 0)
InStore(h) == \A k \in Ranks : There(k, KeyOf(h, epoch)) # {}
(* Without the next condition, a load needs its fence, which models/MCProducer.tla adds (W-03 of conformance/upstream/README.md). *)
LoadsAllowed == DeferFree \/ Depth = 1
MayLoad(r) == ~hitFailed[r] /\ LoadsAllowed
StoreHit(p, l) ==
  MaxOr({n \in 1..(Len(p) - 1 - l) : \A i \in (l + 1)..(l + n) : Seen(p, i, l + n) => InStore(p[i])}, 0)
ExternalHit(r, p, l) == IF ~MayLoad(r) \/ nextJob > MaxJob THEN 0 ELSE StoreHit(p, l)
Missed(p, l) ==            \* if something was missing: all that the lookup did not find, or did not get to
  LET n == l + StoreHit(p, l) IN
  IF n >= Len(p) - 1 THEN {} ELSE {p[i] : i \in {i \in (l + 1)..Len(p) : i > n \/ ~Seen(p, i, n)}}
Lost(p, l) ==              \* of a prefix that core has itself, the store may have lost blocks: those from the first of them on
  LET gone == {i \in 1..l : p[i] \in knownStored /\ ~InStore(p[i])} IN {p[i] : i \in {i \in 1..Len(p) : \E x \in gone : x <= i}}
Relearned(r, p, l) ==      \* what was found missing is not believed to be stored any more (the code asks for Lost in rechecks)
  IF ~Loads \/ ~MayLoad(r) THEN knownStored ELSE knownStored \ (Missed(p, l) \cup Lost(p, l))

=============================================================================
