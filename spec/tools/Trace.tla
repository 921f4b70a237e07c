-------------------------------- MODULE Trace --------------------------------
(***************************************************************************)
(* Is a recording of a real engine a behaviour of the model's scheduler    *)
(* side?  TraceData (generated) holds the events of one or more            *)
(* recordings; each event is one step here, built from the operators of    *)
(* MooncakeStoreLedger, with vLLM's choices (block tables, what was        *)
(* computed) and the ranks' reports taken from the recording.  Each        *)
(* event's rules are named; where one is broken, the recording ends, and   *)
(* TLC prints which, and what the model would have allowed.                *)
(*                                                                         *)
(* Left out: timing (when a retry is due, backoff, the stall clock), the   *)
(* ranks' inside, DMA, contents, marks and verdicts.  The conformance      *)
(* tours cover those.  A refused store appears here as a dropped job.      *)
(***************************************************************************)
EXTENDS MooncakeStoreLedger, TraceData, TLC

VARIABLES tr,         \* which recording
          l,          \* its next event
          lastGen,    \* generation numbers only grow
          owes        \* what must come next, in this order: [a |-> action, job, req, what (blocks, hashes)]

traceVars == <<tr, l, lastGen, owes>>
rest == <<status, currentGeneration, fullBlocks, refCount, cachedHash, preempted, makingRoomFor, pipeline, calm, stalled,
          mute, mark, rankVars, store>>

ReqSet == 1..NumReqs
BlockSet == 1..NumBlocks
RankSet == 1..NumRanks
OnePrompt == {[i \in 1..MaxIdx |-> NoHash]}
NoHashes == [i \in Indices |-> NoHash]

Ev == Events[Traces[tr][l]]
NumEvents == Cardinality(DOMAIN Traces[tr])
SeqSet(s) == {s[i] : i \in DOMAIN s}
Last(s) == Cardinality(DOMAIN s)
Padded(s, d) == [i \in Indices |-> IF i \in DOMAIN s THEN s[i] ELSE d]
Position(s, b) == CHOOSE i \in DOMAIN s : s[i] = b
ItemAtPos(i, b, h, n) == [index |-> i, block |-> b, hash |-> h, pos |-> n]   \* reports name positions in the job
OwedFirst == owes = <<>>
LoadsOf(gen) == {j \in JobIds : job[j].kind = "load" /\ job[j].generation = gen}
StillLoading == {r \in Reqs : tracker[r].generation # 0 /\ \E j \in LoadsOf(tracker[r].generation) \cap Live : ~WasAbandoned(j)}

(* A block that a job still reads belongs to others only under the same hash; the target of a load belongs to nobody else.
   Older recordings may have loads within a step (sync): others could share their targets at once.                        *)
PinnedNotFreed(T, P, gen) ==
  \A j \in Live : \A x \in job[j].items : \A i \in Indices : T[i] = x.block =>
    IF job[j].kind = "store" THEN ledger[j].held = {} \/ P[i] = x.hash ELSE job[j].generation = gen \/ (job[j].sync /\ P[i] = x.hash)

-----------------------------------------------------------------------------
(* The rules of each event. *)

BeginRules ==
  [OwedFirst |-> OwedFirst,
   GenerationIsNew |-> Ev.gen > lastGen,
   FailedHitNotOffered |-> Ev.external = 0 \/ ~hitFailed[Ev.req],
   PinnedNotFreed |-> PinnedNotFreed(Padded(Ev.table, 0), Padded(Ev.hashes, NoHash), Ev.gen)]
EndRules ==
  [OwedFirst |-> OwedFirst, GenerationIsCurrent |-> tracker[Ev.req].generation = Ev.gen]

LoadRules ==
  LET t == tracker[Ev.req]
      T == blockTable[Ev.req]
      Filling == SeqSet(Ev.blocks)
      Holds(r, b, h) == \E i \in Indices : blockTable[r][i] = b /\ ~(Ev.sync = 1 /\ prompt[r][i] = h)
  IN
  [OwedFirst |-> OwedFirst,
   GenerationIsCurrent |-> t.generation = Ev.gen,
   JobIdIsNext |-> Ev.job = nextJob,
   LoadWasAccepted |-> t.load = "pending" /\ LoadsOf(Ev.gen) = {},
   TargetsInTable |-> \A k \in DOMAIN Ev.blocks : \E i \in Indices : T[i] = Ev.blocks[k] /\ prompt[Ev.req][i] = Ev.names[k],
   TargetsNotPinned |-> Filling \cap Pinned = {},
   TargetsNotLoading |-> \A j \in Live : job[j].kind = "load" => BlocksOf(job[j].items) \cap Filling = {},
   TargetsNotShared |-> \A r \in Reqs \ {Ev.req} : tracker[r].generation # 0 =>
                          \A k \in DOMAIN Ev.blocks : ~Holds(r, Ev.blocks[k], Ev.names[k])]

StoreRules ==
  LET t == tracker[Ev.req]
      n == Ev.storable
      T == Padded(Ev.table, 0)
      P == Padded(Ev.hashes, NoHash)
      Chosen == SeqSet(Ev.blocks)
      Issued == {i \in 1..n : T[i] \in Chosen}
      Retry == SeqSet(Ev.retry)
  IN
  [OwedFirst |-> OwedFirst,
   GenerationIsCurrent |-> t.generation = Ev.gen,
   RequestIsAdmitted |-> blockTable[Ev.req] # NoTable,
   JobIdIsNext |-> Ev.job \in {0, nextJob},
   StorableNow |-> Ev.job # 0 => Storable(t, n, FALSE) = n,
   BlocksAreDue |-> Issued \subseteq Due(t, n),
   NotStoredTwice |-> Issued \subseteq Want(t, T, P, n, knownStored),
   NamesBelongToBlocks |-> {<<Ev.blocks[i], Ev.names[i]>> : i \in DOMAIN Ev.blocks} = {<<T[i], P[i]>> : i \in Issued},
   WithinBudget |-> Ev.job # 0 => WithinBudget(Chosen),
   PinnedNotFreed |-> PinnedNotFreed(T, P, Ev.gen),
   FrontierGrows |-> t.frontier <= Ev.frontier,
   FrontierWithinStorable |-> Ev.frontier \in {t.frontier} \cup 0..n,
   NothingSkipped |-> \A i \in (t.frontier + 1)..Ev.frontier : i \in Issued \/ T[i] = 0 \/ P[i] \in knownStored \/ i \in Retry,
   RetryHasReason |-> \A i \in Retry : i \in t.retry \/ (i <= n /\ HashInFlight(P[i])),
   RetryNotLost |-> \A i \in t.retry : i \in Issued \/ i \in Retry \/ (i <= n /\ (T[i] = 0 \/ P[i] \in knownStored)),
   IssuedIsNotRetried |-> Retry \cap Issued = {}]

(* What one report changes: j its job, k its rank. *)
Rep(j, k) == ledger[j].reported \cup {k}
Bad(j) == ledger[j].bad \cup SeqSet(Ev.bad) \cup IF Ev.result = "UNAVAILABLE" THEN {NoStore} ELSE {}
Over(j, k) == Rep(j, k) = Ranks
IsCurrent(j) == job[j].generation # 0 /\ tracker[job[j].request].generation = job[j].generation
BadItems(j) == {x \in job[j].items : x.pos \in Bad(j)}
Tried(j) == NoStore \notin Bad(j)
ComesBack(j) ==      \* a failed block is stored again, as long as it has attempts left, or has not been tried
  IF ~IsCurrent(j) \/ job[j].kind = "load" THEN {}
  ELSE {i \in IndicesOf(BadItems(j)) : ~Tried(j) \/ tracker[job[j].request].attempts[i] < MaxAttempts}
CopiedRules ==
  [OwedFirst |-> OwedFirst,
   JobIsLive |-> Ev.job \in Live,
   RankIsKnown |-> Ev.rank + 1 \in Ranks,
   OnlyStoresAreCopied |-> Ev.job \in Live => job[Ev.job].kind = "store"]
AbandonedRules ==
  [OwedFirst |-> OwedFirst,
   JobIsLive |-> Ev.job \in Live,
   RankIsKnown |-> Ev.rank + 1 \in Ranks,
   LoadAbandonedOnce |-> Ev.job \in Live => job[Ev.job].kind = "load" /\ ~WasAbandoned(Ev.job)]
ReportRules ==
  LET j == Ev.job
      k == Ev.rank + 1
      open == j \in Live
      over == open /\ k \in Ranks /\ Over(j, k)
      before == IF open THEN tracker[job[j].request].retry ELSE {}
  IN
  [OwedFirst |-> OwedFirst,
   JobIsLive |-> open,
   RankIsKnown |-> k \in Ranks,
   FirstReportOfThisRank |-> open => k \notin ledger[j].reported,
   GoodIffDone |-> (Ev.result = "DONE") = (Ev.bad = <<>>),
   BadIsInJob |-> open => \A p \in SeqSet(Ev.bad) : \E x \in job[j].items : x.pos = p,
   OldGenerationHarmless |-> (over /\ ~IsCurrent(j)) => SeqSet(Ev.retry) = before,
   FailedComeBack |-> (over /\ IsCurrent(j)) => SeqSet(Ev.retry) = before \cup ComesBack(j)]

IsOwed(a) == owes # <<>> /\ owes[1].a = a
ReleaseRules ==
  [OwedByThisJob |-> IsOwed("Release") /\ owes[1].job = Ev.job,
   TheBlocksPinned |-> IsOwed("Release") => SeqSet(Ev.blocks) = owes[1].what]
ForgetRules ==      \* a lookup may miss at any time; a failed load owes it
  [OwedFirst |-> owes = <<>> \/ IsOwed("Forget"),
   TheHashesLost |-> IsOwed("Forget") => SeqSet(Ev.names) = owes[1].what]
ResetRules ==
  [OwedFirst |-> OwedFirst,
   OpenLoadsStay |-> SeqSet(Ev.loading) = StillLoading]

Rules == CASE Ev.action = "BeginGeneration" -> BeginRules
           [] Ev.action = "EndGeneration" -> EndRules
           [] Ev.action = "EndRequest" -> [OwedFirst |-> OwedFirst, NoGeneration |-> tracker[Ev.req].generation = 0]
           [] Ev.action = "EmitLoad" -> LoadRules
           [] Ev.action = "EmitStore" -> StoreRules
           [] Ev.action = "ApplyCopied" -> CopiedRules
           [] Ev.action = "ApplyAbandoned" -> AbandonedRules
           [] Ev.action = "ApplyReport" -> ReportRules
           [] Ev.action = "Release" -> ReleaseRules
           [] Ev.action = "Forget" -> ForgetRules
           [] Ev.action = "EvictTainted" -> [OwedFirst |-> OwedFirst]        \* in older recordings
           [] Ev.action = "Reset" -> ResetRules
           [] OTHER -> [KnownEvent |-> FALSE]

-----------------------------------------------------------------------------
(* The effects. *)

Jobs == <<nextJob, job, ledger>>
Gone(r) == blockTable' = [blockTable EXCEPT ![r] = NoTable] /\ prompt' = [prompt EXCEPT ![r] = NoHashes]

Begin == /\ lastGen' = Ev.gen
         /\ tracker' = [tracker EXCEPT ![Ev.req] = BeginGeneration(Ev.gen, IF Ev.external = 0 THEN "none" ELSE "pending")]
         /\ blockTable' = [blockTable EXCEPT ![Ev.req] = Padded(Ev.table, 0)]
         /\ prompt' = [prompt EXCEPT ![Ev.req] = Padded(Ev.hashes, NoHash)]
         /\ UNCHANGED <<Jobs, knownStored, epoch, hitFailed, owes>>
End == /\ tracker' = [tracker EXCEPT ![Ev.req] = NoTracker]
       /\ hitFailed' = [hitFailed EXCEPT ![Ev.req] = @ /\ Ev.why # "finished"]
       /\ Gone(Ev.req)
       /\ UNCHANGED <<Jobs, knownStored, epoch, lastGen, owes>>
EndRequest == /\ hitFailed' = [hitFailed EXCEPT ![Ev.req] = FALSE]
              /\ UNCHANGED <<Jobs, tracker, blockTable, prompt, knownStored, epoch, lastGen, owes>>

Issue(J) == /\ nextJob' = nextJob + 1
            /\ job' = [job EXCEPT ![nextJob] = J]
            /\ ledger' = [ledger EXCEPT ![nextJob] = [NoEntry EXCEPT !.state = "live", !.held = Pins(J)]]
Load == LET Items == {ItemAtPos(Position(blockTable[Ev.req], Ev.blocks[k]), Ev.blocks[k], Ev.names[k], k) : k \in DOMAIN Ev.blocks}
        IN /\ Issue(EmitLoad(Ev.req, tracker[Ev.req], Items) @@ [sync |-> Ev.sync = 1])
           /\ UNCHANGED <<tracker, blockTable, prompt, knownStored, epoch, hitFailed, lastGen, owes>>
Store == LET T == Padded(Ev.table, 0)
             P == Padded(Ev.hashes, NoHash)
             Items == {ItemAtPos(i, T[i], P[i], Position(Ev.blocks, T[i])) : i \in {i \in 1..Ev.storable : T[i] \in SeqSet(Ev.blocks)}}
         IN /\ IF Ev.job = 0 THEN UNCHANGED Jobs
               ELSE Issue([kind |-> "store", request |-> Ev.req, generation |-> Ev.gen, epoch |-> epoch, items |-> Items])
            /\ tracker' = [tracker EXCEPT ![Ev.req].frontier = Ev.frontier, ![Ev.req].retry = SeqSet(Ev.retry)]
            /\ blockTable' = [blockTable EXCEPT ![Ev.req] = T] /\ prompt' = [prompt EXCEPT ![Ev.req] = P]
            /\ UNCHANGED <<knownStored, epoch, hitFailed, lastGen, owes>>

Freed(j, R) == ledger[j].held # {} /\ Ranks \subseteq R     \* R: ranks that do not read the job's blocks any more
OwedRelease(j, R) == IF Freed(j, R) THEN <<[a |-> "Release", job |-> j, request |-> 0, what |-> ledger[j].held]>> ELSE <<>>
Owed(j) ==
  IF job[j].kind = "store" \/ WasAbandoned(j) THEN OwedRelease(j, Ranks)
  ELSE IF Bad(j) = {} THEN <<>>
  ELSE <<[a |-> "Forget", job |-> j, request |-> 0, what |-> {x.hash : x \in BadItems(j)}]>>
After(j, r) ==       \* the tracker of r when job j is over
  IF ~IsCurrent(j) \/ r # job[j].request THEN tracker[r]
  ELSE IF job[j].kind = "store"
  THEN [tracker[r] EXCEPT !.retry = @ \cup ComesBack(j), !.attempts = [i \in Indices |-> @[i] + Bit(Tried(j) /\ i \in ComesBack(j))]]
  ELSE IF tracker[r].load = "tainted" THEN tracker[r] ELSE LoadFinished(tracker[r], Bad(j) = {})
Restarts(j, k) ==    \* nothing of a load arrived, nothing stood before it: core frees the table (Restart)
  /\ Over(j, k) /\ IsCurrent(j) /\ job[j].kind = "load"
  /\ 1 \in IndicesOf(BadItems(j))
Apply ==
  LET j == Ev.job
      k == Ev.rank + 1
      over == Over(j, k)
      through == Rep(j, k) \cup IF WasAbandoned(j) THEN {} ELSE ledger[j].copiedOrAbandoned
  IN
  /\ ledger' = [ledger EXCEPT ![j] = IF over THEN [NoEntry EXCEPT !.state = "done"]
                                     ELSE [@ EXCEPT !.reported = Rep(j, k), !.reportCount = @ + 1, !.bad = Bad(j),
                                                    !.held = IF Freed(j, through) THEN {} ELSE @]]
  /\ tracker' = IF over THEN [r \in Reqs |-> After(j, r)] ELSE tracker
  /\ knownStored' = IF over /\ job[j].epoch = epoch THEN knownStored \cup {x.hash : x \in job[j].items \ BadItems(j)} ELSE knownStored
  /\ hitFailed' = IF over /\ job[j].kind = "load" /\ Bad(j) # {} /\ IsCurrent(j) THEN [hitFailed EXCEPT ![job[j].request] = TRUE] ELSE hitFailed
  /\ owes' = IF over THEN Owed(j) ELSE OwedRelease(j, through)
  /\ IF Restarts(j, k) THEN Gone(job[j].request) ELSE UNCHANGED <<blockTable, prompt>>
  /\ UNCHANGED <<nextJob, job, epoch, lastGen>>

Copied ==
  LET j == Ev.job
      C == ledger[j].copiedOrAbandoned \cup {Ev.rank + 1}
  IN
  /\ ledger' = [ledger EXCEPT ![j].copiedOrAbandoned = C, ![j].held = IF Freed(j, ledger[j].reported \cup C) THEN {} ELSE @]
  /\ owes' = OwedRelease(j, ledger[j].reported \cup C)
  /\ UNCHANGED <<nextJob, job, tracker, blockTable, prompt, knownStored, epoch, hitFailed, lastGen>>

Abandoned ==         \* the request loses its table; PinnedNotFreed keeps the targets out of every later table
  LET j == Ev.job
      r == job[j].request
  IN
  /\ ledger' = [ledger EXCEPT ![j].copiedOrAbandoned = {Ev.rank + 1}, ![j].held = BlocksOf(job[j].items)]
  /\ owes' = <<[a |-> "Forget", job |-> j, request |-> 0, what |-> {x.hash : x \in job[j].items}]>>
  /\ IF IsCurrent(j) THEN tracker' = [tracker EXCEPT ![r].load = "tainted"] /\ hitFailed' = [hitFailed EXCEPT ![r] = TRUE] /\ Gone(r)
     ELSE UNCHANGED <<tracker, hitFailed, blockTable, prompt>>
  /\ UNCHANGED <<nextJob, job, knownStored, epoch, lastGen>>

Paid == owes' = [i \in 1..(Last(owes) - 1) |-> owes[i + 1]]
Release == Paid /\ UNCHANGED <<Jobs, tracker, blockTable, prompt, knownStored, epoch, hitFailed, lastGen>>
Forget == /\ knownStored' = knownStored \ SeqSet(Ev.names)
          /\ IF owes = <<>> THEN UNCHANGED owes ELSE Paid
          /\ UNCHANGED <<Jobs, tracker, blockTable, prompt, epoch, hitFailed, lastGen>>
Reset == /\ epoch' = epoch + 1 /\ knownStored' = {}
         /\ tracker' = [r \in Reqs |-> IF r \in StillLoading THEN [tracker[r] EXCEPT !.load = "tainted"] ELSE NoTracker]
         /\ blockTable' = [r \in Reqs |-> IF r \in StillLoading THEN blockTable[r] ELSE NoTable]
         /\ prompt' = [r \in Reqs |-> IF r \in StillLoading THEN prompt[r] ELSE NoHashes]
         /\ UNCHANGED <<Jobs, hitFailed, owes, lastGen>>

Step == CASE Ev.action = "BeginGeneration" -> Begin
          [] Ev.action = "EndGeneration" -> End
          [] Ev.action = "EndRequest" -> EndRequest
          [] Ev.action = "EmitLoad" -> Load
          [] Ev.action = "EmitStore" -> Store
          [] Ev.action = "ApplyCopied" -> Copied
          [] Ev.action = "ApplyAbandoned" -> Abandoned
          [] Ev.action = "ApplyReport" -> Apply
          [] Ev.action \in {"Release", "EvictTainted"} -> Release
          [] Ev.action = "Forget" -> Forget
          [] Ev.action = "Reset" -> Reset

-----------------------------------------------------------------------------
(* What the model would have allowed where a recording is rejected, for the runner to tell. *)
HasReq == "req" \in DOMAIN Ev
Allowed ==
  [owes |-> owes,
   reports |-> {<<j, k>> \in Live \X Ranks : k \notin ledger[j].reported},
   nextJob |-> nextJob,
   lastGen |-> lastGen,
   room |-> MaxPinned - Cardinality(Pinned),
   pinned |-> Pinned,
   tracker |-> IF HasReq THEN tracker[Ev.req] ELSE NoTracker,
   nohit |-> HasReq /\ hitFailed[Ev.req],
   due |-> IF Ev.action # "EmitStore" THEN {}
           ELSE Want(tracker[Ev.req], Padded(Ev.table, 0), Padded(Ev.hashes, NoHash), Storable(tracker[Ev.req], Ev.storable, FALSE), knownStored)]

TInit == Init /\ tr \in DOMAIN Traces /\ l = 1 /\ lastGen = 0 /\ owes = <<>>
TNext ==
  /\ l <= NumEvents
  /\ LET verdict == Rules
         broken == {g \in DOMAIN verdict : ~verdict[g]}
     IN IF broken = {} THEN Step
        ELSE PrintT(ToString(<<"REJECTED", tr, l, broken, Allowed>>)) /\ FALSE
  /\ l' = l + 1 /\ tr' = tr
  /\ l = NumEvents => PrintT(ToString(<<"ACCEPTED", tr, Live>>))
  /\ UNCHANGED rest
TSpec == TInit /\ [][TNext]_<<vars, traceVars>>
=============================================================================
