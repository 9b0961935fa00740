//! Shared setup: a replica with two copies, and helpers that inspect it.

use landfall_kit::process::{Cluster, Node, eventually, pair};
use serde_json::Value;

use crate::stage::{LONG, WORK, enable, primaries, put, text, wait_for_new_points, workload};

/// Pairs, switches replication on, replicates the workload and waits until `copies` nodes have it.
pub fn replicated(r: &Cluster, copies: usize) -> Cluster {
    let p = primaries(&["p1"]).start();
    replicate(&p, r, copies);
    p
}

/// As [`replicated`], with an existing primary site.
pub fn replicate(p: &Cluster, r: &Cluster, copies: usize) {
    pair(p, r);
    r.first().cli(["settings", "set", "replication_enabled=true", "node_down_after=2s"]);
    put(&workload(WORK), p.first());
    enable(p.first(), WORK);
    in_sync(r.first(), copies);
    wait_for_new_points(r.first(), WORK);
}

/// The nodes that `node`'s cluster says have every acknowledged byte.
pub fn members(node: &Node) -> Result<Vec<String>, String> {
    let shown = node.try_cli(["vm", "show", WORK]).map_err(|failure| failure.to_string())?;
    let members = shown["in_sync"].as_array().into_iter().flatten().filter_map(Value::as_str);
    Ok(members.map(str::to_owned).collect())
}

/// Waits until `copies` nodes have every acknowledged byte, and returns their names.
pub fn in_sync(node: &Node, copies: usize) -> Vec<String> {
    eventually(LONG, &format!("{copies} hosts in sync"), || match members(node) {
        Ok(members) if members.len() == copies => Ok(members),
        other => Err(format!("{other:?}")),
    })
}

/// Waits until exactly these nodes have every acknowledged byte.
pub fn in_sync_at(node: &Node, wanted: &[&str]) {
    eventually(LONG, &format!("{wanted:?} in sync"), || match members(node) {
        Ok(members) if members == wanted => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

/// Waits until `name` is the replica host.
#[track_caller]
pub fn held_by(node: &Node, name: &str) -> Value {
    node.wait_for(LONG, &format!("{name} to hold the replica"), ["vm", "locate", WORK], |at| at["node"] == name)
}

/// Returns the data host that is not `host`.
pub fn other<'a>(r: &'a Cluster, host: &str) -> &'a Node {
    r.data_nodes().find(|node| node.name() != host).unwrap()
}

/// Returns the reason codes for the replica's health, according to `node`.
pub fn reasons(node: &Node) -> Vec<String> {
    let shown = node.cli(["vm", "show", WORK]);
    shown["health_details"].as_array().into_iter().flatten().map(|detail| text(&detail["code"])).collect()
}

/// The field of the last event of a kind that `node` has recorded, as a number.
pub fn noted(node: &Node, kind: &str, field: &str) -> Option<u64> {
    let last = node.events().into_iter().rev().find(|event| event["kind"] == kind)?;
    last["fields"][field].as_str()?.parse().ok()
}
