--------------------------- MODULE MCEpochsMutants ---------------------------
(* Wrong versions of what kvledger decides in Epochs; registry.toml says what they stand for. *)
EXTENDS Epochs

Never == FALSE
WheneverFixed == reads \/ fixed
NoDoubt == "NONE"
WheneverUnchanged == reads \/ Doubt = "NONE"
UnlessFixed == ~fixed
AsBefore == seen
WheneverRun == run /\ told # "default"
UnlessKept == ~KeepsEpoch
UnlessFresh == mute \/ ~fresh
OfOneRank == IF weights = "v2" THEN "v1" ELSE weights
AlsoIfUnknown(digest) == digest \in {"unknown", content}
AlwaysPrivate(digest) == Private
AfterEachReset == Doubt = "RESET"
=============================================================================
