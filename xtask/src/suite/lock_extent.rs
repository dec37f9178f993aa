//! A schema change locks those tables on other nodes that it locks on its own, and no more. Each check passes on one server,
//! too (`--plain`).

use super::arena::{Arena, flat};
use super::checks;
use super::concurrently::{comes_true, writer};
use super::row_waits::while_waits;
use super::value_waits::{fails, follows};
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("lock_extent":
    as_far_below_a_table_as_on_its_own_node,
    also_what_hangs_on_the_table,
    also_what_the_statement_does_not_name,
    also_tables_of_other_roles,
    a_stranger_locks_no_table_by_its_statistics,
    nor_by_a_policy_that_names_him,
    a_role_that_is_missing_has_no_policies,
    publications_lock_their_tables,
    a_new_partition_waits_for_what_it_refers_to_first,
    children_are_written_beside_a_change_of_their_parent,
    rows_are_written_beside_a_domain_that_asks_no_more,
    a_foreign_key_takes_over_that_of_a_partition,
    an_index_that_becomes_valid_locks_the_table_above,
    a_primary_key_of_the_parent_alone_looks_at_partitions,
    a_field_of_another_type_locks_the_tables_that_check_it,
    a_policy_goes_with_the_last_of_its_roles,
    all_in_a_tablespace_are_locked,
    an_index_that_is_renamed_as_a_table_waits_for_writers,
);

/// A partitioned table and one that is inherited from, each with all that can be changed.
const PARENTS: [&str; 2] = ["parted", "inherited"];

/// `@` stands for the schema.
fn families(a: &Arena, schema: &str) -> Result<()> {
    let tables = "CREATE SCHEMA @; CREATE SCHEMA @_other; CREATE ROLE @_owner;
        CREATE FUNCTION @.idle() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
        CREATE TABLE @.parted(id int PRIMARY KEY, v text CONSTRAINT filled CHECK (v <> '')) PARTITION BY RANGE (id);
        CREATE TABLE @.parted_child PARTITION OF @.parted FOR VALUES FROM (0) TO (MAXVALUE) WITH (autovacuum_enabled = off);
        CREATE TABLE @.middle PARTITION OF @.parted FOR VALUES FROM (MINVALUE) TO (0) PARTITION BY RANGE (id);
        CREATE TABLE @.leaf PARTITION OF @.middle DEFAULT;
        CREATE TABLE @.inherited(id int PRIMARY KEY, v text CONSTRAINT filled CHECK (v <> ''));
        CREATE TABLE @.inherited_child(PRIMARY KEY (id)) INHERITS (@.inherited);";
    let parts = "CREATE TRIGGER idle BEFORE UPDATE ON @.# FOR EACH ROW EXECUTE FUNCTION @.idle();
        CREATE POLICY open ON @.# USING (true); CREATE RULE told AS ON DELETE TO @.# DO ALSO NOTIFY @;";
    let sql = tables.to_owned() + &PARENTS.map(|parent| parts.replace('#', parent)).concat();
    a.run(1, &sql.replace('@', schema)).map(drop)
}

/// They lock the parent `#` alone. Each leaves it as the next one needs it.
const OF_THE_PARENT: [&str; 12] = [
    "ALTER TABLE @.# ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
    "ALTER TABLE @.# OWNER TO @_owner",
    "ALTER TABLE @.# REPLICA IDENTITY FULL",
    "ALTER TABLE @.# DISABLE RULE told",
    "ALTER TABLE @.# ALTER v SET (n_distinct = 5)",
    "ALTER TABLE @.# RENAME TO away; ALTER TABLE @.away RENAME TO #",
    "ALTER TABLE @.# SET SCHEMA @_other; ALTER TABLE @_other.# SET SCHEMA @",
    "CREATE POLICY closed ON @.# USING (false)",
    "ALTER POLICY open ON @.# USING (id > 0)",
    "ALTER POLICY open ON @.# RENAME TO ajar",
    "CREATE RULE heard AS ON UPDATE TO @.# DO ALSO NOTIFY @",
    "CREATE TRIGGER once AFTER INSERT ON @.# EXECUTE FUNCTION @.idle()",
];

