----------------------- MODULE MCConversationsMutants -----------------------
(* Wrong versions of what kvledger decides in Conversations; registry.toml says what they stand for. *)
EXTENDS Conversations

Always == TRUE
WhenFull == memory # "room"
Nothing == {}
EvenUnstored(stored) == TRUE
TheResumed(t) == t.resumed
NoFork(t) == {}
NotAskedAgain(w) == {}
OnlyTheEnd(t, known) == Needs({t.end} \cup known)
NoForks(t, known) == Needs({t.resumed, t.end})
=============================================================================
