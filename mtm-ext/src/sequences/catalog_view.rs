//! What queries see of `pg_sequence`: what users defined, not this node's share of it.
//!
//! The server's `nextval` reads its step from that catalog, so the share has to stand there. Whoever
//! asks for a definition (`pg_dump`, `\d`, `information_schema.sequences`, `pg_sequences`, ORMs) means
//! the user's. So the planner gets a query in place of the catalog, as it gets one for a view. The same
//! holds for the sequences themselves when `pg_dump` reads them, and for the function that it reads them
//! with since version 18.

use super::{Superuser, is_permanent_sequence, pg_dump};
use crate::pg::compat::{self, Checked, expression_tree_walker, query_tree_walker};
use crate::pg::{next_hook, parse, rights, session, sqlrun, xact};
use core::ffi::{c_char, c_int, c_uint, c_void};
use mtm_core::sequence::Position;
use pgrx::pg_sys::{self, NodeTag};
use std::ffi::CString;

/// OID of `pg_sequence`.
const CATALOG: u32 = 2224;

/// The catalog's columns in their order. A record counts while the catalog holds a share of it, be it
/// a part of the values or a place in a short cycle: somebody without our hooks may have altered the
/// sequence.
const DEFINED: &core::ffi::CStr = c"SELECT s.seqrelid, s.seqtypid, coalesce(d.start, s.seqstart), \
    coalesce(d.increment, s.seqincrement), coalesce(d.max, s.seqmax), coalesce(d.min, s.seqmin), \
    s.seqcache, s.seqcycle FROM pg_catalog.pg_sequence s LEFT JOIN mtm.sequence_definitions d \
    ON d.sequence = s.seqrelid AND d.cycle = s.seqcycle AND d.min <= s.seqmin AND d.max >= s.seqmax \
    AND (d.cycle OR d.min = s.seqmin AND d.max = s.seqmax) AND (d.cycle AND d.increment = s.seqincrement \
    OR d.increment = s.seqincrement / d.stride AND s.seqincrement % d.stride = 0)";

static mut PREVIOUS: pg_sys::planner_hook_type = None;

/// Installs the hook.
pub(crate) fn init() {
    // SAFETY: at library load nothing runs beside us.
    unsafe {
        PREVIOUS = pg_sys::planner_hook;
        pg_sys::planner_hook = Some(planner);
    }
}

/// A plain frame: errors of the planner pass through it as they are.
unsafe extern "C-unwind" fn planner(
    query: *mut pg_sys::Query,
    text: *const c_char,
    options: c_int,
    params: pg_sys::ParamListInfo,
) -> *mut pg_sys::PlannedStmt {
    // SAFETY: the server's arguments; planning may scribble on its query.
    unsafe {
        if !may_read_sequences() {
            return next_hook::plan(PREVIOUS, query, text, options, params);
        }
        // The plan may have a sequence's value in it, and then asks for no rights when it runs.
        let is_for_this_role = pg_dump::is_reading();
        visit(query.cast(), core::ptr::null_mut());
        let plan = next_hook::plan(PREVIOUS, query, text, options, params);
        (*plan).dependsOnRole |= is_for_this_role;
        plan
    }
}

/// Whether this transaction has read the catalog of sequences of a cluster's database: a query that
/// does so holds a lock on it before it is planned. Or it is a dump, which needs no catalog if it is of
/// rows alone. All other queries cost a look into a table of this process.
extern "C-unwind" fn may_read_sequences() -> bool {
    if !session::is_in_cluster() {
        return false;
    }
    let tag = pg_sys::LOCKTAG {
        locktag_field1: xact::my_database(),
        locktag_field2: CATALOG,
        locktag_field3: 0,
        locktag_field4: 0,
        locktag_type: pg_sys::LockTagType::LOCKTAG_RELATION as u8,
        locktag_lockmethodid: pg_sys::DEFAULT_LOCKMETHOD as u8,
    };
    pg_dump::is_reading() || compat::holds_lock(&tag, pg_sys::AccessShareLock as i32)
}

