--------------------------------- MODULE MC ---------------------------------
(***************************************************************************)
(* Everything that is about checking and not about the protocol: small     *)
(* constants, what a narrow model leaves out, fairness.  The files in      *)
(* models/ choose from here.                                               *)
(***************************************************************************)
EXTENDS MooncakeStore

(* Prompts.  Hashes chain, so two prompts share exactly their common prefix.  The last block of a prompt is never a hit. *)
ShortPrompt == {<<"a">>}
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
HitByTokens(p) == MaxOr({n \in 1..(Len(p) - 1) : \A i \in 1..n : \E b \in Blocks : Alike(cached[b], p[i])}, 0)
HitBlockByTokens(h) == Min({b \in Blocks : Alike(cached[b], h)})
HeldAs(b, h) == IF Alike(cached[b], h) THEN cached[b] ELSE h
ReadAsHeld(T, p, n) == {Use(T[x], HeldAs(T[x], p[x])) : x \in 1..n}
WantOwnBytes(t, T, p, n, K) ==                   \* block n is the one that this step computes
  {i \in Due(t, n) : (i = n \/ HeldAs(T[i], p[i]) = p[i]) /\ p[i] \notin K /\ ~HashInFlight(p[i])}
SharedByTokens(b, h) == \A r \in Reqs, i \in Idx : tbl[r][i] = b => Alike(rp[r][i], h) /\ i <= full[r]
NoWrongTokensUsed ==                             \* NoWrongBytesUsed, but for what follows a block
  \A r \in Reqs : \A i \in 1..full[r] :
    Unsettled(tbl[r][i]) \/ \A k \in Ranks : Alike(HashOf(mem[k][tbl[r][i]]), rp[r][i]) /\ EpochOf(mem[k][tbl[r][i]]) = epoch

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
  /\ UNCHANGED <<coreVars, schedVars, rankVars>>
ArriveTwice(r, p) ==                    \* an id that is used for one prompt, then for another
  /\ rst[r] = "none" /\ CoreIdle
  /\ (nextJob = 1 /\ p = <<"a">>) \/ (nextJob = 2 /\ p = <<"c">>)
  /\ rst' = [rst EXCEPT ![r] = "waiting"] /\ rp' = [rp EXCEPT ![r] = p]
  /\ UNCHANGED <<rgen, full, tbl, ref, cached, preempted, owed, pipe, calm, epoch, schedVars, rankVars, store>>
SaverAndLoader == {<<"c">>, <<"a", "b">>}
ArriveOwn(r, p) ==                                 \* request 1 has nothing to hit; request 2 may load its first block
  /\ rst[r] = "none" /\ nextJob = 1 /\ Len(p) = r
  /\ rst' = [rst EXCEPT ![r] = "waiting"] /\ rp' = [rp EXCEPT ![r] = p]
  /\ UNCHANGED <<rgen, full, tbl, ref, cached, preempted, owed, pipe, calm, epoch, schedVars, rankVars, store>>
AllArrived == \A r \in Reqs : rst[r] # "none"
AdmitsInOrder(r) ==                                \* all requests arrive before the first job, and none passes another
  /\ Room /\ owed = 0 /\ rst[r] = "waiting"
  /\ (nextJob = 1 => AllArrived) /\ \A x \in 1..(r - 1) : rst[x] # "waiting"
ForeignPutFirst(k, x) ==                           \* as ForeignPutHit, but only before the first job
  /\ HashOf(x) \in Hittable /\ store[k][x] = NoObj /\ nextJob = 1 /\ EpochOf(x) = epoch
  /\ store' = [store EXCEPT ![k][x] = x]
  /\ UNCHANGED <<coreVars, schedVars, rankVars>>
Done(k, j) == rk[k][j].st \in {"ready", "sent", "gone"}

(* The scene of MCDefaultRanks.  Request 1 computes a block and saves it, and that first step may fail.  The second step admits
   request 2 with a load, and the ranks accept both steps before a forward ends.  Rank 2 follows rank 1, and only one
   transfer runs at a time.                                                                                              *)
FirstMayFail(wr) == IF nextJob = 1 THEN {"good", "fails"} ELSE {"good"}
AdmitsEachOnce(r) == Room /\ rst[r] = "waiting" /\ nextJob = r /\ AllArrived /\ \A h \in Hittable : InStore(h)
PollLaunched(k, s) == \A q \in Ranks : hooked[q] >= s /\ (q < k => polled[q] >= s)      \* as on a GPU: before the forward's end
LoadBesideForward ==
  /\ job[2].kind # "store"
  /\ nextJob <= 2 => hooked[1] = 0 /\ ~pipe[2].on
  /\ hooked[2] <= hooked[1] /\ fwd[2] <= fwd[1] /\ fwd[1] <= fwd[2] + 1
  /\ pipe[2].on /\ fwd[1] > 0 => hooked[2] = 2
  /\ \A j \in JobIds : rk[2][j].st = "running" => Done(1, j)
  /\ Cardinality({<<k, j>> \in Ranks \X JobIds : rk[k][j].st \in {"running", "copied", "sending"}}) <= 1

