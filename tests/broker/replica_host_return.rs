//! Replica hosts that return: without their storage, after reassignment, or before the timeout.

use std::fs;
use std::path::Path;

use landfall_kit::process::{Cluster, VmFolder, eventually, pair_with_one_copy};
use landfall_proto::id::Epoch;
use landfall_proto::message::data::Welcome;
use serde_json::Value;

use crate::protocol_client::Intruder;
use crate::stage::{
    LONG, R_CAP, SOON, WORK, check, enable, export, found, newest, number, one_to_one, primaries, put, replica_host,
    replicas, text, wait_for_new_points, workload,
};

/// Returns the file names in a folder, except those of the storage probe.
fn reasons(shown: &Value) -> String {
    let reasons = shown["health_reasons"].as_array().into_iter().flatten();
    reasons.filter_map(Value::as_str).collect::<Vec<_>>().join("; ")
}

/// The plain names in a folder, but for what a probe of the storage leaves.
fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    entries.filter(|name| !name.starts_with(".landfall")).collect()
}

/// Simulates a host that boots before its replica storage is mounted.
#[test]
fn unmounted_replica_storage_is_reported_and_replication_resumes_after_mount() {
    let (p, r) = one_to_one();
    let (r1, p1) = (r.first(), p.first());
    wait_for_new_points(r1, WORK);
    let away = r1.folder().join("unmounted");
    r1.lose();
    let before = newest_in(&r1.storage_path());
    fs::rename(r1.storage_path(), &away).unwrap();
    fs::create_dir(r1.storage_path()).unwrap();
    r1.start_and_wait();

    let shown = r1.wait_for(LONG, "the fault to be shown", ["vm", "show", WORK], |shown| {
        reasons(shown).contains("holds no recovery point")
    });
    assert_eq!(shown["health"], "critical", "{shown}");
    let refused = r1.try_cli(["point", "list", WORK]).unwrap_err();
    assert!(refused.message.contains("holds no recovery point"), "{refused}");
    p1.wait_for(LONG, "the primary to be refused", ["vm", "show", WORK], |shown| {
        let fault = reasons(shown);
        fault.contains("holds no recovery point")
    });
    assert_eq!(names(&r1.storage_path()), Vec::<String>::new(), "nothing is made at the mount point");

    fs::remove_dir_all(r1.storage_path()).unwrap();
    fs::rename(&away, r1.storage_path()).unwrap();
    eventually(LONG, "the points to be listed again", || {
        let now = newest(r1, WORK)?;
        if now >= before { Ok(()) } else { Err(now.to_string()) }
    });
    wait_for_new_points(r1, WORK);
    let folder = r.folder().join("exported");
    export(r1, WORK, None, &folder).unwrap();
    check(r1, &folder);
}

/// The old replica host redirects later sessions for the lost replica, whatever their epoch.
#[test]
fn replica_with_lost_files_is_reassigned_and_other_replicas_on_the_host_stay() {
    let r = replicas().node("r1").node("r2").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    r.first().cli(["settings", "set", "node_down_after=2s", "rehome_without_copy_after=3s"]);
    let p1 = p.first();
    let (work, second) = (workload(WORK), VmFolder::new("second").disk("vda", 1 << 20, 2));
    put(&work, p1);
    second.create_in(&p1.vm_path()).unwrap();
    found(p1, second.name());
    enable(p1, WORK);
    enable(p1, second.name());
    newest_at(&r, second.name());
    wait_for_new_points(r.first(), WORK);
    let old = r.node(&replica_host(r.first(), WORK));
    let other = r.nodes().iter().find(|node| node.name() != old.name()).unwrap();
    if replica_host(r.first(), second.name()) != old.name() {
        r.first().cli(["vm", "move", second.name(), "--to", old.name(), "--timeout", "120s"]);
    }
    let before = r.first().cli(["vm", "locate", WORK]);
    let neighbour = r.first().cli(["vm", "locate", second.name()]);

    old.lose();
    let away = old.folder().join("lost");
    fs::rename(old.storage_path().join(work.uuid().to_string()), &away).unwrap();
    old.start_and_wait();
    let after = other
        .wait_for(LONG, "the lost replica to get a new host", ["vm", "locate", WORK], |at| at["node"] == other.name());
    assert!(number(&after["epoch"]) > number(&before["epoch"]), "{before} {after}");
    newest_at(&r, WORK);
    wait_for_new_points(other, WORK);
    let still = other.cli(["vm", "locate", second.name()]);
    assert_eq!((&still["node"], &still["epoch"]), (&neighbour["node"], &neighbour["epoch"]), "the neighbour stays");
    assert!(!old.storage_path().join(work.uuid().to_string()).exists(), "nothing was made where files are missing");

    let intruder = Intruder::as_node(p1, old);
    intruder.is_sent_on(old, &work, [number(&before["epoch"]), number(&after["epoch"])], other);
    let stranger = VmFolder::new("never-placed").disk("vda", 1 << 20, 9);
    let welcome = intruder.opens(old, &stranger, Epoch::from_number(number(&after["epoch"])));
    assert_eq!(welcome, Welcome::NotHere);
}

