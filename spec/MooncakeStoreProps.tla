------------------------- MODULE MooncakeStoreProps -------------------------
(***************************************************************************)
(* What must hold.  Safety first (a bad thing never happens), then sanity  *)
(* (the model's own bookkeeping), then liveness (a good thing happens).    *)
(***************************************************************************)
EXTENDS MooncakeStoreLedger

-----------------------------------------------------------------------------
(* SAFETY.  The first property, PinnedNotFreed, is in MooncakeStore.tla. *)

(* No forward that a rank has still to run writes into a block while a transfer of that rank uses it. *)
NotOverwritten ==
  \A transfer \in TouchesBlock, s \in InFlight :
    s > forwarded[transfer.rank] => \A write \in pipeline[s].writes : write.block # ItemOf(transfer).block

(* No rank puts wrong bytes: whatever is put under a key is what a correct computation gives for that hash with the
   weights of the key's epoch.  So wrong bytes never get a valid checksum.                                         *)
NoPoison == \A s \in Shards, x \in Keys : store[s][x] \in {NoObj, x}

(* No request goes on with bytes that did not arrive: every block that counts as computed holds its right bytes on
   every rank, except where a step in flight is still to write it or a load has not been reported yet.  After a refused
   reset, or a load of another connector, core itself may go on with wrong bytes, until a reset succeeds.          *)
Unsettled(b) == \/ \E s \in InFlight : \E x \in pipeline[s].writes : x.block = b
                \/ \E j \in Live : job[j].kind = "load" /\ ~WasAbandoned(j) /\ b \in BlocksOf(job[j].items)
NoWrongBytesUsed ==
  mute \/ \A r \in Reqs : \A i \in {i \in 1..fullBlocks[r] : blockTable[r][i] # 0} :
            Unsettled(blockTable[r][i]) \/ \A k \in Ranks : memory[k][blockTable[r][i]] = Right(prompt[r][i])

(* A confirmed block holds the bytes of the hash that core knows it by, whatever promise core has broken. *)
ConfirmedIsRight ==
  mute \/ \A b \in Blocks : mark[b] = Confirmed => \A h \in HashesOf(b), k \in Ranks : memory[k][b] = Right(h)

(* The marks cost no save while core keeps its promises. *)
NoSaveRefused == \A j \in JobIds : ledger[j].verdict # "refused"

(* Whatever a running request's layers will look at is in its table: of no group a part is missing behind a hit. *)
HitIsWhole ==
  \A r \in Reqs : status[r] = "running" =>
    \A i \in 1..fullBlocks[r] : Seen(prompt[r], i, fullBlocks[r]) => blockTable[r][i] # 0

(* References are exact: a block has one reference per request that owns it, one per store job that reads it, and one
   per abandoned load that may write it.  Too few: it is given away too early.  Too many: it is lost for ever.     *)
RefsExact ==
  \A b \in Blocks : refCount[b] = Cardinality({r \in Reqs : b \in Range(blockTable[r])})
                                  + Cardinality({j \in JobIds : \E x \in job[j].items : /\ x.block = b
                                                                                        /\ job[j].kind = "store"
                                                                                        /\ ReadBySome(j)})
                                  + Cardinality({j \in Live : WasAbandoned(j) /\ b \in BlocksOf(job[j].items)})

(* Each rank's report of a job is counted exactly once, and a job counts as over only when every rank has reported. *)
ReportedOnce ==
  \A j \in JobIds : /\ ledger[j].reportCount = Cardinality(ledger[j].reported)
                    /\ j \in Live => ledger[j].reported = {k \in Ranks : rankJob[k][j].state = "gone"}
                    /\ ledger[j].state = "done" => \A k \in Ranks : rankJob[k][j].state = "gone"

(* No rank hands the same report in twice, and none comes for a job that is over: nothing is refused as a protocol error.
   (Not where the aggregator may replay a report: there it is refused, and ReportedOnce shows that this does no harm.)   *)
NoReportRefused ==
  \A s \in InFlight : \A x \in pipeline[s].reported :
    /\ x.job \in Live /\ x.rank \notin ledger[x.job].reported
    /\ \A z \in InFlight \ {s} : x \notin pipeline[z].reported

(* The budget of pinned blocks is kept, so that saving can never take the whole pool. *)
BudgetKept == Cardinality(Pinned) <= MaxPinned

(* Core is never told to wait for nothing: when has_pending_block_frees is true, reports still come in, and some block is
   held by pins alone, so that a report to come gives it back.  A quarantine is too long to wait for.                  *)
NeverWaitsInVain ==
  HasPendingBlockFrees => ~stalled /\ \E b \in Blocks \ Reserved : refCount[b] > 0 /\ \A r \in Reqs : b \notin Range(blockTable[r])

(* While any block has a reference, core has a reason to step.  Only steps bring the reports that release pins. *)
KeepsStepping == FreeBlocks # Blocks => HasPendingPushWork \/ \E r \in Reqs : status[r] # "none"

(* A report of an older generation changes nothing for the generation that follows it: retries grow only by a job
   that this very generation has issued.                                                                         *)
OldGenerationHarmless ==
  [][\A r \in Reqs : (/\ tracker[r].generation # 0
                      /\ tracker'[r].generation = tracker[r].generation
                      /\ tracker'[r].attempts # tracker[r].attempts)
                     => \E j \in Live : job[j].generation = tracker[r].generation /\ ledger'[j].state = "done"]_vars

(* A hit is offered only on objects made with the weights in use.  Here each reset brings new weights and a new epoch.  An engine
   that reads its weights keeps its hits across a reset if the weights are the same (models/Epochs.tla).              *)
ResetForgets == \A s \in Shards, h \in Hashes : store[s][KeyOf(h, epoch)] \in {NoObj, Right(h)}

(* A reset that finds no block in use succeeds, and the engine stores again. *)
ResetEndsMute == [][epoch' # epoch /\ FreeBlocks = Blocks => ~mute']_vars

(* A hit is offered only if the store has every block that the hit needs, for every rank. *)
HitIsStored ==
  \A r \in Reqs : status[r] = "waiting" =>
    LET l == LocalHit(prompt[r]) IN
    \A i \in Targets(prompt[r], l, l + ExternalHit(r, prompt[r], l)), k \in Ranks : There(k, KeyOf(prompt[r][i], epoch)) # {}

(* A request whose load failed is not offered a hit again. *)
FailedHitNotOffered ==
  [][\A r \in Reqs : hitFailed[r] /\ hitFailed'[r] => tracker'[r].load # "pending" \/ tracker[r].load = "pending"]_vars

(* What a lookup has found missing, or a load, is not believed to be stored any more: else nobody would store it again.
   That includes blocks that core has itself, and so does not need from the store.                                     *)
MissForgets ==
  [][/\ \A r \in Reqs : status[r] = "waiting" /\ status'[r] \in {"running", "loading"} /\ Loads /\ MayLoad(r)
                        => knownStored' \cap (Missed(prompt[r], LocalHit(prompt[r])) \cup Lost(prompt[r], LocalHit(prompt[r]))) = {}
     /\ \A j \in Live : ledger'[j].state = "done" => knownStored' \cap LostBy(j) = {}]_vars

(* No full block is forgotten: it is yet to be looked at, or to be tried again, or believed to be stored, or on its way, or
   it has failed too often.  (Only where there are no loads: a lookup that misses takes back what was believed.)         *)
Accounted ==
  \A r \in Reqs : status[r] = "running" /\ tracker[r].generation # 0 /\ StepsOf(r) = {} =>
    \A i \in 1..fullBlocks[r] : \/ blockTable[r][i] = 0 \/ i > tracker[r].frontier
                                \/ i \in tracker[r].retry \/ tracker[r].attempts[i] >= MaxAttempts
                                \/ prompt[r][i] \in knownStored \/ HashInFlight(prompt[r][i])

(* An outage costs time, not blocks: what a rank has not stored because the store was away is tried again, however often. *)
OutageForgiven ==
  [][\A r \in Reqs, j \in Live : ledger'[j].state = "done" /\ Current(j, tracker[r]) /\ NoStore \in BadOf(j)
                                 => BadOf(j) \ {NoStore} \subseteq tracker'[r].retry]_vars

(* The memory that a hit failed ends with the request: the next one under its id is offered hits again. *)
FailedHitEnds == \A r \in Reqs : hitFailed[r] => status[r] \notin {"none", "zombie"}

-----------------------------------------------------------------------------
(* SANITY *)

(* An admitted request has the tracker of its own generation: none is lost, none is left over from before.  One that is not
   admitted has none, except until the next schedule tells of its preemption, or until it is admitted again after a load
   of which nothing arrived.  A refused reset ends generations under requests that run on.                           *)
TrackerCurrent ==
  \A r \in Reqs : IF status[r] \in {"running", "loading"}
                  THEN /\ currentGeneration[r] # 0
                       /\ tracker[r].generation = currentGeneration[r] \/ (mute /\ tracker[r].generation = 0)
                  ELSE tracker[r].generation # 0 => status[r] = "waiting" /\ (r \in preempted \/ hitFailed[r])

(* A request that waits for a load has a load job that somebody will report. *)
LoadHasJob ==
  \A r \in Reqs : status[r] \in {"loading", "zombie"} =>
    Cardinality({j \in Live : /\ job[j].kind = "load" /\ job[j].request = r
                              /\ WasAbandoned(j) => job[j].generation = currentGeneration[r]}) = 1

(* What is to be retried was issued, or at least looked at, before. *)
RetryIssued == \A r \in Reqs : tracker[r].retry \subseteq 1..tracker[r].frontier

(* What is believed to be stored by every rank is: the way a failed or retried store ends is never taken for success.
   (Only where nothing is evicted: an object that has gone is believed in until a lookup misses it or a load of it fails.) *)
KnownIsStored == \A h \in knownStored : InStore(h)

(* A job that some rank has not heard of is in a step on its way there, a report that a rank has handed in is in the output
   of one: nothing is lost between scheduler and ranks.                                                              *)
JobsDelivered ==
  \A j \in Live, k \in Ranks :
    /\ rankJob[k][j].state = "none" => \E s \in InFlight : s > accepted[k] /\ j \in pipeline[s].jobs
    /\ rankJob[k][j].state = "sent" => \E s \in InFlight : s <= polled[k] /\ Word(k, j) \in pipeline[s].reported

(* Whom core preempts others for is running and still wants a block that it does not have. *)
OwedNeeds == makingRoomFor # 0 => /\ status[makingRoomFor] = "running" /\ fullBlocks[makingRoomFor] < Len(prompt[makingRoomFor])
                                  /\ blockTable[makingRoomFor][fullBlocks[makingRoomFor] + 1] = 0

(* Only jobs that are running or in quarantine move bytes. *)
DmaHasJob == \A t \in TouchesBlock : rankJob[t.rank][t.job].state \in {"running", "quarantined"}

-----------------------------------------------------------------------------
(* LIVENESS, under the fairness of MC.tla and after the environment has become calm *)

PinsReleased == []<>(Pinned = {})                                  \* every pin is given back
BlocksComeBack == []<>(\A b \in Blocks : refCount[b] = 0)          \* every block comes back when nothing runs
RequestsFinish == []<>(\A r \in Reqs : status[r] = "none")         \* every request ends
EngineIdles == <>[](InFlight = {})          \* the engine goes idle and stays so
=============================================================================
