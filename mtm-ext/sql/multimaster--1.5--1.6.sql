/* multimaster--1.5--1.6.sql */
\echo Use "ALTER EXTENSION multimaster UPDATE TO '1.6'" to load this file. \quit

-- Schema mtm may have operators and functions of an ordinary role who has owned it.
SET LOCAL search_path = pg_catalog, pg_temp;

-- Who had created the schema before the extension still owned it. Superusers call what is in it.
DO $$
DECLARE
    strangers oid[];
    who text;
    grantee text;
    things text;
BEGIN
    strangers := ARRAY(SELECT oid FROM pg_roles WHERE NOT rolsuper);
    SELECT pg_get_userbyid(nspowner) INTO who FROM pg_namespace
        WHERE nspname = 'mtm' AND nspowner = ANY (strangers);
    IF FOUND THEN
        EXECUTE format('ALTER SCHEMA mtm OWNER TO %I', current_user);
        RAISE WARNING 'schema "mtm" belonged to role "%", and belongs to "%" now', who, current_user
            USING DETAIL = 'Its owner, who is no superuser, could change what the nodes call as superusers.';
    END IF;
    -- Who was let create something there.
    FOR grantee IN
        SELECT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(a.grantee)) END
            FROM pg_namespace CROSS JOIN aclexplode(nspacl) AS a
            WHERE nspname = 'mtm' AND a.privilege_type = 'CREATE'
                AND (a.grantee = 0 OR a.grantee = ANY (strangers))
    LOOP
        EXECUTE format('REVOKE CREATE ON SCHEMA mtm FROM %s CASCADE', grantee);
    END LOOP;
    SELECT string_agg(pg_describe_object(d.classid, d.objid, 0), ', ') INTO things
        FROM pg_depend AS d JOIN (
            SELECT classid, objid, refobjid FROM pg_shdepend
                WHERE deptype = 'o' AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
            -- That catalog knows nothing of the server's own roles, such as pg_database_owner.
            UNION SELECT tableoid, oid, proowner FROM pg_proc
            UNION SELECT tableoid, oid, oprowner FROM pg_operator
            UNION SELECT tableoid, oid, typowner FROM pg_type
            UNION SELECT tableoid, oid, relowner FROM pg_class
            -- The constructors of anybody's range belong to a superuser.
            UNION SELECT p.tableoid, p.oid, typowner FROM pg_proc AS p JOIN pg_type AS t ON t.oid = prorettype
                WHERE typtype IN ('r', 'm')
        ) AS s ON s.classid = d.classid AND s.objid = d.objid
        WHERE d.refclassid = 'pg_namespace'::regclass AND d.refobjid = 'mtm'::regnamespace
            AND d.classid <> 'pg_default_acl'::regclass AND s.refobjid = ANY (strangers);
    IF things IS NOT NULL THEN
        RAISE WARNING 'schema "mtm" has objects of roles that are no superusers'
            USING DETAIL = format('They are: %s.', things),
                  HINT = 'Drop them, or move them to another schema: the nodes might call them as superusers.';
    END IF;
END $$;

-- Which build each node runs. What users have made of the function before goes on with that one.
ALTER FUNCTION mtm.nodes() RENAME TO nodes_until_1_5;
COMMENT ON FUNCTION mtm.nodes_until_1_5() IS 'mtm.nodes() without the builds, for views that were made with it';
CREATE FUNCTION mtm.nodes(
    OUT id int, OUT conninfo text, OUT is_self bool, OUT enabled bool, OUT connected bool,
    OUT sender_pid int, OUT receiver_pid int, OUT n_workers int, OUT receiver_mode text, OUT build text)
    RETURNS SETOF record
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'nodes_and_builds_wrapper';
COMMENT ON FUNCTION mtm.nodes() IS 'all nodes of the cluster as this one sees them, and which build each of them runs';
REVOKE ALL ON FUNCTION mtm.nodes() FROM PUBLIC;
CREATE OR REPLACE VIEW mtm.cluster_nodes AS SELECT id, conninfo, is_self FROM mtm.nodes();
DO $$
DECLARE
    grantee text;
BEGIN
    -- Whoever was allowed to call it still is.
    FOR grantee IN
        SELECT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE pg_catalog.quote_ident(pg_catalog.pg_get_userbyid(a.grantee)) END
            FROM pg_catalog.pg_proc AS p CROSS JOIN pg_catalog.aclexplode(p.proacl) AS a
            WHERE p.oid OPERATOR(pg_catalog.=) 'mtm.nodes_until_1_5()'::pg_catalog.regprocedure
    LOOP
        EXECUTE pg_catalog.format('GRANT EXECUTE ON FUNCTION mtm.nodes() TO %s', grantee);
    END LOOP;
