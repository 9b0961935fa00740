//! Bandwidth limits, changing them during a transfer, and the limit on concurrent initial replications.

use std::time::{Duration, Instant};

use landfall_kit::process::{Node, VmFolder, eventually, pair_with_one_copy};
use serde_json::Value;

use crate::stage::{LONG, R_CAP, SOON, found, number, primaries, replicas, wait_for_new_points};
use crate::traffic::{noise, write};

const MIB: u64 = 1 << 20;
/// The size of the disk of random data, which takes half a minute at the first limit.
const DISK: u64 = 32 * MIB;
/// The limit in Mbit/s and in bytes per second.
const LIMIT: (&str, f64) = ("8", 1e6);
/// The measured amount: less than half of the disk, after the initial burst.
const PART: u64 = 3 * MIB;

/// Creates a stopped VM with a disk of random data on `node`.
fn put(node: &Node, name: &str, seed: u64) {
    let folder = VmFolder::new(name).disk("vda", DISK, seed).create_in(&node.vm_path()).unwrap();
    write(&folder.join("vda.raw"), &noise(DISK, seed), 0);
    found(node, name);
}

fn shown(node: &Node, vm: &str) -> Result<Value, String> {
    node.try_cli(["vm", "show", vm]).map_err(|failure| failure.to_string())
}

/// Waits until at least `least` wire bytes of `vm` are sent, and returns the count.
fn wire(node: &Node, vm: &str, least: u64) -> u64 {
    eventually(LONG, &format!("{least} bytes of {vm}"), || {
        let wire = number(&shown(node, vm)?["wire_bytes"]);
        if wire >= least { Ok(wire) } else { Err(wire.to_string()) }
    })
}

#[test]
fn bandwidth_limit_is_enforced_and_can_change_during_initial_replication() {
    let r = replicas().node("r1").start();
    let p = primaries(&["p1", "p2"]).start();
    pair_with_one_copy(&p, &r);
    let (p1, p2, r1) = (p.node("p1"), p.node("p2"), r.first());
    put(p1, "slow", 1);
    p1.cli(["vm", "enable", "slow", "--to", R_CAP, "--frequency", "30", "--limit", LIMIT.0]);
    wire(p1, "slow", MIB);
    // Start the clock first, because the bytes are counted before the answer arrives.
    let begun = Instant::now();
    let first = wire(p1, "slow", MIB);
    let last = wire(p1, "slow", first + PART);
    let (took, ideal) = (begun.elapsed(), Duration::from_secs_f64((last - first) as f64 / LIMIT.1));
    // Measuring through commands is imprecise. The test in virtual time has a tolerance of 5 %.
    assert!(took > ideal.mul_f64(0.8), "{last} - {first} bytes took {took:?}, and should have taken {ideal:?}");
    assert!(took < ideal.mul_f64(2.5) + Duration::from_secs(1), "{took:?} instead of {ideal:?}");
    let limited = shown(p1, "slow").unwrap();
    assert_eq!((&limited["bandwidth_limit"], number(&limited["limited_to_kbit"])), (&"8".into(), 8000), "{limited}");
    assert_eq!(limited["state"], "initial_replication", "{limited}");

    // An initial replication queues behind a slow one, and a limit can be lifted while it throttles a session.
    p1.cli(["settings", "set", "maximum_initial_copies=1", "--wait"]);
    p1.cli(["vm", "set", "slow", "--limit", "0.1"]);
    put(p1, "next", 2);
    p1.cli(["vm", "enable", "next", "--to", R_CAP, "--frequency", "30"]);
    eventually(SOON, "the second initial replication to be queued", || {
        let shown = shown(p1, "next")?;
        if shown["activity"] == "queued" { Ok(()) } else { Err(shown.to_string()) }
    });
    let before = number(&shown(p1, "slow").unwrap()["wire_bytes"]);
    assert!(before < DISK, "the first one has not finished");
    p1.cli(["vm", "set", "slow", "--limit", "unlimited"]);
    for vm in ["slow", "next"] {
        wait_for_new_points(r1, vm);
        assert_eq!(number(&shown(p1, vm).unwrap()["sent_bytes"]), DISK, "{vm}: no byte was sent twice");
    }

    // The cluster's limit is divided by the nodes that send.
    put(p2, "other", 3);
    p2.cli(["vm", "enable", "other", "--to", R_CAP, "--frequency", "30"]);
    wait_for_new_points(r1, "other");
    p1.cli(["settings", "set", "bandwidth_limit=00:00-24:00=80", "--wait"]);
    for (node, vm) in [(p1, "slow"), (p1, "next"), (p2, "other")] {
        eventually(SOON, &format!("{vm} to get its share of the bandwidth"), || {
            let shown = shown(node, vm)?;
            if shown["limited_to_kbit"] == 40_000 { Ok(()) } else { Err(shown.to_string()) }
        });
    }
    changed_in_place(p1, r1);
}