/// Looks for the catalog in a query and all queries in it.
unsafe extern "C-unwind" fn visit(node: *mut pg_sys::Node, arg: *mut c_void) -> bool {
    if node.is_null() {
        return false;
    }
    // SAFETY: a node of the query, read as what its tag says.
    unsafe {
        if (*node).type_ != NodeTag::T_Query {
            return expression_tree_walker(node, visit, arg);
        }
        query_tree_walker(node.cast(), visit, arg, 0);
        replace_catalog(node.cast());
    }
    false
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn replace_catalog(query: *mut pg_sys::Query) {
    // SAFETY: a query that is being planned; its range table is a list of entries.
    unsafe {
        replace(
            query,
            |entry| entry.relid.to_u32() == CATALOG || is_dumped(entry),
            |read| shown(read),
        );
        for entry in parse::elements::<pg_sys::RangeTblEntry>((*query).rtable) {
            if (*entry).rtekind == pg_sys::RTEKind::RTE_FUNCTION && pg_dump::is_reading() {
                redirect((*entry).functions);
            }
        }
    }
}

/// Replaces relations where a query reads them; what changes or locks rows means the real one.
///
/// # Safety
/// It is being planned, and what is `shown` has their columns.
pub(super) unsafe fn replace(
    query: *mut pg_sys::Query,
    is_meant: impl Fn(&pg_sys::RangeTblEntry) -> bool,
    shown: impl Fn(Checked) -> Option<*mut pg_sys::Query>,
) {
    // SAFETY: a query's range table is a list of entries.
    unsafe {
        let entries = parse::elements::<pg_sys::RangeTblEntry>((*query).rtable);
        for (i, entry) in entries.into_iter().enumerate() {
            let number = i as c_int + 1;
            if (*entry).rtekind == pg_sys::RTEKind::RTE_RELATION
                && is_meant(&*entry)
                && (*query).resultRelation != number
                && (*query).rowMarks.is_null()
                && !wants_system_columns(query, number)
                && let Some(subquery) = shown(Checked { query, entry })
            {
                // As the rewriter does with a view.
                (*entry).rtekind = pg_sys::RTEKind::RTE_SUBQUERY;
                (*entry).subquery = subquery;
                (*entry).relid = pg_sys::InvalidOid;
                (*entry).relkind = 0;
                (*entry).rellockmode = 0;
                (*entry).tablesample = core::ptr::null_mut();
                (*entry).inh = false;
                compat::check_nothing(entry);
            }
        }
    }
}

/// Whether `pg_dump` asks where a sequence stands, and may do so; otherwise the server says that it
/// may not.
unsafe fn is_dumped(entry: *const pg_sys::RangeTblEntry) -> bool {
    // SAFETY: an entry for a relation, which is locked.
    unsafe {
        (*entry).relkind as u8 == pg_sys::RELKIND_SEQUENCE
            && pg_dump::is_reading()
            && is_permanent_sequence((*entry).relid)
            // The plan may have the value, and a function would keep it.
            && rights::User::current().security_context() == 0
            && pg_dump::may_read((*entry).relid)
    }
}

/// Puts our function in the place of the server's that says where a sequence stands.
unsafe fn redirect(functions: *mut pg_sys::List) {
    // SAFETY: the functions of an entry, in a transaction; ours has the same argument and columns, and
    // returns a set of one row.
    unsafe {
        for function in parse::elements::<pg_sys::RangeTblFunction>(functions) {
            let call = (*function).funcexpr.cast::<pg_sys::FuncExpr>();
            if parse::tag(call) == NodeTag::T_FuncExpr && (*call).funcid == compat::SEQUENCE_DATA {
                let ours = our_sequence_data();
                if ours != pg_sys::InvalidOid {
                    (*call).funcid = ours;
                    (*call).funcretset = true;
                }
            }
        }
    }
}

/// Our function, if the extension has it already.
fn our_sequence_data() -> pg_sys::Oid {
    // SAFETY: catalog look-ups; a query is being planned.
    unsafe { rights::mtm_function(c"sequence_data", &[pg_sys::REGCLASSOID]) }
}

/// The query that takes the place of a relation.
unsafe fn shown(read: Checked) -> Option<*mut pg_sys::Query> {
    // SAFETY: the caller's promise.
    unsafe {
        let relation = (*read.entry).relid;
        if relation.to_u32() == CATALOG {
            return defined(read);
        }
        // A session may only look like a dump, and keep its plan. The first version of the extension lacks the function.
        let (ours, role) = (our_sequence_data(), rights::User::current().role());
        let is_refused =
            |function| function != pg_sys::InvalidOid && !rights::may_call(role, function);
        let text = if ours == pg_sys::InvalidOid
            || is_refused(ours)
            || is_refused(compat::SEQUENCE_DATA)
        {
            let Position { last, called } = pg_dump::position(relation)?;
            format!("SELECT '{last}'::bigint, 0::bigint, {called}")
        } else {
            let number = relation.to_u32();
            format!("SELECT last_value, 0::bigint, is_called FROM mtm.sequence_data('{number}')")
        };
        // The user need not see our schema.
        let _superuser = Superuser::begin();
        analyzed(&CString::new(text).ok()?)
    }
}

/// A query of our own, ready to be planned.
pub(super) unsafe fn analyzed(text: &core::ffi::CStr) -> Option<*mut pg_sys::Query> {
    // SAFETY: inside a transaction, in which a query is being planned.
    unsafe {
        let raw = parse::parse_one(text)?;
        let queries = sqlrun::with_own_names(|| {
            let (text, none) = (text.as_ptr(), core::ptr::null_mut());
            pg_sys::pg_analyze_and_rewrite_fixedparams(raw, text, core::ptr::null(), 0, none)
        });
        parse::elements::<pg_sys::Query>(queries).first().copied()
    }
}

/// The query that takes the place of the catalog. The rights to read the catalog are asked as before;
/// our table is read as its owner. `None` while the extension is not there.
unsafe fn defined(read: Checked) -> Option<*mut pg_sys::Query> {
    // SAFETY: inside a transaction, in which a query is being planned.
    unsafe {
        let schema = pg_sys::get_namespace_oid(c"mtm".as_ptr(), true);
        if schema == pg_sys::InvalidOid
            || pg_sys::get_relname_relid(c"sequence_definitions".as_ptr(), schema)
                == pg_sys::InvalidOid
        {
            return None;
        }
        let _superuser = Superuser::begin();
        let query = analyzed(DEFINED)?;
        for entry in parse::elements::<pg_sys::RangeTblEntry>((*query).rtable) {
            let inner = Checked { query, entry };
            if (*entry).relid.to_u32() == CATALOG {
                inner.check_as(read);
            } else if (*entry).rtekind == pg_sys::RTEKind::RTE_RELATION {
                inner.check_role(pg_sys::Oid::from(pg_sys::BOOTSTRAP_SUPERUSERID));
            }
        }
        Some(query)
    }
}

/// A relation of a query, seen from `level` queries below.
struct Wanted {
    relation: c_int,
    level: c_uint,
}

/// Whether a query asks for `ctid`, `tableoid` and so on, which only a table has.
unsafe fn wants_system_columns(query: *mut pg_sys::Query, relation: c_int) -> bool {
    let mut wanted = Wanted { relation, level: 0 };
    // SAFETY: the walker gets our variable back.
    unsafe { query_tree_walker(query, is_system_column, (&raw mut wanted).cast(), 0) }
}

unsafe extern "C-unwind" fn is_system_column(node: *mut pg_sys::Node, arg: *mut c_void) -> bool {
    if node.is_null() {
        return false;
    }
    let wanted = arg.cast::<Wanted>();
    // SAFETY: a node of the query, read as what its tag says; `arg` is what was given above.
    unsafe {
        match (*node).type_ {
            NodeTag::T_Var => {
                let var = node.cast::<pg_sys::Var>();
                (*var).varno == (*wanted).relation
                    && (*var).varlevelsup == (*wanted).level
                    && (*var).varattno < 0
            }
            NodeTag::T_Query => {
                (*wanted).level += 1;
                let found = query_tree_walker(node.cast(), is_system_column, arg, 0);
                (*wanted).level -= 1;
                found
            }
            _ => expression_tree_walker(node, is_system_column, arg),
        }
    }
}
