//! The new side takes the old one's place: specs/adr/0320.

use super::back;
use super::compare::{self, ARRIVES_WITHIN};
use super::gate;
use super::hold::Hold;
use super::indexes;
use super::large_objects::Copier;
use super::nodes;
use super::rows::{self, Follower};
use super::schema;
use super::sequences;
use super::sides::Sides;
use super::steps::Facts;
use super::views;
use crate::progress::Step;
use anyhow::{Context, Result, ensure};
use std::time::{Duration, Instant};

/// Who is farther behind than this at first does not make writers wait.
const NEAR: Duration = Duration::from_secs(1);
/// How long the new side has to come so near.
const CATCHES_UP_WITHIN: Duration = Duration::from_secs(600);

/// Until the very last step.
const GOES_ON: &str = "writers go on where they are";

/// Which way the database goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// To the new side.
    There,
    /// The same, and the old side follows.
    AndBack,
    /// From the new side to the old one, which has followed it.
    Back,
}

/// Compares everything, then closes the old side. Until that the old side goes on whatever happens.
pub(super) fn run(sides: &Sides, facts: Facts, way: Way) -> Result<()> {
    nodes::all_others(&sides.old).context(GOES_ON)?;
    gate::put_up(&sides.old).context(GOES_ON)?;
    if way != Way::Back {
        indexes::bring(sides)?;
        compare_all(sides)?;
    }
    if way == Way::AndBack {
        back::prepare(sides)?;
    } else if facts.returns {
        back::give_up(sides)?;
    }
    close(sides, way)
}

fn compare_all(sides: &Sides) -> Result<()> {
    let mut follower = Follower::open(sides)?;
    catch_up(&mut follower)?;
    views::fill(sides)?;
    compare::run(sides, &mut follower)
}

fn close(sides: &Sides, way: Way) -> Result<()> {
    let mut follower = Follower::open(sides)?;
    let mut objects = Copier::begin(sides).context(GOES_ON)?;
    let unused = sequences::set_unused(sides, &mut follower.new).context(GOES_ON)?;
    catch_up(&mut follower)?;
    objects.bring_changes().context(GOES_ON)?;

    let mut hold = Hold::begin(&sides.old)?;
    let arrived = follower.catch_up(ARRIVES_WITHIN)?;
    ensure!(arrived.is_some(), "the other side is too far behind; {GOES_ON}. Run this again");
    // The servers end the hold if all this takes too long.
    objects.bring_changes().context(GOES_ON)?;
    let unread = format!(
        "SELECT count(*) FROM pg_largeobject_metadata AS m WHERE NOT {}",
        super::large_objects::READABLE
    );
    ensure!(
        sides.leaves_behind
            || hold.session.ask(&unread).context(GOES_ON)?.iter().flatten().eq(["0"]),
        "the role of --from may not read some large objects; {GOES_ON}. Grant that, or say --leave-behind"
    );
    // Whoever changes the schema from here on waits, or changes what nobody will use.
    schema::compare(sides, &[]).context(GOES_ON)?;
    let count = format!("SELECT pg_catalog.count(*) FROM {}", rows::unpublished());
    let new_tables = hold.session.ask(&count).context(GOES_ON)?;
    ensure!(
        new_tables.iter().flatten().eq(["0"]),
        "a table was created meanwhile; {GOES_ON}. Run this again"
    );
    sequences::set_used(&mut hold, &mut follower.new, &unused).context(GOES_ON)?;
    if way == Way::AndBack {
        back::begin_here(&mut hold, &mut follower.new).context(GOES_ON)?;
    }
    let stood = hold.close()?;
    let (one, other) = if way == Way::Back { ("old", "new") } else { ("new", "old") };
    println!(
        "the {one} side has everything, and the {other} one refuses writes; writers waited for {:.1} s",
        stood.as_secs_f64()
    );
    Ok(())
}

/// Comes so near that writers need not wait for long.
fn catch_up(follower: &mut Follower) -> Result<()> {
    let step = Step::begin("catching up");
    let begun = Instant::now();
    loop {
        let behind = follower.catch_up(CATCHES_UP_WITHIN.saturating_sub(begun.elapsed()))?;
        let behind = behind.context("the new side does not catch up with the old one's writers")?;
        if behind < NEAR {
            step.end();
            return Ok(());
        }
        step.say(&format!("{:.0} s behind", behind.as_secs_f64()));
    }
}
