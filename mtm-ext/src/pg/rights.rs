//! Who the session's user is, and what he may do.

use super::unguarded;
use core::cell::Cell;
use core::ffi::CStr;
use pgrx::IntoDatum;
use pgrx::pg_sys::{self, Oid};

/// The role as which the session acts: that of SET ROLE, or who logged in. Functions with the rights
/// of their owner do not change it.
pub fn outer_role() -> Oid {
    // SAFETY: reads a variable of this process.
    unsafe { pg_sys::GetOuterUserId() }
}

/// Who `session_user` is.
pub fn session_role() -> Oid {
    // SAFETY: reads a variable of this process.
    unsafe { pg_sys::GetSessionUserId() }
}

/// In a worker: makes this role `session_user`, and leaves the current user as he is. No abort takes that back, but
/// [`super::xact::act_as_worker`] does.
pub fn set_session_role(role: Oid) {
    if session_role() == role {
        return;
    }
    let (user, is_superuser) = (User::current(), is_superuser(role));
    // The server wants no security context meanwhile.
    User(user.0, 0).resume();
    // SAFETY: a worker has logged in as the bootstrap superuser, who may be anybody.
    unsafe { pg_sys::SetSessionAuthorization(role, is_superuser) };
    user.resume();
}

/// Whether the role is a superuser.
pub fn is_superuser(role: Oid) -> bool {
    // SAFETY: a catalog look-up inside a transaction.
    unsafe { pg_sys::superuser_arg(role) }
}

/// The role's name.
pub fn name_of(role: Oid) -> String {
    // SAFETY: a catalog look-up inside a transaction: null, or a copy.
    unsafe {
        let name = pg_sys::GetUserNameFromId(role, true);
        if name.is_null() {
            return role.to_u32().to_string();
        }
        CStr::from_ptr(name).to_string_lossy().into_owned()
    }
}

/// What statements call the first superuser, whom each server has its own name for. No role can have this one.
pub const FIRST_SUPERUSER: &[u8] = b"pg_first_superuser";

/// The role that a statement of any node names as its user. If there is none, 0 or an ERROR.
pub fn user_of_statement(name: &[u8], may_be_missing: bool) -> Oid {
    if name == FIRST_SUPERUSER {
        return pg_sys::BOOTSTRAP_SUPERUSERID.into();
    }
    // SAFETY: a look-up inside a transaction.
    unsafe { pg_sys::get_role_oid(super::parse::c_text(name).as_ptr(), may_be_missing) }
}

/// Whether the running transaction has created or changed a role.
pub fn is_changed_now(role: Oid) -> bool {
    let by_oid = (pg_sys::AuthIdRelationId.to_u32(), pg_sys::AuthIdOidIndexId);
    // SAFETY: inside a transaction; the catalog's own index.
    unsafe { super::catalog::has_written(by_oid, (1, role), |_| true) }
}

/// Who says what a function does.
#[derive(Clone, Copy, Debug)]
pub struct Author {
    pub is_superuser: bool,
    /// Or in the language `internal`.
    pub is_in_c: bool,
}

/// That of a function, unless it is gone.
pub fn author(function: Oid) -> Option<Author> {
    let cache = pg_sys::SysCacheIdentifier::PROCOID as i32;
    // SAFETY: a look-up inside a transaction; the row is read before it is given back.
    let (owner, language) = unsafe {
        let row =
            core::ptr::NonNull::new(pg_sys::SearchSysCache1(cache, function.into()))?.as_ptr();
        let defined = &*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_proc>();
        let found = (defined.proowner, defined.prolang.to_u32());
        pg_sys::ReleaseSysCache(row);
        found
    };
    Some(Author { is_superuser: is_superuser(owner), is_in_c: matches!(language, 12 | 13) })
}

/// Who owns a type, unless it is gone.
pub fn owner_of_type(of: Oid) -> Option<Oid> {
    let cache = pg_sys::SysCacheIdentifier::TYPEOID as i32;
    // SAFETY: inside a transaction; the row is read before it is given back.
    unsafe {
        let row = core::ptr::NonNull::new(pg_sys::SearchSysCache1(cache, of.into()))?.as_ptr();
        let owner = (*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_type>()).typowner;
        pg_sys::ReleaseSysCache(row);
        Some(owner)
    }
}

