//! The tables that ALTER TABLE, ALTER INDEX and ALTER TYPE lock.

use super::dependents::{self, relation};
use super::foreign_keys::{
    REFERRED, REFERRED_BY_COLUMN, REFERRED_BY_KEY, REFERRED_BY_PARTITIONS, REFERRED_IN_FORCE,
    REFERRED_IN_VAIN, REFERRING, REFERRING_ROOTS, REFERRING_TO_COLUMN, REFERRING_TO_KEY,
    other_ends, shape,
};
use super::recursion::Recursion;
use super::{ALL, CHANGES, INDEX, ROWS, Tables, ask, is_known_elsewhere};
use crate::pg::parse::{bytes, elements, look_up, strings};
use crate::pg::{compat, inheritance};
use pgrx::pg_sys::{self, AlterTableType, ConstrType, ObjectType, Oid};

/// The index above partitioned index `$2`, if that lacks a valid one for just one partition.
const ABOVE_NEARLY_VALID: &str = "SELECT inhparent FROM pg_inherits JOIN pg_index ON indexrelid = inhrelid \
     WHERE inhrelid = $2 AND NOT indisvalid AND $1 <> 0 AND $3 = '' \
     AND (SELECT count(*) - 1 FROM pg_inherits WHERE inhparent = indrelid) = \
       (SELECT count(*) FROM pg_inherits JOIN pg_index ON indexrelid = inhrelid WHERE inhparent = $2 AND indisvalid)";

/// Table `$2`, if its column `$3` may be null.
const WITH_NULLABLE: &str = "SELECT attrelid FROM pg_attribute \
     WHERE attrelid = $2 AND attname = $3 AND NOT attnotnull AND $1 <> 0";

impl Tables {
    /// # Safety
    /// A statement of the parser, inside a transaction.
    pub(super) unsafe fn altered(&mut self, alter: &pg_sys::AlterTableStmt) {
        // SAFETY: the caller's promise.
        unsafe {
            let mode = pg_sys::AlterTableGetLockLevel(alter.cmds);
            let mut commands = elements::<pg_sys::AlterTableCmd>(alter.cmds);
            commands.sort_by_key(|one| pass(&**one));
            let farthest = commands.iter().map(|one| Recursion::of_command(&**one)).max();
            let farthest = farthest.unwrap_or(Recursion::None);
            let parts_last = compat::REFERS_BEFORE_PARTITIONS
                && commands.iter().all(|one| adds_foreign_key(&**one));
            let table = self.named(
                alter.relation,
                if parts_last { Recursion::None } else { farthest },
                mode,
                0,
            );
            if table == pg_sys::InvalidOid {
                return;
            }
            if mode == ALL {
                self.table_of_index(table);
            }
            if alter.objtype == ObjectType::OBJECT_TYPE {
                self.typed(table);
            }
            for &command in &commands {
                if !adds_nothing(table, &*command, &commands) {
                    self.command(table, &*command);
                }
                // With ONLY its children keep as their own what it drops.
                let drops = [AlterTableType::AT_DropColumn, AlterTableType::AT_DropConstraint];
                if !(*alter.relation).inh && drops.contains(&(*command).subtype) {
                    inheritance::children(table).iter().for_each(|child| self.add(child.oid, ALL));
                }
                // Nor can a partitioned table forbid nulls that its partitions allow.
                if !(*alter.relation).inh
                    && Recursion::Partitions.goes_below(table)
                    && forbids_nulls(table, &*command)
                {
                    self.parts(table, mode);
                }
            }
            if parts_last {
                self.named(alter.relation, farthest, mode, 0);
            }
        }
    }

    /// The relation of a composite type.
    ///
    /// # Safety
    /// `object` is what the parser makes for this kind, which may be another one.
    pub(super) unsafe fn composite(&mut self, kind: ObjectType::Type, object: *mut pg_sys::Node) {
        // SAFETY: the caller's promise; a cache look-up, which gives 0 for other types.
        unsafe {
            if kind == ObjectType::OBJECT_TYPE
                && let Some((_, of)) = dependents::named(kind, object)
            {
                self.own(pg_sys::get_typ_typrelid(of), ALL);
            }
        }
    }

    /// For an index that is locked against everybody, which no proxy can do: whoever plans a query of its table opens it.
    pub(super) fn table_of_index(&mut self, index: Oid) {
        // SAFETY: a cache look-up; 0 is the table of what is no index.
        self.own(unsafe { pg_sys::IndexGetRelation(index, true) }, ALL);
    }

