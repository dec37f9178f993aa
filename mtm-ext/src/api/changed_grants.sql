-- For each ordinary role, and PUBLIC: what it owns of the server's and extensions' objects, and how its privileges differ
-- from the usual ones. What an extension came with depends on the default privileges of then, so that is no measure.
-- Left out is what our own extension changes, which only the first server may have yet.
WITH all_objects(class, oid, part, schema, acl, kind, owner) AS (
    SELECT tableoid, oid, 0, pronamespace, proacl, 'f'::"char", proowner FROM pg_proc WHERE proname <> 'pg_logical_emit_message'
    UNION ALL SELECT tableoid, oid, 0, relnamespace, relacl, 'r', relowner FROM pg_class
    UNION ALL SELECT c.tableoid, c.oid, attnum, relnamespace, coalesce(attacl, acldefault('c', relowner)), 'c', relowner
                FROM pg_attribute JOIN pg_class AS c ON c.oid = attrelid WHERE NOT attisdropped
                 AND (attacl IS NOT NULL OR attrelid IN (SELECT objoid FROM pg_init_privs WHERE objsubid <> 0 AND objoid < 16384))
    UNION ALL SELECT tableoid, oid, 0, typnamespace, typacl, 'T', typowner FROM pg_type
    UNION ALL SELECT tableoid, oid, 0, oid, nspacl, 'n', nspowner FROM pg_namespace WHERE nspname <> 'public'
    UNION ALL SELECT tableoid, oid, 0, 0, lanacl, 'l', lanowner FROM pg_language
    UNION ALL SELECT tableoid, oid, 0, 0, fdwacl, 'F', fdwowner FROM pg_foreign_data_wrapper
    UNION ALL SELECT tableoid, oid, 0, 0, srvacl, 'S', srvowner FROM pg_foreign_server
), roles(oid, name) AS (
    SELECT oid, quote_ident(rolname) FROM pg_roles WHERE NOT rolsuper UNION ALL SELECT 0, 'PUBLIC'
), objects AS MATERIALIZED (
    SELECT *, (pg_identify_object(class, oid, part)).identity FROM all_objects
     WHERE (acl IS NOT NULL OR owner IN (SELECT r.oid FROM roles AS r))
       AND schema NOT IN (SELECT n.oid FROM pg_namespace AS n WHERE nspname IN ('mtm', 'information_schema'))
       AND (oid < 16384 OR (class, oid) IN (SELECT classid, objid FROM pg_depend WHERE deptype = 'e'))
), changes(role, what) AS (
    SELECT owner, 'owner of ' || identity FROM objects
     UNION ALL
    SELECT grantee, concat(how, privilege_type, ' on ', identity, CASE WHEN is_grantable THEN ' with grant option' END)
      FROM objects LEFT JOIN pg_init_privs ON (classoid, objoid, objsubid) = (class, oid, part) AND oid < 16384
     CROSS JOIN LATERAL (
         SELECT grantee, privilege_type, is_grantable, min(how) AS how FROM (
             SELECT *, 'granted ' AS how FROM aclexplode(acl)
              UNION ALL
             SELECT *, 'denied ' FROM aclexplode(coalesce(initprivs, acldefault(kind, owner)))) AS both_lists
          GROUP BY 1, 2, 3 HAVING count(DISTINCT how) = 1) AS in_one
     WHERE acl IS NOT NULL
)
SELECT name, coalesce(string_agg(what, ', ' ORDER BY what COLLATE "C"), 'as installed')
  FROM roles LEFT JOIN changes ON role = oid GROUP BY name