/// Who owns the database.
pub fn owner_of_database() -> Oid {
    // SAFETY: a catalog look-up inside a transaction; the database that this process is connected to exists.
    unsafe {
        let cache = pg_sys::SysCacheIdentifier::DATABASEOID as i32;
        let row = pg_sys::SearchSysCache1(cache, pg_sys::Datum::from(pg_sys::MyDatabaseId));
        let owner = (*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_database>()).datdba;
        pg_sys::ReleaseSysCache(row);
        owner
    }
}

/// Whether an object belongs to this extension. Inside a transaction.
pub fn is_ours(class: Oid, object: Oid) -> bool {
    // SAFETY: catalog look-ups; 0 for what does not exist.
    unsafe {
        let of = pg_sys::getExtensionOfObject(class, object);
        of != pg_sys::InvalidOid && of == pg_sys::get_extension_oid(c"multimaster".as_ptr(), true)
    }
}

/// Our function of this name with arguments of these types; 0 if there is none. Before the version that brings it, a user
/// may have taken the name.
///
/// # Safety
/// Inside a transaction.
pub unsafe fn function(schema: Oid, name: &CStr, arguments: &[Oid]) -> Oid {
    const C_LANGUAGE: u32 = 13;
    // SAFETY: the caller's promise; the keys and the row of that cache.
    unsafe {
        let arguments = pg_sys::buildoidvector(arguments.as_ptr(), arguments.len() as i32);
        let cache = pg_sys::SysCacheIdentifier::PROCNAMEARGSNSP as i32;
        let row =
            pg_sys::SearchSysCache3(cache, name.as_ptr().into(), arguments.into(), schema.into());
        if row.is_null() {
            return pg_sys::InvalidOid;
        }
        let form = pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_proc>();
        // Only superusers make one in C, which spares the planner a scan.
        let (found, is_in_c) = ((*form).oid, (*form).prolang.to_u32() == C_LANGUAGE);
        pg_sys::ReleaseSysCache(row);
        if is_in_c || is_ours(pg_sys::ProcedureRelationId, found) {
            found
        } else {
            pg_sys::InvalidOid
        }
    }
}

/// The same in the schema `mtm`.
///
/// # Safety
/// Inside a transaction.
pub unsafe fn mtm_function(name: &CStr, arguments: &[Oid]) -> Oid {
    // SAFETY: the caller's promise.
    unsafe { function(pg_sys::get_namespace_oid(c"mtm".as_ptr(), true), name, arguments) }
}

thread_local! {
    /// See [`acting_for`].
    static ACTING_FOR: Cell<Option<Oid>> = const { Cell::new(None) };
    static HAS_ACTED: Cell<bool> = const { Cell::new(false) };
}

/// The role as which [`acting_as`] runs something just now, if that may be a user's.
pub fn acting_for() -> Option<Oid> {
    ACTING_FOR.get()
}

/// Whether there has been one.
pub fn has_acted_for_others() -> bool {
    HAS_ACTED.get()
}

/// Says whether `FORCE ROW LEVEL SECURITY` counts for the current user. Returns whether it did not.
pub fn force_policies(forces: bool) -> bool {
    let (User(role, context), flag) = (User::current(), pg_sys::SECURITY_NOFORCE_RLS.cast_signed());
    User(role, if forces { context & !flag } else { context | flag }).resume();
    context & flag != 0
}

/// As whom this process acts at a moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct User(Oid, i32);

impl User {
    /// As whom it acts now.
    pub fn current() -> Self {
        let mut user = Self(pg_sys::InvalidOid, 0);
        // SAFETY: pointers to our variables.
        unsafe { unguarded::GetUserIdAndSecContext(&raw mut user.0, &raw mut user.1) };
        user
    }

    /// Acts as this one from now on. The end of a transaction that fails does the same.
    pub fn resume(self) {
        // SAFETY: what was so before.
        unsafe { unguarded::SetUserIdAndSecContext(self.0, self.1) };
    }

    /// Somebody who may do what everybody may. No role has this number or ever gets it, so nothing can be granted to
    /// him; the server treats him as it does a session whose role was dropped.
    pub fn nobody() -> Self {
        Self::confined(Oid::from(pg_sys::FirstNormalObjectId - 1))
    }

