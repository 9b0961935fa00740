//! `storage import` on real processes: what a reinstalled site recovers from its replica storage (R24).

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use landfall_kit::process::{Cluster, Node, VmFolder, eventually, pair_again, reinstall, wait_for_vm_services};
use landfall_replica::folder::Manifest;
use serde_json::{Value, json};

use crate::site::{are_sent, column, findings, make, running, sites, spec, until};
use crate::stage::{
    DISKS_BYTES, LANDFALL, LONG, P_CAP, R_CAP, WORK, enable, goes_on, points, records_of_newest, records_of_point,
    runs, workload,
};

/// The sleep argument of the guests that `make` creates here, which identifies their processes.
const PAUSE: &str = "20021";
const LABEL: &str = "before-update";
const ADDRESS: &str = "10.9.7.5/24";
/// More cycles than the four recovery points that `enable` asks for, so that a point without a hold is pruned.
const CYCLES_PAST_RETENTION: u64 = 8;

fn folder(node: &Node, vm: &str) -> PathBuf {
    node.storage_path().join(VmFolder::new(vm).uuid().to_string())
}

/// Waits until the record of `vm` on `node` satisfies `is_expected`.
#[track_caller]
pub fn wait_for_record(node: &Node, vm: &str, is_expected: impl Fn(&Value) -> bool) -> Value {
    eventually(LONG, &format!("the record of {vm} on {}", node.name()), || {
        let text = fs::read_to_string(folder(node, vm).join("record")).map_err(|error| error.to_string())?;
        let record: Value = text.split_once('\n').unwrap().1.parse().unwrap();
        if is_expected(&record) { Ok(record) } else { Err(text) }
    })
}

/// Returns the points in the manifest of `vm` on `node`, oldest first.
fn stored_points(node: &Node, vm: &str) -> Vec<u64> {
    let manifest = Manifest::load(&folder(node, vm).join("manifest")).unwrap().unwrap();
    manifest.points.iter().map(|point| point.sequence).collect()
}

pub fn newest_stored(node: &Node, vm: &str) -> u64 {
    *stored_points(node, vm).last().unwrap()
}

#[track_caller]
fn wait_for_cycles(node: &Node, vm: &str, count: u64) {
    let wanted = newest_stored(node, vm) + count;
    eventually(LONG, &format!("point {wanted} of {vm}"), || newest_stored(node, vm) >= wanted);
}

/// Returns the inode and modification time of `file`, at least one of which changes when it is written.
fn stamp(file: &Path) -> (u64, SystemTime) {
    let metadata = fs::metadata(file).unwrap();
    (metadata.ino(), metadata.modified().unwrap())
}

fn stamps(folder: &Path) -> BTreeMap<PathBuf, (u64, SystemTime)> {
    let files = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    files.map(|file| (file.clone(), stamp(&file))).collect()
}

/// Returns the row of `vm` in the result of an import.
fn row<'a>(result: &'a Value, vm: &str) -> &'a Value {
    let mut rows = result["vms"].as_array().unwrap().iter();
    rows.find(|row| row["name"] == vm).unwrap_or_else(|| panic!("no {vm} in {result}"))
}

/// Creates small VMs at the home site `p`, and replicates them to `r`.
fn replicate_small_vms(r: &Cluster, p: &Cluster, names: &[&str]) {
    for &name in names {
        make(p.first(), (name, PAUSE), &[]);
        eventually(LONG, &format!("{name} to be protected"), || {
            p.first().try_cli(["vm", "enable", name, "--to", R_CAP, "--frequency", "30", "--recovery-points", "4"])
        });
    }
    are_sent(r.first(), names.len());
}

/// Replicates the workload to a site with `keep_days=35`. Returns the replica site and the home site.
fn replicate_workload() -> (Cluster, Cluster) {
    let (r, p) = sites(&["r1"], "minute_ms = 5000");
    workload("").create_in(&p.first().vm_path()).unwrap();
    runs(p.first());
    r.first().cli(["settings", "set", "keep_days=35"]);
    enable(&p, &["--timeout", "55s"]);
    goes_on(r.first());
    (r, p)
}

