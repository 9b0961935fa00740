//! Packaged hosts with other versions of libvirt, each as its own packages set it up. The scripts are in `platforms/`.

use std::path::Path;
use std::process::Command;

use landfall_kit::say_skipped;

use crate::stage::LANDFALL;
use crate::{FETCHED, can_boot_boxes, succeeds};

/// Debian 12, with libvirt 9.0.
const OLDEST: &str = "bookworm";
/// Debian 13, with `virtqemud` and its siblings instead of `libvirtd`.
const MODULAR: &str = "trixie-modular";
/// Debian unstable, as of the day on which the system was made.
const NEWEST: &str = "sid";

/// Runs a script of `platforms/` on two sites with these systems.
fn run(script: &str, home: &str, away: &str) {
    let systems = Path::new(FETCHED).join("operations/platforms");
    let guest = Path::new(FETCHED).join("libvirt/packages");
    let needed = [systems.join(home), systems.join(away), guest.join("usr/sbin/qemu-ga")];
    if !can_boot_boxes() || !needed.iter().all(|path| path.exists()) {
        let why = "it needs root, control groups, and the systems and the guest that ./test --slow platforms makes";
        return say_skipped(&format!("{script} from {home} to {away}"), why);
    }
    let work = tempfile::Builder::new().prefix("landfall-boxes-").tempdir_in(FETCHED).unwrap();
    let mut command = Command::new("unshare");
    command.args(["--mount", "--net", &format!("tests/operations/platforms/{script}")]);
    succeeds(command.arg(systems).args([home, away]).arg(work.path()).arg(guest).env("PROGRAM", LANDFALL));
}

#[test]
fn guest_data_survives_failover_on_the_oldest_supported_libvirt() {
    run("story", OLDEST, OLDEST);
}

#[test]
fn guest_data_survives_failover_with_modular_libvirt_daemons() {
    run("story", MODULAR, MODULAR);
}

#[test]
fn guest_data_survives_failover_from_the_oldest_libvirt_to_the_newest() {
    run("story", OLDEST, NEWEST);
}

#[test]
fn guest_data_survives_failover_from_the_newest_libvirt_to_the_oldest() {
    run("story", NEWEST, OLDEST);
}

#[test]
fn booting_host_starts_no_failed_over_vm_and_all_others_with_libvirtd() {
    run("boot", OLDEST, OLDEST);
}

#[test]
fn booting_host_starts_no_failed_over_vm_and_all_others_with_modular_libvirt_daemons() {
    run("boot", MODULAR, MODULAR);
}

#[test]
fn vm_definitions_from_the_oldest_libvirt_pass_failover_checks_on_oldest_and_newest_libvirt() {
    run("definitions", OLDEST, OLDEST);
    run("definitions", OLDEST, NEWEST);
}

#[test]
fn vm_definitions_from_modular_libvirt_daemons_pass_failover_checks_on_oldest_and_newest_libvirt() {
    run("definitions", MODULAR, OLDEST);
    run("definitions", MODULAR, NEWEST);
}

#[test]
fn vm_definitions_from_the_newest_libvirt_pass_failover_checks_on_oldest_and_newest_libvirt() {
    run("definitions", NEWEST, OLDEST);
    run("definitions", NEWEST, NEWEST);
}
