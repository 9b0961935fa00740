//! Internal snapshots can be created and reverted to as without Landfall, and recovery points follow the disks.

use landfall_kit::process::{Cluster, eventually, pair_and_enable};
use landfall_kit::volume::Volume;

use crate::machine::{Machine, image, path};
use crate::oracle::{MIB, Oracle};
use crate::site;
use crate::stage::{
    LANDFALL, LONG, MAIL, P_CAP, R_CAP, cluster, clusters, enable_replication, node, wait_for_vm_show,
    wait_until_sent_by, while_paused,
};
use crate::trap::{Failing, Trap};
use crate::vm_lifecycle::small_vm;
use crate::volumes::block;

fn stores_bitmap(machine: &Machine<'_>) -> bool {
    machine.stores_our_bitmap(&machine.folder.join("vda.qcow2"))
}

#[track_caller]
fn snapshot(machine: &Machine<'_>, name: &str) {
    eventually(LONG, "a snapshot", || machine.host.try_virsh(&["snapshot-create-as", MAIL, name]));
    eventually(LONG, "the bitmaps to give way", || !stores_bitmap(machine));
}

#[track_caller]
fn delete(machine: &Machine<'_>, name: &str) {
    eventually(LONG, "the snapshot to go", || machine.host.try_virsh(&["snapshot-delete", MAIL, name]));
    eventually(LONG, "the bitmaps to be stored again", || stores_bitmap(machine));
}

