//! Protection, drill, failover and failback of a whole site.

use std::fs;
use std::path::{Path, PathBuf};

use landfall_kit::process::{Cluster, Node, NodeSpec, QUICK_INTERVAL_MS, VmFolder, eventually, pair_both_ways};
use serde_json::{Value, json};

use crate::stage::{GUEST_LENGTH, GUEST_OFFSET, LANDFALL, LONG, P_CAP, R_CAP};

/// The VMs in boot order, each with its guest's sleep argument, which identifies its process.
const VMS: [(&str, &str); 3] = [("dns", "20001"), ("db", "20002"), ("web", "20003")];

/// A node with `testing` in its configuration file.
pub fn spec(node: &str, testing: &str) -> NodeSpec {
    let mut spec = NodeSpec::new(node).with_testing(&format!("interval_ms = {QUICK_INTERVAL_MS}\n{testing}"));
    // Like all test guests, the `guestfish` appliance runs without KVM.
    spec.environment.push(("LIBGUESTFS_BACKEND_SETTINGS".to_owned(), "force_tcg".to_owned()));
    spec
}

/// Starts both sites and pairs them both ways. `testing` shortens their timers.
pub fn sites(r_nodes: &[&str], testing: &str) -> (Cluster, Cluster) {
    let r = Cluster::of(LANDFALL, "Away", R_CAP).specs(r_nodes.iter().map(|node| spec(node, testing))).start();
    let p = Cluster::of(LANDFALL, "Home", P_CAP).spec(spec("p1", testing)).start();
    pair_both_ways(&p, &r);
    (r, p)
}

pub fn make(node: &Node, (name, pause): (&str, &str), wrapper: &[&str]) -> PathBuf {
    let guest = [LANDFALL, "guest", "write", "--offset", GUEST_OFFSET, "--length", GUEST_LENGTH, "--pause-us", pause];
    let vm = VmFolder::new(name).disk("vda", 2 << 20, 1).disk("vdb", 2 << 20, 2);
    let command = [wrapper, &guest, &["--disk", "vda.raw", "--disk", "vdb.raw"]].concat();
    let folder = vm.command(command).create_in(&node.vm_path()).unwrap();
    // If the host were lost first, the VM would start when it returns, and become a second version.
    until(node, &["vm", "show", name], "the VM to start", |shown| shown["vm_state"] == "running");
    folder
}

pub fn running(cluster: &Cluster, pause: &str) -> usize {
    cluster.nodes().iter().map(|node| node.family().with_argument(pause).len()).sum()
}

#[track_caller]
pub fn until(node: &Node, words: &[&str], what: &str, is_so: impl Fn(&Value) -> bool) -> Value {
    node.wait_for(LONG, what, words.iter().copied(), is_so)
}

fn all(list: &Value, count: usize, is_so: impl Fn(&Value) -> bool) -> bool {
    list.as_array().unwrap().iter().filter(|one| is_so(one)).count() == count
}

/// The three VMs, running at home and protected in their order. `wrapper` starts the guest of the first one.
pub fn protected(r: &Cluster, p: &Cluster, wrapper: &[&str]) -> [PathBuf; 3] {
    let folders = VMS.map(|vm| make(p.first(), vm, if vm == VMS[0] { wrapper } else { &[] }));
    eventually(LONG, "the guests", || VMS.iter().all(|(_, pause)| running(p, pause) == 1));
    until(p.first(), &["site", "status"], "three VMs", |site| all(&site["unprotected"], 3, |vm| vm["fault"].is_null()));
    let [home, away] = [p, r].map(|site| site.first().call(["site", "status"]).stdout);
    assert!(home.contains("`landfall site protect`") && away.contains("lists no VMs of its own"), "{home}{away}");
    let done = p.first().cli(["site", "protect", "--frequency", "30"]);
    assert!(all(&done["enabled"], 3, |_| true), "{done}");
    p.first().cli(["vm", "set", "dns", "--order", "1"]);
    r.first().cli(["vm", "set", "db", "--order", "2"]);
    are_sent(r.first(), 3);
    folders
}

pub fn are_sent(node: &Node, count: usize) {
    until(node, &["vm", "list"], "their points", |vms| {
        all(vms, count, |vm| vm["state"] == "replicating" && vm["last_point_at"].is_string())
    });
}

