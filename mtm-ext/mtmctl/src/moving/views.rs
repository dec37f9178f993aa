//! Materialized views: no subscription brings their rows, so the new side computes them.

use super::names;
use super::sides::Sides;
use super::trust;
use crate::progress::Step;
use anyhow::{Context, Result, bail};

/// The fields of [`View`], and whether it has data.
const ALL: &str = "SELECT c.oid::regclass, c.relname, (SELECT NOT rolsuper FROM pg_roles WHERE oid = c.relowner), \
     c.relowner, c.relispopulated FROM pg_class AS c WHERE c.relkind = 'm' ORDER BY c.oid";

const WITHOUT_DATA: &str =
    "SELECT oid::regclass FROM pg_class WHERE relkind = 'm' AND NOT relispopulated";

const NO_DATA: &str = " WITH NO DATA";

/// Policies and views may decide by `session_user` what the owner of `:view` gets.
const AS_OWNER: &str = "SELECT set_config('session_authorization', pg_get_userbyid(relowner), false) \
     FROM pg_class WHERE oid = :'view'::regclass; ";

#[derive(Clone, Copy)]
struct View<'a> {
    name: &'a str,
    /// As the server's messages have it.
    bare_name: &'a str,
    is_ordinary: bool,
    owner: &'a str,
    /// It has no data on the old side.
    stays_empty: bool,
}

impl View<'_> {
    /// Each language has its own quotes.
    fn is_named_in(self, message: &str) -> bool {
        let is_letter = |sign: char| sign.is_alphanumeric() || sign == '_';
        message.match_indices(self.bare_name).any(|(at, name)| {
            !message[..at].ends_with(is_letter)
                && !message[at + name.len()..].starts_with(is_letter)
        })
    }
}

/// Afterwards those have data on the new side that have some on the old one.
pub(super) fn fill(sides: &Sides) -> Result<()> {
    let all = sides.new.ask(ALL, &[])?;
    if all.is_empty() {
        return Ok(());
    }
    if !sides.trusted {
        trust::no_logins(&sides.new)?;
    }
    let empty = sides.old.ask(WITHOUT_DATA, &[])?.concat();
    let mut unfilled = Vec::new();
    for row in &all {
        let [name, bare_name, ordinary, owner, has_data] = &row[..] else {
            bail!("unexpected answer")
        };
        let (is_ordinary, stays_empty) = (ordinary == "t", empty.contains(name));
        let view = View { name, bare_name, is_ordinary, owner, stays_empty };
        // An earlier try of the switch has filled it, perhaps days ago.
        if has_data == "t" {
            refresh(sides, view, NO_DATA)?;
        }
        unfilled.push(view);
    }
    while let Some(at) = unfilled.iter().position(|view| !view.stays_empty) {
        let (view, mut lent, mut failed) = (unfilled.remove(at), Vec::new(), Vec::new());
        let filled = fill_with_sources(sides, view, &mut unfilled, &mut lent, &mut failed);
        lent.iter().try_for_each(|source| refresh(sides, *source, NO_DATA))?;
        unfilled.extend(lent.into_iter().chain(failed));
        filled?;
    }
    Ok(())
}

/// No catalog says what functions read, but the error names the view that has no data yet. One that is to stay empty is
/// only `lent`: its owner may not have published it, so no other role's view is filled meanwhile.
fn fill_with_sources<'a>(
    sides: &Sides,
    view: View<'a>,
    unfilled: &mut Vec<View<'a>>,
    lent: &mut Vec<View<'a>>,
    failed: &mut Vec<View<'a>>,
) -> Result<()> {
    let may_read = |reader: View<'_>, source: &View<'_>| {
        !source.stays_empty || sides.trusted || source.owner == reader.owner
    };
    loop {
        while let Some(at) = lent.iter().position(|source| !may_read(view, source)) {
            refresh(sides, lent[at], NO_DATA)?;
            unfilled.push(lent.remove(at));
        }
        let Err(error) = refresh(sides, view, "") else { return Ok(()) };
        let message = error.root_cause().to_string();
        let is_source = |one: &View<'_>| one.is_named_in(&message) && may_read(view, one);
        let Some(at) = unfilled.iter().position(is_source) else { return Err(error) };
        let source = unfilled.remove(at);
        match fill_with_sources(sides, source, unfilled, lent, failed) {
            Ok(()) => lent.extend(source.stays_empty.then_some(source)),
            // It may be a namesake in another schema, whose turn comes later.
            Err(cause) => {
                eprintln!("mtmctl: {cause:#}");
                failed.push(source);
            }
        }
    }
}

fn refresh(sides: &Sides, View { name, is_ordinary, .. }: View<'_>, how: &str) -> Result<()> {
    let view = names::checked(name)?;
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
