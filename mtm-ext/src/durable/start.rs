//! What a restarting node finds.

use super::{Error, checkpoint};
use crate::pg::spi::Spi;
use crate::pg::sqlrun;
use crate::pg::walscan::{self, Item};
use crate::pg::xact::{self, XidStatus};
use crate::transaction::prepared;
use crate::transaction::wal_records::LogRecord;
use mtm_core::wire::DecodeError;
use mtm_core::{Gid, LocalXid, Lsn, NodeId, Xid};
use mtm_logrep::announcement::KEPT_PREFIX;
use mtm_logrep::journal::Entry;
use mtm_logrep::kept::Kept;
use mtm_node::restart::{Findings, FoundUser, Prepared, Restart, Word};
use mtm_node::{Below, Checkpoint, Found};
use std::collections::{BTreeMap, BTreeSet};

/// What to feed to the machine before `ScanComplete`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Start {
    /// For `Forgotten`.
    pub forgotten: Below,
    /// For `ScanComplete`.
    pub next: Xid,
    /// For `Found`, each once, in the order of gids.
    pub found: Vec<(Gid, Found)>,
    /// Users' two-phase transactions.
    pub users: Vec<FoundUser>,
    /// For `pass_stragglers`.
    pub stragglers: bool,
    /// Where the log ended at the server's last starts.
    pub starts: Vec<Lsn>,
    /// Where the log was read from: the last checkpoint's start.
    pub from: Lsn,
    /// Where it was read to.
    pub to: Lsn,
    /// How many records were read.
    pub records: u64,
}

/// Applies the rows of a transaction that was kept open when the server stopped, and prepares it.
pub type ApplyAgain = fn(&Gid, &[u8]);

/// Reads the last checkpoint, the log since then and what the server itself knows. For a worker
/// that is connected to the replicated database and in no transaction.
///
/// # Errors
/// When the file or the log cannot be read, or says what it cannot say.
pub(super) fn found_at_start(
    me: NodeId,
    cluster: u64,
    apply_again: ApplyAgain,
) -> Result<Start, Error> {
    let saved = checkpoint::read(me, cluster)?;
    let mut restart = Restart::new(&saved);
    let mut malformed = None;
    // What was kept open, and its rows.
    let mut rows: BTreeMap<Gid, Vec<u8>> = BTreeMap::new();
    let mut starts = Vec::new();
    // Own ones that a crash leaves prepared, if they have not ended; and what is given up, perhaps before the
    // log tells of it.
    let mut kept: BTreeMap<Gid, LocalXid> = BTreeMap::new();
    let mut taken_back = BTreeSet::new();
    // The checkpoint may know of one whose announcement the crash has lost: that is not left prepared.
    let mut announced = BTreeSet::new();
    let scanned = walscan::scan(saved.start, |item| {
        if let Item::Message { prefix: KEPT_PREFIX, content, .. } = item {
            match Kept::decode(content) {
                Ok(one) => _ = kept.insert(one.gid, one.xid),
                Err(error) => _ = malformed.get_or_insert(error),
            }
        }
        if let Item::Start(at) = item {
            starts.push(at);
        }
        match word_of(item, &mut rows) {
            Ok(Some(word)) => {
                if let Word::AbortAccepted(gid) | Word::Closed(gid) = &word {
                    taken_back.insert(*gid);
                }
                if let Word::Announced { gid, .. } = &word {
                    announced.insert(*gid);
                }
                if let Some(gid) = restart.read(word) {
                    rows.remove(&gid);
                }
            }
            Ok(None) => {}
            Err(error) => {
                malformed.get_or_insert(error);
            }
        }
    });
    let scanned = scanned.map_err(|error| Error::log(checkpoint::FILE, error))?;
    if let Some(error) = malformed {
        let why = format!("the WAL after {} has a malformed message: {error}", saved.start);
        return Err(Error::unusable(checkpoint::FILE, why));
    }
    let next = restart.next();
    let mut prepared = prepared();
    let is_lost = |(gid, xid): (&Gid, &LocalXid)| {
        let is_there = prepared.gids.contains(gid) || is_committed(*xid);
        // Of one that the commit log has dropped it says nothing; it was over long ago.
        let is_known = walscan::is_recent(*xid);
        restart.is_announced(gid)
            && announced.contains(gid)
            && !taken_back.contains(gid)
            && !is_there
            && is_known
            && !xact::was_rolled_back(*xid)
    };
    if let Some((gid, _)) = kept.iter().find(|one| is_lost(*one)) {
        let why = format!(
            "this server has recovered from a crash without the library \"multimaster\", and transaction {gid}, which \
             other nodes may have committed, is lost here; {}",
            crate::health::replacement_here()
        );
        super::stay_out("differs", &why);
    }
    for gid in restart.open() {
        if prepared.gids.insert(*gid) {
            let rows = rows.get(gid).map(Vec::as_slice).unwrap_or_default();
            apply_again(gid, rows);
            pgrx::log!("multimaster: transaction {gid}, promised before the start, is prepared");
        }
        // From here on PREPARE is what says that it is there.
        LogRecord::Closed(gid).write_durably();
    }
    let Findings { found, users } = restart.finish(&prepared, is_committed);
    let Checkpoint { forgotten, start: from, stragglers, .. } = saved;
    let (to, records) = (scanned.to, scanned.records);
    Ok(Start { forgotten, next, found, users, stragglers, starts, from, to, records })
}

