//! The context of a statement: who, when and under which settings.

use super::impersonation::{self, Login};
use super::settings::{Setting, always_travels, is_of_library, travels};
use super::{resets, tablespace, unlogged_as_logged};
use crate::pg::catalog::role_name;
use crate::pg::parse::{bytes, c_text};
use crate::pg::{bgworker, compat, placeholders, rights, role_settings, session, xact};
use mtm_logrep::ddl::{Flags, Rows, Statement};
use mtm_node::protocol::Protocol;
use pgrx::{IntoDatum, pg_sys};
use std::ffi::{CStr, c_int};
use std::hash::{BuildHasher, RandomState};

/// Roles and their restrictions.
pub(crate) struct Identity {
    pub(crate) session_user: Vec<u8>,
    pub(crate) current_user: Vec<u8>,
    pub(crate) security_context: u32,
}

/// Keeps the names of the roles that execute until the transaction ends: other nodes know them by these.
fn lock_names() {
    // SAFETY: variables of this process.
    let roles =
        unsafe { [pg_sys::GetSessionUserId(), pg_sys::GetOuterUserId(), pg_sys::GetUserId()] };
    roles.into_iter().for_each(lock_name);
}

/// The same for one role, before its name is read.
pub(super) fn lock_name(role: pg_sys::Oid) {
    let mode = pg_sys::AccessShareLock.cast_signed();
    // SAFETY: a lock of this transaction.
    unsafe { pg_sys::LockSharedObject(pg_sys::AuthIdRelationId, role, 0, mode) };
}

/// Who executes at this moment, also inside a SECURITY DEFINER function.
pub(crate) fn identity() -> Identity {
    lock_names();
    let (mut user, mut security) = (pg_sys::InvalidOid, 0);
    // SAFETY: both pointers are to our variables.
    unsafe { pg_sys::GetUserIdAndSecContext(&raw mut user, &raw mut security) };
    // SAFETY: reads a variable of the session.
    let session = unsafe { pg_sys::GetSessionUserId() };
    Identity {
        session_user: role_name(session),
        current_user: role_name(user),
        security_context: security.cast_unsigned(),
    }
}

/// Who may do everything.
pub(crate) fn bootstrap_superuser() -> Vec<u8> {
    match session::writes(Protocol::THIRD) {
        true => rights::FIRST_SUPERUSER.to_vec(),
        false => role_name(pg_sys::BOOTSTRAP_SUPERUSERID.into()),
    }
}

/// A statement as this session would execute it now.
pub(crate) fn statement(text: Vec<u8>, rows: Rows, flags: Flags) -> Statement {
    let Identity { session_user, current_user, security_context } = identity();
    let (transaction_time, statement_time) = times();
    Statement {
        rows,
        flags,
        transaction_time,
        statement_time,
        session_user,
        current_user,
        security_context,
        text,
        settings: settings(),
    }
}

/// The settings that a statement takes along.
pub(crate) fn settings() -> Vec<(Vec<u8>, Vec<u8>)> {
    settings_for(rights::User::current().role())
}

/// The settings that only the call of a remote function takes along, which is not restricted and may write.
const ROLE: &[u8] = b"role";
const READ_ONLY: &[u8] = b"transaction_read_only";

/// Those of such a call.
pub(super) fn settings_of_call() -> Vec<(Vec<u8>, Vec<u8>)> {
    if !session::writes(Protocol::THIRD) {
        return settings();
    }
    // SAFETY: variables of the session; the role is 0 unless one was set.
    let (session, role, only_reads) =
        unsafe { (pg_sys::GetSessionUserId(), pg_sys::GetCurrentRoleId(), pg_sys::XactReadOnly) };
    let mut taken = settings_for(lesser(session, rights::User::current().role()));
    complete(&mut taken);
    if role != pg_sys::InvalidOid {
        taken.push((ROLE.to_vec(), role_name(role)));
    }
    if only_reads {
        taken.push((READ_ONLY.to_vec(), b"on".to_vec()));
    }
    taken
}