/// The points of the workload that outlast its ordinary retention.
struct History {
    /// The kept point, as `point list` shows it.
    kept: Value,
    labelled: u64,
    /// The number of records that the guest had written at the labelled point.
    records: u64,
}

impl History {
    /// Waits for a kept point, and creates a later one with a label.
    fn create(r: &Cluster, p: &Cluster) -> Self {
        let kept = eventually(LONG, "a kept point", || kept_point(r.first()));
        goes_on(r.first());
        let labelled = p.first().cli(["point", "create", WORK, "--label", LABEL])["point"].as_u64().unwrap();
        wait_for_record(r.first(), WORK, |record| record["points"]["labels"].to_string().contains(LABEL));
        Self { kept, labelled, records: exported_records(r, labelled) }
    }

    #[track_caller]
    fn assert_is_at(&self, r: &Cluster) {
        let listed = r.first().call(["point", "list", WORK]);
        let kept = kept_point(r.first()).unwrap_or_else(|| panic!("no kept point: {listed}"));
        for field in ["point", "root", "kept_at"] {
            assert_eq!(kept[field], self.kept[field], "{listed}");
        }
        assert!(listed.stdout.contains(LABEL), "{listed}");
        assert_eq!(exported_records(r, self.labelled), self.records);
    }
}

pub fn kept_point(node: &Node) -> Option<Value> {
    let points = node.cli(["point", "list", WORK]);
    points.as_array().unwrap().iter().find(|point| point["kept_at"].is_string()).cloned()
}

/// Like `records_of_point`, but deletes the export so that it can be repeated.
fn exported_records(r: &Cluster, point: u64) -> u64 {
    let records = records_of_point(r, point);
    fs::remove_dir_all(r.folder().join(format!("point-{point}"))).unwrap();
    records
}

/// Pairs the sites again, and checks that the workload's replication resumes without an initial replication.
#[track_caller]
fn resume_with_differences(r: &Cluster, p: &Cluster) {
    let r1 = r.first();
    let newest = newest_stored(r1, WORK);
    pair_again(p, r);
    eventually(LONG, "a new point", || newest_stored(r1, WORK) > newest);
    let shown = until(r1, &["vm", "show", WORK], "the received bytes", |shown| shown["sent_bytes"].as_u64() > Some(0));
    // Half of the disks is data, all of which an initial replication would send.
    assert!(shown["sent_bytes"].as_u64().unwrap() < DISKS_BYTES / 4, "{shown}");
    wait_for_cycles(r1, WORK, CYCLES_PAST_RETENTION);
}

fn assert_import_is_advised(node: &Node) {
    for command in ["doctor", "status"] {
        let advice = eventually(LONG, &format!("{command} to advise the import"), || {
            let advice = node.call([command]).to_string();
            if advice.contains("`landfall storage import`") { Ok(advice) } else { Err(advice) }
        });
        assert!(!advice.contains("storage remove"), "{advice}");
    }
}

