//! `mtmctl move`: a database goes from one server or cluster to another while it is used.
//!
//! What both sides have says how far that is, so the command may be interrupted at any moment and run
//! again: specs/adr/0320.

mod back;
mod check;
mod compare;
mod dump;
mod gate;
mod hold;
mod identity;
mod indexes;
mod large_objects;
mod names;
mod nodes;
mod roles;
mod rows;
mod schema;
mod sequences;
mod sides;
mod steps;
mod switch;
mod trust;
mod views;

use crate::server;
use anyhow::{Context, Result, bail};
use sides::Sides;
use std::path::PathBuf;
use std::time::Duration;
use steps::{End, Facts, Step, Wish};
use switch::Way;

/// Who is farther behind is told so.
const BEHIND: Duration = Duration::from_secs(10);

/// Options of `mtmctl move`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// How to connect to the database that moves: to one node, if it is a cluster. The server of --to connects in the same way
    #[arg(long, value_name = "CONNINFO")]
    from: String,
    /// How to connect to the empty database that takes its place: to one node, if it is a cluster
    #[arg(long, value_name = "CONNINFO")]
    to: String,
    /// Say what is in the way and what will not come along, and change nothing
    #[arg(long, conflicts_with_all = ["switch", "cancel"])]
    check: bool,
    /// Compare both sides, then let the new one take the old one's place
    #[arg(long, conflicts_with = "cancel")]
    switch: bool,
    /// With --switch: let the old side follow the new one until --finish
    #[arg(long, requires = "switch")]
    way_back: bool,
    /// Let the old side take its place again, with what was written on the new one
    #[arg(long, conflicts_with_all = ["check", "switch", "cancel", "finish"])]
    back: bool,
    /// Give the way back up
    #[arg(long, conflicts_with_all = ["check", "switch", "cancel"])]
    finish: bool,
    /// Give the move up; the old side is left as it was
    #[arg(long)]
    cancel: bool,
    /// Begin although something stays on the old side, as --check says
    #[arg(long)]
    leave_behind: bool,
    /// Go on although what ordinary roles have written will run as a superuser, as --check says
    #[arg(long)]
    trust_owners: bool,
    /// Where PostgreSQL's programs are [default: in PATH, or where Debian has them]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
}

/// Goes on from wherever the move is, as far as the user wants.
pub(crate) fn run(options: &Options) -> Result<()> {
    let programs = server::programs(options.programs.as_deref())?;
    let mut sides = Sides::open(&programs, &options.from, &options.to, options.trust_owners)?;
    sides.leaves_behind = options.leave_behind;
    let wish = match (options.switch, options.cancel) {
        (_, true) => Wish::Cancel,
        (true, false) => Wish::Switch,
        (false, false) => Wish::Follow,
    };
    let _alone = sides.alone()?;
    let facts = sides.look(wish)?;
    identity::require_same(&sides, facts, wish)?;
    if options.back || options.finish {
        return back::run(&sides, if options.back { Wish::Switch } else { Wish::Cancel });
    }
    if facts.published && !facts.kept {
        nodes::no_other_keeps(&sides)?;
    }
    if facts.closed && rows::refuses(&sides.new)? {
        bail!("both sides refuse writes: the way back was interrupted. Say --back once more");
    }
    let (begins, copies) = (facts == Facts::default(), wish != Wish::Cancel && !facts.closed);
    if options.check && !begins {
        println!("the move has begun already; this is how far it is:");
        return tell(&sides, facts);
    }
    if begins && copies {
        check::run(&sides)?;
    } else if copies && facts.published && !facts.loaded {
        bail!("this move has begun with another --to; name that one, or give up with --cancel");
    }
    if options.check {
        return Ok(());
    }
    if copies && !sides.trusted {
        trust::no_code(&sides.new, "new")?;
        trust::no_code(&sides.old, "old")?;
    }
    if facts.loaded && copies {
        schema::compare(&sides, &indexes::may_come_later(&sides.old)?)?;
    }
    if facts.subscribed && facts.kept && copies {
        rows::add(&sides)?;
    }
    let way = if options.way_back { Way::AndBack } else { Way::There };
    let end = go(&sides, wish, way)?;
    if end == End::Follows {
        indexes::bring(&sides)?;
        large_objects::Copier::begin(&sides)?;
    }
    say(&sides, end, wish)?;
    if end == End::Moved && sides.look(wish)?.follows {
        println!("the old side follows: --back lets it take its place again, --finish ends that");
    }
    Ok(())
}

