//! Who hears whom: the nodes in a circle, with a line between two that hear each other.

use crate::seen::Seen;
use std::f64::consts::TAU;

const RADIUS: f64 = 70.0;

/// The nodes by their numbers, and whether each is online.
fn nodes(seen: &Seen) -> Vec<(&str, bool)> {
    let rows = seen.metrics.iter().filter(|row| row[0] == "mtm_node_online");
    rows.filter_map(|row| {
        let node = row[1].strip_circumfix("node=\"", '"')?;
        Some((node, row[2] == "1"))
    })
    .collect()
}

pub(super) fn html(seen: &Seen) -> String {
    let nodes = nodes(seen);
    if nodes.len() < 2 {
        return String::new();
    }
    let hears = |one: &str, other: &str| {
        seen.metric("mtm_hears", &format!("node=\"{one}\",other=\"{other}\"")) == Some(1.0)
    };
    let place = |i: usize| {
        let turn = TAU * i as f64 / nodes.len() as f64;
        (100.0 + RADIUS * turn.sin(), 100.0 - RADIUS * turn.cos())
    };
    // As large as the circle that the nodes are in, but for what would stay empty below.
    let bottom = (0..nodes.len()).map(|i| place(i).1).fold(0.0, f64::max);
    let (mut lines, mut circles, mut apart) = (String::new(), String::new(), Vec::new());
    for (i, (node, online)) in nodes.iter().enumerate() {
        let (x, y) = place(i);
        for (j, (other, _)) in nodes.iter().enumerate().skip(i + 1) {
            let linked = hears(node, other) && hears(other, node);
            if !linked {
                apart.push((*node, *other));
            }
            let ((to_x, to_y), kind) = (place(j), if linked { "linked" } else { "apart" });
            lines += &format!(
                "<line class=\"{kind}\" x1=\"{x:.0}\" y1=\"{y:.0}\" x2=\"{to_x:.0}\" y2=\"{to_y:.0}\"/>"
            );
        }
        let kind = if *online { "online" } else { "out" };
        circles += &format!(
            "<g class=\"{kind}\"><circle cx=\"{x:.0}\" cy=\"{y:.0}\" r=\"18\"/>\
             <text x=\"{x:.0}\" y=\"{y:.0}\">{node}</text></g>"
        );
    }
    let all: Vec<_> = nodes.iter().map(|(node, _)| *node).collect();
    format!(
        "<figure class=\"hears\"><svg viewBox=\"0 10 200 {:.0}\" aria-hidden=\"true\">{lines}{circles}</svg>\n\
         <figcaption>{}</figcaption></figure>\n",
        bottom + 10.0,
        words(&all, &apart)
    )
}

/// The same in words: for who cannot see it, and for who wants to be sure.
fn words(nodes: &[&str], apart: &[(&str, &str)]) -> String {
    let is_apart = |node: &str, (one, other): &(&str, &str)| node == *one || node == *other;
    let count = |node: &str| apart.iter().filter(|pair| is_apart(node, pair)).count();
    let alone: Vec<_> = nodes.iter().filter(|node| count(node) == nodes.len() - 1).collect();
    let silent = alone.iter().map(|node| format!("Nobody hears node {node}."));
    let others = apart.iter().filter(|pair| !alone.iter().any(|node| is_apart(node, pair)));
    let others =
        others.map(|(one, other)| format!("Nodes {one} and {other} do not hear each other."));
    let all: Vec<_> = silent.chain(others).collect();
    if all.is_empty() { "All nodes hear each other.".to_owned() } else { all.join(" ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_said_who_is_not_heard() {
        let nodes = ["1", "2", "3"];
        assert_eq!(words(&nodes, &[]), "All nodes hear each other.");
        assert_eq!(words(&nodes, &[("1", "3"), ("2", "3")]), "Nobody hears node 3.");
        assert_eq!(words(&nodes, &[("1", "2")]), "Nodes 1 and 2 do not hear each other.");
    }
}
