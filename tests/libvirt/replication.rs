//! A libvirt VM stays replicated while it runs, migrates and crashes.

use crate::guest::System;
use crate::site;
use crate::stage::{
    DISK_BYTES, MAIL, boot_mail_guest, clusters, enable_replication, exported_record, migrate, sent_bytes,
    wait_for_new_points, wait_for_vm_show, wait_until_sent_by,
};

/// The limit for an incremental transfer: the guest keeps rewriting 4 MiB of each disk.
const CHANGES_MAX: u64 = DISK_BYTES / 2;

#[test]
fn running_guest_stays_replicated_through_live_migration_and_qemu_crash() {
    let test = "a running guest is replicated through a migration and a crash";
    let Some(system) = System::made(test) else { return };
    let Some(site) = site(test, &["p1", "p2", "r1"]) else { return };
    let [first, second, _] = site.hosts() else { panic!("three hosts") };
    let (r, p) = clusters(&site);
    let machine = boot_mail_guest(&site, first, &system);
    enable_replication(&r, &p);
    let mut last = exported_record(&r, "first");
    wait_for_new_points(r.first());
    let now = exported_record(&r, "second");
    assert!(now > last, "the guest stalled at record {last}");
    last = now;

    // After a migration within the site, replication continues incrementally from the new host.
    let before = sent_bytes(p.first());
    migrate(first, second);
    wait_until_sent_by(p.first(), "p2");
    wait_for_new_points(r.first());
    let now = exported_record(&r, "migrated");
    assert!(now > last, "the guest stalled at record {last}");
    last = now;
    let moved = sent_bytes(p.first()) - before;
    assert!(moved < CHANGES_MAX, "{moved} bytes were sent after a migration");
    let shown = p.first().cli(["vm", "show", MAIL]);
    assert!(shown["compared"].is_null() && shown["reading"]["read_whole"].is_null(), "read in full: {shown}");

    // The bitmap is lost with QEMU, so the disks are resynced, but not sent again in full.
    let before = sent_bytes(p.first());
    second.kill_qemu(MAIL);
    second.virsh(&["start", MAIL]);
    machine.writes_past(last);
    wait_for_new_points(r.first());
    assert!(exported_record(&r, "crashed") >= last);
    let compared = sent_bytes(p.first()) - before;
    assert!(compared < CHANGES_MAX, "{compared} bytes were sent after a crash");
    wait_for_vm_show(p.first(), "the reason for reading all", |shown| {
        shown["reading"]["read_whole"]["code"] == "tracking_lost"
    });

    // Migrate back, to a node whose index describes an older point.
    migrate(second, first);
    wait_until_sent_by(p.first(), "p1");
    wait_for_new_points(r.first());
    assert!(exported_record(&r, "back") > last);
    let shown = p.first().cli(["vm", "show", MAIL]);
    assert!(shown["compared"].is_null() && shown["reading"]["read_whole"].is_null(), "read in full: {shown}");
}
