//! Locks and image reservations, which block a VM from starting on a host.

use landfall_replica::evidence::IN_USE;
use landfall_vm::service::{Terms, VmRole, VmState};
use landfall_vm::site::Reservation;

use super::instants::begin;
use super::{FIRST, Hosts, OldDefinition, SECOND, Vm, assert_refused, assert_reported, defined, wait_for_state};

pub async fn lock_blocks_start_and_incoming_migration(hosts: &dyn Hosts) {
    let [first, second] = [FIRST, SECOND].map(|host| hosts.service(host));
    let vm = defined(hosts, FIRST, "barred").await;
    first.lock(vm.id, true).await.unwrap();
    assert_eq!(first.bars().await.unwrap().locked, [vm.id]);
    assert_eq!(second.bars().await.unwrap().locked, []);
    assert_refused(first.start(vm.id).await, "vm_locked");
    assert!(hosts.start(FIRST, &vm).is_err());

    // It was off before the lock, so it stays off.
    first.shut_down(vm.id).await.unwrap();
    first.lock(vm.id, false).await.unwrap();
    assert_eq!(first.bars().await.unwrap().locked, []);
    assert_reported(first, vm.id, VmRole::Primary, VmState::Stopped).await;
    first.start(vm.id).await.unwrap();
    assert_reported(first, vm.id, VmRole::Primary, VmState::Running).await;

    // The second host has no definition of it.
    second.lock(vm.id, true).await.unwrap();
    assert!(hosts.migrate(FIRST, SECOND, &vm, OldDefinition::Goes).is_err());
    assert_reported(first, vm.id, VmRole::Primary, VmState::Running).await;
    second.lock(vm.id, false).await.unwrap();

    // A lock does not block a migration to another host.
    first.lock(vm.id, true).await.unwrap();
    hosts.migrate(FIRST, SECOND, &vm, OldDefinition::Goes).unwrap();
    first.lock(vm.id, false).await.unwrap();
    hosts.destroy(SECOND, &vm);
}

/// `vm` runs on the first host.
pub async fn lock_leaves_vm_running_and_unlock_restarts_it_only_after_shut_down(hosts: &dyn Hosts, vm: &Vm) {
    let service = hosts.service(FIRST);
    let before = wait_for_state(service, vm, VmState::Running).await;
    service.lock(vm.id, true).await.unwrap();
    hosts.write(FIRST, vm);
    assert_eq!(assert_reported(service, vm.id, VmRole::Primary, VmState::Running).await.run, before.run);

    service.shut_down(vm.id).await.unwrap();
    assert_reported(service, vm.id, VmRole::Primary, VmState::Stopped).await;
    let instant = begin(service, vm).await;
    assert!(!instant.may_be_outdated, "the VM ran here until it was locked on all hosts");
    service.thaw(instant.id()).await.unwrap();
    service.lock(vm.id, false).await.unwrap();
    assert_ne!(assert_reported(service, vm.id, VmRole::Primary, VmState::Running).await.run, before.run);

    // An old copy that is stopped stays off.
    service.lock(vm.id, true).await.unwrap();
    service.stop(vm.id).await.unwrap();
    service.lock(vm.id, false).await.unwrap();
    assert_reported(service, vm.id, VmRole::Primary, VmState::Stopped).await;

    // So does a VM that an admin has powered off.
    service.start(vm.id).await.unwrap();
    service.lock(vm.id, true).await.unwrap();
    hosts.destroy(FIRST, vm);
    wait_for_state(service, vm, VmState::Stopped).await;
    service.lock(vm.id, false).await.unwrap();
    assert_reported(service, vm.id, VmRole::Primary, VmState::Stopped).await;
}

pub async fn reserved_image_blocks_start(hosts: &dyn Hosts) {
    let service = hosts.service(FIRST);
    let vm = defined(hosts, FIRST, "reserved").await;
    let other = defined(hosts, FIRST, "neighbour").await;
    let mut images = wait_for_state(service, &vm, VmState::Stopped).await.images;
    images.retain(|image| image.path == vm.image);
    let mut reservation = Reservation { images, terms: Terms::default() };
    assert_refused(service.reserve_images(vm.id, &reservation).await, "not_retired");
    reservation.terms.in_place = true;
    assert_refused(service.reserve_images(other.id, &reservation).await, IN_USE);
    assert_eq!(service.bars().await.unwrap().reserved, []);

    service.reserve_images(vm.id, &reservation).await.unwrap();
    assert_eq!(service.bars().await.unwrap().reserved, [vm.id]);
    assert!(hosts.start(FIRST, &vm).is_err());
    assert_refused(service.start(vm.id).await, "libvirt");

    reservation.images.clear();
    service.reserve_images(vm.id, &reservation).await.unwrap();
    assert_eq!(service.bars().await.unwrap().reserved, []);
    hosts.start(FIRST, &vm).unwrap();
    hosts.destroy(FIRST, &vm);
}