const REPLICATION_ROLE: &[u8] = b"session_replication_role";

/// Adds to a statement's settings for what every node executes by itself: where RESET leads, and whether this session
/// fires no ordinary triggers.
pub(super) fn complete(settings: &mut Vec<(Vec<u8>, Vec<u8>)>) {
    if !session::writes(Protocol::THIRD) {
        return;
    }
    let names = settings.iter().map(|(name, _)| &name[..]);
    settings.extend(resets::take_along(names.chain([REPLICATION_ROLE])));
    // SAFETY: a setting of this session.
    let role = unsafe { pg_sys::SessionReplicationRole };
    if role == pg_sys::SESSION_REPLICATION_ROLE_REPLICA.cast_signed() {
        settings.push((REPLICATION_ROLE.to_vec(), b"replica".to_vec()));
    }
}

/// With whose rights other nodes take custom settings: the session's user or the current one may have set them.
fn lesser(session: pg_sys::Oid, current: pg_sys::Oid) -> pg_sys::Oid {
    if rights::is_superuser(session) { current } else { session }
}

/// What other nodes may set with this role's rights.
fn settings_for(setter: pg_sys::Oid) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut taken = Vec::new();
    for one in compat::settings().into_iter().filter(|one| may_travel(*one)) {
        // SAFETY: elements point to valid settings.
        let (name, source, context) = unsafe { ((*one).name, (*one).source, (*one).context) };
        // SAFETY: names end with a zero byte.
        let name_text = unsafe { CStr::from_ptr(name) };
        let Ok(text) = name_text.to_str() else { continue };
        let setting = Setting {
            name: text,
            personal: source >= pg_sys::GucSource::PGC_S_GLOBAL,
            settable: context >= pg_sys::GucContext::PGC_SUSET,
        };
        // SAFETY: an element points to a valid setting.
        let gains_rights = || unsafe { is_of_lesser_role(one, setter) };
        if travels(&setting) && !names_what_is_gone(text) && !gains_rights() {
            // SAFETY: the setting exists; the result is valid until the next call.
            let value = unsafe { bytes(pg_sys::GetConfigOption(name, true, false)) };
            taken.push((name_text.to_bytes().to_vec(), value));
        }
    }
    taken.extend(unlogged_as_logged::take_along());
    taken
}

/// Whether one of this process' settings is worth a look at its name: of the hundreds that nobody has set, few are.
fn may_travel(setting: *mut pg_sys::config_generic) -> bool {
    thread_local! {
        /// These are the server's own, whose descriptions stay where they are.
        static ALWAYS: Vec<*mut pg_sys::config_generic> = {
            let mut all = compat::settings();
            // SAFETY: elements point to valid settings, whose names end with a zero byte.
            all.retain(|one| unsafe { CStr::from_ptr((**one).name) }.to_str().is_ok_and(always_travels));
            all
        };
    }
    // SAFETY: a valid setting.
    let is_personal = unsafe { (*setting).source } >= pg_sys::GucSource::PGC_S_GLOBAL;
    is_personal || ALWAYS.with(|all| all.contains(&setting))
}

/// Whether a role with fewer rights has set this for a library that is not loaded: the library would refuse it here,
/// and could not know on other nodes.
///
/// # Safety
/// The setting is one of the server's.
unsafe fn is_of_lesser_role(setting: *const pg_sys::config_generic, than: pg_sys::Oid) -> bool {
    // SAFETY: the caller's promise; catalog look-ups inside a transaction.
    unsafe {
        let may_set = |role| {
            pg_sys::pg_parameter_aclcheck((*setting).name, role, pg_sys::ACL_SET as pg_sys::AclMode)
                == pg_sys::AclResult::ACLCHECK_OK
        };
        let (setter, taker) = ((*setting).srole, lesser(pg_sys::GetSessionUserId(), than));
        placeholders::is_one(setting)
            && !pg_sys::superuser_arg(setter)
            && (pg_sys::superuser_arg(than) || may_set(taker) && !may_set(setter))
    }
}

