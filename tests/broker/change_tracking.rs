//! Change tracking is only a hint: after any change to a disk or an index, points equal the disk and only differences
//! are sent.

use std::fs;
use std::path::{Path, PathBuf};

use landfall_kit::process::{Cluster, Node, VmFolder, eventually, pair_with_one_copy};
use serde_json::Value;

use crate::stage::{
    LANDFALL, LONG, P_CAP, R_CAP, WORK, enable, export, found, newest, number, primaries, replicas, wait_for_new_points,
};
use crate::traffic::{noise, traffic, write};

const MIB: u64 = 1 << 20;
const BLOCK: u64 = 4096;
const DISK: u64 = 24 * MIB;

fn put(node: &Node) -> PathBuf {
    let folder = VmFolder::new(WORK).disk("vda", DISK, 1).create_in(&node.vm_path()).unwrap();
    found(node, WORK);
    folder.join("vda.raw")
}

/// Returns the replica site, the primary site of `nodes`, and the disk of a replicated VM on the first of them.
fn replicated(nodes: &[&str]) -> (Cluster, Cluster, PathBuf) {
    let r = replicas().node("r1").start();
    let p = primaries(nodes).start();
    pair_with_one_copy(&p, &r);
    let disk = put(p.first());
    enable(p.first(), WORK);
    wait_for_new_points(r.first(), WORK);
    (r, p, disk)
}

/// Asserts that the newest point equals the disk.
fn assert_point_equals_disk(r: &Cluster, disk: &Path, name: &str) {
    let to = r.folder().join(name);
    export(r.first(), WORK, None, &to).unwrap();
    assert!(
        fs::read(to.join("vda.raw")).unwrap() == fs::read(disk).unwrap(),
        "{name}: the point differs from the disk"
    );
}

fn shown(node: &Node) -> Result<Value, String> {
    node.try_cli(["vm", "show", WORK]).map_err(|failure| failure.to_string())
}

#[test]
fn restored_or_replaced_image_sends_only_the_differing_blocks() {
    let (r, p, disk) = replicated(&["p1"]);
    let (p1, r1) = (p.first(), r.first());
    let older = disk.with_extension("older");
    fs::copy(&disk, &older).unwrap();
    write(&disk, &noise(MIB, 5), 2 * MIB);
    wait_for_new_points(r1, WORK);

    // Restore the older copy with its timestamps: a different file under the same name.
    let before = traffic(p1).0;
    fs::rename(&older, &disk).unwrap();
    wait_for_new_points(r1, WORK);
    assert_eq!(traffic(p1).0 - before, MIB, "the blocks that differ in the older copy");
    assert_point_equals_disk(&r, &disk, "restored");

    // Replace it with a disk that differs in ten blocks, and then with an identical one.
    let other = disk.with_extension("other");
    fs::copy(&disk, &other).unwrap();
    (0..10).for_each(|at| write(&other, &noise(BLOCK, at), at * MIB));
    let before = traffic(p1).0;
    fs::rename(&other, &disk).unwrap();
    wait_for_new_points(r1, WORK);
    assert_eq!(traffic(p1).0 - before, 10 * BLOCK);
    assert_point_equals_disk(&r, &disk, "replaced");
    let before = traffic(p1).0;
    fs::copy(&disk, &other).unwrap();
    fs::rename(&other, &disk).unwrap();
    wait_for_new_points(r1, WORK);
    assert_eq!(traffic(p1).0 - before, 0, "the same content in another file");
    assert_point_equals_disk(&r, &disk, "the same");
}

#[test]
fn zeroed_blocks_do_not_count_toward_the_changed_bytes_of_a_recovery_point() {
    let r = replicas().node("r1").start();
    let p = Cluster::of(LANDFALL, "Cluster-P", P_CAP).node("p1").start();
    pair_with_one_copy(&p, &r);
    let disk = put(p.first());
    p.first().cli(["vm", "enable", WORK, "--to", R_CAP, "--frequency", "900", "--timeout", "120s"]);
    let changed = |label: &str| {
        let point = p.first().cli(["point", "create", WORK, "--label", label])["point"].clone();
        let listed = r.first().cli(["point", "list", WORK]);
        number(&listed.as_array().unwrap().iter().find(|listed| listed["point"] == point).unwrap()["bytes"])
    };
    write(&disk, &noise(4 * MIB, 5), 8 * MIB);
    assert_eq!(changed("encrypted"), 4 * MIB);
    write(&disk, &vec![0; 4 << 20], 8 * MIB);
    write(&disk, &noise(BLOCK, 6), 16 * MIB);
    assert_eq!(changed("trimmed"), BLOCK);
    assert_point_equals_disk(&r, &disk, "trimmed");
}

