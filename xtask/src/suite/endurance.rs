//! What a cluster goes through in years, in minutes: nodes are replaced and come back again and again
//! while clients write.

use super::arena::Arena;
use super::checks;
use super::failing::said_since;
use super::failover::{GO_ON_WITHIN, all_is_well, all_online};
use super::joining::{admin, equal, free_port, own_cluster, seconds};
use super::load::{Plan, under_load};
use super::mtmctl::{done, join};
use crate::artefacts::stage_mtmctl;
use crate::server::Server;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::{Duration, Instant};

checks!("endurance": forty_replacements, fifty_returns);

/// Between two transactions of a client: a new node has to be faster than the load.
const PAUSE: Duration = Duration::from_millis(20);

/// The oldest node goes, forty times: that is more than twice through all numbers. Mostly its disk is lost;
/// each fourth one works until its successor has joined.
fn forty_replacements(a: &Arena) -> Result<()> {
    let mut own = own_cluster(a, "forty")?;
    let tool = stage_mtmctl(a.profile, &own.cluster.dir.join("tree"))?;
    let mut spare = Server::new(0, &own.cluster.dir.join("spare"), free_port(&own)?);
    spare.make_home()?;
    let (mut numbers, mut longest, mut rows) = (Vec::new(), Duration::ZERO, 0);
    for round in 1..=40 {
        let table = format!("j_round_{round}");
        let [old, from, other] = [0, 1, 2].map(|at| own.cluster.nodes[at].clone());
        own.run(old.id, &format!("CREATE TABLE {table}(id int PRIMARY KEY)"))?;
        let (all, stay) = (own.ids(), [from.id, other.id]);
        let before = "INSERT INTO j_serial(client) VALUES ($)";
        let plan = Plan { before, pause: PAUSE, ..Plan::new(&table, &all) };
        let (report, (new, began, ended)) = under_load(&own, &plan, |load| {
            load.goes_on(&all, 10, GO_ON_WITHIN)?;
            let began = Instant::now();
            let mut new = if round % 4 == 0 {
                let new = std::mem::replace(&mut spare, old.clone());
                let mut joins = join(&tool, &from, &new)?;
                joins.args(["--no-compare", "--conninfo", &new.conninfo()]);
                done(joins)?;
                until("the old node is dropped", GO_ON_WITHIN, || {
                    let drops = format!("SELECT mtm.drop_node({})", old.id);
                    Ok(Some(admin(&own, from.id)?.run(&drops)?))
                })?;
                lose(&old)?;
                new
            } else {
                lose(&old)?;
                let mut replaces = join(&tool, &from, &old)?;
                replaces.args(["--no-compare", "--replace", &old.id.to_string()]);
                done(replaces)?;
                old.clone()
            };
            new.id = new.connect()?.one("SELECT my_node_id FROM mtm.status()")?.parse()?;
            load.goes_on(&stay, 10, GO_ON_WITHIN)?;
            Ok((new, began, Instant::now()))
        })
        .with_context(|| format!("replacement {round}, of node {}", old.id))?;
        numbers.push(new.id.to_string());
        own.cluster.nodes = vec![from, other, new];
        all_is_well(&own, &table)?;
        report.witness.check(&own, &table)?;
        ensure!(report.witness.refused_with("23505") == 0, "a value of a sequence came twice");
        longest = longest.max(report.outage(&stay, began, ended));
        rows += report.witness.acknowledged();
    }
    super::note(format_args!("the new nodes' numbers: {}", numbers.join(" ")));
    let longest = seconds(longest);
    super::note(format_args!("{rows} rows; the longest time without a write: {longest}"));
    equal(&own)?;
    own.cluster.destroy()
}

fn lose(node: &Server) -> Result<()> {
    node.kill()?;
    Ok(std::fs::remove_dir_all(&node.data)?)
}

/// Node 1 is killed and comes back, fifty times: it has the lowest number, which wins among equals.
fn fifty_returns(a: &Arena) -> Result<()> {
    let own = own_cluster(a, "fifty")?;
    let one = own.cluster.node(1)?;
    let plan = Plan { pause: PAUSE, ..Plan::new("j_rows", &[1, 2, 3]) };
    let (report, ()) = under_load(&own, &plan, |load| {
        for round in 1..=50 {
            load.goes_on(&[1, 2, 3], 10, GO_ON_WITHIN)?;
            one.kill()?;
            load.goes_on(&[2, 3], 20, GO_ON_WITHIN)?;
            one.start()?;
            all_online(&own)?;
            for id in [2, 3] {
                let other = 5 - id;
                let left = said_since(own.cluster.node(id)?, 0, &format!("node {other} left"))?;
                ensure!(left == 0, "return {round} has put out node {other}");
            }
        }
        Ok(())
    })?;
    let left = said_since(own.cluster.node(2)?, 0, "node 1 left")?;
    ensure!(left >= 50, "node 1 was left out only {left} times");
    equal(&own)?;
    report.witness.check(&own, "j_rows")?;
    own.cluster.destroy()
}
