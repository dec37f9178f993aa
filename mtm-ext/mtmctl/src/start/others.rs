//! What nodes say when they are asked who has a cluster.

use super::place::Place;
use super::rule::{Answer, Answers, Known};
use crate::sql::{self, Node};
use anyhow::Result;
use std::path::Path;

/// The settings by which an empty server says that it is one: its own name, and those that it was told.
pub(crate) const NAME: &str = "mtmctl.node";
pub(crate) const NAMES: &str = "mtmctl.nodes";

/// Which server a session is on, and since when that runs.
pub(crate) const SERVER: &str = "SELECT pg_catalog.concat_ws(' ', system_identifier, \
     pg_catalog.date_part('epoch', pg_catalog.pg_postmaster_start_time())) FROM pg_catalog.pg_control_system()";
/// The settings, and whether there may be a cluster.
const WHO: &str = "pg_catalog.current_setting('mtmctl.node', true), pg_catalog.current_setting('mtmctl.nodes', true), \
     EXISTS (SELECT FROM pg_catalog.pg_extension WHERE extname = 'multimaster')";

/// Asks all of them at the same time. `itself` is this node's [`SERVER`], if it has one that can be asked.
pub(crate) fn ask(place: &Place, programs: &Path, itself: Option<&str>) -> Answers {
    let own = itself.map(|_| &place.names.own);
    std::thread::scope(|scope| {
        let names = place.names.others().chain(own);
        let asked: Vec<_> =
            names.map(|name| (name, scope.spawn(move || answer(place, programs, name)))).collect();
        let answers = asked.into_iter().map(|(name, thread)| {
            let silent = |why: String| Answer::Silent(why.replace('\n', " "));
            let answer = match thread.join() {
                Ok(Ok(Answer::Empty { server, .. })) if Some(server.as_str()) == itself => {
                    Answer::Itself
                }
                Ok(answer) => answer.unwrap_or_else(|error| silent(format!("{error:#}"))),
                Err(_) => silent("it could not be asked".to_owned()),
            };
            (name.clone(), answer)
        });
        answers.collect()
    })
}

fn answer(place: &Place, programs: &Path, name: &str) -> Result<Answer> {
    let node = Node::new(programs, &format!("{} connect_timeout=3", place.conninfo(name)));
    // In one query: the next connection may lead elsewhere.
    let row = node.ask(&format!("SELECT ({SERVER}), {WHO}"), &[])?;
    let row = row.into_iter().next().unwrap_or_default();
    let field = |i: usize| row.get(i).map_or("", String::as_str);
    // Also while it makes the cluster: nobody can join before it has started anew.
    if !field(2).is_empty() {
        let [server, name, nodes] = [0, 1, 2].map(|i| field(i).to_owned());
        return Ok(Answer::Empty { server, name, nodes });
    }
    let member =
        if field(3) == "t" { member(&node.with_extension(), &place.names.own)? } else { None };
    Ok(member.unwrap_or(Answer::Other))
}

/// What a node of a cluster says of itself and of the one that asks; `None` if it is no node.
fn member(node: &Node, own: &str) -> Result<Option<Answer>> {
    let state = node.ask("SELECT my_node_id, status, reason FROM mtm.status()", &[])?;
    let state = state.into_iter().next().unwrap_or_default();
    let field = |i: usize| state.get(i).map_or("", String::as_str);
    if field(0).is_empty() {
        return Ok(None);
    }
    let all = node.ask("SELECT id, enabled, conninfo FROM mtm.nodes()", &[])?;
    let knows = all.iter().find_map(|row| {
        let [id, online, conninfo] = row.as_slice() else { return None };
        (sql::host(conninfo).as_deref() == Some(own))
            .then(|| Known { id: id.clone(), online: online == "t" })
    });
    let (online, state) = (field(1) == "online", format!("{}: {}", field(1), field(2)));
    Ok(Some(Answer::Member { online, state, knows }))
}
