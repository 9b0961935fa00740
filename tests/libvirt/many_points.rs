//! A VM starts although its replica has more points than libvirt can open as one backing chain, and no free space.
//!
//! libvirt refuses chains of more than 200 files. Its lower limit is the nesting of QEMU's replies that it can parse:
//! beyond that, it kills the VM when libvirtd restarts.

use landfall_kit::process::{Cluster, eventually, pair_and_enable};

use crate::machine::Machine;
use crate::site;
use crate::stage::{LANDFALL, LONG, MAIL, P_CAP, R_CAP, cluster, enable_replication, node, wait_for_new_points};

#[test]
fn vm_with_the_most_recovery_points_starts_on_full_storage_and_survives_a_libvirtd_restart() {
    let Some(site) = site("a VM with every point starts on full storage", &["p1", "r1"]) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let spec = node(&site, away).with_testing("interval_ms = 1000\npoint_interval_ms = 0\nday_ms = 3000");
    let r = Cluster::of(LANDFALL, "Cluster-R", R_CAP).spec(spec).create();
    let (r1, storage) = (r.first(), r.first().storage_path());
    away.mount_over(&storage, &["-t", "tmpfs", "-o", "size=400m", "none"]);
    r.start_and_form();
    let p = cluster(&site, "Cluster-P", P_CAP, "p");
    pair_and_enable(&p, &r);
    // A retention that was set, so that no point is pruned to make the start easier.
    r1.cli(["settings", "set", "keep_days=90"]);
    let machine = Machine::running(&site, home, MAIL, &["vda"]);
    enable_replication(&r, &p);
    for label in 0..5 {
        p.first().cli(["point", "create", MAIL, "--label", &format!("label {label}")]);
    }
    let count = || r1.cli(["point", "list", MAIL]).as_array().unwrap().len();
    let mut pattern = 0_u8;
    eventually(2 * LONG, "40 older points", || {
        pattern = pattern.wrapping_add(1);
        machine.write("vda", pattern, &format!("{}k 256k", 256 * u32::from(pattern % 16)));
        wait_for_new_points(r1);
        count() > 40
    });
    p.first().lose();
    home.kill_qemu(MAIL);
    // Only a fifth of the failover reserve is left.
    let fill = format!(
        "cd {} && fallocate -l $(($(df -B1 --output=avail . | tail -1) - (4 << 20))) ballast",
        storage.display()
    );
    assert!(away.command("sh").args(["-c", &fill]).status().unwrap().success());

    r1.cli(["failover", "unplanned", MAIL, "--force", "--yes", "--wait"]);
    away.restart_daemon();
    assert_eq!(away.domains(&["--name"]), [MAIL]);
    assert!(count() > 40, "points were deleted");
}
