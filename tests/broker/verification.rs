//! The spacing of recovery points, their verification, and the reporting of damage.

use std::time::Duration;

use landfall_kit::process::{Cluster, Node, eventually, pair_with_one_copy};
use serde_json::Value;

use crate::stage::{
    LONG, SOON, WORK, check, enable, export, flip, newest, number, one_to_one, primaries, put, replicas,
    wait_for_new_points, workload,
};

/// The interval between points, which spans many change sets.
const APART: Duration = Duration::from_secs(4);

/// [`one_to_one`], with further points.
fn replicated() -> (Cluster, Cluster) {
    let (p, r) = one_to_one();
    wait_for_new_points(r.first(), WORK);
    (p, r)
}

fn listed(node: &Node) -> Vec<Value> {
    node.cli(["point", "list", WORK]).as_array().unwrap().clone()
}

#[test]
fn older_recovery_points_are_spaced_by_the_interval_and_the_newest_never_regresses() {
    let r = replicas().node("r1").with_testing(&format!("point_interval_ms = {}", APART.as_millis())).start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    r.first().cli(["settings", "set", "keep_days=0"]);
    put(&workload(WORK), p.first());
    enable(p.first(), WORK);
    let mut last = 0;
    eventually(LONG, "three older points", || {
        let points = r.first().cli(["point", "list", WORK]).as_array().unwrap().clone();
        let (head, older) = points.split_last().ok_or("no point")?;
        assert!(older.iter().all(|point| point["stays"] == true), "{points:?}");
        assert!(number(&head["point"]) >= last, "the newest point never moves backwards: {points:?}");
        last = number(&head["point"]);
        if older.len() >= 3 { Ok(()) } else { Err(format!("{points:?}")) }
    });
    // Pause, so that new points do not displace these.
    r.first().pause_replica(WORK, p.first());
    let points = listed(r.first());
    // Retained points are at least half an interval apart, with change sets in between.
    let numbers: Vec<u64> = points.iter().map(|point| number(&point["point"])).collect();
    assert!(numbers[1..numbers.len() - 1].windows(2).all(|pair| pair[1] >= pair[0] + 2), "{numbers:?}");
    let mut records = Vec::new();
    for point in &numbers[..numbers.len() - 1] {
        let to = r.folder().join(format!("point-{point}"));
        export(r.first(), WORK, Some(*point), &to).unwrap();
        records.push(check(r.first(), &to));
    }
    assert!(records.windows(2).all(|pair| pair[0] < pair[1]), "each point has new records: {records:?}");
    r.first().cli(["vm", "resume", WORK]);
    // The same holds after both agents restart.
    p.first().restart_agent();
    r.first().restart_agent();
    wait_for_new_points(r.first(), WORK);
    assert!(listed(r.first()).len() <= 5);
}

