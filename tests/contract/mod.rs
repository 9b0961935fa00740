//! The behavior that the agent requires of a VM service that defines VMs. `tests/libvirt` runs these checks against the
//! real service and `tests/simulation` against the simulated one, so the two cannot drift apart. If they differ,
//! libvirt is right.
//!
//! Each check uses its own VMs, and leaves them stopped.

mod bars;
mod failovers;
mod instants;
mod reports;

use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_vm::service::{VmReport, VmRole, VmService, VmState};
use tokio::time::{Instant, sleep};

/// The two hosts. They see the same files.
pub const FIRST: usize = 0;
pub const SECOND: usize = 1;

/// How long a service may take to report what an admin has done, on a busy machine.
const NOTICED_WITHIN: Duration = Duration::from_secs(60);

/// A VM with the one disk `vda`. Its guest shuts down on the power button, and writes only on request.
pub struct Vm {
    pub id: VmId,
    /// The raw image that it was defined with.
    pub image: PathBuf,
}

/// What a migration does with the definition on the host that the VM leaves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OldDefinition {
    Stays,
    Goes,
}

/// Two hosts, and an admin's `virsh` operations on them. An error means that libvirt refused.
pub trait Hosts {
    fn service(&self, host: usize) -> &dyn VmService;
    /// The folder of that service's own files.
    fn vm_path(&self, host: usize) -> PathBuf;
    /// A new folder that both hosts see.
    fn folder(&self, name: &str) -> PathBuf;
    /// The path by which this process reaches a socket of `host`.
    fn reach(&self, host: usize, socket: &Path) -> PathBuf;
    /// Whether its disks are files, which QEMU locks.
    fn locks_images(&self) -> bool;
    /// Whether a service can tell that both hosts see the same files, as on NFS.
    fn is_storage_known_to_be_shared(&self) -> bool;
    fn define(&self, host: usize, name: &str) -> Vm;
    fn start(&self, host: usize, vm: &Vm) -> Result<(), String>;
    fn destroy(&self, host: usize, vm: &Vm);
    fn managed_save(&self, host: usize, vm: &Vm);
    fn migrate(&self, from: usize, to: usize, vm: &Vm, old: OldDefinition) -> Result<(), String>;
    /// Makes the guest write a block to its original image.
    fn write(&self, host: usize, vm: &Vm);
}

/// Runs every check.
pub async fn check(hosts: &dyn Hosts) {
    // Started first: a guest that is still booting misses the power button, and the request is repeated only 10 s
    // later.
    let booted = running(hosts, FIRST, "locked").await;
    reports::service_declares_that_it_defines_vms_and_supports_instants(hosts).await;
    reports::report_reflects_vm_state_and_missing_image(hosts).await;
    reports::definition_left_by_migration_is_recognized_as_migrated(hosts).await;
    reports::saved_vm_is_reported_as_obstacle_and_crash_consistent(hosts).await;
    bars::lock_blocks_start_and_incoming_migration(hosts).await;
    bars::lock_leaves_vm_running_and_unlock_restarts_it_only_after_shut_down(hosts, &booted).await;
    bars::reserved_image_blocks_start(hosts).await;
    instants::instant_of_running_vm_is_valid_until_vm_stops(hosts).await;
    instants::instant_of_stopped_vm_is_valid_until_vm_starts(hosts).await;
    instants::second_instant_waits_until_first_expires(hosts).await;
    failovers::replica_can_be_registered_but_not_started_read_or_adopted(hosts).await;
    failovers::vm_fails_over_and_back_to_its_original_image(hosts).await;
}

/// What `service` reports of a VM now.
async fn report(service: &dyn VmService, vm: VmId) -> Option<VmReport> {
    service.list().await.unwrap().into_iter().find(|report| report.vm.id == vm)
}

/// Waits until the report of a VM, or its absence, is as expected.
async fn until(service: &dyn VmService, vm: VmId, what: &str, condition: impl Fn(Option<&VmReport>) -> bool) {
    let deadline = Instant::now() + NOTICED_WITHIN;
    loop {
        let found = report(service, vm).await;
        if condition(found.as_ref()) {
            return;
        }
        assert!(Instant::now() < deadline, "{vm} is not reported as {what}: {found:?}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until a local VM of the host is reported in `state`.
async fn wait_for_state(service: &dyn VmService, vm: &Vm, state: VmState) -> VmReport {
    let condition = |found: Option<&VmReport>| found.is_some_and(|found| found.state == state);
    until(service, vm.id, &format!("{state:?}"), condition).await;
    assert_reported(service, vm.id, VmRole::Primary, state).await
}

/// Checks the VM's role and state without waiting: a service must report its own actions at once.
async fn assert_reported(service: &dyn VmService, vm: VmId, role: VmRole, state: VmState) -> VmReport {
    let found = report(service, vm).await.unwrap_or_else(|| panic!("{vm} is not reported"));
    assert_eq!(found.role, role, "{found:?}");
    assert_eq!(found.state, state, "{found:?}");
    found
}

/// A new VM that is off, and that the service of `host` knows.
async fn defined(hosts: &dyn Hosts, host: usize, name: &str) -> Vm {
    let vm = hosts.define(host, name);
    wait_for_state(hosts.service(host), &vm, VmState::Stopped).await;
    vm
}

/// A new VM that runs, and that the service of `host` knows.
async fn running(hosts: &dyn Hosts, host: usize, name: &str) -> Vm {
    let vm = hosts.define(host, name);
    hosts.start(host, &vm).unwrap();
    wait_for_state(hosts.service(host), &vm, VmState::Running).await;
    vm
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(answer: Result<T, Refusal>, code: &str) {
    let refusal = answer.unwrap_err();
    assert_eq!(refusal.code, code, "{refusal:?}");
}

fn targets(report: &VmReport) -> Vec<&str> {
    report.images.iter().map(|image| image.target.as_str()).collect()
}

/// The image of a report's `vda`.
fn disk(report: &VmReport) -> &Path {
    &report.images.iter().find(|image| image.target.as_str() == "vda").unwrap().path
}
