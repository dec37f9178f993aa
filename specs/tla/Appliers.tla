------------------------------- MODULE Appliers -------------------------------
(***************************************************************************)
(* Who applies a transaction first waits for what its node has promised    *)
(* (ADR 0123, rule 5).  Unlike a reader it is waited for, so there can be  *)
(* a circle: two peers have each promised one of two transactions, and     *)
(* apply the other.  Every applier waits here, as beside a subscriber.     *)
(* That an origin waits before its own commit is left out.                 *)
(* Nodes do not fail; what answers are worth then is Readers' business.    *)
(***************************************************************************)

EXTENDS TLC

CONSTANTS Nodes, Txs, Broken

VARIABLES
  origin,    \* of each transaction
  phase,     \* "idle", "voting", "commit" or "abort"
  cause,     \* what it had seen
  at,        \* at[n][t]: "none", "waits", "promised" or "ended"
  awaits,    \* awaits[n][t]: for whom its applier still waits
  undecided  \* undecided[n]: of which that node has ever heard so; kept only where that is broken

vars == <<origin, phase, cause, at, awaits, undecided>>

Breaks(rule) == rule \in Broken

Init ==
  /\ origin \in [Txs -> Nodes]
  /\ phase = [t \in Txs |-> "idle"] /\ cause = [t \in Txs |-> {}]
  /\ at = [n \in Nodes |-> [t \in Txs |-> "none"]]
  /\ awaits = [n \in Nodes |-> [t \in Txs |-> {}]]
  /\ undecided = [n \in Nodes |-> {}]

Peers(t) == Nodes \ {origin[t]}
Shown(n) == {t \in Txs : at[n][t] = "ended" /\ phase[t] = "commit"}
Promised(n) == {t \in Txs : at[n][t] = "promised" /\ (n = origin[t] => ~Breaks("OwnToo"))}

Announce(t) ==
  /\ phase[t] = "idle"
  /\ phase' = [phase EXCEPT ![t] = "voting"]
  /\ cause' = [cause EXCEPT ![t] = Shown(origin[t])]
  /\ UNCHANGED <<origin, at, awaits, undecided>>

Arrive(n, t) ==
  /\ phase[t] = "voting" /\ n \in Peers(t) /\ at[n][t] = "none"
  /\ at' = [at EXCEPT ![n][t] = "waits"]
  /\ awaits' = [awaits EXCEPT ![n][t] = Promised(n) \ undecided[n]]
  /\ UNCHANGED <<origin, phase, cause, undecided>>

(* The origin of u says "not decided" to the applier of t.  That needs no applier there.  A late answer is a late Vote. *)
Ask(n, t, u) ==
  /\ u \in awaits[n][t] /\ phase[u] = "voting" /\ ~Breaks("Asks")
  /\ awaits' = [awaits EXCEPT ![n][t] = @ \ {u}]
  /\ undecided' = IF Breaks("AsksAgain") THEN [undecided EXCEPT ![n] = @ \cup {u}] ELSE undecided
  /\ UNCHANGED <<origin, phase, cause, at>>

Vote(n, t) ==
  /\ at[n][t] = "waits" /\ \A u \in awaits[n][t] : at[n][u] = "ended"
  /\ at' = [at EXCEPT ![n][t] = "promised"]
  /\ awaits' = [awaits EXCEPT ![n][t] = {}]
  /\ UNCHANGED <<origin, phase, cause, undecided>>

(* The others are told before the origin shows it. *)
Decide(t) ==
  /\ phase[t] = "voting" /\ \A n \in Peers(t) : at[n][t] = "promised"
  /\ phase' = [phase EXCEPT ![t] = "commit"]
  /\ at' = [at EXCEPT ![origin[t]][t] = "promised"]
  /\ UNCHANGED <<origin, cause, awaits, undecided>>

Abort(t) ==
  /\ phase[t] = "voting"
  /\ phase' = [phase EXCEPT ![t] = "abort"]
  /\ UNCHANGED <<origin, cause, at, awaits, undecided>>

End(n, t) ==
  /\ phase[t] \in {"commit", "abort"} /\ at[n][t] \in {"waits", "promised"}
  /\ at' = [at EXCEPT ![n][t] = "ended"]
  /\ awaits' = [awaits EXCEPT ![n][t] = {}]
  /\ UNCHANGED <<origin, phase, cause, undecided>>

(* What nodes do without a client's help.  None of it can be done twice. *)
Progress ==
  \E t \in Txs : \/ Decide(t)
                 \/ \E n \in Nodes : Arrive(n, t) \/ Vote(n, t) \/ End(n, t) \/ \E u \in Txs : Ask(n, t, u)

Next == Progress \/ \E t \in Txs : Announce(t) \/ Abort(t)

Spec == Init /\ [][Next]_vars

CauseFirst == \A n \in Nodes, t \in Txs : at[n][t] = "promised" => cause[t] \subseteq Shown(n)

NoStandstill == (\E t \in Txs : phase[t] = "voting") => ENABLED Progress

Symmetry == Permutations(Nodes) \cup Permutations(Txs)
=============================================================================
