//! What a service reports about its abilities, and about VMs that an admin defines, starts, migrates and saves.

use landfall_proto::message::control::Consistency;
use landfall_vm::instant::Asked;
use landfall_vm::launching::{MACHINE_DISK, is_libvirt};
use landfall_vm::service::{FreezeMethod, VmRole, VmState};

use super::instants::{HOLD, begin, held};
use super::{
    FIRST, Hosts, OldDefinition, SECOND, assert_refused, assert_reported, defined, disk, running, targets, until,
    wait_for_state,
};

pub async fn service_declares_that_it_defines_vms_and_supports_instants(hosts: &dyn Hosts) {
    let abilities = hosts.service(FIRST).abilities().await.unwrap();
    assert!(abilities.defines_vms && abilities.reads_by_instants, "{abilities:?}");
}

pub async fn report_reflects_vm_state_and_missing_image(hosts: &dyn Hosts) {
    let service = hosts.service(FIRST);
    let vm = defined(hosts, FIRST, "reported").await;
    let off = assert_reported(service, vm.id, VmRole::Primary, VmState::Stopped).await;
    assert_eq!(off.vm.name.as_str(), "reported");
    assert_eq!(targets(&off), [MACHINE_DISK, "vda"]);
    assert_eq!(disk(&off), vm.image);
    assert!(off.fault.is_none() && !off.stopped_only && is_libvirt(&off.vm.launch.command), "{off:?}");
    assert_eq!(off.vm.disks.len(), off.images.len());
    for (disk, image) in off.vm.disks.iter().zip(&off.images) {
        assert!(disk.target == image.target && disk.bytes == image.bytes && image.path.exists(), "{off:?}");
    }

    hosts.start(FIRST, &vm).unwrap();
    let started = wait_for_state(service, &vm, VmState::Running).await;
    assert_ne!(started.run, off.run);
    service.start(vm.id).await.unwrap();
    let again = assert_reported(service, vm.id, VmRole::Primary, VmState::Running).await;
    assert_eq!(again.run, started.run, "starting a running VM changes nothing");

    std::fs::remove_file(&vm.image).unwrap();
    hosts.destroy(FIRST, &vm);
    let ended = wait_for_state(service, &vm, VmState::Stopped).await;
    assert!(ended.run != off.run && ended.run != started.run, "{ended:?}");
    assert_eq!(targets(&ended), [MACHINE_DISK]);
    assert_eq!(ended.vm.disks[1].bytes, 0);
    assert_eq!(ended.fault.unwrap().code, "image_unusable");
    assert_refused(service.instant(vm.id, HOLD, &Asked::default()).await, "image_unusable");
    assert!(hosts.start(FIRST, &vm).is_err());
}

pub async fn definition_left_by_migration_is_recognized_as_migrated(hosts: &dyn Hosts) {
    let [first, second] = [FIRST, SECOND].map(|host| hosts.service(host));
    let vm = running(hosts, FIRST, "migrated").await;
    hosts.migrate(FIRST, SECOND, &vm, OldDefinition::Stays).unwrap();
    let left = wait_for_state(first, &vm, VmState::Stopped).await;
    let arrived = wait_for_state(second, &vm, VmState::Running).await;
    assert_eq!(disk(&left), disk(&arrived));
    assert!(left.fault.is_none(), "nothing in a report says that another host runs the VM: {left:?}");

    // An image file has QEMU's lock. A volume has none, so the agent must learn that the VM may run elsewhere.
    match first.instant(vm.id, HOLD, &Asked::default()).await {
        Ok(instant) => {
            assert!(instant.has_migrated && !hosts.locks_images(), "a disk that another host writes is read as off");
            first.thaw(instant.id()).await.unwrap();
        }
        refused => assert_refused(refused, "vm_busy"),
    }
    hosts.destroy(SECOND, &vm);
    wait_for_state(second, &vm, VmState::Stopped).await;
    let instant = begin(first, &vm).await;
    assert!(instant.has_migrated && instant.frozen.consistency == Consistency::Off);
    assert!(first.obstacles(vm.id).await.unwrap().iter().any(|note| note.code == landfall_vm::service::MIGRATED_AWAY));
    assert_eq!(instant.may_be_outdated, !hosts.is_storage_known_to_be_shared());
    first.thaw(instant.id()).await.unwrap();
    hosts.start(SECOND, &vm).unwrap();
    // Do this last: after a failed start, libvirt no longer reports that the VM has migrated.
    assert!(hosts.start(FIRST, &vm).is_err(), "the other QEMU has locked the image");

    hosts.migrate(SECOND, FIRST, &vm, OldDefinition::Goes).unwrap();
    wait_for_state(first, &vm, VmState::Running).await;
    until(second, vm.id, "gone", |found| found.is_none()).await;
    hosts.destroy(FIRST, &vm);
}

pub async fn saved_vm_is_reported_as_obstacle_and_crash_consistent(hosts: &dyn Hosts) {
    let service = hosts.service(FIRST);
    let vm = running(hosts, FIRST, "saved").await;
    let obstacles =
        async || -> Vec<String> { service.obstacles(vm.id).await.unwrap().into_iter().map(|note| note.code).collect() };
    assert!(obstacles().await.is_empty());
    hosts.managed_save(FIRST, &vm);
    wait_for_state(service, &vm, VmState::Stopped).await;
    assert_eq!(obstacles().await, ["vm_saved"]);

    let instant = begin(service, &vm).await;
    assert_eq!(instant.frozen.method, FreezeMethod::Off);
    assert_eq!(instant.frozen.consistency, Consistency::Crash, "a saved VM has memory state that is not on its disks");
    assert!(held(service, &instant).await);

    hosts.start(FIRST, &vm).unwrap();
    assert!(obstacles().await.is_empty());
    hosts.destroy(FIRST, &vm);
}