#[test]
fn persistent_bitmaps_are_dropped_at_first_internal_snapshot_and_return_once_all_are_deleted() {
    let Some(site) = site("bitmaps give way to the first snapshot", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let (machine, mut oracle) = small_vm(&site, host);
    let p1 = p.first();
    let read_whole = || p1.cli(["vm", "show", MAIL])["reading"]["read_whole"].clone();
    enable_replication(&r, &p);
    let before = read_whole();

    // Each write is still unreplicated when the kind of bitmap changes.
    let at_snapshot = while_paused(p1, || {
        oracle.write(&machine, "vda");
        snapshot(&machine, "first");
        oracle.present().1
    });
    oracle.wait_for_matching_point(&r, "a snapshot");
    oracle.write(&machine, "vda");
    oracle.wait_for_matching_point(&r, "a write after it");
    while_paused(p1, || {
        let above = format!("vda,file={}", path(&machine.folder.join("above.qcow2")));
        host.virsh(&["snapshot-create-as", MAIL, "backup", "--disk-only", "--no-metadata", "--diskspec", &above]);
        oracle.write(&machine, "vda");
        // The service looks for the bitmaps, and must not consider them lost.
        drop(Trap::set(host, "qemu-monitor-command").wait_until_hit());
        host.virsh(&["blockcommit", MAIL, "vda", "--active", "--pivot", "--wait"]);
        // Landfall does not modify an image that is another image's backing file.
        std::fs::remove_file(machine.folder.join("above.qcow2")).unwrap();
    });
    oracle.wait_for_matching_point(&r, "a backup by an external snapshot");
    assert_eq!(read_whole(), before);
    wait_for_vm_show(p1, "its cost", |shown| shown["notes"].to_string().contains("read in full after each start"));

    host.virsh(&["snapshot-revert", MAIL, "first"]);
    oracle.restored(at_snapshot);
    oracle.wait_for_matching_point(&r, "a revert");
    oracle.write(&machine, "vda");
    oracle.wait_for_matching_point(&r, "a write after the revert");
    let before = read_whole();
    while_paused(p1, || {
        oracle.write(&machine, "vda");
        delete(&machine, "first");
    });
    oracle.wait_for_matching_point(&r, "the last snapshot has gone");
    assert_eq!(read_whole(), before);

    // A QEMU that is stopped during a job may not store its bitmaps, and only QEMU can remove those.
    while_paused(p1, || host.virsh(&["destroy", MAIL, "--graceful"]));
    snapshot(&machine, "off");
    let at_snapshot = oracle.present().1;
    machine.start();
    oracle.write(&machine, "vda");
    oracle.wait_for_matching_point(&r, "a start with a snapshot");
    host.virsh(&["destroy", MAIL]);
    eventually(LONG, "a revert while it is off", || host.try_virsh(&["snapshot-revert", MAIL, "off"]));
    oracle.restored(at_snapshot);
    oracle.wait_for_matching_point(&r, "a revert while it is off");
}

#[test]
fn without_qemu_monitor_dropping_bitmaps_allows_snapshot_revert_and_keeps_recovery_points() {
    let Some(site) = site("doctor's command allows a revert", &["p1", "r1"]) else { return };
    let host = &site.hosts()[0];
    let mut spec = node(&site, host);
    spec.config.insert("qemu_monitor".to_owned(), false.into());
    let (r, p) =
        (cluster(&site, "Cluster-R", R_CAP, "r"), Cluster::of(LANDFALL, "Cluster-P", P_CAP).spec(spec).start());
    pair_and_enable(&p, &r);
    let (machine, mut oracle) = small_vm(&site, host);
    enable_replication(&r, &p);
    eventually(LONG, "a snapshot", || host.try_virsh(&["snapshot-create-as", MAIL, "first"]));
    let at_snapshot = oracle.present().1;
    oracle.write(&machine, "vda");
    oracle.wait_for_matching_point(&r, "a write");
    let (newest, _) = oracle.present();

    let advised = eventually(LONG, "doctor's advice", || {
        let said = p.first().call(["doctor"]).stdout;
        said.split('`').find(|part| part.contains("--drop-bitmaps")).map(str::to_owned).ok_or(said.clone())
    });
    // If the command wrongly reported success, the revert would leave the VM off.
    let failing = Failing::set(host, "checkpoint-delete");
    let failure = p.first().try_cli(advised.split_whitespace().skip(1).chain(["--timeout", "10s"])).unwrap_err();
    assert!(failure.message.contains("replication is paused"), "{failure}");
    drop(failing);
    p.first().cli(advised.split_whitespace().skip(1));
    host.virsh(&["snapshot-revert", MAIL, "first"]);
    oracle.restored(at_snapshot);
    p.first().cli(["vm", "resume", MAIL]);
    oracle.wait_for_matching_point(&r, "a revert");
    crate::oracle::exported(&r, newest).unwrap();
}

#[test]
fn pause_with_drop_bitmaps_removes_an_orphaned_bitmap_so_snapshot_revert_works() {
    let test = "a bitmap that no mark names";
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let Some(volume) = Volume::new(test, 256 << 20) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let machine = Machine::at(&site, host, MAIL);
    image(&["create", "-f", "qcow2", &volume.device, "8M"]);
    machine.define(&[], &block(&volume, "qcow2"));
    machine.start();
    let mut oracle = Oracle::default();
    oracle.resize("vda", 8 * MIB);
    oracle.write(&machine, "vda");
    enable_replication(&r, &p);

    while_paused(p.first(), || host.virsh(&["snapshot-create-as", MAIL, "first"]));
    let at_snapshot = oracle.present().1;
    oracle.write(&machine, "vda");
    oracle.wait_for_matching_point(&r, "a write");
    p.first().cli(["vm", "pause", MAIL, "--wait"]);
    // The state left by a cycle that is interrupted between writing its marks and deleting old bitmaps.
    host.virsh(&["checkpoint-create-as", MAIL, "landfall-p1-0"]);
    host.virsh(&["checkpoint-delete", MAIL, "landfall-p1-0", "--metadata"]);

    p.first().cli(["vm", "pause", MAIL, "--drop-bitmaps"]);
    host.virsh(&["snapshot-revert", MAIL, "first"]);
    oracle.restored(at_snapshot);
    p.first().cli(["vm", "resume", MAIL]);
    oracle.wait_for_matching_point(&r, "a revert");
}

#[test]
fn replication_resumes_once_a_disk_shrunk_by_snapshot_revert_is_grown_again() {
    let Some(site) = site("a revert to a smaller disk", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let (machine, mut oracle) = small_vm(&site, host);
    enable_replication(&r, &p);
    snapshot(&machine, "small");
    while_paused(p.first(), || host.virsh(&["blockresize", MAIL, "vda", "12M"]));
    oracle.resize("vda", 12 * MIB);
    let enlarged = oracle.present().1;
    oracle.write(&machine, "vda");
    oracle.wait_for_matching_point(&r, "a larger disk");

    while_paused(p.first(), || host.virsh(&["snapshot-revert", MAIL, "small"]));
    let shown = wait_for_vm_show(p.first(), "the smaller disk", |shown| shown["fault"]["code"] == "disk_resized");
    let advised = shown["fault"]["remedy"].as_str().unwrap().split('`').nth(1).unwrap().replace("VM", MAIL);
    while_paused(p.first(), || host.virsh(&Vec::from_iter(advised.split_whitespace().skip(1))));
    oracle.restored(enlarged);
    oracle.wait_for_matching_point(&r, "the advice");
}

#[test]
fn internal_snapshot_warning_is_not_shown_for_a_stale_vm_definition_left_by_migration() {
    let Some(site) = site("a definition left behind", &["p1", "p2", "r1"]) else { return };
    let [former, present, _] = site.hosts() else { panic!("three hosts") };
    let (r, p) = clusters(&site);
    let (mut machine, _) = small_vm(&site, former);
    enable_replication(&r, &p);
    while_paused(p.first(), || former.virsh(&["migrate", "--live", "--persistent", "--unsafe", MAIL, &present.uri()]));
    machine.host = present;
    present.virsh(&["resume", MAIL]);
    wait_until_sent_by(p.first(), "p2");
    snapshot(&machine, "first");

    let socket = landfall_vm::attach::service_socket(&site.vm_service_path(former));
    eventually(LONG, "the former host to see the snapshot", || {
        let notes = former.run("curl", &["-sS", "--unix-socket", path(&socket), "http://localhost/v1/notes"]);
        notes.contains("has internal snapshots")
    });
    let shown = wait_for_vm_show(p.first(), "its cost", |shown| shown["notes"].to_string().contains("on p2: disk"));
    assert!(!shown["notes"].to_string().contains("on p1: disk"), "{shown}");
}

#[test]
fn replication_pause_that_expires_before_the_backup_job_ends_reports_an_error() {
    let Some(site) = site("a pause that ends too early", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let (machine, mut oracle) = small_vm(&site, host);
    enable_replication(&r, &p);
    let trap = Trap::set(host, "backup-begin");
    oracle.write(&machine, "vda");
    let job = trap.wait_until_hit();
    let failure = p.first().try_cli(["vm", "pause", MAIL, "--for", "1s", "--timeout", "1h"]).unwrap_err();
    assert!(
        failure.message.contains("the pause is over") && failure.message.contains("is still reading the VM's disks"),
        "{failure}"
    );
    drop(job);
    oracle.wait_for_matching_point(&r, "the pause");
}

#[test]
fn replication_pause_keeps_waiting_while_libvirtd_is_down_and_a_backup_job_is_open() {
    let Some(site) = site("a job outlives libvirt", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let (machine, mut oracle) = small_vm(&site, host);
    enable_replication(&r, &p);
    let trap = Trap::set(host, "backup-begin");
    oracle.write(&machine, "vda");
    let job = trap.wait_until_hit();
    host.kill_daemon();
    drop(job);
    eventually(LONG, "the wait to name libvirt", || {
        let failure = p.first().try_cli(["vm", "pause", MAIL, "--timeout", "3s"]).unwrap_err();
        (failure.message.contains("on p1: ") && failure.message.contains("libvirt"))
            .then_some(())
            .ok_or(failure.message)
    });
    host.start_daemon();
    while_paused(p.first(), || host.virsh(&["snapshot-create-as", MAIL, "first"]));
    oracle.wait_for_matching_point(&r, "libvirt's return");
}

#[test]
fn transient_vm_restarted_twice_keeps_no_bitmap_after_replication_is_disabled() {
    let Some(site) = site("a transient VM keeps no bitmap", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let (machine, mut oracle) = small_vm(&site, host);
    host.virsh(&["undefine", MAIL]);
    enable_replication(&r, &p);
    for _ in 0..2 {
        host.virsh(&["destroy", MAIL]);
        host.virsh(&["create", path(&machine.folder.join("domain.xml")), "--paused"]);
        oracle.write(&machine, "vda");
        oracle.wait_for_matching_point(&r, "a restart");
    }
    p.first().cli(["vm", "disable", MAIL, "--wait"]);
    host.virsh(&["destroy", MAIL]);
    assert!(!stores_bitmap(&machine));
}