pub fn column(run: &Value, field: &str) -> Value {
    run["vms"].as_array().unwrap().iter().map(|vm| vm[field].clone()).collect()
}

#[track_caller]
fn started_in_order(run: &Value) {
    let started: Vec<String> =
        column(run, "started_at").as_array().unwrap().iter().filter_map(|at| Some(at.as_str()?.to_owned())).collect();
    assert!(started.len() >= 3 && started[..3].is_sorted(), "{run}");
}

fn description(folder: &Path) -> String {
    fs::read_to_string(folder.join("vm.toml")).unwrap()
}

pub fn findings(node: &Node) -> String {
    node.call(["doctor", "-o", "json"]).stdout
}

#[test]
fn whole_site_goes_through_replication_dr_drill_failover_and_failback_to_its_original_images() {
    // A fault may last for one shortened minute, and a cycle that a shutdown interrupts is retried only after seconds.
    let (r, p) = sites(&["r1", "r2"], "minute_ms = 5000\nday_ms = 8000");
    let (r1, p1) = (r.first(), p.first());
    let folders = protected(&r, &p, &[]);
    let originals = folders.each_ref().map(|folder| description(folder));
    p1.cli(["vm", "set", "db", "--limit", "900"]);

    // The rule protects a new VM automatically, and skips an exempt one.
    let [old, _] = [("old", "20004"), ("scratch", "20005")].map(|vm| make(p1, vm, &[]));
    eventually(LONG, "a finding", || findings(p1).matches("\"vm_unprotected\"").count() >= 4);
    p1.cli(["vm", "disable", "scratch"]);
    p1.cli(["vm", "stop", "old"]);
    are_sent(r1, 4);
    assert!(!findings(p1).contains("vm_unprotected"));
    let plan = until(r1, &["site", "drill", "--dry-run"], "`old` to be off for a day", |plan| {
        plan["vms"][2]["result"] == "off"
    });
    assert_eq!(
        (column(&plan, "name"), &plan["unprotected"]),
        (json!(["dns", "db", "old", "web"]), &json!(["scratch"]))
    );

    // These guests cannot be probed, which the drill reports.
    assert_eq!(r1.try_cli(["site", "drill"]).unwrap_err().code, "nothing_proven");
    let drill = r1.cli(["site", "status", "last"]);
    assert_eq!(drill["state"], "failed");
    assert_eq!(column(&drill, "result"), json!(["unproven", "unproven", "off", "unproven"]));
    assert!(drill["vms"][0]["verify_seconds"].is_u64(), "{drill}");
    let report = r1.call(["site", "report"]).stdout;
    assert!(report.contains("Unproven: dns, db, web") && report.contains("scratch: has no replica"), "{report}");
    eventually(LONG, "the copies to end", || VMS.iter().all(|(_, pause)| running(&r, pause) == 0));

    assert_eq!(r1.try_cli(["site", "failover", "home", "--yes"]).unwrap_err().code, "primary_runs");
    p1.lose();
    eventually(LONG, "the first thing that an alert says", || {
        let report: Value = findings(r1).parse().unwrap();
        report["causes"][0]["remedy"].to_string().contains(&format!("`landfall site failover {P_CAP}`"))
    });
    assert_eq!(r1.try_cli(["site", "failover", "home", "--name", "away"]).unwrap_err().code, "not_confirmed");
    let night = r1.cli(["site", "failover", "home", "--name", P_CAP]);
    started_in_order(&night);
    assert_eq!(["20001", "20002", "20003", "20004"].map(|pause| running(&r, pause)), [1, 1, 1, 0]);
    assert_eq!(r1.try_cli(["site", "failback", "--yes"]).unwrap_err().code, "peer_unreachable");

    // The old copies have writes that never reached the other site.
    p1.start_and_wait();

    until(p1, &["site", "failback", "--dry-run"], "a failback to be possible", |plan| plan["blockers"] == json!([]));
    let home = p1.cli(["site", "failback", "--name", "Home"]);
    for run in [&home, &r1.cli(["site", "status", "last"])] {
        assert!(column(run, "words").to_string().contains("iB copied"), "{run}");
    }
    started_in_order(&home);
    assert_eq!(column(&home, "notes"), json!([[], [], []]), "{home}");
    assert_eq!(VMS.map(|(_, pause)| (running(&p, pause), running(&r, pause))), [(1, 0); 3]);
    assert_eq!(running(&p, "20004"), 0, "{}", old.display());
    eventually(LONG, "their own descriptions", || folders.each_ref().map(|folder| description(folder)) == originals);
    let shown = p1.cli(["vm", "show", "db"]);
    assert_eq!(
        (&shown["bandwidth_limit"], &shown["disks"][0]["path"]),
        (&json!("900"), &json!(folders[1].join("vda.raw")))
    );
    are_sent(r1, 4);

    // The old copy's writes are kept until they are discarded.
    let branch = home["vms"][1]["branch"].as_str().unwrap();
    assert!(
        p1.storage_path()
            .join(shown["uuid"].as_str().unwrap())
            .join(format!("branch-{branch}/images/vda.qcow2"))
            .exists()
    );
    p1.cli(["failover", "discard", "db", "--branch", branch, "--yes"]);
}

