//! Measures how long the other nodes take to detect a dead node.

use std::time::Instant;

use landfall_kit::process::{Node, entry, eventually};

use crate::net::{CLIENTS, OWN};
use crate::stage::{NODES, Stage};
use crate::{LONG, median_and_max, rounds};

/// Crashes the nodes that do not hold the CAP, one after the other.
pub fn check_detection(stage: &Stage) {
    let (mut suspected, mut down) = (Vec::new(), Vec::new());
    for round in 0..rounds() {
        let owner = stage.whole();
        let followers: Vec<&Node> =
            NODES.iter().filter(|name| **name != owner.name()).map(|name| stage.r.node(name)).collect();
        let (dead, other) = (followers[round % 2], followers[(round + 1) % 2]);
        let since = Instant::now();
        [OWN, CLIENTS].iter().for_each(|wire| stage.net.unplug(dead.name(), wire));
        dead.kill_agent();
        eventually(LONG, "both other hosts to detect its loss", || {
            [owner, other].iter().all(|asked| state(asked, dead) != "up")
        });
        suspected.push(since.elapsed());
        eventually(LONG, "the leader to mark it as down", || state(owner, dead) == "down");
        down.push(since.elapsed());
        [OWN, CLIENTS].iter().for_each(|wire| stage.net.plug(dead.name(), wire));
    }
    stage.whole();
    let count = suspected.len();
    eprintln!("of {count} hosts that died both others missed each after {} (p50 / max),", median_and_max(suspected));
    eprintln!("and the leader marked it as down after {}", median_and_max(down));
}

/// What `asked` lists as the state of `node`.
fn state(asked: &Node, node: &Node) -> String {
    let entry = entry(&asked.cli(["node", "list"]), node.name());
    entry["state"].as_str().expect("a member has a state").to_owned()
}
