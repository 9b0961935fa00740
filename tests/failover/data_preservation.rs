//! A site run destroys no data (R15), and either does what was requested or is refused (R16).

use std::fs;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use landfall_kit::process::{Cluster, Node, NodeSpec, VmFolder, eventually, pair_both_ways, quick};
use serde_json::{Value, json};

use crate::site::{sites, until};
use crate::stage::{LANDFALL, LONG, P_CAP, R_CAP, run_images};

/// A VM with the disks vda and vdb, whose guest writes nothing.
pub fn make(home: &Node, name: &str) -> PathBuf {
    let vm = VmFolder::new(name).disk("vda", 16 << 20, 1).disk("vdb", 1 << 20, 2);
    let folder = vm.command(["/bin/sleep", "86400"]).create_in(&home.vm_path()).unwrap();
    is_running(home, name, true);
    folder
}

fn is_running(node: &Node, vm: &str, runs: bool) {
    until(node, &["vm", "show", vm], "the VM's state", |shown| (shown["vm_state"] == "running") == runs);
}

pub fn protect(home: &Node) {
    until(home, &["site", "status"], "their sizes", |site| {
        site["unprotected"].as_array().unwrap().iter().all(|vm| vm["fault"].is_null())
    });
    home.cli(["site", "protect", "--frequency", "30", "--timeout", "55s"]);
    let vms = home.cli(["vm", "list"]);
    assert!(vms.as_array().unwrap().iter().all(|vm| vm["last_point_at"].is_string()), "it did not wait: {vms}");
}

fn branches(node: &Node, vm: &str) -> Value {
    node.cli(["failover", "status", vm])["branches"].clone()
}

fn notes(run: &Value) -> String {
    run["vms"][0]["notes"].to_string()
}

fn path_of(node: &Node, vm: &str, disk: usize) -> PathBuf {
    node.cli(["vm", "show", vm])["disks"][disk]["path"].as_str().unwrap().into()
}

/// Writes into every other 64 KiB of the first disk, while the VM is off.
fn write(node: &Node, vm: &str) -> Vec<u8> {
    node.cli(["vm", "stop", vm]);
    let path = path_of(node, vm, 0);
    let file = fs::File::options().write(true).open(&path).unwrap();
    (0..128).for_each(|at| file.write_all_at(b"written at the other site", at << 17).unwrap());
    drop(file);
    node.cli(["vm", "start", vm]);
    fs::read(path).unwrap()
}

fn has_qemu(test: &str) -> bool {
    let has = Command::new("qemu-nbd").arg("--version").output().is_ok();
    if !has {
        landfall_kit::say_skipped(test, "it needs qemu-nbd");
    }
    has
}

#[test]
fn cancelling_a_site_failover_stops_only_the_vms_it_started_and_keeps_their_writes_until_discarded() {
    let (r, p) = sites(&["r1"], "minute_ms = 4000\nday_ms = 6000");
    let (away, home) = (r.first(), p.first());
    ["db", "web"].into_iter().for_each(|name| drop(make(home, name)));
    protect(home);
    home.lose();
    eventually(LONG, "db to be failed over", || away.try_cli(["failover", "unplanned", "db", "--yes", "--wait"]));
    away.cli(["site", "failover", "Home", "--yes", "--wait"]);

    let again = away.try_cli(["site", "failover", "Home", "--yes", "--before", "2020-01-01T00:00:00Z"]).unwrap_err();
    assert_eq!((again.exit, again.code.as_str()), (3, "failed_over"), "{again}");
    assert!(again.remedy.as_ref().unwrap().contains("landfall failover cancel"), "{again}");

    let plan = away.cli(["site", "cancel", "--dry-run"]);
    assert!(
        plan["warnings"][0].as_str().unwrap().starts_with("These VMs will be stopped at this site: web."),
        "{plan}"
    );
    let text = away.call(["site", "cancel", "--dry-run", "-o", "table"]).stdout;
    assert!(text.contains("After the cancellation, start the VMs at"), "{text}");
    assert!(!["came up here", "Recovery time", "lost"].iter().any(|words| text.contains(words)), "{text}");
    let cancelled = away.cli(["site", "cancel", "--yes", "--wait"]);
    let kept = run_images(away, "branch");
    assert!(kept.len() == 1 && kept[0].join("vda.raw").exists(), "{kept:?}");
    assert!(notes(&cancelled).contains("it keeps running"), "{cancelled}");
    assert_eq!(away.cli(["vm", "show", "db"])["vm_state"], "running");
    assert_eq!(away.try_cli(["site", "cancel", "--yes"]).unwrap_err().code, "nothing_to_cancel");

    let branch = branches(away, "web")[0].as_str().unwrap().to_owned();
    assert!(away.call(["failover", "status", "web", "-o", "table"]).stdout.contains("you discard it"));
    let advice =
        || serde_json::from_str::<Value>(&away.call(["doctor", "-o", "json"]).stdout).unwrap()["advice"].to_string();
    assert!(advice().contains("branch_kept") && advice().contains(&format!("--branch {branch}")), "{}", advice());
    away.cli(["failover", "discard", "web", "--branch", &branch, "--yes"]);
    assert!(!advice().contains("branch_kept"), "{}", advice());
    assert!(!kept[0].exists() && run_images(away, "run").len() == 1);
}