#[test]
fn replica_import_restores_recovery_points_boot_order_and_addresses_but_changes_no_setting() {
    let (r, p) = replicate_workload();
    let r1 = r.first();
    let history = History::create(&r, &p);
    p.first().cli(["vm", "set", WORK, "--order", "2"]);
    r1.cli(["network", "set", WORK, "--adapter", "52:54:00:aa:bb:01", "--ipv4", ADDRESS]);
    wait_for_record(r1, WORK, |record| {
        record["start"]["plan"]["boot"]["order"] == 2 && record["start"]["addresses"] != json!({})
    });
    reinstall(&r);
    let settings = r1.cli(["settings", "show"]);
    let (files, stored) = (stamps(&folder(r1, WORK)), stored_points(r1, WORK));
    assert_import_is_advised(r1);

    assert_eq!(r1.try_cli(["storage", "import"]).unwrap_err().code, "not_trusted");
    let plan = r1.call(["storage", "import", "--trusted", "--dry-run"]);
    assert_eq!(plan.code, Some(0), "{plan}");
    assert!(plan.stdout.contains("would be imported") && plan.stdout.contains("keep_days=35"), "{plan}");
    assert_eq!(r1.cli(["vm", "list"]), json!([]));
    assert_eq!(stamps(&folder(r1, WORK)), files, "a refused import or a dry run has written to the directory");

    let result = r1.cli(["storage", "import", "--trusted"]);
    let vm = row(&result, WORK);
    assert_eq!(json!([vm["outcome"], vm["home"], vm["point"]]), json!(["imported", P_CAP, stored.last()]), "{result}");
    assert!(result["settings"].as_array().unwrap().contains(&json!("keep_days=35")), "{result}");
    assert_eq!(r1.cli(["settings", "show"]), settings);
    eventually(LONG, "the advice to disappear", || !findings(r1).contains("not_imported"));

    // None of these commands needs the home site.
    assert_eq!(r1.cli(["vm", "show", WORK])["order"], 2);
    assert_eq!(r1.cli(["network", "show", WORK])["adapters"][0]["ipv4"]["addresses"], json!([ADDRESS]));
    history.assert_is_at(&r);
    let proof = r1.cli(["point", "verify", WORK, "--point", &history.labelled.to_string(), "--timeout", "50s"]);
    assert!(proof["verified_at"].is_string(), "{proof}");
    // The guest starts, but has no agent or port by which a drill could prove that it has booted.
    assert_eq!(r1.try_cli(["site", "drill"]).unwrap_err().code, "nothing_proven");
    assert_eq!(column(&r1.cli(["site", "status", "last"]), "result"), json!(["unproven"]));

    // Retention is applied as new points arrive.
    r1.cli(["settings", "set", "keep_days=0"]);
    resume_with_differences(&r, &p);
    history.assert_is_at(&r);
}

#[test]
fn pairing_a_reinstalled_replica_site_keeps_its_recovery_points_and_sends_only_differences() {
    let (r, p) = replicate_workload();
    let history = History::create(&r, &p);
    reinstall(&r);

    resume_with_differences(&r, &p);
    history.assert_is_at(&r);
    assert!(records_of_newest(&r) > history.records);
    assert_eq!(column(&r.first().cli(["storage", "import"]), "outcome"), json!(["present"]));
}

/// Starts another site whose storage location is `path`.
fn site_with_storage(host: &str, path: &Path) -> Cluster {
    let mut host = spec(host, "");
    let mut storage = toml::Table::new();
    storage.insert("name".to_owned(), "default".into());
    storage.insert("path".to_owned(), path.to_str().unwrap().into());
    host.config.insert("storage".to_owned(), vec![toml::Value::from(storage)].into());
    let site = Cluster::of(LANDFALL, "Spare", "s-broker-cap.contoso.test").spec(host).start();
    wait_for_vm_services(&site);
    site
}

