//! UNLOGGED tables. The log does not have their rows, so each is only on the node where it was
//! written. That is said once in a session; SET LOGGED takes all of them to all nodes.

use super::{applying, context, emit, session};
use crate::pg::catalog::{self, Known, qualified_name};
use crate::pg::conn::{Conn, ConnError};
use crate::pg::encoding::{as_database, as_utf8};
use crate::pg::rights::{self, User};
use crate::pg::shmem::health::Values;
use crate::pg::{compat, parse, shmem, sqlrun};
use crate::report;
use crate::rows::query_as_owner::{self, Question};
use crate::rows::{self, query_as_user};
use crate::transaction::{peer_sessions, statement_hooks};
use mtm_core::NodeId;
use mtm_logrep::ddl::{Flags, Message, Rows, Statement};
use pgrx::{PgLogLevel, PgSqlErrorCode, pg_sys};
use std::cell::{Cell, RefCell};

/// Bytes of rows that travel at a time.
const BATCH: usize = 1 << 20;

/// Says where the rows are, if a statement has just made one of these relations UNLOGGED.
pub(super) fn tell(relations: &[pg_sys::Oid]) {
    thread_local! {
        static TOLD: Cell<bool> = const { Cell::new(false) };
    }
    if TOLD.get() {
        return;
    }
    if let Some(table) = relations.iter().copied().find(|relation| is_new(*relation)) {
        TOLD.set(true);
        let name = sqlrun::relation_name(table);
        report::say(
            PgLogLevel::NOTICE,
            PgSqlErrorCode::ERRCODE_SUCCESSFUL_COMPLETION,
            format!(
                "rows of unlogged table \"{name}\" are only on the node where they are written"
            ),
            "",
            "If all nodes need them, use ALTER TABLE ... SET LOGGED, or turn on \"multimaster.unlogged_as_logged\" for new tables.",
        );
    }
}

/// Whether it is an unlogged table with files made in this transaction.
fn is_new(relation: pg_sys::Oid) -> bool {
    // SAFETY: inside a transaction; NULL if the relation is gone.
    unsafe {
        let rel = pg_sys::RelationIdGetRelation(relation);
        if rel.is_null() {
            return false;
        }
        let class = (*rel).rd_rel;
        let found = (*class).relkind as u8 == pg_sys::RELKIND_RELATION
            && (*class).relpersistence as u8 == pg_sys::RELPERSISTENCE_UNLOGGED
            && ((*rel).rd_createSubid != 0 || compat::has_new_files(rel));
        pg_sys::RelationClose(rel);
        found
    }
}

thread_local! {
    /// The last transaction after whose ALTER TABLE the text of an old row did not say what the row has become.
    static RESHAPED: Cell<Option<u32>> = const { Cell::new(None) };
}

/// A statement may make this transaction such a one.
pub(super) fn note_reshaping() {
    RESHAPED.set(Some(statement_hooks::transaction()));
}

/// Whether a command of ALTER TABLE does.
///
/// # Safety
/// It is live.
pub(super) unsafe fn reshapes(table: pg_sys::Oid, command: &pg_sys::AlterTableCmd) -> bool {
    use pg_sys::AlterTableType::{AT_AddColumn, AT_AlterColumnType, AT_DropColumn};
    use pg_sys::{INT2OID, INT4OID, INT8OID, NUMERICOID, TEXTOID, VARCHAROID};
    /// A cast makes of these what the new type makes of their text. Not so of a time with a zone, for one.
    const PLAIN: [pg_sys::Oid; 6] = [INT2OID, INT4OID, INT8OID, NUMERICOID, TEXTOID, VARCHAROID];
    if command.subtype != AT_AlterColumnType {
        return [AT_AddColumn, AT_DropColumn].contains(&command.subtype);
    }
    // SAFETY: the caller's promise; a new type comes as a column, whose default is the expression of USING.
    unsafe {
        let old = pg_sys::get_atttype(table, pg_sys::get_attnum(table, command.name));
        !(PLAIN.contains(&old) && (*command.def.cast::<pg_sys::ColumnDef>()).raw_default.is_null())
    }
}

