-- For each ordinary role, and PUBLIC: how its privileges differ from those that came with the server or an extension.
-- Left out is what our own extension changes, which only the first server may have yet.
WITH objects(class, oid, part, schema, acl, kind, owner) AS (
    SELECT tableoid, oid, 0, pronamespace, proacl, 'f'::"char", proowner FROM pg_proc WHERE proname <> 'pg_logical_emit_message'
    UNION ALL SELECT tableoid, oid, 0, relnamespace, relacl, 'r', relowner FROM pg_class
    UNION ALL SELECT c.tableoid, c.oid, attnum, relnamespace, attacl, 'c', relowner
                FROM pg_attribute JOIN pg_class AS c ON c.oid = attrelid WHERE NOT attisdropped
    UNION ALL SELECT tableoid, oid, 0, oid, nspacl, 'n', nspowner FROM pg_namespace WHERE nspname <> 'public'
    UNION ALL SELECT tableoid, oid, 0, 0, fdwacl, 'F', fdwowner FROM pg_foreign_data_wrapper
    UNION ALL SELECT tableoid, oid, 0, 0, srvacl, 'S', srvowner FROM pg_foreign_server
), changes AS (
    SELECT grantee, concat(CASE WHEN now.grantor IS NULL THEN 'denied ' ELSE 'granted ' END, privilege_type, ' on ',
                           (pg_identify_object(class, o.oid, part)).identity) COLLATE "C" AS what
      FROM objects AS o LEFT JOIN pg_init_privs ON (classoid, objoid, objsubid) = (class, o.oid, part)
     CROSS JOIN LATERAL (
         SELECT grantee, privilege_type, max(grantor) FROM (
             SELECT grantee, privilege_type, grantor FROM aclexplode(acl)
              UNION ALL
             SELECT grantee, privilege_type, NULL FROM aclexplode(coalesce(initprivs, acldefault(kind, owner)))) AS both_lists
          GROUP BY 1, 2 HAVING count(grantor) IN (0, count(*))) AS now(grantee, privilege_type, grantor)
     WHERE acl IS NOT NULL AND schema NOT IN (SELECT oid FROM pg_namespace WHERE nspname IN ('mtm', 'information_schema'))
       AND (o.oid < 16384 OR EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (class, o.oid, 'e')))
)
SELECT name, coalesce(string_agg(what, ', ' ORDER BY what), 'as installed')
  FROM (SELECT oid, quote_ident(rolname) FROM pg_roles WHERE NOT rolsuper UNION ALL SELECT 0, 'PUBLIC') AS roles(oid, name)
  LEFT JOIN changes ON grantee = oid
 GROUP BY name