/// They go on to some tables below it, or to all.
const OF_MORE: [&str; 10] = [
    "ALTER TABLE @.# ADD w int",
    "ALTER TABLE @.# OWNER TO @_owner, ALTER v SET DEFAULT 'v'",
    "ALTER TABLE @.# ALTER v SET STATISTICS 5",
    "ALTER TABLE @.# DISABLE TRIGGER idle",
    "ALTER TABLE @.# RENAME v TO w",
    "ALTER TABLE @.# RENAME CONSTRAINT filled TO said",
    "ALTER TRIGGER idle ON @.# RENAME TO lazy",
    "CREATE TRIGGER each AFTER INSERT ON @.# FOR EACH ROW EXECUTE FUNCTION @.idle()",
    "CREATE INDEX ON @.#(v)",
    "ALTER TABLE @.parted DETACH PARTITION @.middle",
];

/// Each table and sequence of a schema `@` with the strongest lock that a session has, of those that other nodes are asked for.
const LOCKED: &str = "SELECT DISTINCT ON (relname) relname, mode
    FROM pg_locks JOIN pg_class c ON c.oid = relation JOIN pg_stat_activity USING (pid),
        array_position('{ShareUpdateExclusiveLock,ShareLock,ShareRowExclusiveLock,ExclusiveLock,AccessExclusiveLock}', mode) strength
    WHERE relnamespace = '@'::regnamespace AND relkind IN ('r', 'p', 'S', 'f', 'v', 'c') AND backend_type = 'client backend' AND strength > 0
    ORDER BY relname, strength DESC";

/// Each change is rolled back.
fn lock_the_same(a: &Arena, schema: &str, changes: &[impl AsRef<str>]) -> Result<()> {
    let (changer, here, there) = (a.on(1)?, a.on(1)?, a.on(2)?);
    let locked = LOCKED.replace('@', schema);
    for change in changes.iter().map(|one| one.as_ref().replace('@', schema)) {
        until("the last change has no locks", Duration::from_secs(10), || {
            Ok(there.run(&locked)?.is_empty().then_some(()))
        })?;
        changer.run(&format!("BEGIN; {change}"))?;
        let (own, others) = (flat(&here.run(&locked)?), flat(&there.run(&locked)?));
        changer.run("ROLLBACK")?;
        ensure!(!own.is_empty() && own == others, "{change} locks {own}, and elsewhere {others}");
    }
    Ok(())
}

fn as_far_below_a_table_as_on_its_own_node(a: &Arena) -> Result<()> {
    families(a, "le_locked")?;
    let changes = OF_THE_PARENT.iter().chain(&OF_MORE);
    let changes = changes.flat_map(|change| PARENTS.map(|parent| change.replace('#', parent)));
    lock_the_same(a, "le_locked", &changes.collect::<Vec<_>>())
}

fn also_what_hangs_on_the_table(a: &Arena) -> Result<()> {
    let tables = "CREATE SCHEMA @; CREATE SCHEMA @_other;
        CREATE TABLE @.days(id int PRIMARY KEY) PARTITION BY LIST (id);
        CREATE TABLE @.first PARTITION OF @.days FOR VALUES IN (1);
        CREATE TABLE @.notes(day int CONSTRAINT of_day REFERENCES @.days) PARTITION BY LIST (day);
        CREATE TABLE @.any_notes PARTITION OF @.notes DEFAULT;
        CREATE TABLE @.events(id int) PARTITION BY LIST (id);
        CREATE TABLE @.rest PARTITION OF @.events DEFAULT PARTITION BY LIST (id);
        CREATE TABLE @.all_the_rest PARTITION OF @.rest DEFAULT;
        CREATE TABLE @.joins(id int); CREATE TABLE @.numbered(id serial PRIMARY KEY)";
    a.run(1, &tables.replace('@', "le_hung"))?;
    let changes = [
        "ALTER TABLE @.notes DROP CONSTRAINT of_day",
        "TRUNCATE @.first CASCADE",
        "CREATE TABLE @.second PARTITION OF @.days FOR VALUES IN (2)",
        "ALTER TABLE @.days DETACH PARTITION @.first",
        "CREATE TABLE @.new PARTITION OF @.events FOR VALUES IN (1)",
        "ALTER TABLE @.events ATTACH PARTITION @.joins FOR VALUES IN (1)",
        "ALTER TABLE @.numbered SET SCHEMA @_other",
        "ALTER TABLE @.numbered SET UNLOGGED",
        "ALTER TABLE @.joins ADD IF NOT EXISTS id int REFERENCES @.numbered",
        "ALTER TABLE @.joins ADD IF NOT EXISTS other int REFERENCES @.numbered",
        "ALTER TABLE @.joins DROP id, ADD IF NOT EXISTS id int REFERENCES @.numbered",
    ];
    lock_the_same(a, "le_hung", &changes)
}

