-- Names of the types, functions and operators that an ordinary role owns, or that lead to those in any number of steps.
-- Tables and views are here by their row types. Even an enum counts: its owner can give it a cast at any time.
WITH RECURSIVE named(class, oid, schema, name, owner) AS (
    SELECT tableoid, oid, typnamespace, quote_ident(typname), typowner FROM pg_type WHERE oid >= 16384
     UNION ALL
    SELECT tableoid, oid, pronamespace, quote_ident(proname), proowner FROM pg_proc WHERE oid >= 16384
     UNION ALL
    SELECT tableoid, oid, oprnamespace, oprname::text, oprowner FROM pg_operator WHERE oid >= 16384
), found(class, oid) AS (
    SELECT n.class, n.oid FROM named AS n JOIN pg_authid AS r ON r.oid = n.owner WHERE NOT r.rolsuper
     UNION
    SELECT n.class, n.oid FROM found AS f
     CROSS JOIN LATERAL (
         SELECT classid, objid FROM pg_depend WHERE refclassid = f.class AND refobjid = f.oid
          UNION ALL
         -- A whole needs what its parts need: constraints, indexes, rules, partitions, members of an operator family.
         SELECT refclassid, refobjid FROM pg_depend
          WHERE classid = f.class AND objid = f.oid AND deptype IN ('a', 'i')
            AND refclassid IN ('pg_class'::regclass, 'pg_type'::regclass, 'pg_opclass'::regclass, 'pg_opfamily'::regclass)
          UNION ALL
         -- When a table changes, the server may query those that refer to it.
         SELECT f.class, confrelid FROM pg_constraint WHERE f.class = 'pg_class'::regclass AND conrelid = f.oid AND contype = 'f'
          UNION ALL
         SELECT f.class, inhparent FROM pg_inherits WHERE f.class = 'pg_class'::regclass AND inhrelid = f.oid) AS n(class, oid)
)
SELECT DISTINCT concat(n.schema::regnamespace, '.', n.name) AS name FROM found JOIN named AS n USING (class, oid)
 WHERE n.schema::regnamespace::text !~ '^pg_temp'
