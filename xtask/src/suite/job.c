/* run_job() has a statement executed by a background worker that poses as a client's session, as those of
 * schedulers do: with a portal, and with a place to which answers go. It waits for its end. */
#include "postgres.h"

#include "access/xact.h"
#include "fmgr.h"
#include "libpq/libpq.h"
#include "miscadmin.h"
#include "postmaster/bgworker.h"
#include "tcop/pquery.h"
#include "tcop/tcopprot.h"
#include "utils/builtins.h"
#include "utils/snapmgr.h"

PG_MODULE_MAGIC;
PG_FUNCTION_INFO_V1(run_job);
PGDLLEXPORT void job_main(Datum database);

static void nothing(void) {}
static int done(void) { return 0; }
static bool no(void) { return false; }
static int taken(char kind, const char *bytes, size_t length) { return 0; }
static void dropped(char kind, const char *bytes, size_t length) {}

static const PQcommMethods nowhere = {nothing, done, done, no, taken, dropped};

void job_main(Datum database)
{
	const char *sql = MyBgworkerEntry->bgw_extra;
	RawStmt *raw;
	List *plans;
	Portal portal;
	QueryCompletion completion;

	BackgroundWorkerUnblockSignals();
	BackgroundWorkerInitializeConnectionByOid(DatumGetObjectId(database), InvalidOid, 0);
	PqCommMethods = &nowhere;
	FrontendProtocol = PG_PROTOCOL(3, 0);
	whereToSendOutput = DestRemote;
	SetConfigOption("multimaster.row_locks", "off", PGC_SUSET, PGC_S_SESSION);
	SetConfigOption("test.gate", "on", PGC_SUSET, PGC_S_SESSION);

	SetCurrentStatementStartTimestamp();
	debug_query_string = sql;
	StartTransactionCommand();
	raw = linitial(pg_parse_query(sql));
	PushActiveSnapshot(GetTransactionSnapshot());
	plans = pg_plan_queries(pg_analyze_and_rewrite_fixedparams(raw, sql, NULL, 0, NULL), sql, 0, NULL);
	PopActiveSnapshot();

	portal = CreatePortal("", true, true);
	portal->visible = false;
	PortalDefineQuery(portal, NULL, sql, CMDTAG_UPDATE, plans, NULL);
	PortalStart(portal, NULL, 0, InvalidSnapshot);
#if PG_VERSION_NUM < 180000
	PortalRun(portal, FETCH_ALL, true, true, None_Receiver, None_Receiver, &completion);
#else
	PortalRun(portal, FETCH_ALL, true, None_Receiver, None_Receiver, &completion);
#endif
	EndCommand(&completion, DestRemote, false);
	PortalDrop(portal, false);
	CommitTransactionCommand();
}

/* The library lies in the data directory: its name must be short. */
Datum run_job(PG_FUNCTION_ARGS)
{
	BackgroundWorker worker = {
		.bgw_name = "job",
		.bgw_flags = BGWORKER_SHMEM_ACCESS | BGWORKER_BACKEND_DATABASE_CONNECTION,
		.bgw_start_time = BgWorkerStart_RecoveryFinished,
		.bgw_restart_time = BGW_NEVER_RESTART,
		.bgw_library_name = "./job.so",
		.bgw_function_name = "job_main",
		.bgw_main_arg = ObjectIdGetDatum(MyDatabaseId),
		.bgw_notify_pid = MyProcPid,
	};
	BackgroundWorkerHandle *handle;

	text_to_cstring_buffer(PG_GETARG_TEXT_PP(0), worker.bgw_extra, BGW_EXTRALEN);
	if (!RegisterDynamicBackgroundWorker(&worker, &handle))
		elog(ERROR, "no room for a worker");
	WaitForBackgroundWorkerShutdown(handle);
	PG_RETURN_VOID();
}
