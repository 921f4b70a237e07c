-------------------------- MODULE MCCopiesMutants --------------------------
(* Wrong versions of what kvledger decides in Copies; registry.toml says what they stand for. *)
EXTENDS Copies

OneNumberForAll(g) == facts["kv"]
CountedShards(g, k) == k \div Replicas(g)
AnyOrigin == {"computed", "loaded"}
FirstAnswer(g, R) == R # {}
EvenWithoutSample(missing) == TRUE
AtOnce == TRUE
SomeGroupPassed == \E g \in content : check[g] = "passed"
OnlyWhenStopped == Stopped
=============================================================================