END $$;

-- What calls of pg_sequence_last_value() are directed to.
CREATE FUNCTION mtm.sequence_last_value(regclass) RETURNS bigint
    LANGUAGE c VOLATILE STRICT PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'sequence_last_value_wrapper';
COMMENT ON FUNCTION mtm.sequence_last_value(regclass) IS
    'pg_sequence_last_value() with what other nodes have handed out';

-- What calls of pg_notify() are directed to, so that sessions of all nodes hear it.
CREATE FUNCTION mtm.notify(text, text) RETURNS void
    LANGUAGE c VOLATILE PARALLEL RESTRICTED AS 'MODULE_PATHNAME', 'mtm_notify_wrapper';
COMMENT ON FUNCTION mtm.notify(text, text) IS 'pg_notify() for sessions of all nodes';

-- Large objects were each node's own, and two nodes may have different ones with the same number. They stay so.
INSERT INTO pg_catalog.pg_seclabel (objoid, classoid, objsubid, provider, label)
    SELECT o.oid, 'pg_catalog.pg_largeobject'::pg_catalog.regclass, 0, 'multimaster', 'local'
        FROM pg_catalog.pg_largeobject_metadata AS o
        WHERE EXISTS (SELECT FROM mtm.nodes())
            AND NOT EXISTS (SELECT FROM pg_catalog.pg_seclabel AS l
                WHERE l.objoid OPERATOR(pg_catalog.=) o.oid AND l.provider OPERATOR(pg_catalog.=) 'multimaster'
                    AND l.classoid OPERATOR(pg_catalog.=) 'pg_catalog.pg_largeobject'::pg_catalog.regclass);

-- Whoever replaces a node looks before it drops one.
CREATE FUNCTION mtm.check_replacement(node_id int, connstr text) RETURNS void
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'check_replacement_wrapper';
COMMENT ON FUNCTION mtm.check_replacement(int, text) IS
    'refuses whatever would keep a new node from taking the place of this one; changes nothing';
CREATE FUNCTION mtm.drop_node(node_id int, anyway boolean) RETURNS void
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'drop_node_anyway_wrapper';
COMMENT ON FUNCTION mtm.drop_node(int, boolean) IS
    'takes a node out of the cluster; anyway: also if there is no number left for another one in its place';
REVOKE ALL ON FUNCTION mtm.check_replacement(int, text), mtm.drop_node(int, boolean) FROM PUBLIC;

-- The numbers of nodes that are gone come back. For the nodes themselves.
CREATE FUNCTION mtm.note_told() RETURNS void
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'note_told_wrapper';
CREATE FUNCTION mtm.free_numbers() RETURNS int[]
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'free_numbers_wrapper';
CREATE FUNCTION mtm.last_transaction(node_id int) RETURNS bigint
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'last_transaction_wrapper';
CREATE FUNCTION mtm.renew_number(node_id int, holder bigint) RETURNS void
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'renew_number_wrapper';
CREATE FUNCTION mtm.note_added(node_id int) RETURNS void
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'note_added_wrapper';
REVOKE ALL ON FUNCTION mtm.note_told(), mtm.free_numbers(), mtm.last_transaction(int),
    mtm.renew_number(int, bigint), mtm.note_added(int) FROM PUBLIC;

-- A step of mtm.init_cluster().
CREATE FUNCTION mtm.refuse_log_writers() RETURNS void
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'refuse_log_writers_wrapper';
REVOKE ALL ON FUNCTION mtm.refuse_log_writers() FROM PUBLIC;

-- Definitions in full. mtm.compare() names them as well, in the columns that it has always had.
CREATE FUNCTION mtm.compare_definitions(
    relation regclass DEFAULT NULL, OUT object text, OUT node int, OUT definition text, OUT other_node int,
    OUT other_definition text, OUT repair text)
    RETURNS SETOF record
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'compare_definitions_wrapper';
COMMENT ON FUNCTION mtm.compare_definitions(regclass) IS
    'definitions that are not the same on all nodes, of everything or of one table, and statements that would repair them; superusers only';
COMMENT ON FUNCTION mtm.compare(regclass) IS
    'rows and definitions that are not the same on all nodes, of one table or all, and statements that would repair them; superusers only';
CREATE FUNCTION mtm.repair_rows(relation regclass DEFAULT NULL) RETURNS bigint
    LANGUAGE c VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'repair_rows_wrapper';
