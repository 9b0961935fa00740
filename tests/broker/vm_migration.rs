//! A VM that migrates between the hosts of its primary site.

use landfall_kit::process::{Cluster, Node, entry, eventually, pair_with_one_copy};
use serde_json::Value;

use crate::stage::{
    DISKS, LONG, SOON, WORK, check, enable, export, newest, number, primaries, put, replicas, runs_at, text,
    wait_for_new_points, workload,
};

/// What may be sent after a migration: 2 % of the first disk.
const MIGRATION_MAX: u64 = DISKS[0].1 / 50;

#[test]
fn migrated_vm_needs_no_full_copy_and_a_vm_on_two_hosts_is_a_conflict() {
    let r = replicas().node("r1").start();
    let p = primaries(&["p1", "p2", "p3"]).create();
    let [p1, p2, p3] = ["p1", "p2", "p3"].map(|name| p.node(name));
    for node in [p1, p2] {
        node.start_and_wait();
    }
    p.init_first();
    join(p1, p2);
    pair_with_one_copy(&p, &r);
    put(&workload(WORK), p1);
    enable(p1, WORK);
    wait_for_new_points(r.first(), WORK);
    check_migration(&r, p1, p2);

    // R does not know this host yet, so the sites must exchange their member lists.
    p3.start_and_wait();
    join(p1, p3);
    check_migration(&r, p2, p3);
    conflict(&r, p3, p1);
}

fn join(at: &Node, node: &Node) {
    node.join_through(at);
    eventually(SOON, "the members to see each other", || {
        let seen = entry(&at.cli(["node", "list"]), node.name());
        if seen["state"] == "up" { Ok(()) } else { Err(seen.to_string()) }
    });
}

/// Returns the state at the replica site that a migration must not change.
fn replica_site_state(r: &Cluster) -> Vec<Value> {
    let shown = r.first().cli(["vm", "show", WORK]);
    let fields = ["replica_host", "in_sync", "epoch", "connection_point", "storage", "trust_group"];
    let of_vm = fields.iter().map(|field| shown[field].clone());
    let all = ["authorization", "settings"]
        .map(|noun| r.first().cli([noun, if noun == "settings" { "show" } else { "list" }]));
    of_vm.chain(all).collect()
}

fn check_migration(r: &Cluster, from: &Node, to: &Node) {
    let before = replica_site_state(r);
    let listed = newest(r.first(), WORK).unwrap();
    let shown = from.cli(["vm", "show", WORK]);
    let (epoch, sent_before) = (number(&shown["sender_epoch"]), number(&shown["sent_bytes"]));
    std::fs::rename(from.vm_path().join(WORK), to.vm_path().join(WORK)).unwrap();
    let shown = eventually(LONG, &format!("{} to send", to.name()), || {
        let shown = to.try_cli(["vm", "show", WORK]).map_err(|failure| failure.to_string())?;
        let sends = shown["primary_host"].as_str().is_some_and(|host| host.starts_with(to.name()));
        // The counter includes the bytes that earlier hosts sent.
        let done = sends && shown["last_point_at"].is_string() && number(&shown["sent_bytes"]) > sent_before;
        if done { Ok(shown) } else { Err(shown.to_string()) }
    });
    assert!(number(&shown["sender_epoch"]) > epoch);
    // The new sender's first change set is the result of the resync.
    let sent = number(&shown["sent_bytes"]) - sent_before;
    assert!(sent < MIGRATION_MAX, "{sent} bytes were sent after a migration");
    let told = to.log();
    assert!(told.contains("compared"), "the new sender compares instead of sending:\n{told}");
    runs_at(to, WORK);
    assert!(wait_for_new_points(r.first(), WORK) > listed);
    assert_eq!(replica_site_state(r), before);
    let folder = r.folder().join(format!("from-{}", to.name()));
    export(r.first(), WORK, None, &folder).unwrap();
    check(r.first(), &folder);
}

fn conflict(r: &Cluster, sender: &Node, rival: &Node) {
    let copy = put(&workload(WORK), rival);
    let shown = sender.wait_for(LONG, "the conflict to be seen", ["vm", "show", WORK], |shown| {
        // Do not wait on health: an answer that began before the commit already shows it as critical.
        shown["rivals"] != Value::Array(Vec::new())
    });
    assert_eq!(shown["health"], "critical");
    assert_eq!(shown["rivals"], Value::from(vec![rival.name()]));
    assert!(text(&shown["primary_host"]).starts_with(sender.name()), "{shown}");
    assert!(shown["health_reasons"][0].as_str().unwrap().contains("more than one host"), "{shown}");
    // A change set in flight at the commit of the conflict may still arrive, but no later one.
    let mut quiet = 0;
    let mut last = newest(r.first(), WORK).unwrap();
    eventually(LONG, "sending to stop", || {
        let now = newest(r.first(), WORK).unwrap();
        quiet = if now == last { quiet + 1 } else { 0 };
        last = now;
        quiet >= 40
    });

    std::fs::remove_dir_all(copy).unwrap();
    sender.wait_for(LONG, "the conflict to end", ["vm", "show", WORK], |shown| {
        shown["rivals"] == Value::Array(Vec::new())
    });
    assert!(wait_for_new_points(r.first(), WORK) > last);
    let shown = sender.cli(["vm", "show", WORK]);
    assert!(text(&shown["primary_host"]).starts_with(sender.name()), "{shown}");
    let folder = r.folder().join("after-the-conflict");
    export(r.first(), WORK, None, &folder).unwrap();
    check(r.first(), &folder);
}
