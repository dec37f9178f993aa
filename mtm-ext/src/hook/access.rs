//! Who may read and write on this node, and when: clients of a node that is not online are
//! refused, since what they would read may be old and what they would write may be lost.
//!
//! Readers are as careful as writers here: a node that was cut off from the majority, or has just
//! gone on after standing still, may not know yet that the others went on without it. So a look at
//! the machine is good only as long as a majority has lent this node its word not to do that
//! (specs/adr/0118), and never for long; while it is good a statement costs a clock reading. From
//! then on statements wait until the word is given again, or it is clear that it is not. Which of
//! these holds, [`mtm_node::Node::standing`] decides.

use crate::api::clients;
use crate::pg::callbacks::About;
use crate::pg::{name_givers, node_sessions, proc, session, shmem, sqlrun, xact};
use crate::transaction::statement_hooks;
use crate::{cluster, guc, machine, report};
use core::cell::Cell;
use core::sync::atomic::Ordering;
use mtm_core::{GenNum, Instant, NodeId};
use mtm_generations::{NodeStatus, Reason};
use mtm_node::Standing;
use pgrx::PgSqlErrorCode;

/// How often to look again while waiting, in microseconds.
const LOOK_US: u64 = 10_000;
const HINT: &str = "Connect to another node. Here mtm.status() can be read, and a session with \
                    application_name = mtm_admin reads without supervision.";

thread_local! {
    /// The transaction that got a snapshot while the node was not online.
    static OLD_SNAPSHOT: Cell<u32> = const { Cell::new(0) };
    /// The transaction that has done something while this server was no node.
    static EARLY: Cell<Option<u32>> = const { Cell::new(None) };
    /// Whether this session was last seen under a name for which nobody waits who drains the node.
    static UNCOUNTED: Cell<bool> = const { Cell::new(false) };
}

/// Looks at the machine, and remembers for all processes what is good news.
fn look() -> Standing {
    look_and_compare().0
}

/// The same, with the number that tells whether a snapshot is older than what came meanwhile.
fn look_and_compare() -> (Standing, GenNum) {
    let look = machine::look(|node| {
        let recovered_into = node.recovered_into();
        let (now, serving_until) = (proc::now(), &shmem::header().serving_until_us);
        let good = serving_until.load(Ordering::Acquire);
        if now.0 < good {
            // Another process has looked while this one waited for the lock.
            return (Standing::Serves(Instant(good)), recovered_into);
        }
        let standing = node.standing(now, cluster::connected(), !cluster::is_refereed_out());
        if matches!(standing, Standing::Serves(_)) {
            // It may have got commits without a promise since the last look. A snapshot that is older, and was not read
            // with yet, is brought up to date for them as for one.
            shmem::header().promises.fetch_add(1, Ordering::Release);
        }
        serving_until.store(standing.until().0, Ordering::Release);
        (standing, recovered_into)
    });
    look.unwrap_or((Standing::Away, GenNum(0)))
}

/// Whether the last look at the machine is still good.
fn serves_for_sure() -> bool {
    let header = shmem::header();
    header.configured.load(Ordering::Acquire) == 0
        || proc::now().0 < header.serving_until_us.load(Ordering::Acquire)
}

/// Whether this session is a client's of the replicated database.
pub(super) fn is_supervised() -> bool {
    let header = shmem::header();
    if header.me().is_none()
        || !session::is_in_replicated_database()
        || !statement_hooks::serves_client()
    {
        return false;
    }
    !is_exempt(&xact::application_name())
}

/// Whether sessions of this name go on where clients are refused: other nodes', and everybody's who wants to
/// look at this one, or an administrator's.
fn is_exempt(application: &str) -> bool {
    application == cluster::ADMIN || session::is_peer(application)
}

