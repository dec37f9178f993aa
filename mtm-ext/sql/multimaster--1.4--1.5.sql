/* multimaster--1.4--1.5.sql */
\echo Use "ALTER EXTENSION multimaster UPDATE TO '1.5'" to load this file. \quit

-- Schema mtm may have operators and functions of an ordinary role who has owned it.
SET LOCAL search_path = pg_catalog, pg_temp;

-- What pg_dump reads from PostgreSQL 18 on.
CREATE FUNCTION mtm.sequence_data(sequence regclass, OUT last_value bigint, OUT is_called boolean)
    RETURNS SETOF record
    LANGUAGE c VOLATILE STRICT PARALLEL UNSAFE AS 'MODULE_PATHNAME', 'sequence_data_wrapper';
COMMENT ON FUNCTION mtm.sequence_data(regclass) IS
    'how far all nodes have used a sequence; pg_dump reads it, who may not read the sequence gets null';