#[test]
fn slow_change_set_does_not_block_replication_of_other_vms() {
    let r = replicas().node("r1").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    let (p1, r1) = (p.first(), r.first());
    p1.cli(["settings", "set", "maximum_active_transfers=1", "--wait"]);
    put(p1, "slow", 1);
    p1.cli(["vm", "enable", "slow", "--to", R_CAP, "--frequency", "30", "--timeout", "120s"]);
    wait_for_new_points(r1, "slow");
    // At 0.1 Mbit/s this takes more than four minutes.
    p1.cli(["vm", "set", "slow", "--limit", "0.1"]);
    // Pause, so that the write is not split over two change sets.
    p1.cli(["vm", "pause", "slow", "--wait"]);
    write(&p1.vm_path().join("slow").join("vda.raw"), &noise(PART, 7), 0);
    p1.cli(["vm", "resume", "slow"]);
    let sending = |word: &str| {
        eventually(LONG, &format!("slow to be {word}"), || {
            let shown = shown(p1, "slow")?;
            let big = shown["pending_bytes"].as_u64().is_some_and(|bytes| bytes >= PART);
            if shown["activity"] == "sending" && big { Ok(shown) } else { Err(shown.to_string()) }
        })
    };
    let before = sending("under way");
    put(p1, "quick", 2);
    p1.cli(["vm", "enable", "quick", "--to", R_CAP, "--frequency", "30", "--timeout", "120s"]);
    for _ in 0..3 {
        wait_for_new_points(r1, "quick");
    }
    let after = sending("still under way");
    assert_eq!(before["sent_point"], after["sent_point"], "one change set, all the time: {before}, {after}");
    assert!(number(&after["wire_bytes"]) > number(&before["wire_bytes"]), "it continues when its turn comes");
    p1.cli(["vm", "set", "slow", "--limit", "unlimited"]);
    wait_for_new_points(r1, "slow");
}

fn changed_in_place(p1: &Node, r1: &Node) {
    for (arguments, word) in [
        (&["vm", "set", "slow", "--limit", "0"][..], "pause"),
        (&["vm", "set", "slow", "--limit", "08:00-18:00=5, 12:00-13:00=1"], "overlap"),
        (&["vm", "set", "slow", "--limit", "later=5"], "mon-fri"),
        (&["vm", "set", "slow"], "--limit"),
        (&["vm", "set", "slow", "--recovery-points", "25"], "0 to 24"),
        (&["settings", "set", "bandwidth_limit=08:00-18:00=0, else=5"], "pause"),
        (&["settings", "set", "bandwidth_limit=mon=5, mon-tue=6"], "overlap"),
        (&["settings", "set", "maximum_initial_copies=0"], "1 to 1024"),
    ] {
        let refused = p1.call(arguments.iter().copied());
        assert_eq!(refused.code, Some(2), "{arguments:?}: {refused}");
        assert!(refused.stderr.contains(word), "{arguments:?}: {refused}");
    }
    let refused = r1.call(["vm", "set", "slow", "--limit", "5"]);
    assert_eq!(refused.code, Some(3), "it can be changed only at the primary site: {refused}");
    let set = p1.cli(["vm", "set", "slow", "--frequency", "900", "--recovery-points", "2"]);
    assert_eq!((number(&set["frequency_seconds"]), number(&set["recovery_points"])), (900, 2), "{set}");
    let there = shown(r1, "slow").unwrap();
    assert_eq!((number(&there["frequency_seconds"]), number(&there["recovery_points"])), (900, 2), "{there}");
    r1.wait_for(LONG, "two older points beside the newest", ["point", "list", "slow"], |points| {
        points.as_array().unwrap().iter().filter(|point| point["kept_at"].is_null()).count() == 3
    });
    wait_for_new_points(r1, "slow");
}
