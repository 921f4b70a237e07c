-------------------------- MODULE MCSealedMutants --------------------------
(* Wrong versions of the rules of Sealed; registry.toml says what they stand for. *)
EXTENDS Sealed

Yes == TRUE
No == FALSE
AnyTagFits(tag, expected) == load.count = Count
AesKeyWithoutName(secret, salt, name) == <<secret, salt>>
NameWithoutTenant(key) == IF key = "other tenant" THEN "mine" ELSE key
OnlyTheCount(index, count) == <<0, count>>
OnlyTheIndex(index, count) == <<index, 0>>
TheStoredNonce(stored, index) == stored
OneSalt == {1}
CountedSalts == Least(Salts \ sinceStart)
TheOldSecret == "old"
WhileReading == load # Idle /\ load.count = Count
AlwaysSound(bytes) == TRUE
=============================================================================