/// A client has proved who it is: it is turned away at once if this node cannot serve it, so that
/// a list of hosts leads it to the next one.
pub fn login(application: &str, database: &dyn Fn() -> u32) {
    if session::login().superuser && session::is_of_nodes(application) {
        node_sessions::logs_in();
    }
    let copied = shmem::header().copied.load(Ordering::Acquire);
    if copied != 0 {
        return refuse_copy(copied, application, database);
    }
    let exempt = is_exempt(application);
    // Who only looks can do that from elsewhere, too.
    if !exempt || !session::login().reserved {
        leave_room_for_nodes();
    }
    if exempt {
        UNCOUNTED.set(true);
        return;
    }
    let header = shmem::header();
    let database = database();
    let closed = !clients::admit(database);
    if !closed && serves_for_sure() {
        return;
    }
    if header.me().is_none() || database != header.database.load(Ordering::Relaxed) {
        return;
    }
    if closed {
        refuse_drained();
    }
    let start = proc::now();
    loop {
        let late = proc::now().since(start) > cluster::patience_us();
        match look() {
            Standing::Serves(_) | Standing::Moves { unsettled: false } => return,
            // Here, where it has no snapshot yet: one that is older than what it waits for would
            // not show it.
            Standing::Moves { unsettled: true } if !late => {
                proc::wait(None, Some(LOOK_US));
                proc::check_interrupts();
            }
            Standing::Moves { .. } | Standing::Away => {
                let (message, reason) = complaint();
                report::fatal(PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW, message, &reason, HINT);
            }
        }
    }
}

fn refuse_drained() -> ! {
    report::fatal(
        PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
        "[multimaster] node is being drained",
        "",
        "Connect to another node. SELECT mtm.resume(), with application_name = mtm_admin, takes \
         clients again.",
    )
}

/// Anybody may look at a drained node as `mtm_admin`. Who gives up that name there is a new client.
fn end_on_drained() {
    if name_givers::was_given() {
        UNCOUNTED.set(true);
    }
    let closed = clients::is_closed();
    if !closed && !UNCOUNTED.get() || session::login().superuser {
        return;
    }
    if xact::is_application(session::ADMIN_NAME) {
        UNCOUNTED.set(true);
    } else if !closed {
        UNCOUNTED.set(false);
    } else if UNCOUNTED.get() && !sqlrun::is_own() && is_supervised() {
        refuse_drained();
    }
}

/// The same before a commit that travels: a name can change within a statement, and connections for replication are let in
/// without being counted.
pub(super) fn end_writer_on_drained() {
    if session::is_walsender() {
        UNCOUNTED.set(true);
    }
    end_on_drained();
}

/// Clients are many and quick: after a moment without the network they would have taken the places of
/// the connections that other nodes have lost, and keep them out.
fn leave_room_for_nodes() {
    let missing = |peer: NodeId| {
        let peer = shmem::peer(peer);
        let inbox = peer.inbox_pid.load(Ordering::Acquire) == 0;
        let line = peer.line.load(Ordering::Acquire) == proc::NO_PROC;
        usize::from(inbox) + usize::from(line && guc::RECEIVER_LINES.get())
    };
    let missing = shmem::header().peers_set().iter().map(missing).sum::<usize>();
    if missing > 0 && !proc::has_room(missing) {
        report::fatal(
            PgSqlErrorCode::ERRCODE_TOO_MANY_CONNECTIONS,
            "remaining connection slots are reserved for nodes of the cluster",
            "",
            "Raise max_connections, or let fewer clients connect. Administrators connect with \
             application_name = mtm_admin.",
        );
    }
}

/// What is written into a copy of a node is in no cluster, and what is read there is old.
fn refuse_copy(of: u32, application: &str, database: impl FnOnce() -> u32) {
    // Nobody is asked here whether he may write on one node only, and the copy may become a node.
    if application == cluster::ADMIN && session::login().superuser
        || database() != shmem::header().database.load(Ordering::Relaxed)
    {
        return;
    }
    // A hot standby shows what its node had a moment ago, and takes no writes.
    if shmem::header().standby.load(Ordering::Acquire) != 0 && proc::is_in_recovery() {
        return;
    }
    report::fatal(
        PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
        format!("[multimaster] this server is a copy of node {of} and no node yet"),
        "",
        "Run mtm.join_node() on the node that was copied. To use the copy as a server of its own, \
         run mtm.unconfigure_node() here, with application_name = mtm_admin.",
    );
}