#[test]
fn failback_neither_overwrites_backing_or_excluded_disks_nor_deletes_disks_used_by_other_vms() {
    if !has_qemu("a failback leaves bases alone") {
        return;
    }
    let (r, p) = sites(&["r1"], "minute_ms = 20000");
    let (away, home) = (r.first(), p.first());
    let [db, template] = ["db", "template"].map(|name| make(home, name));
    eventually(LONG, "db", || {
        home.try_cli(["vm", "enable", "db", "--to", R_CAP, "--frequency", "30", "--exclude", "vdb"])
    });
    protect(home);
    let [archive, base] = [db.join("vdb.raw"), template.join("vda.raw")];
    let before = [&archive, &base].map(|image| fs::read(image).unwrap());
    home.cli(["site", "failover", "Home", "--yes"]);

    // At the home site the template becomes a backing image. At the other site db gets a stand-in, and another VM gets
    // one of the template's disks.
    let mut create = Command::new("qemu-img");
    create.args(["create", "-qf", "qcow2", "-F", "raw", "-b"]).arg(&base).arg(template.join("clone.qcow2"));
    assert!(create.status().unwrap().success());
    let written = ["db", "template"].map(|vm| write(away, vm));
    let stand_in = away.folder().join("stand-in.raw");
    fs::write(&stand_in, vec![7; 1 << 20]).unwrap();
    away.cli(["vm", "stop", "db"]);
    attach(&away.vm_path().join(away.cli(["vm", "show", "db"])["uuid"].as_str().unwrap()), "vdb", &stand_in);
    until(home, &["vm", "show", "db"], "the stand-in's replica", |shown| shown["disks"].as_array().unwrap().len() == 2);
    let moved = path_of(away, "template", 1);

    let plan = away.cli(["site", "failback", "--dry-run"]);
    assert!(notes(&plan).contains("excluded disk vdb") && notes(&plan).contains("db/vda.raw"), "{plan}");
    let planned = &plan["vms"][1]["notes"][0];
    assert!(planned.as_str().unwrap().contains("clone.qcow2' uses the image"), "{plan}");
    away.cli(["site", "failback", "template", "--start", "+2h", "--yes", "--no-wait"]);
    for (node, words) in [(away, &["db"][..]), (away, &["template"]), (home, &["--start", "+2h"])] {
        let other = node.try_cli(["site", "failback", "--yes"].into_iter().chain(words.iter().copied())).unwrap_err();
        assert!(other.code == "other_options" && other.remedy.as_ref().unwrap().contains("site cancel"), "{other}");
    }
    home.cli(["site", "cancel", "--yes"]);

    // Create only the definition, because the template still has the disk locked.
    let other = away.vm_path().join("other");
    fs::create_dir(&other).unwrap();
    fs::write(other.join("vm.toml"), "uuid = \"6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c0a5\"\nname = \"other\"\n").unwrap();
    attach(&other, "vda", &moved);
    let done = home.cli(["site", "failback", "--yes", "--overcommit"]);
    assert_eq!(&done["vms"][1]["notes"][0], planned, "{done}");
    assert!([&archive, &base].map(|image| fs::read(image).unwrap()) == before);
    assert!(["db", "template"].map(|vm| fs::read(path_of(home, vm, 0)).unwrap()) == written);

    let shown = home.cli(["vm", "show", "db"]);
    assert_eq!((&shown["excluded_disks"], &shown["stale_disks"]), (&json!(["vdb"]), &json!([])), "{shown}");
    assert!(fs::read_to_string(db.join("vm.toml")).unwrap().contains("vdb.raw"));
    let named = |branch: &&Value| notes(&done).contains(branch.as_str().unwrap());
    assert!(branches(home, "db").as_array().unwrap().iter().any(|branch| named(&branch)), "{done}");

    let kept = branches(away, "template")[0].clone();
    assert!(moved.exists() && branches(away, "db") == json!([]), "{kept}");
    let discard = || away.try_cli(["failover", "discard", "template", "--branch", kept.as_str().unwrap(), "--yes"]);
    assert_eq!(discard().unwrap_err().code, "image_in_use");
    fs::remove_dir_all(&other).unwrap();
    discard().unwrap();
    assert!(!moved.exists());
}

pub fn attach(folder: &Path, target: &str, image: &Path) {
    let text = fs::read_to_string(folder.join("vm.toml")).unwrap();
    fs::write(folder.join("new"), format!("{text}\n[[disk]]\ntarget = \"{target}\"\npath = {image:?}\n")).unwrap();
    fs::rename(folder.join("new"), folder.join("vm.toml")).unwrap();
}

