--------------------------- MODULE TailRefinesInd ---------------------------
(***************************************************************************)
(* Tail implements MooncakeStoreInd, so the proved properties hold for the *)
(* save of a prompt's end, too.                                            *)
(*                                                                         *)
(* The proof lets nobody change a block that a save reads, but the request *)
(* goes on writing into Kv.  So here the proof's block Kv is only the part *)
(* before the prompt's end.  A reference on the real block holds that part.*)
(*                                                                         *)
(* Some steps of Tail are several steps of the proof.  The variables `own` *)
(* and `life` add these steps, and forbid no behaviour of Tail.            *)
(***************************************************************************)
EXTENDS MCTailMutants

VARIABLES own,            \* the blocks of the request, and of whoever gets a block next
          life            \* of the job on the rank: "held" until its verdict, then as in MooncakeStoreInd

Bit(p) == IF p THEN 1 ELSE 0
CopyIsDue == computed <= End /\ End < scheduled
Owned == [request |-> IF running /\ scheduled > 0 THEN {Kv, State} \cup (IF CopyIsDue THEN {Copy} ELSE {}) ELSE {}, other |-> {}]

(* A step of Tail first gains blocks and emits the job.  Release then frees blocks. *)
Step ==
  /\ own = Owned
  /\ \/ /\ Schedule \/ Tell \/ Forward \/ Preempt \/ Resume \/ Finish
        /\ own' = [own EXCEPT !.request = @ \cup Owned'.request] /\ UNCHANGED life
     \/ \E b \in Blocks : GiveAway(b) /\ own' = [own EXCEPT !.other = {b}] /\ UNCHANGED life
     \/ \E b \in {Kv, Source} : life = "running" /\ Read(b) /\ UNCHANGED <<own, life>>
     \/ life = "ready" /\ Report /\ life' = "told" /\ UNCHANGED own
Release == own' = Owned /\ UNCHANGED <<vars, life>>
Verdict == life = "held" /\ MayRead /\ life' = "queued" /\ UNCHANGED <<vars, own>>
Start == life = "queued" /\ MayRead /\ life' = "running" /\ UNCHANGED <<vars, own>>
Stop == life = "running" /\ object.read = {Kv, Source} /\ life' = "ready" /\ UNCHANGED <<vars, own>>
MappedSpec == Init /\ own = Owned /\ life = "held" /\ [][Step \/ Release \/ Verdict \/ Start \/ Stop]_<<vars, own, life>>

(* What each block holds once the scheduled steps have run.  End stands for the bytes that belong under the key. *)
After(b) ==
  CASE b = Kv -> IF 1..End \subseteq kv \cup (computed + 1)..scheduled THEN End ELSE 0
    [] b = State -> IF computed < scheduled THEN scheduled ELSE state[State]
    [] b = Copy -> IF CopyIsDue THEN End ELSE state[Copy]
IsDue(b) ==
  CASE b = Kv -> computed < scheduled /\ computed < End
    [] b = State -> computed < scheduled
    [] b = Copy -> CopyIsDue
IsComputed(b) == After(b) = End /\ (b = State => ~running)     \* a running request writes its state again
HasReadWrong == (Kv \in object.read /\ ~(1..End \subseteq object.kv)) \/ (Source \in object.read /\ object.state # End)

I == INSTANCE MooncakeStoreInd WITH
  Reqs <- {"request", "other"}, JobIds <- {1}, Ranks <- {1}, Slots <- {1}, Bytes <- 0..Foreign,
  ref <- [b \in Blocks |-> Bit(b \in own.request) + Bit(b \in own.other) + Bit(job \in Held /\ b \in Pins)],
  full <- {<<b, End>> : b \in {b \in Blocks : IsComputed(b)}},
  reads <- <<IF job \in {"due", "told"} THEN {Kv, Source} \X {End} ELSE {}>>,
  Steps <- {1}, lost <- {},                                                      \* every step runs
  marked <- {b \in Blocks : IsComputed(b)},
  waits <- [b \in Blocks |-> IF life = "held" /\ IsComputed(b) THEN {1} ELSE {}],
  held <- IF life = "held" /\ job # "none" THEN {1} ELSE {},
  life <- << <<IF life = "held" THEN "queued" ELSE life>> >>,
  put <- IF life = "running" THEN {<<1, 1, b, End>> : b \in {Kv, Source} \ object.read} ELSE {},
  due <- <<{b \in Blocks : IsDue(b)}>>,
  mem <- <<[b \in Blocks |-> After(b)]>>,
  poison <- IF HasReadWrong THEN {<<1, End>>} ELSE {},
  fills <- <<{}>>, bad <- <<{}>>, busy <- <<{}>>, get <- {}, reserved <- {},     \* Tail has no loads,
  slot <- << <<0>> >>, send <- {}, fetch <- {}                                   \* and no staging slots

RefinesInd == I!ISpec
=============================================================================
