------------------------------ MODULE Unflushed ------------------------------
(***************************************************************************)
(* A transaction leaves while its announcement is being flushed (ADR 0010). *)
(* Members may prepare it before its origin has voted, and a crash may      *)
(* leave the origin without any trace of it.  Its name is not used again:   *)
(* how numbers are skipped and forgotten is the simulator's business.       *)
(***************************************************************************)
EXTENDS MC

IsUnflushed(t) == phase[t] = "run" /\ orig[t] \notin tally[t]

(* Begin, without the origin's vote. *)
Send(t, a) ==
  /\ phase[t] = "idle" /\ t \in Restorable /\ a \in Homes[t] /\ Online(a)
  /\ st[a][t] = "none" /\ ~Blocked(a, t)
  /\ orig'  = [orig EXCEPT ![t] = a]
  /\ tgen'  = [tgen EXCEPT ![t] = cur[a]]
  /\ phase' = [phase EXCEPT ![t] = "run"]
  /\ st'    = [st EXCEPT ![a][t] = "open"]
  /\ UNCHANGED <<memVars, genVars, hist, soft, tally, book, outVars, checked, forgot, refVars>>

(* The flush is that vote. *)
FlushAnnouncement(t) ==
  /\ IsUnflushed(t)
  /\ tally' = [tally EXCEPT ![t] = @ \cup {orig[t]}]
  /\ soft'  = Flushed(orig[t])
  /\ UNCHANGED <<memVars, genVars, st, hist, phase, orig, tgen, book, outVars, checked, forgot, refVars>>

(* A crash before it.  What else that does to the node, Crash does, which may follow at once. *)
LoseAnnouncement(t) ==
  /\ Crashes /\ IsUnflushed(t)
  /\ st'    = [st EXCEPT ![orig[t]][t] = "none"]
  /\ phase' = [phase EXCEPT ![t] = "done"]
  /\ tally' = [tally EXCEPT ![t] = {}]
  /\ Told(t, "unknown")
  /\ UNCHANGED <<memVars, genVars, hist, soft, orig, tgen, book, comAt, abDec, checked, forgot, refVars>>

(* Broken: the votes of the others are enough. *)
DecideUnflushed(t) ==
  /\ Breaks("FlushIsVote") /\ IsUnflushed(t) /\ tally[t] = Members(tgen[t]) \ {orig[t]}
  /\ Decided(t, tgen[t]) /\ Told(t, "ok")
  /\ UNCHANGED <<memVars, genVars, dataVars, coordVars, book, abDec, checked, forgot, refVars>>

(* A node flushes its log before it is in another generation, where it says what it holds. *)
SwitchFlushes == Breaks("SwitchFlushes") \/ \A t \in Txs : IsUnflushed(t) => cur'[orig[t]] = cur[orig[t]]

NextUnflushed ==
  \/ Next /\ SwitchFlushes
  \/ \E t \in Txs : FlushAnnouncement(t) \/ LoseAnnouncement(t) \/ DecideUnflushed(t) \/ \E a \in Nodes : Send(t, a)
SpecUnflushed == Init /\ [][NextUnflushed]_vars
=============================================================================
