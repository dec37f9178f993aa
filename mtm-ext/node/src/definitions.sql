-- Everything besides rows that all nodes must have alike: a row for each object, and for each thing that is said of
-- one. `definitions.rs` puts this into its queries; psql runs it as it is.
--
--   object      kind and name; no two rows have the same
--   part_of     the object without which it cannot be there
--   relation    the table or view that it is about
--   definition  how it is defined, with names in place of OIDs; NULL while the server is still making it
--   make        a statement that makes it where it is missing
--   change      one that makes it like this where it is there and differs, unless `definitions/anew.rs` knows better
--   unmake      one that removes it
--
-- What a statement of its own changes has a row of its own, so that the statement need not know what it replaces. One
-- that might lose rows, or run functions of users with the rights of whoever repairs, stands behind "-- " and a sentence
-- that says so; it is NULL where there is none. What is made anew has its owner from the beginning, and no rights for
-- PUBLIC that the other nodes might not give. Of an object whose name begins with "secret" there is a digest only.
--
-- Names are written with their schemas if search_path is pg_catalog or empty. Left out is what may differ: OIDs,
-- tablespaces, versions of collations, shares of sequences (pg_sequence shows what users defined), names of internal
-- triggers, temporary objects, tables with the label "local" and what belongs to them; and what comes with an extension.
-- All columns exist since PostgreSQL 15; of newer ones only what `to_jsonb` shows is read.
WITH parts AS (
    -- What comes with an extension, and functions, casts and types that the server makes for another type.
    SELECT classid, objid FROM pg_depend
     WHERE deptype = 'e'
        OR deptype = 'i' AND classid IN ('pg_proc'::regclass, 'pg_cast'::regclass, 'pg_type'::regclass)
), labelled AS (
    SELECT objoid FROM pg_seclabel
     WHERE classoid = 'pg_class'::regclass AND objsubid = 0 AND provider = 'multimaster' AND label = 'local'
), locals AS (
    SELECT objoid AS oid FROM labelled
     UNION
    SELECT t.relid::oid FROM labelled AS l CROSS JOIN LATERAL pg_partition_tree(l.objoid) AS t
), spaces AS (
    SELECT n.oid, n.nspname, n.nspowner, n.nspacl FROM pg_namespace AS n
     WHERE n.nspname !~ '^pg_' AND n.nspname <> 'information_schema'
), relations AS (
    SELECT c.*, n.nspname, format('%I.%I', n.nspname, c.relname) AS name,
           CASE c.relkind WHEN 'v' THEN 'view ' WHEN 'm' THEN 'materialized view ' WHEN 'S' THEN 'sequence '
                          WHEN 'f' THEN 'foreign table ' ELSE 'table ' END
               || format('%I.%I', n.nspname, c.relname) AS object,
           -- The table of a serial or identity column, whose owner is the sequence's.
           CASE c.relkind WHEN 'S' THEN
               (SELECT min(d.refobjid::bigint) FROM pg_depend AS d
                 WHERE d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.objsubid = 0
                   AND d.refclassid = 'pg_class'::regclass AND d.deptype IN ('a', 'i')) END AS linked_to
      FROM pg_class AS c JOIN spaces AS n ON n.oid = c.relnamespace
     WHERE c.relkind IN ('r', 'p', 'v', 'm', 'S', 'f') AND c.relpersistence <> 't'
       AND c.oid NOT IN (SELECT l.oid FROM locals AS l)
       AND NOT EXISTS (SELECT FROM parts AS x WHERE x.classid = 'pg_class'::regclass AND x.objid = c.oid)
), shown AS (
    SELECT r.* FROM relations AS r
     WHERE r.linked_to IS NULL OR r.linked_to NOT IN (SELECT l.oid::bigint FROM locals AS l)
), with_code AS MATERIALIZED (
    -- Tables of which something needs functions, operators or domains of users, and their relatives: ALTER TABLE
    -- goes through all of them.
    WITH RECURSIVE found(oid) AS (
        SELECT coalesce(x.indrelid, f.adrelid, k.conrelid, d.objid) FROM pg_depend AS d
          LEFT JOIN pg_index AS x ON d.classid = 'pg_class'::regclass AND x.indexrelid = d.objid
          LEFT JOIN pg_attrdef AS f ON d.classid = 'pg_attrdef'::regclass AND f.oid = d.objid
          LEFT JOIN pg_constraint AS k ON d.classid = 'pg_constraint'::regclass AND k.oid = d.objid
         WHERE d.classid IN ('pg_class'::regclass, 'pg_attrdef'::regclass, 'pg_constraint'::regclass) AND d.refobjid >= 16384
           AND (d.refclassid IN ('pg_proc'::regclass, 'pg_operator'::regclass)
                OR d.refclassid = 'pg_type'::regclass
                   AND d.refobjid NOT IN (SELECT t.oid FROM pg_type AS t WHERE t.typtype IN ('b', 'e') AND t.typelem = 0))
         UNION
        SELECT h.other FROM found AS f
          JOIN (SELECT inhrelid, inhparent FROM pg_inherits UNION ALL SELECT inhparent, inhrelid FROM pg_inherits)
            AS h(one, other) ON h.one = f.oid)
    SELECT oid FROM found
), warnings AS NOT MATERIALIZED (
    SELECT '-- If you trust the functions of users that it may run with your rights: '::text AS runs,
           '-- If nobody needs what it deletes: '::text AS loses,
           '-- If this stays after the other repairs, and nobody needs what it deletes: '::text AS anew
), tables AS NOT MATERIALIZED (
    SELECT s.*, 'ALTER TABLE ' || s.name || ' ' AS alters, 'ALTER TABLE ONLY ' || s.name || ' ' AS alters_only, w.loses,
           CASE WHEN s.oid IN (SELECT c.oid FROM with_code AS c) THEN w.runs ELSE '' END AS care
      FROM shown AS s CROSS JOIN warnings AS w WHERE s.relkind IN ('r', 'p', 'f')
), attributes AS NOT MATERIALIZED (
    SELECT a.*, t.typstorage, quote_ident(a.attname) AS name, format_type(a.atttypid, a.atttypmod) AS type,
           CASE WHEN a.attcollation <> t.typcollation THEN ' COLLATE ' || a.attcollation::regcollation::text
                ELSE '' END AS collates,
           CASE WHEN a.attgenerated <> '' THEN
               (SELECT concat(' GENERATED ALWAYS AS (', pg_get_expr(d.adbin, d.adrelid), ')',
                              CASE a.attgenerated WHEN 's' THEN ' STORED' ELSE ' VIRTUAL' END)
                  FROM pg_attrdef AS d WHERE d.adrelid = a.attrelid AND d.adnum = a.attnum) END AS generated
      FROM pg_attribute AS a LEFT JOIN pg_type AS t ON t.oid = a.atttypid WHERE a.attnum > 0 AND NOT a.attisdropped
), columns AS NOT MATERIALIZED (
    SELECT a.*, 'column ' || s.name || '.' || a.name AS object, s.name AS relation, s.object AS whole, s.care, s.loses,
           s.alters AS alters_table, s.alters_only || 'ALTER ' || a.name || ' ' AS alters
      FROM tables AS s JOIN attributes AS a ON a.attrelid = s.oid
), sequences AS (
    SELECT s.object, s.name, s.relname, s.relowner, q.seqtypid, d.deptype, d.refobjid, d.refobjsubid,
           (SELECT format('%s.%I', a.attrelid::regclass, a.attname) FROM pg_attribute AS a
             WHERE a.attrelid = d.refobjid AND a.attnum = d.refobjsubid) AS of_column,
           concat('START WITH ', q.seqstart, ' INCREMENT BY ', q.seqincrement, ' MINVALUE ', q.seqmin, ' MAXVALUE ', q.seqmax,
                  ' CACHE ', q.seqcache, CASE WHEN q.seqcycle THEN ' CYCLE' ELSE ' NO CYCLE' END) AS parameters
      FROM shown AS s JOIN pg_sequence AS q ON q.seqrelid = s.oid
      LEFT JOIN LATERAL (
          SELECT d.deptype, d.refobjid, d.refobjsubid FROM pg_depend AS d
           WHERE d.classid = 'pg_class'::regclass AND d.objid = s.oid AND d.objsubid = 0
             AND d.refclassid = 'pg_class'::regclass AND d.deptype IN ('a', 'i') LIMIT 1) AS d ON true
), types AS (
    SELECT t.*, format('%I.%I', n.nspname, t.typname) AS name, 'type ' || format('%I.%I', n.nspname, t.typname) AS object
      FROM pg_type AS t JOIN spaces AS n ON n.oid = t.typnamespace
     WHERE t.typtype IN ('b', 'c', 'd', 'e', 'r') AND t.typisdefined
       AND NOT EXISTS (SELECT FROM parts AS x WHERE x.classid = 'pg_type'::regclass AND x.objid = t.oid)
), routines AS (
    SELECT p.oid, p.prokind, p.proowner, p.proacl, p.proparallel, p.proname, n.nspname, p.oid::regprocedure::text AS name,
           CASE p.prokind WHEN 'p' THEN 'procedure ' WHEN 'a' THEN 'aggregate ' ELSE 'function ' END
               || p.oid::regprocedure::text AS object
      FROM pg_proc AS p JOIN spaces AS n ON n.oid = p.pronamespace
     WHERE NOT EXISTS (SELECT FROM parts AS x WHERE x.classid = 'pg_proc'::regclass AND x.objid = p.oid)
), schemas_of_users AS (
    SELECT n.*, quote_ident(n.nspname) AS name, 'schema ' || quote_ident(n.nspname) AS object
      FROM spaces AS n
     -- The extension's own may be missing where it is not created yet.
     WHERE n.nspname <> 'mtm'
       AND NOT EXISTS (SELECT FROM parts AS x WHERE x.classid = 'pg_namespace'::regclass AND x.objid = n.oid)
), known AS (
    -- Objects of users of all other kinds, as the server calls them.
    SELECT o.class, o.oid, i.type || ' ' || i.identity AS object, i.identity AS name
      FROM (SELECT o.class, o.oid
              FROM (SELECT 'pg_operator'::regclass, oid FROM pg_operator
                     UNION ALL SELECT 'pg_opclass'::regclass, oid FROM pg_opclass
                     UNION ALL SELECT 'pg_opfamily'::regclass, oid FROM pg_opfamily
                     -- Each server imports those of its own system.
                     UNION ALL SELECT 'pg_collation'::regclass, oid FROM pg_collation
                                WHERE collnamespace <> 'pg_catalog'::regnamespace
                     UNION ALL SELECT 'pg_conversion'::regclass, oid FROM pg_conversion
                     UNION ALL SELECT 'pg_cast'::regclass, oid FROM pg_cast
                     UNION ALL SELECT 'pg_transform'::regclass, oid FROM pg_transform
                     UNION ALL SELECT 'pg_language'::regclass, oid FROM pg_language
                     UNION ALL SELECT 'pg_am'::regclass, oid FROM pg_am
                     UNION ALL SELECT 'pg_ts_config'::regclass, oid FROM pg_ts_config
                     UNION ALL SELECT 'pg_ts_dict'::regclass, oid FROM pg_ts_dict
                     UNION ALL SELECT 'pg_ts_parser'::regclass, oid FROM pg_ts_parser
                     UNION ALL SELECT 'pg_ts_template'::regclass, oid FROM pg_ts_template
                     UNION ALL SELECT 'pg_foreign_data_wrapper'::regclass, oid FROM pg_foreign_data_wrapper
                     UNION ALL SELECT 'pg_foreign_server'::regclass, oid FROM pg_foreign_server
                     UNION ALL SELECT 'pg_user_mapping'::regclass, oid FROM pg_user_mapping
                     UNION ALL SELECT 'pg_event_trigger'::regclass, oid FROM pg_event_trigger
                     UNION ALL SELECT 'pg_publication'::regclass, oid FROM pg_publication
                     UNION ALL SELECT 'pg_publication_rel'::regclass, oid FROM pg_publication_rel
                                WHERE prrelid NOT IN (SELECT l.oid FROM locals AS l)
                     UNION ALL SELECT 'pg_publication_namespace'::regclass, oid FROM pg_publication_namespace)
                AS o(class, oid)
             WHERE o.oid >= 16384 AND NOT EXISTS (SELECT FROM parts AS x WHERE x.classid = o.class AND x.objid = o.oid)
            OFFSET 0) AS o
     CROSS JOIN LATERAL pg_identify_object(o.class, o.oid, 0) AS i
     -- In quotes it is a part of some other name.
     WHERE regexp_replace(i.identity, '"[^"]*"', '""', 'g') !~ '(^|[ (,])pg_temp(_[0-9]+)?[.]'
        -- In these the server leaves the quotes out.
        OR i.type IN ('publication relation', 'publication namespace', 'user mapping')
), members AS (
    -- Of operator families. Which of them the server binds to a class depends on how they were added.
    SELECT m.family, m.slot, m.item,
           (SELECT min(d.refobjid::bigint)::oid FROM pg_depend AS d
             WHERE d.classid = m.class AND d.objid = m.oid AND d.refclassid = 'pg_opclass'::regclass) AS opclass
      FROM (SELECT 'pg_amop'::regclass, m.oid, m.amopfamily,
                   format('OPERATOR %s (%s, %s)', m.amopstrategy, m.amoplefttype::regtype, m.amoprighttype::regtype),
                   concat('OPERATOR ', m.amopstrategy, ' ', m.amopopr::regoperator,
                          (SELECT format(' FOR ORDER BY %s.%I', f.opfnamespace::regnamespace, f.opfname)
                             FROM pg_opfamily AS f WHERE f.oid = m.amopsortfamily))
              FROM pg_amop AS m WHERE m.oid >= 16384
             UNION ALL
            SELECT 'pg_amproc'::regclass, m.oid, m.amprocfamily, f.slot, concat(f.slot, ' ', m.amproc::regprocedure)
              FROM pg_amproc AS m
             CROSS JOIN LATERAL format('FUNCTION %s (%s, %s)', m.amprocnum, m.amproclefttype::regtype,
                                       m.amprocrighttype::regtype) AS f(slot)
             WHERE m.oid >= 16384) AS m(class, oid, family, slot, item)
     WHERE m.family IN (SELECT k.oid FROM known AS k WHERE k.class = 'pg_opfamily'::regclass)
       AND regexp_replace(m.item, '"[^"]*"', '""', 'g') !~ '(^|[ (,])pg_temp(_[0-9]+)?[.]'
), mappings AS (
    SELECT k.object, o.umoptions,
           format('FOR %s SERVER %I', CASE o.umuser WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(o.umuser)) END,
                  v.srvname) AS name
      FROM known AS k JOIN pg_user_mapping AS o ON k.class = 'pg_user_mapping'::regclass AND o.oid = k.oid
      JOIN pg_foreign_server AS v ON v.oid = o.umserver
), foreign_options AS (
    -- Each wrapper has names of its own for what it logs in with.
    SELECT h.object, h.relation, h.alters, quote_ident(o.option_name) AS name, o.option_value AS value,
           o.option_name <> 'password_required'
               AND (o.option_name ~* 'passw|pwd|secret|token' OR h.is_mapping AND o.option_name !~ '^user(name)?$') AS is_secret
      FROM (SELECT k.object, NULL, 'ALTER FOREIGN DATA WRAPPER ' || k.name || ' ', o.fdwoptions, false
              FROM known AS k JOIN pg_foreign_data_wrapper AS o ON k.class = 'pg_foreign_data_wrapper'::regclass AND o.oid = k.oid
             UNION ALL
            SELECT k.object, NULL, 'ALTER SERVER ' || k.name || ' ', o.srvoptions, false
              FROM known AS k JOIN pg_foreign_server AS o ON k.class = 'pg_foreign_server'::regclass AND o.oid = k.oid
             UNION ALL
            SELECT m.object, NULL, 'ALTER USER MAPPING ' || m.name || ' ', m.umoptions, true FROM mappings AS m
             UNION ALL
            SELECT s.object, s.name, s.alters, f.ftoptions, false
              FROM tables AS s JOIN pg_foreign_table AS f ON f.ftrelid = s.oid
             UNION ALL
            SELECT c.object, c.relation, c.alters, c.attfdwoptions, false FROM columns AS c WHERE c.attfdwoptions IS NOT NULL)
        AS h(object, relation, alters, options, is_mapping)
     CROSS JOIN LATERAL pg_options_to_table(h.options) AS o
), first_options AS (
    -- A wrapper may refuse to make something without them.
    SELECT o.object, ' OPTIONS (' || string_agg(format('%s %L', o.name, o.value), ', ') || ')' AS clause
      FROM foreign_options AS o WHERE NOT o.is_secret GROUP BY o.object
), others(object, part_of, word, name, definition, make, change, owner, acl, kind) AS (
    -- `word` and `name` are how DROP calls it. Without `make` it is made by CREATE, these two and its definition; without
    -- `change` it is dropped and made anew, which the server refuses while something needs it.
    SELECT k.object, NULL::text, 'OPERATOR ', k.name, coalesce(d.def, 'only named by another operator'),
           coalesce(format('CREATE OPERATOR %s.%s ', o.oprnamespace::regnamespace, o.oprname) || d.def,
                    '-- It comes with the operator that names it.'),
           NULL::text, o.oprowner, NULL::aclitem[], NULL::"char"
      FROM known AS k JOIN pg_operator AS o ON k.class = 'pg_operator'::regclass AND o.oid = k.oid
     CROSS JOIN LATERAL (
         SELECT '(FUNCTION = ' || nullif(o.oprcode::oid, 0)::regproc::text
                || concat(', LEFTARG = ' || nullif(o.oprleft, 0)::regtype::text, ', RIGHTARG = ', o.oprright::regtype,
                          (SELECT format(', COMMUTATOR = OPERATOR(%s.%s)', c.oprnamespace::regnamespace, c.oprname)
                             FROM pg_operator AS c WHERE c.oid = o.oprcom),
                          (SELECT format(', NEGATOR = OPERATOR(%s.%s)', c.oprnamespace::regnamespace, c.oprname)
                             FROM pg_operator AS c WHERE c.oid = o.oprnegate),
                          CASE WHEN o.oprcanhash THEN ', HASHES' END, CASE WHEN o.oprcanmerge THEN ', MERGES' END, ')')) AS d(def)
     UNION ALL
    SELECT k.object, NULL, 'OPERATOR FAMILY ', k.name, '', NULL, NULL, o.opfowner, NULL, NULL
      FROM known AS k JOIN pg_opfamily AS o ON k.class = 'pg_opfamily'::regclass AND o.oid = k.oid
     UNION ALL
    SELECT k.object, format('operator family %s USING %I', d.family, m.amname), 'OPERATOR CLASS ', k.name,
           concat(d.def, ' AS STORAGE ' || nullif(o.opckeytype, 0)::regtype::text),
           format('CREATE OPERATOR CLASS %s.%I %s AS %s', o.opcnamespace::regnamespace, o.opcname, d.def,
                  concat_ws(', ', (SELECT string_agg(e.item, ', ') FROM members AS e WHERE e.opclass = o.oid),
                            'STORAGE ' || coalesce(nullif(o.opckeytype, 0), o.opcintype)::regtype::text)),
           NULL, o.opcowner, NULL, NULL
      FROM known AS k JOIN pg_opclass AS o ON k.class = 'pg_opclass'::regclass AND o.oid = k.oid
      JOIN pg_am AS m ON m.oid = o.opcmethod JOIN pg_opfamily AS f ON f.oid = o.opcfamily
     CROSS JOIN LATERAL (
         SELECT n.family, format('%sFOR TYPE %s USING %I FAMILY %s', CASE WHEN o.opcdefault THEN 'DEFAULT ' END,
                                 o.opcintype::regtype, m.amname, n.family) AS def
           FROM format('%s.%I', f.opfnamespace::regnamespace, f.opfname) AS n(family)) AS d
     UNION ALL
    SELECT k.object, NULL, 'COLLATION ', k.name,
           concat('(PROVIDER = ', CASE o.collprovider WHEN 'i' THEN 'icu' WHEN 'b' THEN 'builtin' ELSE 'libc' END,
                  CASE o.collprovider WHEN 'c' THEN format(', LC_COLLATE = %L, LC_CTYPE = %L', o.collcollate, o.collctype) END,
                  ', LOCALE = ' || quote_literal(coalesce(to_jsonb(o) ->> 'colllocale', to_jsonb(o) ->> 'colliculocale')),
                  ', RULES = ' || quote_literal(to_jsonb(o) ->> 'collicurules'),
                  CASE WHEN NOT o.collisdeterministic THEN ', DETERMINISTIC = false' END, ')'),
           NULL, NULL, o.collowner, NULL, NULL
      FROM known AS k JOIN pg_collation AS o ON k.class = 'pg_collation'::regclass AND o.oid = k.oid
     UNION ALL
    SELECT k.object, NULL, 'CONVERSION ', k.name, concat(d.kind, d.def),
           concat('CREATE ', d.kind, 'CONVERSION ', k.name, ' ', d.def), NULL, o.conowner, NULL, NULL
      FROM known AS k JOIN pg_conversion AS o ON k.class = 'pg_conversion'::regclass AND o.oid = k.oid
     CROSS JOIN LATERAL (
         SELECT CASE WHEN o.condefault THEN 'DEFAULT ' END,
                format('FOR %L TO %L FROM %s', pg_encoding_to_char(o.conforencoding), pg_encoding_to_char(o.contoencoding),
                       o.conproc)) AS d(kind, def)
     UNION ALL
    SELECT k.object, NULL, 'CAST ', k.name,
           concat(CASE o.castmethod WHEN 'f' THEN 'WITH FUNCTION ' || o.castfunc::regprocedure::text
                                    WHEN 'i' THEN 'WITH INOUT' ELSE 'WITHOUT FUNCTION' END,
                  CASE o.castcontext WHEN 'a' THEN ' AS ASSIGNMENT' WHEN 'i' THEN ' AS IMPLICIT' END),
           NULL, NULL, NULL, NULL, NULL
      FROM known AS k JOIN pg_cast AS o ON k.class = 'pg_cast'::regclass AND o.oid = k.oid
     UNION ALL
    SELECT k.object, NULL, 'TRANSFORM ', format('FOR %s LANGUAGE %I', o.trftype::regtype, l.lanname),
           '(' || concat_ws(', ', 'FROM SQL WITH FUNCTION ' || nullif(o.trffromsql::oid, 0)::regprocedure::text,
                            'TO SQL WITH FUNCTION ' || nullif(o.trftosql::oid, 0)::regprocedure::text) || ')',
           NULL, NULL, NULL, NULL, NULL
      FROM known AS k JOIN pg_transform AS o ON k.class = 'pg_transform'::regclass AND o.oid = k.oid
      JOIN pg_language AS l ON l.oid = o.trflang
     UNION ALL
    SELECT k.object, NULL, 'LANGUAGE ', k.name, concat(d.kind, d.def), concat('CREATE ', d.kind, 'LANGUAGE ', k.name, ' ', d.def),
           concat('CREATE OR REPLACE ', d.kind, 'LANGUAGE ', k.name, ' ', d.def), o.lanowner, o.lanacl,
           CASE WHEN o.lanpltrusted THEN 'l'::"char" END
      FROM known AS k JOIN pg_language AS o ON k.class = 'pg_language'::regclass AND o.oid = k.oid
     CROSS JOIN LATERAL (
         SELECT CASE WHEN o.lanpltrusted THEN 'TRUSTED ' END,
                concat('HANDLER ', o.lanplcallfoid::regproc, ' INLINE ' || nullif(o.laninline, 0)::regproc::text,
                       ' VALIDATOR ' || nullif(o.lanvalidator, 0)::regproc::text)) AS d(kind, def)
     UNION ALL
    SELECT k.object, NULL, 'ACCESS METHOD ', k.name,
           concat('TYPE ', CASE o.amtype WHEN 'i' THEN 'INDEX' ELSE 'TABLE' END, ' HANDLER ', o.amhandler),
           NULL, NULL, NULL, NULL, NULL
      FROM known AS k JOIN pg_am AS o ON k.class = 'pg_am'::regclass AND o.oid = k.oid
     UNION ALL
    SELECT k.object, NULL, 'TEXT SEARCH CONFIGURATION ', k.name,
           format('(PARSER = %s.%I)', p.prsnamespace::regnamespace, p.prsname), NULL, NULL, o.cfgowner, NULL, NULL
      FROM known AS k JOIN pg_ts_config AS o ON k.class = 'pg_ts_config'::regclass AND o.oid = k.oid
      JOIN pg_ts_parser AS p ON p.oid = o.cfgparser
     UNION ALL
    SELECT k.object, NULL, 'TEXT SEARCH DICTIONARY ', k.name, '(' || d.def || ')',
           concat('CREATE TEXT SEARCH DICTIONARY ', k.name, ' (', d.def, ', ' || o.dictinitoption, ')'),
           NULL, o.dictowner, NULL, NULL
      FROM known AS k JOIN pg_ts_dict AS o ON k.class = 'pg_ts_dict'::regclass AND o.oid = k.oid
      JOIN pg_ts_template AS t ON t.oid = o.dicttemplate
     CROSS JOIN LATERAL format('TEMPLATE = %s.%I', t.tmplnamespace::regnamespace, t.tmplname) AS d(def)
     UNION ALL
    SELECT k.object, NULL, 'TEXT SEARCH PARSER ', k.name,
           concat('(START = ', o.prsstart, ', GETTOKEN = ', o.prstoken, ', END = ', o.prsend, ', LEXTYPES = ', o.prslextype,
                  ', HEADLINE = ' || nullif(o.prsheadline::oid, 0)::regproc::text, ')'), NULL, NULL, NULL, NULL, NULL
      FROM known AS k JOIN pg_ts_parser AS o ON k.class = 'pg_ts_parser'::regclass AND o.oid = k.oid
     UNION ALL
    SELECT k.object, NULL, 'TEXT SEARCH TEMPLATE ', k.name,
           concat('(LEXIZE = ', o.tmpllexize, ', INIT = ' || nullif(o.tmplinit::oid, 0)::regproc::text, ')'),
           NULL, NULL, NULL, NULL, NULL
      FROM known AS k JOIN pg_ts_template AS o ON k.class = 'pg_ts_template'::regclass AND o.oid = k.oid
     UNION ALL
    SELECT k.object, NULL, 'FOREIGN DATA WRAPPER ', k.name, d.def,
           concat('CREATE FOREIGN DATA WRAPPER ', k.name, ' ', d.def, f.clause),
           concat('ALTER FOREIGN DATA WRAPPER ', k.name, ' ', d.def), o.fdwowner, o.fdwacl, 'F'
      FROM known AS k JOIN pg_foreign_data_wrapper AS o ON k.class = 'pg_foreign_data_wrapper'::regclass AND o.oid = k.oid
      LEFT JOIN first_options AS f ON f.object = k.object
     CROSS JOIN LATERAL concat(coalesce('HANDLER ' || nullif(o.fdwhandler, 0)::regproc::text, 'NO HANDLER'),
                               coalesce(' VALIDATOR ' || nullif(o.fdwvalidator, 0)::regproc::text, ' NO VALIDATOR')) AS d(def)
     UNION ALL
    SELECT k.object, NULL, 'SERVER ', k.name, d.def, concat('CREATE SERVER ', k.name, ' ', d.def, f.clause), NULL,
           o.srvowner, o.srvacl, 'S'
      FROM known AS k JOIN pg_foreign_server AS o ON k.class = 'pg_foreign_server'::regclass AND o.oid = k.oid
      JOIN pg_foreign_data_wrapper AS w ON w.oid = o.srvfdw LEFT JOIN first_options AS f ON f.object = k.object
     CROSS JOIN LATERAL concat('TYPE ' || quote_literal(o.srvtype) || ' ', 'FOREIGN DATA WRAPPER ', quote_ident(w.fdwname)) AS d(def)
     UNION ALL
    SELECT m.object, NULL, 'USER MAPPING ', m.name, '', concat('CREATE USER MAPPING ', m.name, f.clause), NULL, NULL, NULL, NULL
      FROM mappings AS m LEFT JOIN first_options AS f ON f.object = m.object
     UNION ALL
    SELECT k.object, NULL, 'EVENT TRIGGER ', k.name,
           concat('ON ', quote_ident(o.evtevent),
                  (SELECT ' WHEN TAG IN (' || string_agg(quote_literal(t.tag), ', ') || ')' FROM unnest(o.evttags) AS t(tag)),
                  ' EXECUTE FUNCTION ', o.evtfoid::regprocedure,
                  '; ALTER EVENT TRIGGER ' || k.name
                      || CASE o.evtenabled WHEN 'D' THEN ' DISABLE' WHEN 'R' THEN ' ENABLE REPLICA' WHEN 'A' THEN ' ENABLE ALWAYS' END),
           NULL, NULL, o.evtowner, NULL, NULL
      FROM known AS k JOIN pg_event_trigger AS o ON k.class = 'pg_event_trigger'::regclass AND o.oid = k.oid
     UNION ALL
    SELECT k.object, NULL, 'PUBLICATION ', k.name, CASE WHEN o.puballtables THEN 'FOR ALL TABLES' ELSE '' END,
           NULL, NULL, o.pubowner, NULL, NULL
      FROM known AS k JOIN pg_publication AS o ON k.class = 'pg_publication'::regclass AND o.oid = k.oid
), owned AS (
    -- `word` is how GRANT and ALTER call it, `kind` how acldefault() does. `of_column` is for GRANT as well.
    SELECT s.object, CASE WHEN s.relkind <> 'S' THEN s.name END AS relation,
           CASE s.relkind WHEN 'S' THEN 'SEQUENCE ' ELSE 'TABLE ' END AS word, s.name,
           ''::text AS of_column, s.relowner AS owner, s.relacl AS acl,
           (CASE s.relkind WHEN 'S' THEN 's' ELSE 'r' END)::"char" AS kind, s.linked_to IS NULL AS has_owner
      FROM shown AS s
     UNION ALL
    SELECT 'column ' || s.name || '.' || quote_ident(a.attname), s.name, 'TABLE ', s.name,
           ' (' || quote_ident(a.attname) || ')', s.relowner, a.attacl, 'c'::"char", false
      FROM shown AS s JOIN pg_attribute AS a ON a.attrelid = s.oid
     WHERE a.attacl IS NOT NULL AND a.attnum > 0 AND NOT a.attisdropped
     UNION ALL
    SELECT f.object, NULL, 'ROUTINE ', f.name, '', f.proowner, f.proacl, 'f'::"char", true FROM routines AS f
     UNION ALL
    SELECT t.object, NULL, 'TYPE ', t.name, '', t.typowner, t.typacl, 'T'::"char", true FROM types AS t
     UNION ALL
    SELECT n.object, NULL, 'SCHEMA ', n.name, '', n.nspowner, n.nspacl, 'n'::"char", true FROM schemas_of_users AS n
     UNION ALL
    SELECT format('statistics object %s.%I', e.stxnamespace::regnamespace, e.stxname), s.name, 'STATISTICS ',
           format('%s.%I', e.stxnamespace::regnamespace, e.stxname), '', e.stxowner, NULL, NULL, true
      FROM shown AS s JOIN pg_statistic_ext AS e ON e.stxrelid = s.oid
     UNION ALL
    SELECT o.object, NULL, o.word, o.name, '', o.owner, o.acl, o.kind, true FROM others AS o WHERE o.owner IS NOT NULL
     UNION ALL
    SELECT 'this database', NULL, 'DATABASE ', quote_ident(b.datname), '', b.datdba, b.datacl, 'd', true
      FROM pg_database AS b WHERE b.datname = current_database()
), rights AS (
    SELECT o.object, o.relation, CASE o.word WHEN 'SERVER ' THEN 'FOREIGN SERVER ' ELSE o.word END || o.name AS target,
           o.of_column,
           CASE WHEN a.grantee = o.owner THEN 'its owner' WHEN a.grantee = 0 THEN 'PUBLIC'
                ELSE quote_ident(pg_get_userbyid(a.grantee)) END AS who,
           CASE WHEN a.grantee = 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(a.grantee)) END AS grantee,
           string_agg(i.item, ', ' ORDER BY i.item COLLATE "C") FILTER (WHERE NOT a.is_grantable) AS plain,
           string_agg(i.item, ', ' ORDER BY i.item COLLATE "C") FILTER (WHERE a.is_grantable) AS grantable,
           string_agg(i.item || ' WITH GRANT OPTION', ', ' ORDER BY i.item COLLATE "C") FILTER (WHERE a.is_grantable) AS options,
           quote_ident(pg_get_userbyid(nullif(a.grantor, o.owner))) AS grantor
      FROM owned AS o
     CROSS JOIN LATERAL aclexplode(coalesce(o.acl, acldefault(o.kind, o.owner))) AS a
     CROSS JOIN LATERAL (SELECT a.privilege_type || o.of_column) AS i(item)
     GROUP BY o.object, o.relation, o.word, o.name, o.of_column, o.owner, a.grantee, a.grantor
), users_checks AS (
    -- Those that need functions, operators or types of users.
    SELECT k.oid FROM pg_constraint AS k JOIN pg_depend AS d ON d.classid = 'pg_constraint'::regclass AND d.objid = k.oid
     WHERE k.contype = 'c' AND d.refobjid >= 16384 AND d.refclassid <> 'pg_class'::regclass AND d.refobjid <> k.contypid
), constraints AS NOT MATERIALIZED (
    -- As ADD takes them. Of a key the server leaves out the parameters of its index.
    SELECT k.oid, k.conname, k.contype, k.conrelid, k.conindid,
           format('CONSTRAINT %I ', k.conname) || regexp_replace(pg_get_constraintdef(k.oid), '[)]([A-Z ]*)$', concat(
               ')', (SELECT ' WITH (' || string_agg(format('%I = %L', o.option_name, o.option_value), ', ') || ')'
                       FROM pg_class AS c CROSS JOIN LATERAL pg_options_to_table(c.reloptions) AS o
                      WHERE c.oid = k.conindid AND k.contype IN ('p', 'u')), chr(92), '1')) AS clause
      FROM pg_constraint AS k
), index_trees AS NOT MATERIALIZED (
    -- No statement detaches an index, or changes a partitioned one: they go with their root.
    SELECT x.indexrelid AS root, ', ADD ' || k.clause AS adds,
           w.anew || CASE WHEN k.oid IS NULL THEN format('DROP INDEX IF EXISTS %s CASCADE', x.indexrelid::regclass)
                          ELSE format('ALTER TABLE %s DROP CONSTRAINT IF EXISTS %I CASCADE', x.indrelid::regclass, k.conname) END AS drops
      FROM pg_index AS x CROSS JOIN warnings AS w
      LEFT JOIN constraints AS k ON k.conindid = x.indexrelid AND k.conrelid = x.indrelid AND k.contype IN ('p', 'u', 'x')
), settings(what, whole, relation, definition, sets, resets) AS (
    -- What one statement sets, whatever it was before. Most have no row while they are as CREATE leaves them.
    SELECT 'persistence', s.object, CASE WHEN s.relkind <> 'S' THEN s.name END, 'UNLOGGED',
           CASE WHEN s.relkind <> 'S' THEN '-- If its rows may be lost in a crash: ' ELSE '' END
               || a.alters || ' SET UNLOGGED', a.alters || ' SET LOGGED'
      FROM shown AS s, concat('ALTER ', CASE s.relkind WHEN 'S' THEN 'SEQUENCE ' ELSE 'TABLE ' END, s.name) AS a(alters)
     WHERE s.relpersistence = 'u'
     UNION ALL
    SELECT v.what, s.object, s.name, v.def, v.sets, v.resets
      FROM tables AS s LEFT JOIN pg_am AS m ON m.oid = s.relam
     CROSS JOIN LATERAL (VALUES
         ('access method', CASE WHEN m.amname <> 'heap' OR s.relkind = 'p' THEN quote_ident(m.amname) END,
          s.alters || 'SET ACCESS METHOD ' || quote_ident(m.amname),
          s.alters || 'SET ACCESS METHOD ' || CASE s.relkind WHEN 'p' THEN 'DEFAULT' ELSE 'heap' END),
         ('type', nullif(s.reloftype, 0)::regtype::text, s.alters || 'OF ' || s.reloftype::regtype::text, s.alters || 'NOT OF'),
         ('row security', CASE WHEN s.relrowsecurity THEN 'ENABLE' END,
          s.alters || 'ENABLE ROW LEVEL SECURITY', s.alters || 'DISABLE ROW LEVEL SECURITY'),
         ('row security for the owner', CASE WHEN s.relforcerowsecurity THEN 'FORCE' END,
          s.alters || 'FORCE ROW LEVEL SECURITY', s.alters || 'NO FORCE ROW LEVEL SECURITY')) AS v(what, def, sets, resets)
     WHERE v.def IS NOT NULL
     UNION ALL
    SELECT 'parent ' || p.name, s.object, s.name, coalesce(p.bound, 'INHERITS'),
           CASE WHEN s.relispartition THEN s.care || format('ALTER TABLE %s ATTACH PARTITION %s %s', p.name, s.name, p.bound)
                ELSE s.alters || 'INHERIT ' || p.name END,
           CASE WHEN s.relispartition THEN s.care || format('ALTER TABLE %s DETACH PARTITION %s', p.name, s.name)
                ELSE s.alters || 'NO INHERIT ' || p.name END
      FROM tables AS s JOIN pg_inherits AS h ON h.inhrelid = s.oid
     CROSS JOIN LATERAL (SELECT h.inhparent::regclass::text, pg_get_expr(s.relpartbound, s.oid) OFFSET 0) AS p(name, bound)
     UNION ALL
    SELECT 'parameter ' || p.name, h.object, h.relation, o.option_value,
           format('%sSET (%s = %L)', h.alters, p.name, o.option_value), format('%sRESET (%s)', h.alters, p.name)
      FROM (SELECT s.object, s.name, s.alters, '', s.reloptions FROM tables AS s WHERE s.reloptions IS NOT NULL
             UNION ALL
            SELECT s.object, s.name, s.alters, 'toast.', t.reloptions
              FROM tables AS s JOIN pg_class AS t ON t.oid = s.reltoastrelid WHERE t.reloptions IS NOT NULL
             UNION ALL
            SELECT c.object, c.relation, c.alters, '', c.attoptions FROM columns AS c WHERE c.attoptions IS NOT NULL)
        AS h(object, relation, alters, space, options)
     CROSS JOIN LATERAL pg_options_to_table(h.options) AS o
     CROSS JOIN LATERAL concat(h.space, quote_ident(o.option_name)) AS p(name)
     -- Recent minor releases give each column a number of its own on each server.
     WHERE o.option_name <> 'pg_attver'
     UNION ALL
    -- Those of foreign keys have an OID in their names.
    SELECT 'state of internal triggers', s.object, s.name, string_agg(d.def, ', ' ORDER BY d.def COLLATE "C"),
           'DO ' || quote_literal(format(
               'BEGIN SET LOCAL search_path = pg_catalog, pg_temp; '
               'EXECUTE (SELECT %L || string_agg(coalesce(%L::jsonb ->> (g.tgfoid || '' '' || k.conname), ''ENABLE'') '
               '|| '' TRIGGER '' || quote_ident(g.tgname), '', '') FROM pg_trigger AS g JOIN pg_constraint AS k '
               'ON k.oid = g.tgconstraint WHERE g.tgisinternal AND g.tgrelid = %L::regclass); END',
               s.alters_only, jsonb_object_agg(concat(g.tgfoid, ' ', k.conname), e.state), s.name)),
           s.alters_only || string_agg('ENABLE TRIGGER ' || quote_ident(g.tgname), ', ')
      FROM tables AS s JOIN pg_trigger AS g ON g.tgrelid = s.oid LEFT JOIN pg_constraint AS k ON k.oid = g.tgconstraint
     CROSS JOIN LATERAL (
         SELECT CASE g.tgenabled WHEN 'D' THEN 'DISABLE' WHEN 'R' THEN 'ENABLE REPLICA' ELSE 'ENABLE ALWAYS' END) AS e(state)
     CROSS JOIN LATERAL concat(g.tgfoid::regproc, ' ', e.state) AS d(def)
     WHERE g.tgenabled <> 'O' AND g.tgisinternal
     GROUP BY s.object, s.name, s.alters_only
     UNION ALL
    SELECT 'state of trigger ' || quote_ident(g.tgname), s.object, s.name, d.def,
           format('%s%s TRIGGER %I', s.alters_only, d.def, g.tgname), format('%sENABLE TRIGGER %I', s.alters_only, g.tgname)
      FROM tables AS s JOIN pg_trigger AS g ON g.tgrelid = s.oid
     CROSS JOIN LATERAL (
         SELECT CASE g.tgenabled WHEN 'D' THEN 'DISABLE' WHEN 'R' THEN 'ENABLE REPLICA' ELSE 'ENABLE ALWAYS' END) AS d(def)
     WHERE g.tgenabled <> 'O' AND NOT g.tgisinternal AND g.tgparentid <> 0
     UNION ALL
    SELECT v.what, c.object, c.relation, v.def, c.alters || v.sets || v.def, c.alters || v.sets || v.usual
      FROM columns AS c
     CROSS JOIN LATERAL (VALUES
         ('storage', 'SET STORAGE ',
          CASE nullif(c.attstorage, c.typstorage) WHEN 'p' THEN 'PLAIN' WHEN 'e' THEN 'EXTERNAL' WHEN 'm' THEN 'MAIN'
                                                  WHEN 'x' THEN 'EXTENDED' END,
          CASE c.typstorage WHEN 'p' THEN 'PLAIN' WHEN 'e' THEN 'EXTERNAL' WHEN 'm' THEN 'MAIN' ELSE 'EXTENDED' END),
         ('compression', 'SET COMPRESSION ', CASE c.attcompression WHEN 'p' THEN 'pglz' WHEN 'l' THEN 'lz4' END, 'DEFAULT'),
         ('statistics target', 'SET STATISTICS ', nullif(c.attstattarget, -1)::text, '-1')) AS v(what, sets, def, usual)
     WHERE v.def IS NOT NULL AND (c.attstorage <> c.typstorage OR c.attcompression <> '' OR c.attstattarget >= 0)
     UNION ALL
    SELECT v.what, 'index ' || i.name, s.name, v.def, v.sets, v.resets
      FROM shown AS s JOIN pg_index AS x ON x.indrelid = s.oid JOIN pg_class AS c ON c.oid = x.indexrelid
      LEFT JOIN pg_inherits AS h ON h.inhrelid = c.oid
     CROSS JOIN LATERAL format('%I.%I', s.nspname, c.relname) AS i(name) CROSS JOIN LATERAL pg_partition_root(c.oid) AS r(root)
     CROSS JOIN LATERAL (VALUES
         ('place', 'UNDER ' || h.inhparent::regclass::text, format('ALTER INDEX %s ATTACH PARTITION %s', h.inhparent::regclass, i.name),
          (SELECT t.drops FROM index_trees AS t WHERE t.root = r.root)),
         ('state', CASE WHEN c.relkind = 'I' AND NOT x.indisvalid THEN 'INVALID' END,
          '-- It follows the indexes of the partitions.', '-- It follows the indexes of the partitions.')) AS v(what, def, sets, resets)
     WHERE (s.relispartition OR s.relkind = 'p') AND v.def IS NOT NULL
     UNION ALL
    SELECT 'properties', t.object, NULL, d.def, format('ALTER TYPE %s SET (%s)', t.name, d.def), '-- They go with the type.'
      FROM types AS t
     CROSS JOIN LATERAL (
         SELECT concat(string_agg(concat(f.name, ' = ', coalesce(nullif(f.oid::oid, 0)::regproc::text, 'NONE'), ', '), '' ORDER BY f.name),
                       'STORAGE = ', CASE t.typstorage WHEN 'p' THEN 'PLAIN' WHEN 'e' THEN 'EXTERNAL' WHEN 'm' THEN 'MAIN' ELSE 'EXTENDED' END)
           FROM (VALUES ('RECEIVE', t.typreceive), ('SEND', t.typsend), ('TYPMOD_IN', t.typmodin), ('TYPMOD_OUT', t.typmodout),
                        ('ANALYZE', t.typanalyze), ('SUBSCRIPT', t.typsubscript)) AS f(name, oid)) AS d(def)
     WHERE t.typtype = 'b'
     UNION ALL
    SELECT 'contents', s.object, s.name, 'WITH NO DATA', w.loses || 'REFRESH MATERIALIZED VIEW ' || s.name || ' WITH NO DATA',
           'REFRESH MATERIALIZED VIEW ' || s.name
      FROM shown AS s CROSS JOIN warnings AS w WHERE s.relkind = 'm' AND NOT s.relispopulated
     UNION ALL
    SELECT 'column', q.object, NULL, q.of_column, format('ALTER SEQUENCE %s OWNED BY %s', q.name, q.of_column),
           format('ALTER SEQUENCE %s OWNED BY NONE', q.name)
      FROM sequences AS q WHERE q.deptype = 'a'
     UNION ALL
    SELECT 'default', t.object, NULL, d.def, format('ALTER DOMAIN %s SET DEFAULT %s', t.name, d.def),
           format('ALTER DOMAIN %s DROP DEFAULT', t.name)
      FROM types AS t CROSS JOIN LATERAL pg_get_expr(t.typdefaultbin, 'pg_type'::regclass) AS d(def)
     WHERE t.typtype = 'd' AND t.typdefaultbin IS NOT NULL
     UNION ALL
    -- Since version 17 these are constraints with names.
    SELECT 'NOT NULL', t.object, NULL, 'NOT NULL', format('ALTER DOMAIN %s SET NOT NULL', t.name),
           format('ALTER DOMAIN %s DROP NOT NULL', t.name)
      FROM types AS t WHERE t.typnotnull AND current_setting('server_version_num')::int < 170000
     UNION ALL
    SELECT 'statistics target', 'statistics object ' || n.name, s.name, e.stxstattarget::text,
           format('ALTER STATISTICS %s SET STATISTICS %s', n.name, e.stxstattarget),
           format('ALTER STATISTICS %s SET STATISTICS -1', n.name)
      FROM shown AS s JOIN pg_statistic_ext AS e ON e.stxrelid = s.oid
     CROSS JOIN LATERAL format('%s.%I', e.stxnamespace::regnamespace, e.stxname) AS n(name)
     WHERE e.stxstattarget >= 0
     UNION ALL
    SELECT 'estimators', k.object, NULL, d.def, format('ALTER OPERATOR %s SET (%s)', k.name, d.def),
           format('ALTER OPERATOR %s SET (RESTRICT = NONE, JOIN = NONE)', k.name)
      FROM known AS k JOIN pg_operator AS o ON k.class = 'pg_operator'::regclass AND o.oid = k.oid
     CROSS JOIN LATERAL concat('RESTRICT = ', coalesce(nullif(o.oprrest::oid, 0)::regproc::text, 'NONE'),
                               ', JOIN = ', coalesce(nullif(o.oprjoin::oid, 0)::regproc::text, 'NONE')) AS d(def)
     WHERE o.oprrest::oid <> 0 OR o.oprjoin::oid <> 0
     UNION ALL
    -- The server has written them as ALTER takes them.
    SELECT 'option ' || m.parts[1], k.object, NULL, m.parts[2],
           format('ALTER TEXT SEARCH DICTIONARY %s (%s = %s)', k.name, m.parts[1], m.parts[2]),
           format('ALTER TEXT SEARCH DICTIONARY %s (%s)', k.name, m.parts[1])
      FROM known AS k JOIN pg_ts_dict AS o ON k.class = 'pg_ts_dict'::regclass AND o.oid = k.oid
     CROSS JOIN LATERAL regexp_matches(o.dictinitoption, $$((?:"[^"]*")+|\w+) = (E?(?:'[^']*')+|[-+.\w]+)$$, 'g') AS m(parts)
     UNION ALL
    SELECT 'mapping for ' || m.token, k.object, NULL, m.def,
           format('%s; ALTER TEXT SEARCH CONFIGURATION %s ADD MAPPING FOR %s WITH %s', d.drops, k.name, m.token, m.def), d.drops
      FROM known AS k JOIN pg_ts_config AS o ON k.class = 'pg_ts_config'::regclass AND o.oid = k.oid
     CROSS JOIN LATERAL (
         SELECT quote_ident(t.alias), string_agg(m.mapdict::regdictionary::text, ', ' ORDER BY m.mapseqno)
           FROM pg_ts_config_map AS m JOIN ts_token_type(o.cfgparser) AS t ON t.tokid = m.maptokentype
          WHERE m.mapcfg = o.oid GROUP BY t.alias) AS m(token, def)
     CROSS JOIN LATERAL format('ALTER TEXT SEARCH CONFIGURATION %s DROP MAPPING IF EXISTS FOR %s', k.name, m.token) AS d(drops)
     UNION ALL
    SELECT 'version', k.object, NULL, o.srvversion, format('ALTER SERVER %s VERSION %L', k.name, o.srvversion),
           format('ALTER SERVER %s VERSION NULL', k.name)
      FROM known AS k JOIN pg_foreign_server AS o ON k.class = 'pg_foreign_server'::regclass AND o.oid = k.oid
     WHERE o.srvversion IS NOT NULL
     UNION ALL
    SELECT 'parameters', k.object, NULL, d.def, format('ALTER PUBLICATION %s SET (%s)', k.name, d.def), NULL
      FROM known AS k JOIN pg_publication AS o ON k.class = 'pg_publication'::regclass AND o.oid = k.oid
     CROSS JOIN LATERAL concat(
         'publish = ', quote_literal(concat_ws(', ', CASE WHEN o.pubinsert THEN 'insert' END, CASE WHEN o.pubupdate THEN 'update' END,
                                               CASE WHEN o.pubdelete THEN 'delete' END, CASE WHEN o.pubtruncate THEN 'truncate' END)),
         ', publish_via_partition_root = ', o.pubviaroot::text,
         ', publish_generated_columns = ' || CASE to_jsonb(o) ->> 'pubgencols' WHEN 's' THEN 'stored' WHEN 'n' THEN 'none' END) AS d(def)
)

-- Of a table what no statement changes. Its columns and all else have rows of their own.
SELECT s.object, NULL::text AS part_of, s.name AS relation,
       concat((SELECT '(' || string_agg(quote_ident(a.attname), ', ' ORDER BY a.attnum) || ')' FROM pg_attribute AS a
                WHERE a.attrelid = s.oid AND a.attnum > 0 AND NOT a.attisdropped),
              CASE WHEN p.number > 1 THEN ' INHERITS (' || p.names || ')' END, d.def) AS definition,
       concat(CASE WHEN p.number > 0 OR s.relkind = 'p'
                        OR EXISTS (SELECT FROM pg_attribute AS a WHERE a.attrelid = s.oid AND a.attgenerated <> '') THEN s.care END,
              -- Parents give their columns in their own order. For another one a partition is attached, and a child has
              -- one more parent at first: INHERIT would leave all columns its own, to stay when a parent drops them.
              (SELECT CASE WHEN NOT s.relispartition AND c.is_moved THEN
                               format('CREATE TABLE %s (%s); %s%s (%s) INHERITS (%1$s, %6$s)%s; %sNO INHERIT %1$s; DROP TABLE %1$s',
                                      m.mould, c.every, c.stored, m.head, c.own_names, p.names, m.tail, s.alters)
                           WHEN NOT s.relispartition THEN concat(m.head, ' (', c.own, ')', ' INHERITS (' || p.names || ')', m.tail)
                           WHEN c.is_moved THEN
                               format('%s (%s%s)%s; ALTER TABLE %s ATTACH PARTITION %s %s', m.head, c.every,
                                      (SELECT string_agg(', ' || k.clause, '') FROM constraints AS k
                                        WHERE k.conrelid = s.oid AND k.contype IN ('c', 'n')), m.tail, p.names, s.name, m.bound)
                           ELSE concat(m.head, ' PARTITION OF ', p.names, ' ', m.bound, m.tail) END
                 FROM (SELECT concat('CREATE ', CASE WHEN s.relkind = 'f' THEN 'FOREIGN ' WHEN s.relpersistence = 'u' THEN 'UNLOGGED ' END,
                                     'TABLE ', s.name),
                              concat(d.def, (SELECT f.clause FROM first_options AS f WHERE s.relkind = 'f' AND f.object = s.object)),
                              pg_get_expr(s.relpartbound, s.oid), format('%I.mtm_order_%s', s.nspname, s.oid)) AS m(head, tail, bound, mould)
                CROSS JOIN LATERAL (
                    SELECT array_agg(a.attnum ORDER BY a.attnum) <> array_agg(a.attnum ORDER BY i.inhseqno, i.attnum, a.attnum) AS is_moved,
                           string_agg(concat(n.typed, a.generated, CASE WHEN s.relispartition AND a.attnotnull THEN ' NOT NULL' END),
                                      ', ' ORDER BY a.attnum) AS every,
                           string_agg(concat(n.typed, a.generated), ', ' ORDER BY a.attnum) FILTER (WHERE a.attislocal) AS own,
                           string_agg(n.typed, ', ' ORDER BY a.attnum) FILTER (WHERE a.attislocal) AS own_names,
                           -- All parents must agree in this.
                           string_agg(format('ALTER TABLE %s ALTER %s SET STORAGE %s; ', m.mould, a.name,
                                             CASE i.attstorage WHEN 'p' THEN 'PLAIN' WHEN 'e' THEN 'EXTERNAL' WHEN 'm' THEN 'MAIN'
                                                               ELSE 'EXTENDED' END), '') FILTER (WHERE i.attstorage <> a.typstorage) AS stored
                      FROM attributes AS a CROSS JOIN LATERAL concat(a.name, ' ', a.type, a.collates) AS n(typed)
                      LEFT JOIN LATERAL (
                          SELECT h.inhseqno, b.attnum, b.attstorage FROM pg_inherits AS h JOIN pg_attribute AS b ON b.attrelid = h.inhparent
                           WHERE a.attinhcount > 0 AND h.inhrelid = s.oid AND b.attname = a.attname ORDER BY 1 LIMIT 1) AS i ON true
                     WHERE a.attrelid = s.oid) AS c),
              format('; %sOWNER TO %I', s.alters, pg_get_userbyid(s.relowner))) AS make,
       NULL::text AS change,
       s.loses || CASE s.relkind WHEN 'f' THEN 'DROP FOREIGN TABLE ' ELSE 'DROP TABLE ' END || s.name AS unmake
  FROM tables AS s
 CROSS JOIN LATERAL (
     SELECT count(*), string_agg(h.inhparent::regclass::text, ', ' ORDER BY h.inhseqno) FROM pg_inherits AS h
      WHERE h.inhrelid = s.oid) AS p(number, names)
 CROSS JOIN LATERAL (
     SELECT CASE s.relkind WHEN 'p' THEN ' PARTITION BY ' || pg_get_partkeydef(s.oid) WHEN 'f' THEN
         (SELECT ' SERVER ' || quote_ident(v.srvname) FROM pg_foreign_table AS f JOIN pg_foreign_server AS v ON v.oid = f.ftserver
           WHERE f.ftrelid = s.oid) END OFFSET 0) AS d(def)

 UNION ALL
SELECT c.object, c.whole, c.relation, c.type || c.collates,
       CASE WHEN c.attinhcount > 0 THEN '-- It comes with the column of the parent.'
            ELSE concat(c.care, c.alters_table, 'ADD ', c.name, ' ', c.type, c.collates, c.generated) END,
       -- Without USING a value that is too long is refused.
       CASE WHEN c.attinhcount > 0 THEN '-- It changes with the column of the parent.'
            ELSE concat(c.care, c.alters_table, 'ALTER ', c.name, ' TYPE ', c.type, c.collates,
                        CASE WHEN c.attgenerated = '' AND c.whole NOT LIKE 'foreign %'
                             THEN format(' USING %s::%s', c.name, format_type(c.atttypid, -1)) END) END,
       c.loses || c.alters_table || 'DROP ' || c.name
  FROM columns AS c

 UNION ALL
SELECT 'expression of ' || c.object, c.object, c.relation, ltrim(c.generated), d.anew,
       CASE WHEN current_setting('server_version_num')::int < 170000 THEN d.anew ELSE
           (SELECT format('%s%sALTER %s SET EXPRESSION AS (%s)', c.care, c.alters_table, c.name, pg_get_expr(f.adbin, f.adrelid))
              FROM pg_attrdef AS f WHERE f.adrelid = c.attrelid AND f.adnum = c.attnum) END,
       c.alters_table || 'ALTER ' || c.name || ' DROP EXPRESSION'
  FROM columns AS c
 CROSS JOIN LATERAL (
     -- An inherited column goes only with that of the parent, or with its table.
     SELECT CASE WHEN c.attinhcount > 0 THEN '-- It follows the column of the parent. If this stays, drop the table there and compare again.'
                 ELSE concat(w.anew, c.alters_table, 'DROP ', c.name, ' CASCADE; ',
                             c.alters_table, 'ADD ', c.name, ' ', c.type, c.collates, c.generated) END
       FROM warnings AS w) AS d(anew)
 WHERE c.attgenerated <> ''

 UNION ALL
SELECT 'identity of ' || c.object, c.object, c.relation, d.def || ' AS IDENTITY',
       format('%sALTER %s ADD %s AS IDENTITY (SEQUENCE NAME %s %s)', c.alters_table, c.name, d.def, q.name, q.parameters),
       format('%sALTER %s SET %s', c.alters_table, c.name, d.def), format('%sALTER %s DROP IDENTITY', c.alters_table, c.name)
  FROM columns AS c JOIN sequences AS q ON q.deptype = 'i' AND q.refobjid = c.attrelid AND q.refobjsubid = c.attnum
 CROSS JOIN LATERAL (SELECT CASE c.attidentity WHEN 'a' THEN 'GENERATED ALWAYS' ELSE 'GENERATED BY DEFAULT' END) AS d(def)
 WHERE c.attidentity <> ''

 UNION ALL
SELECT g.what || ' of ' || g.whole, g.whole, g.relation, g.definition, g.sets,
       -- A partition is detached before it gets other limits.
       CASE WHEN g.what LIKE 'parent %' THEN g.resets || '; ' || regexp_replace(g.sets, '^--[^:]*: ', '') ELSE g.sets END, g.resets
  FROM settings AS g

 UNION ALL
SELECT concat(CASE WHEN o.is_secret THEN 'secret ' END, 'option ', o.name, ' of ', o.object), o.object, o.relation,
       CASE WHEN o.is_secret THEN md5(o.value) ELSE o.value END,
       concat(d.asks, o.alters, 'OPTIONS (ADD ', o.name, ' ', d.value, ')'),
       concat(d.asks, o.alters, 'OPTIONS (SET ', o.name, ' ', d.value, ')'),
       concat(o.alters, 'OPTIONS (DROP ', o.name, ')')
  FROM foreign_options AS o
 CROSS JOIN LATERAL (
     SELECT CASE WHEN o.is_secret THEN '-- With the value that the other node has: ' END,
            quote_literal(CASE WHEN o.is_secret THEN '...' ELSE o.value END)) AS d(asks, value)

 UNION ALL
-- These two go with the index that they name.
SELECT 'replica identity of ' || s.object, coalesce(format('index %I.', s.nspname) || i.name, s.object), s.name, d.def,
       s.alters || 'REPLICA IDENTITY ' || d.def, s.alters || 'REPLICA IDENTITY ' || d.def, s.alters || 'REPLICA IDENTITY DEFAULT'
  FROM tables AS s
  LEFT JOIN LATERAL (
      SELECT quote_ident(c.relname) FROM pg_index AS x JOIN pg_class AS c ON c.oid = x.indexrelid
       WHERE x.indrelid = s.oid AND x.indisreplident LIMIT 1) AS i(name) ON true
 -- With an index that is gone it is like NOTHING.
 CROSS JOIN LATERAL (SELECT CASE s.relreplident WHEN 'f' THEN 'FULL' ELSE coalesce('USING INDEX ' || i.name, 'NOTHING') END) AS d(def)
 WHERE s.relkind <> 'f' AND s.relreplident <> 'd'

 UNION ALL
SELECT 'clustering of ' || s.object, format('index %I.%I', s.nspname, c.relname), s.name, 'ON ' || quote_ident(c.relname),
       format('ALTER TABLE %s CLUSTER ON %I', s.name, c.relname), format('ALTER TABLE %s CLUSTER ON %I', s.name, c.relname),
       format('ALTER TABLE %s SET WITHOUT CLUSTER', s.name)
  FROM shown AS s JOIN pg_index AS x ON x.indrelid = s.oid JOIN pg_class AS c ON c.oid = x.indexrelid WHERE x.indisclustered

 UNION ALL
-- Since version 18 these are constraints with names.
SELECT 'NOT NULL of column ' || s.name || '.' || quote_ident(a.attname),
       'column ' || s.name || '.' || quote_ident(a.attname),
       s.name, 'NOT NULL',
       format('ALTER TABLE %s ALTER %I SET NOT NULL', s.name, a.attname), NULL,
       format('ALTER TABLE %s ALTER %I DROP NOT NULL', s.name, a.attname)
  FROM shown AS s JOIN pg_attribute AS a ON a.attrelid = s.oid
 WHERE s.relkind IN ('r', 'p', 'f') AND a.attnum > 0 AND NOT a.attisdropped AND a.attnotnull
   AND current_setting('server_version_num')::int < 180000

 UNION ALL
SELECT 'default of column ' || s.name || '.' || quote_ident(a.attname),
       'column ' || s.name || '.' || quote_ident(a.attname),
       s.name, e.def,
       format('ALTER TABLE ONLY %s ALTER %I SET DEFAULT %s', s.name, a.attname, e.def),
       format('ALTER TABLE ONLY %s ALTER %I SET DEFAULT %s', s.name, a.attname, e.def),
       format('ALTER TABLE ONLY %s ALTER %I DROP DEFAULT', s.name, a.attname)
  FROM shown AS s JOIN pg_attrdef AS d ON d.adrelid = s.oid
  JOIN pg_attribute AS a ON a.attrelid = d.adrelid AND a.attnum = d.adnum
 CROSS JOIN LATERAL (SELECT pg_get_expr(d.adbin, d.adrelid) AS def OFFSET 0) AS e
 WHERE a.attgenerated = ''

 UNION ALL
SELECT s.object, NULL, s.name,
       concat(concat_ws(' ', 'WITH (' || array_to_string(s.reloptions, ', ') || ')', v.def), chr(10), '-- ',
              (SELECT translate(string_agg(concat(a.name, ' ', a.type, a.collates), ', ' ORDER BY a.attnum), chr(10) || chr(13), '  ')
                 FROM attributes AS a WHERE a.attrelid = s.oid)), m.make,
       CASE s.relkind WHEN 'v' THEN 'CREATE OR REPLACE VIEW ' || v.text ELSE m.unmake || '; ' || m.make END, m.unmake
  FROM shown AS s CROSS JOIN warnings AS w
 CROSS JOIN LATERAL (SELECT rtrim(pg_get_viewdef(s.oid), ';') AS def OFFSET 0) AS g
 CROSS JOIN LATERAL (
     SELECT g.def, concat(s.name, ' WITH (' || array_to_string(s.reloptions, ', ') || ')', ' AS ', g.def) AS text
     OFFSET 0) AS v
 CROSS JOIN LATERAL (
     SELECT concat(CASE s.relkind WHEN 'v' THEN 'CREATE VIEW ' ELSE 'CREATE MATERIALIZED VIEW ' END, v.text,
                   -- Its owner's REFRESH runs the query.
                   CASE s.relkind WHEN 'm' THEN ' WITH NO DATA' END,
                   format('; ALTER TABLE %s OWNER TO %I', s.name, pg_get_userbyid(s.relowner))),
            CASE s.relkind WHEN 'v' THEN 'DROP VIEW ' ELSE w.loses || 'DROP MATERIALIZED VIEW ' END || s.name) AS m(make, unmake)
 WHERE s.relkind IN ('v', 'm')

 UNION ALL
-- As on one server: on a node `definitions.rs` adds what gives it its share of the values.
SELECT q.object, CASE q.deptype WHEN 'i' THEN 'identity of column ' || q.of_column END, NULL, d.def,
       CASE WHEN q.deptype = 'i' THEN
                -- Where its column has an identity, it has another name.
                (SELECT 'DO ' || quote_literal(format('BEGIN SET LOCAL search_path = pg_catalog, pg_temp; '
                                                      'EXECUTE ''ALTER SEQUENCE '' || pg_get_serial_sequence(%L, %L) || %L; END',
                                                      a.attrelid::regclass, a.attname, ' RENAME TO ' || quote_ident(q.relname)))
                   FROM pg_attribute AS a WHERE a.attrelid = q.refobjid AND a.attnum = q.refobjsubid)
            ELSE format('CREATE SEQUENCE %s %s; ALTER SEQUENCE %1$s OWNER TO %3$I', q.name, d.def, pg_get_userbyid(q.relowner)) END,
       format('ALTER SEQUENCE %s %s', q.name, d.def),
       CASE WHEN q.deptype = 'i' THEN '-- It goes with the identity of its column, or gets the name of the one that is missing.'
            ELSE 'DROP SEQUENCE ' || q.name END
  FROM sequences AS q CROSS JOIN LATERAL concat('AS ', q.seqtypid::regtype, ' ', q.parameters) AS d(def)

 UNION ALL
-- One that a constraint has made comes and goes with it. One that failed is INVALID, as is one that is being made.
SELECT 'index ' || i.name,
       CASE WHEN k.oid IS NOT NULL THEN format('constraint %I on %s', k.conname, s.name) ELSE s.object END,
       s.name,
       CASE WHEN x.indisvalid OR c.relkind = 'I'
                 OR NOT EXISTS (SELECT FROM pg_stat_progress_create_index AS b WHERE b.relid = x.indrelid) THEN
           concat(i.def, CASE WHEN NOT x.indisvalid AND c.relkind = 'i' THEN ' INVALID' END) END,
       coalesce(i.follows, i.def),
       -- For one that cannot be made anew. All else of it is said by its constraint or its parent, with which it may go.
       CASE c.relkind WHEN 'i' THEN
           concat('ALTER INDEX IF EXISTS ', i.name, ' RESET (fillfactor, deduplicate_items, buffering, fastupdate, '
                  'gin_pending_list_limit, pages_per_range, autosummarize)',
                  (SELECT ', SET (' || string_agg(format('%I = %L', o.option_name, o.option_value), ', ') || ')'
                     FROM pg_options_to_table(c.reloptions) AS o))
           ELSE (SELECT concat(t.drops, t.adds) FROM index_trees AS t WHERE t.root = pg_partition_root(c.oid)) END,
       coalesce(i.follows, (SELECT t.drops FROM index_trees AS t WHERE c.relispartition AND t.root = pg_partition_root(c.oid)),
                'DROP INDEX ' || i.name)
  FROM shown AS s JOIN pg_index AS x ON x.indrelid = s.oid JOIN pg_class AS c ON c.oid = x.indexrelid
  LEFT JOIN pg_constraint AS k
    ON k.conindid = x.indexrelid AND k.conrelid = x.indrelid AND k.contype IN ('p', 'u', 'x')
 CROSS JOIN LATERAL (
     SELECT format('%I.%I', s.nspname, c.relname) AS name, pg_get_indexdef(x.indexrelid) AS def,
            CASE WHEN k.oid IS NOT NULL THEN '-- It follows its constraint.' END AS follows OFFSET 0) AS i

 UNION ALL
SELECT format('constraint %I on %s', k.conname, k.name), k.object, k.of_table, d.def,
       coalesce(k.follows, concat(CASE WHEN k.oid IN (SELECT u.oid FROM users_checks AS u) THEN w.runs END, d.adds)),
       coalesce(k.follows, concat(CASE WHEN k.oid IN (SELECT u.oid FROM users_checks AS u) THEN w.runs END, d.drops, '; ', d.adds)),
       coalesce((SELECT t.drops FROM index_trees AS t WHERE t.root = k.root), k.follows, d.drops)
  FROM (SELECT k.oid, k.conname, 'TABLE' AS kind, s.name, s.object, s.name AS of_table,
               CASE WHEN k.conparentid <> 0 OR NOT k.conislocal THEN '-- It follows the constraint of the parent.' END AS follows,
               CASE WHEN k.conparentid <> 0 THEN pg_partition_root(k.conindid) END AS root
          FROM shown AS s JOIN pg_constraint AS k ON k.conrelid = s.oid
         -- Triggers are below. Of a foreign key the server makes one more for each partition on either side.
         WHERE k.contype <> 't' AND (k.contype <> 'f' OR k.conparentid = 0)
         UNION ALL
        SELECT k.oid, k.conname, 'DOMAIN', t.name, t.object, NULL, NULL, NULL
          FROM types AS t JOIN pg_constraint AS k ON k.contypid = t.oid) AS k
 CROSS JOIN warnings AS w
 CROSS JOIN LATERAL (
     SELECT c.def, (SELECT format('ALTER %s %s ADD %s', k.kind, k.name, a.clause) FROM constraints AS a WHERE a.oid = k.oid) AS adds,
            format('ALTER %s %s DROP CONSTRAINT %I', k.kind, k.name, k.conname) AS drops
       FROM (SELECT pg_get_constraintdef(k.oid) AS def) AS c OFFSET 0) AS d

 UNION ALL
SELECT format('trigger %I on %s', g.tgname, s.name), s.object, s.name, d.def || d.state,
       d.def || d.state, format('DROP TRIGGER %I ON %s; ', g.tgname, s.name) || d.def || d.state,
       format('DROP TRIGGER %I ON %s', g.tgname, s.name)
  FROM shown AS s JOIN pg_trigger AS g ON g.tgrelid = s.oid
 CROSS JOIN LATERAL (
     SELECT pg_get_triggerdef(g.oid) AS def,
            CASE g.tgenabled WHEN 'O' THEN '' ELSE
                format('; ALTER TABLE %s %s TRIGGER %I', s.name,
                       CASE g.tgenabled WHEN 'D' THEN 'DISABLE' WHEN 'R' THEN 'ENABLE REPLICA' ELSE 'ENABLE ALWAYS' END,
                       g.tgname) END AS state OFFSET 0) AS d
 WHERE NOT g.tgisinternal AND g.tgparentid = 0

 UNION ALL
SELECT format('rule %I on %s', w.rulename, s.name), s.object, s.name,
       d.def, d.def, format('DROP RULE %I ON %s; ', w.rulename, s.name) || d.def,
       format('DROP RULE %I ON %s', w.rulename, s.name)
  FROM shown AS s JOIN pg_rewrite AS w ON w.ev_class = s.oid
 CROSS JOIN LATERAL (
     SELECT concat(pg_get_ruledef(w.oid),
                   ' ALTER TABLE ' || s.name
                       || CASE w.ev_enabled WHEN 'D' THEN ' DISABLE' WHEN 'R' THEN ' ENABLE REPLICA' WHEN 'A' THEN ' ENABLE ALWAYS' END
                       || ' RULE ' || quote_ident(w.rulename)) AS def OFFSET 0) AS d
 WHERE w.rulename <> '_RETURN'

 UNION ALL
SELECT format('policy %I on %s', p.polname, s.name), s.object, s.name, d.def,
       format('CREATE POLICY %I ON %s ', p.polname, s.name) || d.def,
       format('DROP POLICY %I ON %s; CREATE POLICY %I ON %s ', p.polname, s.name, p.polname, s.name) || d.def,
       format('DROP POLICY %I ON %s', p.polname, s.name)
  FROM shown AS s JOIN pg_policy AS p ON p.polrelid = s.oid
 CROSS JOIN LATERAL (
     SELECT concat(CASE WHEN p.polpermissive THEN 'AS PERMISSIVE' ELSE 'AS RESTRICTIVE' END,
                   CASE p.polcmd WHEN 'r' THEN ' FOR SELECT' WHEN 'a' THEN ' FOR INSERT' WHEN 'w' THEN ' FOR UPDATE'
                                 WHEN 'd' THEN ' FOR DELETE' ELSE ' FOR ALL' END,
                   ' TO ', array_to_string(ARRAY(
                       SELECT CASE u.id WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(u.id)) END COLLATE "C"
                         FROM unnest(p.polroles) AS u(id) ORDER BY 1), ', '),
                   ' USING (' || pg_get_expr(p.polqual, p.polrelid) || ')',
                   ' WITH CHECK (' || pg_get_expr(p.polwithcheck, p.polrelid) || ')') AS def OFFSET 0) AS d

 UNION ALL
SELECT 'statistics object ' || format('%I.%I', n.nspname, e.stxname), s.object, s.name, d.def, d.def || o.gives,
       format('DROP STATISTICS %I.%I; ', n.nspname, e.stxname) || d.def || o.gives,
       format('DROP STATISTICS %I.%I', n.nspname, e.stxname)
  FROM shown AS s JOIN pg_statistic_ext AS e ON e.stxrelid = s.oid JOIN pg_namespace AS n ON n.oid = e.stxnamespace
 CROSS JOIN LATERAL (SELECT pg_get_statisticsobjdef(e.oid) AS def OFFSET 0) AS d
 CROSS JOIN LATERAL (
     SELECT format('; ALTER STATISTICS %I.%I OWNER TO %I', n.nspname, e.stxname, pg_get_userbyid(e.stxowner))) AS o(gives)

 UNION ALL
SELECT f.object, NULL, NULL, d.def,
       d.care || d.def || format('; ALTER ROUTINE %s OWNER TO %I; REVOKE ALL ON ROUTINE %s FROM PUBLIC',
                                 f.name, pg_get_userbyid(f.proowner), f.name),
       d.care || d.def, 'DROP ROUTINE ' || f.name
  FROM routines AS f LEFT JOIN pg_aggregate AS g ON g.aggfnoid = f.oid CROSS JOIN warnings AS w
 CROSS JOIN LATERAL (
     SELECT CASE WHEN f.prokind <> 'a' THEN pg_get_functiondef(f.oid) ELSE concat(
         format('CREATE OR REPLACE AGGREGATE %I.%I(%s) (', f.nspname, f.proname,
                coalesce(nullif(pg_get_function_arguments(f.oid), ''), '*')),
         'SFUNC = ', g.aggtransfn, ', STYPE = ', g.aggtranstype::regtype, ', SSPACE = ' || nullif(g.aggtransspace, 0)::text,
         ', INITCOND = ' || quote_literal(g.agginitval), ', FINALFUNC = ' || nullif(g.aggfinalfn::oid, 0)::regproc::text,
         CASE WHEN g.aggfinalextra THEN ', FINALFUNC_EXTRA' END,
         ', FINALFUNC_MODIFY = ', CASE g.aggfinalmodify WHEN 'r' THEN 'READ_ONLY' WHEN 's' THEN 'SHAREABLE' ELSE 'READ_WRITE' END,
         ', COMBINEFUNC = ' || nullif(g.aggcombinefn::oid, 0)::regproc::text,
         ', SERIALFUNC = ' || nullif(g.aggserialfn::oid, 0)::regproc::text,
         ', DESERIALFUNC = ' || nullif(g.aggdeserialfn::oid, 0)::regproc::text,
         CASE WHEN g.aggmtranstype <> 0 THEN concat(
             ', MSFUNC = ', g.aggmtransfn, ', MINVFUNC = ', g.aggminvtransfn, ', MSTYPE = ', g.aggmtranstype::regtype,
             ', MSSPACE = ' || nullif(g.aggmtransspace, 0)::text, ', MINITCOND = ' || quote_literal(g.aggminitval),
             ', MFINALFUNC = ' || nullif(g.aggmfinalfn::oid, 0)::regproc::text,
             CASE WHEN g.aggmfinalextra THEN ', MFINALFUNC_EXTRA' END, ', MFINALFUNC_MODIFY = ',
             CASE g.aggmfinalmodify WHEN 'r' THEN 'READ_ONLY' WHEN 's' THEN 'SHAREABLE' ELSE 'READ_WRITE' END) END,
         (SELECT format(', SORTOP = OPERATOR(%s.%s)', o.oprnamespace::regnamespace, o.oprname) FROM pg_operator AS o
           WHERE o.oid = g.aggsortop),
         ', PARALLEL = ' || CASE f.proparallel WHEN 's' THEN 'SAFE' WHEN 'r' THEN 'RESTRICTED' END,
         CASE g.aggkind WHEN 'h' THEN ', HYPOTHETICAL' END, ')') END AS def,
         -- The first state is read, which checks a domain.
         CASE WHEN g.agginitval IS NOT NULL AND g.aggtranstype >= 16384 OR g.aggminitval IS NOT NULL AND g.aggmtranstype >= 16384
              THEN w.runs ELSE '' END AS care OFFSET 0) AS d

 UNION ALL
-- The server drops no type that is in use. What changes the values of an enum depends on both: `definitions.rs` says it.
SELECT t.object, NULL, NULL, d.def, m.make,
       CASE t.typtype
           WHEN 'e' THEN
               (SELECT '-- Rows are partitioned by the numbers of its values, which no statement sets: replace the node.'
                  FROM pg_partitioned_table AS p JOIN pg_attribute AS a ON a.attrelid = p.partrelid
                 WHERE p.partstrat = 'h' AND a.atttypid = t.oid AND (0 = ANY (p.partattrs) OR a.attnum = ANY (p.partattrs)) LIMIT 1)
           WHEN 'c' THEN NULL
           WHEN 'b' THEN u.unmake
           ELSE u.unmake || '; ' || m.make END,
       u.unmake
  FROM types AS t LEFT JOIN pg_type AS b ON b.oid = t.typbasetype CROSS JOIN warnings AS w
 -- A base type and its functions need each other.
 CROSS JOIN LATERAL (
     SELECT CASE t.typtype WHEN 'b' THEN w.loses || 'DROP TYPE ' || t.name || ' CASCADE' ELSE 'DROP TYPE ' || t.name END) AS u(unmake)
 CROSS JOIN LATERAL (
     SELECT CASE t.typtype
         WHEN 'e' THEN
             concat('AS ENUM (', (SELECT string_agg(quote_literal(e.enumlabel::text), ', ' ORDER BY e.enumsortorder)
                                    FROM pg_enum AS e WHERE e.enumtypid = t.oid), ')')
         WHEN 'c' THEN
             concat('(', (SELECT string_agg(a.name, ', ' ORDER BY a.attnum) FROM attributes AS a WHERE a.attrelid = t.typrelid), ')')
         WHEN 'd' THEN
             concat('AS ', format_type(t.typbasetype, t.typtypmod),
                    CASE WHEN t.typcollation <> b.typcollation THEN ' COLLATE ' || t.typcollation::regcollation::text END)
         WHEN 'r' THEN
             (SELECT concat('AS RANGE (SUBTYPE = ', g.rngsubtype::regtype,
                            (SELECT format(', SUBTYPE_OPCLASS = %s.%I', c.opcnamespace::regnamespace, c.opcname)
                               FROM pg_opclass AS c WHERE c.oid = g.rngsubopc AND NOT c.opcdefault),
                            CASE WHEN g.rngcollation <> 0 THEN ', COLLATION = ' || g.rngcollation::regcollation::text END,
                            CASE WHEN g.rngcanonical <> 0 THEN ', CANONICAL = ' || g.rngcanonical::text END,
                            CASE WHEN g.rngsubdiff <> 0 THEN ', SUBTYPE_DIFF = ' || g.rngsubdiff::text END,
                            ', MULTIRANGE_TYPE_NAME = ', g.rngmultitypid::regtype, ')')
                FROM pg_range AS g WHERE g.rngtypid = t.oid)
         ELSE concat('INPUT = ', t.typinput, ', OUTPUT = ', t.typoutput, ', INTERNALLENGTH = ', t.typlen,
                     CASE WHEN t.typbyval THEN ', PASSEDBYVALUE' END, ', ALIGNMENT = ',
                     CASE t.typalign WHEN 'c' THEN 'char' WHEN 's' THEN 'int2' WHEN 'i' THEN 'int4' ELSE 'double' END,
                     format(', CATEGORY = %L, DELIMITER = %L', t.typcategory, t.typdelim),
                     CASE WHEN t.typispreferred THEN ', PREFERRED' END, CASE WHEN t.typcollation <> 0 THEN ', COLLATABLE' END,
                     ', DEFAULT = ' || quote_literal(t.typdefault),
                     ', ELEMENT = ' || nullif(t.typelem, 0)::regtype::text || ', SUBSCRIPT = ' || t.typsubscript::text) END
         AS def OFFSET 0) AS d
 CROSS JOIN LATERAL (
     SELECT CASE t.typtype
         WHEN 'c' THEN
             format('CREATE TYPE %s AS (%s)', t.name,
                    (SELECT string_agg(concat(a.name, ' ', a.type, a.collates), ', ' ORDER BY a.attnum) FROM attributes AS a
                      WHERE a.attrelid = t.typrelid))
         WHEN 'd' THEN format('CREATE DOMAIN %s %s', t.name, d.def)
         WHEN 'b' THEN format('CREATE TYPE %s (%s)', t.name, d.def)
         ELSE format('CREATE TYPE %s %s', t.name, d.def) END
         || format('; ALTER TYPE %s OWNER TO %I', t.name, pg_get_userbyid(t.typowner))) AS m(make)

 UNION ALL
SELECT format('attribute %s of %s', a.name, t.object), t.object, NULL, a.type || a.collates,
       format('ALTER TYPE %s ADD ATTRIBUTE %s %s%s', t.name, a.name, a.type, a.collates),
       format('ALTER TYPE %s ALTER ATTRIBUTE %s TYPE %s%s', t.name, a.name, a.type, a.collates),
       format('%sALTER TYPE %s DROP ATTRIBUTE %s', w.loses, t.name, a.name)
  FROM types AS t JOIN attributes AS a ON a.attrelid = t.typrelid CROSS JOIN warnings AS w

 UNION ALL
SELECT n.object, NULL, NULL, '',
       format('CREATE SCHEMA %s AUTHORIZATION %I', n.name, pg_get_userbyid(n.nspowner)), NULL, 'DROP SCHEMA ' || n.name
  FROM schemas_of_users AS n

 UNION ALL
SELECT 'extension ' || quote_ident(e.extname), NULL, NULL, concat(e.extversion, ' in schema ', quote_ident(n.nspname)),
       c.care || format('CREATE EXTENSION %I SCHEMA %I VERSION %L', e.extname, n.nspname, e.extversion),
       c.care || format('ALTER EXTENSION %I UPDATE TO %L', e.extname, e.extversion)
           || CASE WHEN e.extrelocatable THEN format('; ALTER EXTENSION %I SET SCHEMA %I', e.extname, n.nspname) ELSE '' END,
       format('%sDROP EXTENSION %I', w.loses, e.extname)
  FROM pg_extension AS e JOIN pg_namespace AS n ON n.oid = e.extnamespace CROSS JOIN warnings AS w
 -- An ordinary role has chosen it and its schema, and its script may have had his rights only.
 CROSS JOIN LATERAL (SELECT CASE WHEN r.rolsuper THEN '' ELSE w.runs END FROM pg_authid AS r WHERE r.oid = e.extowner) AS c(care)
 WHERE e.extname <> 'multimaster'

 UNION ALL
SELECT 'owner of ' || o.object, o.object, o.relation, quote_ident(pg_get_userbyid(o.owner)),
       format('ALTER %s%s OWNER TO %I', o.word, o.name, pg_get_userbyid(o.owner)),
       format('ALTER %s%s OWNER TO %I', o.word, o.name, pg_get_userbyid(o.owner)), NULL
  FROM owned AS o WHERE o.has_owner

 UNION ALL
-- What the grantee has passed on goes with his right, and is found by the next comparison.
SELECT format('grant%s to %s on %s', ' by ' || p.grantor, p.who, p.object), p.object, p.relation, d.def, d.make,
       d.unmake || ' CASCADE; ' || d.make, concat(d.unmake, CASE WHEN p.grantable IS NOT NULL THEN ' CASCADE' END)
  FROM rights AS p
 CROSS JOIN LATERAL (
     SELECT concat_ws(', ', p.plain, p.options) AS def,
            concat_ws('; ', 'GRANT ' || p.plain || ' ON ' || p.target || ' TO ' || p.grantee,
                      'GRANT ' || p.grantable || ' ON ' || p.target || ' TO ' || p.grantee || ' WITH GRANT OPTION') AS make,
            -- For ALL the server may act as a role of the grantor's that has more.
            format('REVOKE %s ON %s FROM %s',
                   CASE WHEN p.grantor IS NULL THEN 'ALL' || p.of_column ELSE concat_ws(', ', p.plain, p.grantable) END,
                   p.target, p.grantee) AS unmake OFFSET 0) AS d

 UNION ALL
-- For a schema the catalog has what is given besides; for the database all that is given, in place of what is usual.
SELECT format('default acl of %s on %s%s for %s', k.role, k.objects, ' in schema ' || quote_ident(n.nspname), g.grantee),
       NULL, NULL, coalesce(nullif(concat_ws(', ', g.plain, replace(g.grantable, ', ', ' WITH GRANT OPTION, ') || ' WITH GRANT OPTION'), ''), 'nothing'),
       m.sets, m.sets, concat(m.revokes, '; ' || k.alters || 'GRANT ' || g.usual || m.whom)
  FROM pg_default_acl AS d LEFT JOIN pg_namespace AS n ON n.oid = d.defaclnamespace
 CROSS JOIN LATERAL (
     SELECT quote_ident(pg_get_userbyid(d.defaclrole)),
            CASE d.defaclobjtype WHEN 'r' THEN 'tables' WHEN 'S' THEN 'sequences' WHEN 'f' THEN 'functions'
                                 WHEN 'T' THEN 'types' WHEN 'n' THEN 'schemas' ELSE 'large objects' END,
            format('ALTER DEFAULT PRIVILEGES FOR ROLE %I%s ', pg_get_userbyid(d.defaclrole),
                   ' IN SCHEMA ' || quote_ident(n.nspname))) AS k(role, objects, alters)
 CROSS JOIN LATERAL (
     SELECT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(a.grantee)) END,
            string_agg(a.what, ', ' ORDER BY a.what COLLATE "C") FILTER (WHERE NOT a.is_usual AND NOT a.is_grantable),
            string_agg(a.what, ', ' ORDER BY a.what COLLATE "C") FILTER (WHERE a.is_grantable),
            string_agg(a.what, ', ' ORDER BY a.what COLLATE "C") FILTER (WHERE a.is_usual)
       FROM (SELECT grantee, privilege_type, is_grantable, false FROM aclexplode(d.defaclacl)
              UNION ALL
             SELECT grantee, privilege_type, false, true
               FROM aclexplode(acldefault(CASE d.defaclobjtype WHEN 'S' THEN 's' ELSE d.defaclobjtype END, d.defaclrole))
              WHERE d.defaclnamespace = 0) AS a(grantee, what, is_grantable, is_usual)
      GROUP BY a.grantee) AS g(grantee, plain, grantable, usual)
 CROSS JOIN LATERAL (
     SELECT t.whom, t.revokes,
            concat(t.revokes, '; ' || k.alters || 'GRANT ' || g.plain || t.whom,
                   '; ' || k.alters || 'GRANT ' || g.grantable || t.whom || ' WITH GRANT OPTION') AS sets
       FROM (SELECT format(' ON %s TO %s', upper(k.objects COLLATE "C"), g.grantee),
                    format('%sREVOKE ALL ON %s FROM %s', k.alters, upper(k.objects COLLATE "C"), g.grantee)) AS t(whom, revokes)) AS m
 WHERE (g.grantable IS NOT NULL OR g.plain IS DISTINCT FROM g.usual) AND coalesce(n.nspname, '') !~ '^pg_(toast_)?temp'

 UNION ALL
