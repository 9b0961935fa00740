//! `failover reverse` swaps the roles of the sites, and sends only differences.

use std::fs;

use landfall_kit::process::{Node, eventually};

use crate::site::sites;
use crate::stage::{
    DISKS_BYTES, LONG, R_CAP, WORK, at_step, enable, failover, goes_on, guests, insist, is, points, records, refused,
    replicated, run_images, runs, status, workload,
};

/// Waits for the resync, and returns the wire bytes since the sender started.
fn wire_bytes_after_resync(node: &Node) -> u64 {
    let shown = node.wait_for(LONG, "the comparison", ["vm", "show", WORK], |shown| {
        !shown["compared"].is_null() && !shown["sent_point"].is_null()
    });
    shown["wire_bytes"].as_u64().unwrap()
}

/// Exports the point of the failover and compares it with images that nobody writes.
fn same_disks(node: &Node, images: &std::path::Path, to: &std::path::Path) {
    node.cli(["point", "export", WORK, &to.display().to_string(), "--point", &status(node)["point"].to_string()]);
    for disk in ["vda.raw", "vdb.raw"] {
        assert!(fs::read(images.join(disk)).unwrap() == fs::read(to.join(disk)).unwrap(), "{disk} is another");
    }
}

#[test]
fn reverse_replication_and_failback_after_a_planned_failover_send_only_differences() {
    let (r, p, folder) = replicated(&["r1"]);
    let (r1, p1) = (r.first(), p.first());
    let failure = failover(r1, &["reverse", WORK]).unwrap_err();
    assert_eq!((failure.exit, failure.code.as_str()), (4, "no_failover"), "{failure}");
    let failure = failover(r1, &["reverse", "nothing"]).unwrap_err();
    assert_eq!((failure.exit, failure.code.as_str()), (4, "not_found"), "{failure}");
    failover(p1, &["planned", WORK, "--yes", "--timeout", "55s"]).unwrap();
    at_step(r1, "running");
    refused(r1, &["reverse", WORK], "replication_disabled");
    let plan = failover(r1, &["reverse", WORK, "--dry-run"]).unwrap();
    assert_eq!(plan["blockers"][0]["code"], "replication_disabled", "{plan}");
    p1.accept_replicas_from(R_CAP);
    let plan = failover(r1, &["reverse", WORK, "--dry-run"]).unwrap();
    assert_eq!(plan["blockers"].as_array().map(Vec::len), Some(0), "{plan}");

    let guest = r1.family().with_argument("write");
    failover(r1, &["reverse", WORK, "--timeout", "55s"]).unwrap();
    is(r1, "primary");
    is(p1, "replica");
    assert_eq!((guests(r1), guests(p1)), (1, 0));
    assert_eq!(r1.family().with_argument("write"), guest, "the same process");
    goes_on(p1);
    let wire = wire_bytes_after_resync(r1);
    println!("failback: {wire} bytes on the wire for {DISKS_BYTES} bytes of disks");
    assert!(wire < DISKS_BYTES / 5, "{wire}");
    assert!(folder.join("vda.raw").exists() && !folder.join("vm.toml").exists(), "set aside, and nothing removed");
    assert_eq!(status(r1)["right_to_run"], true);
    assert!(!r1.log().contains("request_refused"), "the notice that the old disks are being imported is allowed");

    // Fail back, and restore the original direction.
    failover(r1, &["planned", WORK, "--yes", "--timeout", "55s"]).unwrap();
    let away = run_images(r1, "run");
    at_step(p1, "running");
    assert_eq!((guests(r1), guests(p1)), (0, 1));
    let last = records(r1, &away[0]);
    same_disks(p1, &away[0], &p.folder().join("home"));
    failover(p1, &["reverse", WORK, "--timeout", "55s"]).unwrap();
    is(r1, "replica");
    goes_on(r1);
    let wire = wire_bytes_after_resync(p1);
    println!("and back: {wire} bytes on the wire");
    assert!(wire < DISKS_BYTES / 5, "{wire}");
    assert_eq!(run_images(r1, "run").len(), 0, "what the failover made has become a point");
    let home = run_images(p1, "run");
    assert_eq!(p1.kill_with_argument("write"), 1);
    assert!(records(p1, &home[0]) >= last);
    assert!(points(r1).unwrap().len() > 1);
}

