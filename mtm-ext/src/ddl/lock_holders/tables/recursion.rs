//! How far below its table a statement locks. Who uses a partition by its own name does not wait for the others.

use pgrx::pg_sys::{self, AlterTableType, ObjectType, Oid};

/// From near to far.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Recursion {
    None,
    Partitions,
    /// Also those that say INHERITS.
    Children,
}

impl Recursion {
    /// A command that is not listed may go to all: too many locks cost a wait, and too few a 40001.
    pub(super) fn of_command(command: &pg_sys::AlterTableCmd) -> Self {
        match command.subtype {
            AlterTableType::AT_ChangeOwner
            | AlterTableType::AT_ReplicaIdentity
            | AlterTableType::AT_GenericOptions
            | AlterTableType::AT_AddOf
            | AlterTableType::AT_DropOf
            | AlterTableType::AT_EnableRowSecurity
            | AlterTableType::AT_DisableRowSecurity
            | AlterTableType::AT_ForceRowSecurity
            | AlterTableType::AT_NoForceRowSecurity
            | AlterTableType::AT_EnableRule
            | AlterTableType::AT_EnableAlwaysRule
            | AlterTableType::AT_EnableReplicaRule
            | AlterTableType::AT_DisableRule
            | AlterTableType::AT_SetRelOptions
            | AlterTableType::AT_ResetRelOptions
            | AlterTableType::AT_ReplaceRelOptions
            | AlterTableType::AT_SetOptions
            | AlterTableType::AT_ResetOptions
            | AlterTableType::AT_SetCompression
            | AlterTableType::AT_SetTableSpace
            | AlterTableType::AT_SetAccessMethod
            | AlterTableType::AT_SetLogged
            | AlterTableType::AT_SetUnLogged
            | AlterTableType::AT_ClusterOn
            | AlterTableType::AT_DropCluster
            | AlterTableType::AT_AddInherit
            | AlterTableType::AT_DropInherit
            | AlterTableType::AT_AttachPartition
            | AlterTableType::AT_DetachPartition
            | AlterTableType::AT_DetachPartitionFinalize => Self::None,
            AlterTableType::AT_EnableTrig
            | AlterTableType::AT_EnableAlwaysTrig
            | AlterTableType::AT_EnableReplicaTrig
            | AlterTableType::AT_DisableTrig
            | AlterTableType::AT_EnableTrigAll
            | AlterTableType::AT_DisableTrigAll
            | AlterTableType::AT_EnableTrigUser
            | AlterTableType::AT_DisableTrigUser
            | AlterTableType::AT_AddIdentity
            | AlterTableType::AT_SetIdentity
            | AlterTableType::AT_DropIdentity => Self::Partitions,
            _ => Self::Children,
        }
    }

    pub(super) fn of_rename(rename: &pg_sys::RenameStmt) -> Self {
        match rename.renameType {
            ObjectType::OBJECT_COLUMN
            | ObjectType::OBJECT_ATTRIBUTE
            | ObjectType::OBJECT_TABCONSTRAINT => Self::Children,
            ObjectType::OBJECT_TRIGGER => Self::Partitions,
            _ => Self::None,
        }
    }

    /// Whether it reaches what is below this table. Inside a transaction.
    pub(super) fn goes_below(self, table: Oid) -> bool {
        // SAFETY: a cache look-up, which gives 0 for what is gone.
        let kind = || unsafe { pg_sys::get_rel_relkind(table) } as u8;
        self == Self::Children
            || self == Self::Partitions && kind() == pg_sys::RELKIND_PARTITIONED_TABLE
    }
}
