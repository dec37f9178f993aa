/* referee--1.0--1.1.sql */
\echo Use "ALTER EXTENSION referee UPDATE" to load this file. \quit

-- Another role may have put an operator into the extension's schema, which the server has put on the path.
SET LOCAL search_path = pg_catalog, pg_temp;

-- Default privileges give nobody a right on a new referee. On one that is in use, rights may have been granted on
-- purpose: only those end with which a role could have its code run as the owner of the functions.
DO $$
DECLARE
    is_new boolean;
    statement text;
BEGIN
    -- No GRANT writes this row anew. After 2^31 transactions its age is negative, too.
    SELECT age(xmin) BETWEEN -100000 AND 0 INTO is_new FROM pg_type WHERE oid = 'referee.decision'::regtype;
    FOR statement IN
        WITH made(object, owner, acl) AS (
            SELECT 'ROUTINE ' || oid::regprocedure, proowner, proacl FROM pg_proc
                WHERE pronamespace = 'referee'::regnamespace AND proname IN ('request_grant', 'clean')
            UNION ALL SELECT 'TABLE ' || oid::regclass, relowner, relacl FROM pg_class
                WHERE oid IN ('referee.decision'::regclass, 'referee.generation'::regclass)
            UNION ALL SELECT 'SCHEMA referee', nspowner, nspacl FROM pg_namespace WHERE nspname = 'referee')
        SELECT DISTINCT format('REVOKE %s ON %s FROM %s CASCADE', privilege_type, object,
                CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
            FROM made CROSS JOIN aclexplode(acl)
            WHERE grantee <> owner
                AND (privilege_type IN ('TRIGGER', 'CREATE') OR is_new AND privilege_type <> 'USAGE')
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;
