----------------------------- MODULE SharedVotes -----------------------------
(***************************************************************************)
(* A design that is not used (ADR 0009): members tell each other their      *)
(* votes, and who has all of them commits without the origin's decision.    *)
(* It gets every advantage here: votes arrive at once, and count only while *)
(* nobody has taken one back.                                                *)
(***************************************************************************)
EXTENDS MC

CommitByVotes(n, t) ==
  /\ Announced(t) /\ n # orig[t] /\ OnlineIn(n, tgen[t])
  /\ st[orig[t]][t] = "open"
  /\ \A m \in Members(tgen[t]) \ {orig[t]} : st[m][t] = "prepared"
  /\ st'   = [st EXCEPT ![n][t] = "committed"]
  /\ hist' = [hist EXCEPT ![n] = Append(@, t)]
  /\ soft' = Flushed(n)
  /\ UNCHANGED <<memVars, genVars, coordVars, book, outVars, checked, forgot, refVars>>

NextShared == Next \/ \E n \in Nodes, t \in Txs : CommitByVotes(n, t)
SpecShared == Init /\ [][NextShared]_vars

(* The same with an origin that heeds no cancel, timeout or lost conflict. *)
SpecNoAbort == Init /\ [][NextShared /\ \A t \in Txs : phase'[t] # "aborting"]_vars
=============================================================================