/// Whether this transaction may have added, dropped or computed a column of the table, perhaps through a parent; or changed
/// a type within it.
fn has_changed_columns(table: pg_sys::Oid) -> bool {
    if RESHAPED.get() != Some(statement_hooks::transaction()) {
        return false;
    }
    // SAFETY: look-ups inside a transaction; only the header of each row is read.
    rows::types_of_rows(table).into_iter().any(|of| unsafe {
        let columns = (pg_sys::AttributeRelationId.to_u32(), pg_sys::AttributeRelidNumIndexId);
        let values = (pg_sys::EnumRelationId.to_u32(), pg_sys::EnumTypIdLabelIndexId);
        catalog::has_written(columns, (1, pg_sys::get_typ_typrelid(of)), |_| true)
            || catalog::has_written(values, (2, of), |_| true)
    })
}

thread_local! {
    /// A transaction, and the tables whose rows other nodes may lose by it. Until it commits they still show them.
    static EMPTIED: RefCell<(u32, Vec<pg_sys::Oid>)> = const { RefCell::new((0, Vec::new())) };
}

/// Notes such a table, and returns whether it was one before.
fn note_emptied(table: pg_sys::Oid) -> bool {
    let transaction = statement_hooks::transaction();
    EMPTIED.with_borrow_mut(|emptied| {
        if emptied.0 != transaction {
            *emptied = (transaction, Vec::new());
        }
        let was_one = emptied.1.contains(&table);
        emptied.1.extend((!was_one).then_some(table));
        was_one
    })
}

/// Other nodes empty an unlogged table together with one that it refers to.
pub(super) fn note_truncated(table: pg_sys::Oid) {
    if catalog::persistence(table) == Some(pg_sys::RELPERSISTENCE_UNLOGGED) {
        note_emptied(table);
    }
}

/// Whether SET LOGGED by this user makes a table's rows those of all nodes.
fn becomes_common(table: pg_sys::Oid) -> bool {
    // SAFETY: catalog look-ups of a table that the first has found; who may not alter it is told by the server.
    unsafe {
        pg_sys::get_rel_relkind(table) as u8 == pg_sys::RELKIND_RELATION
            && pg_sys::get_rel_persistence(table) as u8 == pg_sys::RELPERSISTENCE_UNLOGGED
            && compat::is_owner_of_relation(table, pg_sys::GetUserId())
            && !super::is_local(table)
    }
}

/// Within what every node executes by itself, SET LOGGED brings no rows. It is not refused: a script that has filled the
/// table has done so alike on all nodes.
///
/// # Safety
/// A utility statement, inside a transaction.
pub(super) unsafe fn warn_of_own_rows(stmt: *const pg_sys::Node) {
    let is_of_each = session::everywhere() || session::within_extension() && session::replicates();
    if !is_of_each || applying::running() {
        return;
    }
    // SAFETY: the caller's promise; what has such a command is an ALTER TABLE.
    let table = unsafe {
        let logs = !parse::commands(stmt, pg_sys::AlterTableType::AT_SetLogged).is_empty();
        logs.then(|| parse::look_up((*stmt.cast::<pg_sys::AlterTableStmt>()).relation))
    };
    let older = table.filter(|table| becomes_common(*table)).and_then(catalog::known_to_others);
    if let Some(Known { name, .. }) = older {
        report::warning(
            format!("each node keeps its own rows of table {name}, which becomes logged"),
            "Within an extension's script or a remote function, SET LOGGED does not bring them together.",
            "Unless the table was empty on all nodes, SELECT * FROM mtm.compare() shows what differs.",
        );
    }
}

