//! Instants (point-in-time views of a VM's disks): their content, and how long they stay valid.

use std::fs;
use std::time::Duration;

use landfall_proto::message::control::Consistency;
use landfall_replica::image::nbd::Export;
use landfall_replica::image::{Readable, Source};
use landfall_vm::instant::{Asked, Instant};
use landfall_vm::launching::MACHINE_DISK;
use landfall_vm::service::{FreezeMethod, VmService, VmState};

use super::{FIRST, Hosts, Vm, assert_refused, defined, running, wait_for_state};

/// Longer than any check takes.
pub const HOLD: Duration = Duration::from_secs(600);

pub async fn begin(service: &dyn VmService, vm: &Vm) -> Instant {
    service.instant(vm.id, HOLD, &Asked::default()).await.unwrap()
}

/// Ends an instant. Returns true if it was still valid.
pub async fn held(service: &dyn VmService, instant: &Instant) -> bool {
    service.thaw(instant.id()).await.unwrap().held
}

/// All bytes of a disk, read as the agent of `host` does.
pub fn read(hosts: &dyn Hosts, host: usize, instant: &Instant, target: &str) -> Vec<u8> {
    let image = instant.frozen.images.iter().find(|image| image.target.as_str() == target).unwrap();
    let source = match instant.views.iter().find(|view| view.target == image.target) {
        Some(view) => {
            let export = Export { socket: hosts.reach(host, &view.socket), name: view.export.clone(), changed: None };
            Source::view(&export, image.bytes)
        }
        None => Source::open(image),
    };
    let mut bytes = vec![0; image.bytes as usize];
    source.unwrap().read_at(0, &mut bytes).unwrap();
    bytes
}

pub async fn instant_of_running_vm_is_valid_until_vm_stops(hosts: &dyn Hosts) {
    let service = hosts.service(FIRST);
    let vm = running(hosts, FIRST, "read").await;
    assert_refused(service.freeze(vm.id, HOLD).await, "vm_runs");

    let before = fs::read(&vm.image).unwrap();
    let instant = begin(service, &vm).await;
    assert_eq!(instant.frozen.method, FreezeMethod::Cloned);
    assert_eq!(instant.frozen.consistency, Consistency::Crash);
    assert_eq!(instant.frozen.run, wait_for_state(service, &vm, VmState::Running).await.run);
    assert!(instant.frozen.images.iter().map(|image| image.target.as_str()).eq([MACHINE_DISK, "vda"]));
    hosts.write(FIRST, &vm);
    let after = fs::read(&vm.image).unwrap();
    assert!(after != before, "the guest has not written");
    assert!(read(hosts, FIRST, &instant, "vda") == before, "the instant shows a later write");
    assert!(held(service, &instant).await);
    assert!(!held(service, &instant).await, "it has ended");

    let instant = begin(service, &vm).await;
    assert!(read(hosts, FIRST, &instant, "vda") == after, "the instant lacks an earlier write");
    assert!(held(service, &instant).await);

    let instant = begin(service, &vm).await;
    hosts.destroy(FIRST, &vm);
    assert!(!held(service, &instant).await);
}

pub async fn instant_of_stopped_vm_is_valid_until_vm_starts(hosts: &dyn Hosts) {
    let service = hosts.service(FIRST);
    let vm = defined(hosts, FIRST, "off").await;
    let instant = begin(service, &vm).await;
    assert_eq!(instant.frozen.method, FreezeMethod::Off);
    assert_eq!(instant.frozen.consistency, Consistency::Off);
    assert_eq!(instant.frozen.run, wait_for_state(service, &vm, VmState::Stopped).await.run);
    assert!(read(hosts, FIRST, &instant, "vda") == fs::read(&vm.image).unwrap(), "the instant is not the image");
    assert!(held(service, &instant).await);

    // An instant does not block a start. The start invalidates it, even if the VM stops again.
    let instant = begin(service, &vm).await;
    hosts.start(FIRST, &vm).unwrap();
    wait_for_state(service, &vm, VmState::Running).await;
    hosts.destroy(FIRST, &vm);
    wait_for_state(service, &vm, VmState::Stopped).await;
    assert!(!held(service, &instant).await);
}

/// The first instant is never ended, as if its agent had died.
pub async fn second_instant_waits_until_first_expires(hosts: &dyn Hosts) {
    let service = hosts.service(FIRST);
    let vm = defined(hosts, FIRST, "twice").await;
    let first = service.instant(vm.id, Duration::from_secs(1), &Asked::default()).await.unwrap();
    let second = begin(service, &vm).await;
    assert!(!held(service, &first).await, "the first instant expired before the second one started");
    assert!(held(service, &second).await);
}