#[test]
fn reverted_block_is_resent_after_the_vm_returns_to_a_host_with_stale_block_hashes() {
    let r = replicas().node("r1").start();
    let p = primaries(&["p1", "p2"]).start();
    pair_with_one_copy(&p, &r);
    let [p1, p2] = ["p1", "p2"].map(|name| p.node(name));
    let disk = put(p1);
    write(&disk, &noise(BLOCK, 1), 7 * BLOCK);
    enable(p1, WORK);
    wait_for_new_points(r.first(), WORK);

    let there = p2.vm_path().join(WORK);
    fs::rename(p1.vm_path().join(WORK), &there).unwrap();
    wait_for_sender(p2, "new_sender");
    write(&there.join("vda.raw"), &noise(BLOCK, 2), 7 * BLOCK);
    wait_for_new_points(r.first(), WORK);
    assert_point_equals_disk(&r, &there.join("vda.raw"), "changed");

    // Revert the block while no host has the VM. The stale index of p1 then shows no change.
    let between = p.folder().join("between");
    fs::rename(&there, &between).unwrap();
    write(&between.join("vda.raw"), &noise(BLOCK, 1), 7 * BLOCK);
    let before = newest(r.first(), WORK).unwrap();
    fs::rename(&between, p1.vm_path().join(WORK)).unwrap();
    wait_for_sender(p1, "sent_elsewhere");
    assert!(wait_for_new_points(r.first(), WORK) > before);
    assert_point_equals_disk(&r, &disk, "changed back");
}

/// Waits until `node` replicates the VM after a resync with the reason `code`.
fn wait_for_sender(node: &Node, code: &str) {
    eventually(LONG, &format!("{} to send", node.name()), || {
        let shown = shown(node)?;
        let here = shown["primary_host"].as_str().is_some_and(|host| host.starts_with(node.name()));
        let point = shown["last_point_at"].is_string() && shown["source"] == "index";
        if here && point && shown["compared"]["code"] == code { Ok(()) } else { Err(shown.to_string()) }
    });
}

/// The size of a change set that takes six seconds at the bandwidth limit.
const LARGE: u64 = 12 * MIB;
/// The most that may be resent after an interruption: frames in flight, and data that the replica host had not written.
const AGAIN: u64 = 4 * MIB;

#[test]
fn interrupted_change_set_resumes_from_its_durable_offset() {
    let (r, p, disk) = replicated(&["p1"]);
    let (p1, r1) = (p.first(), r.first());
    for (turn, cut) in [(&r, "holder"), (&p, "sender")].into_iter().enumerate() {
        let (cluster, who) = cut;
        p1.cli(["vm", "set", WORK, "--limit", "16"]);
        // Count at the host that is not killed.
        let counting = if who == "holder" { p1 } else { r1 };
        let before = traffic(counting).0;
        write(&disk, &noise(LARGE, 10 + turn as u64), 4 * MIB);
        eventually(LONG, "half of the change set", || {
            let sent = traffic(counting).0 - before;
            if sent >= LARGE / 2 { Ok(()) } else { Err(sent.to_string()) }
        });
        // Throttle while the other side is down, because bytes written to a dead connection count as sent.
        let point = number(&p1.cli(["vm", "set", WORK, "--limit", "0.1"])["sent_point"]["point"]);
        let node = cluster.first();
        node.kill_agent();
        cluster.start_agents();
        node.wait_ready();
        crate::stage::owner(node);
        eventually(LONG, "the holder to have a session", || traffic(r1).1 > 0);
        p1.cli(["vm", "set", WORK, "--limit", "unlimited"]);
        eventually(LONG, &format!("point {point}, which was cut off at the {who}"), || match newest(r1, WORK) {
            Ok(newest) if newest >= point => Ok(()),
            other => Err(format!("{other:?}")),
        });
        wait_for_new_points(r1, WORK);
        let sent = traffic(counting).0 - before;
        assert!((LARGE..LARGE + AGAIN).contains(&sent), "{sent} bytes for {LARGE}, cut off at the {who}");
        assert_point_equals_disk(&r, &disk, who);
    }
}