/// A node whose images accept one write per second.
fn with_slow_images(node: &str, programs: &Path) -> NodeSpec {
    let script = r#"#!/bin/sh
PATH=${PATH#*:}
[ "$1" = --read-only ] && exec qemu-nbd "$@"
[ "$1" = --discard=unmap ] && shift
image=${1#json:}
shift
exec qemu-nbd --object throttle-group,id=slow,x-iops-write=1 "json:{\"driver\":\"throttle\",\"throttle-group\":\"slow\",\"file\":$image}" "$@"
"#;
    fs::write(programs.join("qemu-nbd"), script).unwrap();
    fs::set_permissions(programs.join("qemu-nbd"), fs::Permissions::from_mode(0o755)).unwrap();
    let mut spec = quick(node);
    spec.environment.push(("PATH".to_owned(), format!("{}:{}", programs.display(), std::env::var("PATH").unwrap())));
    spec
}

#[test]
fn cancelled_failback_stops_writing_and_flags_the_partial_image_until_failover() {
    if !has_qemu("the writing of a failback ends with its run") {
        return;
    }
    let programs = tempfile::tempdir().unwrap();
    let r = Cluster::of(LANDFALL, "Away", R_CAP).spec(quick("r1")).start();
    let p = Cluster::of(LANDFALL, "Home", P_CAP).spec(with_slow_images("p1", programs.path())).start();
    let (away, home) = (r.first(), p.first());
    pair_both_ways(&p, &r);
    let image = make(home, "db").join("vda.raw");
    protect(home);
    let before = fs::read(&image).unwrap();
    home.cli(["site", "failover", "Home", "--yes"]);
    let written = write(away, "db");
    let exported = home.folder().join("exported");
    eventually(LONG, "the writes to arrive", || {
        _ = fs::remove_dir_all(&exported);
        home.cli(["point", "export", "db", exported.to_str().unwrap()]);
        fs::read(exported.join("vda.raw")).unwrap() == written
    });

    away.cli(["site", "failback", "--yes", "--no-wait"]);
    eventually(LONG, "the first write", || fs::read(&image).unwrap() != before);
    away.cli(["site", "cancel", "--yes"]);
    let is_found = || home.call(["doctor", "-o", "json"]).stdout.contains("image_half_written");
    eventually(LONG, "doctor to name the image", is_found);
    assert!(fs::read(&image).unwrap() != written);

    away.lose();
    home.cli(["site", "failover", "Away", "--yes", "--force"]);
    assert!(fs::read(path_of(home, "db", 0)).unwrap() == written);
    eventually(LONG, "the mark to end", || {
        !is_found() && fs::read_dir(home.vm_path().join(".landfall/reserved")).unwrap().count() == 0
    });
    assert!(!image.exists() && image.with_extension("raw.half-written").exists());
}

#[test]
fn disabling_replication_of_a_failed_over_vm_lets_the_original_vm_start_again() {
    let (r, p) = sites(&["r1"], "minute_ms = 20000");
    let (away, home) = (r.first(), p.first());
    let folder = make(home, "db");
    let description = fs::read(folder.join("vm.toml")).unwrap();
    protect(home);
    home.cli(["site", "protect", "--off"]);
    home.cli(["site", "failover", "Home", "--yes"]);
    away.cli(["vm", "disable", "db", "--wait"]);
    away.cli(["vm", "stop", "db"]);
    // The other site cannot delete a daily point, so the replica remains if it has one already.
    if home.try_cli(["vm", "show", "db"]).is_ok_and(|shown| shown["role"] == "replica") {
        home.cli(["vm", "disable", "db"]);
    }
    eventually(LONG, "the lock to end", || home.events().iter().any(|event| event["kind"] == "lock_ended"));
    fs::write(folder.join("vm.toml"), description).unwrap();
    eventually(LONG, "the old copy to start", || home.try_cli(["vm", "start", "db"]));
}

#[test]
fn disks_kept_from_a_cancelled_failover_can_be_exported_tested_and_failed_over_to() {
    let (r, p) = sites(&["r1"], "minute_ms = 20000");
    let (away, home) = (r.first(), p.first());
    make(home, "db");
    protect(home);
    home.lose();
    eventually(LONG, "db to be failed over", || away.try_cli(["failover", "unplanned", "db", "--yes", "--wait"]));
    let written = write(away, "db");
    away.cli(["failover", "cancel", "db", "--yes", "--wait"]);
    let kept = branches(away, "db");
    let branch = kept[0].as_str().unwrap();

    let folder = away.folder().join("exported");
    let export = || away.try_cli(["point", "export", "db", folder.to_str().unwrap(), "--branch", branch]);
    assert_eq!(export().unwrap()["files"], json!([folder.join("vda.raw"), folder.join("vdb.raw")]));
    assert!(fs::read(folder.join("vda.raw")).unwrap() == written);
    assert_eq!(export().unwrap_err().code, "file_exists");

    away.cli(["failover", "test", "db", "--branch", branch, "--wait"]);
    assert!(fs::read(run_images(away, "test")[0].join("vda.raw")).unwrap() == written);
    away.cli(["failover", "test", "db", "--stop", "--wait"]);
    away.cli(["failover", "unplanned", "db", "--branch", branch, "--yes", "--wait"]);
    assert!(fs::read(path_of(away, "db", 0)).unwrap() == written && branches(away, "db") == kept);
}