SELECT 'comment on ' || i.type || ' ' || i.identity, i.type || ' ' || i.identity, NULL, c.description,
       w.make, w.make, w.unmake
  FROM pg_description AS c
 CROSS JOIN LATERAL pg_identify_object(c.classoid, c.objoid, c.objsubid) AS i
 CROSS JOIN LATERAL (
     SELECT 'COMMENT ON ' || k.name || ' IS ' || quote_literal(c.description) AS make,
            'COMMENT ON ' || k.name || ' IS NULL' AS unmake
       FROM (SELECT CASE i.type WHEN 'domain constraint' THEN
                        (SELECT format('CONSTRAINT %I ON DOMAIN %s', o.conname, o.contypid::regtype) FROM pg_constraint AS o
                          WHERE o.oid = c.objoid)
                    -- The server does not quote the language.
                    WHEN 'transform' THEN
                        (SELECT format('TRANSFORM FOR %s LANGUAGE %I', o.trftype::regtype, l.lanname)
                           FROM pg_transform AS o JOIN pg_language AS l ON l.oid = o.trflang WHERE o.oid = c.objoid)
                    ELSE CASE WHEN i.type LIKE '% column' THEN 'COLUMN'
                              WHEN i.type = 'table constraint' THEN 'CONSTRAINT'
                              WHEN i.type IN ('function', 'procedure', 'aggregate') THEN 'ROUTINE'
                              WHEN i.type = 'statistics object' THEN 'STATISTICS'
                              WHEN i.type = 'foreign-data wrapper' THEN 'FOREIGN DATA WRAPPER'
                              ELSE upper(i.type) END || ' ' || i.identity END) AS k(name)) AS w
 WHERE c.objoid >= 16384 AND c.classoid <> 'pg_extension'::regclass
   AND c.objoid NOT IN (SELECT l.oid FROM locals AS l) AND (i.type <> 'schema' OR i.identity !~ '^pg_(toast_)?temp')
   AND regexp_replace(i.identity, '"[^"]*"', '""', 'g') !~ '(^|[ (,])pg_temp(_[0-9]+)?[.]'
   AND NOT EXISTS (SELECT FROM parts AS x WHERE x.classid = c.classoid AND x.objid = c.objoid)

 UNION ALL
