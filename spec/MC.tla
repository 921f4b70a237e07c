--------------------------------- MODULE MC ---------------------------------
(***************************************************************************)
(* The two bugs of vLLM that kvledger was made to prevent.  Each is one    *)
(* wrong definition, which a configuration puts in the place of the right  *)
(* one.  TLC then prints the shortest way to the harm:                     *)
(*                                                                         *)
(*   java -cp tla2tools.jar tlc2.TLC -config Bug52360.cfg MC.tla           *)
(*   java -cp tla2tools.jar tlc2.TLC -config Bug51637.cfg MC.tla           *)
(***************************************************************************)
EXTENDS MooncakeStore

(* vLLM #52360, in the place of Pins: a store job holds no reference on the blocks that it reads. *)
PinNothing(J) == {}

(* vLLM #51637, in the place of Reporters: a report names only its request id, and so counts for that id's latest job. *)
ReportersByRequest(j) ==
  LET jobsOfId == {i \in JobIds : job[i].request = job[j].request}
  IN {k \in Ranks : /\ \E i \in jobsOfId : Word(k, i) \in pipeline[1].reported
                    /\ j = Max(jobsOfId \cap Live)}
=============================================================================