fn also_what_the_statement_does_not_name(a: &Arena) -> Result<()> {
    let tables = "CREATE SCHEMA @; CREATE SCHEMA @_other; CREATE ROLE @_role;
        CREATE TABLE @.numbered(id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, n serial);
        CREATE POLICY his ON @.numbered TO @_role USING (true);
        CREATE TABLE @.parent(id int, v int CONSTRAINT positive CHECK (v > 0));
        CREATE TABLE @.child() INHERITS (@.parent); CREATE TABLE @.grandchild() INHERITS (@.child);
        CREATE TYPE @.pair AS (a int); ALTER TYPE @.pair OWNER TO @_role;
        CREATE TYPE @.shape AS (a int); CREATE TABLE @.typed OF @.shape; CREATE TABLE @.heir() INHERITS (@.typed);
        CREATE TABLE @.tree(id int PRIMARY KEY, up int REFERENCES @.tree) PARTITION BY RANGE (id);
        CREATE TABLE @.low PARTITION OF @.tree FOR VALUES FROM (0) TO (10);
        CREATE TABLE @.high PARTITION OF @.tree FOR VALUES FROM (10) TO (30) PARTITION BY RANGE (id);
        CREATE TABLE @.teens PARTITION OF @.high FOR VALUES FROM (10) TO (20);
        CREATE TABLE @.events(id int) PARTITION BY LIST (id); CREATE TABLE @.rest PARTITION OF @.events DEFAULT;
        CREATE TABLE @_other.old PARTITION OF @.events FOR VALUES IN (1);
        CREATE FOREIGN DATA WRAPPER @; CREATE SERVER @ FOREIGN DATA WRAPPER @;
        CREATE FOREIGN TABLE @.far(id int) SERVER @";
    a.run(1, &tables.replace('@', "le_unnamed"))?;
    let changes = [
        "ALTER TABLE @.numbered ALTER id TYPE bigint",
        "ALTER TABLE @.numbered ALTER n TYPE bigint",
        "ALTER TABLE ONLY @.parent DROP v",
        "ALTER TABLE ONLY @.parent DROP CONSTRAINT positive",
        "ALTER TYPE @.shape ADD ATTRIBUTE b int CASCADE",
        "ALTER TYPE @.shape RENAME ATTRIBUTE a TO b CASCADE",
        "ALTER TABLE @.high DETACH PARTITION @.teens",
        "CREATE TABLE @.twenties PARTITION OF @.high FOR VALUES FROM (20) TO (30)",
        "DROP SCHEMA @_other CASCADE",
        "CREATE FOREIGN TABLE @.cold PARTITION OF @.events FOR VALUES IN (2) SERVER @",
        "CREATE FOREIGN TABLE @.cold() INHERITS (@.parent) SERVER @",
        "DROP SERVER @ CASCADE",
        "DROP FOREIGN DATA WRAPPER @ CASCADE",
        "DROP OWNED BY @_role",
        "REASSIGN OWNED BY @_role TO CURRENT_USER",
        "CREATE CONSTRAINT TRIGGER same AFTER UPDATE ON @.numbered FROM @.parent
         FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
    ];
    lock_the_same(a, "le_unnamed", &changes)
}

