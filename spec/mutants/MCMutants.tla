------------------------------ MODULE MCMutants ------------------------------
(* The wrong versions: each replaces one operator of the model (see mutants/registry.toml, which names the bug it stands
   for and the property that must fail).  Nothing in the model knows of them.                                          *)
EXTENDS MC

Yes == TRUE
Yes1(x) == TRUE
No1(x) == FALSE
Yes2(x, y) == TRUE

(* pins *)
PinAllButTail(J) == IF J.kind = "store" THEN {x.block : x \in {x \in J.items : x.index # Max(IndicesOf(J.items))}} ELSE {}
PinLastBlock(J) == IF J.kind = "store" THEN {x.block : x \in {x \in J.items : x.index = Max(IndicesOf(J.items))}} ELSE {}
ReleaseWithEachReport(j) == Heard(j) # {}
ReleaseIfStored(j) == Complete(j) /\ BadOf(j) = {}

(* confirmed blocks *)
QueuedAnyway(j) == "queued"
ConfirmedAtOnce(base) == Confirmed
TrustedHash == Confirmed
StillPromised(m) == IF m.step > 0 THEN Mark(m.state, 0) ELSE m
KeepsMark(b) == mark[b]
AllTargets(j) == job[j].items
NoTargets(j) == {}
KeepsHash(h) == h
DecidedByAnyOutput(b) == HasOutput

(* ranks that hold the same KV *)
PartlyThere(k, x) == {S \in Sources(k) : \E s \in S : store[s][x] # NoObj}
NobodysShare(k, I) == {i \in I : i % (Cardinality(Ranks) + 1) = k + 1}
ShareOfAnyJob(k, j) == Share(k, IndicesOf(job[j].items))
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
  /\ \E x \in {x \in job[j].items : x.index = i} :
       IF Transfer(k, j, i) \in dma THEN Moved(k, j, i, {}) /\ \E b \in Bytes : memory' = [memory EXCEPT ![k][x.block] = b]
       ELSE rankJob[k][j].state = "ready" /\ memory[k][x.block] # Key(j, x) /\ Moved(k, j, i, {i}) /\ UNCHANGED memory
  /\ UNCHANGED <<schedulerProcess, accepted, polled, forwarded, store>>

(* lookups *)
InSomeShard(h) == \E k \in Ranks : There(k, KeyOf(h, epoch)) # {}
HitByFirstOfWindow(p, l) ==
  MaxOr({n \in 1..(Len(p) - 1 - l) : \A i \in (l + 1)..(l + n) : p[i] \notin Sliding \/ i = l + 1 => InStore(p[i])}, 0)

(* several cache groups *)
PinAllButSliding(J) == IF J.kind = "store" THEN {x.block : x \in {x \in J.items : x.hash \notin Sliding}} ELSE {}
WantWhateverIsThere(t, T, p, n, K) == {i \in Due(t, n) : p[i] \notin K /\ ~HashInFlight(p[i])}
TargetsOfFullAttention(p, l, n) == {i \in (l + 1)..n : p[i] \notin Sliding}
GoodEndOfOneGroup(j) == IF BadOf(j) = {} THEN LastIndex(j) ELSE Min(BadOf(j)) - 1

(* draft models *)
KeyOfCore(h, e) == <<CHOOSE g \in Hashes : Alike(g, h), e>>
WantWhateverIsHit(t, T, p, n, K) == {i \in Due(t, n) : p[i] \notin K /\ ~HashInFlight(p[i])}

(* counting reports *)
ReportersByRequest(j) ==
  LET jobsOfId == {i \in JobIds : job[i].request = job[j].request}
  IN {k \in Ranks : /\ \E i \in jobsOfId : Word(k, i) \in pipeline[1].reported
                    /\ j = Max(jobsOfId \cap Live)}
HeardByRequest(j) == UNION {{<<i, k>> : k \in ledger[i].reported \cup Heard(i)} : i \in {i \in Live : job[i].request = job[j].request}}
CompletePerRequest(j) == j \in Live /\ Cardinality(HeardByRequest(j)) >= Cardinality(Ranks)
CompleteAtFirst(j) == j \in Live /\ Count(j) >= 1
BadOfLastToReport(j) == UNION {rankJob[k][j].bad : k \in Heard(j)}
StoredWhateverFailed(j) == {x.hash : x \in {x \in job[j].items : job[j].epoch = epoch}}
HeardAgain(j) == IF j \in Live THEN Reporters(j) ELSE {}
AnyOfRequest(j, t) == t.generation # 0 /\ \E r \in Reqs : tracker[r] = t /\ job[j].request = r
ForgetTracker(x, t, g) == IF x \in preempted THEN NoTracker ELSE t
KeepTracker(x, t, g) == t

NeverAgain(t) == {}
NoneUntried(t) == {}

(* what is storable *)
StorableWithDrafts(t, n, beside) == IF t.generation = 0 THEN 0 ELSE IF n + 1 \in Indices THEN n + 1 ELSE n
MuteFromTheNextStep(beside) == ~mute
MuteInThisStep(beside) == mute

(* ranks *)
Unreported(k, j, bad) == Set(k, j, "gone", bad) /\ UNCHANGED <<schedulerProcess, accepted, polled, forwarded, memory, store>>
StartRaises(k, j, R) ==
  /\ rankJob[k][j].state = "queued" /\ j = Min(Queued(k, job[j].kind))
  /\ (job[j].kind = "store" => FencePassed(k, j)) /\ R = {}
  /\ Unreported(k, j, {}) /\ UNCHANGED dma
ReportSuccessOnly(k, j) ==
  /\ rankJob[k][j].state = "running" /\ Moving(k, j) = {}
  /\ IF rankJob[k][j].bad = {} THEN Set(k, j, "ready", {}) ELSE Set(k, j, "gone", {})
  /\ UNCHANGED <<schedulerProcess, accepted, polled, forwarded, memory, dma, store>>
FirstBadOnly(bad) == IF bad = {} THEN {} ELSE {Max(bad)}     \* rotated order: the batch that failed first is not the first block
TakeAndKeep(k) ==
  LET s == polled[k] + 1 IN
  /\ s <= Depth /\ pipeline[s].inFlight /\ s <= accepted[k] + 1
  /\ polled' = [polled EXCEPT ![k] = s]
  /\ pipeline' = [pipeline EXCEPT ![s].reported = @ \cup Words(k, "ready")]
  /\ UNCHANGED <<schedulerButPipeline, accepted, forwarded, rankJob, memory, dma, store>>

(* staged stores *)
ToldBeforeCopied(k, j) ==           \* the word is given when the job starts; blocks are read while they are sent
  /\ Copies(j) /\ rankJob[k][j].state = "running" /\ Set(k, j, "copied", rankJob[k][j].bad)
  /\ UNCHANGED <<schedulerProcess, accepted, polled, forwarded, memory, dma, store>>
CopiedWithFirstSlot(k, j, i) ==
  /\ Copies(j) /\ Transfer(k, j, i) \in TouchesBlock
  /\ rankJob' = [rankJob EXCEPT ![k][j].slot[i] = memory[k][BlockAt(j, i)], ![k][j].state = IF @ = "running" THEN "copied" ELSE @]
  /\ UNCHANGED <<schedulerProcess, accepted, polled, forwarded, memory, dma, store>>
AnyTransfer(t) == t \in dma
CopiedOnSome(j) == Staged /\ j \in Live /\ ApplyCopied(j) \cup Heard(j) # {}
JustCopied(j) == /\ j \in Live /\ Ranks \subseteq ApplyCopied(j) \cup ledger[j].reported \cup Heard(j)
                 /\ ~(Ranks \subseteq ledger[j].copiedOrAbandoned \cup ledger[j].reported)
HeldUntilOver(j) ==                 \* the pins are given back when the job is copied, and once more when it is over
  IF Complete(j) THEN [NoEntry EXCEPT !.state = "done"]
  ELSE [ledger[j] EXCEPT !.reported = @ \cup Heard(j), !.reportCount = Count(j), !.bad = BadOf(j),
                         !.copiedOrAbandoned = ApplyCopied(j)]
CopiedTooLate(k, j) ==              \* the job was given up while its blocks were copied; the copy is sent all the same
  /\ Copies(j) /\ rankJob[k][j].state \in {"running", "ready", "sent", "gone"} /\ rankJob[k][j].slot = NoSlot /\ Moving(k, j) # {}
  /\ rankJob' = [rankJob EXCEPT ![k][j] = [state |-> IF @.state = "running" THEN "copied" ELSE @.state, bad |-> @.bad,
                                          slot |-> [i \in Indices |-> IF i \in Moving(k, j) THEN memory[k][BlockAt(j, i)] ELSE NoObj]]]
  /\ UNCHANGED <<schedulerProcess, accepted, polled, forwarded, memory, dma, store>>
ExpireAndForget(k, j) ==
  /\ Copies(j) /\ rankJob[k][j].state \in {"running", "copied", "sending"}
  /\ Set(k, j, "ready", IndicesOf(job[j].items))
  /\ UNCHANGED <<schedulerProcess, accepted, polled, forwarded, memory, dma, store>>

PushWithoutJobs(r, writes, reads, J) ==  \* only a step with tokens carries the connector's metadata
  pipeline' = [pipeline EXCEPT ![NextSlot] =
                [NoStep EXCEPT !.inFlight = TRUE, !.request = r, !.writes = writes, !.reads = reads,
                               !.jobs = IF J = NoJob \/ writes = {} THEN {} ELSE {nextJob}]]

