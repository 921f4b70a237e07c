------------------------------- MODULE Corpus -------------------------------
(* Small formulas with known answers, for the translator.  Of every state that satisfies Inv:                          *)
(*   True_…   holds, whatever the sizes of S and W;   False_…   has a counterexample;                                   *)
(*   Nonsense_…   does not mean anything in some states (TLC would stop there);   Refused_…   is not understood.        *)
EXTENDS Integers, FiniteSets
CONSTANTS S, W
ASSUME IsFiniteSet(S) /\ S # {}
VARIABLES A,    \* a subset of S
          f,    \* a function on S
          g,    \* a function of functions
          h,    \* sets by element
          P,    \* pairs
          n,    \* a number
          c     \* a colour
vars == <<A, f, g, h, P, n, c>>
Inv == /\ A \subseteq S /\ f \in [S -> S] /\ g \in [S -> [S -> Nat]] /\ h \in [S -> SUBSET S]
       /\ P \subseteq S \X W /\ n \in Nat /\ c \in {"red", "green"}
Init == /\ A = {} /\ f = [x \in S |-> x] /\ g = [x \in S |-> [y \in S |-> 0]] /\ h = [x \in S |-> {}]
        /\ P = {} /\ n = 0 /\ c = "red"
Next == UNCHANGED vars
p == [x \in A |-> f[x]]    \* a function on a part of S

(* connectives, in the order in which they are evaluated *)
True_Guarded == \A x \in S : x \in A => p[x] \in S
True_GuardedOr == \A x \in S : x \notin A \/ p[x] \in S
True_If == \A x \in S : (IF x \notin A THEN x ELSE p[x]) \in S
True_Iff == \A x \in S : (x \in A) <=> ~(x \notin A)
False_Iff == \A x \in S : (x \in A) <=> (x \in h[x])
Refused_Case == (CASE c = "red" -> 1 [] c = "green" -> 2) \in {1, 2}
True_Strings == c = "red" <=> c # "green"
False_Strings == c = "red"
True_Let == LET d == {x \in S : f[x] \in A}  k(x) == x \in d IN \A x \in S : k(x) <=> f[x] \in A
Nonsense_Unguarded == \A x \in S : p[x] \in S
Nonsense_OrderOfAnd == \A x \in S : ~(p[x] \in A /\ x \in A)
Nonsense_Later == LET d == {x \in S : p[x] \in A} IN \A x \in d : x = x

(* quantifiers *)
True_Nonempty == \E x \in S : TRUE
False_Nonempty == \E x \in W : TRUE
True_Empty == \A x \in {} : FALSE
True_Exists == (\E x \in A : x \in h[x]) => \E y \in S : y \in A \cap h[y]
False_ForallExists == (\A x \in S : \E y \in S : y \in h[x]) => \E y \in S : \A x \in S : y \in h[x]
True_Several == \A x, y \in A, z \in S : x \in S /\ y \in A /\ z \in S
Refused_EverySubset == \A T \in SUBSET A : T \subseteq S
Refused_EveryFunction == \A e \in [S -> A] : \A x \in S : e[x] \in A
Refused_AllSubsets == \E T \in SUBSET S : \A x \in S : x \in T <=> f[x] \in A
Refused_NoDomain == \A x : x = x
Refused_TupleOfNames == \A <<x, y>> \in P : x \in S
Refused_Choose == A # {} => (CHOOSE x \in A : TRUE) \in A

(* sets *)
True_Union == \A x \in A \cup {} : x \in S
True_Minus == A \ A = {}
True_Cap == A \cap S = A
False_Minus == A \ S = A
True_Singleton == \A x \in S : {x} \subseteq S /\ {x} \cap (A \ {x}) = {}
True_Enumerated == \A x, y \in S : {x, y} = {y, x} /\ {x, x} = {x}
True_Filter == {x \in S : x \in A} = A
True_Image == {f[x] : x \in A} \subseteq S
False_Image == {f[x] : x \in S} = S
Nonsense_Image == {p[x] : x \in S} \subseteq S
True_Pairs == \A t \in P : t[1] \in S /\ t[2] \in W
True_Product == {<<t[1], t[2]>> : t \in P} = P
False_Product == P = S \X W
True_Sets == h \in [S -> SUBSET S]
True_Extensional == (\A x \in S : x \in A) => A = S
False_Subset == A \subseteq {x \in S : f[x] = x}
Refused_Mixed == \A x \in S, y \in W : x # y
Refused_One == \A x \in S : x # 1
Refused_SetAsNumber == n = A
Refused_UnionOfSets == UNION {h[x] : x \in S} \subseteq S
Refused_Record == [a |-> n].a = n
Refused_Sequence == Cardinality(<<n, n>>) = 2
Refused_OperatorAsArgument == LET t(F(_), x) == F(x) IN t(LAMBDA y : y, n) = n

