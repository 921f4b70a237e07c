--------------------------- MODULE MCEpochsMutants ---------------------------
(* Wrong versions of what kvledger decides in Epochs; registry.toml says what they stand for. *)
EXTENDS Epochs

Never == FALSE
WheneverFixed == fixed
WheneverUnchanged == ~Changed
UnlessFixed == ~fixed
AsBefore == seen
WheneverRun == run
StaysAsItIs == mute
UnlessKept == ~KeepsEpoch
=============================================================================
