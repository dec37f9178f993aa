/* multimaster--1.2--1.3.sql */
\echo Use "ALTER EXTENSION multimaster UPDATE TO '1.3'" to load this file. \quit

-- Schema mtm may have operators and functions of an ordinary role who has owned it.
SET LOCAL search_path = pg_catalog, pg_temp;

CREATE FUNCTION mtm.set_conninfo(node_id int, conninfo text) RETURNS void
    LANGUAGE c STRICT AS 'MODULE_PATHNAME', 'set_conninfo_wrapper';
COMMENT ON FUNCTION mtm.set_conninfo(int, text) IS
    'says how the other nodes reach a node from now on';
CREATE FUNCTION mtm.note_conninfo(cluster_id text, node_id int, conninfo text, here int) RETURNS void
    LANGUAGE c STRICT AS 'MODULE_PATHNAME', 'note_conninfo_wrapper';

REVOKE ALL ON FUNCTION mtm.set_conninfo(int, text), mtm.note_conninfo(text, int, text, int) FROM PUBLIC;

CREATE FUNCTION mtm.health(OUT node_id int, OUT level text, OUT problem text, OUT advice text)
    RETURNS SETOF record
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'health_wrapper';
COMMENT ON FUNCTION mtm.health() IS
    'ok, warning or critical: the cluster in the first row, then every node, what is wrong and what to do';
CREATE FUNCTION mtm.node_health(OUT level text, OUT problem text, OUT advice text)
    RETURNS SETOF record
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'node_health_wrapper';
COMMENT ON FUNCTION mtm.node_health() IS 'what is wrong on this node, and what to do; empty if nothing is';
REVOKE ALL ON FUNCTION mtm.health(), mtm.node_health() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION mtm.health(), mtm.node_health() TO pg_monitor;

-- The same as before, for those who may not read connection strings.
CREATE OR REPLACE VIEW mtm.retained_wal AS
    SELECT n.id, s.slot_name, s.active,
           CASE WHEN s.slot_name IS NULL OR s.restart_lsn IS NULL THEN 'lost'
                WHEN l.most > 0 AND r.bytes > l.most THEN 'over the limit'
                ELSE 'kept' END AS state,
           r.bytes, nullif(l.most, -1048576) AS bytes_allowed
      FROM (SELECT pg_catalog.unnest(gen_configured) AS id, my_node_id FROM mtm.status()) n
      LEFT JOIN pg_catalog.pg_replication_slots s
        ON s.slot_name = CASE WHEN n.id = n.my_node_id THEN 'mtm_self' ELSE 'mtm_slot_' || n.id END
     CROSS JOIN LATERAL (SELECT pg_catalog.pg_wal_lsn_diff(
           pg_catalog.pg_current_wal_insert_lsn(), s.restart_lsn)::int8 AS bytes) r
     CROSS JOIN LATERAL (SELECT setting::int8 * 1048576 AS most FROM pg_catalog.pg_settings
                          WHERE name = 'multimaster.max_retained_wal') l;
GRANT SELECT ON mtm.retained_wal TO pg_monitor;

CREATE FUNCTION mtm.accepts_clients() RETURNS bool
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'accepts_clients_wrapper';
COMMENT ON FUNCTION mtm.accepts_clients() IS
    'whether a load balancer should lead clients to this node';
CREATE FUNCTION mtm.drain(refuse bool DEFAULT true) RETURNS bigint
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'drain_wrapper';
COMMENT ON FUNCTION mtm.drain(bool) IS
    'sends clients away from this node until it is restarted, and refuses new ones if so said; returns how many are left';
CREATE FUNCTION mtm.resume() RETURNS void
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'resume_wrapper';
COMMENT ON FUNCTION mtm.resume() IS 'takes clients again';
REVOKE ALL ON FUNCTION mtm.drain(bool), mtm.resume() FROM PUBLIC;

CREATE FUNCTION mtm.metrics(OUT name text, OUT labels text, OUT value float8)
    RETURNS SETOF record
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'metrics_wrapper';
COMMENT ON FUNCTION mtm.metrics() IS
    'numbers of this node since its server started, as Prometheus names them';
REVOKE ALL ON FUNCTION mtm.metrics() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION mtm.metrics() TO pg_monitor;
CREATE FUNCTION mtm.check_query(query_text text) RETURNS bool
    LANGUAGE c VOLATILE STRICT PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'check_query_wrapper';
COMMENT ON FUNCTION mtm.check_query(text) IS
    'whether a query returns the same on all nodes; it runs with the rights of the caller, who can be granted EXECUTE';
CREATE FUNCTION mtm.get_snapshots() RETURNS text
    LANGUAGE c VOLATILE STRICT PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'get_snapshots_wrapper';
COMMENT ON FUNCTION mtm.get_snapshots() IS
    'takes a snapshot of each node and returns their names, by node, for SET TRANSACTION SNAPSHOT there; commits of all nodes wait for a moment, so only superusers may unless granted';
CREATE FUNCTION mtm.free_snapshots() RETURNS void
    LANGUAGE c VOLATILE STRICT PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'free_snapshots_wrapper';
COMMENT ON FUNCTION mtm.free_snapshots() IS
    'removes the snapshots that get_snapshots() has taken in this session';

CREATE FUNCTION mtm.compare(
    relation regclass DEFAULT NULL, OUT table_name text, OUT key text, OUT node int, OUT problem text,
    OUT repair text)
    RETURNS SETOF record
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'compare_wrapper';
COMMENT ON FUNCTION mtm.compare(regclass) IS
    'rows that are not the same on all nodes, of one table or all, and statements that would repair them; superusers only';

-- Their steps on each node.
CREATE FUNCTION mtm.pause_commits(nodes bigint, milliseconds int) RETURNS bigint
    LANGUAGE c VOLATILE STRICT PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'pause_commits_wrapper';
CREATE FUNCTION mtm.resume_commits() RETURNS bigint
    LANGUAGE c VOLATILE STRICT PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'resume_commits_wrapper';
CREATE FUNCTION mtm.open_query(statement bytea) RETURNS text
    LANGUAGE c VOLATILE STRICT PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'open_query_wrapper';
CREATE FUNCTION mtm.fetch_rows(bytes int) RETURNS text
    LANGUAGE c VOLATILE STRICT PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'fetch_rows_wrapper';
CREATE FUNCTION mtm.fetched_rows() RETURNS text
    LANGUAGE c VOLATILE STRICT PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'fetched_rows_wrapper';
CREATE FUNCTION mtm.skip_rows() RETURNS bigint
    LANGUAGE c VOLATILE STRICT PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'skip_rows_wrapper';

REVOKE ALL ON FUNCTION mtm.check_query(text), mtm.get_snapshots(), mtm.free_snapshots(), mtm.compare(regclass),
    mtm.pause_commits(bigint, int), mtm.resume_commits(), mtm.open_query(bytea), mtm.fetch_rows(int),
    mtm.fetched_rows(), mtm.skip_rows() FROM PUBLIC;
