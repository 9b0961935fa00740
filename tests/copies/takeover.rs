//! A second copy takes over from a lost replica host, which later catches up.

use landfall_kit::process::{Node, NodeSpec, eventually};
use serde_json::{Value, json};

use crate::oracle::every_member_has_what_was_acknowledged;
use crate::setup::{held_by, in_sync, noted, other, reasons, replicated};
use crate::stage::{DISKS, LONG, WORK, check, export, number, replica_host, replicas, wait_for_new_points};

#[test]
fn second_copy_takes_over_without_resend_and_returning_host_catches_up_by_delta() {
    let r = replicas().node("r1").node("r2").witness("rw").start();
    let p = replicated(&r, 2);
    let lost = r.node(&replica_host(r.first(), WORK));
    let left = other(&r, lost.name());
    left.wait_for(LONG, "every point to be on both", ["point", "list", WORK], |points| {
        points.as_array().unwrap().iter().all(|point| point["copies"] == json!(["r1", "r2"]))
    });
    assert_eq!(
        p.first().cli(["vm", "show", WORK])["in_sync"],
        json!(["r1", "r2"]),
        "the primary site knows which hosts are in sync"
    );
    assert_eq!(reasons(left), Vec::<String>::new());
    let before = p.first().cli(["vm", "show", WORK]);
    let listed = left.cli(["point", "list", WORK]);
    lost.lose();
    held_by(left, left.name());
    wait_for_new_points(left, WORK);
    let points = left.cli(["point", "list", WORK]);
    assert!(points.as_array().unwrap().iter().all(|point| point["state"] == "listed"), "{points}");
    assert_eq!(in_sync(left, 1), [left.name()]);
    assert_eq!(reasons(left), ["copies_missing"]);
    let after = p.first().cli(["vm", "show", WORK]);
    assert_eq!((&after["source"], &after["fault"]), (&"index".into(), &Value::Null), "{after}");
    let sent = number(&after["sent_bytes"]) - number(&before["sent_bytes"]);
    assert!(sent < DISKS[0].1 / 4, "change sets only: {sent} bytes; {listed}");

    lost.start_and_wait();
    in_sync(left, 2);
    let copied = eventually(LONG, "the host to say what it copied", || noted(lost, "copy_joined", "bytes"));
    println!("{copied} bytes were copied to the host that returned");
    assert!(copied < DISKS[0].1 / 8, "only what it lacks is copied: {copied} bytes");
    wait_for_new_points(left, WORK);
    eventually(LONG, "health to be normal again", || {
        let found = reasons(left);
        if found.is_empty() { Ok(()) } else { Err(format!("{found:?}")) }
    });
    let folder = r.folder().join("exported");
    export(left, WORK, None, &folder).unwrap();
    check(left, &folder);
    every_member_has_what_was_acknowledged(&p, &r, left);
}

#[test]
fn retained_recovery_points_survive_a_takeover_by_either_replica_copy() {
    let apart = |name: &str| NodeSpec::new(name).with_testing("point_interval_ms = 3000");
    let r = replicas().spec(apart("r1")).spec(apart("r2")).witness("rw").start();
    // A daily point would remain the oldest one, and hide which of the others have expired.
    r.first().cli(["settings", "set", "keep_days=0"]);
    let p = replicated(&r, 2);
    // `vm enable` retains a few older points. A point that is listed only while it is read does not count.
    let older = |node: &Node| -> Result<Vec<u64>, String> {
        let points = node.try_cli(["point", "list", WORK]).map_err(|failure| failure.to_string())?;
        let points = points.as_array().cloned().unwrap_or_default();
        let staying = points.iter().filter(|point| point["stays"] == true);
        Ok(staying.map(|point| number(&point["point"])).collect())
    };
    for turn in 0..3 {
        let lost = r.node(&replica_host(r.first(), WORK));
        let left = other(&r, lost.name());
        let before = eventually(LONG, "a few points an interval apart", || match older(left) {
            Ok(points) if points.len() >= 2 && points.windows(2).any(|pair| pair[0] + 1 < pair[1]) => Ok(points),
            other => Err(format!("{other:?}")),
        });
        lost.lose();
        held_by(left, left.name());
        let after = eventually(LONG, "the points at the other host", || older(left));
        let oldest = *after.first().unwrap_or(&0);
        for point in before.iter().filter(|point| **point >= oldest) {
            assert!(after.contains(point), "turn {turn}: {point} was listed, and is not: {before:?}, {after:?}");
        }
        wait_for_new_points(left, WORK);
        lost.start_and_wait();
        in_sync(left, 2);
    }
    every_member_has_what_was_acknowledged(&p, &r, r.first());
}
