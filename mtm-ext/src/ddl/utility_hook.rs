//! The server's utility hook.

use super::captured::Captured;
use super::statement_stack::{self, Running};
use super::two_phase_statements::{self, Course};
use super::{
    announcement, applying, capture, changed_objects, classify, concurrently, create_table_as,
    enums, generated_names, import_foreign_schema, lock_holders, object_access, partition_bounds,
    redirected_calls, resets, session, sets, shared_objects, side_effects, touched_relations,
    unannounced, unlogged_as_logged,
};
use crate::guc::guesses;
use crate::pg::parse::{strings, tag};
use crate::pg::{bgworker, compat, next_hook, parse, session as of_nodes, xact};
use crate::sequences;
use crate::transaction::{notify, writes_past_cluster};
use pgrx::PgTryBuilder;
use pgrx::pg_sys::panic::{CaughtError, ErrorReportWithLevel};
use pgrx::pg_sys::{self, NodeTag};
use std::ffi::c_char;
use std::panic::AssertUnwindSafe;

static mut PREVIOUS: pg_sys::ProcessUtility_hook_type = None;

/// Installs all hooks of this module, at library load.
pub(crate) fn init() {
    // SAFETY: at library load nothing runs beside us.
    unsafe {
        PREVIOUS = pg_sys::ProcessUtility_hook;
        pg_sys::ProcessUtility_hook = Some(process_utility);
    }
    object_access::init();
    super::compiled_functions::init();
    super::remote_functions::init();
    redirected_calls::init();
}

next_hook::utility_hook!(process_utility, run_utility);

unsafe fn run_utility(call: next_hook::Utility) {
    // SAFETY: the server's arguments. This frame has nothing to drop, so errors of the server pass
    // through it as they are; what is to be remembered meanwhile, `statement_stack` keeps.
    unsafe {
        let call = redirected_calls::in_arguments(call);
        let begun = before(call.pstmt, call.query, call.context);
        if begun.course == Course::Done {
            return;
        }
        let (pstmt, query) = (begun.pstmt, begun.query);
        let context = without_events(pstmt, call.context);
        next_hook::utility(PREVIOUS, next_hook::Utility { pstmt, query, context, ..call });
        if begun.number != 0 {
            after(begun);
        } else if begun.course == Course::Reset {
            resets::follow((*pstmt).utilityStmt.cast());
        }
    }
}

/// What event triggers do is done on the origin, and travels. The server lets none fire for parts of a
/// statement, not even those that fire always.
unsafe fn without_events(
    pstmt: *const pg_sys::PlannedStmt,
    context: pg_sys::ProcessUtilityContext::Type,
) -> pg_sys::ProcessUtilityContext::Type {
    // SAFETY: a utility statement.
    let (tag, fires_none) = (unsafe { tag((*pstmt).utilityStmt) }, of_nodes::is_replica());
    // These may only be statements by themselves.
    let alone = matches!(
        tag,
        NodeTag::T_CreateSubscriptionStmt
            | NodeTag::T_AlterSubscriptionStmt
            | NodeTag::T_DropSubscriptionStmt
            | NodeTag::T_ReindexStmt
            | NodeTag::T_ClusterStmt
            | NodeTag::T_VacuumStmt
    );
    // What every node executes by itself has its origin's role.
    let is_whole = super::temporary_in_scripts::is_like_a_session();
    // SAFETY: a utility statement.
    if applying::running() && fires_none && !alone && !is_whole || unsafe { is_of_nodes(pstmt) } {
        pg_sys::ProcessUtilityContext::PROCESS_UTILITY_SUBCOMMAND
    } else {
        context
    }
}

/// Whether another node makes one of this library's functions known to its session here. An event trigger is
/// for what users do, and its function may be anybody's.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn is_of_nodes(pstmt: *const pg_sys::PlannedStmt) -> bool {
    // SAFETY: the caller's promise; the node is read as what its tag says, and names are C strings.
    unsafe {
        let stmt = (*pstmt).utilityStmt;
        tag(stmt) == NodeTag::T_CreateFunctionStmt
            && xact::is_application(of_nodes::ADMIN_NAME)
            && pg_sys::superuser()
            && matches!(
                &strings((*stmt.cast::<pg_sys::CreateFunctionStmt>()).funcname)[..],
                [schema, name] if schema == b"pg_temp" && name.starts_with(b"mtm_")
            )
    }
}

