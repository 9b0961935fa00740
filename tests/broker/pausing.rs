//! Pausing replication at either site, scheduled starts, and resyncs.

use std::fs;
use std::time::{Duration, Instant};

use landfall_kit::process::{Cluster, Node, eventually, pair_with_one_copy};
use serde_json::Value;

use crate::stage::{
    LONG, P_CAP, R_CAP, SLACK, SOON, WORK, check, enable, export, hashes, newest, number, one_to, one_to_one,
    primaries, put, replica_host, replicas, text, wait_for_new_points, workload,
};

/// The time limit for a sender to resume. It is notified, and does not wait for its next retry.
const RESUMED_WITHIN: Duration = Duration::from_secs(5);

/// The number of polls in which the newest point must not change. Change sets are due every 300 ms.
const QUIET_LOOKS: u32 = 40;

#[test]
fn pause_at_either_site_survives_restarts_and_moves_and_resume_sends_only_changes() {
    let r = replicas().node("r1").node("r2").start();
    let p = primaries(&["p1", "p2"]).start();
    pair_with_one_copy(&p, &r);
    put(&workload(WORK), p.first());
    enable(p.first(), WORK);
    wait_for_new_points(r.first(), WORK);
    paused_at_the_primary(&p, &r);
    paused_at_the_replica(&p, &r);
    check_manual_resync(&p, &r);
}

#[test]
fn timed_pause_expires_automatically_but_does_not_end_an_indefinite_pause() {
    let (p, r) = one_to_one();
    let p1 = p.first();
    let shown = p1.cli(["vm", "pause", WORK, "--for", "10s", "--wait"]);
    assert!(shown["notes"].to_string().contains("replication resumes automatically at"), "{shown}");
    p1.restart_agent();
    wait_for_new_points(r.first(), WORK);

    p1.cli(["vm", "pause", WORK]);
    let shown = p1.cli(["vm", "pause", WORK, "--for", "1s"]);
    assert!(!shown["notes"].to_string().contains("replication resumes automatically at"), "{shown}");
    assert!(shown["notes"].to_string().contains("--for does not end the pause"), "{shown}");
    wait_until_points_stop(&r);
    assert_eq!(p1.cli(["vm", "show", WORK])["state"], "suspended");
}

#[test]
fn paused_at_replica_error_clears_on_resume_even_during_a_long_initial_replication() {
    let r = replicas().node("r1").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    let (p1, r1) = (p.first(), r.first());
    put(&workload(WORK), p1);
    // At 0.1 Mbit/s the copy outlasts the test.
    p1.cli(["vm", "enable", WORK, "--to", R_CAP, "--limit", "0.1", "--start", "+1h"]);
    r1.cli(["vm", "pause", WORK]);
    p1.cli(["vm", "resume", WORK]);
    let fault = || p1.cli(["vm", "show", WORK])["fault"].clone();
    eventually(LONG, "the refusal", || fault()["code"] == "paused_at_replica");
    r1.cli(["vm", "resume", WORK]);
    eventually(LONG, "the refusal to be forgotten", || fault().is_null());
    assert_eq!(r1.cli(["point", "list", WORK]), Value::Array(Vec::new()));
}

#[test]
fn pausing_replication_with_the_wait_option_is_refused_at_the_replica_site() {
    let (_p, r) = one_to_one();
    let failure = r.first().try_cli(["vm", "pause", WORK, "--wait"]).unwrap_err();
    assert_eq!(failure.code, "is_replica_here", "{failure}");
    wait_for_new_points(r.first(), WORK);
}

#[test]
fn reenabling_without_options_keeps_the_recovery_point_count() {
    let (p, _r) = one_to_one();
    let p1 = p.first();
    for (options, kept) in [(&[][..], 4), (&["--recovery-points", "0"], 0)] {
        p1.cli(["vm", "disable", WORK]);
        let enable = [&["vm", "enable", WORK, "--to", R_CAP, "--timeout", "120s"], options].concat();
        let shown = eventually(LONG, "the replication to begin again", || p1.try_cli(enable.clone()));
        assert_eq!(shown["recovery_points"], kept, "{shown}");
    }
}