/// The server asks for the right to what the statement names, and for none to what changes with it.
fn also_tables_of_other_roles(a: &Arena) -> Result<()> {
    let tables = "CREATE ROLE @_role; CREATE SCHEMA @; GRANT ALL ON SCHEMA @ TO @_role;
        CREATE TABLE @.users(id int PRIMARY KEY); GRANT REFERENCES ON @.users TO @_role;
        SET ROLE @_role;
        CREATE TABLE @.orders(id int PRIMARY KEY, owner int CONSTRAINT of_user REFERENCES @.users);
        CREATE DOMAIN @.amount int; CREATE FUNCTION @.zero() RETURNS int RETURN 0;
        RESET ROLE;
        CREATE TABLE @.bills(of_order int REFERENCES @.orders, sum @.amount DEFAULT @.zero());
        GRANT TRUNCATE ON @.bills TO @_role";
    a.run(1, &tables.replace('@', "le_others"))?;
    let changes = [
        "ALTER TABLE @.orders DROP CONSTRAINT of_user",
        "ALTER TABLE @.orders ALTER owner TYPE bigint",
        "ALTER TABLE @.orders ALTER id TYPE bigint",
        "ALTER TABLE @.orders DROP owner",
        "ALTER TABLE @.orders DROP id CASCADE",
        "ALTER TABLE @.orders DROP CONSTRAINT orders_pkey CASCADE",
        "ALTER TABLE @.orders DROP CONSTRAINT IF EXISTS bills_of_order_fkey, DROP IF EXISTS of_user",
        "DROP TABLE @.orders CASCADE",
        "RESET ROLE; REVOKE ALL ON @.users, @.bills FROM @_role; SET LOCAL ROLE @_role; DROP OWNED BY @_role CASCADE",
        "TRUNCATE @.orders CASCADE",
        "DROP FUNCTION @.zero CASCADE",
        "ALTER DOMAIN @.amount SET NOT NULL",
    ];
    lock_the_same(a, "le_others", &changes.map(|change| format!("SET LOCAL ROLE @_role; {change}")))
}

/// He could keep that lock for as long as he has the statement wait for a table of his own.
fn a_stranger_locks_no_table_by_its_statistics(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE le_studied(a int, b int); CREATE STATISTICS le_study ON a, b FROM le_studied;
         CREATE ROLE le_stranger",
    )?;
    let _user = writer(a, 2, "ANALYZE le_studied")?;
    let stranger = a.on(1)?;
    stranger.run("SET ROLE le_stranger; SET lock_timeout = '2s'")?;
    let error = stranger.refused("DROP STATISTICS le_study")?;
    ensure!(error.state == "42501", "{error}");
    Ok(())
}

fn nor_by_a_policy_that_names_him(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE ROLE le_named; CREATE TABLE le_guarded(); CREATE POLICY his ON le_guarded TO le_named USING (true)",
    )?;
    let (stranger, locks) =
        (a.on(1)?, "SELECT count(*) FROM pg_locks WHERE relation = 'le_guarded'::regclass");
    stranger.run("BEGIN; SET LOCAL ROLE le_named; DROP OWNED BY le_named")?;
    // Older minor releases let him drop the policy.
    let (own, others) = (a.ask(1, locks)?, a.ask(2, locks)?);
    ensure!(own != "0" || others == "0", "only other nodes have locked it");
    Ok(())
}

fn a_role_that_is_missing_has_no_policies(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE le_open(); CREATE POLICY everybody ON le_open USING (true)")?;
    let _user = writer(a, 2, "TABLE le_open")?;
    let error = a.on(1)?.refused("SET lock_timeout = '2s'; DROP OWNED BY le_nobody")?;
    ensure!(error.state == "42704", "{error}");
    Ok(())
}

fn publications_lock_their_tables(a: &Arena) -> Result<()> {
    families(a, "le_published")?;
    a.run(1, "CREATE TABLE le_published.old(); CREATE PUBLICATION le_published FOR TABLE le_published.old")?;
    let changes = [
        "CREATE PUBLICATION new FOR TABLE @.parted, @.inherited, TABLES IN SCHEMA @_other",
        "ALTER PUBLICATION @ ADD TABLE ONLY @.inherited",
        "ALTER PUBLICATION @ DROP TABLE @.old",
        "ALTER PUBLICATION @ SET TABLE @.leaf",
        "ALTER PUBLICATION @ SET TABLES IN SCHEMA @_other",
    ];
    lock_the_same(a, "le_published", &changes)?;
    a.run(1, "DROP PUBLICATION le_published").map(drop)
}