#[test]
fn import_of_moved_storage_skips_replica_folders_that_are_in_use_damaged_or_stale() {
    let (r, p) = sites(&["r1"], "");
    let r1 = r.first();
    // An import proceeds in UUID order, so it reaches the damaged folder first.
    let mut names = ["db", "web", "dns"];
    names.sort_by_key(|name| VmFolder::new(name).uuid());
    let [damaged, stale, intact] = names;
    replicate_small_vms(&r, &p, &names);
    names.into_iter().for_each(|vm| drop(wait_for_record(r1, vm, |record| record["standing"] == "current")));
    p.first().cli(["vm", "disable", stale]);
    wait_for_record(r1, stale, |record| record["standing"] == "ended");

    let sharing = site_with_storage("s1", &r1.storage_path());
    assert_eq!(sharing.first().try_cli(["storage", "import", "--trusted", intact]).unwrap_err().code, "replica_in_use");
    drop(sharing);
    wait_for_cycles(r1, intact, 2);

    p.first().lose();
    r1.lose();
    let newest = newest_stored(r1, intact);
    fs::write(folder(r1, damaged).join("manifest"), "damaged").unwrap();
    let moved = r.folder().join("moved");
    fs::rename(r1.storage_path(), &moved).unwrap();
    let spare = site_with_storage("s2", &moved);
    let s2 = spare.first();
    let import_all = || {
        let answer = s2.call(["storage", "import", "--trusted", "-o", "json"]);
        assert!(answer.json().unwrap_err().message.contains(&format!("cannot import {damaged}")), "{answer}");
        let result: Value = answer.stdout.parse().unwrap();
        json!(names.map(|vm| row(&result, vm)["outcome"].clone()))
    };
    let state = || {
        let shown = s2.cli(["vm", "show", intact]);
        let points = s2.cli(["point", "list", intact]);
        let numbers: Vec<u64> = points.as_array().unwrap().iter().filter_map(|point| point["point"].as_u64()).collect();
        (shown["epoch"].as_u64().unwrap(), numbers)
    };

    assert_eq!(import_all(), json!(["failed", "stale", "imported"]));
    let imported = state();
    assert_eq!(imported.1.last(), Some(&newest));
    assert_eq!(import_all(), json!(["failed", "stale", "present"]));
    assert_eq!(state(), imported);
    assert_eq!(s2.cli(["vm", "list"]).as_array().unwrap().len(), 1);

    let result = s2.cli(["storage", "import", "--trusted", stale]);
    assert_eq!(column(&result, "outcome"), json!(["imported"]));
    assert!(row(&result, stale)["notes"].to_string().contains("replication was disabled"), "{result}");
    for vm in [intact, stale] {
        assert_eq!(s2.cli(["failover", "unplanned", vm, "--yes", "--timeout", "50s"])["step"], "running");
    }
    eventually(LONG, "both guests to run", || running(&spare, PAUSE) == 2);
}

#[test]
fn replica_folder_without_a_metadata_file_imports_with_defaults_and_keeps_its_recovery_points() {
    let (r, p) = replicate_workload();
    let r1 = r.first();
    wait_for_record(r1, WORK, |record| record["home"] == P_CAP);
    r1.lose();
    // Version 0.6.0 stored only the VM's name.
    fs::remove_file(folder(r1, WORK).join("record")).unwrap();
    fs::write(folder(r1, WORK).join("vm-name"), WORK).unwrap();
    let stored = stored_points(r1, WORK);
    reinstall(&r);
    assert_import_is_advised(r1);

    let result = r1.cli(["storage", "import"]);
    let vm = row(&result, WORK);
    assert_eq!(json!([vm["outcome"], vm["home"]]), json!(["imported", null]), "{result}");
    let notes = vm["notes"].to_string();
    assert!(notes.contains("has no record") && notes.contains("kept for 35 days"), "{notes}");
    assert_eq!(points(r1).unwrap(), stored);

    resume_with_differences(&r, &p);
    let listed = points(r1).unwrap();
    assert!(listed.starts_with(&stored), "{listed:?} lacks some of {stored:?}");
    wait_for_record(r1, WORK, |record| record["home"] == P_CAP);
    // The start command has come from the home site.
    assert_eq!(r1.cli(["failover", "test", WORK, "--timeout", "50s"])["step"], "running");
}

