//! Which tables a statement keeps writers away from, and by which lock: as the server takes them.

mod altered;
mod foreign_keys;
mod maintained;
mod published;
mod recursion;

use super::dependents::{self, Object, relation};
use super::targets::Target;
use super::views;
use crate::ddl::{maintenance, owned_objects};
use crate::pg::encoding::SqlText;
use crate::pg::parse::{elements, existing_roles, look_up, tag};
use crate::pg::spi::Spi;
use crate::pg::{catalog, compat, inheritance, sqlrun, sys};
use core::ffi::c_char;
use foreign_keys::{REFERRED, REFERRING, REFERRING_ROOTS, other_ends};
use pgrx::pg_sys::{self, AlterTableType, ConstrType, NodeTag, ObjectType, Oid};
use pgrx::spi;
use recursion::Recursion;

/// The lock that lets nobody else in.
const ALL: i32 = pg_sys::AccessExclusiveLock.cast_signed();
/// The lock under which nobody writes or locks rows: either goes to other nodes with names that are to change.
pub(super) const NAMES: i32 = pg_sys::ExclusiveLock.cast_signed();
/// The lock of triggers and foreign keys.
const ROWS: i32 = pg_sys::ShareRowExclusiveLock.cast_signed();
/// The lock of a new index.
const INDEX: i32 = pg_sys::ShareLock.cast_signed();
/// The lock of what is done CONCURRENTLY: it keeps other changes away, and no writer.
const CHANGES: i32 = pg_sys::ShareUpdateExclusiveLock.cast_signed();

/// A table, and the strongest lock that a statement takes on it.
#[derive(Clone, Copy)]
pub(super) struct Table {
    pub(super) oid: Oid,
    pub(super) mode: i32,
    /// The user may have others wait for it: the server would lock it for him, whoever owns it. Not so if he may lack the
    /// right to the statement.
    pub(super) may_lock: bool,
}

/// A statement's tables.
#[derive(Default)]
pub(super) struct Tables {
    pub(super) all: Vec<Table>,
    /// It changes them CONCURRENTLY.
    pub(super) are_beside_writers: bool,
    /// What it locks with all its parts: what it drops, row types whose fields change, and enums whose names do.
    pub(super) wholes: Vec<Object>,
    /// A DROP locks all that needs them, too, before it looks for the word CASCADE.
    pub(super) drops: bool,
}