SELECT o.object, o.part_of, NULL, o.definition, m.make,
       coalesce(o.change, CASE WHEN m.make NOT LIKE '--%' THEN m.unmake || '; ' || m.make END), m.unmake
  FROM others AS o
 CROSS JOIN LATERAL (
     SELECT concat(coalesce(o.make, rtrim(concat('CREATE ', o.word, o.name, ' ', o.definition))),
                   CASE WHEN o.owner IS NOT NULL AND coalesce(o.make, '') NOT LIKE '--%'
                        THEN format('; ALTER %s%s OWNER TO %I', o.word, o.name, pg_get_userbyid(o.owner)) END,
                   CASE o.kind WHEN 'l' THEN format('; REVOKE ALL ON LANGUAGE %s FROM PUBLIC', o.name) END),
            'DROP ' || o.word || o.name) AS m(make, unmake)

 UNION ALL
SELECT m.slot || ' of ' || k.object, coalesce(c.object, k.object), NULL, m.item,
       d.adds, d.drops || '; ' || d.adds, d.drops
  FROM members AS m JOIN known AS k ON k.class = 'pg_opfamily'::regclass AND k.oid = m.family
  LEFT JOIN known AS c ON c.class = 'pg_opclass'::regclass AND c.oid = m.opclass
 CROSS JOIN LATERAL (
     SELECT format('ALTER OPERATOR FAMILY %s ADD %s', k.name, m.item),
            format('ALTER OPERATOR FAMILY %s DROP %s', k.name, m.slot)) AS d(adds, drops)

 UNION ALL
