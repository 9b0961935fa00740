//! Hosts that are up while their replica disk is full or hung.

use std::fs;
use std::os::unix::fs::symlink;

use landfall_kit::power::PowerDisk;
use landfall_kit::process::{Cluster, Node, eventually, pair_with_one_copy};

use crate::oracle::every_member_has_what_was_acknowledged;
use crate::setup::{held_by, in_sync, in_sync_at, other, reasons, replicated};
use crate::stage::{LONG, WORK, enable, primaries, put, replica_host, replicas, wait_for_new_points, workload};

/// Starts two hosts with fault-injecting replica disks. Returns `None` if such disks cannot be mounted.
fn on_disks(test: &str) -> Option<([PowerDisk; 2], Cluster)> {
    let disks = [PowerDisk::mount_or_skip(test)?, PowerDisk::mount_or_skip(test)?];
    let r = replicas().node("r1").node("r2").witness("rw").create();
    for (node, disk) in r.data_nodes().zip(&disks) {
        fs::remove_dir(node.storage_path()).unwrap();
        symlink(disk.path(), node.storage_path()).unwrap();
    }
    r.start_and_form();
    Some((disks, r))
}

/// Injects `fault` into the replica host's disk, then clears it.
fn survives(r: &Cluster, disks: &[PowerDisk; 2], fault: impl Fn(&PowerDisk, bool)) {
    let held = r.node(&replica_host(r.first(), WORK));
    let second: &Node = other(r, held.name());
    let disk = &disks[usize::from(held.name() == "r2")];
    fault(disk, true);
    held_by(second, second.name());
    wait_for_new_points(second, WORK);
    in_sync_at(second, &[second.name()]);
    fault(disk, false);
    in_sync(second, 2);
    wait_for_new_points(second, WORK);
    assert_eq!(replica_host(second, WORK), second.name(), "it stays where it is");
}

#[test]
fn second_copy_takes_over_when_the_replica_hosts_disk_is_full_or_hung() {
    let Some((disks, r)) = on_disks("a replica host with a full or hung disk") else { return };
    let p = replicated(&r, 2);
    survives(&r, &disks, |disk, full| disk.limit(full.then_some(0)));
    survives(&r, &disks, PowerDisk::hang);
    every_member_has_what_was_acknowledged(&p, &r, r.first());
}

/// Injects `fault` into the second copy's disk, then clears it.
fn leaves_and_comes_back(r: &Cluster, disks: &[PowerDisk; 2], fault: impl Fn(&PowerDisk, bool)) {
    let held = r.node(&replica_host(r.first(), WORK));
    let disk = &disks[usize::from(held.name() == "r1")];
    fault(disk, true);
    in_sync_at(held, &[held.name()]);
    wait_for_new_points(held, WORK);
    let told = reasons(held);
    assert!(told.contains(&"copies_missing".to_owned()), "{told:?}");
    fault(disk, false);
    in_sync(held, 2);
    wait_for_new_points(held, WORK);
    assert_eq!(replica_host(held, WORK), held.name(), "it stays where it is");
}

#[test]
fn second_copy_with_a_full_or_hung_disk_leaves_the_in_sync_set_and_rejoins() {
    let Some((disks, r)) = on_disks("a second copy with a full or hung disk") else { return };
    let p = replicated(&r, 2);
    leaves_and_comes_back(&r, &disks, |disk, full| disk.limit(full.then_some(0)));
    leaves_and_comes_back(&r, &disks, PowerDisk::hang);
    every_member_has_what_was_acknowledged(&p, &r, r.first());
}

#[test]
fn full_disk_error_clears_when_space_is_freed_even_while_replication_is_paused() {
    let Some(disk) = PowerDisk::mount_or_skip("a full disk that has free space again") else { return };
    let r = replicas().node("r1").create();
    fs::remove_dir(r.first().storage_path()).unwrap();
    symlink(disk.path(), r.first().storage_path()).unwrap();
    r.start_and_form();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    r.first().cli(["settings", "set", "node_down_after=2s"]);
    put(&workload(WORK), p.first());
    enable(p.first(), WORK);
    wait_for_new_points(r.first(), WORK);
    let faulty = |wanted: bool| {
        eventually(LONG, &format!("a fault: {wanted}"), || {
            let found = reasons(r.first());
            if found.contains(&"replica_fault".to_owned()) == wanted { Ok(()) } else { Err(format!("{found:?}")) }
        });
    };
    disk.limit(Some(0));
    faulty(true);
    p.first().cli(["vm", "pause", WORK]);
    disk.limit(None);
    faulty(false);
    p.first().cli(["vm", "resume", WORK]);
    wait_for_new_points(r.first(), WORK);
}
