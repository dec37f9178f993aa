------------------------------- MODULE Readers -------------------------------
(***************************************************************************)
(* Readers wait for what their node has promised, and a client is told as  *)
(* soon as its origin shows the commit (ADR 0123).  Readers read what each  *)
(* transaction changes, at once or one after the other with one snapshot.   *)
(* How one is decided is Commit's and Settlement's business: here it is one *)
(* step.                                                                    *)
(***************************************************************************)

CONSTANTS Nodes, Txs, Broken

VARIABLES
  origin,    \* of each transaction
  phase,     \* what its origin knows: "idle", "voting", "told", "aborting", or "found" after a restart
  outcome,   \* "none", "commit" or "abort": whoever has decided it
  voted,     \* who has promised it
  shown,     \* for each node, what a snapshot has there
  moved,     \* nodes in a later generation
  acked,     \* clients have been told
  cause,     \* what a transaction had seen: all that any node showed before it was announced
  reader,    \* one after the other, on any node: readers do not wait for each other
  questions, \* <<t, whether it was asked after this reader had come>>
  answers    \* the questions that got "not decided"

txVars == <<origin, phase, outcome, voted, cause>>
readVars == <<reader, questions, answers>>
vars == <<txVars, shown, moved, acked, readVars>>

Breaks(rule) == rule \in Broken

(* `sees` is its snapshot while it waits; `owed` is what was acknowledged before it came, or seen. *)
Idle == [is |-> "idle", on |-> CHOOSE n \in Nodes : TRUE, sees |-> {}, awaits |-> {}, owed |-> {}]

Init ==
  /\ origin = CHOOSE f \in [Txs -> Nodes] : \A t, u \in Txs : t # u => f[t] # f[u]
  /\ phase = [t \in Txs |-> "idle"] /\ outcome = [t \in Txs |-> "none"]
  /\ voted = [t \in Txs |-> {}] /\ cause = [t \in Txs |-> {}]
  /\ shown = [n \in Nodes |-> {}] /\ moved = {} /\ acked = {}
  /\ reader = Idle /\ questions = {} /\ answers = {}

(* What other readers may have seen. *)
Seen == UNION {shown[n] : n \in Nodes}

Announce(t) ==
  /\ phase[t] = "idle" /\ origin[t] \notin moved
  /\ phase' = [phase EXCEPT ![t] = "voting"]
  /\ cause' = [cause EXCEPT ![t] = Seen]
  /\ UNCHANGED <<origin, outcome, voted, shown, moved, acked, readVars>>

Vote(n, t) ==
  /\ phase[t] # "idle" /\ outcome[t] = "none" /\ n \notin voted[t] \cup {origin[t]} \cup moved
  /\ voted' = [voted EXCEPT ![t] = @ \cup {n}]
  /\ UNCHANGED <<origin, phase, outcome, cause, shown, moved, acked, readVars>>

AllVoted(t) == voted[t] = Nodes \ {origin[t]}

