------------------------- MODULE WriteBackRefinesInd -------------------------
(***************************************************************************)
(* WriteBack implements MooncakeStoreInd.  The proof's Schedule lets a job *)
(* pin any hashed block, whether a request owns it or not.  EmitWriteBack  *)
(* is such a step, in which no request gains a block.                      *)
(*                                                                         *)
(* The proof knows neither notes nor grades.  It demands that a job's key  *)
(* is what the block's hash promises, and this check shows that they       *)
(* ensure it.                                                              *)
(***************************************************************************)
EXTENDS MCWriteBackMutants

Open == {j \in DOMAIN job : job[j] # Ended}

(* The proof keeps a dropped job among the held jobs, and WriteBack forgets an ended job. *)
VARIABLE held
MappedSpec ==
  /\ Init /\ held = {}
  /\ [][Next /\ held' = {j \in held \cup Open' : job'[j].verdict # "confirmed"}]_<<vars, held>>

PerRank(value) == [k \in Ranks |-> value]
PerJob(value) == [j \in JobIds |-> value]

I == INSTANCE MooncakeStoreInd WITH
  Reqs <- {1}, own <- <<owned>>, Slots <- {1}, Bytes <- Keys \cup {None},
  Steps <- {"runs", "fails"}, lost <- {"fails"},                                 \* steps with the same fate count as one
  full <- {<<b, cached[b]>> : b \in {b \in Blocks : cached[b] # None}},
  marked <- {b \in Blocks : mark[b] # "none" /\ ~IsDiscarded(b)},
  waits <- [b \in Blocks |-> {step.fate : step \in {step \in Items(pipe) : b \in step.blocks}}],
  reads <- [j \in JobIds |-> IF j \in Open THEN {<<job[j].block, job[j].key>>} ELSE {}],
  life <- [k \in Ranks |-> [j \in JobIds |-> IF life[k][j] = "read" THEN "running" ELSE life[k][j]]],
  put <- UNION {{<<k, j, job[j].block, job[j].key>> : k \in {k \in Ranks : life[k][j] = "running"}} : j \in Open},
  mem <- PerRank(mem),
  poison <- IF poisoned THEN Ranks \X Keys ELSE {},
  due <- PerRank({}), busy <- PerRank({}),                                       \* WriteBack has no fences,
  fills <- PerJob({}), bad <- PerJob({}), get <- {}, reserved <- {},             \* no loads,
  slot <- PerRank(<<None>>), send <- {}, fetch <- {}                             \* and no staging slots

RefinesInd == I!ISpec
=============================================================================
