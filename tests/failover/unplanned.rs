//! Unplanned failover: the primary is gone.

use std::ops::RangeInclusive;

use landfall_kit::process::{Cluster, Node, eventually};
use landfall_replica::folder::Manifest;

use crate::stage::{
    LONG, WORK, at_step, failover, goes_on, guests, node_of, points, records, records_of_point, refused, replicated,
    run_images, runs, status, twice, workload,
};

/// Asserts that the dry run has no blockers and changes nothing.
fn assert_dry_run_changes_nothing(node: &Node, verb: &[&str]) {
    let before = status(node);
    let plan = failover(node, verb).unwrap();
    assert_eq!(plan["blockers"].as_array().map(Vec::len), Some(0), "{plan}");
    let after = status(node);
    assert_eq!((&after["step"], &after["promotion"]), (&before["step"], &before["promotion"]), "{verb:?}");
}

/// Waits until every node lists only the point `left` out of those that the primary has `sent`.
fn only_one_is_left(r: &Cluster, left: u64, sent: RangeInclusive<u64>) {
    for node in r.nodes() {
        eventually(LONG, &format!("{} to list what is left", node.name()), || {
            let path = node.storage_path().join(workload("").uuid().to_string()).join("manifest");
            let manifest = Manifest::load(&path).map_err(|refusal| refusal.to_string())?.ok_or("no manifest")?;
            let listed =
                Vec::from_iter(manifest.points.iter().map(|point| point.sequence).filter(|one| sent.contains(one)));
            if listed == [left] { Ok(()) } else { Err(format!("{listed:?}")) }
        });
    }
}

#[test]
fn unplanned_failover_starts_the_replica_and_can_be_cancelled_until_completed() {
    let (r, p, _) = replicated(&["r1", "r2"]);
    let (r1, p1) = (r.first(), p.first());
    refused(r1, &["unplanned", WORK, "--yes"], "primary_runs");
    let plan = failover(r1, &["unplanned", WORK, "--dry-run"]).unwrap();
    assert_eq!(plan["blockers"][0]["code"], "primary_runs", "{plan}");
    p1.lose();
    refused(r1, &["unplanned", WORK], "not_confirmed");
    refused(r1, &["unplanned", WORK, "--name", "web"], "other_name");
    let newest = *points(r1).unwrap().last().unwrap();
    let before = records_of_point(&r, newest);
    let begun = failover(r1, &["unplanned", WORK, "--name", WORK, "--timeout", "50s"]).unwrap();
    assert_eq!((begun["kind"].as_str(), begun["step"].as_str()), (Some("unplanned"), Some("running")), "{begun}");
    assert_eq!((&begun["point"], &begun["right_to_run"]), (&newest.into(), &false.into()), "a branch: {begun}");
    let shown = r1.cli(["vm", "show", WORK]);
    assert_eq!((&shown["state"], &shown["vm_state"]), (&"failed_over_waiting_completion".into(), &"running".into()));

    // The VM stays on its host, even if the agents restart.
    let host = node_of(&r, &begun);
    let other = r.nodes().iter().find(|node| node.name() != host.name()).unwrap();
    let moved = r1.try_cli(["vm", "move", WORK, "--to", other.name()]).unwrap_err();
    assert_eq!((moved.exit, moved.code.as_str()), (3, "failed_over"), "{moved}");
    let guest = host.family().with_argument("write");
    host.restart_agent();
    other.restart_agent();
    runs(other);
    assert_eq!(host.family().with_argument("write"), guest, "the same process");
    refused(r1, &["unplanned", WORK, "--yes"], "failed_over");

    // A test starts from its newest point, and leaves the VM alone.
    goes_on(r1);
    failover(r1, &["test", WORK, "--timeout", "50s"]).unwrap();
    assert_eq!(guests(host) + guests(other), 2);
    failover(r1, &["test", WORK, "--stop", "--timeout", "50s"]).unwrap();
    assert_eq!((host.family().with_argument("write"), guests(other)), (guest, 0));

    // The old primary is back: two branches, and nothing is sent.
    p1.start_and_wait();
    let branched = at_step(p1, "branched");
    assert_eq!(branched["branch"]["promotion"], begun["promotion"], "{branched}");
    let shown = p1.cli(["vm", "show", WORK]);
    assert_eq!((&shown["health"], &shown["state"]), (&"critical".into(), &"error".into()), "{shown}");
    let images = run_images(host, "run");
    assert_eq!(host.kill_with_argument("write"), 1);
    at_step(r1, "stopped");
    assert!(records(r1, &images[0]) >= before);

    assert_dry_run_changes_nothing(r1, &["cancel", WORK, "--dry-run"]);
    failover(r1, &["cancel", WORK, "--yes", "--timeout", "50s"]).unwrap();
    assert_eq!((guests(host), run_images(host, "run")), (0, Vec::new()));
    goes_on(r1);
    let after_cancel = *points(r1).unwrap().last().unwrap();
    goes_on(r1);
    twice(r1);

    // Fail over from an older point and complete. The pause keeps that point from being pruned.
    p1.cli(["vm", "pause", WORK]);
    eventually(LONG, "the pause", || p1.cli(["vm", "show", WORK])["activity"] == "paused");
    let older = points(r1).unwrap().into_iter().nth_back(1).unwrap();
    let (point, last_of_primary) = (older.to_string(), *points(r1).unwrap().last().unwrap());
    let begun = failover(r1, &["unplanned", WORK, "--yes", "--force", "--point", &point, "--timeout", "50s"]).unwrap();
    assert_eq!(begun["point"], older);
    assert_dry_run_changes_nothing(r1, &["complete", WORK, "--dry-run"]);
    failover(r1, &["complete", WORK]).unwrap();
    at_step(r1, "completed");
    only_one_is_left(&r, older, after_cancel..=last_of_primary);
    let shown = r1.cli(["vm", "show", WORK]);
    assert_eq!(shown["in_sync"].as_array().map(Vec::len), Some(2), "{shown}");
    assert_eq!(shown["state"], "failed_over");
    refused(r1, &["cancel", WORK], "completed");
    runs(r1);
}
