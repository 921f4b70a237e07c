------------------------------ MODULE MCMutants ------------------------------
(* The wrong versions: each replaces one operator of the model (see mutants/registry.toml, which names the bug it stands
   for and the property that must fail).  Nothing in the model knows of them.                                          *)
EXTENDS MC

Yes == TRUE
Yes1(x) == TRUE
No1(x) == FALSE
Yes2(x, y) == TRUE

(* pins *)
PinNothing(J) == {}
PinAllButTail(J) == IF J.kind = "store" THEN {x.block : x \in {x \in J.items : x.idx # Max(IdxOf(J.items))}} ELSE {}
ReleaseIfStored(j) == Complete(j) /\ BadOf(j) = {}

(* confirmed blocks *)
QueuedAnyway(j) == "queued"
ConfirmedAtOnce(base) == Confirmed
TrustedHash == Confirmed
StillPromised(m) == IF m.step > 0 THEN Mark(m.st, 0) ELSE m
KeepsMark(b) == mark[b]
AllTargets(j) == job[j].items
NoTargets(j) == {}
KeepsHash(h) == h
DecidedByAnyOutput(b) == HasOutput

(* ranks that hold the same KV *)
PartlyThere(k, x) == {S \in Sources(k) : \E s \in S : store[s][x] # NoObj}
NobodysShare(k, I) == {i \in I : i % (Cardinality(Ranks) + 1) = k + 1}
ShareOfAnyJob(k, j) == Share(k, IdxOf(job[j].items))
JoinedInFirstEpoch(S, x) ==
  LET B == {store[s][IF s \in Foreign /\ store[s][<<HashOf(x), 0>>] # NoObj THEN <<HashOf(x), 0>> ELSE x] : s \in S}
  IN IF Cardinality(B) = 1 THEN CHOOSE b \in B : TRUE ELSE Junk

(* checksums *)
SumWithoutKey(heads, x, b) == <<heads, b>>
SumWithoutEpoch(heads, x, b) == <<heads, HashOf(x), b>>
SumWithoutHeads(heads, x, b) == <<x, b>>
SumWithoutBytes(heads, x, b) == <<heads, x>>
CheckedLater(k, j, i) ==            \* the get and the check are two steps, and the report does not wait for the check
  /\ job[j].kind = "load"
  /\ \E x \in {x \in job[j].items : x.idx = i} :
       IF Transfer(k, j, i) \in dma THEN Moved(k, j, i, {}) /\ \E b \in Bytes : mem' = [mem EXCEPT ![k][x.block] = b]
       ELSE rk[k][j].st = "ready" /\ mem[k][x.block] # Key(j, x) /\ Moved(k, j, i, {i}) /\ UNCHANGED mem
  /\ UNCHANGED <<rankRest, hooked, polled, fwd, store>>

(* lookups *)
InSomeShard(h) == \E k \in Ranks : There(k, KeyOf(h, epoch)) # {}
HitByFirstOfWindow(p, l) ==
  MaxOr({n \in 1..(Len(p) - 1 - l) : \A i \in (l + 1)..(l + n) : p[i] \notin Sliding \/ i = l + 1 => InStore(p[i])}, 0)

(* several cache groups *)
PinAllButSliding(J) == IF J.kind = "store" THEN {x.block : x \in {x \in J.items : x.hash \notin Sliding}} ELSE {}
WantWhateverIsThere(t, T, p, n, K) == {i \in Due(t, n) : p[i] \notin K /\ ~HashInFlight(p[i])}
TargetsOfFullAttention(p, l, n) == {i \in (l + 1)..n : p[i] \notin Sliding}
GoodEndOfOneGroup(j) == IF BadOf(j) = {} THEN LastIdx(j) ELSE Min(BadOf(j)) - 1

(* draft models *)
KeyOfCore(h, e) == <<CHOOSE g \in Hashes : Alike(g, h), e>>
WantWhateverIsHit(t, T, p, n, K) == {i \in Due(t, n) : p[i] \notin K /\ ~HashInFlight(p[i])}

(* counting reports *)
HeardByRequest(j) == UNION {{<<i, k>> : k \in led[i].rep \cup Heard(i)} : i \in {i \in Live : job[i].req = job[j].req}}
CompletePerRequest(j) == j \in Live /\ Cardinality(HeardByRequest(j)) >= Cardinality(Ranks)
ReportersByRequest(j) ==    \* a report counts for the request's latest job
  {k \in Ranks : \E i \in JobIds : Word(k, i) \in pipe[1].rep /\ job[i].req = job[j].req /\
                                   j = Max({x \in Live : job[x].req = job[j].req})}
CompleteAtFirst(j) == j \in Live /\ Count(j) >= 1
BadOfLastToReport(j) == UNION {rk[k][j].bad : k \in Heard(j)}
StoredWhateverFailed(j) == {x.hash : x \in {x \in job[j].items : job[j].epoch = epoch}}
HeardAgain(j) == IF j \in Live THEN Reporters(j) ELSE {}
AnyOfRequest(j, t) == t.gen # 0 /\ \E r \in Reqs : trk[r] = t /\ job[j].req = r
ForgetTracker(x, t, g) == IF x \in preempted THEN NoTrk ELSE t

NeverAgain(t) == {}
NoneUntried(t) == {}

(* what is storable *)
StorableWithDrafts(t, n, beside) == IF t.gen = 0 THEN 0 ELSE IF n + 1 \in Idx THEN n + 1 ELSE n
MuteFromTheNextStep(beside) == ~mute
MuteInThisStep(beside) == mute

(* ranks *)
Unreported(k, j, bad) == Set(k, j, "gone", bad) /\ UNCHANGED <<rankRest, hooked, polled, fwd, mem, store>>
StartRaises(k, j, R) ==
  /\ rk[k][j].st = "queued" /\ j = Min(Queued(k, job[j].kind))
  /\ (job[j].kind = "store" => FencePassed(k, j)) /\ R = {}
  /\ Unreported(k, j, {}) /\ UNCHANGED dma
ReportSuccessOnly(k, j) ==
  /\ rk[k][j].st = "running" /\ Moving(k, j) = {}
  /\ IF rk[k][j].bad = {} THEN Set(k, j, "ready", {}) ELSE Set(k, j, "gone", {})
  /\ UNCHANGED <<rankRest, hooked, polled, fwd, mem, dma, store>>
FirstBadOnly(bad) == IF bad = {} THEN {} ELSE {Max(bad)}     \* rotated order: the batch that failed first is not the first block
TakeAndKeep(k) ==
  LET s == polled[k] + 1 IN
  /\ s <= Depth /\ pipe[s].on /\ s <= hooked[k] + 1
  /\ polled' = [polled EXCEPT ![k] = s]
  /\ pipe' = [pipe EXCEPT ![s].rep = @ \cup Words(k, "ready")]
  /\ UNCHANGED <<pipeRest, hooked, fwd, rk, mem, dma, store>>

(* staged stores *)
ToldBeforeCopied(k, j) ==           \* the word is given when the job starts; blocks are read while they are sent
  /\ Copies(j) /\ rk[k][j].st = "running" /\ Set(k, j, "copied", rk[k][j].bad)
  /\ UNCHANGED <<rankRest, hooked, polled, fwd, mem, dma, store>>
CopiedWithFirstSlot(k, j, i) ==
  /\ Copies(j) /\ Transfer(k, j, i) \in TouchesBlock
  /\ rk' = [rk EXCEPT ![k][j].slot[i] = mem[k][BlockAt(j, i)], ![k][j].st = IF @ = "running" THEN "copied" ELSE @]
  /\ UNCHANGED <<rankRest, hooked, polled, fwd, mem, dma, store>>
AnyTransfer(t) == t \in dma
CopiedOnSome(j) == Staged /\ j \in Live /\ ApplyCopied(j) \cup Heard(j) # {}
JustCopied(j) == /\ j \in Live /\ Ranks \subseteq ApplyCopied(j) \cup led[j].rep \cup Heard(j)
                 /\ ~(Ranks \subseteq led[j].cop \cup led[j].rep)
HeldUntilOver(j) ==                 \* the pins are given back when the job is copied, and once more when it is over
  IF Complete(j) THEN [NoLed EXCEPT !.st = "done"]
  ELSE [led[j] EXCEPT !.rep = @ \cup Heard(j), !.cnt = Count(j), !.bad = BadOf(j), !.cop = ApplyCopied(j)]
CopiedTooLate(k, j) ==              \* the job was given up while its blocks were copied; the copy is sent all the same
  /\ Copies(j) /\ rk[k][j].st \in {"running", "ready", "sent", "gone"} /\ rk[k][j].slot = NoSlot /\ Moving(k, j) # {}
  /\ rk' = [rk EXCEPT ![k][j] = [st |-> IF @.st = "running" THEN "copied" ELSE @.st, bad |-> @.bad,
                                slot |-> [i \in Idx |-> IF i \in Moving(k, j) THEN mem[k][BlockAt(j, i)] ELSE NoObj]]]
  /\ UNCHANGED <<rankRest, hooked, polled, fwd, mem, dma, store>>
ExpireAndForget(k, j) ==
  /\ Copies(j) /\ rk[k][j].st \in {"running", "copied", "sending"}
  /\ Set(k, j, "ready", IdxOf(job[j].items))
  /\ UNCHANGED <<rankRest, hooked, polled, fwd, mem, dma, store>>

PushWithoutJobs(r, wr, rd, J) ==    \* only a step with tokens carries the connector's metadata
  pipe' = [pipe EXCEPT ![NextSlot] =
            [on |-> TRUE, req |-> r, wr |-> wr, rd |-> rd, rep |-> {}, cop |-> {}, fate |-> "good",
             jobs |-> IF J = NoJob \/ wr = {} THEN {} ELSE {nextJob}]]

(* loads *)
NeverForgets(r, p, l) == known
ForgetsFirst(r, p, l) ==            \* only the hash at which the lookup stopped
  known \ {p[i] : i \in {i \in (l + 1)..(Len(p) - 1) : ~InStore(p[i]) /\ \A x \in (l + 1)..(i - 1) : InStore(p[x])}}
ForgetsBeyondLocal(r, p, l) ==       \* nobody asks for blocks that core has itself
  IF ~MayLoad(r) THEN known ELSE known \ Missed(p, l)
GoneButRemembered(r, s) ==
  /\ rst' = [rst EXCEPT ![r] = s] /\ trk' = [trk EXCEPT ![r] = NoTrk]
  /\ rp' = IF s = "none" THEN [rp EXCEPT ![r] = NoPrompt] ELSE rp
  /\ UNCHANGED <<cached, preempted, owed, pipe, calm, epoch, nextJob, job, led, mark, known, nohit, stalled, mute, rankVars, store>>
HitDespiteFailure(r, p, l) ==
  IF ~LoadsAllowed \/ nextJob > MaxJob THEN 0
  ELSE MaxOr({n \in 1..(Len(p) - 1 - l) : \A i \in (l + 1)..(l + n) : InStore(p[i])}, 0)
ReleasedOnRestart(r) == Restart(r)
AbortFreesTargets(r) ==
  /\ ~calm /\ owed = 0 /\ (TakesInput \/ StepOver) /\ rst[r] # "none" /\ rst[r] # "zombie" /\ FreeableNow(r)
  /\ Gone(r, "none") /\ Unadmit(r)

LoadsOverHits(r, n) ==      \* the load begins with the first block of the prompt, also if that was hit
  /\ CanAdmit(r) /\ Loads
  /\ LET p == rp[r]
         l == LocalHit(p)
     IN /\ n <= ExternalHit(r, p, l)
        /\ \E f \in Injections((l + 1)..(l + n), FreeBlocks \ Hits(p, l, l)) :
             LET T == NewTable(p, l, l, f) IN
             /\ BuildMeta(r, BeginGeneration(FreshGen, "pending"), T, p, l, Hits(p, l, l) \cup Vals(f), {}, {},
                          {Item(i, T[i], p[i]) : i \in 1..(l + n)}, FALSE, Relearned(r, p, l))
             /\ cached' = [b \in Blocks |-> IF b \in Vals(f) THEN NoHash ELSE cached[b]]
  /\ Admit(r, "loading")
  /\ UNCHANGED nohit

(* input while a step runs *)
OfRunningStep(r, kind) == IF StepOver THEN {} ELSE {j \in pipe[1].jobs : job[j].req = r /\ job[j].kind = kind}
AbortsWith(r, s) ==                 \* as Gone, but the caller says what becomes of the ledger
  /\ ~calm /\ owed = 0 /\ (TakesInput \/ StepOver)
  /\ rst' = [rst EXCEPT ![r] = s] /\ trk' = [trk EXCEPT ![r] = NoTrk] /\ nohit' = [nohit EXCEPT ![r] = FALSE]
  /\ rp' = IF s = "none" THEN [rp EXCEPT ![r] = NoPrompt] ELSE rp
  /\ UNCHANGED <<cached, preempted, owed, pipe, calm, epoch, nextJob, job, mark, known, stalled, mute, rankVars, store>>
AbortUnpins(r) ==
  /\ rst[r] \in {"waiting", "running"} /\ AbortsWith(r, "none")
  /\ led' = [j \in JobIds |-> IF j \in OfRunningStep(r, "store") THEN [led[j] EXCEPT !.held = {}] ELSE led[j]]
  /\ ref' = [b \in Blocks |-> Drop({r})[b] - Cardinality({j \in OfRunningStep(r, "store") : b \in led[j].held})]
  /\ rgen' = [rgen EXCEPT ![r] = 0] /\ full' = [full EXCEPT ![r] = 0] /\ tbl' = [tbl EXCEPT ![r] = NoTable]
AbortForgetsLoad(r) ==
  /\ rst[r] = "loading" /\ AbortsWith(r, "zombie")
  /\ led' = [j \in JobIds |-> IF j \in OfRunningStep(r, "load") THEN [NoLed EXCEPT !.st = "done"] ELSE led[j]]
  /\ UNCHANGED <<rgen, full, tbl, ref>>
ResetInStep ==
  /\ epoch < MaxEpoch /\ TakesInput /\ \A r \in Reqs : rst[r] \in {"none", "waiting"}
  /\ epoch' = epoch + 1 /\ cached' = [b \in Blocks |-> NoHash] /\ known' = {} /\ trk' = [r \in Reqs |-> NoTrk] /\ mute' = FALSE
  /\ UNCHANGED <<rst, rp, rgen, full, tbl, ref, preempted, owed, pipe, calm, nextJob, job, led, mark, nohit, stalled, rankVars, store>>

(* polls *)
Polled(k, s, outputs, lives) ==
  /\ MayPoll(k, s) /\ pipe' = outputs /\ rk' = [rk EXCEPT ![k] = lives]
  /\ UNCHANGED <<pipeRest, hooked, polled, fwd, mem, dma, store>>
AllHanded(k) == [j \in JobIds |-> Handed(rk[k][j])]
PollWithoutFailure(k, s) ==
  /\ Polls
  /\ Polled(k, s, WithNews(k, s), [j \in JobIds |-> IF j \in JobsIn(k, "ready") /\ job[j].kind = "load"
                                                     THEN [rk[k][j] EXCEPT !.st = "sent", !.bad = {}] ELSE Handed(rk[k][j])])
PollAndKeep(k, s) == Polls /\ Polled(k, s, WithNews(k, s), rk[k])
PollLosesStores(k, s) ==
  Polls /\ Polled(k, s, IF \E j \in JobsIn(k, "ready") : job[j].kind = "load" THEN WithNews(k, s) ELSE pipe, AllHanded(k))
PollReplaces(k, s) ==
  Polls /\ Polled(k, s, [WithNews(k, s) EXCEPT ![s].rep = @ \ {x \in pipe[s].rep : x.rank = k}], AllHanded(k))
HeardAfterItsStep(j) == IF j \in Live /\ \A s \in InFlight \ {1} : j \notin pipe[s].jobs THEN Reporters(j) \ led[j].rep ELSE {}

(* abandoned loads *)
ReservesNothing(j) == {}
ReservesIfAllAbandon(j) == IF IsAbandoned(j) /\ ApplyCopied(j) = Ranks /\ led[j].held = {} THEN BlocksOf(job[j].items) ELSE {}
ReservesPerRank(j) == IF IsAbandoned(j) /\ ApplyCopied(j) # led[j].cop THEN BlocksOf(job[j].items) ELSE {}
FreeAtFirstReport(j) == IsAbandoned(j) /\ Heard(j) # {}
ReleasesStoresOnly(j) == Complete(j) /\ ~IsAbandoned(j)
KeepsLocalPrefix(j) == IF IsAbandoned(j) THEN Min(IdxOf(job[j].items)) - 1 ELSE GoodEnd(j)
LoadsOfId(r) == {j \in JobIds : job[j].kind = "load" /\ job[j].req = r /\ (Complete(j) \/ ApplyAbandoned(j))}
LosesNoLoad(t) == FALSE
WaitsForReserved == ~stalled /\ \E b \in Pinned \cup Reserved : ref[b] = PinsOn(b)
NoWorkIfAbandoned == \E j \in Live : ~WasAbandoned(j)

(* core *)
MakesRoomForThePreempted(v, r) ==
  /\ Room /\ owed \in {0, r} /\ Starved(r) /\ ~HasPendingBlockFrees
  /\ v = Max({x \in Reqs : rst[x] = "running"})
  /\ ToWaiting(v) /\ owed' = r /\ UNCHANGED cached

(* reset, quiescence, budget *)
KeyWithoutEpoch(h, e) == <<h, 0>>
WipeAll(s) == [k \in Ranks |-> [x \in Keys |-> NoObj]]
ResetKeepsMute ==
  /\ epoch < MaxEpoch /\ ~calm /\ owed = 0 /\ InFlight = {} /\ \A r \in Reqs : rst[r] \in {"none", "waiting"}
  /\ epoch' = epoch + 1 /\ cached' = [b \in Blocks |-> NoHash] /\ known' = {} /\ trk' = [r \in Reqs |-> NoTrk]
  /\ UNCHANGED <<rst, rp, rgen, full, tbl, ref, preempted, owed, pipe, calm, nextJob, job, led, mark, nohit, stalled, mute, rankVars, store>>
FreesWhenever == Pinned # {}
=============================================================================