impl Tables {
    /// Those of a statement that is about to run. What does not exist, or is not this user's to change, the
    /// server will refuse. If it `is_alone`, its transaction ends with it.
    ///
    /// # Safety
    /// `stmt` is a utility statement, inside a transaction.
    pub(super) unsafe fn of(stmt: *const pg_sys::Node, is_alone: bool) -> Self {
        let mut tables = Self::default();
        // SAFETY: each arm reads the node as what its tag says.
        unsafe {
            match tag(stmt) {
                NodeTag::T_AlterTableStmt => tables.altered(&*stmt.cast()),
                NodeTag::T_AlterTableMoveAllStmt => tables.moved(&*stmt.cast()),
                NodeTag::T_CreateStmt | NodeTag::T_CreateForeignTableStmt => {
                    tables.created(&*stmt.cast())
                }
                NodeTag::T_DropStmt => tables.dropped(&*stmt.cast()),
                NodeTag::T_DropOwnedStmt => {
                    let drop = &*stmt.cast::<pg_sys::DropOwnedStmt>();
                    let reach = dependents::reach(drop.behavior).as_bytes();
                    let roles = existing_roles(drop.roles);
                    tables.of_roles(dependents::DROPPED_WITH_OWNED, &roles, reach);
                    tables.of_roles(dependents::WITH_POLICIES, &roles, &array(&roles));
                    (tables.wholes, tables.drops) = (owned_objects::property(stmt), true);
                }
                NodeTag::T_ReassignOwnedStmt => {
                    let roles = existing_roles((*stmt.cast::<pg_sys::ReassignOwnedStmt>()).roles);
                    tables.of_roles(dependents::OWNED, &roles, b"");
                }
                NodeTag::T_AlterDomainStmt => {
                    let alter = &*stmt.cast::<pg_sys::AlterDomainStmt>();
                    if may_refuse_rows(alter) {
                        tables.columns(ObjectType::OBJECT_DOMAIN, alter.typeName.cast(), INDEX);
                    }
                }
                NodeTag::T_AlterSeqStmt => {
                    tables.only((*stmt.cast::<pg_sys::AlterSeqStmt>()).sequence, ROWS);
                }
                NodeTag::T_TruncateStmt => tables.truncated(&*stmt.cast()),
                NodeTag::T_RefreshMatViewStmt => tables.refreshed(&*stmt.cast()),
                NodeTag::T_ReindexStmt | NodeTag::T_ClusterStmt
                    if !is_alone || maintenance::commits_with_locks(stmt) =>
                {
                    tables.rebuilt(stmt)
                }
                NodeTag::T_CommentStmt | NodeTag::T_SecLabelStmt => tables.annotated(stmt),
                NodeTag::T_CreateStatsStmt => tables.analyzed(&*stmt.cast()),
                NodeTag::T_CreatePublicationStmt => {
                    tables.published((*stmt.cast::<pg_sys::CreatePublicationStmt>()).pubobjects);
                }
                NodeTag::T_AlterPublicationStmt => tables.republished(&*stmt.cast()),
                NodeTag::T_LockStmt => tables.locked(&*stmt.cast()),
                NodeTag::T_IndexStmt => {
                    let index = &*stmt.cast::<pg_sys::IndexStmt>();
                    if index.concurrent {
                        tables.beside_writers(look_up(index.relation));
                    } else {
                        tables.named(index.relation, Recursion::Partitions, INDEX, 0);
                    }
                }
                NodeTag::T_CreateTrigStmt => {
                    let trigger = &*stmt.cast::<pg_sys::CreateTrigStmt>();
                    let recursion =
                        if trigger.row { Recursion::Partitions } else { Recursion::None };
                    tables.named(trigger.relation, recursion, ROWS, pg_sys::ACL_TRIGGER);
                }
                NodeTag::T_ViewStmt if (*stmt.cast::<pg_sys::ViewStmt>()).replace => {
                    tables.only((*stmt.cast::<pg_sys::ViewStmt>()).view, ALL);
                }
                NodeTag::T_RuleStmt => {
                    tables.only((*stmt.cast::<pg_sys::RuleStmt>()).relation, ALL);
                }
                NodeTag::T_CreatePolicyStmt => {
                    tables.only((*stmt.cast::<pg_sys::CreatePolicyStmt>()).table, ALL);
                }
                NodeTag::T_AlterPolicyStmt => {
                    tables.only((*stmt.cast::<pg_sys::AlterPolicyStmt>()).table, ALL);
                }
                NodeTag::T_RenameStmt => {
                    let rename = &*stmt.cast::<pg_sys::RenameStmt>();
                    let table = tables.named(rename.relation, Recursion::of_rename(rename), ALL, 0);
                    if rename.renameType != ObjectType::OBJECT_INDEX {
                        tables.table_of_index(table);
                    }
                    tables.composite(rename.renameType, rename.object);
                    if rename.renameType == ObjectType::OBJECT_ATTRIBUTE {
                        tables.typed(table);
                    }
                    if let Some(schema) = renamed_schema(stmt) {
                        tables.reached(written_by_name_of(schema), NAMES);
                    }
                }
                NodeTag::T_AlterObjectSchemaStmt => {
                    let alter = &*stmt.cast::<pg_sys::AlterObjectSchemaStmt>();
                    let table = tables.only(alter.relation, ALL);
                    if table != pg_sys::InvalidOid {
                        tables.found(dependents::SEQUENCES, relation(table), b"", ALL);
                    }
                }
                NodeTag::T_AlterObjectDependsStmt => {
                    let alter = &*stmt.cast::<pg_sys::AlterObjectDependsStmt>();
                    if alter.objectType != ObjectType::OBJECT_TRIGGER {
                        let dependent = tables.only(alter.relation, ALL);
                        tables.table_of_index(dependent);
                    }
                }
                NodeTag::T_AlterOwnerStmt => {
                    let alter = &*stmt.cast::<pg_sys::AlterOwnerStmt>();
                    tables.composite(alter.objectType, alter.object);
                }
                _ => {}
            }
            tables.written_by_name(stmt);
        }
        tables.all.retain(|table| is_known_elsewhere(table.oid));
        tables
    }