/// Waits until `vm` has a listed point.
fn newest_at(r: &Cluster, vm: &str) -> u64 {
    eventually(LONG, &format!("a point of {vm}"), || newest(r.first(), vm))
}

#[test]
fn replica_host_that_returns_before_the_timeout_keeps_its_replica() {
    let r = replicas().node("r1").node("r2").witness("rw").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    r.first().cli(["settings", "set", "node_down_after=2s", "rehome_without_copy_after=10m"]);
    put(&workload(WORK), p.first());
    enable(p.first(), WORK);
    wait_for_new_points(r.first(), WORK);
    let lost = r.node(&replica_host(r.first(), WORK));
    let left = r.data_nodes().find(|node| node.name() != lost.name()).unwrap();
    let before = left.cli(["vm", "locate", WORK]);
    let point = newest(left, WORK).unwrap();
    lost.lose();
    left.wait_until_down(LONG, lost.name());
    assert!(newest(left, WORK).is_err(), "no other host has the points");

    lost.start_and_wait();
    eventually(LONG, "the points to be listed again", || {
        let now = newest(left, WORK)?;
        if now >= point { Ok(()) } else { Err(now.to_string()) }
    });
    wait_for_new_points(left, WORK);
    let after = left.cli(["vm", "locate", WORK]);
    assert_eq!((&after["node"], &after["epoch"]), (&before["node"], &before["epoch"]), "it was never reassigned");
    let points = left.cli(["point", "list", WORK]);
    let unreachable = points.as_array().unwrap().iter().any(|point| point["state"] != "listed");
    assert!(!unreachable, "{points}");
    let folder = r.folder().join("exported");
    export(left, WORK, None, &folder).unwrap();
    check(left, &folder);
}

#[test]
fn replica_host_lost_before_the_first_connection_is_replaced_without_waiting() {
    let r = replicas().node("r1").node("r2").witness("rw").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    // The replica site does not mark the host down during the test, so the primary must request a new placement.
    r.first().cli(["settings", "set", "node_down_after=1h"]);
    let p1 = p.first();
    let vm = VmFolder::new("later").disk("vda", 1 << 20, 5);
    vm.create_in(&p1.vm_path()).unwrap();
    found(p1, vm.name());
    // The host is chosen now, but gets no data before the initial replication starts.
    p1.cli(["vm", "enable", vm.name(), "--to", R_CAP, "--frequency", "30", "--start", "+1h"]);
    let before = r.first().cli(["vm", "locate", vm.name()]);
    let lost = r.node(&text(&before["node"]));
    assert!(lost.events().iter().all(|event| event["kind"] != "replica_receiving"), "{:?}", lost.events());
    let left = r.data_nodes().find(|node| node.name() != lost.name()).unwrap();
    // The witness makes a majority, so this host may apply the placement later.
    eventually(SOON, "the placement", || left.try_cli(["vm", "locate", vm.name()]));
    lost.lose();
    assert_eq!(left.cli(["vm", "locate", vm.name()]), before, "no sender has connected, and nothing has moved");
    p1.cli(["vm", "resume", vm.name()]);
    let after = left.wait_for(LONG, "the primary to be given another host", ["vm", "locate", vm.name()], |at| {
        at["node"] == left.name()
    });
    assert!(number(&after["epoch"]) > number(&before["epoch"]), "{before} {after}");
    eventually(LONG, "the first point", || newest(left, vm.name()));
    p1.wait_for(SOON, "the primary to report no error", ["vm", "show", vm.name()], |shown| {
        shown["fault"].is_null() && text(&shown["replica_host"]).starts_with(left.name())
    });
}

/// The newest point that the only replica in `location` lists, read from its file names.
fn newest_in(location: &Path) -> u64 {
    let replica = location.join(names(location).first().unwrap());
    let points = names(&replica).into_iter().filter_map(|name| {
        let name = name.strip_suffix(".qcow2")?.to_owned();
        name.rsplit_once('-')?.1.parse().ok()
    });
    points.max().unwrap()
}