SELECT k.object, 'publication ' || quote_ident(p.pubname), NULL, ltrim(o.def), d.adds, d.drops || '; ' || d.adds, d.drops
  FROM (SELECT 'pg_publication_rel'::regclass, o.oid, o.prpubid, 'TABLE ONLY ' || o.prrelid::regclass::text,
               concat((SELECT ' (' || string_agg(quote_ident(a.attname), ', ' ORDER BY a.attnum) || ')' FROM pg_attribute AS a
                        WHERE a.attrelid = o.prrelid AND a.attnum = ANY (o.prattrs::int2[])),
                      ' WHERE (' || pg_get_expr(o.prqual, o.prrelid) || ')')
          FROM pg_publication_rel AS o
         UNION ALL
        SELECT 'pg_publication_namespace'::regclass, o.oid, o.pnpubid, 'TABLES IN SCHEMA ' || o.pnnspid::regnamespace::text, ''
          FROM pg_publication_namespace AS o) AS o(class, oid, publication, name, def)
  JOIN known AS k ON k.class = o.class AND k.oid = o.oid JOIN pg_publication AS p ON p.oid = o.publication
 CROSS JOIN LATERAL (
     SELECT format('ALTER PUBLICATION %I ADD %s%s', p.pubname, o.name, o.def),
            format('ALTER PUBLICATION %I DROP %s', p.pubname, o.name)) AS d(adds, drops)

 UNION ALL
