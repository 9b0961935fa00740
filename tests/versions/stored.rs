//! This version opens a node's folder in every earlier format without loss.
//!
//! `stored-N.tar.gz` has the folder of a cluster of one: its data, a VM of its own, and the replica of another cluster's VM
//! with its points. For a new format, the program that writes it makes the next one:
//!
//! ```sh
//! LIBFAKETIME=LIBRARY LANDFALL_RELEASED=PROGRAM LANDFALL_STORED=tests/versions/stored-10.tar.gz \
//!     cargo test --test versions store_a_folder -- --ignored
//! ```

use std::path::{Path, PathBuf};
use std::process::Command;

use landfall_kit::process::{Cluster, Node, VmFolder, eventually};
use serde_json::Value;

use crate::stage::{LEVEL, LONG, NEW, WORK, at_level, quick, released, replicate};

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
fn data_stored_in_format_1_opens_intact() {
    assert_opens_intact(&PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/versions/stored-1.tar.gz"));
}

#[test]
fn data_stored_in_format_3_opens_intact() {
    assert_opens_intact(&PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/versions/stored-3.tar.gz"));
}

#[test]
fn data_stored_in_format_4_opens_intact() {
    assert_opens_intact(&PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/versions/stored-4.tar.gz"));
}

#[test]
fn data_stored_in_format_5_opens_intact() {
    assert_opens_intact(&PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/versions/stored-5.tar.gz"));
}

#[test]
fn data_stored_in_format_6_opens_intact() {
    assert_opens_intact(&PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/versions/stored-6.tar.gz"));
}

#[test]
fn data_stored_in_format_7_opens_intact() {
    assert_opens_intact(&PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/versions/stored-7.tar.gz"));
}

#[test]
fn data_stored_in_format_8_opens_intact() {
    assert_opens_intact(&PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/versions/stored-8.tar.gz"));
}

#[test]
fn data_stored_in_format_9_opens_intact() {
    assert_opens_intact(&PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/versions/stored-9.tar.gz"));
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

#[test]
#[ignore = "writes a new file for this suite"]
fn store_a_folder() {
    let program = released("storing a folder").pop().expect("LANDFALL_RELEASED names the program that stores");
    let stored = PathBuf::from(std::env::var_os("LANDFALL_STORED").expect("LANDFALL_STORED names the file to write"));
    let stored = std::path::absolute(stored).unwrap();
    // Two months ago, so that every certificate has expired.
    let clock = ["LD_PRELOAD", "FAKETIME", "FAKETIME_DONT_FAKE_MONOTONIC"]
        .into_iter()
        .zip([
            std::env::var("LIBFAKETIME").expect("LIBFAKETIME names Debian's libfaketime.so.1"),
            "-60d".into(),
            "1".into(),
        ])
        .map(|(name, value)| (name.to_owned(), value));
    let clock: Vec<(String, String)> = clock.collect();
    let one = |cluster: &str, cap: &str, node: &str| {
        let mut spec = quick(node);
        spec.environment.clone_from(&clock);
        Cluster::of(&program, cluster, cap).spec(spec).start()
    };
    let r = one("Cluster-R", "r.example.test", "r1");
    let p = one("Cluster-P", "p.example.test", "p1");
    VmFolder::new(OWN).disk("vda", 1 << 20, 7).create_in(&r.first().vm_path()).unwrap();
    replicate(&p, &r);
    let node = r.first();
    eventually(LONG, "three points", || if points(node).len() >= 3 { Ok(()) } else { Err("fewer") });
    p.first().lose();
    std::fs::write(node.folder().join("points.json"), serde_json::to_string(&points(node)).unwrap()).unwrap();
    node.end_agent();
    node.family().kill();
    let folder = node.folder().to_str().unwrap();
    tar(&["-czSf", stored.to_str().unwrap(), "-C", folder, "data", "vms", "replicas", "points.json"]);
}