/// Takes one step after the other.
fn go(sides: &Sides, wish: Wish, way: Way) -> Result<End> {
    loop {
        let facts = sides.look(wish)?;
        match steps::next(facts, wish) {
            Ok(step) => take(sides, facts, step, way)?,
            Err(end) => return Ok(end),
        }
    }
}

fn take(sides: &Sides, facts: Facts, step: Step, way: Way) -> Result<()> {
    match step {
        Step::Load => schema::load(sides),
        Step::Publish => rows::publish(sides),
        Step::LetGo => rows::let_go(sides),
        Step::Subscribe => rows::subscribe(sides),
        Step::AwaitRows => rows::await_copy(sides),
        Step::Close => switch::run(sides, facts, way),
        Step::Unsubscribe => rows::unsubscribe(sides),
        Step::Unpublish => rows::unpublish(sides, facts),
        Step::Forget => rows::forget(sides, facts.closed),
        Step::Return => {
            let follows = sides.old.ask("ALTER SUBSCRIPTION mtm_move ENABLE", &[]);
            follows.map(drop).context("the old side does not follow yet; run this again")
        }
        Step::GiveUpReturn => back::give_up(sides),
    }
}

/// How far a move is that nobody goes on with now.
fn tell(sides: &Sides, facts: Facts) -> Result<()> {
    match steps::next(facts, Wish::Follow) {
        Err(end) => say(sides, end, Wish::Follow),
        Ok(Step::AwaitRows) => {
            println!("rows are being copied; run the command without --check to see how far it is");
            Ok(())
        }
        Ok(_) => {
            println!("it was interrupted; run the command without --check to go on");
            Ok(())
        }
    }
}

fn say(sides: &Sides, end: End, wish: Wish) -> Result<()> {
    match end {
        End::Follows => {
            match rows::Follower::open(sides)?.catch_up(BEHIND)? {
                Some(behind) => println!(
                    "the new side has all rows and follows, {:.1} s behind; --switch lets it take the old one's place",
                    behind.as_secs_f64()
                ),
                None => println!(
                    "the new side has all rows and follows, more than {} s behind",
                    BEHIND.as_secs()
                ),
            }
            Ok(())
        }
        End::Moved if wish == Wish::Cancel => bail!(
            "the new side has taken the old one's place, and may have been written to. If there is a way back, take it \
             with --back. Without what was written there the old side can be used again after DROP SCHEMA mtm_move \
             CASCADE on it"
        ),
        End::Moved => {
            println!("the database has moved; lead its clients to the new side");
            Ok(())
        }
        End::Lost => bail!(
            "the old side does not keep its changes for the new one any more: its replication slot {} is gone, or \
             was beyond max_slot_wal_keep_size. Give up with --cancel, and begin anew with an empty database",
            sides.slot
        ),
        End::Swapped => bail!("--from follows --to: are the two sides swapped?"),
        End::Nothing => {
            println!(
                "nothing of the move is left on the old side; what was copied stays on the new one"
            );
            for slot in rows::slots_of_copies(&sides.old)? {
                eprintln!(
                    "mtmctl: warning: the old side still keeps its log for the copy of a table. Unless another subscriber \
                     is copying there, run SELECT pg_drop_replication_slot('{slot}')"
                );
            }
            Ok(())
        }
    }
}
