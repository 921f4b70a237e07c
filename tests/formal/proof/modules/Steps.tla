-------------------------------- MODULE Steps --------------------------------
(* Actions with known answers.  Keeps_… keep Inv; Breaks_… do not; Open_… leave a variable open; Never_… cannot be taken. *)
EXTENDS Naturals, FiniteSets
CONSTANTS S
ASSUME IsFiniteSet(S) /\ S # {}
VARIABLES A, f, m
vars == <<A, f, m>>
Types == A \subseteq S /\ f \in [S -> S] /\ m \in Nat
Counted == m = Cardinality(A)
Inv == Types /\ Counted
Init == A = {} /\ f \in [S -> S] /\ m = 0

Keeps_Add == \E x \in S \ A : A' = A \cup {x} /\ m' = m + 1 /\ UNCHANGED f
Keeps_Take == \E T \in SUBSET A : A' = A \ T /\ m' = m - Cardinality(T) /\ f' = f
Keeps_Any == f' \in [S -> S] /\ UNCHANGED <<A, m>>
Keeps_Prime == A' = {x \in A : f[x] \in A} /\ m' = Cardinality(A') /\ UNCHANGED f
Keeps_Branches == IF A = {} THEN f' = [x \in S |-> x] /\ UNCHANGED <<A, m>> ELSE UNCHANGED vars
Same(v) == v' = v
Keeps_PrimeOfArgument == Same(A) /\ Same(m) /\ A' = A /\ m' = m /\ f' = f

Breaks_Again == \E x \in S : A' = A \cup {x} /\ m' = m + 1 /\ UNCHANGED f
Breaks_Domain == f' = [x \in A |-> x] /\ UNCHANGED <<A, m>>
Breaks_Set == A' = A \cup {x \in S : f[x] = x} /\ UNCHANGED <<m, f>>
Breaks_Missing == \E x \in S : f' = [[y \in A |-> y] EXCEPT ![x] = x] /\ UNCHANGED <<A, m>>
Breaks_Type == m' \in Nat /\ UNCHANGED <<A, f>>

Open_Variable == A' = A /\ m' = m
Open_OneBranch == A' = A /\ m' = m /\ (f' = f \/ A = {})
Open_Circle == A' = A /\ m' = m /\ f' = f'
Open_CircleOfTwo == A' = A /\ f' = f /\ m' = Cardinality({x \in S : m' = 0})
Open_Implied == A' = A /\ m' = m /\ (A = {} => f' = f)
Open_Negated == A' = A /\ m' = m /\ ~(f' # f)

Never_Guard == m < 0 /\ UNCHANGED vars
Never_Conflict == A' = A /\ m' = m + 1 /\ m' = m /\ f' = f
=============================================================================