#[test]
fn reinstalled_primary_site_keeps_retention_and_waits_for_unreachable_replica_host() {
    let r = replicas().node("r1").node("r2").witness("rw").start();
    let mut p = one_to(&r);
    // More than the default, which would preserve the points by chance.
    p.first().cli(["vm", "set", WORK, "--recovery-points", "14"]);
    let enable = ["vm", "enable", WORK, "--to", R_CAP];
    for command in [&enable[..], &["site", "protect", "--recovery-points", "1"]] {
        let host = r.node(&replica_host(r.first(), WORK));
        // The list cannot tell when there are 14 hourly points, because it has daily and held ones too.
        (0..8).for_each(|_| _ = wait_for_new_points(host, WORK));
        p.first().lose();
        host.cli(["peer", "remove", P_CAP, "--yes"]);
        p = primaries(&["p1"]).start();
        pair_with_one_copy(&p, &r);
        put(&workload(WORK), p.first());

        host.stop_agent();
        let answer = p.first().call_within(LONG, command.iter().copied());
        assert_eq!(p.first().cli(["vm", "show", WORK])["state"], "disabled", "{answer}");
        host.continue_agent();

        eventually(LONG, "the replication to begin again", || {
            let answer = p.first().call_within(LONG, command.iter().copied());
            if p.first().cli(["vm", "show", WORK])["state"] == "disabled" { Err(answer.to_string()) } else { Ok(()) }
        });
        assert_eq!(p.first().cli(["vm", "show", WORK])["recovery_points"], 14, "{command:?}");
        wait_for_new_points(host, WORK);
    }
}

#[test]
fn initial_replication_waits_for_its_start_time_and_resync_obeys_the_auto_resync_setting() {
    let r = replicas().node("r1").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    let (p1, r1) = (p.first(), r.first());
    put(&workload(WORK), p1);
    let enable = |start| ["vm", "enable", WORK, "--to", R_CAP, "--frequency", "30", "--start", start];
    let refused = p1.call(enable("+8d"));
    assert_eq!(refused.code, Some(2), "{refused}");
    assert!(refused.stderr.contains("start_at") && refused.stderr.contains("seven days"), "{refused}");
    assert_eq!(r1.cli(["vm", "list"]), Value::Array(vec![]), "a refused start leaves no replica behind");

    let begun = p1.cli(enable("+1h"));
    assert!(begun["starts_at"].is_string(), "{begun}");
    let shown = wait_for_state(p1, "ready_for_initial_replication", "warning");
    assert_eq!(shown["health_details"][0]["code"], "initial_copy_scheduled", "{shown}");
    restart(&p);
    let shown = wait_for_state(p1, "ready_for_initial_replication", "warning");
    assert_eq!((&shown["activity"], number(&shown["sent_bytes"])), (&"scheduled".into(), 0), "{shown}");
    p1.cli(["vm", "resume", WORK]);
    wait_for_new_points(r1, WORK);

    p1.cli(["settings", "set", "auto_resync=never"]);
    lose_indexes(p1);
    p1.wait_for(LONG, "the automatic resync", ["vm", "show", WORK], |shown| shown["compared"]["code"] == "index_lost");
    wait_for_new_points(r1, WORK);
    set_replica_back(r1, p1);
    let shown = wait_for_state(p1, "waiting_to_resynchronize", "critical");
    let reason = &shown["health_details"][0];
    assert_eq!(reason["code"], "resync_required", "{shown}");
    assert!(text(&reason["command"]).starts_with("landfall vm resync "), "{shown}");
    let last = wait_until_points_stop(&r);
    p1.cli(["vm", "resync", WORK]);
    assert!(wait_for_new_points(r1, WORK) > last);
    assert_eq!(p1.cli(["vm", "show", WORK])["compared"]["code"], "asked");

    p1.cli(["settings", "set", "auto_resync="]);
    set_replica_back(r1, p1);
    p1.wait_for(LONG, "the automatic resync", ["vm", "show", WORK], |shown| shown["compared"]["code"] == "diverged");
    wait_for_new_points(r1, WORK);
    let folder = r.folder().join("after-lost-indexes");
    export(r1, WORK, None, &folder).unwrap();
    check(r1, &folder);
}

/// Replaces the replica on `node` with an older copy of itself, as a restore of its storage would.
fn set_replica_back(node: &Node, primary: &Node) {
    let (folder, backup) =
        (node.storage_path().join(text(&node.cli(["vm", "show", WORK])["uuid"])), node.folder().join("backup"));
    node.kill_agent();
    assert!(std::process::Command::new("cp").arg("-a").args([&folder, &backup]).status().unwrap().success());
    node.start_and_wait();
    let newer = wait_for_new_points(node, WORK);
    // The primary misses only the points that were acknowledged to it.
    primary.wait_for(LONG, "the acknowledgement", ["vm", "show", WORK], |shown| {
        shown["durable_point"]["point"].as_u64() >= Some(newer)
    });
    node.kill_agent();
    fs::remove_dir_all(&folder).unwrap();
    fs::rename(&backup, &folder).unwrap();
    node.start_and_wait();
}