/// What a record says about a transaction's fate, if anything.
pub(super) fn word_of(
    item: Item<'_>,
    rows: &mut BTreeMap<Gid, Vec<u8>>,
) -> Result<Option<Word>, DecodeError> {
    let gid_of = |text: &str| text.parse::<Gid>().ok();
    Ok(match item {
        Item::Commit { xid, gid } => Some(Word::Committed { xid, gid: gid.and_then(gid_of) }),
        // What is prepared now, the server itself knows best.
        Item::Prepare { .. } | Item::Start(_) => None,
        Item::Message { xid, prefix, content } => match Entry::decode(prefix, content)? {
            Some(Entry::Announced(announced)) => {
                Some(Word::Announced { gid: announced.gid, local: announced.xid })
            }
            Some(Entry::Marker(gid)) => Some(Word::Marked { xid, gid }),
            Some(Entry::User(work)) => {
                let (gid, operation) = (work.gid, prepared::operation(&work.operation)?);
                Some(Word::User { xid, gid, operation, decided: work.decided })
            }
            Some(Entry::UserPrepared(prepared)) => Some(Word::UserPrepared(prepared.gid)),
            Some(Entry::AbortAccepted(gid)) => Some(Word::AbortAccepted(gid)),
            Some(Entry::Installed(installed)) => Some(Word::Installed {
                gid: installed.gid,
                accepted_abort: installed.accepted_abort,
            }),
            Some(Entry::Open(open)) => {
                rows.insert(open.gid, open.rows);
                Some(Word::Opened { xid: open.xid, gid: open.gid })
            }
            Some(Entry::Closed(gid)) => Some(Word::Closed(gid)),
            // For those who recover from this node.
            Some(Entry::ParallelSafe(_) | Entry::Syncpoint(_)) | None => None,
        },
    })
}

/// What is prepared now.
fn prepared() -> Prepared {
    let all: Vec<(Option<String>, i64)> = sqlrun::in_transaction(|| {
        Spi::connect(|client| {
            let sql = "SELECT CASE WHEN pg_catalog.starts_with(gid, 'MTM-') THEN gid END, \
                       pg_catalog.int8in(pg_catalog.xidout(transaction)) \
                       FROM pg_catalog.pg_prepared_xacts \
                       WHERE database = pg_catalog.current_database()";
            let rows = client.select(sql, None, &[]).expect("a plain query");
            rows.filter_map(|row| Some((row.get(1).ok()?, row.get(2).ok()??))).collect()
        })
    });
    let gids = all.iter().filter_map(|(text, _)| text.as_ref()?.parse().ok()).collect();
    let local = all.iter().filter_map(|(_, local)| u32::try_from(*local).ok()).collect();
    Prepared { gids, local }
}

/// Whether the commit log shows this node's own transaction committed. What it has dropped was
/// over before the last checkpoint, whose list would say so.
pub(super) fn is_committed(xid: LocalXid) -> bool {
    walscan::is_recent(xid) && xact::status_of(xid) == XidStatus::Committed
}
