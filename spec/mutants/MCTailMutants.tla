--------------------------- MODULE MCTailMutants ---------------------------
(* Wrong versions of what kvledger decides in Tail; registry.toml says what they stand for. *)
EXTENDS Tail

PinNothing == {}
PinWhenTold == {"told"}
StateOfTheTable == State
Always == TRUE
AtOnce == End
WholeBlock == Units
=============================================================================