    /// Those whose rows name on their way what the statement gives another name: a type, or the value of an enum.
    /// The server itself locks no table for that.
    ///
    /// # Safety
    /// As [`Self::of`].
    unsafe fn written_by_name(&mut self, stmt: *const pg_sys::Node) {
        // SAFETY: each arm reads the node as what its tag says.
        unsafe {
            match tag(stmt) {
                NodeTag::T_AlterEnumStmt => {
                    let alter = &*stmt.cast::<pg_sys::AlterEnumStmt>();
                    if !alter.oldVal.is_null() {
                        self.columns(ObjectType::OBJECT_TYPE, alter.typeName.cast(), NAMES);
                    }
                }
                NodeTag::T_RenameStmt => {
                    let rename = &*stmt.cast::<pg_sys::RenameStmt>();
                    self.columns(rename.renameType, rename.object, NAMES);
                    self.row_type(rename.renameType, rename.relation);
                }
                NodeTag::T_AlterObjectSchemaStmt => {
                    let alter = &*stmt.cast::<pg_sys::AlterObjectSchemaStmt>();
                    self.columns(alter.objectType, alter.object, NAMES);
                    self.row_type(alter.objectType, alter.relation);
                    if alter.objectType == ObjectType::OBJECT_EXTENSION {
                        self.types_of_extension(alter.object.cast());
                    }
                }
                NodeTag::T_AlterTableStmt if moves_fields(stmt) => {
                    self.with_rows_of(look_up((*stmt.cast::<pg_sys::AlterTableStmt>()).relation));
                }
                NodeTag::T_ViewStmt if (*stmt.cast::<pg_sys::ViewStmt>()).replace => {
                    // Not the first of that name on the path, but the one where it would be made.
                    let view = (*stmt.cast::<pg_sys::ViewStmt>()).view;
                    if (*view).relpersistence as u8 != pg_sys::RELPERSISTENCE_TEMP {
                        let schema = pg_sys::RangeVarGetCreationNamespace(view);
                        self.with_rows_of(pg_sys::get_relname_relid((*view).relname, schema));
                    }
                }
                _ => {}
            }
        }
    }

    /// Locks those tables until the transaction ends, so that no row is written under the old name and
    /// committed under the new one.
    ///
    /// # Safety
    /// As [`Self::of`].
    pub(super) unsafe fn lock_written_by_name(stmt: *const pg_sys::Node) {
        let mut tables = Self::default();
        // SAFETY: the caller's promise.
        unsafe {
            lock_renamed_role(stmt);
            let inside = renamed_schema(stmt).map(lock_schema).unwrap_or_default();
            inside.into_iter().for_each(|relation| tables.add(relation, NAMES));
            tables.written_by_name(stmt);
        }
        tables.lock();
    }

    /// The same after a statement, for relations that have got other columns, whoever owns them: the server has let it.
    pub(super) fn lock_with_rows_of(relations: impl Iterator<Item = Oid>) {
        let mut tables = Self::default();
        // SAFETY: a cache look-up, which gives 0 for what has no row type.
        let types = relations.map(|one| unsafe { pg_sys::get_rel_type_id(one) });
        let found =
            types.filter(|of| *of != pg_sys::InvalidOid).flat_map(dependents::with_columns_of);
        found.for_each(|table| tables.add(table, NAMES));
        tables.lock();
    }

    fn lock(mut self) {
        // In the same order everywhere.
        self.all.sort_unstable_by_key(|table| table.oid.to_u32());
        for Table { oid, mode, .. } in self.all {
            // SAFETY: a lock of this transaction.
            unsafe { pg_sys::LockRelationOid(oid, mode) };
        }
    }

    fn add(&mut self, oid: Oid, mode: i32) {
        self.merge(Table { oid, mode, may_lock: true });
    }

    fn merge(&mut self, table: Table) {
        match self.all.iter_mut().find(|known| known.oid == table.oid) {
            Some(known) if known.mode < table.mode => *known = table,
            Some(known) => known.may_lock |= known.mode == table.mode && table.may_lock,
            None => self.all.push(table),
        }
    }

    /// A table, and those below it that the statement goes on to unless its name says ONLY.
    ///
    /// # Safety
    /// Null or a name of the parser.
    unsafe fn named(
        &mut self,
        name: *const pg_sys::RangeVar,
        recursion: Recursion,
        mode: i32,
        right: u32,
    ) -> Oid {
        // SAFETY: the caller's promise; catalog look-ups.
        unsafe {
            if name.is_null() {
                return pg_sys::InvalidOid;
            }
            let table = look_up(name);
            if table == pg_sys::InvalidOid || !is_allowed(table, right) {
                return pg_sys::InvalidOid;
            }
            self.add(table, mode);
            if (*name).inh && recursion.goes_below(table) {
                self.parts(table, mode);
            }
            table
        }
    }