/// A statement that is about to run.
#[derive(Clone, Copy)]
#[repr(C)]
struct Begun {
    /// What the server is to execute.
    pstmt: *mut pg_sys::PlannedStmt,
    /// The string that it comes from.
    query: *const c_char,
    course: Course,
    /// Its number in [`statement_stack`]; 0 if nothing is to be done afterwards.
    number: u64,
    /// Whether this session's user gave it, and not another node.
    origin: bool,
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn before(
    pstmt: *mut pg_sys::PlannedStmt,
    query: *const c_char,
    context: pg_sys::ProcessUtilityContext::Type,
) -> Begun {
    let nothing = Begun { pstmt, query, course: Course::Server, number: 0, origin: false };
    // SAFETY: the server's argument.
    if unsafe { resets::concerns((*pstmt).utilityStmt) } {
        return Begun { course: Course::Reset, ..nothing };
    }
    // SAFETY: the server's argument.
    if unsafe { is_of_the_session((*pstmt).utilityStmt) } {
        return nothing;
    }
    statement_stack::keep_relabeled();
    // SAFETY: the server's argument.
    unsafe {
        super::local_tables::recognize((*pstmt).utilityStmt);
        writes_past_cluster::check_default((*pstmt).utilityStmt);
        if tag((*pstmt).utilityStmt) == NodeTag::T_LockStmt {
            writes_past_cluster::locks(crate::transaction::statement_hooks::transaction());
        }
        two_phase_statements::check_name((*pstmt).utilityStmt);
        super::own_objects::check_statement((*pstmt).utilityStmt);
        super::temporary_in_scripts::check_statement((*pstmt).utilityStmt);
        super::interpreters::check_statement((*pstmt).utilityStmt);
        super::deferred_triggers::check_statement((*pstmt).utilityStmt);
        super::maintenance::flush_for_vacuum((*pstmt).utilityStmt);
        super::unlogged::warn_of_own_rows((*pstmt).utilityStmt);
    }
    let is_watched = super::watched::are_watched()
        // SAFETY: the server's argument.
        || super::watched::vacuums_elsewhere() && unsafe { shared_objects::concerns_roles((*pstmt).utilityStmt) };
    let skips = is_watched && {
        // SAFETY: the server's arguments.
        unsafe { side_effects::skips_statement(pstmt, query, context) }
    };
    if skips {
        return Begun { course: Course::Done, ..nothing };
    }
    // SAFETY: the server's argument.
    if unsafe { notify::skips((*pstmt).utilityStmt) } {
        return Begun { course: Course::Done, ..nothing };
    }
    // SAFETY: the server's argument.
    unsafe { classify::refuse_if_read_only((*pstmt).utilityStmt) };
    let applying = applying::running();
    let origin = !applying && session::replicates();
    // The peers fire the event triggers around a script, too.
    // SAFETY: reads a variable of the session.
    let in_script = unsafe { pg_sys::creating_extension } || session::within_sent_extension();
    // SAFETY: the server's argument.
    let imported = unsafe { import_foreign_schema::is_imported((*pstmt).utilityStmt, context) };
    let part = context == pg_sys::ProcessUtilityContext::PROCESS_UTILITY_SUBCOMMAND;
    let derived = in_script || part && !imported;
    let mut indexed = None;
    if origin && !derived {
        // SAFETY: the server's argument.
        let looked = attempt(|| unsafe {
            if guesses() {
                // Before the index's definition: who has the table may go on to that.
                indexed = lock_holders::enter_table_of_part((*pstmt).utilityStmt);
            }
            lock_holders::await_changes_elsewhere((*pstmt).utilityStmt);
            Running::default()
        });
        // A look that is refused keeps no lock.
        indexed.take_if(|_| looked.refused.is_some());
    }
    // SAFETY: the server's argument.
    unsafe { lock_holders::lock_shared((*pstmt).utilityStmt) };
    if !origin && !applying {
        // SAFETY: the server's argument.
        let pstmt = unsafe { unlogged_as_logged::statement(pstmt, part) };
        // SAFETY: the server's arguments.
        let number = unsafe { watch_unsent(pstmt, query, derived, imported) };
        // SAFETY: the server's arguments.
        return match unsafe { shared_objects::before(pstmt, query) } {
            shared_objects::Looked::Runs(pstmt) => Begun { pstmt, number, ..nothing },
            shared_objects::Looked::Idle => {
                let running = Running { captured: Some(Captured::Skipped), ..Running::default() };
                Begun { number: statement_stack::begin(running), ..nothing }
            }
        };
    }
    let top_level = context == pg_sys::ProcessUtilityContext::PROCESS_UTILITY_TOPLEVEL;

    let mut renamed = None;
    if origin && !derived {
        // What is wrong with the statement the server says in a moment.
        // SAFETY: the server's argument.
        attempt(|| unsafe {
            lock_holders::await_users_elsewhere((*pstmt).utilityStmt, top_level);
            Running::default()
        });
        // SAFETY: the server's argument.
        attempt(|| unsafe {
            if guesses() {
                renamed = lock_holders::renamed::of((*pstmt).utilityStmt);
                lock_holders::lock_written_by_name((*pstmt).utilityStmt);
            }
            Running::default()
        });
    } else if !part && guesses() {
        // SAFETY: the server's argument.
        renamed = unsafe { lock_holders::renamed::of((*pstmt).utilityStmt) };
    }
    // SAFETY: the server's argument.
    let hashed = if origin { unsafe { super::passwords::with_verifier(pstmt) } } else { None };
    let pstmt = hashed.unwrap_or(pstmt);
    if origin && !derived {
        // SAFETY: the server's argument.
        unsafe { partition_bounds::refuse_within_schema((*pstmt).utilityStmt) };
    }
    let (mut computes, mut unsound) = (false, None);
    // SAFETY: the server's argument.
    if origin && !derived && unsafe { partition_bounds::are_written((*pstmt).utilityStmt) } {
        let looked = attempt(|| {
            // SAFETY: as above.
            computes = unsafe { partition_bounds::are_sound((*pstmt).utilityStmt) };
            Running::default()
        });
        // Its limits were not computed, so the statement must not end well.
        unsound = looked.refused;
    }
    // SAFETY: the server's arguments.
    let limits = if computes { unsafe { partition_bounds::computed(pstmt, query) } } else { None };
    let (pstmt, query) = limits.unwrap_or((pstmt, query));
    let lists = origin && !derived && guesses();
    // SAFETY: the server's arguments.
    let listed = if lists { unsafe { sets::granted(pstmt, query) } } else { None };
    let (pstmt, query) = listed.unwrap_or((pstmt, query));
    // SAFETY: the server's argument, or one that was read anew in its place.
    let pstmt = unsafe { unlogged_as_logged::statement(pstmt, part) };
    // SAFETY: the server's arguments.
    let look = || unsafe { look(pstmt, query, origin && !derived, imported, part && !imported) };
    // SAFETY: the server's arguments.
    let may_be_idle = origin && !derived && !imported && unsafe { may_be_idle(pstmt, query) };
    let mut running = match origin {
        true => attempt_with(may_be_idle, look),
        false => look(),
    };
    (running.may_be_idle, running.indexed) = (may_be_idle, indexed);
    (running.is_part, running.is_of_origin, running.renamed) = (part && !imported, origin, renamed);
    running.refused = running.refused.or(unsound);
    // SAFETY: the server's argument.
    running.relabels = unsafe { tag((*pstmt).utilityStmt) } == NodeTag::T_SecLabelStmt;
    // SAFETY: the server's argument.
    running.detaches_in_steps = origin && unsafe { concurrently::detaches((*pstmt).utilityStmt) };
    // SAFETY: the server's argument.
    unsafe { refuse_before_commits(pstmt, &mut running) };
    let course = match origin {
        // SAFETY: the server's arguments.
        true if unsafe { concurrently::repair(pstmt, top_level) } => Course::Done,
        // SAFETY: the server's arguments.
        true => unsafe { two_phase_statements::before(pstmt, top_level) },
        false => Course::Server,
    };
    if course == Course::Done {
        return Begun { pstmt, query, course, number: 0, origin };
    }
    Begun {
        pstmt,
        query,
        course,
        number: statement_stack::begin(running),
        origin: origin && !derived,
    }
}

/// Whether only its effects tell if a statement has done anything.
unsafe fn may_be_idle(pstmt: *const pg_sys::PlannedStmt, query: *const c_char) -> bool {
    // SAFETY: the caller hands on the server's arguments.
    unsafe {
        announcement::awaits_effect((*pstmt).utilityStmt)
            && announcement::may_be_idle(&parse::own_text(pstmt, query))
    }
}

/// Before a statement of which the peers hear nothing. Returns its number if it is to be looked at afterwards.
unsafe fn watch_unsent(
    pstmt: *const pg_sys::PlannedStmt,
    query: *const c_char,
    derived: bool,
    imported: bool,
) -> u64 {
    let is_past = writes_past_cluster::is_past();
    // SAFETY: the caller hands on the server's arguments.
    unsafe {
        let number = if is_past && !derived { check_rights(pstmt, query, imported) } else { 0 };
        let may_write = || is_past && writes_past_cluster::may_write();
        if number == 0
            && create_table_as::may_create((*pstmt).utilityStmt)
            && of_nodes::is_in_cluster()
            && !may_write()
        {
            return statement_stack::begin(Running::default());
        }
        number
    }
}

/// Before a statement of a session that writes past the cluster. Returns its number if it could not be
/// looked at: the server will say why, and if it does not, the statement is refused after all. Also if its effects are to
/// be held against the look.
unsafe fn check_rights(
    pstmt: *const pg_sys::PlannedStmt,
    query: *const c_char,
    imported: bool,
) -> u64 {
    let mut reach = capture::Past::Writes;
    let mut running = attempt(|| {
        // SAFETY: the caller hands on the server's arguments.
        reach = unsafe { capture::past_the_cluster(pstmt, query, imported) };
        Running::default()
    });
    // SAFETY: as above.
    unsafe { refuse_before_commits(pstmt, &mut running) };
    match reach {
        _ if running.refused.is_some() => {}
        capture::Past::Writes => writes_past_cluster::writes(),
        capture::Past::Harmless => {}
        // It may find something else when it runs.
        capture::Past::SoFar(_) if writes_past_cluster::may_write() => {}
        capture::Past::SoFar(captured) => running.captured = Some(captured),
    }
    let is_watched = running.refused.is_some() || running.captured.is_some();
    if is_watched { statement_stack::begin(running) } else { 0 }
}

/// A statement that could not be looked at is refused at its end, which is too late for one that commits on its way.
unsafe fn refuse_before_commits(pstmt: *const pg_sys::PlannedStmt, running: &mut Running) {
    // SAFETY: the caller hands on the server's argument.
    let commits = |_: &mut CaughtError| unsafe { concurrently::commits((*pstmt).utilityStmt) };
    if let Some(error) = running.refused.take_if(commits) {
        error.rethrow();
    }
}

/// Statements about the session and the borders of its transactions, which leave nothing to do. They
/// must also work in a transaction that has failed, where nothing can be looked up.
unsafe fn is_of_the_session(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: each arm reads the node as what its tag says.
    unsafe {
        match tag(stmt) {
            NodeTag::T_VariableSetStmt | NodeTag::T_VariableShowStmt => true,
            NodeTag::T_TransactionStmt => (*stmt.cast::<pg_sys::TransactionStmt>()).gid.is_null(),
            _ => false,
        }
    }
}

/// Looks at a statement before it runs, and sends what is to be sent by then.
unsafe fn look(
    pstmt: *mut pg_sys::PlannedStmt,
    query: *const c_char,
    captures: bool,
    imported: bool,
    part: bool,
) -> Running {
    let _own = statement_stack::OwnWork::begin();
    let mut running = Running::default();
    // SAFETY: the caller hands on the server's arguments.
    unsafe {
        let stmt = (*pstmt).utilityStmt;
        // What is done here is our own, also within the statement that has fired an event trigger.
        let changed = changed_objects::mark();
        if captures {
            // As the server will: a lock comes with the news of what others have changed.
            pg_sys::AcceptInvalidationMessages();
            exchange_positions(stmt);
        }
        open_sequence(stmt);
        changed_objects::cut(changed);
        if captures {
            running.captured = capture::before(pstmt, query, imported);
        }
        running.defaults = super::add_column_default::set_again(stmt);
        running.computes_default = super::add_column_default::computes(stmt);
        running.copied = sequences::identity_sources(stmt);
        running.known_value = enums::is_known(stmt);
        running.local = super::local_tables::at_stake(stmt);
        // For one that is there already, event triggers fire here alone.
        running.of_extension =
            matches!(tag(stmt), NodeTag::T_CreateExtensionStmt | NodeTag::T_AlterExtensionStmt)
                && !matches!(running.captured, Some(Captured::Skipped));
        running.updates_us = classify::updates_us(stmt);
        running.fires_in_script = pg_sys::creating_extension
            && pg_sys::command_tag_event_trigger_ok(pg_sys::CreateCommandTag(stmt));
        running.pending_drop =
            changed_objects::is_pending_drop(stmt, running.captured.as_ref()).then_some(stmt);
        let has_end = running.captured.as_ref().and_then(Captured::has_end);
        if has_end == Some(true) && !running.of_extension {
            running.rewrites = super::writes_in_rewrites::Rewrites::sent();
        } else if has_end == Some(false) {
            running.rewrites = super::writes_in_rewrites::Rewrites::unsent(stmt);
        }
    }
    // SAFETY: the server's argument.
    running.compared =
        unsafe { changed_objects::compares((*pstmt).utilityStmt, running.captured.as_ref(), part) };
    // SAFETY: reads the state of this process' transaction.
    running.command = unsafe { pg_sys::GetCurrentCommandId(false) };
    running.made = generated_names::mark();
    running
}

/// Runs `look`. What the server refuses meanwhile is for the server to say, when it comes to that
/// itself: then the error has its position and all its fields. Nothing is rolled back: once `look` has
/// come upon a user's function, an error is raised at once.
fn attempt(look: impl FnOnce() -> Running) -> Running {
    attempt_with(false, look)
}

/// The same. If the statement `may_be_idle` our own refusals are put off, too: they count only if it does something.
fn attempt_with(may_be_idle: bool, look: impl FnOnce() -> Running) -> Running {
    let can_wait = |report: &ErrorReportWithLevel| {
        is_about_statement(report) && super::harmless_look::is_harmless()
    };
    let _look = super::harmless_look::Look::begin();
    let (mut user, mut security) = (pg_sys::InvalidOid, 0);
    // SAFETY: pointers to our variables; nest level and owner end below or with the transaction.
    let (level, parent, owner) = unsafe {
        pg_sys::GetUserIdAndSecContext(&raw mut user, &raw mut security);
        let parent = pg_sys::CurrentResourceOwner;
        let owner = pg_sys::ResourceOwnerCreate(parent, c"mtm capture".as_ptr());
        pg_sys::CurrentResourceOwner = owner;
        (pg_sys::NewGUCNestLevel(), parent, owner)
    };
    let running = PgTryBuilder::new(AssertUnwindSafe(look))
        .catch_others(|error| match error {
            CaughtError::ErrorReport(_) if !may_be_idle => error.rethrow(),
            CaughtError::PostgresError(ref report) | CaughtError::ErrorReport(ref report)
                if can_wait(report) =>
            {
                Running { refused: Some(error), ..Running::default() }
            }
            error => error.rethrow(),
        })
        .execute();
    // SAFETY: as it was above. The statement keeps the locks, unless something was refused; then
    // what is still open must not be in its way.
    unsafe {
        pg_sys::AtEOXact_GUC(false, level);
        pg_sys::CurrentResourceOwner = parent;
        let sound = running.refused.is_none();
        for phase in [
            pg_sys::ResourceReleasePhase::RESOURCE_RELEASE_BEFORE_LOCKS,
            pg_sys::ResourceReleasePhase::RESOURCE_RELEASE_LOCKS,
            pg_sys::ResourceReleasePhase::RESOURCE_RELEASE_AFTER_LOCKS,
        ] {
            pg_sys::ResourceOwnerRelease(owner, phase, sound, false);
        }
        pg_sys::ResourceOwnerDelete(owner);
        if !sound {
            pg_sys::SetUserIdAndSecContext(user, security);
        }
    }
    running
}

/// Whether an error is about the statement itself: not about rows, locks, resources or interrupts.
fn is_about_statement(report: &ErrorReportWithLevel) -> bool {
    let class = bgworker::unpack(report.sql_error_code());
    matches!(&class[..2], b"0A" | b"22" | b"26" | b"2B" | b"34" | b"3D" | b"3F" | b"42")
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn after(begun: Begun) {
    let Some(running) = statement_stack::end(begun.number) else { return };
    let _own = statement_stack::OwnWork::begin();
    if let Some(error) = running.refused {
        error.rethrow();
    }
    if running.of_extension {
        crate::rows::large_objects::check_functions();
        if matches!(running.captured, Some(Captured::End)) {
            super::trigger_calls::check_refusals();
        }
    }
    if (running.is_of_origin || applying::running()) && !running.is_part && guesses() {
        lock_holders::lock_with_moved_fields(&running.effects);
    }
    if running.is_of_origin {
        super::key_fields::refuse_dropped(&running.effects);
    }
    super::retry_without_functions::check_new_columns(running.effects.new_columns());
    if let Some(renamed) = running.renamed {
        if running.is_of_origin {
            lock_holders::renamed::confirm(renamed, &running.effects);
        }
        lock_holders::renamed::lock(renamed);
    }
    if running.is_of_origin && running.captured.is_some() && of_nodes::is_admin() {
        crate::report::error(
            pgrx::PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot change application_name to mtm_admin within a schema change",
            "",
            "",
        );
    }
    // SAFETY: the server's argument.
    let stmt = unsafe { (*begun.pstmt).utilityStmt };
    if let Some(statement) = running.compared.filter(|_| begun.origin) {
        // SAFETY: it has run.
        unsafe { changed_objects::note_revoked(stmt, statement, running.command) };
    }
    if begun.origin || applying::running() && statement_stack::is_empty() {
        // SAFETY: it has run.
        unsafe { changed_objects::note_extensions(stmt, &running.effects, begun.origin) };
    }
    // SAFETY: it has run.
    let changed = unsafe { changed_objects::ended(stmt, running.compared, begun.origin) };
    let is_foreseen = begun.origin
        && (running.compared.is_some() || matches!(running.captured, Some(Captured::Here)))
        || applying::execution() == applying::Execution::Whole
        || session::everywhere()
        || session::within_sent_extension();
    // SAFETY: a variable of the session; a utility statement.
    if !is_foreseen && unsafe { !pg_sys::creating_extension && create_table_as::may_create(stmt) } {
        create_table_as::refuse_created(&running.effects);
    }
    if let Some(captured) = &running.captured {
        unannounced::after(captured, &running.effects);
        // SAFETY: it has run.
        unannounced::check_targets(captured, || unsafe { super::grant_targets::objects(stmt) });
    }
    // A role's objects get another owner wherever they are.
    // SAFETY: a utility statement.
    let is_of_all = unsafe { tag(stmt) } == NodeTag::T_ReassignOwnedStmt;
    let is_common = match &running.captured {
        Some(captured) => {
            matches!(
                captured,
                Captured::Nothing | Captured::End | Captured::Rewritten | Captured::Concurrently
            )
        }
        None => applying::execution() == applying::Execution::Schema && !running.is_part,
    };
    if is_common && !is_of_all {
        super::temporary_dependencies::refuse_common(&running.effects);
    }
    // SAFETY: as above.
    unsafe {
        enums::number(stmt, running.known_value, &running.effects);
        touched_relations::altered(stmt);
        super::local_tables::settle(running.local, super::writes_in_rewrites::check_common);
        // With this part a new table gets a sequence. Event triggers may use it before the whole has ended.
        if running.is_part
            && tag(stmt) == NodeTag::T_AlterSeqStmt
            && let Some((sources, table)) = statement_stack::copied_identities()
        {
            sequences::like_identity(&sources, table);
        }
        if running.updates_us {
            sequences::join_cycles();
        }
        if matches!(tag(stmt), NodeTag::T_CreateEventTrigStmt | NodeTag::T_AlterEventTrigStmt) {
            compat::let_clients_log_in();
        }
    }
    if begun.course == Course::Prepare {
        two_phase_statements::after();
    }
    if begun.origin {
        // SAFETY: a variable of the session, and the server's argument.
        unsafe {
            if !pg_sys::creating_extension && !session::within_sent_extension() {
                lock_holders::lock_what_has_come(stmt);
            }
        }
        lock_holders::statement_ended();
        let stays_here = matches!(running.captured, Some(Captured::Here | Captured::Temporary(_)));
        if let Some(captured) = running.captured {
            if matches!(captured, Captured::Here) {
                super::local_tables::keep_here(&running.effects);
            }
            capture::after(captured);
            if !stays_here {
                lock_holders::keep_fields(&running.effects);
                super::relabeled_columns::check(&running.effects, &running.rewrites);
                xact::keeping_locks(|| generated_names::announce(running.made));
                super::hash_partitions::check(&running.effects);
                super::add_column_default::announce(
                    &running.defaults,
                    running.computes_default,
                    &running.effects,
                );
            }
        }
        let mut touched = touched_relations::take();
        super::unlogged::tell(&touched.all);
        if stays_here {
            // The position of a sequence that the peers do not make would move any of its name there.
            touched.created.retain(|one| !running.effects.has_made(*one));
        }
        xact::keeping_locks(|| super::adjustments::make(&touched, true));
    }
    changed_objects::cut(changed);
    running.indexed.into_iter().for_each(lock_holders::leave_table_of_part);
}

/// Before a statement that changes which values of a sequence belong to which node.
unsafe fn exchange_positions(stmt: *const pg_sys::Node) {
    // SAFETY: each arm reads the node as what its tag says.
    unsafe {
        match tag(stmt) {
            NodeTag::T_AlterSeqStmt => {
                let alter = stmt.cast::<pg_sys::AlterSeqStmt>();
                sequences::before_alter(parse::look_up((*alter).sequence), (*alter).options);
            }
            NodeTag::T_AlterTableStmt => {
                for (sequence, options) in sequences::identity_changes(stmt.cast()) {
                    sequences::before_alter(sequence, options);
                }
            }
            _ => {}
        }
    }
}

/// Before ALTER SEQUENCE, the sequence gets back the definition its user knows.
unsafe fn open_sequence(stmt: *const pg_sys::Node) {
    // SAFETY: a utility statement.
    unsafe { crate::rows::user_chooses(stmt) };
    // SAFETY: a utility statement.
    if unsafe { tag(stmt) } != NodeTag::T_AlterSeqStmt {
        return;
    }
    let alter = stmt.cast::<pg_sys::AlterSeqStmt>();
    // SAFETY: its options are DefElem nodes.
    let options: Vec<_> = unsafe {
        let options = parse::elements::<pg_sys::DefElem>((*alter).options).into_iter();
        options.map(|option| parse::bytes((*option).defname)).collect()
    };
    // Each change of the definition makes a new file, and dumps say OWNED BY of nearly all sequences.
    if options.iter().any(|option| option != b"owned_by") {
        let restarts = options.iter().any(|option| option == b"restart");
        // SAFETY: a name of the parser.
        sequences::open(restarts, || unsafe { parse::look_up((*alter).sequence) });
    }
}