/// Whether a setting names something that has been dropped since: other nodes would not take it.
fn names_what_is_gone(setting: &str) -> bool {
    let found = match setting {
        // SAFETY: a look-up under the setting's name.
        "default_text_search_config" => unsafe { pg_sys::getTSCurrentConfig(false) },
        // SAFETY: likewise; the setting is a zero-terminated name.
        "default_table_access_method" => unsafe {
            pg_sys::get_table_am_oid(pg_sys::default_table_access_method, true)
        },
        _ => return false,
    };
    found == pg_sys::InvalidOid
}

/// Of the settings of a session of another database, those that mean the same in the replicated one.
pub(super) fn keep_common(settings: &mut Vec<(Vec<u8>, Vec<u8>)>) {
    settings.retain(|(name, _)| !name.starts_with(b"default_") && !name.contains(&b'.'));
}

/// Values are written, and read again, in the same way on all nodes under these settings.
pub(super) const PLAIN: [(&[u8], &[u8]); 5] = [
    (b"DateStyle", b"ISO, YMD"),
    (b"IntervalStyle", b"postgres"),
    (b"TimeZone", b"UTC"),
    (b"extra_float_digits", b"1"),
    (b"bytea_output", b"hex"),
];

/// What the text of values and expressions depends on as well.
pub(super) const LITERALS: [(&[u8], &[u8]); 4] = [
    (b"search_path", b"pg_catalog, pg_temp"),
    (b"array_nulls", b"on"),
    (b"lc_monetary", b"C"),
    (b"xmloption", b"content"),
];

/// A role's number by its name.
pub(super) fn role(name: &[u8]) -> pg_sys::Oid {
    rights::user_of_statement(name, false)
}

/// Sets one setting until the nest level ends.
pub(super) fn set(name: &[u8], value: &[u8]) {
    set_as(pg_sys::GucContext::PGC_SUSET, name, value, 0);
}

/// The same, unless it is so: most are, and some take long to check.
fn ensure(name: &[u8], value: &[u8]) {
    let c_name = c_text(name);
    // SAFETY: NULL for an unknown name, or a C string that is valid until the next call.
    let is_so = unsafe {
        let now = pg_sys::GetConfigOption(c_name.as_ptr(), true, false);
        !now.is_null() && CStr::from_ptr(now).to_bytes() == value
    };
    if !is_so {
        set(name, value);
    }
}

/// As [`set`], if the current user may. What is refused is only noted.
fn set_if_allowed(name: &[u8], value: &[u8]) {
    // SAFETY: a catalog look-up inside a transaction.
    let context = match unsafe { pg_sys::superuser() } {
        true => pg_sys::GucContext::PGC_SUSET,
        false => pg_sys::GucContext::PGC_USERSET,
    };
    set_as(context, name, value, pg_sys::DEBUG2 as c_int);
}

/// As [`set_if_allowed`], for a session of this role. What a superuser has stored for the role it has without asking: that
/// may be a restriction.
pub(crate) fn set_for(role: pg_sys::Oid, name: &[u8], value: &[u8]) {
    if let Some((stored, _)) = role_settings::stored(role, name) {
        set_as(pg_sys::GucContext::PGC_SUSET, name, &stored, pg_sys::DEBUG2 as c_int);
        if stored == value {
            return;
        }
    }
    set_if_allowed(name, value);
}

/// An error has this level; 0 raises it.
fn set_as(context: pg_sys::GucContext::Type, name: &[u8], value: &[u8], level: c_int) {
    set_by(pg_sys::GucAction::GUC_ACTION_SAVE, context, name, value, level);
}

