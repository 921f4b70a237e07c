--------------------------------- MODULE MC ---------------------------------
(***************************************************************************)
(* The two bugs of BeforeFix.tla, put back into the detailed model.  Each  *)
(* is one wrong definition, which a configuration puts in the place of the *)
(* right one.  TLC then prints the shortest way to the harm:               *)
(*                                                                         *)
(*   java -cp tla2tools.jar tlc2.TLC -config Bug52360.cfg MC.tla           *)
(*   java -cp tla2tools.jar tlc2.TLC -config Bug51637.cfg MC.tla           *)
(*                                                                         *)
(* The rest of this module is for the models in models/manifest.toml:      *)
(* small constants, what a narrow model leaves out, and fairness.          *)
(***************************************************************************)
EXTENDS MooncakeStore

(* vLLM #52360, in the place of Pins: a store job holds no reference on the blocks that it reads. *)
PinNothing(J) == {}

(* vLLM #51637, in the place of Count: reports are counted by request id.  So the report of a job from before a preemption
   also counts for the job of the resumed request.  That job is over only when exactly all of its reports are counted.   *)
CountByRequest(j) ==
  LET older == {i \in Live : i < j /\ job[i].request = job[j].request /\ job[i].generation # job[j].generation}
  IN ledger[j].reportCount + Cardinality(Heard(j)) + Cardinality({x \in pipeline[1].reported : j \in Live /\ x.job \in older})

(* Once every request has ended and every report has arrived, every block is free. *)
NoLeak ==
  (\A r \in Reqs : status[r] = "none") /\ (\A k \in Ranks, j \in Live : rankJob[k][j].state = "gone") => FreeBlocks = Blocks

-----------------------------------------------------------------------------
(* The choices of the other models. *)

(* Prompts.  Hashes chain, so two prompts share exactly their common prefix.  The last block of a prompt is never a hit. *)
ShortPrompt == {<<"a">>}
ShortPrompts == {<<"a">>, <<"c">>}               \* one block each, nothing shared, nothing to hit
SharedPrompts == {<<"a", "b">>, <<"a", "c">>}    \* share their first block
OnePrompt == {<<"a", "b">>}
TwoPrompts == {<<"a", "b">>, <<"c", "d">>}       \* two blocks each, nothing shared
LongPrompt == {<<"a", "b", "c">>}                \* two blocks may be loaded
LongestPrompt == {<<"a", "b", "c", "d">>}
MixedPrompts == {<<"a", "b", "c">>, <<"a", "d">>, <<"e", "f">>}
Groups == {<<"s", "t", "a", "b">>}               \* full attention has a and b, a group that slides s and t
Slides == {"s", "t"}
WindowPrompt == {<<"s", "t", "u">>}              \* all layers look at the last block only
Windows == {"s", "t", "u"}
OneShard(k) == 1                                 \* ranks that hold the same heads
Halves == {2, 3}                                 \* another engine has two ranks where this one has rank 1
WholeOrHalves(k) == {{k}, Halves}
Whole == {3}                                     \* another engine has one rank where this one has ranks 1 and 2
OwnOrWhole(k) == {{ShardOf(k)}, Whole}
EveryOther(k, I) == {i \in I : i % Cardinality(Ranks) = k - 1}

(* Draft models that read ahead (EAGLE, MTP).  What one caches of a token depends on the next token too, so the last slot of a
   block depends on what follows the block.  In prompts and in the store such blocks have different hashes.  Core's prefix cache
   goes by the tokens within: it cannot tell Alike ones apart, and gives a request either, which only costs drafts.
   kvledger knows who has made a block, and stores none that was hit and holds what another hash stands for.
   SIMPLIFIED core takes the last block of a hit, too, which vLLM drops; blocks that are not stored stay in `retry`.    *)
AheadPrompts == {<<"a|b", "b">>, <<"a|c", "c">>}
Alike(g, h) == g = h \/ {g, h} = {"a|b", "a|c"}
HitByTokens(p) == MaxOr({n \in 1..(Len(p) - 1) : \A i \in 1..n : \E b \in Blocks : Alike(cachedHash[b], p[i])}, 0)
HitBlockByTokens(h) == Min({b \in Blocks : Alike(cachedHash[b], h)})
HeldAs(b, h) == IF Alike(cachedHash[b], h) THEN cachedHash[b] ELSE h
ReadAsHeld(T, p, n) == {Use(T[x], HeldAs(T[x], p[x])) : x \in 1..n}
WantOwnBytes(t, T, p, n, K) ==                   \* block n is the one that this step computes
  {i \in Due(t, n) : (i = n \/ HeldAs(T[i], p[i]) = p[i]) /\ p[i] \notin K /\ ~HashInFlight(p[i])}
SharedByTokens(b, h) == \A r \in Reqs, i \in Indices : blockTable[r][i] = b => Alike(prompt[r][i], h) /\ i <= fullBlocks[r]
NoWrongTokensUsed ==                             \* NoWrongBytesUsed, but for what follows a block
  \A r \in Reqs : \A i \in 1..fullBlocks[r] :
    LET b == blockTable[r][i]
    IN Unsettled(b) \/ \A k \in Ranks : Alike(HashOf(memory[k][b]), prompt[r][i]) /\ EpochOf(memory[k][b]) = epoch

No == FALSE
Copied == TRUE                                   \* staged stores
Away == TRUE                                     \* outages
Beside == TRUE                                   \* loads of another connector
Anything == TRUE                                 \* what a get may return
AnyTime == TRUE                                  \* arrivals, aborts, polls, abandoned loads and early outputs
AllFaults == {"takes back", "fails", "keeps hash"}
TakesBack == {"takes back"}
Fails == {"fails"}
KeepsHashes == {"keeps hash"}
AnySteps == {TRUE, FALSE}

(* Dimensions that a narrow model switches off, each with what it costs.  An action is switched off by `Action <- FALSE`. *)
FromAbove(S, T) ==                                 \* blocks are alike: a load takes the highest ones, in order
  IF Cardinality(S) > Cardinality(T) THEN {}
  ELSE {[x \in S |-> CHOOSE t \in T : Cardinality({u \in T : u > t}) = Cardinality({y \in S : y < x})]}
ForeignPutHit(k, x) ==                             \* other engines put only what some admission can hit
  /\ HashOf(x) \in Hittable /\ store[k][x] = NoObj /\ ~calm /\ EpochOf(x) = epoch
  /\ store' = [store EXCEPT ![k][x] = x]
  /\ UNCHANGED <<coreVars, schedulerVars, rankVars>>
ArriveTwice(r, p) ==                               \* an id that is used for one prompt, then for another
  (nextJob = 1 /\ p = <<"a">>) \/ (nextJob = 2 /\ p = <<"c">>)
SaverAndLoader == {<<"c">>, <<"a", "b">>}
ArriveOwn(r, p) == nextJob = 1 /\ Len(p) = r       \* request 1 has nothing to hit; request 2 may load its first block
AllArrived == \A r \in Reqs : status[r] # "none"
AdmitsInOrder(r) ==                                \* all requests arrive before the first job, and none passes another
  /\ Room /\ makingRoomFor = 0 /\ status[r] = "waiting"
  /\ (nextJob = 1 => AllArrived) /\ \A x \in 1..(r - 1) : status[x] # "waiting"
ForeignPutFirst(k, x) ==                           \* as ForeignPutHit, but only before the first job
  /\ HashOf(x) \in Hittable /\ store[k][x] = NoObj /\ nextJob = 1 /\ EpochOf(x) = epoch
  /\ store' = [store EXCEPT ![k][x] = x]
  /\ UNCHANGED <<coreVars, schedulerVars, rankVars>>
Done(k, j) == rankJob[k][j].state \in {"ready", "sent", "gone"}

(* The scene of MCDefaultRanks.  Request 1 computes a block and saves it, and that first step may fail.  The second step admits
   request 2 with a load, and the ranks accept both steps before a forward ends.  Rank 2 follows rank 1, and only one
   transfer runs at a time.                                                                                              *)
FirstMayFail(writes) == IF nextJob = 1 THEN {"good", "fails"} ELSE {"good"}
AdmitsEachOnce(r) == Room /\ status[r] = "waiting" /\ nextJob = r /\ AllArrived /\ \A h \in Hittable : InStore(h)
PollLaunched(k, s) == \A q \in Ranks : accepted[q] >= s /\ (q < k => polled[q] >= s)    \* as on a GPU: before the forward's end
LoadBesideForward ==
  /\ job[2].kind # "store"
  /\ nextJob <= 2 => accepted[1] = 0 /\ ~pipeline[2].inFlight
  /\ accepted[2] <= accepted[1] /\ forwarded[2] <= forwarded[1] /\ forwarded[1] <= forwarded[2] + 1
  /\ pipeline[2].inFlight /\ forwarded[1] > 0 => accepted[2] = 2
  /\ \A j \in JobIds : rankJob[2][j].state = "running" => Done(1, j)
  /\ Cardinality({<<k, j>> \in Ranks \X JobIds : rankJob[k][j].state \in {"running", "copied", "sending"}}) <= 1

DropRefused(k, j) ==                               \* a rank drops no other job
  /\ rankJob[k][j].state = "refused"
  /\ Set(k, j, "ready", IndicesOf(job[j].items))
  /\ UNCHANGED <<schedulerProcess, accepted, polled, forwarded, memory, dma, store>>
WholePrompt(t, n, beside) ==                       \* one job stores all blocks of a prompt, as after one long chunk
  IF t.generation = 0 \/ n < Max(Indices) THEN 0 ELSE n

-----------------------------------------------------------------------------
(* Fairness: what keeps moving.  Weak: if it can go on for ever, it does.  Strong, for a request's turn: if it can be
   given work again and again, it is.                                                                               *)
Turn(r) == \/ \E b \in Blocks, part \in PartSteps : Compute(r, b, part) \/ AdmitCompute(r, b, part)
           \/ \E n \in Indices : AdmitLoad(r, n)
           \/ Finish(r)
CoreFair == /\ WF_vars(BecomeCalm) /\ WF_vars(EmptyStep) /\ WF_vars(UpdateFromOutput)
            /\ WF_vars(\E v, r \in Reqs : PreemptForSpace(v, r))
            /\ \A r \in Reqs : SF_vars(Turn(r))
            /\ \A k \in Ranks : WF_vars(RankAccept(k) \/ RankForward(k) \/ TakeReports(k))
TransferFair ==
  \A k \in Ranks : /\ WF_vars(\E j \in JobIds : RankFinish(k, j) \/ RankExpire(k, j) \/ \E R \in SUBSET Indices : RankStart(k, j, R))
                   /\ WF_vars(DmaNext(k))
LiveSpec == Spec /\ CoreFair /\ TransferFair
StallSpec == Spec /\ CoreFair /\ WF_vars(StallTimeout)   \* the store may stop answering for ever
CopyFair ==                                              \* blocks are copied, or the rank gives up, whatever the store does
  \A k \in Ranks : WF_vars(\E j \in JobIds : \/ RankCopied(k, j) \/ (rankJob[k][j].state = "running" /\ RankExpire(k, j))
                                           \/ \E R \in SUBSET Indices : RankStart(k, j, R))
StagedStallSpec == Spec /\ CoreFair /\ CopyFair
AbandonFair ==                                           \* a late load is dropped or abandoned; no quarantine need ever end
  \A k \in Ranks : SF_vars(\E j \in JobIds : RankDrop(k, j) \/ \E s \in Slots : RankAbandon(k, j, s))
AbandonSpec == Spec /\ CoreFair /\ AbandonFair

-----------------------------------------------------------------------------
(* Simulation.  TLC gives each enabled action the same chance, so a fault or an abort would end nearly every job.
   WeightedSpec has the behaviours of Spec, but lists the steps of a healthy engine many times.                  *)
Weight == 1..8
EmptyStepForReports == WaitsForStep /\ EmptyStep
RankFinishInTime(k, j) == Moving(k, j) = {} /\ RankFinish(k, j)
Healthy ==
  \/ UpdateFromOutput
  \/ \E r \in Reqs : \/ Finish(r) \/ SlideOut(r) \/ (\E p \in Prompts : Arrive(r, p)) \/ (\E v \in Reqs : PreemptForSpace(v, r))
                     \/ \E b \in Blocks : Compute(r, b, FALSE)
                     \/ \E n \in Indices : AdmitLoad(r, n)
  \/ EmptyStepForReports
  \/ \E k \in Ranks : \/ RankAccept(k) \/ RankForward(k) \/ TakeReports(k)
                      \/ \E j \in JobIds : \/ RankStart(k, j, {}) \/ RankCopied(k, j) \/ RankFinishInTime(k, j)
                                           \/ \E i \in Indices : RankCopySlot(k, j, i) \/ DmaMove(k, j, i)
WeightedNext == Next \/ \E w \in Weight : Healthy
WeightedSpec == Init /\ [][WeightedNext]_vars

(* TLC 2.15 leaves the functions of a simulated state unevaluated, and then applies EXCEPT to them wrongly.  This constraint
   is always true.  It makes TLC evaluate each state, as an exhaustive run does.                                        *)
Evaluated == vars = vars

-----------------------------------------------------------------------------
(* Reachability: each is *expected to be violated*, so that no model passes because nothing happens. *)
StoreOf(j) == job[j].kind = "store"
Never_PreemptWhileDma == \A t \in dma : StoreOf(t.job) => job[t.job].request \notin preempted
Never_WaitsAfterPreempting == ~(preempted # {} /\ makingRoomFor = 0 /\ HasPendingBlockFrees /\ \E r \in Reqs : Starved(r))
Never_Resumed ==                \* of MC.cfg, where no new request has the prompt "c" after its save
  ~(prompt[2] = <<"c">> /\ "c" \in knownStored /\ StepsOf(2) # {})
Never_ReuseWhileQueued ==
  \A k \in Ranks, j \in JobIds : rankJob[k][j].state = "queued" /\ StoreOf(j) /\ status[job[j].request] = "running" =>
    \A x \in job[j].items : prompt[job[j].request][x.index] = x.hash
Never_BlockReused ==            \* a forward writes over the bytes of another prompt
  [][\A k \in Ranks, b \in Blocks : memory[k][b] # Junk /\ memory'[k][b] # Junk => memory'[k][b] = memory[k][b]]_vars
Never_RanksTwoJobsApart ==
  ~\E k1, k2 \in Ranks, j1, j2 \in JobIds : j1 < j2 /\ rankJob[k1][j2].state = "sent" /\ rankJob[k2][j1].state = "queued"
Never_Quarantine == \A k \in Ranks, j \in JobIds : rankJob[k][j].state # "quarantined"
Never_LateBytesArrive ==        \* quarantine left: reported bad, though the bytes came in the end
  \A k \in Ranks, j \in JobIds : rankJob[k][j].state = "ready" /\ StoreOf(j) =>
    \A x \in job[j].items : x.index \in rankJob[k][j].bad => store[k][Key(j, x)] = NoObj
Never_NextJobBesideQuarantine ==
  ~\E k \in Ranks, i, j \in JobIds : rankJob[k][i].state = "quarantined" /\ rankJob[k][j].state = "running"
Never_HitOnPinnedBlock ==       \* a block held by pins alone is taken as a prefix hit
  \A b \in Pinned : \A r \in Reqs : b \in Range(blockTable[r]) => \E j \in Live : b \in ledger[j].held /\ job[j].request = r
Never_SharedPinned == \A b \in Pinned : refCount[b] - PinsOn(b) < 2
Never_SameStepResume == [][\A r \in Reqs : r \in preempted => status'[r] # "running"]_vars
Never_AbortedAtStepEnd == [][\A r \in Reqs : status[r] = "running" /\ StepsOf(r) # {} => status'[r] # "none"]_vars
Never_Retried ==
  \A j \in Live, r \in Reqs : tracker[r].attempts # NoAttempts /\ StoreOf(j) => tracker[r].generation # job[j].generation
Never_BudgetWaits == \A r \in Reqs : status[r] = "running" => tracker[r].frontier >= fullBlocks[r]
Never_SkippedInFlight == \A r \in Reqs : tracker[r].attempts # NoAttempts \/ tracker[r].retry = {}
Never_ReportReplayed == \A s \in InFlight : \A x \in pipeline[s].reported : rankJob[x.rank][x.job].state # "gone"
Never_TwoStepsInFlight == Cardinality({s \in InFlight : pipeline[s].writes # {}}) < 2
Never_TwoStoreAtOnce ==         \* two requests of one schedule() have a store job each
  ~\E s, z \in InFlight : /\ s < z /\ accepted = [k \in Ranks |-> 0]
                          /\ pipeline[s].request # pipeline[z].request /\ pipeline[s].jobs # {} /\ pipeline[z].jobs # {}
Never_FreedWhileInFlight == \A s \in InFlight : \A x \in pipeline[s].writes : refCount[x.block] > 0
Never_PolledBeforeAccepted == \A k \in Ranks : polled[k] <= accepted[k]
Never_LoadPartlyFailed == \A r \in Reqs : ~(status[r] = "running" /\ hitFailed[r] /\ fullBlocks[r] = 1 /\ tracker[r].load = "failed")
Never_LoadRestarted == \A r \in Reqs : ~(status[r] = "waiting" /\ hitFailed[r])
Never_MixedHit ==               \* a request waits for a load behind blocks that it has hit in the prefix cache
  \A r \in Reqs : status[r] = "loading" => fullBlocks[r] = 0
Never_LoadBesideStore == ~\E i, j \in Live : StoreOf(i) /\ ~StoreOf(j)
Never_AbortedWhileLoading == \A r \in Reqs : status[r] # "zombie"
Never_LoadFailsOnOneRank ==
  ~\E j \in Live, k1, k2 \in Ranks : ~StoreOf(j) /\ rankJob[k1][j].state = "ready" /\ rankJob[k1][j].bad # {}
                                     /\ rankJob[k2][j].state = "ready" /\ rankJob[k2][j].bad = {}
Never_LateBytesOnOneRank ==
  ~\E j \in Live, k1, k2 \in Ranks : ~StoreOf(j) /\ rankJob[k1][j].state = "gone" /\ rankJob[k2][j].state = "quarantined"
Never_HalfHit ==
  [][\A r \in Reqs, k1, k2 \in Ranks : status[r] = "waiting" /\ status'[r] = "running" /\ ~hitFailed[r] /\ InFlight = {} =>
       ~(store[k1][KeyOf(prompt[r][1], epoch)] # NoObj /\ store[k2][KeyOf(prompt[r][1], epoch)] = NoObj)]_vars
Never_MadeRoom == makingRoomFor = 0
Never_EvictedUnderLoad ==
  \A t \in dma : \A x \in job[t.job].items : ~StoreOf(t.job) /\ x.index = t.index => store[t.rank][Key(t.job, x)] # NoObj
Never_LostBesideUs ==            \* core has hashed a block that another connector has not filled
  \A k \in Ranks, b \in Blocks : cachedHash[b] # NoHash => Unsettled(b) \/ memory[k][b] = Right(cachedHash[b])
Never_SentFromReusedBlock ==    \* what is still sent out of a slot lay in a block that another request has by now
  \A t \in dma \ TouchesBlock : \A x \in job[t.job].items : x.index = t.index =>
    \A r \in Reqs : status[r] = "running" /\ x.block \in Range(blockTable[r]) =>
      \E i \in Indices : blockTable[r][i] = x.block /\ prompt[r][i] = x.hash
Never_CopiedOnOneRank == ~\E j \in Live, k1, k2 \in Ranks : rankJob[k1][j].state = "sending" /\ rankJob[k2][j].state = "queued"
Never_AllHazards ==             \* an id's second prompt is preempted under its copy, and one rank still sends the block's former bytes
  ~\E old \in dma, new \in TouchesBlock, k \in Ranks :
     /\ job[old.job].request = job[new.job].request /\ job[new.job].request \in preempted
     /\ ItemOf(old).block = ItemOf(new).block /\ ItemOf(old).hash # ItemOf(new).hash
     /\ k \in ledger[old.job].reported
Never_StoredBeforeCopied ==     \* a job's first block is in the store, and its second block is not copied yet
  \A t \in TouchesBlock : \A x \in job[t.job].items : store[t.rank][Key(t.job, x)] = NoObj
Never_OtherObjectArrived ==     \* a get has brought the bytes of another key; no forward has written them
  \A k \in Ranks, b \in Blocks : EpochOf(memory[k][b]) <= epoch
Never_OldPutAfterReset == mute \/ \A t \in dma : job[t.job].epoch = epoch
Never_CalmUnderStore == calm => dma = {}
Never_ResetRefused == ~mute
Never_Starved == \A r \in Reqs : ~Starved(r)
Never_WaitsForPins == ~(HasPendingBlockFrees /\ \E r \in Reqs : Starved(r))
Never_SlidOutUnderStore ==      \* a store reads a block that its running request has no use for any more
  \A t \in TouchesBlock : StoreOf(t.job) => LET r == job[t.job].request IN
    status[r] = "running" /\ currentGeneration[r] = job[t.job].generation => BlockAt(t.job, t.index) \in Range(blockTable[r])
Never_LoadSkips ==              \* a load leaves out blocks that no layer will look at
  \A j \in Live : ~StoreOf(j) => Min(IndicesOf(job[j].items)) = fullBlocks[job[j].request] + 1
Never_Stalled == ~stalled
ForwardDue == \E k \in Ranks : pipeline[1].writes # {} /\ forwarded[k] = 0
Never_AbortedInStep == ~(ForwardDue /\ pipeline[1].jobs # {} /\ status[pipeline[1].request] = "none")
Never_ArrivedInStep == ~(ForwardDue /\ status[pipeline[1].request] = "waiting")
Never_AbortedBeforeLoadTold ==
  \A k \in Ranks, j \in Live : ~StoreOf(j) /\ rankJob[k][j].state = "none" => status[job[j].request] # "zombie"
OverEarly == {j \in JobIds : Complete(j) /\ \E s \in InFlight \ {1} : j \in pipeline[s].jobs}
Never_StoreReportedEarly == ~\E j \in Completed : ledger[j].verdictSlot > 1 /\ BadOf(j) = {}
Never_LoadReportedEarly == ~\E j \in OverEarly : ~StoreOf(j) /\ BadOf(j) = {}
Never_FailureReportedEarly == ~\E j \in OverEarly : ~StoreOf(j) /\ BadOf(j) # {}
Never_ComputedBesideLateWrite == \A t \in dma : WasAbandoned(t.job) => fullBlocks[job[t.job].request] < Len(prompt[job[t.job].request])
Never_AbandonedBehindHit == \A j \in Live : WasAbandoned(j) => 1 \in IndicesOf(job[j].items)
Never_AbandonedOnOneRank == \A j \in Live : WasAbandoned(j) => status[job[j].request] # "loading"
Never_CopiedWithReport == \A s \in InFlight : pipeline[s].reported \cap pipeline[s].copiedOrAbandoned = {}
Never_TakenBack == [][\A r \in Reqs, b \in Blocks : ~TakeBack(r, b)]_vars
Never_RefusedOnRank == \A k \in Ranks : JobsIn(k, "refused") = {}
Never_OtherHitsFailingStep ==   \* a second request computes on a block of a step in flight that will fail
  \A s \in InFlight : pipeline[1].fate = "fails" /\ pipeline[s].request # pipeline[1].request =>
    pipeline[s].reads \cap pipeline[1].writes = {}
Never_HitOnLostStep == \A s \in InFlight : \A x \in pipeline[s].reads : mark[x.block] # Mark("void", 0)
Never_LoadedBeforeForward ==
  ~\E j \in Live : ~StoreOf(j) /\ pipeline[1].writes # {} /\ j \in pipeline[2].jobs /\ \A k \in Ranks : Done(k, j) /\ forwarded[k] = 0
Never_ConfirmedBeforeFence == \A k \in Ranks : \A j \in Queued(k, "store") : FencePassed(k, j)
=============================================================================
