//! A damaged copy is reported and repaired from the other copy. Damage in both is reported.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::PathBuf;

use landfall_kit::process::{Node, NodeSpec, eventually, pair_with_one_copy};
use landfall_replica::folder::Manifest;
use landfall_replica::image::durable;
use serde_json::{Value, json};

use crate::setup::{held_by, in_sync, other, reasons, replicated};
use crate::stage::{
    LONG, WORK, check, enable, export, flip, flip_at_once, newest, primaries, put, replica_host, replicas,
    wait_for_new_points, workload,
};

fn states(node: &Node) -> Vec<Value> {
    let points = node.cli(["point", "list", WORK]);
    points.as_array().unwrap().iter().map(|point| point["state"].clone()).collect()
}

fn events(node: &Node) -> String {
    node.call(["event", "tail", "--recent", "1000", "--no-follow"]).stdout
}

/// Waits until both hosts list the newest point, and no new points are created.
fn wait_for_points_on_both_copies(node: &Node) -> u64 {
    eventually(LONG, "every point to be on both", || {
        let points = node.try_cli(["point", "list", WORK]).map_err(|failure| failure.to_string())?;
        let both = points.as_array().unwrap().iter().all(|point| point["copies"] == json!(["r1", "r2"]));
        if both { newest(node, WORK) } else { Err(points.to_string()) }
    })
}

#[test]
fn flipped_bit_is_repaired_from_the_other_copy_unless_both_copies_are_damaged() {
    let r = replicas().node("r1").node("r2").witness("rw").start();
    let p = replicated(&r, 2);
    let held = r.node(&replica_host(r.first(), WORK));
    let second = other(&r, held.name());
    // Pause, so that only verification can find the damage.
    held.pause_replica(WORK, p.first());
    let head = wait_for_points_on_both_copies(held);

    flip(held);
    let proof = held.cli(["point", "verify", WORK, "--wait"]);
    let repaired = proof["repaired"].as_str().unwrap_or_default();
    assert!(repaired.contains("disk vda, bytes 0 to 65536") && repaired.contains(second.name()), "{proof}");
    assert!(proof["verified_at"].is_string() && proof["point"] == head, "{proof}");
    let copies = proof["copies"].as_array().unwrap();
    assert_eq!(copies.iter().map(|copy| &copy["node"]).collect::<Vec<_>>(), [held.name(), second.name()], "{proof}");
    assert!(copies.iter().all(|copy| copy["verified_at"].is_string() && copy["fault"].is_null()), "{proof}");
    assert!(states(held).iter().all(|state| state == "listed"), "{:?}", states(held));
    assert!(events(held).contains("point_repaired") && !events(held).contains("point_damaged"), "{}", events(held));
    let again = held.cli(["point", "verify", WORK, "--wait"]);
    assert!(again["repaired"].is_null() && again["verified_at"].is_string(), "it is intact on disk, too: {again}");

    // The second copy's host scrubs the modified file, and repairs it from the replica host.
    flip(second);
    // A slow restart must not remove the copy from the in-sync set.
    held.cli(["settings", "set", "scrub_rate=1000", "node_down_after=120s"]);
    second.restart_agent();
    eventually(LONG, "the second copy to be repaired", || {
        let _ = held.try_cli(["point", "list", WORK]);
        let told = events(second);
        if told.contains("point_repaired") { Ok(()) } else { Err(told) }
    });
    held.cli(["vm", "resume", WORK]);
    wait_for_new_points(held, WORK);
    let shown = p.first().cli(["vm", "show", WORK]);
    assert_eq!(shown["in_sync"], json!(["r1", "r2"]), "a repaired copy stays in the in-sync set");
    assert_ne!(shown["compared"]["code"], "doubted", "no resync was needed: {shown}");
    every_point_restores(held);

    // Damage both copies at the same offset.
    held.pause_replica(WORK, p.first());
    wait_for_points_on_both_copies(held);
    flip_at_once(&[second, held]);
    let failure = held.try_cli(["point", "verify", WORK, "--wait"]).unwrap_err();
    assert_eq!((failure.exit, failure.code.as_str()), (1, "damaged"), "{failure}");
    assert!(failure.message.contains("disk vda, bytes 0 to 65536"), "{failure}");
    assert!(states(held).iter().all(|state| state == "damaged"), "all of them show it: {:?}", states(held));
    // Every host reports the damage of both copies.
    for asked in r.nodes() {
        let wanted = ["point_damaged", "copy_damaged"];
        eventually(LONG, &format!("{} to say what is damaged", asked.name()), || {
            let found = reasons(asked);
            if wanted.iter().all(|code| found.contains(&(*code).to_owned())) {
                Ok(())
            } else {
                Err(format!("{found:?}"))
            }
        });
        let points = asked.cli(["point", "list", WORK]);
        let at_both = |point: &Value| point["damaged_at"] == json!(["r1", "r2"]) && point["copies"] == json!([]);
        assert!(points.as_array().unwrap().iter().all(at_both), "{points}");
    }
    let shown = held.cli(["vm", "show", WORK]);
    assert_eq!((&shown["health"], &shown["recoverable_rpo_seconds"]), (&"critical".into(), &Value::Null), "{shown}");
    let failure = held.try_cli(["failover", "test", WORK]).unwrap_err();
    assert_eq!((failure.exit, failure.code.as_str()), (3, "damaged"), "{failure}");
    assert!(failure.remedy.is_some_and(|remedy| remedy.contains("to try a repair from the other copy")));

    // The primary still has the correct data.
    held.cli(["vm", "resume", WORK]);
    eventually(LONG, "an intact point after the damaged ones", || {
        newest(held, WORK)?;
        held.try_cli(["point", "verify", WORK, "--wait"]).map_err(|failure| failure.to_string())
    });
    eventually(LONG, "both copies", || {
        let shown = p.first().cli(["vm", "show", WORK])["in_sync"].clone();
        if shown == json!(["r1", "r2"]) { Ok(()) } else { Err(shown.to_string()) }
    });
    wait_for_new_points(held, WORK);
    p.first().cli(["vm", "pause", WORK]);
}