WaitsForStep == \E k \in Ranks, j \in JobIds : rk[k][j].st \in {"held", "ready", "copied"}
HasNews == NothingToDo /\ WaitsForStep             \* no empty step without a verdict or a report
DropRefused(k, j) ==                               \* a rank drops no other job
  /\ rk[k][j].st = "refused"
  /\ Set(k, j, "ready", IdxOf(job[j].items))
  /\ UNCHANGED <<rankRest, hooked, polled, fwd, mem, dma, store>>
WholePrompt(t, n, beside) ==                       \* one job stores all blocks of a prompt, as after one long chunk
  IF t.gen = 0 \/ n < Max(Idx) THEN 0 ELSE n

-----------------------------------------------------------------------------
(* Fairness: what keeps moving.  Weak: if it can go on for ever, it does.  Strong, for a request's turn: if it can be
   given work again and again, it is.                                                                               *)
Turn(r) == \/ \E b \in Blocks, part \in PartSteps : Compute(r, b, part) \/ AdmitCompute(r, b, part)
           \/ \E n \in Idx : AdmitLoad(r, n)
           \/ Finish(r)
CoreFair == /\ WF_vars(BecomeCalm) /\ WF_vars(EmptyStep) /\ WF_vars(UpdateFromOutput)
            /\ WF_vars(\E v, r \in Reqs : PreemptForSpace(v, r))
            /\ \A r \in Reqs : SF_vars(Turn(r))
            /\ \A k \in Ranks : WF_vars(RankAccept(k) \/ RankForward(k) \/ TakeReports(k))
TransferFair ==
  \A k \in Ranks : /\ WF_vars(\E j \in JobIds : RankFinish(k, j) \/ RankExpire(k, j) \/ \E R \in SUBSET Idx : RankStart(k, j, R))
                   /\ WF_vars(DmaNext(k))
LiveSpec == Spec /\ CoreFair /\ TransferFair
StallSpec == Spec /\ CoreFair /\ WF_vars(StallTimeout)   \* the store may stop answering for ever
CopyFair ==                                              \* blocks are copied, or the rank gives up, whatever the store does
  \A k \in Ranks : WF_vars(\E j \in JobIds : \/ RankCopied(k, j) \/ (rk[k][j].st = "running" /\ RankExpire(k, j))
                                           \/ \E R \in SUBSET Idx : RankStart(k, j, R))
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
                     \/ \E n \in Idx : AdmitLoad(r, n)
  \/ EmptyStepForReports
  \/ \E k \in Ranks : \/ RankAccept(k) \/ RankForward(k) \/ TakeReports(k)
                      \/ \E j \in JobIds : \/ RankStart(k, j, {}) \/ RankCopied(k, j) \/ RankFinishInTime(k, j)
                                           \/ \E i \in Idx : RankCopySlot(k, j, i) \/ DmaMove(k, j, i)
WeightedNext == Next \/ \E w \in Weight : Healthy
WeightedSpec == Init /\ [][WeightedNext]_vars

(* TLC 2.15 leaves the functions of a simulated state unevaluated, and then applies EXCEPT to them wrongly.  This constraint
   is always true.  It makes TLC evaluate each state, as an exhaustive run does.                                        *)
Evaluated == vars = vars

-----------------------------------------------------------------------------
(* Reachability: each is *expected to be violated*, so that no model passes because nothing happens. *)
StoreOf(j) == job[j].kind = "store"
Never_PreemptWhileDma == \A t \in dma : StoreOf(t.job) => rgen[job[t.job].req] = job[t.job].gen
Never_ReuseWhileQueued ==
  \A k \in Ranks, j \in JobIds : rk[k][j].st = "queued" /\ StoreOf(j) /\ rst[job[j].req] = "running" =>
    \A x \in job[j].items : rp[job[j].req][x.idx] = x.hash
