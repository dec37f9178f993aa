//! PostgreSQL writes an offset of 100 hours in a way that it reads as one hour.

use super::arena::Arena;
use super::checks;
use super::failing::all_are_online;
use super::no_more_rights::without_three;
use super::on_the_side::owner;
use crate::cluster::Kind;
use crate::server::DATABASE;
use anyhow::{Result, ensure};

checks!("time_zones":
    that_of_the_database_shifts_no_moment,
    no_time_gets_another_offset,
);

/// Its owner may set it, and needs no right on the table.
fn that_of_the_database_shifts_no_moment(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE DOMAIN tz_moment AS timestamptz; CREATE TABLE tz_moments(id int PRIMARY KEY, v tz_moment[])")?;
    a.run(1, &format!("ALTER DATABASE {DATABASE} SET TimeZone = 'UTC-100'"))?;
    without_three(a, "INSERT INTO tz_moments VALUES (1, '{epoch}')")?;
    all_are_online(a)?;
    a.run(1, &format!("ALTER DATABASE {DATABASE} RESET TimeZone"))?;
    // Its workers would keep the zone.
    without_three(a, "INSERT INTO tz_moments VALUES (2, '{epoch}')")?;
    all_are_online(a)?;
    a.expect("SELECT bool_and(v[1] = 'epoch') FROM tz_moments", "t")
}

fn no_time_gets_another_offset(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = owner(a, "tz_times")?;
    session.run(
        "CREATE DOMAIN z AS timetz; CREATE TYPE c AS (z z, many timetz[]); CREATE TABLE t(id int PRIMARY KEY, v z[], c c);
         INSERT INTO t VALUES (1, '{1:00+15:59, NULL, 2:00-3}', '(3:00+1,{4:00+2})'); SET TimeZone = 'UTC-100'",
    )?;
    for statement in [
        "UPDATE t SET v = ARRAY[current_time]",
        "UPDATE t SET c.many = ARRAY[current_time]",
        "ALTER TABLE t ADD more z[] DEFAULT ARRAY[current_time]",
    ] {
        let refused = session.refused(statement)?;
        ensure!(refused.to_string().contains("displacement"), "{statement}: {refused}");
    }
    a.expect(
        "SELECT v, c FROM tz_times.t",
        "{01:00:00+15:59,NULL,02:00:00-03},(03:00:00+01,{04:00:00+02})",
    )
}