    /// A relation of this user, and none below it.
    ///
    /// # Safety
    /// As [`Self::named`].
    unsafe fn only(&mut self, name: *const pg_sys::RangeVar, mode: i32) -> Oid {
        // SAFETY: the caller's promise.
        unsafe { self.named(name, Recursion::None, mode, 0) }
    }

    /// A table that is changed CONCURRENTLY.
    fn beside_writers(&mut self, table: Oid) {
        self.are_beside_writers = true;
        self.own(table, CHANGES);
    }

    /// A table alone, if there is one and it is this user's. Returns whether that is so.
    fn own(&mut self, table: Oid, mode: i32) -> bool {
        // SAFETY: it was found a moment ago, inside this transaction.
        let is_own = table != pg_sys::InvalidOid && unsafe { is_allowed(table, 0) };
        if is_own {
            self.add(table, mode);
        }
        is_own
    }

    /// What inherits from a table.
    fn parts(&mut self, table: Oid, mode: i32) {
        inheritance::with_attached(table).into_iter().for_each(|part| self.add(part, mode));
    }

    /// Tables to which the foreign keys of a definition refer.
    ///
    /// # Safety
    /// A node of the parser.
    unsafe fn referred(&mut self, node: *const pg_sys::Node) {
        // SAFETY: the caller's promise; each arm reads the node as what its tag says.
        unsafe {
            match tag(node) {
                NodeTag::T_Constraint => {
                    let constraint = &*node.cast::<pg_sys::Constraint>();
                    if constraint.contype == ConstrType::CONSTR_FOREIGN {
                        self.named(
                            constraint.pktable,
                            Recursion::Partitions,
                            ROWS,
                            pg_sys::ACL_REFERENCES,
                        );
                    }
                }
                NodeTag::T_ColumnDef => {
                    let column = &*node.cast::<pg_sys::ColumnDef>();
                    for constraint in elements::<pg_sys::Node>(column.constraints) {
                        self.referred(constraint);
                    }
                }
                _ => {}
            }
        }
    }

    unsafe fn created(&mut self, create: &pg_sys::CreateStmt) {
        // SAFETY: a statement of the parser.
        unsafe {
            let is_temporary =
                (*create.relation).relpersistence as u8 == pg_sys::RELPERSISTENCE_TEMP;
            if is_temporary || crate::ddl::makes_no_table(create) {
                return;
            }
            for parent in elements::<pg_sys::RangeVar>(create.inhRelations) {
                let (table, is_partition) = (look_up(parent), !create.partbound.is_null());
                if self.own(table, if is_partition { ALL } else { CHANGES }) && is_partition {
                    self.parent_of_new_partition(table);
                }
            }
            for list in [create.tableElts, create.constraints] {
                for node in elements::<pg_sys::Node>(list) {
                    self.referred(node);
                }
            }
        }
    }

    unsafe fn dropped(&mut self, drop: &pg_sys::DropStmt) {
        if drop.concurrent {
            // SAFETY: indexes are named by lists of strings; 0 is the table of what is no index.
            unsafe {
                for names in elements::<pg_sys::List>(drop.objects) {
                    let index = look_up(pg_sys::makeRangeVarFromNameList(names));
                    self.beside_writers(pg_sys::IndexGetRelation(index, true));
                }
            }
            return;
        }
        self.drops = true;
        let is_relation = matches!(
            drop.removeType,
            ObjectType::OBJECT_TABLE
                | ObjectType::OBJECT_INDEX
                | ObjectType::OBJECT_SEQUENCE
                | ObjectType::OBJECT_VIEW
                | ObjectType::OBJECT_MATVIEW
                | ObjectType::OBJECT_FOREIGN_TABLE
        );
        let mut named = Vec::new();
        // SAFETY: objects are named as their kind says, relations by lists of strings.
        unsafe {
            for object in elements::<pg_sys::Node>(drop.objects) {
                let object = if is_relation {
                    Some(relation(look_up(pg_sys::makeRangeVarFromNameList(object.cast()))))
                } else {
                    dependents::named(drop.removeType, object)
                };
                let may = |(class, object): &Object| match *class {
                    pg_sys::RelationRelationId => may_drop(*object),
                    pg_sys::NamespaceRelationId => {
                        compat::is_owner_of_schema(*object, pg_sys::GetUserId())
                    }
                    _ => true,
                };
                let object = object.filter(|(_, object)| *object != pg_sys::InvalidOid);
                named.extend(object.filter(may));
            }
            // The server locks all that is named before it looks for what goes with it.
            named.iter().filter(|_| is_relation).for_each(|object| self.dropped_relation(object.1));
            for object in named {
                self.wholes.push(object);
                let reach = dependents::reach(drop.behavior).as_bytes();
                let losers = ask(dependents::DROPPED_WITH, object, reach);
                let is_own = is_relation || Target::object(object).is_some();
                match is_own {
                    true => self.reached(losers, ALL),
                    false => self.at_stake(losers, |table| may_drop(table)),
                }
                if is_own && drop.removeType == ObjectType::OBJECT_STATISTIC_EXT {
                    self.found(dependents::ANALYZED, object, b"", CHANGES);
                }
            }
        }
    }

