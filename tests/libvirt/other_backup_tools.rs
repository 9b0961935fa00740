//! Landfall does not obstruct other backup tools between cycles, and does not touch their checkpoints.

use landfall_kit::process::eventually;

use crate::job::Job;
use crate::machine::{Machine, image, path};
use crate::site;
use crate::stage::{LONG, MAIL, clusters, enable_replication, while_paused};
use crate::vm_lifecycle::small_vm;

#[test]
fn virtnbdbackup_keeps_working_and_libvirt_lists_no_landfall_checkpoint() {
    let test = "another program's backups go on and libvirt keeps no checkpoint of ours";
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let host = &site.hosts()[0];
    if site::outcome(host.command("virtnbdbackup").arg("--version")).is_err() {
        return landfall_kit::say_skipped(test, "it needs virtnbdbackup");
    }
    let (machine, mut oracle) = small_vm(&site, host);
    let (disk, checkpoints) = (machine.folder.join("vda.qcow2"), || host.virsh(&["checkpoint-list", MAIL, "--name"]));

    // The state that version 0.1.0 leaves: checkpoints, and a mark without layers.
    ["landfall-p1-1", "landfall-p1-2"].iter().for_each(|name| machine.mark(&["vda"], name));
    let marks = format!("<marks><mark content='{}' checkpoint='landfall-p1-2' disks='vda'/></marks>", "01".repeat(32));
    host.virsh(&["metadata", MAIL, "urn:landfall:marks", "--key", "landfall-marks", "--set", &marks, "--config"]);
    host.virsh(&["destroy", MAIL]);
    let (r, p) = clusters(&site);
    eventually(LONG, "the old checkpoints to go", || checkpoints().is_empty());
    machine.start();
    enable_replication(&r, &p);

    let (p1, backups) = (p.first(), site.shared("backups"));
    let read_whole = p1.cli(["vm", "show", MAIL])["reading"]["read_whole"].clone();
    for level in ["full", "inc", "inc"] {
        oracle.write(&machine, "vda");
        oracle.wait_for_matching_point(&r, "a backup");
        oracle.write(&machine, "vda");
        let words =
            ["-U", "qemu:///system", "-d", MAIL, "-l", level, "-o", path(&backups), "-S", path(&machine.folder)];
        while_paused(p1, || host.run("virtnbdbackup", &words));
    }
    oracle.wait_for_matching_point(&r, "the backups");
    assert_eq!(p1.cli(["vm", "show", MAIL])["reading"]["read_whole"], read_whole, "change tracking was lost");
    let restored = site.shared("restored");
    host.run("virtnbdrestore", &["-U", "qemu:///system", "-i", path(&backups), "-o", path(&restored)]);
    image(&["compare", "-U", path(&restored.join("vda.qcow2")), path(&disk)]);
    assert!(backups.read_dir().unwrap().flatten().any(|file| path(&file.path()).ends_with("inc.virtnbdbackup.2.data")));

    // As a transient VM, which loses its marks whenever it stops.
    let definition = while_paused(p1, || {
        assert_eq!(checkpoints(), "virtnbdbackup.0\nvirtnbdbackup.1\nvirtnbdbackup.2");
        machine.try_begin(&Job::of(&["vda"]).since("virtnbdbackup.0")).map(|_| machine.end()).unwrap();
        checkpoints().lines().for_each(|name| _ = host.virsh(&["checkpoint-delete", MAIL, name, "--metadata"]));
        host.virsh(&["destroy", MAIL]);
        host.virsh(&["undefine", MAIL]);
        let definition = machine.folder.join("domain.xml");
        host.virsh(&["create", path(&definition), "--paused"]);
        definition
    });
    oracle.write(&machine, "vda");
    oracle.wait_for_matching_point(&r, "a start without marks");
    while_paused(p1, || {
        let marks = host.virsh(&["metadata", MAIL, "urn:landfall:marks"]);
        host.virsh(&["destroy", MAIL]);
        let stored = image(&["info", path(&disk)]);
        let names: Vec<&str> = stored.lines().filter_map(|line| line.trim().strip_prefix("name: ")).collect();
        let unmarked = names.iter().filter(|name| !marks.contains(&format!("\"{name}\"")));
        let mut unmarked: Vec<&str> = unmarked.copied().collect();
        unmarked.sort_unstable();
        assert_eq!(unmarked, ["virtnbdbackup.0", "virtnbdbackup.1", "virtnbdbackup.2"], "{marks}");
        host.virsh(&["create", path(&definition), "--paused"]);
    });
}

#[test]
fn blockcommit_into_recovery_points_after_failover_is_refused_or_detected() {
    // Only a QEMU that runs as root can write to a recovery point, which is read-only.
    let test = "a commit into the points below a failover";
    let Some(site) = crate::site_with(test, &["p1", "r1"], site::Users::Root) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let (r, p) = clusters(&site);
    let r1 = r.first();
    let (machine, mut oracle) = small_vm(&site, home);
    enable_replication(&r, &p);
    oracle.write(&machine, "vda");
    oracle.wait_for_matching_point(&r, "a write");
    p.first().lose();
    home.kill_qemu(MAIL);
    r1.cli(["failover", "unplanned", MAIL, "--yes", "--timeout", "2m"]);
    let failed_over = Machine::at(&site, away, MAIL);
    failed_over.write("vda", 0x33, "1M 1M");
    let commit = ["blockcommit", MAIL, "vda", "--active", "--pivot", "--wait"];
    // libvirt also refuses it while a point of the failed-over VM is read.
    eventually(LONG, "QEMU's refusal", || away.try_virsh(&commit).unwrap_err().replace("block", "").contains("lock"));

    // The lock is released when the agent exits.
    r1.kill_agent();
    eventually(LONG, "the commit", || away.try_virsh(&commit));
    r1.start();
    eventually(LONG, "the finding", || r1.call_within(LONG, ["doctor"]).stdout.contains("are lost on this host"));
    let listed = away.virsh(&["domblklist", MAIL]);
    let disk = listed.split_whitespace().find(|word| word.ends_with(".qcow2")).unwrap();
    let has_write = |file: &str| away.run("qemu-io", &["-U", "-r", "-c", "read -P 0x33 1M 1M", file]);
    r1.cli(["failover", "complete", MAIL]);
    r1.restart_agent();
    eventually(LONG, "the finding again", || r1.call_within(LONG, ["doctor"]).stdout.contains("are lost on this host"));
    has_write(disk);
    let points = r1.cli(["point", "list", MAIL]);
    assert!(points.as_array().unwrap().iter().all(|point| point["state"] == "damaged"), "{points}");
}
