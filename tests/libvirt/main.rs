//! Tests of the `libvirt` VM service, and of the libvirt and QEMU behavior that it relies on. Each host has its own
//! libvirtd, and VMs run without KVM. Most VMs start paused and are written through their devices, which uses no CPU
//! time. One guest really runs, and verifies its own writes.
//!
//! Needs root, namespaces, libvirt and QEMU. Without them each test reports that it is skipped, or fails if
//! `LANDFALL_NEED_LIBVIRT` is set.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod admission;
mod application_consistency;
mod backing_files;
mod backup_jobs;
mod checkpoints;
mod clustering;
#[path = "../contract/mod.rs"]
mod contract;
mod debian;
mod definition;
mod demo;
mod direct_reads;
mod events;
mod external_operations;
mod failback;
mod failover;
mod first_use;
mod guest;
mod guest_agents;
mod histories;
mod hosts;
mod hub;
mod idle;
mod image_pool;
mod images;
mod imports;
mod indirect_disks;
mod internal_snapshots;
mod interruptions;
mod job;
mod machine;
mod many_points;
mod migration;
mod oracle;
mod other_backup_tools;
mod outage;
mod pacemaker;
mod preflight;
mod privacy;
mod process_kills;
mod raw_disks;
mod replicas;
mod replication;
mod restore;
mod restore_as;
mod scaling;
mod selftest;
mod service_contract;
mod service_recovery;
mod shutdown;
mod site;
mod site_histories;
mod snapshots;
mod stage;
mod stored;
mod third_site;
mod trap;
mod uefi_variables;
mod unusual_change;
mod vm_lifecycle;
mod vm_states;
mod volumes;
mod whole_site;
mod write_map;
mod writing_guest;

use std::process::{Command, Stdio};

use site::{Site, Users};

/// The programs that the hosts need.
const PROGRAMS: [&str; 9] =
    ["libvirtd", "virsh", "qemu-system-x86_64", "qemu-img", "qemu-io", "qemu-nbd", "ip", "nsenter", "awk"];

/// Returns true if `test` can run; otherwise reports it as skipped.
fn can_run(test: &str) -> bool {
    let works = |program: &str, arguments: &[&str]| {
        let run = Command::new(program).args(arguments).stdout(Stdio::null()).stderr(Stdio::null()).status();
        run.is_ok_and(|status| status.success())
    };
    let missing = PROGRAMS.into_iter().find(|program| !works("/bin/sh", &["-c", "command -v \"$0\"", program]));
    let needs = match missing {
        Some(program) => format!("it needs {program}"),
        None if !works("unshare", &["--mount", "--uts", "--net", "true"]) => "it needs root and namespaces".to_owned(),
        None => return true,
    };
    assert!(std::env::var_os("LANDFALL_NEED_LIBVIRT").is_none(), "{test}: {needs}");
    landfall_kit::say_skipped(test, &needs);
    false
}

/// Starts hosts for `test`, on which QEMU runs as its own user. Returns `None` if the test cannot run.
fn site(test: &str, hosts: &[&str]) -> Option<Site> {
    site_with(test, hosts, Users::Qemu)
}

/// As [`site`], with a choice of QEMU's user. A test that chooses root says why.
fn site_with(test: &str, hosts: &[&str], users: Users) -> Option<Site> {
    let site = can_run(test).then(|| Site::of(hosts, users))?;
    site.hosts().iter().for_each(trap::Trap::install);
    Some(site)
}