    /// What a DROP of a table or an index locks first, in the server's order: queries take these locks so, too.
    fn dropped_relation(&mut self, dropped: Oid) {
        // SAFETY: catalog look-ups of a relation that was found a moment ago; 0 is the table of what is no index.
        unsafe {
            let indexed = pg_sys::IndexGetRelation(dropped, true);
            let table = if indexed == pg_sys::InvalidOid { dropped } else { indexed };
            // Nothing is locked yet: it may be none any more.
            if table == dropped
                && pg_sys::get_rel_relispartition(table)
                && let Some(&parent) = ask(PARENTS, relation(table), b"").first()
            {
                self.add(parent, ALL);
            }
            self.add(table, ALL);
            if table != dropped && Recursion::Partitions.goes_below(table) {
                self.parts(table, ALL);
            }
        }
    }

    /// Tables with columns of a type or domain that gets other rules or another name, by which nodes know
    /// what they send each other.
    ///
    /// # Safety
    /// `object` is what the parser makes for this kind, which may be another one.
    unsafe fn columns(&mut self, kind: ObjectType::Type, object: *mut pg_sys::Node, mode: i32) {
        if matches!(kind, ObjectType::OBJECT_TYPE | ObjectType::OBJECT_DOMAIN) {
            // SAFETY: the caller's promise.
            if let Some((_, of)) = unsafe { dependents::named(kind, object) } {
                self.with_columns_of(of, mode);
                // SAFETY: a cache look-up.
                if unsafe { pg_sys::type_is_enum(of) } {
                    self.wholes.push((pg_sys::TypeRelationId, of));
                }
            }
        }
    }

    /// The same of the row type that has the name of a relation.
    ///
    /// # Safety
    /// `name` is what the parser makes for this kind.
    unsafe fn row_type(&mut self, kind: ObjectType::Type, name: *const pg_sys::RangeVar) {
        use ObjectType::{
            OBJECT_FOREIGN_TABLE, OBJECT_INDEX, OBJECT_MATVIEW, OBJECT_TABLE, OBJECT_VIEW,
        };
        // ALTER INDEX renames a table, too.
        if [OBJECT_TABLE, OBJECT_VIEW, OBJECT_MATVIEW, OBJECT_FOREIGN_TABLE, OBJECT_INDEX]
            .contains(&kind)
        {
            // SAFETY: the caller's promise; a cache look-up, which gives 0 for what is missing or has none.
            self.with_columns_of(unsafe { pg_sys::get_rel_type_id(look_up(name)) }, NAMES);
        }
    }

    /// The same of the types that move with an extension.
    ///
    /// # Safety
    /// A name of the parser.
    unsafe fn types_of_extension(&mut self, name: *const pg_sys::String) {
        // SAFETY: the caller's promise; a look-up that gives 0 for what is missing.
        let extension = unsafe { pg_sys::get_extension_oid((*name).sval, true) }.to_u32();
        let types = crate::ddl::concurrently::queried_oids(&format!(
            "SELECT coalesce(reltype, objid) FROM pg_catalog.pg_depend \
             LEFT JOIN pg_catalog.pg_class AS c ON (classid, objid) = (1259, c.oid) \
             WHERE (refclassid, refobjid) = (3079, {extension}) AND deptype = 'e' AND classid IN (1247, 1259)"
        ));
        types.into_iter().for_each(|of| self.with_columns_of(of, NAMES));
    }