#[test]
fn failed_replica_repair_is_reported_with_its_cause_until_it_succeeds() {
    let r = replicas().node("r1").node("r2").witness("rw").start();
    let p = replicated(&r, 2);
    let held = r.node(&replica_host(r.first(), WORK));
    held.pause_replica(WORK, p.first());
    // Put a directory at the path where the repair writes its new file.
    let obstacle = durable::temporary(&corrupt_newest_file(held, wait_for_points_on_both_copies(held)));
    fs::create_dir(&obstacle).unwrap();
    let cause = format!("its repair on {} failed: cannot ", held.name());
    let failure = held.try_cli(["point", "verify", WORK, "--wait"]).unwrap_err();
    assert!(failure.message.contains(&cause), "{failure}");
    let shown = || held.cli(["vm", "show", WORK]).to_string();
    eventually(LONG, "its health to name the cause", || shown().contains(&cause));

    fs::remove_dir(&obstacle).unwrap();
    eventually(LONG, "the repair", || held.try_cli(["point", "verify", WORK, "--wait"]));
    eventually(LONG, "its health to drop the cause", || !shown().contains(&cause));
}

/// Corrupts the header of the newest point's `vda` file in a paused replica, and preserves its modification time.
fn corrupt_newest_file(node: &Node, head: u64) -> PathBuf {
    let shown = node.cli(["vm", "show", WORK]);
    let folder = node.storage_path().join(shown["uuid"].as_str().unwrap());
    // A point without new writes shares the file of an earlier point.
    let manifest = Manifest::load(&folder.join("manifest")).unwrap().unwrap();
    let file = folder.join(&manifest.point(head).unwrap().disks[0].file);
    let before = fs::metadata(&file).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
    let open = File::options().write(true).open(&file).unwrap();
    open.write_all_at(b"junk", 0).unwrap();
    open.set_modified(before.modified().unwrap()).unwrap();
    fs::set_permissions(&file, before.permissions()).unwrap();
    file
}