/// Sessions outlive the promotion of a standby, and those for replication and other extensions' workers are let in anywhere.
/// What they wrote would be in no cluster.
fn end_on_promoted() {
    let header = shmem::header();
    if (header.standby.load(Ordering::Acquire) != 0
        || session::is_walsender()
        || proc::is_background_worker())
        && !proc::is_in_recovery()
        && session::is_in_replicated_database()
        && is_client()
    {
        let copied = header.copied.load(Ordering::Acquire);
        refuse_copy(copied, "", || header.database.load(Ordering::Relaxed));
    }
}

/// Before a statement, and before calls that need none: those of PL/pgSQL's expressions, and of drivers.
pub fn calls() {
    let header = shmem::header();
    if header.copied.load(Ordering::Acquire) != 0 {
        end_on_promoted();
    }
    if header.configured.load(Ordering::Acquire) == 0 {
        EARLY.set(Some(statement_hooks::transaction()));
    }
}

/// Before something is written for good: returns unless other nodes would lack it, because this server is no node yet, or
/// was none when the transaction began. Nothing has been noted for them of what it did or made ready then.
pub fn writes() {
    let header = shmem::header();
    if header.copied.load(Ordering::Acquire) != 0 {
        end_on_promoted();
    }
    if header.configured.load(Ordering::Acquire) == 0 && is_client() && !xact::pass_gate() {
        report::error(
            PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
            "[multimaster] this server takes no writes while it becomes a node",
            "mtm.init_cluster() is running.",
            "Try the transaction again when that has ended.",
        );
    }
    let is_early = EARLY.get() == Some(statement_hooks::transaction());
    if !is_early {
        EARLY.set(None);
    } else if session::is_in_cluster() && !header.peers_set().is_empty() && is_client() {
        refuse_became_online();
    }
}

/// Whether this is neither a node's own session nor an administrator's.
fn is_client() -> bool {
    !sqlrun::is_own()
        && statement_hooks::serves_client()
        && !(session::login().superuser && is_exempt(&xact::application_name()))
}

/// The running transaction has made this server a node, and done nothing else.
pub fn has_made_node() {
    EARLY.set(None);
}

/// Before a statement or a query: returns if it may go on.
pub fn statement(about: &dyn Fn() -> About) {
    crate::rows::large_objects::statement_begins();
    node_sessions::statement_begins();
    calls();
    end_on_drained();
    require_service(about);
    super::lost_locks::statement(about);
}

/// Returns if this node may answer what is `about` that.
pub fn require_service(about: &dyn Fn() -> About) {
    let old = OLD_SNAPSHOT.get() != 0;
    if serves_for_sure() && !old {
        return;
    }
    if sqlrun::is_own() || !is_supervised() {
        return;
    }
    let (standing, recovered_into) = look_and_compare();
    match standing {
        Standing::Serves(_) => {}
        Standing::Moves { .. } | Standing::Away if about() != About::Data => {
            if about() == About::Cluster {
                OLD_SNAPSHOT.set(statement_hooks::transaction());
            }
            return;
        }
        Standing::Moves { unsettled } => {
            // Its snapshot may be older than what it has waited for.
            let (was_unsettled, now_into) = wait_until_served(false);
            if was_unsettled || unsettled || now_into != recovered_into {
                refuse_became_online();
            }
        }
        // It has become a node just now.
        Standing::Away if machine::look(|_| ()).is_none() => drop(wait_until_served(true)),
        Standing::Away => refuse(),
    }
    if old {
        refuse_old_snapshot(about);
    }
}

/// Whether what this node has just been seen to lack, nobody was told of: no majority had gone on
/// without it. For what a client is told without reading data.
pub fn was_sure() -> bool {
    serves_for_sure() || !is_supervised() || matches!(look(), Standing::Serves(_))
}