/// Meanwhile it keeps nobody from the tables that refer to it, also if their keys are older.
fn a_new_partition_waits_for_what_it_refers_to_first(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE le_between(id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE le_joins(id int PRIMARY KEY);
         CREATE TABLE le_refers(id int REFERENCES le_between); CREATE TABLE le_referred(id int PRIMARY KEY);
         ALTER TABLE le_between ADD FOREIGN KEY (id) REFERENCES le_referred",
    )?;
    let (changer, user) = (a.on(1)?, writer(a, 2, "INSERT INTO le_referred VALUES (1)")?);
    let attach = "ALTER TABLE le_between ATTACH PARTITION le_joins FOR VALUES IN (1)";
    while_waits(a, 1, &changer, attach, || {
        comes_true(
            a,
            2,
            "SELECT count(*) > 0 FROM pg_locks WHERE relation = 'le_referred'::regclass AND NOT granted",
        )?;
        let locked = user.run("LOCK le_refers IN ROW EXCLUSIVE MODE NOWAIT");
        user.run("COMMIT")?;
        Ok(locked.map(drop)?)
    })??;
    Ok(())
}

/// Neither waits for the other, whoever is first. One `write` commits within the `change`, and one was open before it.
fn pass_each_other(a: &Arena, write: &str, change: &str) -> Result<()> {
    let (early, late) = (a.on(2)?, a.on(3)?);
    for session in [&early, &late] {
        // A session's first write to a partition locks the parent, and so does the first after an ANALYZE.
        session.run(&format!("SET lock_timeout = '5s'; {write}"))?;
    }
    early.run(&format!("BEGIN; {write}"))?;
    let changer = writer(a, 1, &format!("SET LOCAL lock_timeout = '5s'; {change}"))?;
    late.run(write)?;
    changer.run("COMMIT")?;
    Ok(early.run(&format!("{write}; COMMIT")).map(drop)?)
}

fn children_are_written_beside_a_change_of_their_parent(a: &Arena) -> Result<()> {
    families(a, "le_written")?;
    a.run(1, "CREATE SEQUENCE le_written.next")?;
    for parent in PARENTS {
        let write = format!(
            "INSERT INTO le_written.{parent}_child VALUES (nextval('le_written.next'), 'v')"
        );
        for change in OF_THE_PARENT {
            let change = change.replace('@', "le_written").replace('#', parent);
            pass_each_other(a, &write, &change).context(change)?;
        }
        a.expect(&format!("SELECT count(*) FROM le_written.{parent}"), "60")?;
    }
    Ok(())
}

/// What is allowed after such a change arrives everywhere at once.
fn rows_are_written_beside_a_domain_that_asks_no_more(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE DOMAIN le_count AS int NOT NULL CONSTRAINT positive CHECK (VALUE > 0);
         CREATE TABLE le_counted(id serial PRIMARY KEY, v le_count)",
    )?;
    for (change, value) in [
        ("SET DEFAULT 7", "DEFAULT"),
        ("DROP CONSTRAINT positive", "-2"),
        ("DROP NOT NULL", "NULL"),
        ("DROP DEFAULT", "DEFAULT"),
    ] {
        let change = format!("ALTER DOMAIN le_count {change}");
        pass_each_other(a, "INSERT INTO le_counted(v) VALUES (1)", &change).context(change)?;
        a.run(2, &format!("INSERT INTO le_counted(v) VALUES ({value})"))?;
    }
    a.expect("SELECT count(*), count(v), sum(v) FROM le_counted", "24,22,25")
}

