//! Replicas, and a failover from the first host to the second and back to the original image.

use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::id::{Epoch, VmId};
use landfall_proto::model::{FailoverId, VmSpec};
use landfall_vm::instant::Asked;
use landfall_vm::launching::MACHINE_DISK;
use landfall_vm::retired::{has_disk, retired_definition};
use landfall_vm::service::{Registration, Startup, StartupImage, Terms, VmRole, VmService, VmState};
use landfall_vm::site::User;

use super::instants::{HOLD, begin, held, read};
use super::{
    FIRST, Hosts, SECOND, Vm, assert_refused, assert_reported, defined, disk, report, running, targets, wait_for_state,
};

const FAILOVER: FailoverId = FailoverId(7);

fn replica(hosts: &dyn Hosts, vm: VmSpec) -> Registration {
    let folder = hosts.folder(&format!("replica-{}", vm.name));
    Registration { vm, primary: "home.example.com".parse().unwrap(), epoch: Epoch::default(), folder, run: None }
}

/// Copies the disks `targets` of the VM on `host` into a new `folder`, as a failover would from a recovery point.
async fn failover(hosts: &dyn Hosts, host: usize, vm: &Vm, targets: &[&str], folder: &str) -> Registration {
    let service = hosts.service(host);
    let folder = hosts.folder(folder);
    let instant = begin(service, vm).await;
    let copy = |target: &&str| {
        let path = folder.join(format!("{target}.raw"));
        fs::write(&path, read(hosts, host, &instant, target)).unwrap();
        StartupImage { target: target.parse().unwrap(), path }
    };
    let images = targets.iter().map(copy).collect();
    assert!(held(service, &instant).await);
    let spec = report(service, vm.id).await.unwrap().vm;
    let run = Startup { test: false, command: spec.launch.command.clone(), images, seed: None };
    Registration { run: Some(run), ..replica(hosts, spec) }
}

fn image_of(registration: &Registration) -> PathBuf {
    registration.run.as_ref().unwrap().images.last().unwrap().path.clone()
}

/// Returns the users of `file` on the host of `service`.
async fn users(service: &dyn VmService, file: &Path) -> Vec<User> {
    let uses = service.file_uses().await.unwrap();
    let mut users: Vec<User> = uses.into_iter().filter(|one| one.path == file).map(|one| one.by).collect();
    users.dedup();
    users
}

pub async fn replica_can_be_registered_but_not_started_read_or_adopted(hosts: &dyn Hosts) {
    let [first, second] = [FIRST, SECOND].map(|host| hosts.service(host));
    let vm = defined(hosts, FIRST, "replicated").await;
    let registration = replica(hosts, wait_for_state(first, &vm, VmState::Stopped).await.vm);
    assert_refused(first.register(&registration).await, "vm_exists");
    first.unregister(vm.id).await.unwrap();
    assert_reported(first, vm.id, VmRole::Primary, VmState::Stopped).await;

    for _ in 0..2 {
        second.register(&registration).await.unwrap();
    }
    assert_eq!(assert_reported(second, vm.id, VmRole::Replica, VmState::Stopped).await.images, []);
    assert_refused(second.start(vm.id).await, "vm_is_replica");
    assert!(hosts.start(SECOND, &vm).is_err());
    assert_refused(second.instant(vm.id, HOLD, &Asked::default()).await, "vm_is_replica");
    assert_refused(second.adopt(vm.id).await, "not_failed_over");
    second.retire(vm.id, FAILOVER).await.unwrap();
    assert_reported(second, vm.id, VmRole::Replica, VmState::Stopped).await;

    for _ in 0..2 {
        second.unregister(vm.id).await.unwrap();
    }
    assert_eq!(report(second, vm.id).await, None);
    assert_refused(second.start(vm.id).await, "not_found");
}

pub async fn vm_fails_over_and_back_to_its_original_image(hosts: &dyn Hosts) {
    let vm = running(hosts, FIRST, "moving").await;
    let away = failover(hosts, FIRST, &vm, &[MACHINE_DISK, "vda"], "away").await;
    let retired = set_aside(hosts, &vm).await;
    runs_as_failover(hosts, vm.id, &away).await;

    let home = failover(hosts, SECOND, &vm, &[MACHINE_DISK], "home").await;
    hosts.destroy(SECOND, &vm);
    let mut terms = Terms::default();
    terms.retired = Some(retired);
    terms.left_from_here = true;
    terms.own_disks = vec!["vda".parse().unwrap()];
    let service = hosts.service(FIRST);
    service.register_with(&home, &terms).await.unwrap();
    assert_eq!(disk(&assert_reported(service, vm.id, VmRole::FailedOver, VmState::Stopped).await), vm.image);
    service.adopt(vm.id).await.unwrap();
    assert_reported(service, vm.id, VmRole::Primary, VmState::Stopped).await;
    assert_eq!(users(service, &vm.image).await, [User::Vm(vm.id, "moving".to_owned())]);
}

/// Retires the VM that runs on the first host, and returns the definition that it leaves.
async fn set_aside(hosts: &dyn Hosts, vm: &Vm) -> String {
    let service = hosts.service(FIRST);
    let retired = || retired_definition(&hosts.vm_path(FIRST), vm.id, FAILOVER);
    assert_eq!(users(service, &vm.image).await, [User::Vm(vm.id, "moving".to_owned())]);
    assert_eq!(users(hosts.service(SECOND), &vm.image).await, [], "a host knows only its own VMs");
    assert_refused(service.retire(vm.id, FAILOVER).await, "vm_runs");
    assert_eq!(retired(), None);

    hosts.destroy(FIRST, vm);
    for _ in 0..2 {
        service.retire(vm.id, FAILOVER).await.unwrap();
    }
    assert_eq!(report(service, vm.id).await, None);
    assert!(hosts.start(FIRST, vm).is_err());
    assert_eq!(users(service, &vm.image).await, [User::SetAside(vm.id, "moving".to_owned())]);
    let definition = retired().unwrap();
    assert!(has_disk(&definition, "vda") && !has_disk(&definition, "vdb"), "{definition}");
    definition
}

/// The second host starts a failover VM in place of its replica, and adopts it as a local VM.
async fn runs_as_failover(hosts: &dyn Hosts, vm: VmId, failover: &Registration) {
    let service = hosts.service(SECOND);
    let replica = Registration { run: None, ..failover.clone() };
    service.register(&replica).await.unwrap();
    let mut undescribed = failover.clone();
    undescribed.run.as_mut().unwrap().images.remove(0);
    assert_refused(service.register(&undescribed).await, "no_description");

    service.register(failover).await.unwrap();
    let registered = assert_reported(service, vm, VmRole::FailedOver, VmState::Stopped).await;
    assert_eq!(targets(&registered), [MACHINE_DISK, "vda"]);
    assert_eq!(disk(&registered), image_of(failover));
    assert_eq!(users(service, &image_of(failover)).await, [User::Vm(vm, "moving".to_owned())]);
    service.start(vm).await.unwrap();
    let started = assert_reported(service, vm, VmRole::FailedOver, VmState::Running).await;
    service.register(failover).await.unwrap();
    assert_refused(service.register(&replica).await, "vm_runs");

    for _ in 0..2 {
        service.adopt(vm).await.unwrap();
    }
    let adopted = assert_reported(service, vm, VmRole::Primary, VmState::Running).await;
    assert_eq!(adopted.run, started.run, "the VM has run all the time");
    assert_eq!(disk(&adopted), image_of(failover));
    assert_refused(service.register(failover).await, "vm_exists");
}