/// Whether this node serves now, and a number that grows when others have gone on without it before.
pub(super) fn serves() -> (bool, GenNum) {
    let (standing, recovered_into) = look_and_compare();
    (matches!(standing, Standing::Serves(_)), recovered_into)
}

/// That number, unless this node is away. Waits while it moves to another generation.
pub(super) fn last_recovery_if_serving() -> Option<GenNum> {
    match look_and_compare() {
        (Standing::Serves(_), recovered_into) => Some(recovered_into),
        (Standing::Moves { .. }, _) => Some(wait_until_served(false).1),
        (Standing::Away, _) => None,
    }
}

/// Returns when this node serves; refuses if it does not.
pub fn await_service() {
    match look() {
        Standing::Serves(_) => {}
        Standing::Moves { .. } => drop(wait_until_served(false)),
        Standing::Away => refuse(),
    }
}

/// A transaction whose one snapshot is of a time when this node missed what others committed.
fn refuse_old_snapshot(about: &dyn Fn() -> About) {
    if OLD_SNAPSHOT.get() != statement_hooks::transaction() {
        OLD_SNAPSHOT.set(0);
    } else if statement_hooks::keeps_its_snapshot() && about() == About::Data {
        refuse_became_online();
    }
}

pub(super) fn refuse_became_online() -> ! {
    OLD_SNAPSHOT.set(statement_hooks::transaction());
    report::error(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "could not serialize access: this node became online during the transaction",
        "The transaction's snapshot is older than that.",
        "Try the transaction again.",
    )
}

/// Waits while the node moves into a new generation; if it is `new`, also while it looks for its
/// peers. Tells whether something was not settled meanwhile, and what [`look_and_compare`] says then.
fn wait_until_served(new: bool) -> (bool, GenNum) {
    let start = proc::now();
    let mut was_unsettled = false;
    let waits = |waits| shmem::node(|state| state.mine().waits = waits);
    waits(true);
    loop {
        proc::wait(None, Some(LOOK_US));
        if proc::interrupted() {
            waits(false);
            proc::check_interrupts();
        }
        let late = proc::now().since(start) > cluster::patience_us();
        let (standing, recovered_into) = look_and_compare();
        match standing {
            Standing::Serves(_) => {
                waits(false);
                return (was_unsettled, recovered_into);
            }
            Standing::Moves { unsettled } if !late => was_unsettled |= unsettled,
            Standing::Away if new && !late => {}
            Standing::Moves { .. } | Standing::Away => {
                waits(false);
                refuse();
            }
        }
    }
}

fn refuse() -> ! {
    // The snapshot outlasts a rollback to a savepoint.
    OLD_SNAPSHOT.set(statement_hooks::transaction());
    let (message, reason) = complaint();
    let detail = if statement_hooks::in_transaction_block() {
        format!("The transaction was rolled back. {reason}")
    } else {
        reason
    };
    let code = PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW;
    if guc::BREAK_CONNECTION.get() {
        report::fatal(code, message, &detail, HINT);
    }
    report::error(code, message, &detail, HINT);
}

/// The message users know, and why.
fn complaint() -> (String, String) {
    let status = match cluster::status() {
        // The machine has not heard yet what this process can see.
        NodeStatus::Online => NodeStatus::Isolated,
        status => status,
    };
    let mut reason = cluster::status_reason();
    if reason.is_empty() {
        reason = if machine::look(|node| node.may_lack_commits()) == Some(true) {
            "transactions from before it was online are not settled".to_owned()
        } else {
            Reason::NoMajority.to_string()
        };
    }
    (format!("[multimaster] node is not online: current status \"{status}\""), sentence(&reason))
}

/// Words as a sentence.
fn sentence(words: &str) -> String {
    let mut chars = words.chars();
    let first = chars.next().map(|c| c.to_ascii_uppercase());
    first.into_iter().chain(chars).chain(['.']).collect()
}