/// Removes every index of the sender on `node`, as a damaged file system would.
fn lose_indexes(node: &Node) {
    let senders = fs::read_dir(node.data_dir().join("senders")).unwrap();
    let folders: Vec<_> = senders.map(|sender| sender.unwrap().path().join("index")).collect();
    eventually(SOON, "an index file to delete", || {
        // The sender renames its files concurrently, so some may already be gone.
        let files = folders.iter().flat_map(|folder| fs::read_dir(folder).into_iter().flatten().flatten());
        let lost = files.filter(|file| fs::remove_file(file.path()).is_ok()).count();
        if lost > 0 { Ok(()) } else { Err(format!("{folders:?} are empty")) }
    });
}

/// Waits until `node` shows the VM in `state` and `health`.
#[track_caller]
fn wait_for_state(node: &Node, state: &str, health: &str) -> Value {
    node.wait_for(
        LONG,
        &format!("{WORK} to be {state} and {health} at {}", node.name()),
        ["vm", "show", WORK],
        |shown| shown["state"] == state && shown["health"] == health,
    )
}

/// Waits until no more points arrive, and returns the newest.
fn wait_until_points_stop(r: &Cluster) -> u64 {
    let (mut last, mut looks) = (0, 0);
    eventually(LONG, "no more points", || {
        let now = newest(r.first(), WORK)?;
        looks = if now == last { looks + 1 } else { 0 };
        last = now;
        if looks >= QUIET_LOOKS { Ok(last) } else { Err(format!("point {last}, {looks} looks")) }
    })
}

fn restart(cluster: &Cluster) {
    for node in cluster.nodes() {
        node.kill_agent();
    }
    cluster.start_agents();
    for node in cluster.nodes() {
        node.wait_ready();
        crate::stage::owner(node);
    }
}

/// Moves the replica to the other node, whose name it returns.
fn moved(r: &Cluster) -> &'static str {
    let to = if replica_host(r.first(), WORK) == "r1" { "r2" } else { "r1" };
    r.first().cli(["vm", "move", WORK, "--to", to, "--timeout", "120s"]);
    assert_eq!(replica_host(r.first(), WORK), to, "a replica moves while it is paused");
    to
}

fn paused_at_the_primary(p: &Cluster, r: &Cluster) {
    let [p1, p2] = ["p1", "p2"].map(|name| p.node(name));
    let answer = p2.cli(["vm", "pause", WORK]);
    assert_eq!((&answer["state"], &answer["health"]), (&"suspended".into(), &"warning".into()), "{answer}");
    let last = wait_until_points_stop(r);
    assert_eq!(wait_for_state(p1, "suspended", "warning")["activity"], "paused");

    restart(p);
    restart(r);
    let shown = wait_for_state(p1, "suspended", "warning");
    assert_eq!(shown["vm_state"], "running", "{shown}");
    assert_eq!(wait_until_points_stop(r), last, "it stays paused across restarts");

    // The VM migrates to another host meanwhile, and the sender role follows it.
    fs::rename(p1.vm_path().join(WORK), p2.vm_path().join(WORK)).unwrap();
    p1.wait_for(LONG, "p2 to become the sender", ["vm", "show", WORK], |shown| {
        let host = shown["primary_host"].as_str().unwrap_or_default();
        host.starts_with("p2") && shown["state"] == "suspended"
    });
    assert_eq!(wait_until_points_stop(r), last, "a new sender is paused, too");
    let to = moved(r);
    p1.wait_for(
        SOON,
        "the primary to show where its replica is, though it sends nothing there",
        ["vm", "show", WORK],
        |shown| shown["replica_host"] == to,
    );

    let sent_before = number(&p2.cli(["vm", "show", WORK])["sent_bytes"]);
    p1.cli(["vm", "resume", WORK]);
    assert!(wait_for_new_points(r.first(), WORK) > last);
    let shown = p2.wait_for(SOON, "statistics from the new sender", ["vm", "show", WORK], |shown| {
        shown["sent_bytes"].as_u64() > Some(sent_before)
    });
    assert!(number(&shown["sent_bytes"]) - sent_before < 2 << 20, "changes are sent, not copies: {shown}");
}

