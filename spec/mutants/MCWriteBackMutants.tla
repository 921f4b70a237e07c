------------------------- MODULE MCWriteBackMutants -------------------------
(* Wrong versions of what kvledger decides in WriteBack; registry.toml says what they stand for. *)
EXTENDS WriteBack

Always(x) == TRUE
Never(x) == FALSE
SameNote(b) == note[b]
SameNotes == note
SameFront(b) == front
IfUnused(b) == b \in Items(front) /\ ref'[b] = 0
LastInMargin == LastOf(Items(front))
AtTheHead(b) == 0
AtTheEnd(b) == Len(queue)
=============================================================================