    /// The same of a type that was found, if it is this user's.
    fn with_columns_of(&mut self, of: Oid, mode: i32) {
        if owns_type(of) {
            self.reached(dependents::with_columns_of(of), mode);
        }
    }

    /// Tables with values of a relation's row type, or of one whose columns follow its own.
    fn with_rows_of(&mut self, relation: Oid) {
        for one in dependents::with_same_columns(relation) {
            // SAFETY: a cache look-up, which gives 0 for what is gone.
            self.with_columns_of(unsafe { pg_sys::get_rel_type_id(one) }, NAMES);
        }
    }

    /// What a query says of these roles.
    fn of_roles(&mut self, query: &str, roles: &[Oid], word: &[u8]) {
        for role in roles {
            self.found(query, (pg_sys::AuthIdRelationId, *role), word, ALL);
        }
    }

    unsafe fn truncated(&mut self, truncate: &pg_sys::TruncateStmt) {
        // SAFETY: a statement of the parser.
        unsafe {
            for name in of_kinds(truncate.relations, b"rpf") {
                self.named(name, Recursion::Children, ALL, pg_sys::ACL_TRUNCATE);
            }
        }
        let mut next = 0;
        while truncate.behavior == pg_sys::DropBehavior::DROP_CASCADE && next < self.all.len() {
            let referring = other_ends(REFERRING, self.all[next].oid, b"");
            // SAFETY: a table that is there.
            self.at_stake(referring, |table| unsafe { is_allowed(table, pg_sys::ACL_TRUNCATE) });
            next += 1;
        }
        if truncate.restart_seqs {
            for table in self.all.clone() {
                let sequences = ask(dependents::SEQUENCES, relation(table.oid), b"");
                // SAFETY: a sequence that is there.
                self.at_stake(sequences, |one| unsafe { is_allowed(one, 0) });
            }
        }
    }

    /// What LOCK TABLE names, if that keeps writers or others like itself away.
    unsafe fn locked(&mut self, lock: &pg_sys::LockStmt) {
        if lock.mode < pg_sys::ShareUpdateExclusiveLock.cast_signed() {
            return;
        }
        let right = pg_sys::ACL_UPDATE
            | pg_sys::ACL_DELETE
            | pg_sys::ACL_TRUNCATE
            | compat::server::ACL_MAINTAIN;
        // SAFETY: a statement of the parser.
        unsafe {
            for name in of_kinds(lock.relations, b"rpv") {
                let mut views = vec![self.named(name, Recursion::Children, lock.mode, right)];
                let mut next = 0;
                while let Some(view) = views.get(next) {
                    next += 1;
                    let Some((reads, role)) = views::read_by(*view) else { continue };
                    for views::Read { relation, has_children } in reads {
                        if exists(relation) && compat::may_use_relation(relation, role, right) {
                            self.add(relation, lock.mode);
                            if has_children {
                                self.parts(relation, lock.mode);
                            }
                            if !views.contains(&relation) {
                                views.push(relation);
                            }
                        }
                    }
                }
            }
        }
    }

    /// What else a table locks that gains a partition, in the server's order. The default one is searched for its rows, and
    /// it takes part in the table's foreign keys.
    fn parent_of_new_partition(&mut self, table: Oid) {
        default_of(table).into_iter().for_each(|default| self.parts(default, ALL));
        self.reached(other_ends(REFERRED, table, b""), ROWS);
        self.found(REFERRING_ROOTS, relation(table), b"", ROWS);
    }

    /// The default partition gets other bounds when another one goes.
    fn default_partition(&mut self, table: Oid) {
        default_of(table).into_iter().for_each(|default| self.add(default, ALL));
    }

    /// The tables that were made OF a composite type, and their children.
    fn typed(&mut self, of: Oid) {
        self.reached(inheritance::with_children(ask(dependents::TYPED, relation(of), b"")), ALL);
    }

    /// What a query says of an object that this user may change.
    fn found(&mut self, query: &str, object: Object, name: &[u8], mode: i32) {
        self.reached(ask(query, object, name), mode);
    }

