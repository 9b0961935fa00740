//! Site readiness as VMs are created and deleted, and sites with more VMs than fit in one log entry.

use std::fs;

use landfall_kit::process::{Cluster, Node, VmFolder, eventually};
use serde_json::{Value, json};

use crate::site::{are_sent, column, findings, make, sites, until};
use crate::stage::{LONG, R_CAP};

fn reasons(site: &Value) -> Value {
    column(&json!({"vms": site["readiness"][0]["reasons"].as_array().cloned().unwrap_or_default()}), "code")
}

#[test]
fn deleted_vm_is_reported_and_skipped_by_dr_drills_only_if_the_deletion_looks_intended() {
    let (r, p) = sites(&["r1"], "minute_ms = 2000");
    let (r1, p1) = (r.first(), p.first());
    let folders = [("old", "20021"), ("web", "20022")].map(|vm| make(p1, vm, &[]));
    eventually(LONG, "`web` to be protected", || {
        p1.try_cli(["vm", "enable", "web", "--to", R_CAP, "--frequency", "30"])
    });
    let site =
        until(r1, &["site", "status"], "a verdict", |site| reasons(site) == json!(["vm_unprotected", "vm_unproven"]));
    assert_eq!(site["readiness"][0]["verdict"], "not_ready");
    assert!(r1.call(["check"]).stdout.contains("could not take over all of Home: there is no replica of 1 VM of Home"));
    assert!(r1.call(["metrics"]).stdout.contains("reason=\"vm_unprotected\"} 1"));
    p1.cli(["site", "protect", "--frequency", "30"]);
    until(r1, &["site", "status"], "a better verdict", |site| site["readiness"][0]["verdict"] == "unproven");

    let first = p1.cli(["vm", "show", "web"])["uuid"].as_str().unwrap().to_owned();
    let description = fs::read_to_string(folders[1].join("vm.toml")).unwrap();
    for (vm, folder) in ["old", "web"].into_iter().zip(&folders) {
        p1.cli(["vm", "stop", vm]);
        fs::remove_file(folder.join("vm.toml")).unwrap();
    }
    for node in [p1, r1] {
        eventually(LONG, "both readings", || {
            findings(node).contains("if the VM was deleted on purpose, run `landfall vm disable old`")
        });
    }
    let second = "00000000-0000-4000-8000-000000000002";
    fs::write(folders[1].join("vm.toml"), description.replace(&first, second)).unwrap();
    until(r1, &["vm", "show", second], "the successor's replica", |shown| shown["last_point_at"].is_string());

    let plan = until(r1, &["site", "drill", "--dry-run"], "one VM to be left out", |plan| {
        plan.to_string().contains("left_out")
    });
    let left_out: Vec<&Value> =
        plan["vms"].as_array().unwrap().iter().filter(|vm| vm["result"] == "left_out").collect();
    assert_eq!((left_out.len(), &left_out[0]["uuid"]), (1, &json!(first)), "`old` has not been gone for a day: {plan}");
    assert!(left_out[0]["words"].as_str().unwrap().contains(&format!("failover unplanned {first}")));
}

/// More VMs than one entry of the log holds.
fn many() -> usize {
    landfall_kit::rounds(210, 2000) as usize
}

#[track_caller]
fn run_with_many(node: &Node, line: &str) {
    let answer = node.call_within(LONG * (2 + many() as u32 / 200), line.split(' '));
    assert_eq!(answer.code, Some(0), "{answer}");
}

/// Both sites, after home was lost and its many VMs were failed over.
fn many_failed_over() -> (Cluster, Cluster) {
    let count = many();
    let (r, p) = sites(&["r1"], "");
    for node in [r.first(), p.first()] {
        // So many VMs cannot all have a cycle three times a second.
        let file = node.config_file();
        fs::write(&file, fs::read_to_string(&file).unwrap().replace("interval_ms = 300", "")).unwrap();
        node.restart_agent();
        node.wait_ready();
    }
    let (r1, p1) = (r.first(), p.first());
    for number in 0..count {
        VmFolder::new(&format!("vm{number}")).disk("vda", 1 << 16, number as u64).create_in(&p1.vm_path()).unwrap();
    }
    until(p1, &["site", "status"], "all VMs", |site| site["unprotected"].as_array().unwrap().len() == count);
    run_with_many(p1, "site protect --wait");
    are_sent(r1, count);
    p1.lose();
    eventually(LONG, "the home site to be unreachable", || {
        r1.cli(["site", "status"])["peers"][0]["silent_since"].is_string()
    });
    run_with_many(r1, "site failover Home --yes");
    assert_eq!(r1.cli(["site", "status"])["peers"][0]["failed_over"], count);
    (r, p)
}

#[test]
fn more_vms_than_fit_in_one_log_entry_are_protected_and_failed_over() {
    many_failed_over();
}

#[test]
fn more_vms_than_fit_in_one_log_entry_fail_back() {
    let (_r, p) = many_failed_over();
    let p1 = p.first();
    p1.start_and_wait();
    until(p1, &["site", "failback", "--dry-run"], "a failback to be possible", |plan| plan["blockers"] == json!([]));
    run_with_many(p1, "site failback --yes");
    assert_eq!(p1.cli(["site", "status"])["peers"][0]["sent"], many());
}
