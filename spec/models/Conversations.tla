--------------------------- MODULE Conversations ---------------------------
(***************************************************************************)
(* Which states leave the store's memory before the master would evict.    *)
(* A removal cannot give wrong KV, because MooncakeStore already lets any  *)
(* object vanish.  This model is about hits: what must not be removed.     *)
(*                                                                         *)
(* Positions form a tree: the chain 1, 2, 3, 4, and 5 as another turn      *)
(* behind 1.  A turn resumes at the deepest stored state of its prompt,    *)
(* and writes the state at its end.  Engines know of each other only by    *)
(* notes in the store.  With Window = 2, a state has the blocks of its own *)
(* position and of the position before.  The master evicts nothing here.   *)
(***************************************************************************)
EXTENDS Naturals, FiniteSets

CONSTANTS Window,         \* blocks of one state: 1 for a recurrent state
          MaxTurns

Positions == 1..5
Parent(p) == IF p = 5 THEN 1 ELSE p - 1
Before(p) == IF p = 5 THEN {1} ELSE 1..(p - 1)
Last(some) == IF some = {} THEN 0 ELSE CHOOSE p \in some : \A q \in some : q <= p
State(p) == IF p = 0 THEN {} ELSE IF Window = 1 THEN {p} ELSE {p, Parent(p)} \ {0}

VARIABLES blocks,         \* what the store has
          turns,          \* running turns: where each has resumed, and its end
          begun,          \* how many turns there were
          kept,           \* positions whose leases a client's `keep` renews
          continued,      \* the notes CONTINUED
          forks,          \* the notes FORK
          passed,         \* the notes PASSED that hits have written
          waiting,        \* superseded states: their position, their blocks, the notes that were known, and later hits
          memory,         \* "room"; or nearly full, and superseded states are "young" or "old" beside the oldest object
          finished,       \* history: the turns that have stored their state
          harm            \* history: what a removal has taken

vars == <<blocks, turns, begun, kept, continued, forks, waiting, passed, memory, finished, harm>>

Needs(positions) == UNION {State(p) : p \in positions}
Leased == Needs({t.resumed : t \in turns} \cup kept)
Children(p) == {t.end : t \in {u \in finished : u.resumed = p}}
(* On its path, a state has two newer states.                              *)
IsOld(p) == \E t \in finished : p \in Before(t.resumed)
NotesAt(some) == ({"fork"} \X (some \cap forks)) \cup ({"passed"} \X (some \cap passed))
Near(p, t) == {q \in Before(t.resumed) : State(q) \cap State(p) # {}}

(***************************************************************************)
(* Decisions of kvledger.                                                  *)
(***************************************************************************)
Counts(stored) == stored                                      \* whether a turn supersedes anything
Previous(t) == Last(Before(t.resumed) \cap continued)         \* which state it supersedes
Renewed(p) == {p} \cap continued                              \* the new forks of a hit
Between(p) == IF Window > 1 THEN {p} \ continued ELSE {}      \* a hit that may have blocks of other states
SecondTime(t) == {t.resumed} \cap continued                   \* the new forks
Staying(t, known) == Needs({t.resumed, t.end} \cup known)     \* blocks that are not superseded
NewForks(w) == NotesAt(w.near) \ w.known                      \* asked again just before a removal
Spared == Leased                                              \* no removal is forced
MayRemove == memory = "old"

Init ==
  /\ blocks = {} /\ turns = {} /\ begun = 0 /\ kept = {} /\ continued = {} /\ forks = {}
  /\ waiting = {} /\ passed = {} /\ memory = "room" /\ finished = {} /\ harm = {}

(* A request resumes at p, on any engine.                                  *)
Hit(p) ==
  LET counts(w) == p \in w.near /\ (p \in continued \/ <<"passed", p>> \notin w.known)
  IN /\ forks' = forks \cup Renewed(p)
     /\ passed' = (passed \cup Between(p)) \ {0}
     /\ waiting' = {IF counts(w) THEN [w EXCEPT !.hit = @ \cup (State(p) \cap w.blocks)] ELSE w : w \in waiting}

(* A request that writes no state: a short question, or a consumer's.      *)
Ask(p) ==
  /\ begun < MaxTurns /\ State(p) \subseteq blocks /\ begun' = begun + 1 /\ Hit(p)
  /\ UNCHANGED <<blocks, turns, kept, continued, memory, finished, harm>>

(* The lookup leases the hit.                                              *)
Begin(end) ==
  LET resumed == Last({p \in Before(end) : State(p) \subseteq blocks})
  IN /\ begun < MaxTurns /\ Cardinality(turns) < 2 /\ ~(State(end) \subseteq blocks)
     /\ \A t \in turns : t.end # end
     /\ begun' = begun + 1
     /\ turns' = turns \cup {[resumed |-> resumed, end |-> end]}
     /\ Hit(resumed)
     /\ UNCHANGED <<blocks, kept, continued, memory, finished, harm>>

(* The turn and its saves have ended.  The superseder reads and writes the notes. *)
Finish(t, stored) ==
  LET counts == Counts(stored) /\ t.resumed # 0
      old == IF t.resumed \in continued THEN 0 ELSE Previous(t)     \* only the first turn from here searches
      known == Near(old, t) \cap forks
  IN /\ turns' = turns \ {t}
     /\ blocks' = IF stored THEN blocks \cup State(t.end) ELSE blocks
     /\ finished' = IF stored THEN finished \cup {t} ELSE finished
     /\ continued' = IF counts THEN continued \cup {t.resumed} ELSE continued
     /\ forks' = IF counts THEN forks \cup SecondTime(t) ELSE forks
     /\ waiting' = IF counts /\ old # 0
                   THEN waiting \cup {[at |-> old, blocks |-> State(old) \ Staying(t, known),
                                       near |-> Near(old, t), known |-> NotesAt(Near(old, t)), hit |-> {}, turn |-> t]}
                   ELSE waiting
     /\ UNCHANGED <<begun, kept, passed, memory, harm>>

Keep(p) ==
  /\ kept = {} /\ State(p) \subseteq blocks /\ kept' = {p}
  /\ UNCHANGED <<blocks, turns, begun, continued, forks, waiting, passed, memory, finished, harm>>

Fill ==
  /\ memory # "old" /\ memory' = IF memory = "room" THEN "young" ELSE "old"
  /\ UNCHANGED <<blocks, turns, begun, kept, continued, forks, passed, waiting, finished, harm>>

Harm(w, gone) ==
  LET takes(some) == gone \cap some # {}
      realForks == {p \in Before(w.turn.resumed) : Cardinality(Children(p)) > 1}
  IN (IF gone # {} /\ memory # "old" THEN {memory} ELSE {})
     \cup (IF takes(w.hit) THEN {"hit"} ELSE {})
     \cup (IF takes(Leased) THEN {"leased"} ELSE {})
     \cup (IF takes(Needs(realForks)) THEN {"fork"} ELSE {})
     \cup (IF takes(Needs({w.turn.resumed, w.turn.end})) \/ (gone # {} /\ ~IsOld(w.at)) THEN {"newest"} ELSE {})

(* The master refuses the blocks with a lease.  They may be tried again.   *)
Remove(w) ==
  LET gone == IF NewForks(w) = {} THEN (w.blocks \cap blocks) \ Spared ELSE {}
      left == IF NewForks(w) = {} THEN (w.blocks \cap blocks) \ gone ELSE {}
  IN /\ MayRemove
     /\ blocks' = blocks \ gone
     /\ waiting' = (waiting \ {w}) \cup (IF left = {} THEN {} ELSE {[w EXCEPT !.blocks = left]})
     /\ harm' = harm \cup Harm(w, gone)
     /\ UNCHANGED <<turns, begun, kept, continued, forks, passed, memory, finished>>

Next ==
  \/ \E p \in Positions : Begin(p) \/ Ask(p) \/ Keep(p)
  \/ \E t \in turns, stored \in BOOLEAN : Finish(t, stored)
  \/ \E w \in waiting : Remove(w)
  \/ Fill
Spec == Init /\ [][Next]_vars

TypeOK == blocks \cup kept \cup continued \cup forks \subseteq Positions /\ begun \in 0..MaxTurns
          /\ memory \in {"room", "young", "old"}

(* While there is room, nothing is removed.                                *)
NothingGoesWithRoom == "room" \notin harm
(* A superseded state outlives what nobody has used for long.              *)
YoungStays == "young" \notin harm
(* Any hit renews the blocks that it reads, unless an earlier hit has left *)
(* the same note between two states.                                       *)
HitStays == "hit" \notin harm
(* No removal takes what a running turn loads, or what a client keeps.     *)
LeasedStays == "leased" \notin harm
(* A state stays that two turns have continued.                            *)
ForksStay == "fork" \notin harm
(* The newest two states of a conversation stay, with all their blocks.    *)
NewestTwoStay == "newest" \notin harm
=============================================================================
