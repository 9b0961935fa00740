//! `vm move --storage` moves both copies of a replica while it is replicated, and adopts a directory moved by hand.

use std::fs;
use std::path::{Path, PathBuf};

use landfall_kit::process::{Cluster, Node, VmFolder, eventually};

use crate::oracle::every_member_has_what_was_acknowledged;
use crate::setup::{in_sync, replicated};
use crate::stage::{LONG, WORK, enable, replicas, wait_for_new_points, workload};

/// Gives every data node the location `large`, and starts the site.
fn start_with_large(r: &Cluster) {
    for node in r.data_nodes() {
        fs::create_dir(large(node)).unwrap();
        let section = format!("\n[[storage]]\nname = \"large\"\npath = \"{}\"\n", large(node).display());
        fs::write(node.config_file(), fs::read_to_string(node.config_file()).unwrap() + &section).unwrap();
    }
    r.start_and_form();
}

fn large(node: &Node) -> PathBuf {
    node.folder().join("large")
}

fn folder_name() -> String {
    workload(WORK).uuid().to_string()
}

/// Waits until `location` has no folder of the replica, not even a hidden one.
fn wait_until_gone(location: &Path) {
    eventually(LONG, "the old files to be deleted", || {
        let names: Vec<_> = fs::read_dir(location).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        let remains = names.iter().any(|name| name.to_string_lossy().contains(&folder_name()));
        if remains { Err(format!("{names:?}")) } else { Ok(()) }
    });
}

fn move_to(node: &Node, storage: &str) {
    assert_eq!(node.cli(["vm", "move", WORK, "--storage", storage, "--wait", "--timeout", "2m"])["finished"], true);
    assert_eq!(node.cli(["vm", "show", WORK])["storage"], storage);
}

#[test]
fn both_replica_copies_move_to_another_storage_location_and_back_during_replication() {
    let r = replicas().node("r1").node("r2").witness("rw").create();
    start_with_large(&r);
    let p = replicated(&r, 2);
    let refused = r.first().call(["vm", "move", WORK, "--storage", "huge"]);
    assert!(refused.code != Some(0) && refused.stderr.contains("no_storage"), "{refused:?}");

    move_to(r.first(), "large");
    wait_for_new_points(r.first(), WORK);
    for node in r.data_nodes() {
        assert!(large(node).join(folder_name()).join("manifest").exists(), "{}", node.name());
        wait_until_gone(&node.storage_path());
    }
    let repeated = r.first().cli(["vm", "move", WORK, "--storage", "large"]);
    assert!(repeated["summary"].as_str().unwrap().contains("Nothing was moved"), "{repeated}");

    move_to(r.first(), "default");
    wait_for_new_points(r.first(), WORK);
    in_sync(r.first(), 2);
    r.data_nodes().for_each(|node| wait_until_gone(&large(node)));
    every_member_has_what_was_acknowledged(&p, &r, r.first());
}

#[test]
fn manually_moved_replica_directory_is_reported_and_reused_by_a_storage_move() {
    let r = replicas().node("r1").create();
    start_with_large(&r);
    let _p = replicated(&r, 1);
    let node = r.first();
    node.kill_agent();
    let moved = large(node).join(folder_name());
    fs::rename(node.storage_path().join(folder_name()), &moved).unwrap();
    node.start_and_wait();
    eventually(LONG, "the VM's status to name the directory", || {
        let shown = node.try_cli(["vm", "show", WORK]).map_err(|failure| failure.to_string())?.to_string();
        if shown.contains(moved.to_str().unwrap()) { Ok(()) } else { Err(shown) }
    });
    move_to(node, "large");
    wait_for_new_points(node, WORK);
    assert!(!node.storage_path().join(folder_name()).exists());
}

#[test]
fn replica_storage_move_fails_until_its_occupied_destination_is_cleared() {
    let r = replicas().node("r1").create();
    start_with_large(&r);
    let _p = replicated(&r, 1);
    let node = r.first();
    let other = large(node).join(folder_name());
    fs::create_dir(&other).unwrap();
    fs::write(other.join("notes"), "keep").unwrap();
    let failed = node.call(["vm", "move", WORK, "--storage", "large", "--wait", "--timeout", "2m"]);
    assert!(failed.stderr.contains("storage_move_failed") && failed.stderr.contains("already exists"), "{failed:?}");
    wait_for_new_points(node, WORK);
    fs::remove_file(other.join("notes")).unwrap();
    move_to(node, "large");
}

#[test]
fn storage_move_is_refused_while_a_vm_uses_an_image_and_its_location_survives_reenabling() {
    let r = replicas().node("r1").create();
    start_with_large(&r);
    let p = replicated(&r, 1);
    let node = r.first();
    let images = node.storage_path().join(folder_name()).join(format!("branch-{:032x}/images", 1));
    fs::create_dir_all(&images).unwrap();
    let rescue = VmFolder::new("rescue").disk("vda", 1 << 20, 1).create_in(&node.vm_path()).unwrap();
    fs::rename(rescue.join("vda.raw"), images.join("vda.raw")).unwrap();
    std::os::unix::fs::symlink(images.join("vda.raw"), rescue.join("vda.raw")).unwrap();
    eventually(LONG, "the VM to be listed", || node.try_cli(["vm", "show", "rescue"]));
    let failed = node.call(["vm", "move", WORK, "--storage", "large", "--wait", "--timeout", "2m"]);
    assert!(failed.stderr.contains("the VM rescue uses the image"), "{failed:?}");
    assert!(rescue.join("vda.raw").exists());

    fs::remove_dir_all(rescue).unwrap();
    eventually(LONG, "the VM to be gone", || node.try_cli(["vm", "show", "rescue"]).is_err());
    move_to(node, "large");
    p.first().cli(["vm", "disable", WORK]);
    // The replica remains for its daily points until its own site disables it too.
    node.cli(["vm", "disable", WORK]);
    eventually(LONG, "the replica to end", || node.cli(["vm", "list"]) == serde_json::json!([]));
    enable(p.first(), WORK);
    wait_for_new_points(node, WORK);
    assert_eq!(node.cli(["vm", "show", WORK])["storage"], "large");
}