fn paused_at_the_replica(p: &Cluster, r: &Cluster) {
    let [r1, r2] = ["r1", "r2"].map(|name| r.node(name));
    r1.cli(["vm", "pause", WORK]);
    let last = wait_until_points_stop(r);
    wait_for_state(r2, "suspended", "critical");
    let shown = wait_for_state(p.first(), "suspended", "critical");
    assert_eq!(shown["fault"]["code"], "paused_at_replica", "{shown}");
    let reason = &shown["health_details"][0];
    assert_eq!((&reason["code"], &reason["severity"]), (&"paused_at_replica".into(), &"critical".into()), "{shown}");
    assert_eq!(reason["message"], shown["health_reasons"][0]);
    // The resume command must run at the other site, so it is in the message and not in `command`.
    assert!(text(&reason["message"]).contains("`landfall vm resume "), "{shown}");
    assert!(text(&reason["command"]).starts_with("landfall vm show "), "{shown}");
    assert!(text(&shown["fault"]["remedy"]).contains("landfall vm resume"), "{shown}");

    let to = moved(r);
    restart(p);
    restart(r);
    wait_for_state(p.first(), "suspended", "critical");
    assert_eq!(wait_until_points_stop(r), last, "it stays paused across restarts and a move");

    let begun = Instant::now();
    r2.cli(["vm", "resume", WORK]);
    eventually(LONG, "a point after the pause", || match newest(r2, WORK) {
        Ok(point) if point > last => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let took = begun.elapsed();
    assert!(took < RESUMED_WITHIN + SLACK, "the sender continued only {took:?} after the replica was resumed");
    let told = |node: &Node| node.log().contains("replica_resumed");
    assert!(p.nodes().iter().any(told), "the sender is notified, and does not merely retry");
    wait_for_new_points(r1, WORK);
    let folder = r.folder().join("after-the-pause");
    export(r.node(to), WORK, None, &folder).unwrap();
    check(r.node(to), &folder);
}

fn check_manual_resync(p: &Cluster, r: &Cluster) {
    let before = number(&p.first().cli(["vm", "show", WORK])["sent_bytes"]);
    p.first().cli(["vm", "resync", WORK]);
    p.first().wait_for(LONG, "the comparison", ["vm", "show", WORK], |shown| shown["compared"]["code"] == "asked");
    wait_for_new_points(r.first(), WORK);
    let shown = p.first().cli(["vm", "show", WORK]);
    assert_eq!(shown["source"], "index", "one resync, then the indexes are used again: {shown}");
    let sent = number(&shown["sent_bytes"]).saturating_sub(before);
    assert!(sent < 4 << 20, "{sent} bytes were sent for the resync");
    let counted = &shown["statistics"];
    assert!(number(&counted["cycles"]) > 0 && number(&counted["sent_bytes_max"]) > 0, "{shown}");
    let skew = shown["clock_skew_ms"].as_i64().expect("the other side's clock was asked for");
    assert!(skew.abs() < 2_000, "both sites are one machine: {shown}");
    assert!(number(&shown["durable_point"]["point"]) <= number(&shown["sent_point"]["point"]), "{shown}");
    let reset = r.first().call(["vm", "reset-statistics", WORK]);
    assert_eq!(reset.code, Some(3), "the replica's side counts nothing: {reset}");
    let reset = p.first().cli(["vm", "reset-statistics", WORK]);
    assert!(reset["statistics"]["since"].as_str() > counted["since"].as_str(), "{reset}");
    assert!(number(&reset["statistics"]["cycles"]) < number(&counted["cycles"]), "{reset}");

    // The resync runs only once, even if the sender restarts.
    let at = shown["compared"]["at"].clone();
    p.first().cli(["vm", "pause", WORK]);
    let last = wait_until_points_stop(r);
    p.first().cli(["vm", "resume", WORK]);
    assert!(wait_for_new_points(r.first(), WORK) > last);
    assert_eq!(p.first().cli(["vm", "show", WORK])["compared"]["at"], at);

    // The newest point of a stopped VM equals its disks.
    p.first().cli(["vm", "resync", WORK]);
    wait_for_new_points(r.first(), WORK);
    let folder = r.folder().join("after-the-comparison");
    let at = replica_host(r.first(), WORK);
    export(r.node(&at), WORK, None, &folder).unwrap();
    check(r.node(&at), &folder);
    assert_eq!(hashes(&folder).len(), 2);
}