(* The decision leaves with the last vote, before the origin's own readers see the commit. *)
Tell(t) ==
  /\ phase[t] = "voting" /\ AllVoted(t)
  /\ phase' = [phase EXCEPT ![t] = "told"]
  /\ outcome' = [outcome EXCEPT ![t] = "commit"]
  /\ UNCHANGED <<origin, voted, cause, shown, moved, acked, readVars>>

Abort(t) ==
  /\ phase[t] = "voting" /\ outcome[t] = "none" /\ moved = {}
  /\ phase' = [phase EXCEPT ![t] = "aborting"]
  /\ outcome' = [outcome EXCEPT ![t] = "abort"]
  /\ UNCHANGED <<origin, voted, cause, shown, moved, acked, readVars>>

(* An origin that others have left behind learns nothing, until it gives that up. *)
Show(n, t) ==
  /\ outcome[t] = "commit" /\ t \notin shown[n] /\ (n = origin[t] => phase[t] # "voting")
  /\ shown' = [shown EXCEPT ![n] = @ \cup {t}]
  /\ UNCHANGED <<txVars, moved, acked, readVars>>

Acknowledge(t) ==
  /\ phase[t] = "told" /\ t \in shown[origin[t]] \ acked
  /\ acked' = acked \cup {t}
  /\ UNCHANGED <<txVars, shown, moved, readVars>>

(* The origin loses the commit record, its memory and its sessions.  The transaction is prepared there. *)
Restart(t) ==
  /\ phase[t] \in {"voting", "told"}
  /\ reader.is = "waits" => reader.on # origin[t]
  /\ phase' = [phase EXCEPT ![t] = "found"]
  /\ shown' = [shown EXCEPT ![origin[t]] = @ \ {t}]
  /\ UNCHANGED <<origin, outcome, voted, cause, moved, acked, readVars>>

(* The others go on without an origin, which need not notice, and commit what all of them have promised. *)
Settle(t) ==
  /\ moved = {} /\ outcome[t] = "none" /\ AllVoted(t)
  /\ moved' = Nodes \ {origin[t]}
  /\ outcome' = [outcome EXCEPT ![t] = "commit"]
  /\ UNCHANGED <<origin, phase, voted, cause, shown, acked, readVars>>

Promised(n) ==
  {t \in Txs \ shown[n] :
     \/ n \in voted[t] /\ ~Breaks("PeersPromise")
     \/ n = origin[t] /\ phase[t] = "found"
     \/ n = origin[t] /\ phase[t] = "told" /\ ~Breaks("OriginPromises")}

(* One step takes the snapshot and the list.  Who is left out has no lease (ADR 0118). *)
Come(n) ==
  /\ reader.is = "idle" /\ (moved = {} \/ n \in moved)
  /\ reader' = [is |-> "waits", on |-> n, sees |-> shown[n], awaits |-> Promised(n), owed |-> acked \cup Seen]
  /\ UNCHANGED <<txVars, shown, moved, acked, questions, answers>>

Ask(t) ==
  /\ t \in reader.awaits \ shown[reader.on] /\ reader.on # origin[t]
  /\ reader.on \notin moved \/ Breaks("AsksInItsGeneration")
  /\ questions' = questions \cup {<<t, TRUE>>}
  /\ UNCHANGED <<txVars, shown, moved, acked, reader, answers>>

Answer(q) ==
  /\ \/ phase[q[1]] \in {"voting", "aborting"}
     \/ phase[q[1]] = "found" /\ Breaks("RestartedIsSilent")
  /\ answers' = answers \cup {q} /\ questions' = questions \ {q}
  /\ UNCHANGED <<txVars, shown, moved, acked, reader>>

(* What was asked for an earlier reader counts for nothing, and is kept only where that is broken. *)
Earlier(all) == IF Breaks("AnswerNamesQuestion") THEN {<<q[1], FALSE>> : q \in all} ELSE {}

IsAwaited(t) == t \notin shown[reader.on] /\ outcome[t] # "abort" /\ \A q \in answers : q[1] # t

(* It reads the rows of one, and a function those of the others later.  What it has not seen then stays hidden. *)
ReadPart(t) ==
  /\ t \in reader.awaits /\ ~IsAwaited(t)
  /\ reader' = [reader EXCEPT !.sees = @ \cup ({t} \cap shown[reader.on]),
                              !.awaits = (IF Breaks("KeepsItsList") THEN Promised(reader.on) ELSE @) \ {t}]
  /\ UNCHANGED <<txVars, shown, moved, acked, questions, answers>>

(* It sees its snapshot and those that it has waited for, and nothing else that has come meanwhile. *)
Read ==
  LET here == shown[reader.on]
      more == IF Breaks("NothingElse") THEN here ELSE reader.awaits \cap here
  IN
  /\ reader.is = "waits"
  /\ \A t \in reader.awaits : ~IsAwaited(t)
  /\ reader' = [Idle EXCEPT !.is = "done", !.sees = reader.sees \cup more, !.owed = reader.owed]
  /\ questions' = Earlier(questions) /\ answers' = Earlier(answers)
  /\ UNCHANGED <<txVars, shown, moved, acked>>

Leave ==
  /\ reader.is = "done"
  /\ reader' = Idle
  /\ UNCHANGED <<txVars, shown, moved, acked, questions, answers>>

Next ==
  \/ \E t \in Txs : \/ Announce(t) \/ Tell(t) \/ Abort(t) \/ Acknowledge(t) \/ Restart(t) \/ Settle(t) \/ Ask(t)
                    \/ ReadPart(t) \/ \E n \in Nodes : Vote(n, t) \/ Show(n, t)
  \/ Read \/ Leave \/ \E n \in Nodes : Come(n)
  \/ \E q \in questions : Answer(q)

Spec == Init /\ [][Next]_vars

NothingOld == reader.is = "done" => reader.owed \subseteq reader.sees

CauseWithEffect == reader.is = "done" => \A t \in reader.sees : cause[t] \subseteq reader.sees
=============================================================================
