/* Relies on what pgaudit does: a top-level statement's memory is gone before the next one begins, and rights to tables
 * are checked within statements and queries only. */
#include "postgres.h"

#include "executor/executor.h"
#include "fmgr.h"
#include "tcop/utility.h"
#include "utils/memutils.h"

PG_MODULE_MAGIC;

void _PG_init(void);

static ProcessUtility_hook_type next_utility;
static ExecutorStart_hook_type next_start;
static int statements, queries;

static void gone(void *count)
{
	--*(int *) count;
}

/* Counts one up until the memory that is in use goes. */
static MemoryContext count_in(int *count)
{
	MemoryContext own = AllocSetContextCreate(CurrentMemoryContext, "auditor", ALLOCSET_SMALL_SIZES);
	MemoryContextCallback *callback = MemoryContextAllocZero(own, sizeof(*callback));

	callback->func = gone;
	callback->arg = count;
	MemoryContextRegisterResetCallback(own, callback);
	++*count;
	return own;
}

static void utility(PlannedStmt *plan, const char *text, bool read_only, ProcessUtilityContext context,
					ParamListInfo params, QueryEnvironment *env, DestReceiver *dest, QueryCompletion *completion)
{
	if (context == PROCESS_UTILITY_TOPLEVEL)
	{
		if (statements > 0)
			elog(ERROR, "the statement before has not ended");
		count_in(&statements);
	}
	(next_utility ? next_utility : standard_ProcessUtility) (plan, text, read_only, context, params, env, dest, completion);
}

static void start(QueryDesc *query, int flags)
{
	MemoryContext own = count_in(&queries);

	(next_start ? next_start : standard_ExecutorStart) (query, flags);
	MemoryContextDelete(own);
}

#if PG_VERSION_NUM < 160000
static bool check(List *tables, bool raises)
#else
static bool check(List *tables, List *rights, bool raises)
#endif
{
	if (statements + queries == 0)
		elog(ERROR, "rights are checked outside a statement");
	return true;
}

void _PG_init(void)
{
	next_utility = ProcessUtility_hook;
	ProcessUtility_hook = utility;
	next_start = ExecutorStart_hook;
	ExecutorStart_hook = start;
	ExecutorCheckPerms_hook = check;
}
