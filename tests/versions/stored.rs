//! This version opens the folder of a site with one host, whose certificates have expired, in every earlier format.
//!
//! `stored/host-N.tar.gz` has that folder: its data, a VM of its own, and the replica of another site's VM with its points.

use std::path::Path;
use std::process::Command;

use landfall_kit::process::{Cluster, Node, eventually};
use serde_json::Value;

use crate::stage::{LEVEL, LONG, NEW, WORK, at_level, quick};

/// The VM of the stored node itself.
const OWN: &str = "Local";

fn tar(arguments: &[&str]) {
    let done = Command::new("tar").args(arguments).status().expect("tar");
    assert!(done.success(), "tar {arguments:?}");
}

fn points(node: &Node) -> Vec<Value> {
    let points = node.cli(["point", "list", WORK]);
    points.as_array().unwrap().iter().map(|point| point["root"].clone()).collect()
}

#[test]
fn folder_of_a_single_host_opens_intact_in_every_format() {
    for level in [1, 3, 4, 5, 6, 7, 8, 9] {
        println!("level {level}");
        assert_opens_intact(
            &Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/versions/stored/host-{level}.tar.gz")),
        );
    }
}

fn assert_opens_intact(stored: &Path) {
    let cluster = Cluster::of(NEW, "Cluster-R", "r.example.test").spec(quick("r1")).create();
    let node = cluster.first();
    tar(&["-xzf", stored.to_str().unwrap(), "-C", node.folder().to_str().unwrap()]);
    let expected = std::fs::read_to_string(node.folder().join("points.json")).unwrap();
    node.start_and_wait();
    // Its certificate expired long ago.
    eventually(LONG, "the host to own its CAP again", || match cluster.owner_seen_by("r1") {
        Some(owner) if owner == "r1" => Ok(()),
        owner => Err(format!("{owner:?}")),
    });
    assert_eq!(serde_json::to_value(points(node)).unwrap(), serde_json::from_str::<Value>(&expected).unwrap());
    let proof = node.cli(["point", "verify", WORK, "--timeout", "55s"]);
    assert!(proof["damage"].is_null(), "{proof}");
    assert!(node.cli(["vm", "show", WORK])["read_back_at"].is_string());
    let settings = node.cli(["settings", "show"]);
    assert!(settings.to_string().contains("replication_enabled"), "{settings}");
    assert_eq!(node.cli(["authorization", "list"]).as_array().map(Vec::len), Some(1));
    assert_eq!(node.cli(["peer", "list"]).as_array().map(Vec::len), Some(1));
    node.wait_for(LONG, "the host's own VM", ["vm", "show", OWN], |shown| shown["vm_state"] == "stopped");
    // And from here on it is of this version.
    at_level(node, LEVEL);
    node.restart_agent();
    assert_eq!(at_level(node, LEVEL)["cluster"], "Cluster-R");
}
