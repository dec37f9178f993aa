/* The session that loads this stands still in its next commit with a number: that is visible by then, and other
 * sessions have not been told to forget what they know of the catalog. */
#include "postgres.h"

#include "access/xact.h"
#include "fmgr.h"
#include "utils/resowner.h"

PG_MODULE_MAGIC;

#define STANDS_STILL_US 700000

void _PG_init(void);

static void released(ResourceReleasePhase phase, bool is_commit, bool is_top_level, void *arg)
{
	static bool has_stood = false;

	if (phase == RESOURCE_RELEASE_BEFORE_LOCKS && is_commit && is_top_level && !has_stood &&
		TransactionIdIsValid(GetTopTransactionIdIfAny()))
	{
		has_stood = true;
		pg_usleep(STANDS_STILL_US);
	}
}

void _PG_init(void)
{
	RegisterResourceReleaseCallback(released, NULL);
}
