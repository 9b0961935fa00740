//! Replication through disk changes, other programs' snapshots and backups, and power loss.

use landfall_kit::process::eventually;

use crate::job::Job;
use crate::machine::{Disk, Machine, image, path};
use crate::oracle::{MIB, Oracle};
use crate::site;
use crate::site::{Host, Site};
use crate::stage::{LONG, MAIL, clusters, enable_replication, reading, wait_for_new_points, wait_for_vm_show};
use crate::trap::Trap;

/// A running VM with one disk of 8 MiB, which only the oracle writes.
pub fn small_vm<'a>(site: &Site, host: &'a Host) -> (Machine<'a>, Oracle) {
    let (machine, mut oracle) = (Machine::at(site, host, MAIL), Oracle::default());
    machine.define(&[Disk::of("vda", &machine.image("vda", "8M"))], "");
    machine.start();
    oracle.resize("vda", 8 * MIB);
    oracle.write(&machine, "vda");
    (machine, oracle)
}

#[test]
fn added_grown_and_removed_disks_are_replicated_and_a_skipped_disk_is_reported() {
    let Some(site) = site("disks come, grow and go", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let (machine, mut oracle) = small_vm(&site, host);
    enable_replication(&r, &p);

    host.virsh(&[
        "attach-disk",
        MAIL,
        path(&machine.image("vdb", "4M")),
        "vdb",
        "--subdriver",
        "qcow2",
        "--persistent",
    ]);
    oracle.resize("vdb", 4 * MIB);
    oracle.write(&machine, "vdb");
    oracle.wait_for_matching_point(&r, "a new disk");

    // QEMU refuses it while the disk is read.
    eventually(LONG, "the disk to grow", || host.try_virsh(&["blockresize", MAIL, "vda", "12M"]));
    oracle.resize("vda", 12 * MIB);
    oracle.write(&machine, "vda");
    oracle.wait_for_matching_point(&r, "a larger disk");

    // No bitmap records the shrink, and no later write makes the next cycle read the disk.
    wait_for_new_points(r.first());
    let asking = Trap::set(host, "checkpoint-dumpxml").wait_until_hit();
    ["1M", "12M"].into_iter().for_each(|size| _ = host.virsh(&["blockresize", MAIL, "vda", size]));
    drop(asking);
    oracle.cut("vda", MIB);
    oracle.wait_for_matching_point(&r, "a shrink that was taken back");

    host.virsh(&["destroy", MAIL]);
    host.virsh(&["detach-disk", MAIL, "vdb", "--config"]);
    oracle.resize("vdb", 0);
    machine.start();
    oracle.write(&machine, "vda");
    oracle.wait_for_matching_point(&r, "a disk less");
    wait_for_vm_show(p.first(), "tracking to continue", |shown| reading(shown, "vda") == Some((true, 0)));

    let shared = machine.file("shared.raw", &"\0".repeat(MIB));
    host.virsh(&["attach-disk", MAIL, path(&shared), "vdc", "--mode", "shareable"]);
    wait_for_vm_show(p.first(), "the disk to be reported as missing", |shown| {
        shown["health_details"].to_string().contains("disk_left_out")
    });
    oracle.write(&machine, "vda");
    oracle.wait_for_matching_point(&r, "a disk that cannot be replicated");

    let later = machine.image("later", "4M");
    eventually(LONG, "another disk", || {
        host.try_virsh(&["attach-disk", MAIL, path(&later), "vdb", "--subdriver", "qcow2"])
    });
    oracle.resize("vdb", 4 * MIB);
    oracle.write(&machine, "vdb");
    oracle.wait_for_matching_point(&r, "a disk after one that is left out");
    let plan = p.first().call(["failover", "planned", MAIL, "--dry-run"]);
    assert!((plan.stdout + &plan.stderr).contains("would move without a disk"));
}

#[test]
fn replication_survives_snapshots_backups_and_power_loss_and_disabling_ends_change_tracking() {
    let Some(site) = site("points go on through snapshots, backups and a power cut", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let ((machine, mut oracle), p1) = (small_vm(&site, host), p.first());

    host.virsh(&["destroy", MAIL]);
    enable_replication(&r, &p);
    wait_for_vm_show(p1, "a VM that is off to cost no reading", |shown| reading(shown, "vda") == Some((true, 0)));
    host.virsh(&["start", MAIL]);
    let write_and_check = |oracle: &mut Oracle, after: &str| {
        oracle.write(&machine, "vda");
        oracle.wait_for_matching_point(&r, after);
    };
    write_and_check(&mut oracle, "a first start");
    let read_whole = || p1.cli(["vm", "show", MAIL])["reading"]["read_whole"].clone();
    let before = read_whole();

    let snapshot = ["snapshot-create-as", MAIL, "theirs", "--disk-only", "--no-metadata"];
    for theirs in [&snapshot[..], &["blockcommit", MAIL, "vda", "--active", "--pivot", "--wait"]] {
        // The worst moment: a cycle has inspected the disks, but has not yet started its job.
        let looked = Trap::set(host, "--security-info").wait_until_hit();
        oracle.write(&machine, "vda");
        host.virsh(theirs);
        drop(looked);
        oracle.wait_for_matching_point(&r, theirs[0]);
        write_and_check(&mut oracle, theirs[0]);
    }
    eventually(LONG, "their backup to begin", || machine.try_begin(&Job::of(&["vda"]).mark("theirs")));
    wait_for_vm_show(p1, "the other job to be named", |shown| shown["fault"]["code"] == "vm_busy");
    machine.end();
    write_and_check(&mut oracle, "another program's backup");
    assert_eq!(read_whole(), before, "change tracking was lost");

    for power_cut in [false, true] {
        p1.lose();
        if power_cut {
            host.kill_qemu(MAIL)
        } else {
            drop(host.virsh(&["destroy", MAIL]))
        }
        host.kill_daemon();
        host.start_daemon();
        host.wait_ready();
        machine.start();
        p1.start();
        write_and_check(&mut oracle, if power_cut { "a power cut" } else { "a reboot" });
        assert_eq!(read_whole()["code"] == "tracking_lost", power_cut);
    }

    p1.cli(["vm", "disable", MAIL]);
    eventually(LONG, "the marks to go", || !host.virsh(&["dumpxml", MAIL]).contains("landfall:marks"));
    eventually(LONG, "only their checkpoint to stay", || host.virsh(&["checkpoint-list", MAIL, "--name"]) == "theirs");
    host.virsh(&["destroy", MAIL]);
    let left = image(&["info", path(&machine.folder.join("vda.qcow2"))]);
    assert!(!left.contains("name: landfall-"), "{left}");
}
