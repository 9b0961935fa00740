//! QEMU runs a failed-over VM as its own user from world-readable storage, and no other user can read the replica.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use landfall_kit::process::eventually;

use crate::machine::{Disk, Machine, uuid};
use crate::site;
use crate::stage::{LONG, MAIL, clusters, enable_replication};
use crate::whole_site::run_cli;

const NOBODY: u32 = 65_534;

fn nobody_reads(file: &Path) -> bool {
    Command::new("head").args(["-c", "1"]).arg(file).uid(NOBODY).gid(NOBODY).output().unwrap().status.success()
}

#[test]
fn qemu_runs_a_failed_over_vm_whose_files_no_other_user_can_read() {
    let Some(site) = site("private replicas", &["p1", "r1"]) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let machine = Machine::at(&site, home, MAIL);
    machine.define(&[Disk::of("vda", &machine.image("vda", "8M"))], "");
    let (r, p) = clusters(&site);
    let storage = r.first().storage_path();
    fs::set_permissions(&storage, Permissions::from_mode(0o755)).unwrap();
    machine.start();
    enable_replication(&r, &p);

    p.first().lose();
    home.kill_qemu(MAIL);
    run_cli(r.first(), "failover unplanned mail --yes --timeout 2m");
    assert_eq!(away.virsh(&["domstate", MAIL]), "running");

    // Merges replace the files of points, so a file with their mode stands in for them.
    let replica = storage.join(uuid(MAIL));
    let (private, public) = (replica.join("sample"), storage.join("sample"));
    for file in [&private, &public] {
        fs::write(file, "data").unwrap();
        fs::set_permissions(file, Permissions::from_mode(0o444)).unwrap();
    }
    assert!(nobody_reads(&public) && !nobody_reads(&private));

    // The directory as an earlier version left it, on a host where this UID belonged to QEMU.
    chown(&replica, Some(NOBODY), Some(NOBODY)).unwrap();
    fs::set_permissions(&replica, Permissions::from_mode(0o711)).unwrap();
    eventually(LONG, "the replica to be private again", || !nobody_reads(&private));
    assert!(private.exists());

    // As at boot, libvirt starts the VM without Landfall.
    r.first().lose();
    away.virsh(&["destroy", MAIL]);
    away.virsh(&["start", MAIL]);
}