Never_BlockReused ==            \* a forward writes over the bytes of another prompt
  [][\A k \in Ranks, b \in Blocks : mem[k][b] # Junk /\ mem'[k][b] # Junk => mem'[k][b] = mem[k][b]]_vars
Never_RanksTwoJobsApart ==
  ~\E k1, k2 \in Ranks, j1, j2 \in JobIds : j1 < j2 /\ rk[k1][j2].st = "sent" /\ rk[k2][j1].st = "queued"
Never_Quarantine == \A k \in Ranks, j \in JobIds : rk[k][j].st # "quar"
Never_LateBytesArrive ==        \* quarantine left: reported bad, though the bytes came in the end
  \A k \in Ranks, j \in JobIds : rk[k][j].st = "ready" /\ StoreOf(j) =>
    \A x \in job[j].items : x.idx \in rk[k][j].bad => store[k][Key(j, x)] = NoObj
Never_NextJobBesideQuarantine ==
  ~\E k \in Ranks, i, j \in JobIds : rk[k][i].st = "quar" /\ rk[k][j].st = "running"
Never_HitOnPinnedBlock ==       \* a block held by pins alone is taken as a prefix hit
  \A b \in Pinned : \A r \in Reqs : b \in Range(tbl[r]) => \E j \in Live : b \in led[j].held /\ job[j].req = r
Never_SharedPinned == \A b \in Pinned : ref[b] - PinsOn(b) < 2
Never_SameStepResume == [][\A r \in Reqs : r \in preempted => rst'[r] # "running"]_vars
Never_AbortedAtStepEnd == [][\A r \in Reqs : rst[r] = "running" /\ StepsOf(r) # {} => rst'[r] # "none"]_vars
Never_Retried == \A j \in Live, r \in Reqs : trk[r].att # NoTries /\ StoreOf(j) => trk[r].gen # job[j].gen
Never_BudgetWaits == \A r \in Reqs : rst[r] = "running" => trk[r].front >= full[r]
Never_SkippedInFlight == \A r \in Reqs : trk[r].att # NoTries \/ trk[r].retry = {}
Never_ReportReplayed == \A s \in InFlight : \A x \in pipe[s].rep : rk[x.rank][x.job].st # "gone"
Never_TwoStepsInFlight == Cardinality({s \in InFlight : pipe[s].wr # {}}) < 2
Never_TwoStoreAtOnce ==         \* two requests of one schedule() have a store job each
  ~\E s, z \in InFlight : s < z /\ hooked = [k \in Ranks |-> 0] /\ pipe[s].req # pipe[z].req /\ pipe[s].jobs # {} /\ pipe[z].jobs # {}
Never_FreedWhileInFlight == \A s \in InFlight : \A x \in pipe[s].wr : ref[x.block] > 0
Never_PolledBeforeAccepted == \A k \in Ranks : polled[k] <= hooked[k]
Never_LoadPartlyFailed == \A r \in Reqs : ~(rst[r] = "running" /\ nohit[r] /\ full[r] = 1 /\ trk[r].load = "failed")
Never_LoadRestarted == \A r \in Reqs : ~(rst[r] = "waiting" /\ nohit[r])
Never_MixedHit ==               \* a request waits for a load behind blocks that it has hit in the prefix cache
  \A r \in Reqs : rst[r] = "loading" => full[r] = 0
Never_LoadBesideStore == ~\E i, j \in Live : StoreOf(i) /\ ~StoreOf(j)
Never_AbortedWhileLoading == \A r \in Reqs : rst[r] # "zombie"
Never_LoadFailsOnOneRank ==
  ~\E j \in Live, k1, k2 \in Ranks : ~StoreOf(j) /\ rk[k1][j].st = "ready" /\ rk[k1][j].bad # {}
                                     /\ rk[k2][j].st = "ready" /\ rk[k2][j].bad = {}
Never_LateBytesOnOneRank == ~\E j \in Live, k1, k2 \in Ranks : ~StoreOf(j) /\ rk[k1][j].st = "gone" /\ rk[k2][j].st = "quar"
Never_HalfHit ==
  [][\A r \in Reqs, k1, k2 \in Ranks : rst[r] = "waiting" /\ rst'[r] = "running" /\ ~nohit[r] /\ InFlight = {} =>
       ~(store[k1][KeyOf(rp[r][1], epoch)] # NoObj /\ store[k2][KeyOf(rp[r][1], epoch)] = NoObj)]_vars
Never_MadeRoom == owed = 0
Never_EvictedUnderLoad ==
  \A t \in dma : \A x \in job[t.job].items : ~StoreOf(t.job) /\ x.idx = t.idx => store[t.rank][Key(t.job, x)] # NoObj
Never_LostBesideUs ==            \* core has hashed a block that another connector has not filled
  \A k \in Ranks, b \in Blocks : cached[b] # NoHash => Unsettled(b) \/ mem[k][b] = Right(cached[b])
Never_SentFromReusedBlock ==    \* what is still sent out of a slot lay in a block that another request has by now
  \A t \in dma \ TouchesBlock : \A x \in job[t.job].items : x.idx = t.idx =>
    \A r \in Reqs : rst[r] = "running" /\ x.block \in Range(tbl[r]) => \E i \in Idx : tbl[r][i] = x.block /\ rp[r][i] = x.hash
Never_CopiedOnOneRank == ~\E j \in Live, k1, k2 \in Ranks : rk[k1][j].st = "sending" /\ rk[k2][j].st = "queued"
Never_AllHazards ==             \* an id's second prompt is preempted under its copy, and one rank still sends the block's former bytes
  ~\E old \in dma, new \in TouchesBlock, k \in Ranks :
     /\ job[old.job].req = job[new.job].req /\ job[new.job].req \in preempted
     /\ ItemOf(old).block = ItemOf(new).block /\ ItemOf(old).hash # ItemOf(new).hash
     /\ k \in led[old.job].rep
Never_StoredBeforeCopied ==     \* a job's first block is in the store, and its second block is not copied yet
  \A t \in TouchesBlock : \A x \in job[t.job].items : store[t.rank][Key(t.job, x)] = NoObj
Never_OtherObjectArrived ==     \* a get has brought the bytes of another key; no forward has written them
  \A k \in Ranks, b \in Blocks : EpochOf(mem[k][b]) <= epoch
Never_OldPutAfterReset == mute \/ \A t \in dma : job[t.job].epoch = epoch
Never_CalmUnderStore == calm => dma = {}
Never_ResetRefused == ~mute
Never_Starved == \A r \in Reqs : ~Starved(r)
Never_WaitsForPins == ~(HasPendingBlockFrees /\ \E r \in Reqs : Starved(r))
Never_SlidOutUnderStore ==      \* a store reads a block that its running request has no use for any more
  \A t \in TouchesBlock : StoreOf(t.job) => LET r == job[t.job].req IN
    rst[r] = "running" /\ rgen[r] = job[t.job].gen => BlockAt(t.job, t.idx) \in Range(tbl[r])
Never_LoadSkips ==              \* a load leaves out blocks that no layer will look at
  \A j \in Live : ~StoreOf(j) => Min(IdxOf(job[j].items)) = full[job[j].req] + 1
Never_Stalled == ~stalled
ForwardDue == \E k \in Ranks : pipe[1].wr # {} /\ fwd[k] = 0
Never_AbortedInStep == ~(ForwardDue /\ pipe[1].jobs # {} /\ rst[pipe[1].req] = "none")
Never_ArrivedInStep == ~(ForwardDue /\ rst[pipe[1].req] = "waiting")
Never_AbortedBeforeLoadTold == \A k \in Ranks, j \in Live : ~StoreOf(j) /\ rk[k][j].st = "none" => rst[job[j].req] # "zombie"
OverEarly == {j \in JobIds : Complete(j) /\ \E s \in InFlight \ {1} : j \in pipe[s].jobs}
Never_StoreReportedEarly == ~\E j \in Completed : led[j].plan > 1 /\ BadOf(j) = {}
Never_LoadReportedEarly == ~\E j \in OverEarly : ~StoreOf(j) /\ BadOf(j) = {}
Never_FailureReportedEarly == ~\E j \in OverEarly : ~StoreOf(j) /\ BadOf(j) # {}
Never_ComputedBesideLateWrite == \A t \in dma : WasAbandoned(t.job) => full[job[t.job].req] < Len(rp[job[t.job].req])
Never_AbandonedBehindHit == \A j \in Live : WasAbandoned(j) => 1 \in IdxOf(job[j].items)
Never_AbandonedOnOneRank == \A j \in Live : WasAbandoned(j) => rst[job[j].req] # "loading"
Never_CopiedWithReport == \A s \in InFlight : pipe[s].rep \cap pipe[s].cop = {}
Never_TakenBack == [][\A r \in Reqs, b \in Blocks : ~TakeBack(r, b)]_vars
Never_RefusedOnRank == \A k \in Ranks : JobsIn(k, "refused") = {}
Never_OtherHitsFailingStep ==   \* a second request computes on a block of a step in flight that will fail
  \A s \in InFlight : pipe[1].fate = "fails" /\ pipe[s].req # pipe[1].req => pipe[s].rd \cap pipe[1].wr = {}
Never_HitOnLostStep == \A s \in InFlight : \A x \in pipe[s].rd : mark[x.block] # Mark("void", 0)
Never_LoadedBeforeForward ==
  ~\E j \in Live : ~StoreOf(j) /\ pipe[1].wr # {} /\ j \in pipe[2].jobs /\ \A k \in Ranks : Done(k, j) /\ fwd[k] = 0
Never_ConfirmedBeforeFence == \A k \in Ranks : \A j \in Queued(k, "store") : FencePassed(k, j)
=============================================================================
