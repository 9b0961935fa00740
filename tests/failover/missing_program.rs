//! A planned failover stops a VM only if the other site can start it. Both sites report a failed-over VM that is not
//! running.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use landfall_kit::process::{Node, eventually};

use crate::stage::{
    LANDFALL, LONG, P_CAP, R_CAP, WORK, at_step, clusters, enable, failover, goes_on, guests, is, refused, runs,
    workload_by,
};

/// Puts the VM's program into a folder.
fn install(folder: &Path) {
    fs::create_dir_all(folder).unwrap();
    symlink(LANDFALL, folder.join("guest")).unwrap();
}

/// Asserts that the failover from `from` to the site `to` is refused until the VM's program is installed on `there`.
fn moves_once_its_program_is_there(from: &Node, there: &Node, to: &str) {
    let plan = failover(from, &["planned", WORK, "--dry-run"]).unwrap();
    let blocker = &plan["blockers"][0];
    assert_eq!(blocker["code"], "program_missing", "{plan}");
    assert!(blocker["message"].as_str().unwrap().contains(to) && blocker["remedy"].is_string(), "{plan}");
    refused(from, &["planned", WORK, "--yes"], "program_missing");
    assert_eq!(guests(from), 1, "it was not stopped");

    install(&there.vm_path().join(workload_by("").uuid().to_string()));
    eventually(LONG, "all blockers to clear", || {
        let plan = failover(from, &["planned", WORK, "--dry-run"]).map_err(|failure| failure.to_string())?;
        if plan["blockers"].as_array().is_some_and(Vec::is_empty) { Ok(()) } else { Err(plan.to_string()) }
    });
    failover(from, &["planned", WORK, "--yes", "--timeout", "55s"]).unwrap();
    assert_eq!((guests(from), guests(there)), (0, 1), "the wait is over once it runs");
}

/// Waits until `vm show` and `doctor` at a node call the VM Critical for this reason.
fn critical(node: &Node, code: &str, about: &str) {
    eventually(LONG, &format!("{} to be notified", node.name()), || {
        let shown = node.try_cli(["vm", "show", WORK]).map_err(|failure| failure.to_string())?;
        let reasons = shown["health_details"].as_array().cloned().unwrap_or_default();
        let told = reasons.iter().any(|reason| {
            let message = reason["message"].as_str().unwrap_or_default();
            reason["code"] == code && reason["severity"] == "critical" && message.contains(about)
        });
        if told && shown["health"] == "critical" { Ok(()) } else { Err(shown.to_string()) }
    });
    let doctor = node.call(["doctor"]).stdout;
    assert!(doctor.contains(about), "{doctor}");
}

#[test]
fn planned_failover_is_refused_in_both_directions_if_the_vms_launch_executable_is_missing() {
    let (r, p) = clusters(&["r1"]);
    let (r1, p1) = (r.first(), p.first());
    install(&p1.vm_path().join(WORK));
    workload_by("./guest").create_in(&p1.vm_path()).unwrap();
    runs(p1);
    enable(&p, &["--timeout", "55s"]);
    goes_on(r1);

    // The missing program is reported before any failover.
    critical(r1, "replica_fault", "./guest");
    moves_once_its_program_is_there(p1, r1, R_CAP);
    at_step(r1, "running");

    p1.accept_replicas_from(R_CAP);
    failover(r1, &["reverse", WORK, "--timeout", "55s"]).unwrap();
    is(p1, "replica");
    goes_on(p1);
    critical(p1, "replica_fault", "./guest");
    moves_once_its_program_is_there(r1, p1, P_CAP);

    // The guest crashes.
    assert_eq!(p1.kill_with_argument("write"), 1);
    critical(p1, "failed_over_stopped", "is not running");
    let shown = p1.cli(["vm", "show", WORK]);
    let told =
        |code: &str| shown["health_details"].as_array().unwrap().iter().filter(|one| one["code"] == code).count();
    assert_eq!((told("failed_over_stopped"), told("replica_fault")), (1, 0), "one reason, once: {shown}");
    eventually(LONG, "the other site to say so", || {
        let status = failover(r1, &["status", WORK]).map_err(|failure| failure.to_string())?;
        let told = status["fault"]["message"].as_str().unwrap_or_default();
        if told.contains(P_CAP) && told.contains("is not running") { Ok(()) } else { Err(status.to_string()) }
    });
    critical(r1, "not_running", "is not running");
}
