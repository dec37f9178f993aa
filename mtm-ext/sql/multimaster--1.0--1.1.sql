/* multimaster--1.0--1.1.sql */
\echo Use "ALTER EXTENSION multimaster UPDATE TO '1.1'" to load this file. \quit

-- Schema mtm may have operators and functions of an ordinary role who has owned it.
SET LOCAL search_path = pg_catalog, pg_temp;

CREATE TABLE mtm.full_identities (relation oid PRIMARY KEY);
COMMENT ON TABLE mtm.full_identities IS
    'tables whose replica identity is full until they have a primary key; those for which a user wanted it are not here';

-- Version 1.0 kept no such list. What has no key yet was not a user's wish, where there is a cluster.
INSERT INTO mtm.full_identities
    SELECT c.oid FROM pg_catalog.pg_class c
     WHERE c.relkind IN ('r', 'm') AND c.relpersistence = 'p' AND c.relreplident = 'f' AND c.oid >= 16384
       AND NOT EXISTS (SELECT FROM pg_catalog.pg_index i WHERE i.indrelid = c.oid AND i.indisprimary)
       AND EXISTS (SELECT FROM mtm.nodes());
