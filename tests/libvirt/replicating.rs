//! A libvirt VM stays replicated while it runs, migrates and crashes.

use crate::guest::System;
use crate::site;
use crate::stage::{DISK_BYTES, MAIL, clusters, exported, goes_on, mail, migrate, replicated, sent, sent_by, shows};

/// The limit for an incremental transfer: the guest keeps rewriting 4 MiB of each disk.
const CHANGES_MAX: u64 = DISK_BYTES / 2;

#[test]
fn running_guest_stays_replicated_through_live_migration_and_qemu_crash() {
    let test = "a running guest is replicated through a migration and a crash";
    let Some(system) = System::made(test) else { return };
    let Some(site) = site(test, &["p1", "p2", "r1"]) else { return };
    let [first, second, _] = site.hosts() else { panic!("three hosts") };
    let (r, p) = clusters(&site);
    let machine = mail(&site, first, &system);
    replicated(&r, &p);
    let mut last = exported(&r, "first");
    goes_on(r.first());
    let now = exported(&r, "second");
    assert!(now > last, "the guest stood still at record {last}");
    last = now;

    // After a migration within the site, replication continues incrementally from the new host.
    let before = sent(p.first());
    migrate(first, second);
    sent_by(p.first(), "p2");
    goes_on(r.first());
    let now = exported(&r, "migrated");
    assert!(now > last, "the guest stood still at record {last}");
    last = now;
    let moved = sent(p.first()) - before;
    assert!(moved < CHANGES_MAX, "{moved} bytes were sent after a migration");
    let shown = p.first().cli(["vm", "show", MAIL]);
    assert!(shown["compared"].is_null() && shown["reading"]["read_whole"].is_null(), "read whole: {shown}");

    // The bitmap is lost with QEMU, so the disks are resynced, but not sent again in full.
    let before = sent(p.first());
    second.kill_qemu(MAIL);
    second.virsh(&["start", MAIL]);
    machine.writes_past(last);
    goes_on(r.first());
    assert!(exported(&r, "crashed") >= last);
    let compared = sent(p.first()) - before;
    assert!(compared < CHANGES_MAX, "{compared} bytes were sent after a crash");
    shows(p.first(), "the reason for reading all", |shown| shown["reading"]["read_whole"]["code"] == "tracking_lost");

    // And back, to a node that has an index of an older point.
    migrate(second, first);
    sent_by(p.first(), "p1");
    goes_on(r.first());
    assert!(exported(&r, "back") > last);
    let shown = p.first().cli(["vm", "show", MAIL]);
    assert!(shown["compared"].is_null() && shown["reading"]["read_whole"].is_null(), "read whole: {shown}");
}
