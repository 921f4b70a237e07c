----------------------------- MODULE MCRefineInd -----------------------------
(***************************************************************************)
(* MooncakeStore implements MooncakeStoreInd: what is proved there for any *)
(* number of requests, blocks, jobs and ranks holds here.  The mapping is  *)
(* a function of the state, so there is nothing to search for; TLC checks  *)
(* that every step of the model is one that MooncakeStoreInd allows.       *)
(***************************************************************************)
EXTENDS MCMutants

ASSUME Depth <= 2        \* `After` looks at two forwards

(* Marks.  A void promise is no mark.  Outputs arrive in order, so a promise waits for its own step and for all earlier ones.
   MooncakeStoreInd lets steps share a name.  A step's slot changes while the step is in flight, so its fate serves as its name. *)
Marked == {b \in Blocks : mark[b].state \in {"promised", "confirmed"}}
WaitsFor(b) == IF mark[b].state = "promised" THEN {pipeline[s].fate : s \in 1..mark[b].step} ELSE {}

(* Jobs, as far as their blocks go: a staged store is through with them when they are copied. *)
Life(k, j) ==
  CASE rankJob[k][j].state = "gone" \/ (k \in ledger[j].copiedOrAbandoned /\ ~WasAbandoned(j)) -> "told"
    [] rankJob[k][j].state \in {"none", "held", "refused", "queued"} -> "queued"
    [] rankJob[k][j].state \in {"running", "quarantined"} -> "running" [] OTHER -> "ready"
Items(kind) ==
  [j \in JobIds |-> IF (ReadBySome(j) \/ WasAbandoned(j)) /\ job[j].kind = kind
                    THEN {<<x.block, Key(j, x)>> : x \in job[j].items} ELSE {}]
BadAt(j) == ledger[j].bad \cup UNION {rankJob[k][j].bad : k \in Ranks}
Moves(T) == {<<t.rank, t.job, ItemOf(t).block, Key(t.job, ItemOf(t))>> : t \in T}
OfKind(kind) == {t \in dma : job[t.job].kind = kind}

(* What the forwards that rank k has still to run will make of its memory: as RankForward, one after the other. *)
Ahead(k) == {s \in InFlight : s > forwarded[k]}
Forwarded(s, m) ==
  LET good == pipeline[s].fate = "good" /\ \A x \in pipeline[s].reads : m[x.block] = Right(x.hash) IN
  [b \in Blocks |-> IF ~\E x \in pipeline[s].writes : x.block = b THEN m[b]
                    ELSE IF good /\ \E x \in pipeline[s].writes : x.block = b /\ x.hash # Part
                    THEN Right((CHOOSE x \in pipeline[s].writes : x.block = b).hash) ELSE Junk]
After(k) ==
  CASE Ahead(k) = {} -> memory[k] [] Ahead(k) = {1} -> Forwarded(1, memory[k]) [] Ahead(k) = {2} -> Forwarded(2, memory[k])
    [] Ahead(k) = {1, 2} -> Forwarded(2, Forwarded(1, memory[k]))

(* A state of MooncakeStore, as one of MooncakeStoreInd.  With a draft, core may give a request a block that was computed before
   another token.  That block counts as computed with the bytes that it has (HeldAs).                                        *)
Mapped == [
  own |-> [r \in Reqs |-> Range(blockTable[r])],
  marked |-> Marked, waits |-> [b \in Blocks |-> WaitsFor(b)],
  held |-> {j \in JobIds : job[j].kind = "store" /\ ReadBySome(j) /\ ledger[j].verdict # "confirmed"},
  reserved |-> Reserved,
  full |-> IF mute THEN {}          \* nobody vouches for what core has in its prefix cache
           ELSE (UNION {{<<blockTable[r][i], Right(HeldAs(blockTable[r][i], prompt[r][i]))>> :
                          i \in {i \in 1..fullBlocks[r] : blockTable[r][i] # 0}} : r \in Reqs})
                \cup {<<b, Right(cachedHash[b])>> : b \in {b \in Blocks : cachedHash[b] # NoHash}},
  reads |-> Items("store"), fills |-> Items("load"),
  bad |-> [j \in JobIds |-> IF job[j].kind = "load" THEN {x.block : x \in {x \in job[j].items : x.index \in BadAt(j)}} ELSE {}],
  life |-> [k \in Ranks |-> [j \in JobIds |-> Life(k, j)]],
  put |-> Moves({t \in OfKind("store") : ~Copies(t.job)}), get |-> Moves(OfKind("load")),
  send |-> {<<t.rank, <<t.job, t.index>>, Key(t.job, ItemOf(t))>> : t \in dma \ TouchesBlock},
  due |-> [k \in Ranks |-> UNION {BlocksOf(pipeline[s].writes) : s \in Ahead(k)}],
  busy |-> [k \in Ranks |-> UNION {BlocksOf(pipeline[s].writes \cup pipeline[s].reads) : s \in Ahead(k)}],
  mem |-> [k \in Ranks |-> After(k)],
  slot |-> [k \in Ranks |-> [s \in JobIds \X Indices |-> IF InSlot(k, s[1], s[2]) THEN rankJob[k][s[1]].slot[s[2]] ELSE Junk]],
  poison |-> {o \in Ranks \X Keys : store[o[1]][o[2]] \notin {NoObj, o[2]}}]

(* It is kept beside the state, so that TLC makes it once for each step, and not wherever MooncakeStoreInd mentions it. *)
VARIABLE ind
MappedSpec == Init /\ ind = Mapped /\ [][Next /\ ind' = Mapped']_<<vars, ind>>
WeightedMappedNext == (Next /\ ind' = Mapped') \/ \E w \in Weight : Healthy /\ ind' = Mapped'
WeightedMappedSpec == Init /\ ind = Mapped /\ [][WeightedMappedNext]_<<vars, ind>>

I == INSTANCE MooncakeStoreInd WITH
  ref <- refCount, own <- ind.own, full <- ind.full, reads <- ind.reads, fills <- ind.fills, bad <- ind.bad, life <- ind.life,
  put <- ind.put, get <- ind.get, send <- ind.send, due <- ind.due, busy <- ind.busy, mem <- ind.mem,
  slot <- ind.slot, poison <- ind.poison, reserved <- ind.reserved,
  marked <- ind.marked, waits <- ind.waits, held <- ind.held,
  Steps <- {"good", "fails"}, lost <- IF CoreFaults = {} THEN {} ELSE {"fails"},
  fetch <- {},                     \* loads fill their blocks directly here
  Slots <- JobIds \X Indices       \* each job has slots of its own

(* This implies I!ISpec.  A new forward must be a Schedule with the very blocks that it writes and reads, so TLC need not search. *)
IndStep ==
  IF Room /\ pipeline'[NextSlot].writes # {}
  THEN LET step == pipeline'[NextSlot] IN I!Schedule(step.request, step.fate, BlocksOf(step.writes), BlocksOf(step.reads))
  ELSE I!INext
RefinesInd ==                    \* most steps change nothing, which is seen first
  I!IInit /\ [][UNCHANGED <<ind, refCount>> \/ IndStep]_<<ind, refCount>>
=============================================================================