/// The partition's key loses its triggers there. So a large table gets a foreign key: each partition first.
fn a_foreign_key_takes_over_that_of_a_partition(a: &Arena) -> Result<()> {
    let tables = "CREATE SCHEMA @; CREATE TABLE @.users(id int PRIMARY KEY); CREATE TABLE @.shops(id int PRIMARY KEY);
        CREATE TABLE @.orders(buyer int, seller int) PARTITION BY LIST (buyer);
        CREATE TABLE @.middle PARTITION OF @.orders DEFAULT PARTITION BY LIST (buyer);
        CREATE TABLE @.leaf PARTITION OF @.middle (FOREIGN KEY (buyer) REFERENCES @.users) DEFAULT";
    a.run(1, &tables.replace('@', "le_taken"))?;
    let changes = [
        "ALTER TABLE @.orders ADD FOREIGN KEY (buyer) REFERENCES @.users",
        "ALTER TABLE @.orders ADD FOREIGN KEY (buyer) REFERENCES @.users ON DELETE CASCADE",
        "ALTER TABLE @.orders ADD FOREIGN KEY (buyer) REFERENCES @.users DEFERRABLE",
        "ALTER TABLE @.orders ADD FOREIGN KEY (seller) REFERENCES @.users",
        "ALTER TABLE @.orders ADD FOREIGN KEY (buyer) REFERENCES @.shops",
        "ALTER TABLE @.leaf ADD FOREIGN KEY (buyer) REFERENCES @.users",
    ];
    lock_the_same(a, "le_taken", &changes)
}

/// Not before the last partition has its index.
fn an_index_that_becomes_valid_locks_the_table_above(a: &Arena) -> Result<()> {
    let tables = "CREATE SCHEMA @; CREATE SCHEMA @_top;
        CREATE TABLE @_top.top(id int) PARTITION BY LIST (id);
        CREATE TABLE @_top.upper PARTITION OF @_top.top DEFAULT PARTITION BY LIST (id);
        CREATE TABLE @.lower PARTITION OF @_top.upper DEFAULT PARTITION BY LIST (id);
        CREATE TABLE @.one PARTITION OF @.lower FOR VALUES IN (1); CREATE INDEX of_one ON @.one(id);
        CREATE TABLE @.two PARTITION OF @.lower FOR VALUES IN (2); CREATE INDEX of_two ON @.two(id);
        CREATE INDEX of_top ON ONLY @_top.top(id); CREATE INDEX of_upper ON ONLY @_top.upper(id);
        CREATE INDEX of_lower ON ONLY @.lower(id);
        ALTER INDEX @_top.of_top ATTACH PARTITION @_top.of_upper; ALTER INDEX @_top.of_upper ATTACH PARTITION @.of_lower";
    a.run(1, &tables.replace('@', "le_valid"))?;
    let attach = "ALTER INDEX le_valid.of_lower ATTACH PARTITION le_valid";
    let reader = writer(a, 2, "LOCK ONLY le_valid_top.upper IN ACCESS SHARE MODE")?;
    // The second time there is nothing to do.
    (0..2).try_for_each(|_| {
        a.run(1, &format!("SET lock_timeout = '5s'; {attach}.of_one")).map(drop)
    })?;
    // Newer servers give that lock back at once.
    reader.run("COMMIT; BEGIN; LOCK ONLY le_valid_top.top IN ACCESS SHARE MODE")?;
    let (changer, ends) = (a.on(1)?, || Ok(reader.run("COMMIT").map(drop)?));
    while_waits(a, 1, &changer, &format!("BEGIN; {attach}.of_two"), ends)??;
    Ok(changer.run("COMMIT").map(drop)?)
}

/// Not for a column without nulls, as in a dump.
fn a_primary_key_of_the_parent_alone_looks_at_partitions(a: &Arena) -> Result<()> {
    let tables =
        "CREATE SCHEMA @; CREATE TABLE @.parent(id int NOT NULL, v int) PARTITION BY LIST (id);
        CREATE TABLE @.part PARTITION OF @.parent (v NOT NULL) DEFAULT";
    a.run(1, &tables.replace('@', "le_only"))?;
    let changes = [
        "ALTER TABLE ONLY @.parent ADD PRIMARY KEY (id)",
        "ALTER TABLE ONLY @.parent ADD UNIQUE (id, v)",
        "ALTER TABLE ONLY @.parent ADD PRIMARY KEY (id, v)",
    ];
    lock_the_same(a, "le_only", &changes)
}

fn a_field_of_another_type_locks_the_tables_that_check_it(a: &Arena) -> Result<()> {
    let tables = "CREATE SCHEMA @; CREATE TABLE @.shape(a int, b int);
        CREATE FUNCTION @.parsed(text) RETURNS @.shape LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN NULL; END';
        CREATE TABLE @.texts(v text CHECK ((@.parsed(v)).a > 0)); CREATE TABLE @.heir() INHERITS (@.texts)";
    a.run(1, &tables.replace('@', "le_checked"))?;
    let changes =
        ["ALTER TABLE @.shape ALTER b TYPE bigint", "ALTER TABLE @.shape ALTER a TYPE bigint"];
    lock_the_same(a, "le_checked", &changes)
}

