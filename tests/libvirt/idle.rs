//! A VM that writes nothing gets its points without a backup job.

use std::fs;

use landfall_kit::process::eventually;

use crate::machine::{image, path, uuid};
use crate::site::{Host, Users};
use crate::site_with;
use crate::stage::{LONG, MAIL, clusters, enable_replication, wait_for_new_points, wait_for_vm_show, while_paused};
use crate::vm_lifecycle::small_vm;

/// An attribute of the VM's newest mark. Each job gives it another `checkpoint`.
fn newest_mark(host: &Host, attribute: &str) -> String {
    let xml = host.virsh(&["metadata", MAIL, "--uri", "urn:landfall:marks"]);
    let (_, value) = xml.split_once(&format!(" {attribute}=\"")).expect(&xml);
    value.split('"').next().expect(&xml).to_owned()
}

#[test]
fn replicating_an_idle_vm_starts_no_backup_job_and_loses_no_write() {
    // Some sites run QEMU as root, so one ordinary replication and failover does too.
    let Some(site) = site_with("idle cycles start no job and lose no write", &["p1", "r1"], Users::Root) else {
        return;
    };
    let [host, away] = site.hosts() else { panic!("two hosts") };
    let (r, p) = clusters(&site);
    let ((machine, mut oracle), p1) = (small_vm(&site, host), p.first());
    enable_replication(&r, &p);
    let [bitmap, content] = ["checkpoint", "content"].map(|attribute| newest_mark(host, attribute));
    wait_for_new_points(r.first());
    assert_eq!(newest_mark(host, "checkpoint"), bitmap, "an idle cycle has started a job");
    assert_eq!(while_paused(p1, || host.virsh(&["checkpoint-list", MAIL, "--name"])), "");

    // A new sender starts with a backup job, so the bitmap changes after the pause.
    wait_for_new_points(r.first());
    let bitmap = newest_mark(host, "checkpoint");
    host.virsh(&["desc", MAIL, "--config", "--title", "renamed while idle"]);
    eventually(LONG, "a mark for the new definition", || newest_mark(host, "content") != content);
    wait_for_new_points(r.first());
    assert_eq!(newest_mark(host, "checkpoint"), bitmap, "a new definition needs no job");

    oracle.write(&machine, "vda");
    oracle.wait_for_matching_point(&r, "idle cycles");
    assert_ne!(newest_mark(host, "checkpoint"), bitmap);
    assert!(p1.cli(["vm", "show", MAIL])["reading"]["read_whole"].is_null(), "change tracking was lost");

    // The weekly check reads the disk of an idle VM too.
    let sender = p1.data_dir().join("senders").join(uuid(MAIL));
    // Replace the file by a rename, because a cycle that finds it empty restarts the weekly timer.
    let overdue = p1.data_dir().join("overdue");
    fs::write(&overdue, "1").unwrap();
    fs::rename(overdue, sender.join("tracking-checked")).unwrap();
    wait_for_vm_show(p1, "the weekly check", |shown| shown["reading"]["read_whole"]["code"] == "weekly_check");

    wait_for_new_points(r.first());
    oracle.write(&machine, "vda");
    host.virsh(&["destroy", MAIL]);
    p1.cli(["failover", "planned", MAIL, "--yes"]);
    eventually(LONG, "the VM to run there", || away.try_virsh(&["domstate", MAIL]).is_ok_and(|is| is == "running"));
    let disks = away.virsh(&["domblklist", MAIL]);
    let there = disks.lines().find_map(|line| line.trim().strip_prefix("vda")).expect(&disks).trim();
    image(&["compare", "-U", path(&machine.folder.join("vda.qcow2")), there]);
    assert!(away.virsh(&["dumpxml", MAIL]).contains("renamed while idle"));
}
