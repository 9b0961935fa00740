//! A replica site whose hosts get too little CPU time to keep a leader, while several primary sites replicate to it.

use std::time::{Duration, Instant};

use landfall_kit::process::{Cluster, Limp, NodeSpec, VmFolder, eventually, pair_with_one_copy};
use landfall_kit::say_skipped;

use crate::stage::{LONG, R_CAP, SLACK, enable, found, named_primaries, replicas, wait_for_new_points};

/// The duration of the starvation: longer than the idle timeout of connections and the timeout of requests.
const STARVED: Duration = Duration::from_secs(10);

/// Six leases: a candidate that lacks entries waits for three, and an election takes two.
const RECOVERS: Duration = Duration::from_secs(12);

fn recovers(nodes: &[&str]) {
    let hub = replicas().specs(nodes.iter().copied().map(NodeSpec::new)).start();
    let branches = ["a", "b", "c"].map(|name| {
        let branch = named_primaries(name, &format!("{name}.contoso.test"), &["p1"]).start();
        pair_with_one_copy(&branch, &hub);
        put(&branch, name);
        enable(branch.first(), name);
        (name, branch)
    });
    let last = &branches[2].1;
    put(last, "late");
    let agents: Vec<u32> = hub.nodes().iter().map(|node| node.agent_id().unwrap()).collect();
    let Some(limp) = Limp::new(&agents, 1) else {
        say_skipped("a_starved_hub", "only root can limit a process, by control groups");
        return;
    };
    // This sleep is the duration of the fault; it does not wait for a condition.
    std::thread::sleep(STARVED);
    drop(limp);

    let fed = Instant::now();
    for node in hub.nodes() {
        eventually(LONG, "a commit", || node.try_cli(["authorization", "add", last.cap()]));
    }
    let took = fed.elapsed();
    println!("{} hosts commit again after {took:?}", nodes.len());
    assert!(took < RECOVERS + SLACK, "no leader for {took:?}");
    let enable = ["vm", "enable", "late", "--to", R_CAP, "--frequency", "30", "--timeout", "120s"];
    eventually(LONG, "a new replica", || last.first().try_cli(enable));
    for (vm, _) in &branches {
        wait_for_new_points(hub.first(), vm);
    }
    println!("every branch is served after {:?}", fed.elapsed());
}

fn put(branch: &Cluster, vm: &str) {
    VmFolder::new(vm).disk("vda", 1 << 20, 9).create_in(&branch.first().vm_path()).unwrap();
    found(branch.first(), vm);
}

#[test]
fn single_host_site_recovers_within_seconds_after_cpu_starvation() {
    recovers(&["r1"]);
}

#[test]
fn three_host_site_recovers_within_seconds_after_cpu_starvation() {
    recovers(&["r1", "r2", "r3"]);
}
