//! The server's object access hook: what it reports is noted, or refused.

use super::describe::PARENTS;
use super::effects::Effect;
use super::session::replicates;
use super::touched_relations::touch;
use super::{side_effects, statement_stack, table_rewrite, unannounced};
use crate::pg::callbacks::callbacks;
use crate::pg::parse::bytes;
use crate::pg::{catalog, session, shmem};
use crate::report;
use crate::rows::large_objects;
use crate::transaction::writes_past_cluster;
use pgrx::{PgSqlErrorCode, pg_sys};

static mut PREVIOUS: pg_sys::object_access_hook_type = None;

/// Installs the hook.
pub(crate) fn init() {
    // SAFETY: at library load nothing runs beside us.
    unsafe {
        PREVIOUS = pg_sys::object_access_hook;
        pg_sys::object_access_hook = Some(object_access);
    }
}

/// A plain frame: errors of other hooks pass through it as they are.
unsafe extern "C-unwind" fn object_access(
    access: pg_sys::ObjectAccessType::Type,
    class: pg_sys::Oid,
    object: pg_sys::Oid,
    sub: core::ffi::c_int,
    arg: *mut core::ffi::c_void,
) {
    // SAFETY: set once at load; the arguments are the server's, who passes this with each change.
    let internal = unsafe {
        if let Some(previous) = PREVIOUS {
            previous(access, class, object, sub, arg);
        }
        if access == pg_sys::ObjectAccessType::OAT_NAMESPACE_SEARCH {
            return super::lent_schema::searched(object, arg.cast());
        }
        if access == pg_sys::ObjectAccessType::OAT_POST_ALTER && class.to_u32() == PARENTS {
            parent_changed(object, (*arg.cast::<pg_sys::ObjectAccessPostAlter>()).auxiliary_id);
        }
        is_internal(access, arg)
    };
    note(access, class, object, sub, internal);
}

/// Whether the server makes a change for itself, as when it rewrites a table or removes what is temporary.
///
/// # Safety
/// The hook's arguments.
unsafe fn is_internal(access: pg_sys::ObjectAccessType::Type, arg: *mut core::ffi::c_void) -> bool {
    use pg_sys::ObjectAccessType::{OAT_DROP, OAT_POST_ALTER, OAT_POST_CREATE};
    // SAFETY: what the server passes with each kind of access.
    unsafe {
        match access {
            _ if arg.is_null() => false,
            OAT_POST_CREATE => (*arg.cast::<pg_sys::ObjectAccessPostCreate>()).is_internal,
            OAT_POST_ALTER => (*arg.cast::<pg_sys::ObjectAccessPostAlter>()).is_internal,
            OAT_DROP => {
                let flags = (*arg.cast::<pg_sys::ObjectAccessDrop>()).dropflags;
                flags.cast_unsigned() & pg_sys::PERFORM_DELETION_INTERNAL != 0
            }
            _ => false,
        }
    }
}

