/*
 * Asks the server's headers what the bindings of pgrx do not say. build.rs compiles this with each
 * function that Rust declares itself (declared.h), runs it, and has what it prints as constants.
 */

/* Whether an argument may be written through changes nothing of a call. */
#define const

#include "postgres.h"

#include "access/heapam_xlog.h"
#include "access/heaptoast.h"
#include "access/printtup.h"
#include "access/twophase.h"
#include "access/twophase_rmgr.h"
#include "access/xact.h"
#include "access/xlog.h"
#include "access/xlogreader.h"
#include "access/xlogutils.h"
#include "catalog/partition.h"
#include "catalog/pg_attrdef.h"
#include "catalog/pg_constraint.h"
#include "catalog/pg_inherits.h"
#include "catalog/pg_language.h"
#include "catalog/pg_statistic_ext.h"
#include "commands/async.h"
#include "commands/cluster.h"
#include "commands/matview.h"
#include "commands/policy.h"
#include "commands/schemacmds.h"
#include "commands/sequence.h"
#include "commands/tablecmds.h"
#include "common/hashfn.h"
#include "executor/execPartition.h"
#include "executor/executor.h"
#include "executor/nodeModifyTable.h"
#include "libpq/be-fsstubs.h"
#include "libpq/libpq-be.h"
#include "libpq/libpq.h"
#include "miscadmin.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/planner.h"
#include "parser/parse_utilcmd.h"
#include "partitioning/partdesc.h"
#include "plpgsql.h"
#include "postmaster/bgwriter.h"
#include "postmaster/interrupt.h"
#include "replication/decode.h"
#include "replication/logicalworker.h"
#include "replication/message.h"
#include "replication/snapbuild.h"
#include "replication/walsender_private.h"
#include "storage/latch.h"
#include "storage/lmgr.h"
#include "storage/lock.h"
#include "storage/lwlock.h"
#include "storage/pmsignal.h"
#include "storage/predicate.h"
#include "tcop/pquery.h"
#include "tcop/tcopprot.h"
#include "tcop/utility.h"
#include "utils/datum.h"
#include "utils/multirangetypes.h"
#include "utils/partcache.h"
#include "utils/relmapper.h"
#include "utils/snapmgr.h"
#include "utils/timeout.h"
#include "utils/timestamp.h"
#include "utils/wait_event.h"

#undef printf
#include <stdio.h>

/* Names that Rust has and the server has not. */
typedef LogicalDecodingContext *Context;
typedef bool (*TreeWalker) (Node *, void *);
typedef Node *(*TreeMutator) (Node *, void *);
typedef timeout_handler_proc TimeoutHandler;

