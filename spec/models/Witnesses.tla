------------------------------ MODULE Witnesses ------------------------------
(* Witness_P is true in a state in which the property P of MooncakeStore has something to say.  A model that lists P must
   reach such a state, unless a mutant breaks P within its bounds.  `./dev spec` checks that for each model that it runs. *)
EXTENDS MooncakeStore

Computed(r) == {i \in 1..fullBlocks[r] : blockTable[r][i] # 0}
StoreEnds(j) == StepOver /\ Complete(j) /\ job[j].kind = "store"

(* Blocks and bytes. *)
Witness_PinnedNotFreed == TouchesBlock # {}
Witness_DmaHasJob == TouchesBlock # {}
Witness_NotOverwritten == TouchesBlock # {}
Witness_NoPoison == \E transfer \in dma : job[transfer.job].kind = "store"       \* ForeignPut is always right
Witness_NoWrongBytesUsed == ~mute /\ \E r \in Reqs : \E i \in Computed(r) : ~Unsettled(blockTable[r][i])
Witness_NoWrongTokensUsed == Witness_NoWrongBytesUsed
Witness_ConfirmedIsRight == ~mute /\ \E b \in Blocks : mark[b] = Confirmed /\ HashesOf(b) # {}
Witness_RefsExact == \E b \in Blocks : refCount[b] > 0

(* Jobs and reports. *)
Witness_ReportedOnce == \E j \in JobIds : ledger[j].state = "done"
Witness_NoReportRefused == \E s \in InFlight : pipeline[s].reported # {}
Witness_JobsDelivered == Live # {}
Witness_TrackerCurrent == \E r \in Reqs : tracker[r].generation # 0

(* Saves. *)
Witness_NoSaveRefused == \E j \in JobIds : ledger[j].verdict # "none"
Witness_KnownIsStored == knownStored # {}
Witness_BudgetKept == Cardinality(Pinned \cup UNION {{blockTable[r][i] : i \in Computed(r)} : r \in Reqs}) > MaxPinned
Witness_NeverWaitsInVain == HasPendingBlockFrees
Witness_RetryIssued == \E r \in Reqs : tracker[r].retry # {}
Witness_Accounted == \E r \in Reqs : status[r] = "running" /\ StepsOf(r) = {} /\ tracker[r].frontier > 0
Witness_OldGenerationHarmless ==       \* a store of an earlier generation has failed, and could be tried again
  \E j \in JobIds : /\ StoreEnds(j) /\ BadOf(j) # {} /\ MaxAttempts > 0
                    /\ tracker[job[j].request].generation \notin {0, job[j].generation}
Witness_OutageForgiven == \E j \in JobIds : StoreEnds(j) /\ Current(j, tracker[job[j].request]) /\ NoStore \in BadOf(j)

(* Hits and loads. *)
Witness_LoadHasJob == \E r \in Reqs : status[r] \in {"loading", "zombie"}
Witness_HitIsStored == Loads /\ \E r \in Reqs : status[r] = "waiting" /\ ExternalHit(r, prompt[r], LocalHit(prompt[r])) > 0
Witness_HitIsWhole == \E r \in Reqs : status[r] = "running" /\ fullBlocks[r] > 1
Witness_FailedHitNotOffered == \E r \in Reqs : hitFailed[r]
Witness_FailedHitEnds == \E r \in Reqs : hitFailed[r]
Witness_MissForgets ==                 \* a hash is believed to be stored, and a lookup or a load finds it missing
  \/ \E r \in Reqs : /\ Loads /\ status[r] = "waiting" /\ MayLoad(r)
                     /\ LET l == LocalHit(prompt[r]) IN knownStored \cap (Missed(prompt[r], l) \cup Lost(prompt[r], l)) # {}
  \/ \E j \in Completed : LostBy(j) # {}

(* Core. *)
Witness_OwedNeeds == makingRoomFor # 0
Witness_ResetForgets == epoch > 0
Witness_ResetEndsMute == mute /\ epoch < MaxEpoch

(* Liveness. *)
Witness_PinsReleased == Pinned # {}
Witness_BlocksComeBack == Witness_RefsExact
Witness_RequestsFinish == \E r \in Reqs : status[r] # "none"
Witness_EngineIdles == InFlight # {}
=============================================================================