    /// # Safety
    /// A command of the parser for this table.
    unsafe fn command(&mut self, table: Oid, command: &pg_sys::AlterTableCmd) {
        // SAFETY: the caller's promise: each kind of command comes with its own node.
        unsafe {
            let (whole, name) = (relation(table), bytes(command.name));
            let cascades = command.behavior == pg_sys::DropBehavior::DROP_CASCADE;
            let partners = |query| other_ends(query, table, &name);
            if matches!(
                command.subtype,
                AlterTableType::AT_AddColumn | AlterTableType::AT_AlterColumnType
            ) && is_known_elsewhere(table)
            {
                self.wholes.push((pg_sys::TypeRelationId, pg_sys::get_rel_type_id(table)));
            }
            match command.subtype {
                AlterTableType::AT_AddColumn => self.referred(command.def),
                AlterTableType::AT_AddConstraint => {
                    self.referred(command.def);
                    self.taken_over(table, &*command.def.cast());
                }
                AlterTableType::AT_AttachPartition => self.attached(table, &*command.def.cast()),
                AlterTableType::AT_DetachPartition => self.detached(table, &*command.def.cast()),
                AlterTableType::AT_DetachPartitionFinalize => {
                    let part = &*command.def.cast::<pg_sys::PartitionCmd>();
                    self.named(part.name, Recursion::Partitions, ALL, 0);
                }
                AlterTableType::AT_AddInherit => _ = self.own(look_up(command.def.cast()), CHANGES),
                AlterTableType::AT_DropColumn => {
                    if cascades {
                        self.found(dependents::DROPPED_WITH_COLUMN, whole, &name, ALL);
                    }
                    self.reached(partners(REFERRED_BY_COLUMN), ALL);
                    self.found(dependents::SEQUENCES, whole, &name, ALL);
                }
                AlterTableType::AT_AlterColumnType => {
                    self.found(dependents::IDENTITY, whole, &name, ROWS);
                    self.reached(partners(REFERRING_TO_COLUMN), ALL);
                    self.reached(partners(REFERRED_BY_COLUMN), ALL);
                    self.found(dependents::CHECKING, whole, &name, ALL);
                }
                AlterTableType::AT_DropConstraint => {
                    self.reached(partners(REFERRED_BY_KEY), ALL);
                    if cascades {
                        self.reached(partners(REFERRING_TO_KEY), ALL);
                    }
                }
                AlterTableType::AT_AlterConstraint => match compat::enforcement(command.def) {
                    Some((key, true)) => {
                        self.reached(other_ends(REFERRED_IN_VAIN, table, &key), ROWS)
                    }
                    Some((key, false)) => {
                        self.reached(other_ends(REFERRED_IN_FORCE, table, &key), ALL)
                    }
                    None => {}
                },
                AlterTableType::AT_SetIdentity => {
                    self.found(dependents::SEQUENCES, whole, &name, ROWS)
                }
                AlterTableType::AT_DropIdentity
                | AlterTableType::AT_ChangeOwner
                | AlterTableType::AT_SetLogged
                | AlterTableType::AT_SetUnLogged => {
                    self.found(dependents::SEQUENCES, whole, &name, ALL);
                }
                _ => {}
            }
        }
    }

    /// # Safety
    /// As [`Self::command`].
    unsafe fn attached(&mut self, table: Oid, part: &pg_sys::PartitionCmd) {
        self.default_partition(table);
        // SAFETY: the caller's promise.
        let part = unsafe { self.named(part.name, Recursion::Partitions, ALL, 0) };
        self.table_of_index(part);
        // SAFETY: a cache look-up. One that is attached already changes nothing.
        if part != pg_sys::InvalidOid && !unsafe { pg_sys::get_rel_relispartition(part) } {
            self.above_valid_index(table);
        }
        self.parent_of_new_partition(table);
        // A foreign key that the parent has, too, loses its triggers there.
        let [mut common, of_parent] = [part, table].map(|one| other_ends(REFERRED, one, b""));
        common.retain(|one| of_parent.contains(one));
        self.reached(common, ALL);
    }

    /// # Safety
    /// As [`Self::command`].
    unsafe fn detached(&mut self, table: Oid, part: &pg_sys::PartitionCmd) {
        // SAFETY: the caller's promise.
        unsafe {
            if part.concurrent {
                self.beside_writers(table);
                self.beside_writers(look_up(part.name));
                // Rows that refer to the partition are looked for in the first step, and their constraints go in the last.
                self.found(REFERRING, relation(table), b"", INDEX);
            } else {
                self.default_partition(table);
                self.named(part.name, Recursion::Partitions, ALL, 0);
                self.found(REFERRING_ROOTS, relation(table), b"", ALL);
                self.reached(other_ends(REFERRED, table, b""), ROWS);
            }
        }
    }