    /// Tables that the server locks for a statement which this user may give, whoever owns them.
    fn reached(&mut self, tables: Vec<Oid>, mode: i32) {
        tables.into_iter().for_each(|table| self.add(table, mode));
    }

    /// Tables that are dropped or emptied if the server lets the user. For those that he `may` not, nobody is kept waiting.
    fn at_stake(&mut self, tables: Vec<Oid>, may: impl Fn(Oid) -> bool) {
        for oid in tables {
            self.merge(Table { oid, mode: ALL, may_lock: exists(oid) && may(oid) });
        }
    }
}

/// The tables that a query finds for an object.
fn ask(query: &str, (class, object): Object, name: &[u8]) -> Vec<Oid> {
    let ask = || {
        Spi::connect(|client| {
            let name = SqlText(name.to_vec());
            let rows = client.select(query, None, &[class.into(), object.into(), name.into()])?;
            rows.map(|row| row.get::<Oid>(1)).collect::<Result<Vec<_>, spi::Error>>()
        })
    };
    let mut found = Ok(Vec::new());
    sqlrun::with_snapshot(|| found = ask());
    let found = found.unwrap_or_else(|error| pgrx::error!("tables of the database: {error}"));
    found.into_iter().flatten().collect()
}

/// The text of an `oid[]`, as a word for [`ask`].
fn array(oids: &[Oid]) -> Vec<u8> {
    let numbers: Vec<String> = oids.iter().map(|oid| oid.to_u32().to_string()).collect();
    format!("{{{}}}", numbers.join(",")).into_bytes()
}

fn default_of(table: Oid) -> Option<Oid> {
    // SAFETY: a catalog look-up.
    Some(unsafe { sys::get_default_partition_oid(table) }).filter(|one| *one != pg_sys::InvalidOid)
}

/// The server raises an ERROR when it is asked for the rights on a table that has gone.
fn exists(table: Oid) -> bool {
    // SAFETY: a cache look-up inside a transaction.
    unsafe { !pg_sys::get_rel_name(table).is_null() }
}

/// Whether a type is there, and this user's.
fn owns_type(of: Oid) -> bool {
    // SAFETY: a look-up inside a transaction.
    crate::pg::rights::owner_of_type(of)
        .is_some_and(|owner| unsafe { pg_sys::has_privs_of_role(pg_sys::GetUserId(), owner) })
}

/// Also of a partition that is being detached.
const PARENTS: &str =
    "SELECT inhparent FROM pg_inherits WHERE inhrelid = $2 AND $1 <> 0 AND $3 = ''";

/// Whether the user may ask for the statement: who may not must not keep others waiting.
///
/// # Safety
/// The relation exists; inside a transaction.
unsafe fn is_allowed(table: Oid, right: u32) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        let user = pg_sys::GetUserId();
        compat::is_owner_of_relation(table, user)
            || right != 0 && compat::may_use_relation(table, user, right)
    }
}

/// The same for DROP.
///
/// # Safety
/// As [`is_allowed`].
unsafe fn may_drop(table: Oid) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        is_allowed(table, 0)
            || compat::is_owner_of_schema(pg_sys::get_rel_namespace(table), pg_sys::GetUserId())
    }
}

/// Whether a domain gets a constraint or NOT NULL, or one is validated. Also NOT VALID: rows that are under way are checked
/// again where they arrive.
fn may_refuse_rows(alter: &pg_sys::AlterDomainStmt) -> bool {
    b"COV".contains(&(alter.subtype as u8))
}

/// Whether a statement adds or drops a column: the fields of a composite value travel by position.
///
/// # Safety
/// As [`Tables::of`].
unsafe fn moves_fields(stmt: *const pg_sys::Node) -> bool {
    let moves = [AlterTableType::AT_AddColumn, AlterTableType::AT_DropColumn];
    // SAFETY: read as what its tag says.
    unsafe {
        tag(stmt) == NodeTag::T_AlterTableStmt
            && elements::<pg_sys::AlterTableCmd>((*stmt.cast::<pg_sys::AlterTableStmt>()).cmds)
                .into_iter()
                .any(|command| moves.contains(&(*command).subtype))
    }
}

/// What a RENAME gives another name, if it is of this kind.
///
/// # Safety
/// As [`Tables::of`].
unsafe fn renamed(stmt: *const pg_sys::Node, kind: ObjectType::Type) -> Option<*const c_char> {
    // SAFETY: read as what its tag says.
    unsafe {
        let is_rename = tag(stmt) == NodeTag::T_RenameStmt;
        let rename = is_rename.then(|| &*stmt.cast::<pg_sys::RenameStmt>())?;
        (rename.renameType == kind).then_some(rename.subname.cast_const())
    }
}

