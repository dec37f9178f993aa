/* referee--1.0.sql */
\echo Use "CREATE EXTENSION referee" to load this file. \quit

-- Another role may have put an operator into the extension's schema, which the server has put on the path.
SET LOCAL search_path = pg_catalog, pg_temp;

-- Who owns this schema, or has put something into it before, decides what the nodes ask. That is up to
-- superusers, the database's owner, and who creates the extension.
DO $$
DECLARE
    strangers oid[];
    who text;
    things text;
BEGIN
    -- The functions have their owner's rights, and find their tables by the schema's name.
    strangers := ARRAY(SELECT oid FROM pg_roles WHERE NOT pg_has_role(oid, current_user, 'MEMBER'));
    -- A dump of the database owner's referee gives him the schema first.
    SELECT pg_get_userbyid(nspowner) INTO who FROM pg_namespace JOIN pg_database ON datdba = nspowner
        WHERE nspname = 'referee' AND nspowner = ANY (strangers) AND datname = current_database();
    IF FOUND AND pg_has_role(who, 'USAGE') THEN
        EXECUTE format('ALTER SCHEMA referee OWNER TO %I; GRANT USAGE ON SCHEMA referee TO %I', current_user, who);
        RAISE WARNING 'schema "referee" belonged to role "%", and belongs to "%" now', who, current_user;
    END IF;
    SELECT pg_get_userbyid(nspowner) INTO who FROM pg_namespace
        WHERE nspname = 'referee' AND nspowner = ANY (strangers);
    IF FOUND THEN
        RAISE EXCEPTION 'schema "referee" belongs to role "%"', who
            USING ERRCODE = 'insufficient_privilege',
                  DETAIL = 'Its owner could change what the nodes of a cluster ask, and let both of them go on.',
                  HINT = 'See what is in the schema, run DROP SCHEMA referee, and create the extension again.';
    END IF;
    -- The server has found the schema as it is now, these queries may have an older snapshot.
    IF NOT EXISTS (SELECT FROM pg_extension JOIN pg_namespace AS n ON n.oid = extnamespace
            WHERE extname = 'referee' AND nspname = 'referee' AND nspowner <> ALL (strangers)) THEN
        RAISE EXCEPTION 'schema "referee" was created or changed by a concurrent transaction'
            USING ERRCODE = 'serialization_failure', HINT = 'Create the extension again, in a new transaction.';
    END IF;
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
        WHERE d.refclassid = 'pg_namespace'::regclass AND d.refobjid = 'referee'::regnamespace
            AND d.classid <> 'pg_default_acl'::regclass AND s.refobjid = ANY (strangers);
    IF things IS NOT NULL THEN
        RAISE EXCEPTION 'schema "referee" has objects of other roles'
            USING ERRCODE = 'insufficient_privilege',
                  DETAIL = format('They are: %s.', things),
                  HINT = 'Drop them, or move them to another schema, and create the extension again.';
    END IF;
END $$;

CREATE TABLE referee.decision(
    key text PRIMARY KEY,
    node_id int NOT NULL,
    gen_num bigint NOT NULL
);
COMMENT ON TABLE referee.decision IS 'clusters of which one node may go on alone, and which';
COMMENT ON COLUMN referee.decision.key IS 'the cluster';
COMMENT ON COLUMN referee.decision.node_id IS 'the node that may';
COMMENT ON COLUMN referee.decision.gen_num IS 'the last generation for which it asked';
CREATE TABLE referee.generation(
    key text PRIMARY KEY,
    gen_num bigint NOT NULL
);
COMMENT ON TABLE referee.generation IS 'the last generation in which both nodes of a cluster took part';
COMMENT ON COLUMN referee.generation.key IS 'the cluster';
-- Whoever loses a grant could let both nodes go on.
SELECT pg_catalog.pg_extension_config_dump('referee.decision', '');
SELECT pg_catalog.pg_extension_config_dump('referee.generation', '');

CREATE FUNCTION referee.request_grant(
    applicant_id int, gen_num bigint, cluster text DEFAULT 'winner',
    last_online_in bigint DEFAULT 9223372036854775807)
RETURNS void LANGUAGE plpgsql STRICT SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    held referee.decision;
    known bigint := (SELECT g.gen_num FROM referee.generation AS g WHERE g.key = cluster);
BEGIN
    -- Its data directory is older than the node was, or the cluster went on without it.
    IF last_online_in < known THEN
        RAISE EXCEPTION 'node % lacks what both nodes had in generation %', applicant_id, known
            USING ERRCODE = 'object_not_in_prerequisite_state';
    END IF;
    -- The answer must not be ahead of the disk.
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'local', true);
    END IF;
    LOOP
        INSERT INTO referee.decision AS d (key, node_id, gen_num)
            VALUES (cluster, applicant_id, request_grant.gen_num)
            ON CONFLICT (key) DO UPDATE SET gen_num = greatest(d.gen_num, excluded.gen_num)
            WHERE d.node_id = excluded.node_id;
        EXIT WHEN FOUND;
        SELECT * INTO held FROM referee.decision AS d WHERE d.key = cluster;
        IF FOUND THEN
            RAISE EXCEPTION 'grant was already issued to node % in generation %', held.node_id, held.gen_num
                USING ERRCODE = 'object_in_use';
        END IF;
    END LOOP;
END $$;
COMMENT ON FUNCTION referee.request_grant(int, bigint, text, bigint) IS
    'lets a node go on alone, unless the other one may';

CREATE FUNCTION referee.clean(gen_num bigint, cluster text DEFAULT 'winner')
RETURNS void LANGUAGE sql STRICT SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    DELETE FROM referee.decision AS d WHERE d.key = cluster AND d.gen_num < clean.gen_num;
    INSERT INTO referee.generation AS g (key, gen_num) SELECT cluster, clean.gen_num
        WHERE NOT EXISTS (SELECT FROM referee.generation AS n WHERE n.key = cluster AND n.gen_num >= clean.gen_num)
        ON CONFLICT (key) DO UPDATE SET gen_num = greatest(g.gen_num, excluded.gen_num)
$$;
COMMENT ON FUNCTION referee.clean(bigint, text) IS
    'both nodes take part in this generation: a grant for an older one is over';

REVOKE ALL ON FUNCTION referee.request_grant(int, bigint, text, bigint), referee.clean(bigint, text) FROM PUBLIC;