fn a_policy_goes_with_the_last_of_its_roles(a: &Arena) -> Result<()> {
    let tables = "CREATE SCHEMA @; CREATE ROLE @_one; CREATE ROLE @_two; CREATE ROLE @_stays;
        CREATE TABLE @.loses(); CREATE POLICY theirs ON @.loses TO @_one, @_two USING (true);
        CREATE TABLE @.keeps(); CREATE POLICY theirs ON @.keeps TO @_one, @_stays USING (true)";
    a.run(1, &tables.replace('@', "le_shared"))?;
    lock_the_same(a, "le_shared", &["DROP OWNED BY @_one, @_two"])
}

fn all_in_a_tablespace_are_locked(a: &Arena) -> Result<()> {
    // Each node has its own.
    let on_all = |sql: &str| {
        (1..=3).try_for_each(|node| {
            let session = a.on(node)?;
            session.run("SET allow_in_place_tablespaces = on")?;
            let has =
                session.one("SELECT count(*) FROM pg_tablespace WHERE spcname = 'le_space'")?;
            if (has == "1") == sql.starts_with("DROP") {
                session.run(sql)?;
            }
            anyhow::Ok(())
        })
    };
    on_all("CREATE TABLESPACE le_space LOCATION ''")?;
    let tables = "CREATE SCHEMA @; CREATE ROLE @_role; CREATE ROLE @_stranger;
        CREATE TABLE @.moved(id int PRIMARY KEY USING INDEX TABLESPACE @) TABLESPACE @;
        CREATE TABLE @.his() TABLESPACE @; CREATE TABLE @.stays();
        ALTER TABLE @.his OWNER TO @_role; ALTER TABLE @.stays OWNER TO @_role";
    a.run(1, &tables.replace('@', "le_space"))?;
    let changes = [
        "ALTER TABLE ALL IN TABLESPACE @ SET TABLESPACE pg_default",
        "ALTER TABLE ALL IN TABLESPACE @ OWNED BY @_role SET TABLESPACE pg_default",
        "ALTER TABLE ALL IN TABLESPACE pg_default OWNED BY @_role SET TABLESPACE @",
    ];
    let locked = lock_the_same(a, "le_space", &changes).and_then(|()| {
        let (reader, all) =
            (writer(a, 2, "TABLE le_space.moved")?, changes[0].replace('@', "le_space"));
        fails(&a.on(1)?, &format!("{all} NOWAIT"), "55006")?;
        fails(
            &a.on(1)?,
            &format!("SET ROLE le_space_stranger; SET lock_timeout = '2s'; {all}"),
            "42501",
        )?;
        let (own, limit) = (writer(a, 2, "TABLE le_space.stays")?, "SET lock_timeout = '2s'");
        let his = changes[2].replace('@', "le_space");
        fails(&a.on(1)?, &format!("SET ROLE le_space_role; {limit}; {his}"), "42501")?;
        own.run("COMMIT")?;
        fails(&a.on(1)?, &format!("{limit}; {}", all.replace("pg_default", "pg_global")), "22023")?;
        reader.run("COMMIT")?;
        follows(a, &all.replacen("TABLE", "INDEX", 1), "INSERT INTO le_space.moved VALUES (1)")
    });
    a.run(1, "DROP SCHEMA le_space CASCADE")?;
    on_all("DROP TABLESPACE le_space")?;
    locked
}

/// Unlike ALTER INDEX, that locks it against everybody.
fn an_index_that_is_renamed_as_a_table_waits_for_writers(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE le_swapped(id int PRIMARY KEY); INSERT INTO le_swapped VALUES (1)")?;
    let update = "UPDATE le_swapped SET id = id + 1";
    follows(a, update, "ALTER TABLE le_swapped_pkey RENAME TO le_old_key")?;
    follows(a, update, "ALTER TABLE le_old_key RENAME id TO number")
}