/// A table has got this parent, or lost it.
#[pgrx::pg_guard]
extern "C-unwind" fn parent_changed(table: pg_sys::Oid, parent: pg_sys::Oid) {
    if statement_stack::detaches_in_steps() {
        super::lock_holders::lock_for_last_step(table, parent);
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn note(
    access: pg_sys::ObjectAccessType::Type,
    class: pg_sys::Oid,
    object: pg_sys::Oid,
    sub: core::ffi::c_int,
    internal: bool,
) {
    if access == pg_sys::ObjectAccessType::OAT_FUNCTION_EXECUTE {
        crate::rows::refuse_new_checks();
        crate::rows::planner_policies::before_call(object);
        (callbacks().calls)();
        crate::transaction::snapshot::before_function(object);
        let setval = [pg_sys::F_SETVAL_REGCLASS_INT8, pg_sys::F_SETVAL_REGCLASS_INT8_BOOL];
        if setval.contains(&object.to_u32()) {
            // It needs no commit.
            (callbacks().writes)();
            if replicates() {
                crate::sequences::refuse_native_setval();
            } else if writes_past_cluster::is_past() {
                super::watched::check_setval();
                writes_past_cluster::writes();
            } else {
                super::watched::check_setval();
            }
        }
        crate::transaction::single_statement::calls(object);
        crate::transaction::log_messages::allowed(object);
        super::redirected_calls::warn_of_missed(object);
        large_objects::called(object);
        crate::locks::advisory::function_prepared(object);
        crate::sequences::function_prepared(object);
        super::lent_schema::called(object);
        super::harmless_look::calls(object);
        crate::rows::custom_settings::function_prepared(object);
        super::compiled_functions::called(object);
        super::retry_without_functions::check_call(object);
        super::replay_timeout::prepared(object);
        return;
    }
    if matches!(
        access,
        pg_sys::ObjectAccessType::OAT_POST_CREATE | pg_sys::ObjectAccessType::OAT_POST_ALTER
    ) {
        super::own_objects::check(class, object);
    }
    let changes = [
        pg_sys::ObjectAccessType::OAT_POST_CREATE,
        pg_sys::ObjectAccessType::OAT_POST_ALTER,
        pg_sys::ObjectAccessType::OAT_DROP,
    ];
    if changes.contains(&access) {
        statement_stack::announce();
    }
    if changes.contains(&access)
        && !(internal && access == pg_sys::ObjectAccessType::OAT_POST_ALTER)
    {
        let alters = access == pg_sys::ObjectAccessType::OAT_POST_ALTER
            && class == pg_sys::RelationRelationId;
        // The caches do not show the change yet.
        let former_type =
            alters.then(|| super::relabeled_columns::base_type(object, sub)).flatten();
        let effect = Effect { access, class, object, column: sub, former_type };
        if !internal && unannounced::is_without_statement(class) {
            super::changed_objects::notice_unannounced(effect);
        }
        if let Some(captured) = statement_stack::note(effect) {
            unannounced::notice(&captured, effect);
        }
        super::drop_owned::notice(effect);
    }
    super::generated_names::notice(access, class, object);
    super::changed_objects::notice(access, class, object, sub, internal);
    if class != pg_sys::RelationRelationId {
        return others(access, class, object);
    }
    if changes.contains(&access) || access == pg_sys::ObjectAccessType::OAT_TRUNCATE {
        super::extension_triggers::refuse_if_written(object);
    }
    match access {
        pg_sys::ObjectAccessType::OAT_POST_CREATE if sub == 0 => {
            touch(object, true);
            super::retry_without_functions::check_rewrite(object);
            table_rewrite::created(object);
            crate::ddl::own_schema::created(object);
            if !internal {
                super::named_relations::announce(object);
            }
        }
        pg_sys::ObjectAccessType::OAT_POST_ALTER => {
            touch(object, false);
            if sub == 0 && !internal {
                super::named_relations::announce(object);
            }
        }
        // Also for children of the tables that are named, and for those that refer to them.
        pg_sys::ObjectAccessType::OAT_TRUNCATE => {
            super::own_objects::check_written(object);
            side_effects::check_truncate(object);
            super::announce_truncated(&[object]);
            super::unlogged::note_truncated(object);
            if writes_past_cluster::is_past() && writes_past_cluster::has_replicated_rows(object) {
                writes_past_cluster::writes();
            }
        }
        pg_sys::ObjectAccessType::OAT_DROP if sub == 0 => {
            super::writes_in_rewrites::check(object);
            super::dropped_relations::announce(object);
            if let Some(table) = table_of_index(object) {
                touch(table, false);
            }
        }
        pg_sys::ObjectAccessType::OAT_POST_CREATE | pg_sys::ObjectAccessType::OAT_DROP => {
            super::writes_in_rewrites::check_columns(object);
        }
        _ => {}
    }
}

/// What concerns us of objects that are no relations.
fn others(access: pg_sys::ObjectAccessType::Type, class: pg_sys::Oid, object: pg_sys::Oid) {
    if class == catalog::PAGES {
        match access {
            pg_sys::ObjectAccessType::OAT_POST_CREATE => {
                large_objects::made(object, side_effects::has_own_rights)
            }
            pg_sys::ObjectAccessType::OAT_DROP => large_objects::dropped(object),
            _ => {}
        }
    }
    if access != pg_sys::ObjectAccessType::OAT_DROP && class == pg_sys::ExtensionRelationId {
        super::lock_holders::lock_default_rights();
    }
    if access == pg_sys::ObjectAccessType::OAT_DROP && class == pg_sys::ExtensionRelationId {
        // SAFETY: a catalog look-up that returns a copy or NULL.
        let name = unsafe { bytes(pg_sys::get_extension_name(object)) };
        let header = shmem::header();
        let here = session::is_in_replicated_database();
        if name == b"multimaster" && header.me().is_some() && here {
            report::error(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "cannot drop extension multimaster while the node belongs to a cluster",
                "",
                "Take the node out of the cluster with mtm.drop_node(), or remove multimaster from \
                 \"shared_preload_libraries\" and restart the server, before you drop it.",
            );
        }
    }
}

/// The table of an index. It may have lost its key with it.
pub(super) fn table_of_index(relation: pg_sys::Oid) -> Option<pg_sys::Oid> {
    // SAFETY: catalog look-ups inside a transaction.
    unsafe {
        let is_index = pg_sys::get_rel_relkind(relation) as u8 == pg_sys::RELKIND_INDEX;
        is_index.then(|| pg_sys::IndexGetRelation(relation, true))
    }
}