(* loads *)
NeverForgets(r, p, l) == knownStored
ForgetsFirst(r, p, l) ==            \* only the hash at which the lookup stopped
  knownStored \ {p[i] : i \in {i \in (l + 1)..(Len(p) - 1) : ~InStore(p[i]) /\ \A x \in (l + 1)..(i - 1) : InStore(p[x])}}
ForgetsBeyondLocal(r, p, l) ==       \* nobody asks for blocks that core has itself
  IF ~MayLoad(r) THEN knownStored ELSE knownStored \ Missed(p, l)
GoneButRemembered(r, s) ==
  /\ status' = [status EXCEPT ![r] = s] /\ tracker' = [tracker EXCEPT ![r] = NoTracker]
  /\ prompt' = IF s = "none" THEN [prompt EXCEPT ![r] = NoPrompt] ELSE prompt
  /\ UNCHANGED <<cachedHash, preempted, makingRoomFor, pipeline, calm, epoch, nextJob, job, ledger, mark, knownStored,
                 hitFailed, stalled, mute, rankVars, store>>
HitDespiteFailure(r, p, l) ==
  IF ~LoadsAllowed \/ nextJob > MaxJob THEN 0
  ELSE MaxOr({n \in 1..(Len(p) - 1 - l) : \A i \in (l + 1)..(l + n) : InStore(p[i])}, 0)
