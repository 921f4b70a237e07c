-------------------------- MODULE MCSealedMutants --------------------------
(* Wrong versions of the rules of Sealed; registry.toml says what they stand for. *)
EXTENDS Sealed

AnyTagFits(tag) == TRUE
TagWithoutKey(key, salt, body) == [key |-> "any", salt |-> salt, body |-> body]
FitsOrUnsealed(tag) == tag = NoTag \/ tag = Tag("mine", tag.salt, Authenticated)
OneSalt == {1}
CountedSalts == Salts \ sinceStart
WhileReading == step # "refused"
WhatLiesOutside == outside
InStaging == FALSE
=============================================================================
