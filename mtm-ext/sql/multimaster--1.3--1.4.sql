/* multimaster--1.3--1.4.sql */
\echo Use "ALTER EXTENSION multimaster UPDATE TO '1.4'" to load this file. \quit

-- Schema mtm may have operators and functions of an ordinary role who has owned it.
SET LOCAL search_path = pg_catalog, pg_temp;

-- A hot standby takes its node's place.
CREATE FUNCTION mtm.promote_standby(node_id int, conninfo text) RETURNS int
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'promote_standby_wrapper';
COMMENT ON FUNCTION mtm.promote_standby(int, text) IS
    'lets a hot standby take the place of a node that is lost; returns its new number';
CREATE FUNCTION mtm.keep_standby(
    standby bigint, has bigint, OUT offer bytea, OUT transactions bytea, OUT configuration text)
    RETURNS SETOF record
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'keep_standby_wrapper';
CREATE FUNCTION mtm.standby_places(OUT node_id int, OUT lsn bigint) RETURNS SETOF record
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'standby_places_wrapper';
CREATE FUNCTION mtm.copied_node() RETURNS int
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'copied_node_wrapper';
CREATE FUNCTION mtm.take_over_own(node_id int) RETURNS void
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'take_over_own_wrapper';
REVOKE ALL ON FUNCTION mtm.promote_standby(int, text), mtm.keep_standby(bigint, bigint),
    mtm.standby_places(), mtm.copied_node(), mtm.take_over_own(int) FROM PUBLIC;
-- Writing past the cluster.
CREATE FUNCTION mtm.write_locally() RETURNS void
    LANGUAGE sql VOLATILE PARALLEL UNSAFE
    AS $$ SELECT pg_catalog.set_config('application_name', 'mtm_admin', false) $$;
COMMENT ON FUNCTION mtm.write_locally() IS
    'from here on, what this session writes stays on this node, for repairs; who may execute it may do so with application_name = mtm_admin';
REVOKE ALL ON FUNCTION mtm.write_locally() FROM PUBLIC;

COMMENT ON COLUMN mtm.recovery.from_node IS 'node whose WAL is replayed';
COMMENT ON COLUMN mtm.recovery.replayed_lsn IS 'position in that node''s WAL up to which it is done';
COMMENT ON COLUMN mtm.recovery.log_end_lsn IS 'end of that node''s WAL';
COMMENT ON COLUMN mtm.recovery.bytes_to_go IS 'bytes of WAL between the two';
COMMENT ON COLUMN mtm.recovery.seconds_to_go IS
    'time to the present end of the WAL at that rate; it grows while others write';
COMMENT ON VIEW mtm.retained_wal IS 'how much of this node''s WAL is kept for each node';
COMMENT ON COLUMN mtm.retained_wal.state IS
    'kept, over the limit, or lost: that node must be replaced';
COMMENT ON COLUMN mtm.retained_wal.bytes IS 'WAL kept for it, in bytes';
