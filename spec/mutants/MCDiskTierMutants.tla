------------------------- MODULE MCDiskTierMutants -------------------------
(* Wrong versions of what kvledger decides in DiskTier; registry.toml says what they stand for. *)
EXTENDS DiskTier

TheKeyItself(e) == Key
OneName(e) == 1
AnyBytes(bytes) == TRUE
SameFiles == files
TrustsMemory(source, bytes) == source = "memory" \/ bytes \in Sound
TrustsFiles(source, bytes) == source = "file" \/ bytes \in Sound
NoSteps == {}
OnlyWhileWriting == {"checked", "created", "written"}
NotUntilRename == {"begun", "read", "checked", "created"}
WhoeverCopies(holders) == TRUE
OnlyForMemory == {"locked"}
RowPutBack(r) == AfterPut(1, rows[r])
AlsoWrong == Sound
OwnStore(e) == e
FreeAtGiveUp(r) == saveRow # r /\ ~Lent(r) /\ loadRow # r
FreeAfterPut(r) == saveRow # r /\ reader[r] = "none"
AsIfDone == "memory done"
Forgotten == "done"
WheneverItAnswers(e) == ~away
OnlyAfterAnAnswer == ~away /\ memory[1] = "none"
OnlyWithMaster == ~away
AnyRow(r) == TRUE
UntilWritten == save = "waiting" \/ keeper[1].source = "row"
NotWhileReading == load = "found" \/ (load = "running" /\ reader[loadRow] # "reading")
Never == FALSE
Always == TRUE
TheRow(r) == r
FreeAtOnce == "free"
WheneverTierAnswers == ~tierAway
InEitherTier == memory[1] # "none" \/ (UsesTier /\ files[Key] # "none")
NoSources == {}
BothSources == {"memory", "file"}
TheMemory == "memory"
AsIfHalfDone == "half done"
=============================================================================
