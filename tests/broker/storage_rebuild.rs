//! `storage rebuild`: replica storage that is replaced by an empty one, and old storage that is mounted again.

use std::fs;
use std::path::PathBuf;

use landfall_kit::process::{Node, eventually};
use serde_json::Value;

use crate::stage::{LONG, WORK, check, export, hashes, newest, number, one_to_one, text, wait_for_new_points};

/// Replaces the storage of `node` with an empty directory, and returns where the old one is now.
fn unmount(node: &Node) -> PathBuf {
    let old = node.folder().join("old-disk");
    node.lose();
    fs::rename(node.storage_path(), &old).unwrap();
    fs::create_dir(node.storage_path()).unwrap();
    node.start_and_wait();
    old
}

/// Puts the `old` storage back under the running agent, which is suspended so that it sees one atomic change.
fn mount(node: &Node, old: PathBuf) {
    node.stop_agent();
    fs::rename(node.storage_path(), node.folder().join("new-disk")).unwrap();
    fs::rename(old, node.storage_path()).unwrap();
    node.continue_agent();
}

/// Runs `storage rebuild` with `flag` once the site has a leader, and returns its report.
fn rebuild(node: &Node, flag: &str) -> Value {
    eventually(LONG, "the command to be accepted", || node.try_cli(["storage", "rebuild", flag]))
}

fn is_listed(node: &Node, point: u64) -> bool {
    let points = node.try_cli(["point", "list", WORK]).unwrap_or_default();
    points.as_array().into_iter().flatten().any(|listed| listed["point"] == point && listed["state"] == "listed")
}

#[test]
fn lost_replica_is_rebuilt_and_its_labelled_recovery_point_reappears_when_the_old_disk_returns() {
    let (p, r) = one_to_one();
    let (r1, p1) = (r.first(), p.first());
    r1.cli(["settings", "set", "keep_days=35"]);
    // The old disk may be too far behind for the sender's history, and by default a resync waits for the night.
    p1.cli(["settings", "set", "auto_resync=always"]);
    let labelled = number(&p1.cli(["point", "create", WORK, "--label", "before the loss"])["point"]);
    let before = r.folder().join("before");
    export(r1, WORK, Some(labelled), &before).unwrap();
    wait_for_new_points(r1, WORK);
    assert_eq!(rebuild(r1, "--yes")["vms"][0]["action"], "unchanged");

    let old = unmount(r1);
    eventually(LONG, "the primary site to name the command", || {
        let report = p1.call(["doctor", "-o", "json"]).stdout;
        if report.contains("`landfall storage rebuild` at the replica site") { Ok(()) } else { Err(report) }
    });
    let plan = rebuild(r1, "--dry-run");
    assert_eq!(plan["vms"][0]["action"], "resend", "{plan}");
    assert!(text(&plan["warnings"][0]).contains("not mounted"), "{plan}");
    assert_eq!(rebuild(r1, "--yes")["vms"][0]["action"], "resend", "the dry run has changed the replica");
    wait_for_new_points(r1, WORK);
    assert!(!is_listed(r1, labelled));
    let rebuilt = r.folder().join("rebuilt");
    export(r1, WORK, None, &rebuilt).unwrap();
    check(r1, &rebuilt);

    // No write may be under way, because a rename, unlike a mount, also moves the files that are open.
    r1.pause_replica(WORK, p1);
    mount(r1, old);
    r1.cli(["vm", "resume", WORK]);
    eventually(LONG, "the labelled point to reappear", || is_listed(r1, labelled));
    // More points than `--recovery-points` retains.
    for _ in 0..3 {
        wait_for_new_points(r1, WORK);
    }
    let after = r.folder().join("after");
    export(r1, WORK, Some(labelled), &after).unwrap();
    assert_eq!(hashes(&after), hashes(&before));
}

#[test]
fn recovery_points_on_remounted_storage_complete_a_replica_that_awaits_its_rebuild() {
    let (p, r) = one_to_one();
    let r1 = r.first();
    let point = wait_for_new_points(r1, WORK);
    p.first().lose();
    let old = unmount(r1);
    assert_eq!(rebuild(r1, "--yes")["vms"][0]["action"], "resend");
    let uuid = text(&r1.cli(["vm", "show", WORK])["uuid"]);
    eventually(LONG, "the empty replica to be opened", || r1.storage_path().join(&uuid).join("lock").exists());

    mount(r1, old);
    eventually(LONG, "the old points", || newest(r1, WORK).is_ok_and(|newest| newest >= point));
    // A failover refuses a replica whose initial replication has not finished.
    eventually(LONG, "the replica to count as complete", || {
        text(&rebuild(r1, "--dry-run")["vms"][0]["detail"]).contains("has recovery points")
    });
}
