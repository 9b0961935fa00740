//! Named fault schedules. Each ends by checking that every acknowledged point is on every member of the in-sync set.

use std::fs;

use landfall_kit::process::{Cluster, Node, NodeSpec, eventually, quick};

use crate::links::Links;
use crate::oracle::every_member_has_what_was_acknowledged;
use crate::setup::{held_by, in_sync, in_sync_at, members, noted, other, replicate, replicated};
use crate::stage::{DISKS, LONG, WORK, newest, number, primaries, replica_host, replicas, wait_for_new_points};

/// Two nodes that keep replicas, and a witness.
fn two_hosts_and_witness() -> Cluster {
    replicas().node("r1").node("r2").witness("rw").start()
}

/// Returns the newest point that was acknowledged to the primary.
fn acknowledged(p: &Cluster) -> u64 {
    number(&p.first().cli(["vm", "show", WORK])["durable_point"]["point"])
}

#[test]
fn lagging_second_copy_does_not_take_over_when_the_replica_host_dies() {
    let r = two_hosts_and_witness();
    let p = replicated(&r, 2);
    let held = r.node(&replica_host(r.first(), WORK));
    let second = other(&r, held.name());
    second.stop_agent();
    in_sync_at(held, &[held.name()]);
    let alone = acknowledged(&p);
    eventually(LONG, "a point that only the replica host has", || {
        let now = acknowledged(&p);
        if now > alone { Ok(()) } else { Err(now.to_string()) }
    });
    held.lose();
    second.continue_agent();
    second.wait_until_down(LONG, held.name());
    assert_eq!(replica_host(second, WORK), held.name(), "a copy that lags does not take over");
    assert_eq!(members(second), Ok(vec![held.name().to_owned()]));

    held.start_and_wait();
    in_sync(second, 2);
    assert!(eventually(LONG, "the replica host's points", || newest(second, WORK)) > alone);
    wait_for_new_points(second, WORK);
    every_member_has_what_was_acknowledged(&p, &r, second);
}

#[test]
fn switching_the_active_replica_between_two_copies_loses_no_acknowledged_recovery_point() {
    let r = two_hosts_and_witness();
    let p = replicated(&r, 2);
    for turn in 0..6 {
        let from = replica_host(r.first(), WORK);
        let to = other(&r, &from);
        let told = acknowledged(&p);
        let at = r.first().cli(["vm", "move", WORK, "--to", to.name(), "--timeout", "120s"]);
        assert_eq!(at["node"], to.name(), "turn {turn}");
        assert_eq!(noted(r.first(), "replica_moved", "bytes"), Some(0), "nothing is copied");
        eventually(LONG, "a point after the move", || {
            let now = acknowledged(&p);
            if now > told { Ok(()) } else { Err(now.to_string()) }
        });
        assert!(newest(r.first(), WORK).unwrap() >= told, "turn {turn}: what was acknowledged is listed");
    }
    in_sync(r.first(), 2);
    every_member_has_what_was_acknowledged(&p, &r, r.first());
}

#[test]
fn returning_replica_host_takes_over_from_a_replacement_that_has_no_recovery_points() {
    let r = two_hosts_and_witness();
    let p = replicated(&r, 2);
    r.first().cli(["settings", "set", "rehome_without_copy_after=2s"]);
    let held = r.node(&replica_host(r.first(), WORK));
    let second = other(&r, held.name());
    second.lose();
    in_sync_at(held, &[held.name()]);
    let told = wait_for_new_points(held, WORK);
    // Suspend the primary, so that the replacement gets no point.
    p.first().stop_agent();
    held.lose();
    second.start_and_wait();
    let seeding = held_by(second, second.name());
    held.start_and_wait();
    let back = held_by(second, held.name());
    assert!(number(&back["epoch"]) > number(&seeding["epoch"]));
    assert!(eventually(LONG, "the replica host's points", || newest(second, WORK)) >= told);
    p.first().continue_agent();
    in_sync(second, 2);
    wait_for_new_points(second, WORK);
    every_member_has_what_was_acknowledged(&p, &r, second);
}

#[test]
fn second_copy_takes_over_when_the_replica_host_loses_its_storage() {
    let r = two_hosts_and_witness();
    let p = replicated(&r, 2);
    let held = r.node(&replica_host(r.first(), WORK));
    let second = other(&r, held.name());
    let away = held.folder().join("away");
    fs::rename(held.storage_path(), &away).unwrap();
    held_by(second, second.name());
    wait_for_new_points(second, WORK);
    let epoch = number(&second.cli(["vm", "locate", WORK])["epoch"]);
    // The host cannot stage data, so it leaves the in-sync set until its storage returns.
    in_sync_at(second, &[second.name()]);
    fs::rename(&away, held.storage_path()).unwrap();
    in_sync(second, 2);
    wait_for_new_points(second, WORK);
    assert_eq!(number(&second.cli(["vm", "locate", WORK])["epoch"]), epoch, "it stays where it is");
    every_member_has_what_was_acknowledged(&p, &r, second);
}