#define DECLARED(function, result, ...) \
	_Static_assert(__builtin_types_compatible_p(__typeof__(function), result (__VA_ARGS__)), \
				   "the server declares " #function " in another way")

#include "declared.h"

#define SHOW(name, type, value) printf("pub const " name ": " type " = %llu;\n", (unsigned long long) (value))

/* Locks are places in this array. */
LWLockPadded *MainLWLockArray;

int
main(void)
{
	SHOW("PORT_DATABASE_NAME", "usize", offsetof(Port, database_name));
	SHOW("PORT_USER_NAME", "usize", offsetof(Port, user_name));
	SHOW("PORT_APPLICATION_NAME", "usize", offsetof(Port, application_name));
	SHOW("COMM_PUTMESSAGE", "usize", offsetof(PQcommMethods, putmessage));
	SHOW("COMM_SIZE", "usize", sizeof(PQcommMethods));
	SHOW("CONNAME", "i16", Anum_pg_constraint_conname);
	SHOW("CONTYPE", "i16", Anum_pg_constraint_contype);
	SHOW("CONTYPID", "i16", Anum_pg_constraint_contypid);
	SHOW("CONRELID", "i16", Anum_pg_constraint_conrelid);
	SHOW("CONINDID", "i16", Anum_pg_constraint_conindid);
	SHOW("CONPARENTID", "i16", Anum_pg_constraint_conparentid);
	SHOW("CONFRELID", "i16", Anum_pg_constraint_confrelid);
	SHOW("CONVALIDATED", "i16", Anum_pg_constraint_convalidated);
#ifdef Anum_pg_constraint_conenforced
	SHOW("CONENFORCED", "i16", Anum_pg_constraint_conenforced);
#else
	SHOW("CONENFORCED", "i16", 0);
#endif
#ifdef Anum_pg_constraint_conperiod
	SHOW("CONPERIOD", "i16", Anum_pg_constraint_conperiod);
#else
	SHOW("CONPERIOD", "i16", 0);
#endif
#if PG_VERSION_NUM >= 180000
	SHOW("PORT_HAS_SCRAM_KEYS", "usize", offsetof(Port, has_scram_keys));
	SHOW("PLPGSQL_XMIN", "usize", offsetof(PLpgSQL_function, cfunc.fn_xmin));
	SHOW("PLPGSQL_USE_COUNT", "usize", offsetof(PLpgSQL_function, cfunc.use_count));
#else
	SHOW("PLPGSQL_XMIN", "usize", offsetof(PLpgSQL_function, fn_xmin));
	SHOW("PLPGSQL_USE_COUNT", "usize", offsetof(PLpgSQL_function, use_count));
#endif
#ifndef ACL_MAINTAIN
#define ACL_MAINTAIN 0
#endif
	SHOW("ACL_MAINTAIN", "u32", ACL_MAINTAIN);
	SHOW("LANPLCALLFOID", "i16", Anum_pg_language_lanplcallfoid);
	SHOW("LANPLTRUSTED", "i16", Anum_pg_language_lanpltrusted);
	SHOW("STATISTICS", "u32", StatisticExtRelationId);
	SHOW("STATISTICS_NAME", "usize", offsetof(FormData_pg_statistic_ext, stxname));
	SHOW("STXRELID", "i16", Anum_pg_statistic_ext_stxrelid);
	SHOW("STXNAME", "i16", Anum_pg_statistic_ext_stxname);
	SHOW("STXNAMESPACE", "i16", Anum_pg_statistic_ext_stxnamespace);
	SHOW("STXKIND", "i16", Anum_pg_statistic_ext_stxkind);
	SHOW("TWO_PHASE_STATE_LOCK", "usize", (size_t) TwoPhaseStateLock / sizeof(LWLockPadded));
	SHOW("SLOT_CONTROL_LOCK", "usize", (size_t) ReplicationSlotControlLock / sizeof(LWLockPadded));
	SHOW("FIRST_LOCK_PARTITION", "usize", LOCK_MANAGER_LWLOCK_OFFSET);
	SHOW("LOCK_PARTITIONS", "usize", NUM_LOCK_PARTITIONS);
	SHOW("CHECKPOINT_FORCE", "i32", CHECKPOINT_FORCE);
	SHOW("TWO_PHASE_LOCK", "u8", TWOPHASE_RM_LOCK_ID);
	SHOW("TWO_PHASE_MULTIXACT", "u8", TWOPHASE_RM_MULTIXACT_ID);
	SHOW("TWO_PHASE_END", "u8", TWOPHASE_RM_END_ID);
	SHOW("STATEMENT_TIMEOUT", "u32", STATEMENT_TIMEOUT);
#if PG_VERSION_NUM >= 170000
	SHOW("TRANSACTION_TIMEOUT", "u32", TRANSACTION_TIMEOUT);
#endif
#if PG_VERSION_NUM >= 170000
	SHOW("WAIT_FOR_WAL", "u32", WAIT_EVENT_WAL_SENDER_WAIT_FOR_WAL);
#else
	SHOW("WAIT_FOR_WAL", "u32", WAIT_EVENT_WAL_SENDER_WAIT_WAL);
#endif
	SHOW("CLIENT_SOCKET_EVENT", "i32", FeBeWaitSetSocketPos);
	SHOW("SYNC_STANDBY_DEFINED", "u8", SYNC_STANDBY_DEFINED);
	SHOW("HEAP_OPERATION", "u8", XLOG_HEAP_OPMASK);
	SHOW("HEAP_DELETE", "u8", XLOG_HEAP_DELETE);
	SHOW("HEAP_INSERT", "u8", XLOG_HEAP_INSERT);
	SHOW("HEAP_UPDATE", "u8", XLOG_HEAP_UPDATE);
	SHOW("HEAP_HOT_UPDATE", "u8", XLOG_HEAP_HOT_UPDATE);
	SHOW("HEAP_CONFIRM", "u8", XLOG_HEAP_CONFIRM);
	SHOW("INSERT_FLAGS", "usize", offsetof(xl_heap_insert, flags));
	SHOW("INSERT_IS_TRIED", "u8", XLH_INSERT_IS_SPECULATIVE);
	SHOW("UPDATE_FLAGS", "usize", offsetof(xl_heap_update, flags));
	SHOW("UPDATE_HAS_ROW", "u8", XLH_UPDATE_CONTAINS_NEW_TUPLE);
	SHOW("DELETE_HAS_ROW", "u8", XLH_DELETE_CONTAINS_OLD);
	SHOW("DELETE_TAKES_BACK", "u8", XLH_DELETE_IS_SUPER);
	SHOW("DELETE_FLAGS", "usize", offsetof(xl_heap_delete, flags));
	SHOW("DELETE_IS_MOVE", "u8", XLH_DELETE_IS_PARTITION_MOVE);
	SHOW("DELETED_INFOMASK", "usize", SizeOfHeapDelete + offsetof(xl_heap_header, t_infomask));
	return 0;
}
