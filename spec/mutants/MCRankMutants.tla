--------------------------- MODULE MCRankMutants ---------------------------
(* Wrong versions of the rules of RankTransfers; registry.toml says what they stand for. *)
EXTENDS MCRank

Anyway == TRUE
Always(x) == TRUE
Never(x) == FALSE
UnguardedFromSlots(t, from) == t \in guards \/ from # SharedMemory
LeavesBeforeClearing(t) == \A c \in copies : c.thread = t => c.refused
OneGuardPerJob(t) == guards \ UNION {ThreadsOf(JobOf(b)) : b \in piece[t]}
WholePiece(t) == piece[t]
SumOfSource(written, source) == source
ProvenAnyway(b) == proven \cup {b}
LeftAsItIs(b) == mem[b]
NotInCall(s) == ~InCall(s)
AlsoAfterGiveUp(s) == ~CopiedFrom(s) /\ (~InCall(s) \/ ~Runs(slot[s].block))
UnlessGivenUp(s) == slot[s].timedOut /\ Runs(slot[s].block)
OnlyAnsweredPuts == DaemonPuts \subseteq late
=============================================================================