fn set_by(
    action: pg_sys::GucAction::Type,
    context: pg_sys::GucContext::Type,
    name: &[u8],
    value: &[u8],
    level: c_int,
) {
    let (name, value) = (c_text(name), c_text(value));
    // SAFETY: inside a GUC nest level; the server copies the value. An error is raised as such.
    unsafe {
        pg_sys::set_config_option(
            name.as_ptr(),
            value.as_ptr(),
            context,
            pg_sys::GucSource::PGC_S_SESSION,
            action,
            true,
            level,
            false,
        )
    };
}

/// Runs `work` under these settings. After an error the transaction's abort restores the old ones.
pub(super) fn with_settings<R>(settings: &[(&[u8], &[u8])], work: impl FnOnce() -> R) -> R {
    // SAFETY: the level is ended below, or by the transaction's abort.
    let level = unsafe { pg_sys::NewGUCNestLevel() };
    for (name, value) in settings {
        ensure(name, value);
    }
    let result = work();
    // SAFETY: ends our nest level.
    unsafe { pg_sys::AtEOXact_GUC(false, level) };
    result
}

/// Runs `work` as the statement's origin would: its roles, settings and times. Everything is as
/// before afterwards; after an error the transaction's abort restores it.
///
/// What a user has written cannot get out of this: see [`super::impersonation`]. With `whole` it is something
/// that every node executes by itself, with all triggers.
pub(crate) fn within<R>(s: &Statement, whole: bool, work: impl FnOnce() -> R) -> R {
    role_settings::forget_own();
    role_settings::follow_database();
    let (mut user, mut security) = (pg_sys::InvalidOid, 0);
    // SAFETY: both pointers are to our variables.
    unsafe { pg_sys::GetUserIdAndSecContext(&raw mut user, &raw mut security) };
    // SAFETY: reads a variable of the session.
    let session = unsafe { pg_sys::GetSessionUserId() };
    let before = Times::now();
    // SAFETY: the level is ended below, or by the transaction's abort.
    let level = unsafe { pg_sys::NewGUCNestLevel() };

    match &s.session_user[..] {
        rights::FIRST_SUPERUSER => set(b"session_authorization", &role_name(role(&s.session_user))),
        name => set(b"session_authorization", name),
    }
    let current = role(&s.current_user);
    let asks = role(&s.session_user);
    // SAFETY: catalog look-ups; the role exists. The abort restores it after an error.
    unsafe {
        pg_sys::SetUserIdAndSecContext(
            lesser(asks, current),
            impersonation::RESTRICTED.cast_signed(),
        );
    }
    let custom =
        || s.settings.iter().filter(|(name, _)| is_of_library(name) && !resets::is_one(name));
    if xact::is_applying() {
        placeholders::only(custom().map(|(name, _)| &name[..]));
    }
    for (name, value) in custom() {
        set_for(asks, name, value);
    }
    // SAFETY: as above; this is what the session's authorization has set.
    unsafe { pg_sys::SetUserIdAndSecContext(asks, 0) };
    // An older release sends these, and the server refuses to change what belongs to a transaction that has begun.
    let ends = |name: &[u8]| name == b"exit_on_error" || name.starts_with(b"transaction_");
    let is_plain = |name: &[u8]| !is_of_library(name) && !ends(name) && name != ROLE;
    for (name, value) in s.settings.iter().filter(|(name, _)| is_plain(name)) {
        let places = name == b"default_tablespace";
        ensure(name, if places { tablespace::default_or_none(value, current) } else { value });
    }
    set(b"check_function_bodies", b"off");
    unlogged_as_logged::take_over(&s.settings);
    resets::take_over(&s.settings);
    let fires = whole && !s.settings.iter().any(|(name, _)| name == REPLICATION_ROLE);
    ensure(REPLICATION_ROLE, if fires { b"origin" } else { b"replica" });
    // A schema change has it only for SET role FROM CURRENT.
    if let Some((_, name)) = s.settings.iter().find(|(of, name)| of == ROLE && name != b"none") {
        set_role(asks, name);
    }
    if whole {
        as_in_callers_session(s);
    }
    // RESET ALL asks for no rights, and a worker's own value lets no trigger fire.
    let spared = whole.then(|| bgworker::spare_from_reset(c"session_replication_role"));
    let limits = bgworker::spare_reserved_from_reset();
    Times { transaction: s.transaction_time, statement: s.statement_time }.set();
    let login = Login::begin(asks);
    let confined = if whole && login.is_some() { 0 } else { impersonation::RESTRICTED };
    let context = (s.security_context | confined).cast_signed();
    // SAFETY: the role exists; restored below or by the abort.
    unsafe { pg_sys::SetUserIdAndSecContext(current, context) };

    let result = work();

    drop((login, limits, spared));
    // SAFETY: ends our nest level: every setting gets its former value. The session's user had none,
    // so the server leaves it as it was set.
    unsafe {
        // The session's user is not changed within a restricted operation.
        pg_sys::SetUserIdAndSecContext(current, 0);
        pg_sys::AtEOXact_GUC(false, level);
    }
    // SAFETY: the values from above.
    unsafe {
        pg_sys::SetSessionAuthorization(session, pg_sys::superuser_arg(session));
        pg_sys::SetUserIdAndSecContext(user, security);
    }
    before.set();
    result
}

