------------------------- MODULE MCSuspectsMutants -------------------------
(* Wrong versions of what kvledger decides in Suspects; registry.toml says what they stand for. *)
EXTENDS Suspects

Always(e) == TRUE
Never(e) == FALSE
No == FALSE
SameBytes(e) == cache[e]
NoNote == "nothing"
EachTime(e) == save[e].fromCache
AlsoIfComputed(e) == ~dropped[e]
=============================================================================