ReleasedOnRestart(r) == Restart(r)
AbortFreesTargets(r) ==
  /\ ~calm /\ makingRoomFor = 0 /\ (TakesInput \/ StepOver) /\ status[r] # "none" /\ status[r] # "zombie" /\ FreeableNow(r)
  /\ Gone(r, "none") /\ Unadmit(r)

LoadsOverHits(r, n) ==      \* the load begins with the first block of the prompt, also if that was hit
  /\ CanAdmit(r) /\ Loads
  /\ LET p == prompt[r]
         l == LocalHit(p)
     IN /\ n <= ExternalHit(r, p, l)
        /\ \E f \in Injections((l + 1)..(l + n), FreeBlocks \ Hits(p, l, l)) :
             LET T == NewTable(p, l, l, f) IN
             /\ BuildMeta(r, BeginGeneration(FreshGeneration, "pending"), T, p, l, Hits(p, l, l) \cup Vals(f), {}, {},
                          {Item(i, T[i], p[i]) : i \in 1..(l + n)}, FALSE, Relearned(r, p, l))
             /\ cachedHash' = [b \in Blocks |-> IF b \in Vals(f) THEN NoHash ELSE cachedHash[b]]
  /\ Admit(r, "loading")
  /\ UNCHANGED hitFailed

(* input while a step runs *)
OfRunningStep(r, kind) == IF StepOver THEN {} ELSE {j \in pipeline[1].jobs : job[j].request = r /\ job[j].kind = kind}
AbortsWith(r, s) ==                 \* as Gone, but the caller says what becomes of the ledger
  /\ ~calm /\ makingRoomFor = 0 /\ (TakesInput \/ StepOver)
  /\ status' = [status EXCEPT ![r] = s]
  /\ tracker' = [tracker EXCEPT ![r] = NoTracker]
  /\ hitFailed' = [hitFailed EXCEPT ![r] = FALSE]
  /\ prompt' = IF s = "none" THEN [prompt EXCEPT ![r] = NoPrompt] ELSE prompt
  /\ UNCHANGED <<cachedHash, preempted, makingRoomFor, pipeline, calm, epoch, nextJob, job, mark, knownStored, stalled,
                 mute, rankVars, store>>
AbortUnpins(r) ==
  /\ status[r] \in {"waiting", "running"} /\ AbortsWith(r, "none")
  /\ ledger' = [j \in JobIds |-> IF j \in OfRunningStep(r, "store") THEN [ledger[j] EXCEPT !.held = {}] ELSE ledger[j]]
  /\ refCount' = [b \in Blocks |-> Drop({r})[b] - Cardinality({j \in OfRunningStep(r, "store") : b \in ledger[j].held})]
  /\ currentGeneration' = [currentGeneration EXCEPT ![r] = 0]
  /\ fullBlocks' = [fullBlocks EXCEPT ![r] = 0]
  /\ blockTable' = [blockTable EXCEPT ![r] = NoTable]
AbortForgetsLoad(r) ==
  /\ status[r] = "loading" /\ AbortsWith(r, "zombie")
  /\ ledger' = [j \in JobIds |-> IF j \in OfRunningStep(r, "load") THEN [NoEntry EXCEPT !.state = "done"] ELSE ledger[j]]
  /\ UNCHANGED <<currentGeneration, fullBlocks, blockTable, refCount>>
