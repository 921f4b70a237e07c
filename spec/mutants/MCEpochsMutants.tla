--------------------------- MODULE MCEpochsMutants ---------------------------
(* Wrong versions of what kvledger decides in Epochs; registry.toml says what they stand for. *)
EXTENDS Epochs

Never == FALSE
ForNoDigest(digest) == FALSE
WheneverFixed == reads = "all" \/ fixed
NoDoubt == "NONE"
WheneverUnchanged == reads = "all" \/ Doubt = "NONE"
UnlessFixed == ~fixed
AsBefore == seen
WheneverRun == run /\ told # "default"
UnlessKept == ~KeepsEpoch
UnlessFresh == mute \/ ~fresh
OfOneRank == Visible(IF weights = "v2" THEN "v1" ELSE weights)
AlsoIfUnknown(digest) == digest \in {"unknown", content}
AlwaysPrivate(digest) == Private
OnlyResets == Doubt = "RESET"
OnlyCode == Doubt = "CODE"
PausesToo == Doubt \in {"RESET", "UPDATE", "CODE"}
OnlyIfAllAreRead == reads = "all" /\ ~fixed
AlsoIfPartial(digest) == digest # "unknown"
LastSign(sign) == sign
SinceLastReading(digest) == digest # content \/ Doubt = "ADAPTER"
WithoutAdapters(digest) == digest # known
IfDigestDiffers(digest) == ~IsEqual(digest)
BackToStart(digest) == IF digest = "start" THEN Start ELSE <<"content", digest>>
=============================================================================
