//! Materialized views: no subscription brings their rows, so the new side computes them.

use super::names;
use super::sides::Sides;
use super::trust;
use crate::progress::Step;
use anyhow::{Context, Result, bail};

/// The fields of [`View`], and whether it has data.
const ALL: &str = "SELECT c.oid::regclass, c.relname, (SELECT NOT rolsuper FROM pg_roles WHERE oid = c.relowner), \
     c.relispopulated FROM pg_class AS c WHERE c.relkind = 'm' ORDER BY c.oid";

const WITHOUT_DATA: &str =
    "SELECT oid::regclass FROM pg_class WHERE relkind = 'm' AND NOT relispopulated";

/// Policies and views may decide by `session_user` what the owner of `:view` gets.
const AS_OWNER: &str = "SELECT set_config('session_authorization', pg_get_userbyid(relowner), false) \
     FROM pg_class WHERE oid = :'view'::regclass; ";

#[derive(Clone, Copy, PartialEq)]
struct View<'a> {
    name: &'a str,
    /// As the server's messages have it.
    bare_name: &'a str,
    is_ordinary: bool,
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
    let (mut views, mut unfilled) = (Vec::new(), Vec::new());
    for row in &all {
        let [name, bare_name, ordinary, has_data] = &row[..] else { bail!("unexpected answer") };
        let view = View { name, bare_name, is_ordinary: ordinary == "t" };
        views.push(view);
        unfilled.extend((has_data == "f").then_some(view));
    }
    let stays_empty = |view: &View<'_>| empty.iter().any(|name| name == view.name);
    while let Some(view) = unfilled.iter().copied().find(|view| !stays_empty(view)) {
        fill_with_sources(sides, view, &mut unfilled, &mut Vec::new())?;
    }
    views.retain(|view| stays_empty(view) && !unfilled.contains(view));
    views.into_iter().try_for_each(|view| refresh(sides, view, " WITH NO DATA"))
}

/// No catalog says what functions read, but the error names the view that has no data yet. Each is `tried` once.
fn fill_with_sources<'a>(
    sides: &Sides,
    view: View<'a>,
    unfilled: &mut Vec<View<'a>>,
    tried: &mut Vec<View<'a>>,
) -> Result<()> {
    tried.push(view);
    while let Err(mut error) = refresh(sides, view, "") {
        let message = error.root_cause().to_string();
        // Several schemas may have one of that name.
        loop {
            let is_source = |one: &&View<'_>| !tried.contains(one) && one.is_named_in(&message);
            let Some(source) = unfilled.iter().find(is_source).copied() else { return Err(error) };
            match fill_with_sources(sides, source, unfilled, tried) {
                Ok(()) => break,
                Err(cause) => error = cause.context(format!("{error:#}")),
            }
        }
    }
    unfilled.retain(|one| *one != view);
    Ok(())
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
