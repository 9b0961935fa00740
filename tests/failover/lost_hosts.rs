//! Hosts that are lost during a failover: the one that runs the VM, or the original primary host.

use std::fs;
use std::process::Command;

use landfall_kit::process::{Cluster, Node, NodeSpec, VmFolder, eventually, pair_both_ways, quick};

use crate::imports::newest_stored;
use crate::stage::{
    LANDFALL, LONG, P_CAP, R_CAP, WORK, at_step, enable, failover, goes_on, guests, is, node_of, refused, replicated,
    run_images, runs, twice, workload,
};

#[test]
fn forced_failover_cancel_works_without_the_lost_host_which_cleans_up_when_it_returns() {
    let (r, p, _) = replicated(&["r1", "r2", "r3"]);
    let p1 = p.first();
    twice(r.first());
    failover(p1, &["planned", WORK, "--yes", "--timeout", "55s"]).unwrap();
    let begun = at_step(r.first(), "running");
    let gone = node_of(&r, &begun);
    let left = r.nodes().iter().find(|node| node.name() != gone.name()).unwrap();
    refused(left, &["cancel", WORK, "--force", "--yes"], "node_answers");
    refused(p1, &["cancel", WORK, "--force"], "not_here");

    gone.lose();
    let told = left.wait_for(LONG, "the loss of the host to be detected", ["failover", "status", WORK], |status| {
        status["fault"]["code"] == "node_silent"
    });
    assert!(told["fault"]["remedy"].as_str().unwrap().contains("--lost-host"), "{told}");
    assert_eq!(left.cli(["vm", "show", WORK])["health"], "critical");
    refused(left, &["cancel", WORK, "--force"], "not_confirmed");
    let plan = failover(left, &["cancel", WORK, "--force", "--dry-run"]).unwrap();
    assert_eq!(
        (plan["node"].as_str(), plan["blockers"].as_array().map(Vec::len)),
        (Some(gone.name()), Some(0)),
        "{plan}"
    );
    failover(left, &["cancel", WORK, "--force", "--yes", "--timeout", "50s"]).unwrap();

    // The VM runs where it did before, and is replicated to the other copy.
    runs(p1);
    goes_on(left);
    assert_ne!(left.cli(["vm", "locate", WORK])["node"], gone.name());

    gone.start_and_wait();
    let branch = begun["promotion"].as_str().unwrap();
    eventually(LONG, "the state that ran there to be preserved", || {
        let events = gone.events();
        if events.iter().any(|event| event["kind"] == "failover_given_up") {
            Ok(())
        } else {
            Err(format!("{events:?}"))
        }
    });
    assert_eq!((run_images(gone, "run").len(), run_images(gone, "branch").len()), (0, 1));
    assert_eq!((guests(gone), guests(p1)), (0, 1));
    failover(left, &["discard", WORK, "--branch", branch, "--yes"]).unwrap();
    assert_eq!(run_images(gone, "branch").len(), 0);
    goes_on(left);
}

/// Retries `command` until the site has a leader and accepts it.
fn retry_until_accepted(node: &Node, command: &[&str]) {
    eventually(LONG, &format!("{command:?} to be decided"), || {
        node.try_cli(command.iter().copied()).map(drop).map_err(|failure| failure.to_string())
    });
}

#[test]
fn reverse_replication_goes_to_another_host_once_the_lost_primary_host_is_removed() {
    let r = Cluster::of(LANDFALL, "Cluster-R", R_CAP).spec(quick("r1")).start();
    let p = Cluster::of(LANDFALL, "Cluster-P", P_CAP).spec(quick("p1")).spec(quick("p2")).spec(NodeSpec::witness("pw"));
    let p = p.start();
    let (r1, p1, p2) = (r.first(), p.first(), p.node("p2"));
    pair_both_ways(&p, &r);
    workload("").create_in(&p1.vm_path()).unwrap();
    runs(p1);
    enable(&p, &["--timeout", "55s"]);
    goes_on(r1);

    p1.lose();
    failover(r1, &["unplanned", WORK, "--yes", "--timeout", "50s"]).unwrap();
    failover(r1, &["complete", WORK]).unwrap();
    at_step(r1, "completed");
    // Follow each printed remedy until the VM has a replica again.
    let blocked = |code: &str, remedy: &str| {
        eventually(LONG, &format!("{code} to be a blocker"), || match failover(r1, &["reverse", WORK]) {
            Err(failure) if failure.code == code => Ok(failure.remedy.unwrap()),
            other => Err(format!("{other:?}")),
        })
        .contains(remedy)
    };
    assert!(blocked("primary_unknown", "`landfall node remove p1`"));
    retry_until_accepted(p2, &["node", "remove", "p1"]);
    eventually(LONG, "the reversal", || failover(r1, &["reverse", WORK, "--timeout", "50s"]));
    goes_on(p2);
    is(p2, "replica");
    assert_eq!((guests(r1), guests(p2)), (1, 0));
}

#[test]
fn old_disk_mounted_over_a_failed_over_vm_neither_starts_it_nor_replaces_its_second_copy() {
    let r = Cluster::of(LANDFALL, "Cluster-R", R_CAP).quick_nodes(&["r1", "r2"]).spec(NodeSpec::witness("rw")).start();
    let p = Cluster::of(LANDFALL, "Cluster-P", P_CAP).spec(quick("p1")).start();
    pair_both_ways(&p, &r);
    workload("").create_in(&p.first().vm_path()).unwrap();
    runs(p.first());
    enable(&p, &["--timeout", "55s"]);
    twice(r.first());
    goes_on(r.first());
    let host = node_of(&r, &r.first().cli(["vm", "locate", WORK]));
    let second = r.data_nodes().find(|node| node.name() != host.name()).unwrap();
    let copies = || host.try_cli(["vm", "show", WORK]).ok().and_then(|shown| Some(shown["in_sync"].as_array()?.len()));
    let folder = host.storage_path().join(VmFolder::new(WORK).uuid().to_string());
    let old_disk = r.folder().join("old-disk");
    host.freeze();
    let copied = Command::new("cp").arg("-a").arg(&folder).arg(&old_disk).status();
    host.thaw();
    assert!(copied.unwrap().success());
    goes_on(host);
    twice(host);

    p.first().lose();
    failover(host, &["unplanned", WORK, "--yes", "--timeout", "50s"]).unwrap();
    assert_eq!(node_of(&r, &at_step(host, "running")).name(), host.name());
    goes_on(host);
    second.lose();
    eventually(LONG, "the second copy to be out of sync", || copies() == Some(1));
    let newest = newest_stored(second, WORK);

    host.lose();
    fs::rename(&folder, r.folder().join("hidden")).unwrap();
    fs::rename(&old_disk, &folder).unwrap();
    host.start_and_wait();
    host.wait_for(LONG, "the images to be missed", ["failover", "status", WORK], |status| {
        status["fault"]["code"] == "run_lost"
    });
    assert_eq!((guests(host), run_images(host, "run").len()), (0, 0));

    second.start_and_wait();
    eventually(LONG, "the second copy to try to catch up", || {
        copies() == Some(2) || second.log().contains("lacks the images of the VM's failover")
    });
    assert!(newest_stored(second, WORK) >= newest, "the recovery points of the outage were replaced");
}
