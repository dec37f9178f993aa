/* multimaster--1.1--1.2.sql */
\echo Use "ALTER EXTENSION multimaster UPDATE TO '1.2'" to load this file. \quit

-- Schema mtm may have operators and functions of an ordinary role who has owned it.
SET LOCAL search_path = pg_catalog, pg_temp;

CREATE FUNCTION mtm.add_node(connstr text) RETURNS int
    LANGUAGE c STRICT AS 'MODULE_PATHNAME', 'add_node_wrapper';
COMMENT ON FUNCTION mtm.add_node(text) IS
    'makes room for a new node, which will be reached like this, and returns its number; take a base backup next';
CREATE FUNCTION mtm.join_node(node_id int, backup_end_lsn pg_lsn) RETURNS void
    LANGUAGE c STRICT AS 'MODULE_PATHNAME', 'join_node_wrapper';
COMMENT ON FUNCTION mtm.join_node(int, pg_lsn) IS
    'makes a running base backup of this node the node that was added';

CREATE FUNCTION mtm.joining_nodes(OUT id int, OUT conninfo text, OUT since pg_lsn) RETURNS SETOF record
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'joining_nodes_wrapper';
COMMENT ON FUNCTION mtm.joining_nodes() IS
    'nodes that were added and have not joined yet, and from where on this node keeps its log for them';

CREATE FUNCTION mtm.drop_node(node_id int) RETURNS void
    LANGUAGE c STRICT AS 'MODULE_PATHNAME', 'drop_node_wrapper';
COMMENT ON FUNCTION mtm.drop_node(int) IS
    'takes another node, running or dead, out of the cluster for good';
CREATE FUNCTION mtm.leave() RETURNS void
    LANGUAGE c STRICT AS 'MODULE_PATHNAME', 'leave_wrapper';
COMMENT ON FUNCTION mtm.leave() IS
    'takes this node out of its cluster for good and makes it an ordinary server';

-- Their steps on each node, and on the new one.
CREATE FUNCTION mtm.expect_node(node_id int, conninfo text, stride int, used bigint) RETURNS void
    LANGUAGE c STRICT AS 'MODULE_PATHNAME', 'expect_node_wrapper';
CREATE FUNCTION mtm.admit_node(node_id int, gen_num bigint) RETURNS void
    LANGUAGE c STRICT AS 'MODULE_PATHNAME', 'admit_node_wrapper';
CREATE FUNCTION mtm.forget_node(node_id int) RETURNS void
    LANGUAGE c STRICT AS 'MODULE_PATHNAME', 'forget_node_wrapper';
CREATE FUNCTION mtm.unread_nodes() RETURNS int[]
    LANGUAGE c STRICT AS 'MODULE_PATHNAME', 'unread_nodes_wrapper';
CREATE FUNCTION mtm.copied_from(
    node_id int, OUT cluster_id text, OUT origin int, OUT log_end int8, OUT taken_over bool,
    OUT transactions bytea)
    RETURNS SETOF record
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'copied_from_wrapper';
CREATE FUNCTION mtm.take_over_transactions(node_id int, transactions bytea) RETURNS void
    LANGUAGE c STRICT AS 'MODULE_PATHNAME', 'take_over_transactions_wrapper';
CREATE PROCEDURE mtm.give_up_prepared()
    LANGUAGE c AS 'MODULE_PATHNAME', 'give_up_prepared_wrapper';
CREATE FUNCTION mtm.prepare_copy(node_id int, stride int, used bigint, ids int[], conninfos text[])
    RETURNS void
    LANGUAGE c STRICT AS 'MODULE_PATHNAME', 'prepare_copy_wrapper';
CREATE FUNCTION mtm.activate_copy(record bytea) RETURNS void
    LANGUAGE c STRICT AS 'MODULE_PATHNAME', 'activate_copy_wrapper';

REVOKE ALL ON FUNCTION mtm.add_node(text), mtm.join_node(int, pg_lsn), mtm.joining_nodes(), mtm.drop_node(int),
    mtm.leave(),
    mtm.expect_node(int, text, int, bigint), mtm.admit_node(int, bigint), mtm.forget_node(int), mtm.unread_nodes(),
    mtm.copied_from(int), mtm.take_over_transactions(int, bytea),
    mtm.prepare_copy(int, int, bigint, int[], text[]), mtm.activate_copy(bytea) FROM PUBLIC;
REVOKE ALL ON PROCEDURE mtm.give_up_prepared() FROM PUBLIC;
