//! `cluster recover`: one of two hosts continues alone, and the other cannot disturb it when it returns.

use landfall_kit::process::{Cluster, Node, eventually, pair_with_one_copy};
use serde_json::Value;

use crate::stage::{
    LONG, SOON, WORK, check, enable, export, number, owner, primaries, put, replica_host, replicas,
    wait_for_new_points, workload,
};

fn names(list: &Value) -> Vec<&str> {
    list.as_array().into_iter().flatten().filter_map(|name| name["node"].as_str().or(name.as_str())).collect()
}

#[track_caller]
fn in_sync(node: &Node, copies: usize) {
    node.wait_for(LONG, &format!("{copies} copies"), ["vm", "show", WORK], |shown| {
        shown["in_sync"].as_array().map(Vec::len) == Some(copies)
    });
}

#[test]
fn survivor_of_two_hosts_recovers_the_site_and_the_lost_host_must_rejoin() {
    let r = replicas().node("r1").node("r2").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    r.first().cli(["settings", "set", "copies=2"]);
    let p1 = p.first();
    put(&workload(WORK), p1);
    enable(p1, WORK);
    in_sync(r.first(), 2);
    let lost = r.node(&replica_host(r.first(), WORK));
    let left = r.nodes().iter().find(|node| node.name() != lost.name()).unwrap();
    refused(left, &["cluster", "recover", "--yes"], "quorate");
    let before = left.cli(["vm", "locate", WORK]);

    lost.lose();
    let plan = left.wait_for(LONG, "all blockers to clear", ["cluster", "recover", "--dry-run"], |plan| {
        plan["blockers"].as_array().is_some_and(Vec::is_empty)
    });
    assert_eq!((plan["recovered"].as_bool(), names(&plan["removed"])), (Some(false), vec![lost.name()]), "{plan}");
    let unsure = refused(left, &["cluster", "recover"], "not_confirmed");
    assert!(unsure.contains(lost.name()) && unsure.contains("authorizations"), "{unsure}");
    let stuck = left.try_cli(["settings", "set", "apply_vm_limit=7"]).unwrap_err();
    assert_eq!(stuck.exit, 5, "{stuck}");

    let done = left.cli(["cluster", "recover", "--yes"]);
    assert_eq!((done["recovered"].as_bool(), done["incarnation"].as_u64()), (Some(true), Some(1)), "{done}");
    assert_eq!(owner(left), left.name());
    assert_is_only_member(left);
    left.cli(["settings", "set", "apply_vm_limit=7"]);
    let after = left.cli(["vm", "locate", WORK]);
    assert!(number(&after["epoch"]) > number(&before["epoch"]), "{before} {after}");
    assert_eq!(after["node"], left.name());
    // The primary resumes automatically from the last acknowledged point.
    wait_for_new_points(left, WORK);
    wait_until_both_sites_know_of_recovery(p1, left);
    the_old_node_does_no_harm(&r, left, lost);
    joins_anew(&r, left, lost);
    let folder = r.folder().join("after-the-recovery");
    export(left, WORK, None, &folder).unwrap();
    check(left, &folder);
}

fn refused(node: &Node, command: &[&str], code: &str) -> String {
    let failure = node.try_cli(command.iter().copied()).unwrap_err();
    assert_eq!((failure.exit, failure.code.as_str()), (3, code), "{failure}");
    assert!(failure.remedy.is_some(), "{failure}");
    failure.to_string()
}

fn assert_is_only_member(node: &Node) {
    let status = node.cli(["cluster", "status"]);
    assert_eq!((names(&status["members"]), status["quorate"].as_bool()), (vec![node.name()], Some(true)), "{status}");
}

#[track_caller]
fn wait_until_both_sites_know_of_recovery(p1: &Node, left: &Node) {
    p1.wait_for(SOON, "the right to run the VM to be known", ["failover", "status", WORK], |status| {
        status["right_to_run"] == true
    });
    left.wait_for(
        SOON,
        "the replica's site to know that it has no right to run it",
        ["failover", "status", WORK],
        |status| status["step"] == "none" && status["right_to_run"] == false,
    );
    eventually(SOON, "the primaries to know only the survivor", || {
        let tail = p1.call(["event", "tail", "--recent", "200", "--no-follow"]);
        if tail.stdout.contains("peer_recovered") { Ok(()) } else { Err(tail.stdout) }
    });
}

/// The lost host returns with its old log, key and certificate. It must commit nothing and be ignored.
fn the_old_node_does_no_harm(r: &Cluster, left: &Node, lost: &Node) {
    let term = left.cli(["broker", "status"])["term"].clone();
    lost.start_and_wait();
    lost.wait_for(LONG, "the old host to report that it is no longer a member", ["cluster", "status"], |status| {
        let told = status["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let says = told.filter(|line| line.contains("cluster leave --force")).count();
        says == 1 && status["quorate"] == false
    });
    wait_for_new_points(left, WORK);
    assert_is_only_member(left);
    assert_eq!(left.cli(["broker", "status"])["term"], term, "the term has not changed");
    assert_eq!(lost.try_cli(["settings", "set", "apply_vm_limit=9"]).unwrap_err().exit, 5);
    assert_eq!(r.owner_seen_by(left.name()).as_deref(), Some(left.name()));
}

fn joins_anew(r: &Cluster, left: &Node, lost: &Node) {
    lost.cli(["cluster", "leave", "--force"]);
    lost.join_through(left);
    r.wait_formed();
    in_sync(left, 2);
    wait_for_new_points(left, WORK);
}