ResetInStep ==
  /\ epoch < MaxEpoch /\ TakesInput /\ \A r \in Reqs : status[r] \in {"none", "waiting"}
  /\ epoch' = epoch + 1
  /\ cachedHash' = [b \in Blocks |-> NoHash]
  /\ knownStored' = {}
  /\ tracker' = [r \in Reqs |-> NoTracker]
  /\ mute' = FALSE
  /\ UNCHANGED <<requestVars, refCount, preempted, makingRoomFor, pipeline, calm, nextJob, job, ledger, mark, hitFailed,
                 stalled, rankVars, store>>

(* polls *)
Polled(k, s, outputs, lives) ==
  /\ MayPoll(k, s) /\ pipeline' = outputs /\ rankJob' = [rankJob EXCEPT ![k] = lives]
  /\ UNCHANGED <<schedulerButPipeline, accepted, polled, forwarded, memory, dma, store>>
AllHanded(k) == [j \in JobIds |-> Handed(rankJob[k][j])]
PollWithoutFailure(k, s) ==
  /\ Polls
  /\ Polled(k, s, WithNews(k, s), [j \in JobIds |-> IF j \in JobsIn(k, "ready") /\ job[j].kind = "load"
                                                     THEN [rankJob[k][j] EXCEPT !.state = "sent", !.bad = {}] ELSE Handed(rankJob[k][j])])
PollAndKeep(k, s) == Polls /\ Polled(k, s, WithNews(k, s), rankJob[k])
PollLosesStores(k, s) ==
  Polls /\ Polled(k, s, IF \E j \in JobsIn(k, "ready") : job[j].kind = "load" THEN WithNews(k, s) ELSE pipeline, AllHanded(k))
PollReplaces(k, s) ==
  Polls /\ Polled(k, s, [WithNews(k, s) EXCEPT ![s].reported = @ \ {x \in pipeline[s].reported : x.rank = k}], AllHanded(k))
HeardAfterItsStep(j) == IF j \in Live /\ \A s \in InFlight \ {1} : j \notin pipeline[s].jobs THEN Reporters(j) \ ledger[j].reported ELSE {}

(* abandoned loads *)
ReservesNothing(j) == {}
ReservesIfAllAbandon(j) == IF IsAbandoned(j) /\ ApplyCopied(j) = Ranks /\ ledger[j].held = {} THEN BlocksOf(job[j].items) ELSE {}
ReservesPerRank(j) == IF IsAbandoned(j) /\ ApplyCopied(j) # ledger[j].copiedOrAbandoned THEN BlocksOf(job[j].items) ELSE {}
FreeAtFirstReport(j) == IsAbandoned(j) /\ Heard(j) # {}
ReleasesStoresOnly(j) == Complete(j) /\ ~IsAbandoned(j)
KeepsLocalPrefix(j) == IF IsAbandoned(j) THEN Min(IndicesOf(job[j].items)) - 1 ELSE GoodEnd(j)
LoadsOfId(r) == {j \in JobIds : job[j].kind = "load" /\ job[j].request = r /\ (Complete(j) \/ ApplyAbandoned(j))}
LosesNoLoad(t) == FALSE
WaitsForReserved == ~stalled /\ \E b \in Pinned \cup Reserved : refCount[b] = PinsOn(b)
NoWorkIfAbandoned == \E j \in Live : ~WasAbandoned(j)

(* core *)
MakesRoomForThePreempted(v, r) ==
  /\ Room /\ makingRoomFor \in {0, r} /\ Starved(r) /\ MayPreempt /\ v = Victim
  /\ ToWaiting(v) /\ makingRoomFor' = r /\ UNCHANGED cachedHash

(* reset, quiescence, budget *)
KeyWithoutEpoch(h, e) == <<h, 0>>
WipeAll(s) == [k \in Ranks |-> [x \in Keys |-> NoObj]]
ResetKeepsMute ==
  /\ epoch < MaxEpoch /\ ~calm /\ makingRoomFor = 0 /\ InFlight = {} /\ \A r \in Reqs : status[r] \in {"none", "waiting"}
  /\ epoch' = epoch + 1 /\ cachedHash' = [b \in Blocks |-> NoHash] /\ knownStored' = {} /\ tracker' = [r \in Reqs |-> NoTracker]
  /\ UNCHANGED <<requestVars, refCount, preempted, makingRoomFor, pipeline, calm, nextJob, job, ledger, mark, hitFailed,
                 stalled, mute, rankVars, store>>
FreesWhenever == Pinned # {}
=============================================================================
