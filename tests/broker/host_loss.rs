//! Loss of the replica host, and of the leader.

use std::time::{Duration, Instant};

use landfall_kit::process::{Cluster, VmFolder, entry, eventually, pair_with_one_copy};
use serde_json::Value;

use crate::protocol_client::Intruder;
use crate::stage::{
    LONG, P_CAP, R_CAP, SOON, WORK, check, enable, export, number, owner, primaries, put, replica_host, replicas, text,
    wait_for_new_points, workload,
};

/// The time limit for a placement after the leader's loss, including the election.
const PLACE_MAX: Duration = Duration::from_secs(20);

#[test]
fn lost_replica_host_and_lost_leader_are_both_replaced() {
    let r = replicas().node("r1").node("r2").witness("rw").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    r.first().cli(["settings", "set", "node_down_after=2s", "rehome_without_copy_after=3s"]);
    put(&workload(WORK), p.first());
    enable(p.first(), WORK);
    // Use the maximum, so that the lost host's points stay listed while three new ones arrive per second.
    p.first().cli(["vm", "set", WORK, "--recovery-points", "24"]);
    let second = VmFolder::new("second").disk("vda", 1 << 20, 2);
    second.create_in(&p.first().vm_path()).unwrap();
    crate::stage::found(p.first(), second.name());
    wait_for_new_points(r.first(), WORK);
    replica_host_dies(&p, &r);
    owner_dies(&p, &r);
}

/// Before the first acknowledgement no data can be lost, so the site does not wait for the host to return.
#[test]
fn replica_host_lost_during_initial_replication_is_replaced_immediately() {
    let r = replicas().node("r1").node("r2").witness("rw").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    // The timeout for a host that has the only copy stays at 15 minutes.
    r.first().cli(["settings", "set", "node_down_after=2s"]);
    put(&workload(WORK), p.first());
    // At 1 Mbit/s the copy takes more than four minutes: nothing is acknowledged.
    p.first().cli(["vm", "enable", WORK, "--to", R_CAP, "--recovery-points", "4", "--limit", "1"]);
    let lost = replica_host(r.first(), WORK);
    let left = if lost == "r1" { "r2" } else { "r1" };
    let (lost, left) = (r.node(&lost), r.node(left));
    eventually(SOON, "the initial replication to start", || {
        let events = lost.events();
        let receives = events.iter().any(|event| event["kind"] == "replica_receiving");
        if receives { Ok(()) } else { Err(format!("{events:?}")) }
    });
    // The witness makes a majority, so this host may apply the placement later.
    let epoch = number(&eventually(SOON, "the placement", || left.try_cli(["vm", "locate", WORK]))["epoch"]);
    assert_eq!(left.cli(["point", "list", WORK]), Value::Array(Vec::new()));
    lost.lose();
    p.first().cli(["vm", "set", WORK, "--limit", "unlimited"]);

    let at =
        left.wait_for(LONG, "the replica to get another host", ["vm", "locate", WORK], |at| at["node"] == left.name());
    assert!(number(&at["epoch"]) > epoch);
    wait_for_new_points(left, WORK);
    let points = left.cli(["point", "list", WORK]);
    let listed = |point: &Value| point["state"] == "listed" && point["copies"] == Value::from(vec![left.name()]);
    assert!(points.as_array().unwrap().iter().all(listed), "nothing was acknowledged by {}: {points}", lost.name());
    let folder = r.folder().join("after-the-first-loss");
    export(left, WORK, None, &folder).unwrap();
    check(left, &folder);
}

