------------------------------ MODULE RankTrace ------------------------------
(* Checks recordings of a rank's real threads (tests/formal/schedules) against RankTransfers.

   RankTraceData defines Recordings, a sequence of recordings.  A recording is a sequence of events, and an event is the name of
   an action with its arguments.  Loads have odd numbers.  TLC prints how far the model follows each recording.             *)
EXTENDS RankTransfers, RankTraceData, Sequences, TLC

VARIABLES recording, line
OddJobs == {j \in 1..LastJob : j % 2 = 1}
EvenJobs == (1..LastJob) \ OddJobs
AllBlocks == 1..LastBlock
AllSlots == 1..LastSlot
AllThreads == 1..LastThread

Takes(e) ==
  CASE e[1] = "Submit" -> Submit(e[2], e[3])
    [] e[1] = "Start" -> Start(e[2])
    [] e[1] = "Drop" -> Drop(e[2])
    [] e[1] = "Finish" -> Finish(e[2], e[3])
    [] e[1] = "GiveUp" -> GiveUp(e[2])
    [] e[1] = "Collect" -> Collect(e[2])
    [] e[1] = "Reuse" -> Reuse(e[2])
    [] e[1] = "TakePiece" -> TakePiece(e[2], e[3])
    [] e[1] = "EndPiece" -> EndPiece(e[2])
    [] e[1] = "EnterGuard" -> EnterGuard(e[2])
    [] e[1] = "LeaveGuard" -> LeaveGuard(e[2])
    [] e[1] = "BeginCopy" -> BeginCopy(e[2], e[3], e[4])
    [] e[1] = "EndCopy" -> \E c \in copies : c.block = e[2] /\ EndCopy(c, e[3], e[4])
    [] e[1] = "Clear" -> \E c \in copies : c.block = e[2] /\ Clear(c)
    [] e[1] = "TakeSlot" -> TakeSlot(e[2], e[3], e[4])
    [] e[1] = "ReadShared" -> ReadShared(e[2], e[3], e[4])
    [] e[1] = "Check" -> Check(e[2], e[3])
    [] e[1] = "Gather" -> Gather(e[2], e[3])
    [] e[1] = "HandOver" -> HandOver(e[2], e[3])
    [] e[1] = "Release" -> Release(e[2])
    [] e[1] = "Quarantine" -> Quarantine(e[2])
    [] e[1] = "EndQuarantine" -> EndQuarantine(e[2])
    [] e[1] = "Call" -> Call(e[2], e[3], e[4])
    [] e[1] = "Return" -> \E c \in calls : c.slot = e[2] /\ Return(c, e[3])
    [] e[1] = "TimeOut" -> \E c \in calls : c.slot = e[2] /\ TimeOut(c)
    [] e[1] = "MoveLate" -> \E c \in late : c.slot = e[2] /\ MoveLate(c, e[3])
    [] e[1] = "Drain" -> Drain
    [] e[1] = "Resize" -> Resize
    [] e[1] = "Serve" -> Serve

Step == /\ line < Len(Recordings[recording]) /\ Takes(Recordings[recording][line + 1])
        /\ line' = line + 1 /\ UNCHANGED recording
TraceSpec == Init /\ recording \in DOMAIN Recordings /\ line = 0 /\ [][Step]_<<vars, recording, line>>

Tell == IF ENABLED Step THEN TRUE ELSE PrintT(<<"FOLLOWED", recording, line>>)
=============================================================================