/// Before SET LOGGED: takes the rows that other nodes have of this table. They lose them when they
/// execute the statement, and get all of them from here.
pub(super) fn gather(table: pg_sys::Oid) {
    if !becomes_common(table) {
        return;
    }
    // SAFETY: the lock of the statement to come.
    unsafe { pg_sys::LockRelationOid(table, pg_sys::AccessExclusiveLock as i32) };
    // It may have got another owner during the wait, or be gone.
    if !rights::owns(table) {
        return;
    }
    // On other nodes its name may still be another table's. One that this transaction has made has no rows there.
    let Some(known) = catalog::known_to_others(table) else { return };
    let name = as_utf8(&qualified_name(table));
    // A rewrite earlier in this transaction comes first on the peers, too: their rows are moved.
    let moved = is_new(table);
    // Without new files that was rolled back.
    let outdated = if note_emptied(table) && moved {
        Some((
            "This transaction has truncated the table, or has taken those rows already.",
            "Run SET LOGGED in a transaction of its own.",
        ))
    } else {
        has_changed_columns(table).then_some((
            "This transaction has changed the table's columns or their types, and those rows have the old ones.",
            "Run SET LOGGED first, and change the columns afterwards.",
        ))
    };
    let mut taken = Vec::new();
    let mut seen: Vec<String> = old_rows(table, &name).into_iter().collect();
    for node in shmem::header().peers_set() {
        if !shmem::other_members().contains(node) {
            report::warning(
                format!("node {node} is away, and will lose its rows of unlogged table {name}"),
                "",
                "To keep them, roll back and wait until it is online.",
            );
            // It may return before the commit.
            taken.push((node, EMPTY.to_owned()));
            continue;
        }
        match take(node, table, &known, &mut seen, outdated) {
            Ok(state) => taken.extend(state.map(|state| (node, state))),
            Err(error) => peer_sessions::refuse(
                node,
                &format!("for its rows of unlogged table {name}"),
                &error,
                "Try again when all nodes are online.",
            ),
        }
    }
    // Without a vote the comparison might fail first in a replay, and keep that node out.
    if !moved && taken.iter().any(|(node, _)| shmem::other_members().contains(*node)) {
        compare(table, &name, &taken);
    }
}

/// How a session on another node reads a table: with the rights of its owner, who may have written what runs
/// meanwhile. The session itself is a superuser's, and must not even fetch rows otherwise.
const READS: [&str; 2] = [
    known_from_library!(
        "FUNCTION pg_temp.mtm_open_on_table(oid, text) RETURNS void",
        "open_on_table_wrapper"
    ),
    known_from_library!(
        "FUNCTION pg_temp.mtm_fetch_from_table(oid, int) RETURNS text",
        "fetch_from_table_wrapper"
    ),
];

/// Before a superuser's session reads a relation by name: whatever bears the name there by then, no function of
/// a view runs. Servers before 15.8 have no such setting.
const NO_VIEWS: &str = "SELECT pg_catalog.set_config(name, 'view, foreign-table', false) \
    FROM pg_catalog.pg_settings WHERE name = 'restrict_nonsystem_relation_kind'";

/// The [`state`] of a table without rows.
const EMPTY: &str = "0 0";

/// Which versions of rows a table has.
fn state(name: &str) -> String {
    format!(
        "SELECT pg_catalog.count(*)::text || ' ' || coalesce(pg_catalog.sum( \
         pg_catalog.hashtextextended(t.xmin::text || t.ctid::text, 0)), 0)::text FROM ONLY {name} t"
    )
}

/// Which rows of a table, as SQL, may be copies that the first release has left.
///
/// There SET UNLOGGED left all rows on all nodes: they are the same there, as old as their files, and older
/// than what the update from there has made. Since then only the node that executes it keeps any. The age of
/// a frozen row turns negative after 2^31 transactions.
fn is_old(table: &str) -> String {
    format!(
        "t.xmin::text = ANY (ARRAY(SELECT c.xmin::text FROM pg_catalog.pg_class c, pg_catalog.pg_class f \
         WHERE f.oid = {table} AND (c.oid IN (f.oid, f.reltoastrelid) \
           OR c.oid IN (SELECT indexrelid FROM pg_catalog.pg_index WHERE indrelid = f.oid)))) \
         AND pg_catalog.age(t.xmin) > coalesce((SELECT pg_catalog.age(a.xmin) & 4294967295 \
           FROM pg_catalog.pg_attribute a JOIN pg_catalog.pg_class c ON c.oid = attrelid \
           JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace \
           WHERE nspname = 'mtm' AND relname = 'full_identities' AND attname = 'relation'), -1)"
    )
}