#[test]
fn site_failovers_can_be_cancelled_and_an_oversized_vm_blocks_no_other_vm() {
    let (r, p) = sites(&["r1"], "minute_ms = 4000");
    let (r1, p1) = (r.first(), p.first());
    // The last VM takes ten seconds to stop, during which no VM is handed over.
    let folders = protected(&r, &p, &["/usr/bin/env", "--ignore-signal=TERM"]);
    let are_at = |here: &Cluster, there: &Cluster| {
        VMS.iter().all(|(_, pause)| (running(here, pause), running(there, pause)) == (1, 0))
    };

    // The other site becomes unreachable while the VMs shut down, so all of them restart.
    p1.cli(["site", "failover", "Home", "--yes", "--no-wait"]);
    until(p1, &["site", "status", "last"], "the first VM to stop", |run| run["vms"][2]["step"] == "stopped");
    r1.stop_agent();
    let given_up = until(p1, &["site", "status", "last"], "the move to be aborted", |run| run["state"] != "running");
    r1.continue_agent();
    assert_eq!(given_up["state"], "failed", "{given_up}");
    eventually(LONG, "the VMs to run again", || are_at(&p, &r));
    until(r1, &["site", "status", "last"], "the other half to end", |run| run["state"] == "failed");
    assert!(findings(p1).contains("run_given_up"));

    // A forced failover, in which one VM is too large.
    fs::write(folders[1].join("vm.toml"), format!("memory_mib = 900000000\n{}", description(&folders[1]))).unwrap();
    eventually(LONG, "a finding in normal operation", || findings(r1).contains("site_too_small"));
    p1.lose();
    let night = r1.call(["site", "failover", "Home", "--yes", "-o", "json"]);
    assert!(night.code == Some(1) && night.stderr.contains("no_memory"), "{night}");
    assert_eq!(VMS.map(|(_, pause)| running(&r, pause)), [1, 0, 1]);
    assert!(night.stderr.contains("--overcommit") && !night.stderr.contains("--force"), "{night}");
    let first = r1.cli(["site", "status", "last"])["id"].to_string();
    r1.cli(["site", "failover", "Home", "--yes", "--force"]);
    p1.start_and_wait();
    let asked = || p1.try_cli(["site", "failback", "--yes", "--force"]).unwrap_err().code;
    eventually(LONG, "home to be refused", || asked() == "only_from_away");
    assert_eq!(r1.try_cli(["site", "cancel"]).unwrap_err().code, "not_confirmed");
    // The second run has started one VM, and names the run that stops the others.
    assert!(r1.cli(["site", "cancel", "--yes"]).to_string().contains(&format!("site cancel {first}`")));
    assert_eq!(VMS.map(|(_, pause)| running(&r, pause)), [1, 0, 1]);
    assert!(r1.try_cli(["site", "cancel", "--yes"]).unwrap_err().remedy.unwrap().contains(&format!("cancel {first}`")));
    // The run waits five shortened minutes for the slow VM.
    let cancelled = r1.call(["site", "cancel", &first, "--yes", "-o", "json"]);
    let have_stopped = cancelled.code == Some(0) && VMS.map(|(_, pause)| running(&r, pause)) == [0; 3];
    assert!(have_stopped || (cancelled.code == Some(1) && cancelled.stderr.contains("still_stopping")), "{cancelled}");
    assert_eq!(r1.cli(["site", "status", &first])["state"], "cancelled");
    eventually(LONG, "the VMs to stop", || VMS.map(|(_, pause)| running(&r, pause)) == [0; 3]);
    are_sent(r1, 3);
}
