//! A leader with 5 % and then 1 % of a core marks no other host down, and the site keeps working.

use std::time::{Duration, Instant};

use landfall_kit::process::{Cluster, Limp, Node, VmFolder};
use landfall_kit::say_skipped;

use crate::stage::{LONG, R_CAP, WORK, found, one_to, owner, replica_host, replicas, wait_for_new_points};

/// The agent's CPU share in percent. At the last value a debug build cannot keep its lease.
const PERCENTS: [u32; 2] = [5, 1];

/// The duration of each observation: three times `node_down_after`.
const WATCHED: Duration = Duration::from_secs(15);

/// The allowed leader changes: one away from the slow host, and more for split votes or a busy test machine.
const CHANGES_MAX: usize = 3;

/// Returns the successive leaders that `at` reports during the observation.
fn owners(at: &Node) -> Vec<String> {
    let begun = Instant::now();
    let mut owners = Vec::new();
    while begun.elapsed() < WATCHED {
        let status = at.try_cli(["cluster", "status"]);
        if let Some(owner) = status.ok().and_then(|status| status["owner"].as_str().map(str::to_owned))
            && owners.last() != Some(&owner)
        {
            owners.push(owner);
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    owners
}

fn assert_no_other_host_marked_down(r: &Cluster, slow: &Node) {
    for node in r.nodes() {
        for event in node.events().into_iter().filter(|event| event["kind"] == "node_down") {
            assert!(
                event.to_string().contains(&format!("{} is considered lost", slow.name())),
                "{}: {event}",
                node.name()
            );
            assert_ne!(node.name(), slow.name(), "a slow host suspects itself first: {event}");
        }
    }
}

#[test]
fn cpu_starved_leader_marks_no_healthy_host_down_and_replication_continues() {
    let r = replicas().node("r1").node("r2").node("r3").start();
    let p = one_to(&r);
    let slow = r.node(&owner(r.first()));
    if replica_host(slow, WORK) == slow.name() {
        let other = r.nodes().iter().find(|node| node.name() != slow.name()).unwrap();
        slow.cli(["vm", "move", WORK, "--to", other.name(), "--wait"]);
    }
    let home = replica_host(slow, WORK);
    let well = r.nodes().iter().find(|node| node.name() != slow.name()).unwrap();
    let mut limp: Option<Limp> = None;
    for percent in PERCENTS {
        limp.take();
        limp = Limp::new(&[slow.agent_id().unwrap()], percent);
        if limp.is_none() {
            say_skipped("an_owner_that_limps", "only root can limit a process, by control groups");
            return;
        }
        let owners = owners(well);
        println!("with {percent} % of a core for {} the CAP was owned by {owners:?}", slow.name());
        assert!(owners.len() <= CHANGES_MAX + 1, "{owners:?}");
        assert_no_other_host_marked_down(&r, slow);
        assert_eq!(replica_host(well, WORK), home, "a replica on a healthy host stays there");
        wait_for_new_points(well, WORK);
    }
    // A primary gets an answer whether or not the slow host stays leader. If the replica is placed on that host, the
    // sender abandons it after two stalls of a minute.
    let late = VmFolder::new("placed meanwhile").disk("vda", 1 << 20, 9);
    late.create_in(&p.first().vm_path()).unwrap();
    found(p.first(), late.name());
    let enable = ["vm", "enable", late.name(), "--to", R_CAP, "--frequency", "30", "--timeout", "5m", "-o", "json"];
    p.first().call_within(Duration::from_secs(360), enable).json().unwrap();
    assert_no_other_host_marked_down(&r, slow);
    drop(limp);
    well.wait_for(LONG, "the throttled host to be up again", ["node", "list"], |nodes| {
        nodes.as_array().into_iter().flatten().all(|node| node["state"] == "up")
    });
    assert_no_other_host_marked_down(&r, slow);
    wait_for_new_points(well, WORK);
}