fn replica_host_dies(p: &Cluster, r: &Cluster) {
    let lost = replica_host(r.first(), WORK);
    let left = if lost == "r1" { "r2" } else { "r1" };
    let (lost, left) = (r.node(&lost), r.node(left));
    let kept = || [left.cli(["settings", "show"]), left.cli(["authorization", "list"])];
    let before = kept();
    let epoch = number(&left.cli(["vm", "locate", WORK])["epoch"]);
    let known = left.cli(["point", "list", WORK]);
    let known = number(&known.as_array().unwrap().last().unwrap()["point"]);
    // A point is listed before it is acknowledged, and until then its number may be used again.
    eventually(SOON, "the primary to know that point", || {
        p.first().cli(["vm", "show", WORK])["durable_point"]["point"].as_u64() >= Some(known)
    });
    lost.lose();

    let at =
        left.wait_for(LONG, "the replica to get a new host", ["vm", "locate", WORK], |at| at["node"] == left.name());
    assert!(number(&at["epoch"]) > epoch);
    let points = left.wait_for(LONG, "the first point on the new host", ["point", "list", WORK], |points| {
        points.as_array().into_iter().flatten().any(|point| point["state"] == "listed")
    });
    let of_state = |state: &str| -> Vec<u64> {
        let with = points.as_array().unwrap().iter().filter(|point| point["state"] == state);
        with.map(|point| number(&point["point"])).collect()
    };
    assert!(!of_state("unreachable").is_empty(), "old points stay listed as unreachable: {points}");
    assert!(of_state("listed").iter().all(|point| *point > known), "{known}: {points}");
    let unreachable = &points.as_array().unwrap()[0];
    assert_eq!(unreachable["copies"], Value::from(vec![lost.name()]), "{points}");
    assert_eq!(kept(), before);
    let folder = r.folder().join("re-homed");
    export(left, WORK, None, &folder).unwrap();
    check(left, &folder);
    let failure = export(left, WORK, Some(number(&unreachable["point"])), &r.folder().join("unreachable")).unwrap_err();
    assert!(!failure.message.is_empty() && failure.exit != 0, "{failure}");

    lost.start_and_wait();
    lost.wait_for(LONG, "the returned host to answer with the new location", ["vm", "locate", WORK], |found| {
        *found == at
    });
    let file = lost.vm_path().join(workload(WORK).uuid().to_string()).join("vm.toml");
    eventually(LONG, "the returned host to have the VM unregistered", || !file.exists());
    eventually(LONG, "the returned host to be up", || {
        let seen = entry(&left.cli(["node", "list"]), lost.name());
        if seen["state"] == "up" && seen["vm_service"] == "running" { Ok(()) } else { Err(seen.to_string()) }
    });
    assert_eq!(
        replica_host(lost, WORK),
        left.name(),
        "a returning host does not take back a replica that continued elsewhere"
    );
    // The old copy still exists, and a sender that does not know of the loss connects to it.
    assert!(lost.storage_path().join(workload(WORK).uuid().to_string()).exists(), "seeding removes no old copy");
    let sender = Intruder::as_node(p.first(), lost);
    sender.is_sent_on(lost, &workload(WORK), [epoch, number(&at["epoch"])], left);
    drop(sender);
    wait_for_new_points(r.first(), WORK);
    assert_eq!(p.first().cli(["vm", "show", WORK])["fault"], Value::Null);
}

fn owner_dies(p: &Cluster, r: &Cluster) {
    let lost = r.node(&owner(r.first()));
    assert!(!lost.is_witness(), "a witness is never the leader");
    let left = r.data_nodes().find(|node| node.name() != lost.name()).unwrap();
    // This host may just have started, so wait until it knows the leader.
    owner(left);
    let term = number(&left.cli(["broker", "status"])["term"]);
    lost.lose();
    let begun = Instant::now();
    let placed = eventually(PLACE_MAX, "the second VM to be placed", || {
        p.first().try_cli(["vm", "enable", "second", "--to", R_CAP, "--frequency", "30"])
    });
    let took = begun.elapsed();
    println!("placed {took:?} after the leader was killed");
    assert!(took < PLACE_MAX, "{took:?}");
    assert!(text(&placed["replica_host"]).starts_with(left.name()), "{placed}");
    assert_eq!(replica_host(left, "second"), left.name());
    assert_eq!(owner(left), left.name());
    let status = left.cli(["broker", "status"]);
    assert!(number(&status["term"]) > term, "{status}");
    assert_eq!(status["cap"], R_CAP);
    eventually(LONG, "the second VM's first point", || crate::stage::newest(left, "second"));

    lost.start_and_wait();
    lost.wait_for(SOON, "the old leader to follow the new one", ["broker", "status"], |seen| {
        seen["owner"] == left.name()
    });
    assert_eq!(lost.cli(["authorization", "list"])[0]["primary"], P_CAP);
}