#[test]
fn corrupt_image_file_is_rebuilt_from_the_other_copy_and_replication_continues() {
    let r = replicas().node("r1").node("r2").witness("rw").start();
    let p = replicated(&r, 2);
    let held = r.node(&replica_host(r.first(), WORK));
    let second = other(&r, held.name());
    // The replica host repairs its copy. The second copy leaves the in-sync set, fetches the missing data and rejoins.
    for (node, told) in [(held, "point_repaired"), (second, "copy_joined")] {
        let before = events(node).matches(told).count();
        // Pause, so that the file is still the newest when it is corrupted. The next change set detects the damage.
        held.pause_replica(WORK, p.first());
        corrupt_newest_file(node, wait_for_points_on_both_copies(held));
        held.cli(["vm", "resume", WORK]);
        wait_for_new_points(held, WORK);
        eventually(LONG, &format!("{} to report what it did", node.name()), || {
            let events = events(node);
            if events.matches(told).count() > before { Ok(()) } else { Err(events) }
        });
        eventually(LONG, "both copies", || {
            let shown = p.first().cli(["vm", "show", WORK])["in_sync"].clone();
            if shown == json!(["r1", "r2"]) { Ok(()) } else { Err(shown.to_string()) }
        });
    }
    every_point_restores(held);
}

fn every_point_restores(node: &Node) {
    let to = node.folder().join("restored");
    export(node, WORK, None, &to).unwrap();
    check(node, &to);
}

#[test]
fn unrepairable_recovery_point_blocks_neither_a_replica_move_nor_a_second_copy() {
    // The first point is retained regardless of later points.
    let apart = |name: &str| NodeSpec::new(name).with_testing("point_interval_ms = 900000");
    let r = replicas().spec(apart("r1")).spec(apart("r2")).witness("rw").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    put(&workload(WORK), p.first());
    enable(p.first(), WORK);
    let held = r.node(&replica_host(r.first(), WORK));
    let to = other(&r, held.name());
    wait_for_new_points(held, WORK);
    held.pause_replica(WORK, p.first());
    let head = eventually(LONG, "a point", || newest(held, WORK));
    flip(held);
    // The damage is still unknown. The destination finds it, the replica host reports it, and the rest is verified.
    to.cli(["vm", "move", WORK, "--to", to.name(), "--timeout", "120s"]);
    held_by(to, to.name());
    assert!(states(to).iter().all(|state| state == "damaged"), "{:?}", states(to));
    // The move is complete at its commit, but the event is recorded only after the old replica host answers.
    eventually(LONG, "the damage to be reported", || events(to).contains("point_damaged"));
    let failure = to.try_cli(["failover", "test", WORK]).unwrap_err();
    assert_eq!((failure.exit, failure.code.as_str()), (3, "damaged"), "{failure}");

    // The primary supplies the correct data for new points, but the retained point stays damaged.
    to.cli(["vm", "resume", WORK]);
    eventually(LONG, "an intact point", || match newest(to, WORK) {
        Ok(point) if point > head => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert_eq!(states(to)[0], "damaged");
    to.cli(["settings", "set", "copies=2"]);
    in_sync(to, 2);
    wait_for_new_points(to, WORK);
    let points = held.wait_for(LONG, "both copies to report their points", ["point", "list", WORK], |points| {
        points[0]["damaged_at"] == json!(["r1", "r2"]) && points[0]["state"] == "damaged"
    });
    assert_eq!(states(to)[0], "damaged", "{points}");
    let found = reasons(r.node("rw"));
    assert!(found.contains(&"copy_damaged".to_owned()), "{found:?}");
    let failure = to.try_cli(["failover", "unplanned", WORK, "--yes", "--point", &points[0]["point"].to_string()]);
    assert_eq!(failure.unwrap_err().exit, 3);
    // Move to the second copy, which has the intact points.
    held.cli(["vm", "move", WORK, "--to", held.name(), "--timeout", "120s"]);
    wait_for_new_points(held, WORK);
    let folder = r.folder().join("exported");
    export(held, WORK, None, &folder).unwrap();
    check(held, &folder);
}