/// Gives what every node executes by itself the rest of its session, until the nest level ends.
fn as_in_callers_session(s: &Statement) {
    if s.settings.iter().any(|(name, value)| name == READ_ONLY && value == b"on") {
        set_read_only();
    }
    // A function of somebody's index may have called setseed() in this process.
    let seed = RandomState::new().hash_one(()) as f64 / u64::MAX as f64;
    // SAFETY: the server's function with its one argument, between -1 and 1.
    unsafe { pgrx::direct_function_call_as_datum(pg_sys::setseed, &[seed.into_datum()]) };
}

/// From 16 on the server refuses [`set`] for this one. The nest level ends as if it had failed, which takes SET LOCAL back, too.
fn set_read_only() {
    set_by(
        pg_sys::GucAction::GUC_ACTION_LOCAL,
        pg_sys::GucContext::PGC_USERSET,
        READ_ONLY,
        b"on",
        0,
    );
}

/// As SET ROLE, but the origin has asked for the right: a session keeps its role when the membership ends.
fn set_role(session: pg_sys::Oid, name: &[u8]) {
    let role = role(name);
    // SAFETY: roles that exist, outside of any security context. After an error the abort restores both settings.
    unsafe {
        pg_sys::SetSessionAuthorization(role, pg_sys::superuser_arg(role));
        set(ROLE, name);
        pg_sys::SetSessionAuthorization(session, pg_sys::superuser_arg(session));
        // Minor releases before 15.9 and 16.5 have just forgotten it.
        pg_sys::SetCurrentRoleId(role, pg_sys::superuser_arg(role));
    }
}

/// What `now()` and `statement_timestamp()` return.
struct Times {
    transaction: i64,
    statement: i64,
}

impl Times {
    fn now() -> Self {
        // SAFETY: reads variables of the transaction.
        let transaction = unsafe { pg_sys::GetCurrentTransactionStartTimestamp() };
        // SAFETY: likewise.
        let statement = unsafe { pg_sys::GetCurrentStatementStartTimestamp() };
        Self { transaction, statement }
    }

    fn set(&self) {
        // SAFETY: stores both times, which is what a parallel worker does with its leader's. Servers with
        // assertions allow it to parallel workers only: for them this process is one for a moment.
        unsafe {
            let number = pg_sys::ParallelWorkerNumber;
            pg_sys::ParallelWorkerNumber = 0;
            pg_sys::SetParallelStartTimestamps(self.transaction, self.statement);
            pg_sys::ParallelWorkerNumber = number;
        }
    }
}

/// The times of the current transaction and statement.
pub(crate) fn times() -> (i64, i64) {
    let Times { transaction, statement } = Times::now();
    (transaction, statement)
}