#[test]
fn reverse_replication_turns_the_original_disks_into_a_recovery_point_dated_at_the_failover() {
    // Later change sets are not retained, so they cannot displace that point.
    let (r, p) = sites(&["r1"], "point_interval_ms = 900000");
    let (r1, p1) = (r.first(), p.first());
    workload("").create_in(&p1.vm_path()).unwrap();
    runs(p1);
    enable(&p, &["--timeout", "55s"]);
    goes_on(r1);
    let listed = || r1.cli(["point", "list", WORK]).as_array().unwrap().clone();
    let before = listed().pop().unwrap();
    failover(p1, &["planned", WORK, "--yes", "--timeout", "55s"]).unwrap();
    let started = at_step(r1, "running");
    // The failed-over VM gets points of its own, so the one that it started from is not the newest.
    goes_on(r1);
    let left = listed().into_iter().find(|point| point["point"] == started["point"]).unwrap();
    failover(r1, &["reverse", WORK, "--timeout", "55s"]).unwrap();
    is(p1, "replica");
    goes_on(p1);
    let oldest = p1.cli(["point", "list", WORK])[0].clone();
    assert_eq!(oldest["root"], left["root"]);
    // The last points of a VM that is off have the same content, and its sender may not know the very last one.
    let times = [&before, &oldest, &left].map(|point| point["taken_at"].as_str().unwrap());
    assert!(times.is_sorted(), "{times:?}");
}

#[test]
fn reversing_replication_completes_although_the_agents_of_both_sites_are_killed() {
    let (r, p, _) = replicated(&["r1"]);
    let (r1, p1) = (r.first(), p.first());
    p1.accept_replicas_from(R_CAP);
    failover(p1, &["planned", WORK, "--yes", "--timeout", "55s"]).unwrap();
    at_step(r1, "running");
    p1.kill_agent();
    failover(r1, &["reverse", WORK]).unwrap_err();
    p1.start_and_wait();
    insist(r1, &["reverse", WORK], &[]);
    r1.restart_agent();
    p1.restart_agent();
    is(p1, "replica");
    p1.restart_agent();
    r1.restart_agent();
    is(r1, "primary");
    runs(r1);
    assert_eq!((guests(r1), guests(p1)), (1, 0));
    goes_on(p1);
}

#[test]
fn unplanned_failover_is_completed_and_reversed_and_the_original_vms_disks_stay_readable() {
    let (r, p, folder) = replicated(&["r1"]);
    let (r1, p1) = (r.first(), p.first());
    p1.accept_replicas_from(R_CAP);
    // The VM is off when its node comes back.
    p1.lose();
    failover(r1, &["unplanned", WORK, "--yes", "--timeout", "50s"]).unwrap();
    refused(r1, &["reverse", WORK], "not_completed");
    failover(r1, &["complete", WORK]).unwrap();
    at_step(r1, "completed");
    p1.start_and_wait();
    let branched = at_step(p1, "branched");
    assert_eq!((&branched["branch"]["at"], &branched["right_to_run"]), (&R_CAP.into(), &true.into()), "{branched}");
    let shown = p1.cli(["vm", "show", WORK]);
    assert_eq!(shown["health"], "critical", "{shown}");
    if guests(p1) == 1 {
        refused(r1, &["reverse", WORK], "primary_runs");
        failover(p1, &["resolve", WORK, "--keep", "there", "--yes", "--timeout", "50s"]).unwrap();
    }
    assert_eq!(guests(p1), 0);
    let last = records(p1, &folder);
    failover(r1, &["reverse", WORK, "--timeout", "55s"]).unwrap();
    is(p1, "replica");
    let failover_id = branched["branch"]["promotion"].as_str().unwrap();
    let named = folder.join(format!("vm.toml.{failover_id}"));
    eventually(LONG, "the losing branch to be set aside under its name", || named.exists());
    assert_eq!(records(p1, &folder), last);
    goes_on(p1);
    let wire = wire_bytes_after_resync(r1);
    assert!(wire < DISKS_BYTES / 5, "{wire}");
}

#[test]
fn failure_to_reverse_replication_is_reported_at_both_sites_until_the_cause_is_fixed() {
    let (r, p, folder) = replicated(&["r1"]);
    let (r1, p1) = (r.first(), p.first());
    p1.accept_replicas_from(R_CAP);
    failover(p1, &["planned", WORK, "--yes", "--timeout", "55s"]).unwrap();
    at_step(r1, "running");
    // The replica's folder cannot be made.
    let in_the_way = p1.storage_path().join(workload("").uuid().to_string());
    fs::write(&in_the_way, "").unwrap();
    failover(r1, &["reverse", WORK]).unwrap();
    let is_found = |node: &Node| {
        let report = node.call(["doctor", "-o", "json"]).stdout;
        if report.contains("cannot make one") { Ok(()) } else { Err(report) }
    };
    for node in [p1, r1] {
        eventually(LONG, &format!("the finding at {}", node.name()), || is_found(node));
    }
    fs::remove_file(in_the_way).unwrap();
    goes_on(p1);
    assert!(!folder.join("vm.toml").exists() && is_found(p1).is_err());
    eventually(LONG, "the finding to clear", || is_found(r1).is_err());
}
