------------------------------- MODULE MCRank -------------------------------
(* RankTransfers with small constants, and the mapping that makes each step a step of MooncakeStoreInd. *)
EXTENDS RankTransfers, FiniteSets

CONSTANTS BlocksPerJob, Kinds    \* Kinds: the store calls that occur
Planned(j) == {b \in Blocks : (b - 1) \div BlocksPerJob = j - 1}
AnyBytes == Blocks \cup {Cleared, Junk}

(* TLC names a step by its action only where the quantifiers range over constants. *)
EndsCopy == \E c \in copies, x \in AnyBytes, accepted \in BOOLEAN : EndCopy(c, x, accepted)
Clears == \E c \in copies : Clear(c)
Returns == \E c \in calls, x \in AnyBytes : Return(c, x)
TimesOut == \E c \in calls : TimeOut(c)
MovesLate == \E c \in late, x \in AnyBytes : MoveLate(c, x)
Resizes == "daemon" \in Kinds /\ (Drain \/ Resize \/ Serve)

Next ==
  \/ \E j \in Jobs : Submit(j, Planned(j)) \/ Start(j) \/ Drop(j) \/ GiveUp(j) \/ Collect(j)
  \/ \E j \in Jobs, good \in SUBSET Blocks : Finish(j, good)
  \/ \E b \in Blocks : Reuse(b)
  \/ \E t \in Threads, B \in SUBSET Blocks : TakePiece(t, B)
  \/ \E t \in Threads : EndPiece(t) \/ EnterGuard(t) \/ LeaveGuard(t)
  \/ \E t \in Threads, b \in Blocks, from \in Slots \cup {SharedMemory} : BeginCopy(t, b, from)
  \/ \E t \in Threads, s \in Slots :
       \/ \E b \in Blocks : TakeSlot(t, s, b)
       \/ \E x \in AnyBytes : ReadShared(t, s, x)
       \/ Check(t, s) \/ Gather(t, s) \/ HandOver(t, s)
       \/ \E kind \in Kinds : Call(t, s, kind)
  \/ \E s \in Slots : Release(s) \/ Quarantine(s) \/ EndQuarantine(s)
  \/ EndsCopy \/ Clears \/ Returns \/ TimesOut \/ MovesLate \/ Resizes
Spec == Init /\ [][Next]_vars

(* The states in which each property has something to say, as in Witnesses.tla. *)
Witness_WritesOnlyHeldBlocks == copies # {}
Witness_ProvenIsRight == proven # {}
Witness_NoJunkReported == \E j \in Loads : life[j] = "ended"
Witness_UsedSlotHeld == Transfers # {}
Witness_CheckedIsRight == \E s \in Slots : slot[s].checked
Witness_NoPoison == \E c \in Transfers : c.kind # "get"
Witness_NoCallUnderGuard == guards # {}
Witness_NoResizeUnderPut == daemon = "resizing"

-----------------------------------------------------------------------------
(* The rank is rank 0.  Job j belongs to request j, and request 0 gets the blocks that are reused.
   The threads get a store only after its verdict.  So a new store is scheduled and held already, and Submit is its verdict. *)
HeldStores == {j \in Stores : life[j] = "new"}
Promised == UNION {Planned(j) : j \in HeldStores}
InUse(j) == IF j \in HeldStores THEN Planned(j) ELSE IF life[j] = "collected" THEN {} ELSE blocks[j]
Objects(B) == {<<b, b>> : b \in B}
Stored == UNION {blocks[j] : j \in Stores}
Reused == {b \in Stored : mem[b] = Junk}
Loaded == UNION {blocks[j] \cap proven : j \in {j \in Loads : life[j] = "collected"}}
Marked == Promised \cup (Stored \ Reused) \cup Loaded
Own == [r \in Jobs \cup {0} |-> IF r = 0 THEN Reused ELSE InUse(r)]
Over(j) == life[j] \in {"ended", "collected"}

Ind == INSTANCE MooncakeStoreInd WITH
  Reqs <- Jobs \cup {0}, JobIds <- Jobs, Ranks <- {0}, Bytes <- AnyBytes,
  own <- Own,
  ref <- [b \in Blocks |-> Cardinality({r \in DOMAIN Own : b \in Own[r]})
                           + Cardinality({j \in Stores : b \in InUse(j)})],
  full <- Objects(Marked),
  marked <- Marked, waits <- [b \in Blocks |-> IF b \in Promised THEN {1} ELSE {}], held <- HeldStores,
  Steps <- {1}, lost <- {},
  reads <- [j \in Jobs |-> IF j \in Stores THEN Objects(InUse(j)) ELSE {}],
  fills <- [j \in Jobs |-> IF j \in Loads THEN Objects(InUse(j)) ELSE {}],
  bad <- [j \in Jobs |-> IF j \in Loads /\ Over(j) THEN blocks[j] \ proven ELSE {}],
  life <- [k \in {0} |-> [j \in Jobs |->
            CASE life[j] = "running" -> "running" [] life[j] = "ended" -> "ready"
              [] life[j] = "collected" -> "told" [] OTHER -> "queued"]],
  get <- UNION {{<<0, j, b, b>> : b \in blocks[j] \ proven} : j \in {j \in Loads : life[j] = "running"}},
  send <- {<<0, s, slot[s].block>> : s \in {s \in Slots : slot[s].checked}},
  fetch <- {<<0, c.slot, c.block>> : c \in {c \in Transfers : c.kind = "get"}}
           \cup {<<0, s, slot[s].block>> :
                   s \in {s \in Slots : slot[s].use # "free" /\ ~slot[s].checked /\ IsLoaded(s)}},
  mem <- [k \in {0} |-> [b \in Blocks |-> IF b \in Promised THEN b ELSE mem[b]]],
  slot <- [k \in {0} |-> [s \in Slots |-> IF slot[s].checked THEN slot[s].bytes ELSE Junk]],
  poison <- {<<0, b>> : b \in poison},
  put <- {}, reserved <- {},                              \* no direct transfers
  due <- [k \in {0} |-> {}], busy <- [k \in {0} |-> {}]   \* no forward is in flight

(* The induction may begin in any state that meets its invariant. *)
RefinesInd == Ind!IndInv /\ [][Ind!INext]_Ind!ivars
=============================================================================
