//! A failover never starts from a damaged copy of a point.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;

use landfall_kit::process::{Cluster, Node, eventually};

use crate::stage::{LONG, WORK, failover, goes_on, guests, node_of, refused, replicated, run_images, twice, workload};

/// A range that the guest never writes, used to find the block in the replica's files.
const STILL: std::ops::Range<usize> = 5000..5064;

/// Flips a bit of `vda` in the replica on `node` and preserves the modification time, like silent corruption.
fn flip_replica_bit(node: &Node, disk: &Path) {
    let content = fs::read(disk.join("vda.raw")).unwrap()[STILL].to_vec();
    let folder = node.storage_path().join(workload("").uuid().to_string());
    eventually(LONG, "the base of the replica", || {
        let files = fs::read_dir(&folder).map_err(|error| error.to_string())?.flatten();
        let images = files.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|end| end == "qcow2"));
        for path in images {
            let Ok(bytes) = fs::read(&path) else { continue };
            let Some(at) = bytes.windows(content.len()).position(|part| part == content) else { continue };
            let before = fs::metadata(&path).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
            let file = File::options().write(true).open(&path).unwrap();
            file.write_all_at(&[content[0] ^ 1], at as u64).unwrap();
            file.set_modified(before.modified().unwrap()).unwrap();
            fs::set_permissions(&path, before.permissions()).unwrap();
            return Ok(());
        }
        Err("no file has it".to_owned())
    });
}

/// Pauses a replica with two copies. Returns the replica host and the other host.
fn pause_with_two_copies<'a>(r: &'a Cluster, p: &Cluster) -> (&'a Node, &'a Node) {
    let r1 = r.first();
    twice(r1);
    r1.pause_replica(WORK, p.first());
    r1.wait_for(LONG, "every point to be on both", ["point", "list", WORK], |points| {
        let both = |point: &serde_json::Value| point["copies"].as_array().is_some_and(|nodes| nodes.len() == 2);
        points.as_array().is_some_and(|points| points.iter().all(both))
    });
    let held = r1.cli(["vm", "show", WORK])["replica_host"].as_str().unwrap().to_owned();
    let other = r.nodes().iter().find(|node| node.name() != held).unwrap();
    (r.node(&held), other)
}

/// Makes the replica host find the damage while no repair is possible. It does not retry for a minute.
fn detect_damage_without_repair(held: &Node, other: &Node) {
    let tries = || held.log().matches("cannot be asked for the damaged blocks").count();
    let before = tries();
    other.stop_agent();
    let found = held.try_cli(["point", "verify", WORK, "--timeout", "50s"]);
    eventually(LONG, "the replica host to attempt an automatic repair", || {
        if tries() >= before + 2 { Ok(()) } else { Err(format!("{} tries", tries())) }
    });
    other.continue_agent();
    assert_eq!(found.unwrap_err().code, "damaged");
    eventually(LONG, "the other copy to be seen again", || {
        let plan = failover(held, &["test", WORK, "--dry-run"]).map_err(|failure| failure.to_string())?;
        let first = plan["steps"][0].as_str().unwrap_or_default();
        if first.contains("repair") && first.contains(other.name()) { Ok(()) } else { Err(plan.to_string()) }
    });
}

#[test]
fn failover_repairs_a_damaged_recovery_point_or_starts_on_the_host_with_an_intact_copy() {
    let (r, p, disks) = replicated(&["r1", "r2"]);
    let (held, other) = pause_with_two_copies(&r, &p);

    // Unknown damage is found while the disks are copied.
    flip_replica_bit(held, &disks);
    let tested = failover(held, &["test", WORK, "--timeout", "55s"]).unwrap();
    assert_eq!((tested["step"].as_str(), node_of(&r, &tested).name()), (Some("running"), held.name()), "{tested}");
    let image = fs::read(run_images(held, "test")[0].join("vda.raw")).unwrap();
    assert_eq!(image[STILL], fs::read(disks.join("vda.raw")).unwrap()[STILL]);
    assert!(held.events().iter().any(|event| event["kind"] == "point_repaired"));
    failover(held, &["test", WORK, "--stop", "--wait"]).unwrap();

    // The damage is known, and its first repair has failed.
    flip_replica_bit(held, &disks);
    detect_damage_without_repair(held, other);
    failover(held, &["test", WORK, "--timeout", "55s"]).unwrap();
    failover(held, &["test", WORK, "--stop", "--wait"]).unwrap();

    // With `--skip-verify` the VM starts on the host with the intact copy.
    flip_replica_bit(held, &disks);
    detect_damage_without_repair(held, other);
    p.first().lose();
    let begun = failover(held, &["unplanned", WORK, "--yes", "--skip-verify", "--timeout", "55s"]).unwrap();
    assert_eq!((node_of(&r, &begun).name(), guests(other), guests(held)), (other.name(), 1, 0), "{begun}");
    let image = fs::read(run_images(other, "run")[0].join("vda.raw")).unwrap();
    assert_eq!(image[STILL], fs::read(disks.join("vda.raw")).unwrap()[STILL]);
}

#[test]
fn failover_is_refused_if_no_host_has_an_intact_copy_of_the_recovery_point() {
    let (r, p, disks) = replicated(&["r1"]);
    let r1 = r.first();
    goes_on(r1);
    r1.pause_replica(WORK, p.first());
    flip_replica_bit(r1, &disks);
    assert_eq!(r1.try_cli(["point", "verify", WORK, "--timeout", "50s"]).unwrap_err().code, "damaged");
    refused(r1, &["test", WORK], "damaged");
    p.first().end_agent();
    refused(r1, &["unplanned", WORK, "--yes"], "damaged");
    let failure = failover(r1, &["unplanned", WORK, "--yes", "--force"]).unwrap_err();
    assert!(failure.code == "damaged" && !failure.remedy.unwrap().contains("--force"), "its disks are copied");

    // The primary still has the correct data.
    p.first().start_and_wait();
    r1.cli(["vm", "resume", WORK]);
    goes_on(r1);
    failover(r1, &["test", WORK, "--timeout", "55s"]).unwrap();
}

#[test]
fn weekly_scrub_finds_and_repairs_silent_corruption() {
    let (r, p, folder) = replicated(&["r1", "r2"]);
    let (_, other) = pause_with_two_copies(&r, &p);
    other.end_agent();
    flip_replica_bit(other, &folder);
    // Silent corruption does not change the file stamps either.
    let files = other.storage_path().join(workload("").uuid().to_string());
    let mut proofs: serde_json::Value = serde_json::from_slice(&fs::read(files.join("proofs")).unwrap()).unwrap();
    for (name, stamp) in proofs["stamps"].as_object_mut().unwrap() {
        *stamp = serde_json::to_value(landfall_replica::image::FileStamp::of(&files.join(name)).unwrap()).unwrap();
    }
    fs::write(files.join("proofs"), proofs.to_string()).unwrap();
    File::open(files.join("lock")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    other.start_and_wait();
    eventually(LONG, "the repair", || other.events().iter().any(|event| event["kind"] == "point_repaired"));
}
