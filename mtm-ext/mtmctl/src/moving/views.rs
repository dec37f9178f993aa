//! Materialized views: no subscription brings their rows, so the new side computes them.

use super::names;
use super::sides::Sides;
use super::trust;
use crate::progress::Step;
use anyhow::{Context, Result, bail};

/// With whether they belong to a superuser, and have data.
const ALL: &str = "SELECT c.oid::regclass, (SELECT rolsuper FROM pg_roles WHERE oid = c.relowner), c.relispopulated \
     FROM pg_class AS c WHERE c.relkind = 'm' ORDER BY c.oid";

const WITHOUT_DATA: &str =
    "SELECT oid::regclass FROM pg_class WHERE relkind = 'm' AND NOT relispopulated";

/// Those that have data, and all that these read.
const NEEDED: &str = "WITH RECURSIVE needed(relation) AS (SELECT oid FROM pg_class WHERE relkind = 'm' AND relispopulated \
       UNION SELECT d.refobjid FROM needed JOIN pg_rewrite AS r ON r.ev_class = relation AND r.ev_type = '1' \
         JOIN pg_depend AS d ON (d.classid, d.objid, d.refclassid) = (r.tableoid, r.oid, 'pg_class'::regclass)) \
     SELECT relation::regclass FROM needed";

/// Policies and views may decide by `session_user` what the owner of `:view` gets.
const AS_OWNER: &str = "SELECT set_config('session_authorization', pg_get_userbyid(relowner), false) \
     FROM pg_class WHERE oid = :'view'::regclass; ";

/// Afterwards those have data on the new side that have some on the old one.
pub(super) fn fill(sides: &Sides) -> Result<()> {
    let all = sides.new.ask(ALL, &[])?;
    if all.is_empty() {
        return Ok(());
    }
    if !sides.trusted {
        trust::no_logins(&sides.new)?;
    }
    let (needed, empty) =
        (sides.old.ask(NEEDED, &[])?.concat(), sides.old.ask(WITHOUT_DATA, &[])?.concat());
    let mut to_empty = Vec::new();
    for row in &all {
        let [view, superuser, has_data] = &row[..] else { bail!("unexpected answer") };
        let stays_empty = empty.contains(view);
        if has_data == "f" {
            if stays_empty && !needed.contains(view) {
                continue;
            }
            refresh(sides, view, superuser == "f", "")?;
        }
        if stays_empty {
            to_empty.push((view, superuser == "f"));
        }
    }
    to_empty
        .into_iter()
        .try_for_each(|(view, is_ordinary)| refresh(sides, view, is_ordinary, " WITH NO DATA"))
}

fn refresh(sides: &Sides, view: &str, is_ordinary: bool, how: &str) -> Result<()> {
    let view = names::checked(view)?;
    let refresh = format!("REFRESH MATERIALIZED VIEW {view}{how}");
    // The server does it as the view's owner, whose functions may need the usual path.
    let (path, advice) = match (is_ordinary, sides.trusted) {
        (true, true) => ("RESET search_path; ", ""),
        (true, false) => (
            trust::PATH_OF_VIEW,
            " (other roles' schemas are on its path only with --trust-owners)",
        ),
        (false, _) => ("", ""),
    };
    // It has what its owner may see. A superuser's would run other roles' policies, through their views.
    let policies = if is_ordinary { "SET row_security = on; " } else { "" };
    let session = if is_ordinary && !sides.trusted { AS_OWNER } else { "" };
    let step = Step::begin(&refresh);
    sides
        .new
        .ask(&format!("{session}{policies}{path}{refresh}"), &[("view", view)])
        .with_context(|| format!("the new side failed in {refresh}{advice}"))?;
    step.end();
    Ok(())
}