SELECT 'role ' || quote_ident(r.rolname), NULL, NULL, d.def, format('CREATE ROLE %I WITH %s', r.rolname, d.def),
       format('ALTER ROLE %I WITH %s', r.rolname, d.def)
           || CASE WHEN d.expires IS NULL THEN ' VALID UNTIL ''infinity''' ELSE '' END,
       format('-- If no other database of that server needs it: DROP ROLE %I', r.rolname)
  FROM pg_authid AS r
 CROSS JOIN LATERAL (
     SELECT concat_ws(' ', CASE WHEN r.rolsuper THEN 'SUPERUSER' ELSE 'NOSUPERUSER' END,
                      CASE WHEN r.rolinherit THEN 'INHERIT' ELSE 'NOINHERIT' END,
                      CASE WHEN r.rolcreaterole THEN 'CREATEROLE' ELSE 'NOCREATEROLE' END,
                      CASE WHEN r.rolcreatedb THEN 'CREATEDB' ELSE 'NOCREATEDB' END,
                      CASE WHEN r.rolcanlogin THEN 'LOGIN' ELSE 'NOLOGIN' END,
                      CASE WHEN r.rolreplication THEN 'REPLICATION' ELSE 'NOREPLICATION' END,
                      CASE WHEN r.rolbypassrls THEN 'BYPASSRLS' ELSE 'NOBYPASSRLS' END,
                      'CONNECTION LIMIT ' || r.rolconnlimit::text,
                      'VALID UNTIL ' || quote_literal(e.expires)) AS def, e.expires
       FROM (SELECT nullif(r.rolvaliduntil, 'infinity')::text AS expires) AS e OFFSET 0) AS d
 WHERE r.rolname !~ '^pg_'

 UNION ALL