#[test]
fn import_picks_the_newer_of_two_replica_copies_and_replication_leaves_their_metadata_alone() {
    let (r, p) = sites(&["r1", "r2"], "point_interval_ms = 900000");
    let (r1, r2, p1) = (r.first(), r.node("r2"), p.first());
    let wait_for_two_copies = |vm: &str| {
        until(r1, &["vm", "show", vm], "two copies", |shown| shown["in_sync"] == json!(["r1", "r2"]));
        let [first, second] = [r1, r2].map(|host| wait_for_record(host, vm, |record| record["home"] == P_CAP));
        assert_eq!(first["vm"], second["vm"]);
    };
    replicate_small_vms(&r, &p, &["db", "web"]);
    ["db", "web"].into_iter().for_each(wait_for_two_copies);

    // The record still changes when the first point gets its timestamp. These cycles outlast the 5 s between two such
    // updates.
    eventually(LONG, "twenty cycles that do not write the record", || {
        let record_stamps = || [r1, r2].map(|host| stamp(&folder(host, "db").join("record")));
        let before = record_stamps();
        wait_for_cycles(r1, "db", 20);
        record_stamps() == before
    });

    // Each host gets an outdated copy of one VM, so that no fixed order of hosts can choose both correctly.
    let outdated = [("db", r1), ("web", r2)];
    for (vm, host) in outdated {
        p1.cli(["vm", "pause", vm, "--wait"]);
        // The host may still be applying the last change set, which renames files.
        host.freeze();
        let copied = Command::new("cp").arg("-a").arg(folder(host, vm)).arg(r.folder().join(vm)).status();
        host.thaw();
        assert!(copied.unwrap().success());
        p1.cli(["vm", "resume", vm]);
        wait_for_cycles(host, vm, 3);
    }
    p1.lose();
    r.nodes().iter().for_each(Node::lose);
    for (vm, host) in outdated {
        fs::remove_dir_all(folder(host, vm)).unwrap();
        fs::rename(r.folder().join(vm), folder(host, vm)).unwrap();
    }
    let newest = [newest_stored(r2, "db"), newest_stored(r1, "web")];
    reinstall(&r);

    let result = r1.cli(["storage", "import", "--trusted"]);
    assert_eq!((column(&result, "node"), column(&result, "point")), (json!(["r2", "r1"]), json!(newest)), "{result}");
    ["db", "web"].into_iter().for_each(wait_for_two_copies);
    for (vm, newest) in ["db", "web"].into_iter().zip(newest) {
        // A change set that was committed just before the loss becomes one more point when its replica is opened.
        let [first, second] = [r1, r2].map(|host| newest_stored(host, vm));
        assert!(first == second && first >= newest, "the outdated copy of {vm} was not replaced: {first} and {second}");
    }
}

#[test]
fn replica_folder_without_a_record_that_the_import_missed_is_renamed_instead_of_replaced() {
    let (r, p) = sites(&["r1", "r2"], "");
    let r1 = r.first();
    let wait_for_two_copies =
        || until(r1, &["vm", "show", "db"], "two copies", |shown| shown["in_sync"] == json!(["r1", "r2"]));
    replicate_small_vms(&r, &p, &["db"]);
    wait_for_two_copies();
    r.nodes().iter().for_each(|host| drop(wait_for_record(host, "db", |record| record["home"] == P_CAP)));
    r.nodes().iter().for_each(Node::lose);
    let unmounted = |host: &Node| r.folder().join(format!("unmounted-{}", host.name()));
    for host in r.nodes() {
        // Version 0.6.0 stored only the VM's name.
        fs::remove_file(folder(host, "db").join("record")).unwrap();
        fs::write(folder(host, "db").join("vm-name"), "db").unwrap();
        fs::rename(folder(host, "db"), unmounted(host)).unwrap();
    }
    reinstall(&r);
    r1.cli(["settings", "set", "copies=1"]);
    pair_again(&p, &r);
    are_sent(r1, 1);
    let replica_host = r.node(r1.cli(["vm", "locate", "db"])["node"].as_str().unwrap());
    let other = r.nodes().iter().find(|host| host.name() != replica_host.name()).unwrap();

    let manifest = |folder: &Path| fs::read(folder.join("manifest")).ok();
    let mount = |host: &Node| {
        let old = manifest(&unmounted(host)).unwrap();
        drop(fs::remove_dir_all(folder(host, "db")));
        fs::rename(unmounted(host), folder(host, "db")).unwrap();
        Some(old)
    };
    let renamed = |host: &Node| host.storage_path().join(format!("{}-earlier-1", VmFolder::new("db").uuid()));

    let old = mount(other);
    r1.cli(["settings", "set", "copies=2"]);
    wait_for_two_copies();
    assert!(manifest(&renamed(other)) == old, "the second copy has replaced the old recovery points");
    assert!(r1.cli(["storage", "list"]).to_string().contains("-earlier-1"));
    eventually(LONG, "the finding", || other.call(["doctor"]).to_string().contains("renamed to make room"));

    replica_host.lose();
    let old = mount(replica_host);
    replica_host.start_and_wait();
    eventually(LONG, "the replica host to rename the old directory", || manifest(&renamed(replica_host)) == old);
}