    /// Those of the last step of a DETACH, which the server has begun.
    pub(in crate::ddl::lock_holders) fn of_leaving(partition: Oid, table: Oid) -> Self {
        let mut tables = Self::default();
        tables.add(table, CHANGES);
        tables.parts(partition, ALL);
        tables.reached(other_ends(REFERRED, table, b""), ROWS);
        tables.found(REFERRING_ROOTS, relation(table), b"", ALL);
        tables.all.retain(|one| is_known_elsewhere(one.oid));
        tables
    }

    /// A partition's foreign key that becomes a part of this one loses its triggers on the table to which it refers.
    ///
    /// # Safety
    /// As [`Self::command`].
    unsafe fn taken_over(&mut self, table: Oid, new: &pg_sys::Constraint) {
        if new.contype != ConstrType::CONSTR_FOREIGN || !Recursion::Partitions.goes_below(table) {
            return;
        }
        // SAFETY: the caller's promise: a foreign key names a table.
        unsafe {
            if ask(REFERRED_BY_PARTITIONS, relation(table), &shape(new))
                .contains(&look_up(new.pktable))
            {
                self.named(new.pktable, Recursion::Partitions, ALL, pg_sys::ACL_REFERENCES);
            }
        }
    }

    /// An index that becomes valid with its last partition has the one above it checked, with that one's table locked.
    fn above_valid_index(&mut self, mut index: Oid) {
        // SAFETY: cache look-ups, which give 0 for what is gone.
        unsafe {
            while pg_sys::get_rel_relkind(index) as u8 == pg_sys::RELKIND_PARTITIONED_INDEX
                && let Some(&above) = ask(ABOVE_NEARLY_VALID, relation(index), b"").first()
            {
                self.add(pg_sys::IndexGetRelation(above, true), ALL);
                index = above;
            }
        }
    }
}

/// The server carries commands out by their kinds, not as they are written.
const fn pass(command: &pg_sys::AlterTableCmd) -> u8 {
    match command.subtype {
        AlterTableType::AT_DropColumn
        | AlterTableType::AT_DropConstraint
        | AlterTableType::AT_DropIdentity => 0,
        AlterTableType::AT_AlterColumnType => 1,
        AlterTableType::AT_AddColumn => 2,
        _ => 3,
    }
}

/// # Safety
/// A command of the parser.
unsafe fn adds_foreign_key(command: &pg_sys::AlterTableCmd) -> bool {
    command.subtype == AlterTableType::AT_AddConstraint
        // SAFETY: the caller's promise: this kind comes with a constraint.
        && unsafe { (*command.def.cast::<pg_sys::Constraint>()).contype } == ConstrType::CONSTR_FOREIGN
}

/// Whether a command is ADD COLUMN IF NOT EXISTS of one that is there, and that none of `all` drops.
///
/// # Safety
/// Commands of the parser for this table.
unsafe fn adds_nothing(
    table: Oid,
    command: &pg_sys::AlterTableCmd,
    all: &[*mut pg_sys::AlterTableCmd],
) -> bool {
    // SAFETY: the caller's promise: this kind comes with a column. A cache look-up, which gives 0 for what is missing.
    command.subtype == AlterTableType::AT_AddColumn
        && command.missing_ok
        && unsafe {
            let name = (*command.def.cast::<pg_sys::ColumnDef>()).colname;
            let drops = |one: &pg_sys::AlterTableCmd| {
                one.subtype == AlterTableType::AT_DropColumn && bytes(one.name) == bytes(name)
            };
            pg_sys::get_attnum(table, name) != 0 && !all.iter().any(|one| drops(&**one))
        }
}

/// Whether a command makes a column NOT NULL that is not.
///
/// # Safety
/// A command of the parser for this table.
unsafe fn forbids_nulls(table: Oid, command: &pg_sys::AlterTableCmd) -> bool {
    // SAFETY: the caller's promise: each kind of command comes with its own node, and a key names its columns by strings.
    let columns = unsafe {
        match command.subtype {
            AlterTableType::AT_SetNotNull => vec![bytes(command.name)],
            AlterTableType::AT_AddConstraint => match &*command.def.cast::<pg_sys::Constraint>() {
                key if key.contype == ConstrType::CONSTR_PRIMARY => strings(key.keys),
                _ => return false,
            },
            _ => return false,
        }
    };
    columns.iter().any(|column| !ask(WITH_NULLABLE, relation(table), column).is_empty())
}