(* functions *)
Refused_Domain == DOMAIN f = S
True_Constant == \A y \in S : [x \in S |-> n][y] = n
True_Except == \A x, y \in S : [f EXCEPT ![x] = y][x] = y
True_ExceptElsewhere == \A x, y, z \in S : z # x => [f EXCEPT ![x] = y][z] = f[z]
True_ExceptDomain == \A x \in A : [p EXCEPT ![x] = x] \in [A -> S]
True_ExceptOld == \A x, y \in S : [g EXCEPT ![x][y] = g[x][y] + 1][x][y] = g[x][y] + 1
True_ExceptTwice == \A x, y, z \in S : [f EXCEPT ![x] = y, ![x] = z] = [f EXCEPT ![x] = z]
False_ExceptOld == \A x, y \in S : [g EXCEPT ![x][y] = g[x][y] + 1][y][x] = g[y][x]
Nonsense_Except == \A x \in S : [p EXCEPT ![x] = x] \in [A -> S]
Nonsense_ExceptInner == \A x \in S : [[y \in S |-> p] EXCEPT ![x][x] = x] \in [S -> [A -> S]]
True_FunctionsEqual == (\A x \in S : f[x] = x) => f = [x \in S |-> x]
False_FunctionsEqual == f = [x \in S |-> x]
False_SmallerDomain == [x \in A |-> f[x]] = f
Nonsense_SmallerDomain == \A x \in S : [y \in A |-> y][x] = x
True_FunctionSet == \A x, y \in S : [f EXCEPT ![x] = y] \in [S -> S]
False_FunctionSet == [x \in A |-> x] \in [S -> S]
False_EmptyDomain == f \in [{} -> S]
Refused_At == \A x \in S : [f EXCEPT ![x] = @] = f
Refused_ArgumentOfAnotherSet == \A w \in W : f[w] \in S
Refused_SeveralArguments == [x, y \in S |-> n] = [x, y \in S |-> n]

(* numbers and cardinalities *)
True_Sum == n + 1 > n /\ n - 1 < n /\ n >= 0 /\ n <= n
False_Sum == n - 1 \in Nat
Refused_Times == n * 1 = n
Refused_TruthAsNumber == (n = n) = 1
Refused_MixedBranches == (IF n = 0 THEN TRUE ELSE 1) = 1
Refused_Range == n \in 0 .. n
True_CardinalityEmpty == Cardinality({}) = 0 /\ (Cardinality(A) = 0 <=> A = {})
True_CardinalityOne == \A x \in S : Cardinality({y \in S : y = x}) = 1
True_CardinalityMore == \A x \in S : x \notin A => Cardinality(A \cup {x}) = Cardinality(A) + 1
True_CardinalityLess == \A x \in A : Cardinality({y \in S : y \in A /\ y # x}) = Cardinality(A) - 1
True_CardinalityParts == \A x \in S : Cardinality(A) = Cardinality({y \in A : y \in h[x]}) + Cardinality({y \in A : y \notin h[x]})
True_CardinalitySubset == \A x \in S : h[x] \subseteq A => Cardinality(h[x]) <= Cardinality(A)
False_Cardinality == Cardinality(A) = Cardinality({f[x] : x \in A})
False_CardinalityTwo == \A x, y \in S : Cardinality({x, y}) = 2
Refused_CardinalityOfPairs == Cardinality(P) = 0
Refused_CardinalityNotFinite == Cardinality({w \in W : TRUE}) = 0
=============================================================================
