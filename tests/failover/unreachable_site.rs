//! A site behind a one-way link still counts as alive. Once it is dead, the estimate of its data loss stops growing.

use landfall_kit::process::{Cluster, Node, eventually, pair_with_one_copy, quick};
use serde_json::Value;

use crate::stage::{LANDFALL, LONG, P_CAP, R_CAP, WORK, enable, failover, goes_on, refused, runs, workload};

/// Starts a hub of two nodes with callbacks disabled, and a branch site with unreachable ports that replicates its VM
/// to the hub.
fn hub_and_branch() -> (Cluster, Cluster) {
    let hub = Cluster::of(LANDFALL, "Cluster-R", R_CAP).node("r1").node("r2");
    let hub = hub.with_testing("interval_ms = 300\nnever_call_back = true").start();
    let mut spec = quick("p1");
    spec.config.insert("advertise".to_owned(), "127.0.0.1:9".into());
    spec.config.insert("data_advertise".to_owned(), "127.0.0.1:10".into());
    let branch = Cluster::of(LANDFALL, "Cluster-P", P_CAP).spec(spec).start();
    // With one copy, the other node hears from the branch site only if the branch site happens to contact it.
    pair_with_one_copy(&branch, &hub);
    workload("").create_in(&branch.first().vm_path()).unwrap();
    runs(branch.first());
    enable(&branch, &["--timeout", "55s"]);
    goes_on(hub.first());
    (hub, branch)
}

fn has_only_the_warning(node: &Node) {
    eventually(LONG, &format!("{} to detect the one-way link", node.name()), || {
        let report: Value = serde_json::from_str(&node.call(["doctor", "-o", "json"]).stdout).unwrap();
        let is_one_way = report["findings"].as_array().unwrap().iter().any(|finding| finding["code"] == "one_way");
        if is_one_way && report["level"] == "warning" { Ok(()) } else { Err(report.to_string()) }
    });
}

#[test]
fn site_behind_a_one_way_link_counts_as_alive_and_going_silent_gives_two_data_loss_estimates() {
    let (hub, branch) = hub_and_branch();
    has_only_the_warning(branch.first());
    for node in hub.nodes() {
        has_only_the_warning(node);
        refused(node, &["unplanned", WORK, "--yes"], "primary_heard");
        assert!(node.cli(["peer", "list"])[0]["silent_since"].is_null());
        assert!(node.cli(["vm", "show", WORK])["loss_if_died"].is_null());
    }

    let r1 = hub.first();
    branch.first().lose();
    let plan = failover(r1, &["unplanned", WORK, "--dry-run"]).unwrap();
    assert_eq!(plan["blockers"], Value::Array(Vec::new()), "a site that has just died needs no --force");
    let shown = eventually(LONG, "the branch site to count as unreachable", || {
        let shown = r1.cli(["vm", "show", WORK]);
        if shown["loss_if_died"].is_object() { Ok(shown) } else { Err(shown.to_string()) }
    });
    let dead = shown["loss_if_died"]["seconds"].as_u64().unwrap();
    assert!(dead + 5 < shown["recoverable_rpo_seconds"].as_u64().unwrap(), "{shown}");
    let plan = vec!["failover", "unplanned", WORK, "--dry-run"];
    for command in [vec!["status"], vec!["vm", "show", WORK], plan] {
        let text = r1.call([command, vec!["-o", "table"]].concat()).stdout;
        assert!(text.contains("if the VM's site failed at") && text.contains("if only the link is down"), "{text}");
    }
    failover(r1, &["unplanned", WORK, "--yes", "--timeout", "50s"]).unwrap();
    let status = hub.node("r2").cli(["failover", "status", WORK]);
    let kept = status["loss_if_died"]["seconds"].as_u64().unwrap();
    assert!(kept.abs_diff(dead) <= 1 && kept + 5 < status["loss_seconds"].as_u64().unwrap(), "{status}");
}