#[test]
fn verification_locates_a_flipped_bit_marks_recovery_points_damaged_and_triggers_a_resync() {
    let (p, r) = replicated();
    let r1 = r.first();

    let proof = r1.cli(["point", "verify", WORK, "--wait"]);
    assert!(proof["verified_at"].is_string() && proof["read_bytes"] == proof["bytes"], "{proof}");
    let failure = r1.try_cli(["point", "verify", WORK, "--point", "999999"]).unwrap_err();
    assert_eq!((failure.exit, failure.code.as_str()), (4, "not_found"), "{failure}");

    // Pause, so that only verification can find the damage.
    r1.pause_replica(WORK, p.first());
    let head = newest(r1, WORK).unwrap();
    flip(r1);
    let point = head.to_string();
    let failure = r1.try_cli(["point", "verify", WORK, "--point", &point, "--wait"]).unwrap_err();
    assert_eq!((failure.exit, failure.code.as_str()), (1, "damaged"), "{failure}");
    assert!(failure.message.contains("disk vda, bytes 0 to 65536"), "{failure}");
    let points = listed(r1);
    assert!(points.iter().all(|point| point["state"] == "damaged"), "all of them show it: {points:?}");
    let shown = r1.cli(["vm", "show", WORK]);
    let reasons = shown["health_details"].as_array().unwrap().clone();
    assert!(
        reasons.iter().any(|reason| reason["code"] == "point_damaged" && reason["severity"] == "critical"),
        "{shown}"
    );
    let events = r1.call(["event", "tail", "--recent", "1000", "--no-follow"]).stdout;
    assert!(events.contains("point_damaged"), "{events}");

    // The newest point is resynced, and the next one is intact.
    r1.cli(["vm", "resume", WORK]);
    let next = eventually(LONG, "a point after the damaged ones", || match newest(r1, WORK) {
        Ok(point) if point > head => Ok(point),
        other => Err(format!("{other:?}")),
    });
    let compared = p.first().cli(["vm", "show", WORK])["compared"].clone();
    assert_eq!(compared["code"], "doubted", "{compared}");
    let proven = eventually(SOON, "a new point to be verified", || {
        r1.try_cli(["point", "verify", WORK, "--wait"]).map_err(|failure| failure.to_string())
    });
    assert!(number(&proven["point"]) >= next && proven["verified_at"].is_string(), "{proven}");
}

#[test]
fn background_scrub_finds_damaged_recovery_points() {
    let (p, r) = replicated();
    let r1 = r.first();
    r1.pause_replica(WORK, p.first());
    assert!(listed(r1).iter().all(|point| point["verified_at"].is_null()), "a week has not passed");
    for bad in ["scrub_interval=1m", "scrub_rate=-1", "scrub_rate=fast", "point_interval=1s", "point_interval=2d"] {
        assert_eq!(r1.try_cli(["settings", "set", bad]).unwrap_err().exit, 2, "{bad}");
    }
    // A modified file is scrubbed immediately, here after a restart.
    flip(r1);
    r1.cli(["settings", "set", "scrub_rate=1000"]);
    r1.restart_agent();
    r1.wait_for(LONG, "the damage to be found", ["point", "list", WORK], |points| {
        let damaged = points.as_array().unwrap().iter().filter(|point| point["state"] == "damaged").count();
        damaged >= points.as_array().unwrap().len() - 1 && damaged > 0
    });
}

#[test]
fn scrub_is_due_by_the_age_of_the_replica_files_even_if_all_recovery_points_are_recent() {
    let (_p, r) = replicated();
    let r1 = r.first();
    let shown = || r1.try_cli(["vm", "show", WORK]).map_err(|failure| failure.to_string());
    let is_overdue = |shown: &Value| shown["health_details"].to_string().contains("read_back_overdue");
    let young = shown().unwrap();
    assert!(young["read_back_at"].is_string() && !is_overdue(&young), "{young}");

    // Simulate a replica that an older release never scrubbed. A test failover delays the scrub.
    r1.cli(["failover", "test", WORK, "--timeout", "55s"]);
    let lock = r1.storage_path().join(young["uuid"].as_str().unwrap()).join("lock");
    std::fs::File::open(lock).unwrap().set_modified(std::time::UNIX_EPOCH + Duration::from_secs(1 << 30)).unwrap();
    r1.restart_agent();
    let old =
        eventually(LONG, "the warning", || shown().and_then(|vm| is_overdue(&vm).then_some(vm).ok_or("none".into())));
    assert!(old["read_back_at"].as_str().unwrap().starts_with("2004-"), "{old}");
    assert!(r1.call(["vm", "show", WORK, "-o", "table"]).stdout.contains("oldest byte read"));

    r1.cli(["failover", "test", WORK, "--stop", "--timeout", "55s"]);
    eventually(LONG, "the scrub to finish while points are created and pruned", || {
        let shown = shown()?;
        let is_read = shown["read_back_at"].as_str() > young["read_back_at"].as_str();
        if is_read && !is_overdue(&shown) { Ok(()) } else { Err(shown.to_string()) }
    });
}
