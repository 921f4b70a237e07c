------------------------------- MODULE Export -------------------------------
(* Slices of the model small enough to walk every edge of.  slices.toml says what each leaves out. *)
EXTENDS MC

(* What happens around the first job is the slice; before it the scene is set, after it nobody new comes. *)
ArriveFirst(r, p) == nextJob = 1 /\ r = Min({x \in Reqs : status[x] = "none"}) /\ CoreIdle
ArriveInOrder(r, p) == nextJob = r /\ p = IF r = 1 THEN <<"a">> ELSE <<"c">>      \* two ids, each with a prompt of its own
PollInTurn(k, s) == \A q \in Ranks : forwarded[q] >= s /\ (q < k => polled[q] >= s)           \* after all forwards, rank by rank
Begun(k, j) == rankJob[k][j].state \notin {"none", "held", "queued"}
SecondRankLags ==                       \* rank 2 follows rank 1, and each rank sends one job after the other
  /\ accepted[2] <= forwarded[1]
  /\ Begun(2, 1) => Done(1, 1) \/ 1 \in ledger[1].copiedOrAbandoned
  /\ nextJob > 2 => rankJob[1][1].state = "gone"
  /\ Begun(2, 2) => Done(2, 1) /\ rankJob[1][2].state = "gone"
RanksTakeTurns ==                       \* rank 2 follows rank 1 through each step and each job; a rank runs one job at a time
  /\ accepted[2] <= polled[1]
  /\ \A k \in Ranks : polled[k] <= accepted[k]
  /\ \A j \in JobIds : Begun(2, j) => Done(1, j)
  /\ \A k \in Ranks : Begun(k, 2) => Done(k, 1)
AdmitsOnceStored(r) ==
  /\ Room /\ makingRoomFor = 0 /\ status[r] = "waiting" /\ \A h \in Hittable : InStore(h)
AbortLoading(r) ==
  /\ CoreIdle /\ status[r] = "loading" /\ Gone(r, "zombie") /\ UNCHANGED <<currentGeneration, fullBlocks, blockTable, refCount>>
=============================================================================