/// An isolated replica host keeps its role for two leases, which is longer than its replacement takes.
const LEASE_MS: i64 = 6000;

#[test]
fn replica_host_cut_off_from_its_cluster_acknowledges_nothing_although_the_primary_reaches_it() {
    let mut links = Links::default();
    let nodes = ["r1", "r2", "r3"].map(|name| NodeSpec::new(name).with_testing(&format!("lease_ms = {LEASE_MS}")));
    let r = links.start(replicas(), nodes.into());
    let p = links.start(primaries(&[]), vec![quick("p1")]);
    replicate(&p, &r, 2);
    let (p1, held) = (p.first(), r.node(&replica_host(r.first(), WORK)));
    let rest: Vec<&Node> = r.nodes().iter().filter(|node| node.name() != held.name()).collect();
    let both = in_sync(held, 2);
    let second = *rest.iter().find(|node| both.contains(&node.name().to_owned())).unwrap();
    // The leader commits a new replica host while the old one's lease is still valid.
    second.cli(["broker", "move", second.name()]);
    for node in &rest {
        links.partition(held, node);
        links.partition(p1, node);
    }
    held_by(second, second.name());
    assert_eq!(members(held), Ok(both), "the old replica host has not learned of its replacement");
    // Points that both copies had staged may still be acknowledged, but none after the first failure.
    let shown = p1.wait_for(LONG, "the primary to be refused", ["vm", "show", WORK], |shown| !shown["fault"].is_null());
    eventually(LONG, "two more attempts to fail", || {
        let now = p1.try_cli(["vm", "show", WORK]).map_err(|failure| failure.to_string())?;
        let failed = |shown: &serde_json::Value| number(&shown["statistics"]["failures"]);
        if failed(&now) > failed(&shown) + 1 { Ok(()) } else { Err(now["statistics"].to_string()) }
    });
    assert_eq!(acknowledged(&p), number(&shown["durable_point"]["point"]), "alone it acknowledges nothing");
    links.heal();
    wait_for_new_points(second, WORK);
    assert_eq!(replica_host(second, WORK), second.name(), "the old replica host does not regain the role");
    in_sync(second, 2);
    every_member_has_what_was_acknowledged(&p, &r, second);
}

#[test]
fn third_host_gets_the_second_copy_when_the_replica_host_stays_down() {
    let r = replicas().node("r1").node("r2").node("r3").start();
    let p = replicated(&r, 2);
    let held = r.node(&replica_host(r.first(), WORK));
    let before = in_sync(held, 2);
    let second = r.data_nodes().find(|node| node.name() != held.name() && before.contains(&node.name().to_owned()));
    let second = second.unwrap();
    let third = r.data_nodes().find(|node| !before.contains(&node.name().to_owned())).unwrap();
    let sent = || number(&p.first().cli(["vm", "show", WORK])["sent_bytes"]);
    let sent_before = sent();
    held.lose();
    held_by(second, second.name());
    let after = eventually(LONG, "another second copy", || match members(second) {
        // The lost host leaves the set once the new replica host notices.
        Ok(members) if members.len() == 2 && !members.contains(&held.name().to_owned()) => Ok(members),
        other => Err(format!("{other:?}")),
    });
    assert!(after.contains(&third.name().to_owned()), "{after:?}");
    wait_for_new_points(second, WORK);
    let sent = sent() - sent_before;
    assert!(sent < DISKS[0].1 / 4, "change sets only, the copy is made here: {sent} bytes");
    every_member_has_what_was_acknowledged(&p, &r, second);
}

#[test]
fn copy_on_a_removed_host_is_recreated_and_copy_count_follows_the_setting() {
    let r = replicas().node("r1").node("r2").node("r3").start();
    let p = replicated(&r, 2);
    let held = replica_host(r.first(), WORK);
    let asked = r.node(&held);
    // The leader cannot be removed, so move the leadership first.
    asked.cli(["broker", "move", &held]);
    let gone = in_sync(asked, 2).into_iter().find(|name| *name != held).unwrap();
    asked.cli(["node", "remove", &gone]);
    let after = eventually(LONG, "another second copy", || match members(asked) {
        Ok(members) if members.len() == 2 && !members.contains(&gone) => Ok(members),
        other => Err(format!("{other:?}")),
    });
    assert!(after.contains(&held), "{after:?}");
    wait_for_new_points(asked, WORK);
    asked.cli(["settings", "set", "copies=1"]);
    in_sync_at(asked, &[&replica_host(asked, WORK)]);
    wait_for_new_points(asked, WORK);
    asked.cli(["settings", "set", "copies=2"]);
    in_sync(asked, 2);
    wait_for_new_points(asked, WORK);
    every_member_has_what_was_acknowledged(&p, &r, asked);
}