-- What is stored of the same password differs if it was set on each node, and is nobody's business.
SELECT 'password of role ' || quote_ident(r.rolname), 'role ' || quote_ident(r.rolname), NULL,
       CASE WHEN r.rolpassword LIKE 'SCRAM-SHA-256$%' THEN 'SCRAM-SHA-256' ELSE 'md5' END, d.anew, d.anew,
       format('-- If nobody logs in with it: ALTER ROLE %I PASSWORD NULL', r.rolname)
  FROM pg_authid AS r
 CROSS JOIN (VALUES ('-- Set the password anew in an ordinary session: ALTER ROLE acts on all nodes.')) AS d(anew)
 WHERE r.rolpassword IS NOT NULL AND r.rolname !~ '^pg_'

 UNION ALL
-- What all roles have in one database is a setting of that database. A role that is called ALL has quotes.
SELECT format('configuration of role %s%s for %s', w.who, CASE WHEN g.setdatabase <> 0 THEN ' in this database' END,
              o.option_name),
       'role ' || quote_ident(r.rolname), NULL, d.def, format('%s SET %I TO %s', d.alters, o.option_name, d.def),
       format('%s SET %I TO %s', d.alters, o.option_name, d.def), format('%s RESET %I', d.alters, o.option_name)
  FROM pg_db_role_setting AS g LEFT JOIN pg_authid AS r ON r.oid = g.setrole
 CROSS JOIN LATERAL (SELECT coalesce(quote_ident(r.rolname), 'ALL')) AS w(who)
 CROSS JOIN LATERAL pg_options_to_table(g.setconfig) AS o
 CROSS JOIN LATERAL (
     SELECT format('ALTER ROLE %s%s', w.who, CASE WHEN g.setdatabase <> 0 THEN ' IN DATABASE ' || quote_ident(current_database()) END),
            -- SET would take a list of names in one literal for one name.
            coalesce((SELECT string_agg(quote_literal(coalesce(replace(m.parts[1], '""', '"'), lower(m.parts[2] COLLATE "C"))),
                                        ', ' ORDER BY m.place)
                        FROM regexp_matches(o.option_value, '"((?:[^"]|"")*)"|([^",\s]+)', 'g') WITH ORDINALITY AS m(parts, place)
                       WHERE o.option_name ~ '^(search_path|temp_tablespaces|(local|session)_preload_libraries)$'),
                     quote_literal(o.option_value))) AS d(alters, def)
 WHERE g.setdatabase = 0
    OR g.setrole <> 0 AND g.setdatabase = (SELECT b.oid FROM pg_database AS b WHERE b.datname = current_database())

 UNION ALL
