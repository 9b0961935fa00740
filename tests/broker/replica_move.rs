//! Moving a replica between hosts during replication.

use landfall_kit::process::{Cluster, NodeSpec, eventually};

use crate::stage::{
    DISKS, LONG, R_CAP, WORK, check, export, newest, number, one_to, replica_host, replicas, text, wait_for_new_points,
    workload,
};

/// The limit for all change sets of a test. The guest rewrites only a small part of the disks.
const CHANGES_MAX: u64 = DISKS[0].1 / 4;

#[test]
fn primary_sends_to_the_new_host_of_a_moved_replica_after_being_notified() {
    let r = replicas().node("r1").node("r2").start();
    check_primary_follows_moves(&r);
    let told = r.nodes().iter().any(|node| events(&r, node.name()).iter().any(|event| event == "replica_moved"));
    assert!(told, "the hand-over is an event");
}

#[test]
fn primary_finds_the_new_host_of_a_moved_replica_without_being_notified() {
    let quiet = |name| NodeSpec::new(name).with_testing("drop_moved_notices = true");
    let r = replicas().spec(quiet("r1")).spec(quiet("r2")).start();
    check_primary_follows_moves(&r);
    for node in r.nodes() {
        assert!(node.log().contains("notices of moved replicas are dropped"), "the test's setting is printed");
    }
}

fn check_primary_follows_moves(r: &Cluster) {
    let p = one_to(r);
    wait_for_new_points(r.first(), WORK);
    let mut records = 0;
    for turn in 0..2 {
        let from = replica_host(r.first(), WORK);
        let to = if from == "r1" { "r2" } else { "r1" };
        let before = r.first().cli(["vm", "locate", WORK]);
        let listed = newest(r.first(), WORK).unwrap();
        let sent = number(&p.first().cli(["vm", "show", WORK])["sent_bytes"]);

        // Run the command at the source host, then at the destination host.
        let at = if turn == 0 { &from } else { to };
        let after = r.node(at).cli(["vm", "move", WORK, "--to", to, "--timeout", "120s"]);
        assert_eq!(after["node"], to);
        assert!(number(&after["epoch"]) > number(&before["epoch"]), "{before} {after}");
        let next = wait_for_new_points(r.first(), WORK);
        assert!(next > listed);
        p.first().wait_for(LONG, "the primary to name the new replica host", ["vm", "show", WORK], |shown| {
            text(&shown["replica_host"]).starts_with(to) && shown["fault"].is_null()
        });
        assert_eq!(p.first().cli(["vm", "locate", WORK])["epoch"], after["epoch"]);
        let shown = p.first().cli(["vm", "show", WORK]);
        assert_eq!((&shown["source"], &shown["connection_point"]), (&"index".into(), &R_CAP.into()));
        let sent = number(&shown["sent_bytes"]) - sent;
        assert!(sent < CHANGES_MAX, "nothing is sent again after a move: {sent} bytes");

        // The old points moved too, and can be restored there.
        let points = r.first().cli(["point", "list", WORK]);
        let oldest = number(&points[0]["point"]);
        let folder = r.folder().join(format!("turn-{turn}"));
        match export(r.first(), WORK, Some(oldest), &folder) {
            Ok(_) => records = check(r.first(), &folder).max(records),
            Err(failure) => assert_eq!(failure.code, "not_found", "retention pruned the point meanwhile: {failure}"),
        }
        let unregistered = r.node(&from).vm_path().join(workload(WORK).uuid().to_string());
        eventually(LONG, "the old replica host to unregister the VM", || !unregistered.join("vm.toml").exists());
    }
    let folder = r.folder().join("last");
    export(r.first(), WORK, None, &folder).unwrap();
    assert!(check(r.first(), &folder) >= records);
}

#[test]
fn replica_move_completes_when_source_or_destination_agent_is_killed() {
    let r = replicas().node("r1").node("r2").node("r3").start();
    let _primary = one_to(&r);
    let mut listed = wait_for_new_points(r.first(), WORK);
    for turn in 0..3 {
        let from = replica_host(r.first(), WORK);
        let others: Vec<&str> = ["r1", "r2", "r3"].into_iter().filter(|name| *name != from).collect();
        let (to, third) = (others[0], others[1]);
        let moved = || {
            let told = r.node(third).try_cli(["vm", "move", WORK, "--to", to, "--timeout", "60s"]);
            match told.map_err(|failure| failure.to_string())? {
                at if at["node"] == to => Ok(()),
                at => Err(at.to_string()),
            }
        };
        std::thread::scope(|scope| {
            let moving = scope.spawn(|| eventually(LONG, "the replica to have moved", moved));
            // Kill the source, the destination, then both. An interrupted copy is resumed or restarted.
            for name in [&[from.as_str()][..], &[to], &[to, &from]][turn] {
                r.node(name).restart_agent();
            }
            moving.join().unwrap();
        });
        assert_eq!(replica_host(r.node(third), WORK), to, "turn {turn}");
        // A restarted agent answers from an older state until it has caught up.
        for node in r.nodes() {
            node.wait_for(LONG, &format!("{} to know the replica host", node.name()), ["vm", "locate", WORK], |at| {
                at["node"] == to
            });
        }
        let next = wait_for_new_points(r.first(), WORK);
        assert!(next > listed, "turn {turn}: what was acknowledged is listed");
        listed = next;
        let folder = r.folder().join(format!("killed-{turn}"));
        export(r.first(), WORK, None, &folder).unwrap();
        check(r.first(), &folder);
    }
}

/// Returns the kinds of the events of `node`.
pub fn events(cluster: &Cluster, node: &str) -> Vec<String> {
    let answer = cluster.node(node).call(["event", "tail", "--recent", "1000", "--no-follow", "-o", "json"]);
    assert_eq!(answer.code, Some(0), "{answer}");
    let kind = |line: &str| serde_json::from_str::<serde_json::Value>(line).ok()?["kind"].as_str().map(str::to_owned);
    answer.stdout.lines().filter_map(kind).collect()
}
