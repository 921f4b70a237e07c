------------------------------- MODULE Export -------------------------------
(* Slices of the model small enough to walk every edge of.  Each slice-*.cfg says what it leaves out. *)
EXTENDS MC
OneShort == {<<"a">>}                  \* one block, nothing to hit

(* What happens around the first job is the slice; before it the scene is set, after it nobody new comes. *)
ArriveFirst(r, p) ==
  /\ rst[r] = "none" /\ nextJob = 1 /\ r = Min({x \in Reqs : rst[x] = "none"}) /\ CoreIdle
  /\ rst' = [rst EXCEPT ![r] = "waiting"] /\ rp' = [rp EXCEPT ![r] = p]
  /\ UNCHANGED <<rgen, full, tbl, ref, cached, preempted, owed, pipe, calm, epoch, schedVars, rankVars, store>>
ArriveInOrder(r, p) ==                  \* two ids, each with a prompt of its own
  /\ rst[r] = "none" /\ CoreIdle /\ nextJob = r /\ p = IF r = 1 THEN <<"a">> ELSE <<"c">>
  /\ rst' = [rst EXCEPT ![r] = "waiting"] /\ rp' = [rp EXCEPT ![r] = p]
  /\ UNCHANGED <<rgen, full, tbl, ref, cached, preempted, owed, pipe, calm, epoch, schedVars, rankVars, store>>
PollInTurn(k, s) == \A q \in Ranks : fwd[q] >= s /\ (q < k => polled[q] >= s)                 \* after all forwards, rank by rank
Begun(k, j) == rk[k][j].st \notin {"none", "held", "queued"}
SecondRankLags ==                       \* rank 2 follows rank 1, and each rank sends one job after the other
  /\ hooked[2] <= fwd[1]
  /\ Begun(2, 1) => Done(1, 1) \/ 1 \in led[1].cop
  /\ nextJob > 2 => rk[1][1].st = "gone"
  /\ Begun(2, 2) => Done(2, 1) /\ rk[1][2].st = "gone"
AdmitsOnceStored(r) ==
  /\ Room /\ owed = 0 /\ rst[r] = "waiting" /\ \A h \in Hittable : InStore(h)
AbortLoading(r) ==
  /\ CoreIdle /\ rst[r] = "loading" /\ Gone(r, "zombie") /\ UNCHANGED <<rgen, full, tbl, ref>>
=============================================================================
