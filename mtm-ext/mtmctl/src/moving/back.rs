//! The way back: after the switch the old side follows the new one. That is a move in the other direction
//! whose rows are there already.

use super::hold::Hold;
use super::nodes;
use super::rows;
use super::schema;
use super::sides::Sides;
use super::steps::{End, Wish};
use super::switch::Way;
use crate::progress::Step;
use crate::sql::Session;
use anyhow::{Context, Result, ensure};

/// Makes everything for the way back while the old side still works. Nothing flows yet.
pub(super) fn prepare(sides: &Sides) -> Result<()> {
    give_up(sides)?;
    let step = Step::begin("preparing the way back");
    let back = sides.reversed()?;
    rows::publish(&back)?;
    rows::subscribe_later(&back)
        .context("there can be no way back; --switch alone does without")?;
    step.end();
    Ok(())
}

/// Takes away what [`prepare`] has made, or a part of it. The subscription shows that there is something, so
/// it goes after the slot.
pub(super) fn give_up(sides: &Sides) -> Result<()> {
    let back = sides.reversed()?;
    let facts = back.look(Wish::Follow)?;
    if facts.kept {
        rows::let_go(&back)?;
    }
    if facts.subscribed {
        rows::unsubscribe(&back)?;
    }
    if facts.published {
        rows::unpublish(&back, facts)?;
    }
    Ok(())
}

/// What the new side writes from here on goes the way back; what came from the old side does not. The old
/// side knows that for good when the transaction commits that closes it.
pub(super) fn begin_here(hold: &mut Hold, new: &mut Session) -> Result<()> {
    let end = new.ask("SELECT pg_catalog.pg_current_wal_insert_lsn()")?;
    let end = end.into_iter().flatten().next().context("unexpected answer")?;
    let advance = format!(
        "SELECT pg_catalog.pg_replication_origin_advance('pg_' || s.oid, '{end}') \
         FROM pg_catalog.pg_subscription AS s JOIN pg_catalog.pg_database AS d ON d.oid = s.subdbid \
         WHERE s.subname = 'mtm_move' AND d.datname = pg_catalog.current_database()"
    );
    let advanced = hold.session.ask(&advance)?;
    ensure!(advanced.len() == 1, "the old side has no subscription for the way back");
    Ok(())
}

/// Takes the way back, or closes it ([`Wish::Cancel`]).
pub(super) fn run(there: &Sides, wish: Wish) -> Result<()> {
    ensure!(
        there.look(Wish::Follow)?.closed,
        "the old side still works; only after --switch there is a way back"
    );
    let back = there.reversed()?;
    let mut facts = back.look(Wish::Follow)?;
    if facts.published && !facts.kept {
        nodes::no_other_keeps(&back)?;
    }
    if !facts.closed {
        // A switch that was interrupted ends first.
        super::go(there, Wish::Follow, Way::There)?;
        facts = back.look(Wish::Follow)?;
    }
    if wish == Wish::Switch && !facts.closed {
        ensure!(
            facts.subscribed,
            "there is no way back: --switch was run without --way-back, or --finish has closed it"
        );
        if !back.trusted {
            super::trust::no_code(&there.old, "old")?;
        }
        schema::compare(&back, &[])?;
        rows::add(&back)?;
    }
    match super::go(&back, wish, Way::Back)? {
        End::Moved => println!("the old side takes writes again; lead its clients there"),
        End::Nothing => {
            println!("the move is finished; the old side refuses writes, and does not follow");
        }
        end => return super::say(&back, end, wish),
    }
    Ok(())
}
