//! After a failover: the second copy of a reversed replica, a site that never returns, and discarding branches.

use landfall_kit::process::eventually;

use crate::stage::{
    DISKS_BYTES, LONG, R_CAP, WORK, at_step, failover, goes_on, guests, insist, is, node_of, refused, replicated,
    run_images, runs, status, twice,
};

#[test]
fn reversed_replica_gets_a_second_copy_that_can_be_failed_over() {
    let (r, p, _) = replicated(&["r1", "r2", "r3"]);
    let (r1, p1) = (r.first(), p.first());
    p1.accept_replicas_from(R_CAP);
    twice(r1);
    failover(p1, &["planned", WORK, "--yes", "--timeout", "55s"]).unwrap();
    at_step(r1, "running");
    insist(r1, &["reverse", WORK], &["no_failover"]);
    is(r1, "primary");
    goes_on(p1);
    failover(r1, &["planned", WORK, "--yes", "--timeout", "55s"]).unwrap();
    at_step(p1, "running");
    insist(p1, &["reverse", WORK], &["no_failover"]);
    is(r1, "replica");
    goes_on(r1);
    twice(r1);
    goes_on(r1);
    // Lose the host that had the VM's disks. The other one has every acknowledged byte.
    let host = r1.cli(["vm", "locate", WORK])["node"].as_str().unwrap().to_owned();
    let shown = r1.cli(["vm", "show", WORK]);
    let mut copies = shown["in_sync"].as_array().unwrap().iter().filter_map(|node| node.as_str());
    let other = r.node(copies.find(|node| *node != host).unwrap());
    let wire = p1.cli(["vm", "show", WORK])["wire_bytes"].as_u64().unwrap();
    r.node(&host).lose();
    goes_on(other);
    assert_eq!(other.cli(["vm", "locate", WORK])["node"], other.name());
    let since = p1.cli(["vm", "show", WORK])["wire_bytes"].as_u64().unwrap() - wire;
    assert!(since < DISKS_BYTES / 2, "{since} bytes crossed the link for a lost replica host");
    p1.lose();
    let begun = failover(other, &["unplanned", WORK, "--yes", "--timeout", "55s"]).unwrap();
    assert_eq!(node_of(&r, &begun).name(), other.name());
    runs(other);
}

#[test]
fn disable_after_completed_failover_keeps_the_vm_running_as_a_local_vm() {
    let (r, p, _) = replicated(&["r1"]);
    let (r1, p1) = (r.first(), p.first());
    p1.lose();
    failover(r1, &["unplanned", WORK, "--yes", "--timeout", "50s"]).unwrap();
    let early = r1.try_cli(["vm", "disable", WORK]).unwrap_err();
    assert_eq!((early.exit, early.code.as_str()), (3, "failed_over"), "{early}");
    failover(r1, &["complete", WORK]).unwrap();
    at_step(r1, "completed");
    let guest = r1.family().with_argument("write");
    r1.cli(["vm", "disable", WORK]);
    assert_eq!(status(r1)["step"], "none");
    // The VM remains a local VM after an agent restart.
    r1.restart_agent();
    runs(r1);
    assert_eq!(r1.family().with_argument("write"), guest, "the same process");
    // If the old site returns, it places no replica here and names the remedy.
    p1.start_and_wait();
    at_step(p1, "branched");
    let barred = p1.try_cli(["vm", "disable", WORK]).unwrap_err();
    assert!(barred.code == "branched" && format!("{barred:?}").contains("--keep there"), "{barred}");
    insist(p1, &["resolve", WORK, "--keep", "there", "--yes"], &[]);
    eventually(LONG, "the old copy to stop", || guests(p1) == 0);
    eventually(LONG, "its replication to end", || p1.try_cli(["vm", "disable", WORK]));
    assert_eq!(r1.family().with_argument("write"), guest);
}

#[test]
fn disks_of_the_losing_side_of_a_split_brain_are_kept_until_discarded() {
    let (r, p, _) = replicated(&["r1"]);
    let (r1, p1) = (r.first(), p.first());
    p1.lose();
    let begun = failover(r1, &["unplanned", WORK, "--yes", "--timeout", "50s"]).unwrap();
    p1.start_and_wait();
    at_step(p1, "branched");
    refused(p1, &["resolve", WORK, "--keep", "here"], "not_confirmed");
    let plan = failover(p1, &["resolve", WORK, "--keep", "here", "--dry-run"]).unwrap();
    assert_eq!(plan["blockers"].as_array().map(Vec::len), Some(0), "{plan}");
    assert_eq!(status(p1)["step"], "branched", "a dry run decides nothing");
    insist(p1, &["resolve", WORK, "--keep", "here", "--yes"], &["no_branch"]);
    // The resolution completes even if both agents are killed.
    r1.restart_agent();
    p1.restart_agent();
    // New points alone prove nothing: the failed-over VM makes its own until it is stopped.
    at_step(r1, "none");
    goes_on(r1);
    assert_eq!(guests(r1), 0);
    let branch = begun["promotion"].as_str().unwrap();
    assert_eq!(status(r1)["branches"], serde_json::json!([branch]));
    assert_eq!(run_images(r1, "branch").len(), 1);

    for (wrong, exit, code) in [("0d0d", 2, "invalid_value"), ("0".repeat(32).as_str(), 4, "no_branch")] {
        let failure = failover(r1, &["discard", WORK, "--branch", wrong, "--yes"]).unwrap_err();
        assert_eq!((failure.exit, failure.code.as_str()), (exit, code), "{failure}");
        assert_eq!(failure.field.as_deref(), Some("branch"), "{failure}");
    }
    refused(r1, &["discard", WORK, "--branch", branch], "not_confirmed");
    let plan = failover(r1, &["discard", WORK, "--branch", branch, "--dry-run"]).unwrap();
    assert_eq!((plan["node"].as_str(), plan["blockers"].as_array().map(Vec::len)), (Some("r1"), Some(0)), "{plan}");
    assert_eq!(run_images(r1, "branch").len(), 1, "a dry run removes nothing");
    failover(r1, &["discard", WORK, "--branch", branch, "--name", WORK]).unwrap();
    assert_eq!((status(r1)["branches"].clone(), run_images(r1, "branch").len()), (serde_json::json!([]), 0));
    goes_on(r1);
}
