------------------------- MODULE MCTwoStoresMutants -------------------------
(* Wrong versions of what kvledger decides in TwoStores; registry.toml says what they stand for. *)
EXTENDS TwoStores

Never == FALSE
AsMissing == "missing"
AsFailed == "failed"
AsError == "error"
TrustsOld == memory = "right" \/ source = "old"
WheneverUp == up
InEitherStore == new # "none" \/ (up /\ old # "none")
=============================================================================