    /// This role, for something that the server does in its name.
    pub fn confined(role: Oid) -> Self {
        let context = pg_sys::SECURITY_RESTRICTED_OPERATION | pg_sys::SECURITY_LOCAL_USERID_CHANGE;
        Self(role, context as i32)
    }

    /// The server itself, for look-ups in which no function of a user is called.
    pub fn server() -> Self {
        let context = pg_sys::SECURITY_RESTRICTED_OPERATION | pg_sys::SECURITY_LOCAL_USERID_CHANGE;
        Self(Oid::from(pg_sys::BOOTSTRAP_SUPERUSERID), context as i32)
    }

    /// The same as [`Self::owner`], by the table's number.
    pub fn of_owner(table: Oid) -> Self {
        // SAFETY: inside a transaction; closed as it was opened.
        unsafe {
            let rel = pg_sys::table_open(table, pg_sys::AccessShareLock as i32);
            let owner = Self::owner(rel);
            pg_sys::table_close(rel, pg_sys::NoLock as i32);
            owner
        }
    }

    /// Whether he is confined and reads past forced policies, as for a query of ours.
    pub const fn is_confined_past_policies(self) -> bool {
        let both = pg_sys::SECURITY_NOFORCE_RLS | pg_sys::SECURITY_RESTRICTED_OPERATION;
        self.security_context() & both == both
    }

    /// The role.
    pub const fn role(self) -> Oid {
        self.0
    }

    /// What the server calls the security context.
    pub const fn security_context(self) -> u32 {
        self.1.cast_unsigned()
    }

    /// The owner of a table, who may do little more than compute: as the server runs what belongs to a
    /// table while nobody has asked for it.
    ///
    /// # Safety
    /// The table is open.
    pub unsafe fn owner(table: pg_sys::Relation) -> Self {
        // SAFETY: the caller's promise.
        Self::confined(unsafe { (*(*table).rd_rel).relowner })
    }

    /// The same for a query of ours: he sees all rows of his tables, as for the server's foreign keys.
    pub const fn past_policies(self) -> Self {
        Self(self.0, self.1 | pg_sys::SECURITY_NOFORCE_RLS.cast_signed())
    }
}

/// Runs `work` as another user.
pub fn acting_as<R>(user: User, work: impl FnOnce() -> R) -> R {
    struct Back(User, Option<Oid>, bool);
    impl Drop for Back {
        fn drop(&mut self) {
            self.0.resume();
            ACTING_FOR.set(self.1);
            super::compat::lend_scram_keys(self.2);
        }
    }
    super::role_settings::forget_own();
    let _back = Back(User::current(), ACTING_FOR.get(), super::compat::lend_scram_keys(false));
    if user != User::server()
        && user.security_context() & pg_sys::SECURITY_RESTRICTED_OPERATION != 0
    {
        ACTING_FOR.set(Some(user.0));
        HAS_ACTED.set(true);
    }
    user.resume();
    work()
}

/// Runs `work` as the owner of a table. What his functions set is taken back.
///
/// # Safety
/// Inside a transaction; the table is open.
pub unsafe fn as_owner<R>(table: pg_sys::Relation, work: impl FnOnce() -> R) -> R {
    // SAFETY: the caller's promise; the level is ended here, or by the abort of the transaction.
    unsafe {
        let level = pg_sys::NewGUCNestLevel();
        let result = acting_as(User::owner(table), work);
        pg_sys::AtEOXact_GUC(false, level);
        result
    }
}

/// The same with the `search_path` with which the server builds indexes.
///
/// # Safety
/// As [`as_owner`].
pub unsafe fn as_builder<R>(table: pg_sys::Relation, work: impl FnOnce() -> R) -> R {
    // SAFETY: the caller's promise; within that function's level of settings.
    unsafe {
        as_owner(table, || {
            super::compat::take_path_of_maintenance();
            work()
        })
    }
}

/// As him, by the table's number, for a caller who takes settings back himself.
pub fn as_owner_of<R>(table: Oid, work: impl FnOnce() -> R) -> R {
    acting_as(User::of_owner(table), work)
}