/// The schema that a statement gives another name, if it is this user's.
///
/// # Safety
/// As [`Tables::of`].
unsafe fn renamed_schema(stmt: *const pg_sys::Node) -> Option<Oid> {
    // SAFETY: the caller's promise; catalog look-ups.
    unsafe {
        let schema = pg_sys::get_namespace_oid(renamed(stmt, ObjectType::OBJECT_SCHEMA)?, true);
        (schema != pg_sys::InvalidOid && compat::is_owner_of_schema(schema, pg_sys::GetUserId()))
            .then_some(schema)
    }
}

/// Keeps everybody from making something in a schema that gets another name, or from moving it there. Returns what is
/// [written by its name](written_by_name_of).
pub(super) fn lock_schema(schema: Oid) -> Vec<Oid> {
    // SAFETY: a lock of this transaction.
    unsafe { pg_sys::LockDatabaseObject(pg_sys::NamespaceRelationId, schema, 0, ALL) };
    written_by_name_of(schema)
}

/// The relations whose changes name a schema on their way: those of now, whatever the transaction's snapshot shows.
fn written_by_name_of(schema: Oid) -> Vec<Oid> {
    // SAFETY: catalog look-ups inside a transaction.
    unsafe {
        let mut inside = catalog::members(pg_sys::RelationRelationId, schema);
        inside.retain(|one| b"rpmS".contains(&(pg_sys::get_rel_relkind(*one) as u8)));
        // Rows of other schemas' tables name its types.
        let types = catalog::members(pg_sys::TypeRelationId, schema);
        inside.extend(types.into_iter().flat_map(dependents::with_columns_of));
        inside
    }
}

/// Waits for who does something as a role that gets another name: other nodes know him by the old one, which may
/// be somebody else's next. The server itself does so before a role is dropped. Who may not rename it does not wait:
/// others would wait behind him.
///
/// # Safety
/// As [`Tables::of`].
pub(super) unsafe fn lock_renamed_role(stmt: *const pg_sys::Node) {
    // SAFETY: the caller's promise; catalog look-ups, and a lock of this transaction.
    unsafe {
        let Some(name) = renamed(stmt, ObjectType::OBJECT_ROLE) else { return };
        let role = pg_sys::get_role_oid(name, true);
        if role != pg_sys::InvalidOid && compat::may_rename_role(role, pg_sys::GetUserId()) {
            let mode = pg_sys::AccessExclusiveLock.cast_signed();
            pg_sys::LockSharedObject(pg_sys::AuthIdRelationId, role, 0, mode);
        }
    }
}

/// Whether sessions of other nodes may be using it: a relation that is neither an index, temporary nor made in
/// this very transaction.
pub(super) fn is_known_elsewhere(table: Oid) -> bool {
    if table.to_u32() < pg_sys::FirstNormalObjectId {
        return false;
    }
    // SAFETY: row and entry are read before they are given back. No entry can be built of a table that somebody drops
    // meanwhile, so only of one whose row this transaction has written.
    unsafe {
        let row = pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::RELOID as i32, table.into());
        if row.is_null() {
            return false;
        }
        let form = &*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_class>();
        let mut known = b"rpvmScf".contains(&(form.relkind as u8))
            && form.relpersistence as u8 != pg_sys::RELPERSISTENCE_TEMP;
        if known && catalog::is_written_now(row) {
            known = !catalog::is_created_now(table);
        }
        pg_sys::ReleaseSysCache(row);
        known && !super::super::is_local(table)
    }
}

/// The names in a list that mean relations of these kinds. The server refuses others before it locks them.
///
/// # Safety
/// Names of the parser, inside a transaction.
unsafe fn of_kinds(names: *mut pg_sys::List, kinds: &[u8]) -> Vec<*mut pg_sys::RangeVar> {
    // SAFETY: the caller's promise; look-ups that give 0 for what is missing.
    unsafe {
        let mut names = elements::<pg_sys::RangeVar>(names);
        names.retain(|name| kinds.contains(&(pg_sys::get_rel_relkind(look_up(*name)) as u8)));
        names
    }
}
