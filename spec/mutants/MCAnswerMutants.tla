-------------------------- MODULE MCAnswerMutants --------------------------
(* Wrong versions of what kvledger decides in Answer; registry.toml says what they stand for. *)
EXTENDS Answer

PinNever == {}
PinWhenTold == {"told"}
Always == TRUE
Never == FALSE
WithStepsInFlight == reached
AsVllmCounts == processed
AsBefore == reached
=============================================================================