/// How many old rows there are, and which.
fn old_rows_query(table: &str, name: &str) -> String {
    format!(
        "SELECT pg_catalog.count(*)::text || ' ' || \
         pg_catalog.sum(pg_catalog.hashtextextended(pg_catalog.record_out(t.*)::text, 0))::text \
         FROM ONLY {name} t WHERE {}",
        is_old(table)
    )
}

/// The same of this node; `None` if there are none.
fn old_rows(table: pg_sys::Oid, name: &str) -> Option<String> {
    let query = parse::c_text(&as_database(&old_rows_query(&table.to_u32().to_string(), name)));
    let found = query_as_owner::rows(Question { table, query: &query, values: Values::Ours });
    values(&String::from_utf8_lossy(&found)).next().flatten()
}

/// The values in rows of one column.
fn values(rows: &str) -> impl Iterator<Item = Option<String>> {
    rows.split_terminator('\n').filter_map(|row| query_as_user::cells(row).pop())
}

/// Before the peers execute the statement: each refuses if its rows are not those that were taken.
/// One that recovers can refuse nothing.
fn compare(table: pg_sys::Oid, name: &str, taken: &[(NodeId, String)]) {
    let quoted = |text: &str| String::from_utf8_lossy_owned(parse::literal(text.as_bytes()));
    let cases: String =
        taken.iter().map(|(node, state)| format!(" WHEN {node} THEN {}", quoted(state))).collect();
    let message = quoted(&format!("rows of unlogged table {name} have changed meanwhile"));
    let refuse = format!(
        "RAISE EXCEPTION USING ERRCODE = '40001', MESSAGE = {message}, HINT = 'Try again.';"
    );
    // The name may be a view's there, which must not be read past forced policies. It can still become one with its
    // schema's: so all rows are read as a sample, which the server takes of no view.
    let body = format!(
        "BEGIN LOCK TABLE ONLY {name} IN ACCESS EXCLUSIVE MODE; \
         IF (SELECT relkind <> 'r' OR pg_get_userbyid(relowner) <> current_user \
           FROM pg_class WHERE oid = {}::regclass) THEN {refuse} END IF; \
         IF ({} TABLESAMPLE system (100)) <> (SELECT CASE my_node_id{cases} END FROM mtm.status() WHERE status = 'online') \
         THEN {refuse} END IF; END",
        quoted(name),
        state(name)
    );
    let (transaction_time, statement_time) = context::times();
    let owner = User::of_owner(table).past_policies();
    rights::require_plpgsql(owner.role());
    context::lock_name(owner.role());
    emit(&Message::Statement(Statement {
        rows: Rows::None,
        flags: Flags::NONE,
        transaction_time,
        statement_time,
        session_user: context::identity().session_user,
        current_user: catalog::role_name(owner.role()),
        security_context: owner.security_context(),
        text: as_database(&format!("DO LANGUAGE plpgsql {}", quoted(&body))),
        settings: vec![
            (b"search_path".to_vec(), b"pg_catalog, pg_temp".to_vec()),
            // The planner would call functions of checks, and of other owners' partition keys.
            (b"constraint_exclusion".to_vec(), b"off".to_vec()),
        ],
    }));
    emit(&Message::End);
}