/// Whether the role may execute a function without arguments; `false` if there is none.
pub fn may_execute(role: Oid, schema: &CStr, name: &CStr) -> bool {
    // SAFETY: catalog look-ups inside a transaction.
    let function = unsafe { function(pg_sys::get_namespace_oid(schema.as_ptr(), true), name, &[]) };
    function != pg_sys::InvalidOid && may_call(role, function)
}

/// Whether there is such a relation, and the current user may alter it.
pub fn owns(relation: Oid) -> bool {
    // SAFETY: catalog look-ups inside a transaction; the second is of a relation that exists.
    unsafe {
        pg_sys::get_rel_relkind(relation) != 0
            && super::compat::is_owner_of_relation(relation, pg_sys::GetUserId())
    }
}

/// Whether the current user may look for names in a schema that exists.
pub fn may_use(schema: Oid) -> bool {
    let Some(usage) = "USAGE".into_datum() else { return false };
    let function = Oid::from(pg_sys::F_HAS_SCHEMA_PRIVILEGE_OID_TEXT);
    // SAFETY: inside a transaction, the server's function with its two arguments, which returns a bool.
    unsafe { pg_sys::OidFunctionCall2Coll(function, pg_sys::InvalidOid, schema.into(), usage) }
        .value()
        != 0
}

/// Before other nodes are sent a DO block for this role. They would refuse it with 40001, and a returning one stay out.
pub fn require_plpgsql(role: Oid) {
    let function = Oid::from(pg_sys::F_HAS_LANGUAGE_PRIVILEGE_OID_TEXT_TEXT);
    let [name, usage] = ["plpgsql", "USAGE"].map(|text| text.into_datum().expect("not null"));
    // SAFETY: inside a transaction, the server's function with its three arguments, which returns a bool.
    let may = unsafe {
        pg_sys::OidFunctionCall3Coll(function, pg_sys::InvalidOid, role.into(), name, usage)
    };
    if may.value() == 0 {
        crate::report::error(
            pgrx::PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "permission denied for language plpgsql",
            "Other nodes execute a block in that language for this statement.",
            "GRANT USAGE ON LANGUAGE plpgsql to the caller of a remote function, or the owner of the table.",
        );
    }
}

/// The schema of a type, if the current user may not use that, and so cannot name the type.
pub fn forbidden_schema(of: Oid) -> Option<Oid> {
    let address =
        pg_sys::ObjectAddress { classId: pg_sys::TypeRelationId, objectId: of, objectSubId: 0 };
    // SAFETY: a look-up inside a transaction.
    let schema = unsafe { pg_sys::get_object_namespace(&raw const address) };
    (!may_use(schema)).then_some(schema)
}

/// An ERROR, as the server's own, unless the current user may name this type.
pub fn require_type_name(of: Oid) {
    if let Some(schema) = forbidden_schema(of) {
        // SAFETY: a look-up inside a transaction; the name is a copy.
        unsafe {
            let (refused, name) =
                (pg_sys::AclResult::ACLCHECK_NO_PRIV, pg_sys::get_namespace_name(schema));
            pg_sys::aclcheck_error(refused, pg_sys::ObjectType::OBJECT_SCHEMA, name);
        }
    }
}

/// Whether the role may execute this function.
pub fn may_call(role: Oid, function: Oid) -> bool {
    let Some(execute) = "EXECUTE".into_datum() else { return false };
    // SAFETY: inside a transaction, the server's function with its three arguments, which returns a bool.
    unsafe {
        pg_sys::OidFunctionCall3Coll(
            Oid::from(pg_sys::F_HAS_FUNCTION_PRIVILEGE_OID_OID_TEXT),
            pg_sys::InvalidOid,
            pg_sys::Datum::from(role),
            pg_sys::Datum::from(function),
            execute,
        )
        .value()
            != 0
    }
}

/// An ERROR, as the server's own, unless the current user may execute this function.
pub fn require_call(function: Oid) {
    if !may_call(User::current().role(), function) {
        let refused = pg_sys::AclResult::ACLCHECK_NO_PRIV;
        // SAFETY: inside a transaction; the name is a copy.
        unsafe {
            let name = pg_sys::get_func_name(function);
            pg_sys::aclcheck_error(refused, pg_sys::ObjectType::OBJECT_FUNCTION, name);
        }
    }
}