-- Since version 16 a role may be a member several times, by several grantors, and has more options.
SELECT format('membership of %s in role %s', m.member, m.role), 'role ' || m.member, NULL,
       'MEMBER' || string_agg(m.options, ',' ORDER BY m.options COLLATE "C"),
       string_agg(format('GRANT %s TO %s%s%s', m.role, m.member, m.options, m.grantor), '; ' ORDER BY m.grantor NULLS FIRST), NULL,
       string_agg(format('REVOKE %s FROM %s%s', m.role, m.member, m.grantor), '; ' ORDER BY m.grantor)
  FROM pg_auth_members AS g
 CROSS JOIN LATERAL (
     SELECT quote_ident(pg_get_userbyid(g.member)), quote_ident(pg_get_userbyid(g.roleid)),
            CASE WHEN to_jsonb(g) ? 'set_option' THEN
                format(' WITH ADMIN %s, INHERIT %s, SET %s', upper(g.admin_option::text),
                       upper(to_jsonb(g) ->> 'inherit_option'), upper(to_jsonb(g) ->> 'set_option'))
            WHEN g.admin_option THEN ' WITH ADMIN OPTION' ELSE '' END,
            -- Every superuser grants as the first one.
            CASE WHEN to_jsonb(g) ? 'set_option' AND g.grantor <> 10 THEN ' GRANTED BY ' || quote_ident(pg_get_userbyid(g.grantor)) END)
    AS m(member, role, options, grantor)
 GROUP BY m.member, m.role

 UNION ALL
SELECT format('privileges on parameter %s for %s', p.parname, p.who), 'role ' || nullif(p.who, 'PUBLIC'), NULL, p.def, p.grants,
       p.revokes || '; ' || p.grants, p.revokes
  FROM (SELECT parname, who, string_agg(def, ', ' ORDER BY def COLLATE "C") AS def,
               string_agg(format('GRANT %s ON PARAMETER %I TO %s%s', privilege_type, parname, who, passes), '; ') AS grants,
               format('REVOKE ALL ON PARAMETER %I FROM %s CASCADE', parname, who) AS revokes
          FROM (SELECT DISTINCT g.parname, a.privilege_type, o.passes, a.privilege_type || o.passes AS def,
                       CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(a.grantee)) END AS who
                  FROM pg_parameter_acl AS g CROSS JOIN LATERAL aclexplode(g.paracl) AS a
                 CROSS JOIN LATERAL (SELECT CASE WHEN a.is_grantable THEN ' WITH GRANT OPTION' ELSE '' END) AS o(passes)
                 WHERE a.grantee <> 10) AS one
         GROUP BY parname, who) AS p