/// Takes the rows that one node has, but not copies of what was `seen` elsewhere. Returns their state; `None` if the
/// table is not there yet. If they would be `outdated`, that is the detail and the hint of an ERROR for any.
fn take(
    node: NodeId,
    table: pg_sys::Oid,
    known: &Known,
    seen: &mut Vec<String>,
    outdated: Option<(&str, &str)>,
) -> Result<Option<String>, ConnError> {
    let name = &known.name;
    let mut conn = peer_sessions::connect(node)?;
    match READS.iter().try_for_each(|function| conn.query(function, &[]).map(drop)) {
        Ok(()) => {}
        Err(ConnError::Server { sqlstate, .. }) if sqlstate == "42883" => report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("cannot take the rows of unlogged table {name} from node {node}"),
            "The node runs an older release, which would read them with a superuser's rights.",
            "Update all nodes first.",
        ),
        Err(error) => return Err(error),
    }
    for setting in [NO_VIEWS, "BEGIN ISOLATION LEVEL REPEATABLE READ"] {
        conn.query(setting, &[])?;
    }
    match conn.query(&format!("LOCK TABLE ONLY {name} IN ACCESS SHARE MODE"), &[]) {
        Ok(_) => {}
        // Not committed there yet: undefined table, invalid schema, no table.
        Err(ConnError::Server { sqlstate, .. })
            if ["42P01", "3F000", "42809"].contains(&&*sqlstate) =>
        {
            return Ok(None);
        }
        Err(error) => return Err(error),
    }
    // Likewise if something else has the name there. From here on the table goes by its number: the lock does not
    // keep its schema from being renamed, and then a query that names it is refused.
    let find = "SELECT oid, pg_catalog.pg_get_userbyid(relowner) FROM pg_catalog.pg_class \
                WHERE oid = pg_catalog.to_regclass($1) AND relkind = 'r' AND relpersistence = 'u'";
    let mut found = conn.query(find, &[name])?.into_iter().flatten().flatten();
    let (Some(theirs), Some(owner)) = (found.next(), found.next()) else { return Ok(None) };
    known.check_owner(node, &owner);
    let open = |conn: &mut Conn, query: &str| {
        // With exact types, so that no namesake could fit better: the owner's functions run in that session.
        let open = "SELECT pg_temp.mtm_open_on_table($1::pg_catalog.oid, $2::pg_catalog.text)";
        conn.query(open, &[&theirs, query]).map(drop)
    };
    let fetch = |conn: &mut Conn| {
        let fetch =
            format!("SELECT pg_temp.mtm_fetch_from_table({theirs}::pg_catalog.oid, {BATCH})");
        let rows = conn.query(&fetch, &[])?.into_iter().flatten().flatten().next();
        Ok::<_, ConnError>(rows.unwrap_or_default())
    };
    let mut one = |query: &str| {
        open(&mut conn, query)?;
        Ok::<_, ConnError>(values(&fetch(&mut conn)?).next().flatten())
    };
    let (state, old) = (one(&state(name))?, one(&old_rows_query(&theirs, name))?);
    let has_copies = old.as_ref().is_some_and(|old| seen.contains(old));
    seen.extend(old);
    // As one value. Not by a cast to text: the table's owner may have made one, which says something else.
    let mut rows = format!("SELECT COALESCE(t.*) FROM ONLY {name} t");
    if has_copies {
        rows = format!("{rows} WHERE NOT ({})", is_old(&theirs));
    }
    open(&mut conn, &rows)?;
    loop {
        let rows = fetch(&mut conn)?;
        if rows.is_empty() {
            return Ok(state);
        }
        if let Some((detail, hint)) = outdated {
            report::error(
                PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
                format!("cannot take the rows of unlogged table {name} from node {node}"),
                detail,
                hint,
            );
        }
        let rows: Vec<_> = values(&rows).flatten().map(String::into_bytes).collect();
        super::harmless_look::does_more();
        // As they were written. The path is left to the functions of indexes.
        let [_path, literals @ ..] = context::LITERALS;
        context::with_settings(&literals, || rows::store(table, &rows));
    }
}