COMMENT ON FUNCTION mtm.repair_rows(regclass) IS
    'executes what mtm.compare() proposes for rows of this node, with the rights of each table''s owner; superusers only';
CREATE FUNCTION mtm.repair_definition(owner regrole, repair text, schema regnamespace DEFAULT '-') RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'repair_definition_wrapper';
COMMENT ON FUNCTION mtm.repair_definition(regrole, text, regnamespace) IS
    'executes what mtm.compare() proposes for a definition, with the rights of its owner; superusers only';
REVOKE ALL ON FUNCTION mtm.compare_definitions(regclass), mtm.repair_rows(regclass),
    mtm.repair_definition(regrole, text, regnamespace) FROM PUBLIC;

-- Calls of the server's functions that take advisory locks are exchanged for these.
CREATE FUNCTION mtm.advisory_lock(bigint, int) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL RESTRICTED AS 'MODULE_PATHNAME', 'advisory_lock_wrapper';
CREATE FUNCTION mtm.advisory_lock(int, int, int) RETURNS void
    LANGUAGE c STRICT VOLATILE PARALLEL RESTRICTED AS 'MODULE_PATHNAME', 'advisory_lock_pair_wrapper';
CREATE FUNCTION mtm.try_advisory_lock(bigint, int) RETURNS boolean
    LANGUAGE c STRICT VOLATILE PARALLEL RESTRICTED AS 'MODULE_PATHNAME', 'try_advisory_lock_wrapper';
CREATE FUNCTION mtm.try_advisory_lock(int, int, int) RETURNS boolean
    LANGUAGE c STRICT VOLATILE PARALLEL RESTRICTED AS 'MODULE_PATHNAME', 'try_advisory_lock_pair_wrapper';

-- And those of pg_logical_emit_message() for these, which keep users from the nodes' prefixes.
CREATE FUNCTION mtm.emit_message(transactional boolean, prefix text, message text, flush boolean DEFAULT false)
    RETURNS pg_lsn LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'emit_text_wrapper';
CREATE FUNCTION mtm.emit_message(transactional boolean, prefix text, message bytea, flush boolean DEFAULT false)
    RETURNS pg_lsn LANGUAGE c STRICT VOLATILE PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'emit_bytes_wrapper';

-- Plans that sessions keep still call the server's functions. Any change of a schema has them all made anew.
UPDATE pg_namespace SET nspname = nspname WHERE nspname = 'mtm';

-- pg_write_all_data may not change what a node has noted of other roles' sequences and tables.
-- What was attached to them by a grant, also through a foreign key, would run as a superuser.
ALTER TABLE mtm.sequence_definitions ENABLE ROW LEVEL SECURITY, DISABLE TRIGGER ALL;
ALTER TABLE mtm.full_identities ENABLE ROW LEVEL SECURITY, DISABLE TRIGGER ALL;
CREATE POLICY readable ON mtm.sequence_definitions FOR SELECT USING (true);
CREATE POLICY readable ON mtm.full_identities FOR SELECT USING (true);

CREATE TABLE mtm.recovered_progress (origin pg_catalog.text NOT NULL, remote_lsn bigint NOT NULL);
-- No key: nothing may keep a node from recovering. No policy: pg_write_all_data may advance no origin.
ALTER TABLE mtm.recovered_progress REPLICA IDENTITY FULL, ENABLE ROW LEVEL SECURITY;
COMMENT ON TABLE mtm.recovered_progress IS
    'how far transactions that were committed without this node have brought its subscriptions, until these go on';

-- ALTER DEFAULT PRIVILEGES is meant for what applications use. Who has got rights by it on what this transaction has
-- made could read the nodes' passwords, or write on one node only. After 2^31 transactions a row's age is negative, too.
DO $$
DECLARE
    statement text;
BEGIN
    FOR statement IN
        WITH made(kind, name, owner, is_table) AS (
            SELECT 'f'::"char", 'ROUTINE ' || oid::regprocedure, proowner, false FROM pg_proc
                WHERE pronamespace = 'mtm'::regnamespace AND age(xmin) BETWEEN -100000 AND 0
            UNION ALL SELECT 'r', 'TABLE ' || oid::regclass, relowner, relkind = 'r' FROM pg_class
                WHERE relnamespace = 'mtm'::regnamespace AND relkind IN ('r', 'v') AND age(xmin) BETWEEN -100000 AND 0)
        SELECT DISTINCT format('REVOKE ALL ON %s FROM %s CASCADE', name,
                CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END)
            FROM made JOIN pg_default_acl ON defaclobjtype = kind AND defaclrole = owner
                AND defaclnamespace IN (0, 'mtm'::regnamespace::oid)
            CROSS JOIN aclexplode(defaclacl) AS a
            -- What everybody has on functions and views, the scripts have said themselves.
            WHERE a.grantee <> owner AND (is_table OR a.grantee <> 0)
                AND NOT (a.grantee = 'pg_monitor'::regrole AND name IN ('ROUTINE mtm.health()',
                    'ROUTINE mtm.node_health()', 'ROUTINE mtm.metrics()', 'TABLE mtm.retained_wal'))
    LOOP
        EXECUTE statement;
    END LOOP;
    SELECT string_agg(DISTINCT a.grantee::regrole::text, ', ') INTO statement
        FROM pg_proc CROSS JOIN aclexplode(proacl) AS a
        JOIN (pg_default_acl CROSS JOIN aclexplode(defaclacl) AS d) ON d.grantee = a.grantee AND defaclobjtype = 'f'
        WHERE pg_proc.oid = 'mtm.write_locally()'::regprocedure AND defaclrole = proowner AND a.grantee <> proowner
            AND defaclnamespace IN (0, pronamespace);
    IF statement IS NOT NULL THEN
        RAISE WARNING 'default privileges may have given % rights on functions of an earlier version', statement
            USING HINT = 'Unless that is meant, REVOKE ALL ON ALL ROUTINES IN SCHEMA mtm, and ON ALL TABLES there.';
    END IF;
END $$;

-- These take the places of the server's functions, and ask for the rights to those. Default privileges may have closed them.
GRANT EXECUTE ON FUNCTION mtm.advisory_lock(bigint, int), mtm.advisory_lock(int, int, int),
    mtm.try_advisory_lock(bigint, int), mtm.try_advisory_lock(int, int, int), mtm.notify(text, text),
    mtm.emit_message(boolean, text, text, boolean), mtm.emit_message(boolean, text, bytea, boolean),
    mtm.sequence_last_value(regclass), mtm.sequence_data(regclass) TO PUBLIC;
-- These are older. Unless default privileges explain that they are closed, somebody has meant it.
DO $$
BEGIN
    IF EXISTS (SELECT FROM pg_proc JOIN pg_default_acl ON defaclrole = proowner
        WHERE pg_proc.oid = 'mtm.setval(regclass, bigint)'::regprocedure AND defaclobjtype = 'f' AND defaclnamespace = 0
            AND NOT EXISTS (SELECT FROM aclexplode(defaclacl) WHERE grantee = 0))
    THEN
        GRANT EXECUTE ON FUNCTION mtm.setval(regclass, bigint), mtm.setval(regclass, bigint, boolean) TO PUBLIC;
    END IF;
END $$;

-- Last, when all our functions are there: a call of one could find another role's function or type of its name.
DO $$
DECLARE
    things text;
BEGIN
    WITH named AS (
        SELECT pg_proc.tableoid AS class, oid, proname AS name, rolsuper FROM pg_proc
            CROSS JOIN LATERAL (SELECT bool_and(rolsuper) AS rolsuper FROM pg_roles
                WHERE oid IN (proowner, (SELECT typowner FROM pg_type WHERE oid = prorettype))) AS owner
            WHERE pronamespace = 'mtm'::regnamespace
        UNION ALL SELECT tableoid, oid, typname, false FROM pg_type
            WHERE typnamespace = 'mtm'::regnamespace AND typowner IN (SELECT oid FROM pg_roles WHERE NOT rolsuper)
    ), marked AS (
        SELECT *, EXISTS (SELECT FROM pg_depend WHERE classid = named.class AND objid = named.oid AND deptype = 'e'
            AND refobjid = (SELECT oid FROM pg_extension WHERE extname = 'multimaster')) AS is_ours FROM named
    )
    SELECT string_agg(pg_describe_object(class, oid, 0), ', ') INTO things FROM marked
        WHERE NOT rolsuper AND NOT is_ours AND name IN (SELECT name FROM marked WHERE is_ours);
    IF things IS NOT NULL THEN
        RAISE EXCEPTION 'schema "mtm" has objects of other roles that are named like the extension''s functions'
            USING ERRCODE = 'insufficient_privilege',
                  DETAIL = format('They are: %s.', things),
                  HINT = 'Run ALTER SCHEMA mtm OWNER TO CURRENT_USER, drop or rename them, and update again.';
    END IF;
END $$;
