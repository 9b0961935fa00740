//! Tests the agent's calls for replicas, settings and storage.

use std::collections::BTreeMap;

use crate::admission::Candidate;
use landfall_proto::id::{Epoch, Revision};
use landfall_proto::model::{Adapter, AdapterKind, DiskSpec, FailoverId, VmSpec};

use super::*;
use crate::admission::Freshness;
use crate::service::{Startup, StartupImage};

fn registration(number: u128, epoch: u64) -> Registration {
    let vm = VmSpec {
        id: vm_id(number),
        name: format!("replica {number}").parse().unwrap(),
        disks: vec![DiskSpec { target: "vda".parse().unwrap(), bytes: 1 << 30 }],
        adapters: vec![Adapter {
            name: "eth0".to_owned(),
            kind: AdapterKind::Legacy,
            mac: "52:54:00:00:00:01".to_owned(),
            network: Default::default(),
        }],
        launch: Default::default(),
    };
    let primary = "p-broker-cap.contoso.com".parse().unwrap();
    Registration { vm, primary, epoch: Epoch::from_number(epoch), folder: "/srv/replicas/x".into(), run: None }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_is_listed_with_its_adapters_and_is_never_started() {
    let path = tempfile::tempdir().unwrap();
    let service = Directory::open(options("r1", path.path())).await.unwrap();
    let wanted = registration(7, 5);
    service.register(&wanted).await.unwrap();
    service.register(&registration(7, 6)).await.unwrap();
    let list = service.list().await.unwrap();
    assert_eq!(list.len(), 1);
    assert_eq!((list[0].role, list[0].state, &list[0].fault), (VmRole::Replica, VmState::Stopped, &None));
    assert_eq!(list[0].vm, wanted.vm);
    let file = path.path().join(vm_id(7).to_string()).join("vm.toml");
    assert!(fs::read_to_string(&file).unwrap().contains("epoch = 6"));
    assert_eq!(service.start(vm_id(7)).await.unwrap_err().code, "vm_is_replica");
    let obstacle = async |program: &str| {
        let terms = Terms { trusted: true, ..Default::default() };
        let candidate = Candidate::new(vec![program.to_owned()], terms, path.path().to_owned(), Freshness::Now);
        service.admit(vm_id(7), &candidate).await.unwrap().obstacle
    };
    assert_eq!(obstacle("sh").await, None);
    let refusal = obstacle("./guest").await.unwrap();
    assert!(refusal.message.contains(file.with_file_name("guest").to_str().unwrap()), "{refusal}");
    assert_eq!(service.freeze(vm_id(7), Duration::from_secs(1)).await.unwrap_err().code, "vm_is_replica");
    // A replica does not start even if a command is added by hand.
    let forced =
        fs::read_to_string(&file).unwrap().replace("epoch", "command = [\"sh\", \"-c\", \"touch started\"]\nepoch");
    fs::write(&file, forced).unwrap();
    report(&service, 7, "the command is refused", |report| report.fault.is_some()).await;
    for _ in 0..5 {
        service.inner.scan().await.unwrap();
    }
    assert!(!file.with_file_name("started").exists());
    service.register(&wanted).await.unwrap();
    drop(service);
    let service = until("the path is free", async || Directory::open(options("r1", path.path())).await.ok()).await;
    assert_eq!(service.list().await.unwrap()[0].role, VmRole::Replica);
    let no_scan = service.inner.scans.pause().await;
    // The second time its folder is gone, but it is still listed.
    (0..2).for_each(|_| service.inner.unregister(vm_id(7)).unwrap());
    drop(no_scan);
    assert!(!file.exists());
    until("it is forgotten", async || service.list().await.unwrap().is_empty().then_some(())).await;
    service.unregister(vm_id(7)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn registering_a_replica_with_the_uuid_of_a_local_primary_vm_is_refused() {
    let path = tempfile::tempdir().unwrap();
    write_vm(&path.path().join("mine"), 7, &[]);
    let service = Directory::open(options("p1", path.path())).await.unwrap();
    assert_eq!(service.register(&registration(7, 5)).await.unwrap_err().code, "vm_exists");
    service.unregister(vm_id(7)).await.unwrap();
    assert_eq!(service.list().await.unwrap()[0].role, VmRole::Primary);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_that_becomes_a_replica_stops() {
    let path = tempfile::tempdir().unwrap();
    let folder = path.path().join("one");
    write_vm(&folder, 1, &guest_command());
    let service = Directory::open(options("p1", path.path())).await.unwrap();
    running(&service, 1).await;
    let wanted = registration(1, 9);
    fs::write(folder.join("vm.toml"), generated_files::render_replica(&wanted).unwrap()).unwrap();
    let replica = |report: &VmReport| report.role == VmRole::Replica && report.state == VmState::Stopped;
    report(&service, 1, "it is a replica and off", replica).await;
    until("it has stopped", async || alive_in(&folder).is_empty().then_some(())).await;
}

#[tokio::test]
async fn applied_cluster_settings_are_persisted_in_the_vm_directory() {
    let path = tempfile::tempdir().unwrap();
    assert_eq!(applied_settings(path.path()).unwrap(), None);
    let service = Directory::open(options("r1", path.path())).await.unwrap();
    for revision in [3, 9] {
        let settings = BTreeMap::from([("node_down_after".to_owned(), format!("{revision}s"))]);
        let view = SettingsView { revision: Revision::from_number(revision), settings };
        service.apply_settings(&view).await.unwrap();
        assert_eq!(applied_settings(path.path()).unwrap(), Some(view));
    }
}

#[tokio::test]
async fn storage_reports_free_space_or_a_fault() {
    let path = tempfile::tempdir().unwrap();
    let place = path.path().join("replicas");
    fs::create_dir(&place).unwrap();
    let location = |name: &str, path: PathBuf| StorageConfig { name: name.parse().unwrap(), path };
    let storage = vec![location("default", place.clone()), location("gone", path.path().join("unmounted"))];
    let service = Directory::open(Options { storage, ..options("r1", &path.path().join("vms")) }).await.unwrap();
    let reports = service.storage().await.unwrap();
    assert!(reports[0].free_bytes > 0 && reports[0].fault.is_none(), "{reports:?}");
    assert!(reports[1].fault.as_ref().unwrap().contains("unmounted"), "{reports:?}");
    service.probe().await.unwrap();
    fs::create_dir(path.path().join("unmounted")).unwrap();
    until("the location is usable", async || service.storage().await.unwrap()[1].fault.is_none().then_some(())).await;
    fs::remove_dir_all(&place).unwrap();
    until("the loss is told", async || service.storage().await.unwrap()[0].fault.is_some().then_some(())).await;
}

fn run_over(folder: &Path, test: bool) -> Option<Startup> {
    let image = folder.join("vda.raw");
    File::create(&image).unwrap().set_len(DISK).unwrap();
    let script = "echo $LANDFALL_FAILOVER $LANDFALL_SEED > kind.new; mv kind.new kind; exec sleep 600";
    let command = vec!["sh".to_owned(), "-c".to_owned(), script.to_owned()];
    let images = vec![StartupImage { target: "vda".parse().unwrap(), path: image }];
    Some(Startup { test, command, images, seed: Some(folder.join("seed.img")) })
}

#[tokio::test(flavor = "multi_thread")]
async fn command_from_another_site_is_accepted_only_if_that_site_is_trusted() {
    let (path, storage) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let service = Directory::open(options("r1", path.path())).await.unwrap();
    let terms = |trusted| Terms { primary: Some(registration(7, 5).primary), trusted, ..Terms::default() };
    let run = |test| Registration { run: run_over(storage.path(), test), ..registration(7, 5) };
    service.register_with(&registration(7, 5), &terms(false)).await.unwrap();
    for test in [true, false] {
        let refusal = service.register_with(&run(test), &terms(false)).await.unwrap_err();
        assert!(refusal.to_string().contains("authorization add p-broker-cap.contoso.com --trusted"), "{refusal}");
    }
    for trusted in [false, true] {
        let candidate = Candidate::new(vec!["sh".to_owned()], terms(trusted), storage.path().into(), Freshness::Now);
        let obstacle = service.admit(vm_id(7), &candidate).await.unwrap().obstacle;
        assert_eq!(obstacle.map(|why| why.code), (!trusted).then(|| "not_trusted".to_owned()));
    }

    // A VM that is already failed over keeps its command, but gets no other.
    let mut failed_over = run(false);
    service.register_with(&failed_over, &terms(true)).await.unwrap();
    service.register_with(&failed_over, &terms(false)).await.unwrap();
    failed_over.run.as_mut().unwrap().command.push("more".to_owned());
    assert_eq!(service.register_with(&failed_over, &terms(false)).await.unwrap_err().code, "not_trusted");
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_is_startable_only_while_failed_over() {
    let (path, storage) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let service = Directory::open(options("r1", path.path())).await.unwrap();
    let folder = path.path().join(vm_id(7).to_string());
    service.register(&registration(7, 5)).await.unwrap();
    let failed_over = Registration { run: run_over(storage.path(), false), ..registration(7, 5) };
    service.register(&failed_over).await.unwrap();
    report(&service, 7, "it is failed over", |report| report.role == VmRole::FailedOver && report.fault.is_none())
        .await;
    // A scan does not start a failed-over VM.
    for _ in 0..3 {
        service.inner.scan().await.unwrap();
    }
    assert_eq!(service.list().await.unwrap()[0].state, VmState::Stopped);
    service.start(vm_id(7)).await.unwrap();
    running(&service, 7).await;
    until("the command knows what it is for", async || fs::read_to_string(folder.join("kind")).ok()).await;
    let told = format!("real {}", storage.path().join("seed.img").display());
    assert_eq!(fs::read_to_string(folder.join("kind")).unwrap().trim(), told);
    drop(service);
    let service = until("the path is free", async || Directory::open(options("r1", path.path())).await.ok()).await;
    running(&service, 7).await;
    service.stop(vm_id(7)).await.unwrap();
    service.register(&registration(7, 5)).await.unwrap();
    report(&service, 7, "it is a replica", |report| report.role == VmRole::Replica).await;
    assert_eq!(service.start(vm_id(7)).await.unwrap_err().code, "vm_is_replica");
    assert!(alive_in(&folder).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn test_failover_runs_as_separate_vm_and_leaves_no_files() {
    let (path, storage) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let service = Directory::open(options("r1", path.path())).await.unwrap();
    service.register(&registration(7, 5)).await.unwrap();
    service.register(&Registration { run: run_over(storage.path(), true), ..registration(8, 5) }).await.unwrap();
    service.start(vm_id(8)).await.unwrap();
    running(&service, 8).await;
    let folder = path.path().join(vm_id(8).to_string());
    assert!(fs::read_to_string(folder.join("vm.toml")).unwrap().contains("connected = false"));
    until("the command knows what it is for", async || fs::read_to_string(folder.join("kind")).ok()).await;
    fs::remove_file(folder.join("kind")).unwrap();
    service.stop(vm_id(8)).await.unwrap();
    service.unregister(vm_id(8)).await.unwrap();
    until("the test is gone", async || (service.list().await.unwrap().len() == 1).then_some(())).await;
    assert!(!folder.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn locked_vm_cannot_start_until_unlocked() {
    let path = tempfile::tempdir().unwrap();
    let folder = path.path().join("one");
    let service = Directory::open(options("p1", path.path())).await.unwrap();
    // Lock the VM before it exists.
    service.lock(vm_id(1), true).await.unwrap();
    write_vm(&folder, 1, &guest_command());
    report(&service, 1, "it is found", |report| report.fault.is_none() && report.images.len() == 2).await;
    for _ in 0..3 {
        service.inner.scan().await.unwrap();
    }
    assert_eq!(service.start(vm_id(1)).await.unwrap_err().code, "vm_locked");
    assert!(alive_in(&folder).is_empty());
    service.lock(vm_id(1), false).await.unwrap();
    running(&service, 1).await;
    // A VM that was running restarts once it is unlocked, even after a restart of the service.
    service.lock(vm_id(1), true).await.unwrap();
    service.stop(vm_id(1)).await.unwrap();
    service.stop(vm_id(1)).await.unwrap();
    drop(service);
    let service = until("the path is free", async || Directory::open(options("p1", path.path())).await.ok()).await;
    report(&service, 1, "it is found", |report| report.fault.is_none() && report.images.len() == 2).await;
    assert_eq!(service.start(vm_id(1)).await.unwrap_err().code, "vm_locked");
    service.lock(vm_id(1), false).await.unwrap();
    running(&service, 1).await;
    service.stop(vm_id(1)).await.unwrap();
    // A VM that was stopped explicitly stays stopped.
    service.lock(vm_id(1), true).await.unwrap();
    service.stop(vm_id(1)).await.unwrap();
    service.lock(vm_id(1), false).await.unwrap();
    for _ in 0..3 {
        service.inner.scan().await.unwrap();
    }
    assert!(alive_in(&folder).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_over_vm_becomes_primary_while_running_and_can_be_retired_only_once_stopped() {
    let (path, storage) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let service = Directory::open(options("r1", path.path())).await.unwrap();
    let folder = path.path().join(vm_id(7).to_string());
    service.register(&registration(7, 5)).await.unwrap();
    assert_eq!(service.adopt(vm_id(7)).await.unwrap_err().code, "not_failed_over");
    let run = run_over(storage.path(), false);
    service.register(&Registration { run, ..registration(7, 5) }).await.unwrap();
    service.start(vm_id(7)).await.unwrap();
    running(&service, 7).await;
    let processes = alive_in(&folder);
    service.adopt(vm_id(7)).await.unwrap();
    service.adopt(vm_id(7)).await.unwrap();
    let own = |report: &VmReport| report.role == VmRole::Primary && report.state == VmState::Running;
    let shown = report(&service, 7, "it is its own", own).await;
    assert_eq!((shown.fault, shown.vm.adapters.len(), shown.images.len()), (None, 1, 1));
    // Compare only the shell, because its children come and go.
    assert_eq!(alive_in(&folder).first(), processes.first(), "it runs on");

    let id = FailoverId(9);
    assert_eq!(service.retire(vm_id(7), id).await.unwrap_err().code, "vm_runs");
    service.stop(vm_id(7)).await.unwrap();
    service.retire(vm_id(7), id).await.unwrap();
    service.retire(vm_id(7), id).await.unwrap();
    until("it is no VM", async || service.list().await.unwrap().is_empty().then_some(())).await;
    assert!(folder.join(format!("vm.toml.{id}")).exists() && storage.path().join("vda.raw").exists());
    let again = async || service.register(&registration(7, 6)).await.ok();
    until("the replica is registered", again).await;
    report(&service, 7, "it is a replica", |report| report.role == VmRole::Replica).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_state_file_prevents_autostart_of_possibly_failed_over_vms() {
    let path = tempfile::tempdir().unwrap();
    let (folder, private) = (path.path().join("one"), path.path().join(owner::PRIVATE_FOLDER));
    write_vm(&folder, 1, &guest_command());
    fs::create_dir(&private).unwrap();
    fs::write(private.join("vms.json"), "{").unwrap();
    // The second service finds a valid ledger.
    for is_restarted in [false, true] {
        let service = until("the path is free", async || Directory::open(options("p1", path.path())).await.ok()).await;
        report(&service, 1, "it is found", |report| report.fault.is_none() && report.images.len() == 2).await;
        for _ in 0..3 {
            service.inner.scan().await.unwrap();
        }
        assert_eq!(service.list().await.unwrap()[0].state, VmState::Stopped);
        if is_restarted {
            service.start(vm_id(1)).await.unwrap();
            running(&service, 1).await;
            service.stop(vm_id(1)).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_state_file_prevents_autostart_of_possibly_failed_over_vms() {
    let path = tempfile::tempdir().unwrap();
    write_vm(&path.path().join("one"), 1, &guest_command());
    let service = Directory::open(options("p1", path.path())).await.unwrap();
    running(&service, 1).await;
    service.lock(vm_id(1), true).await.unwrap();
    service.stop(vm_id(1)).await.unwrap();
    let inner = Arc::downgrade(&service.inner);
    drop(service);
    until("the service has ended", async || (inner.strong_count() == 0).then_some(())).await;
    fs::remove_file(path.path().join(owner::PRIVATE_FOLDER).join("vms.json")).unwrap();

    let service = until("the path is free", async || Directory::open(options("p1", path.path())).await.ok()).await;
    report(&service, 1, "it is found", |report| report.fault.is_none() && report.images.len() == 2).await;
    for _ in 0..3 {
        service.inner.scan().await.unwrap();
    }
    assert_eq!(service.list().await.unwrap()[0].state, VmState::Stopped);
}

#[tokio::test(flavor = "multi_thread")]
async fn unreadable_reservation_prevents_starts() {
    let path = tempfile::tempdir().unwrap();
    write_vm(&path.path().join("one"), 1, &guest_command());
    let service = Directory::open(options("p1", path.path())).await.unwrap();
    running(&service, 1).await;
    service.stop(vm_id(1)).await.unwrap();
    let reservations = path.path().join(owner::PRIVATE_FOLDER).join("reserved");

    fs::create_dir(&reservations).unwrap();
    fs::write(reservations.join(vm_id(2).to_string()), "[").unwrap();
    assert_eq!(service.start(vm_id(1)).await.unwrap_err().code, "vm_path_unusable");

    // A file cannot be listed, even by root.
    fs::remove_dir_all(&reservations).unwrap();
    fs::write(&reservations, "").unwrap();
    assert_eq!(service.start(vm_id(1)).await.unwrap_err().code, "vm_path_unusable");
    assert_eq!(service.bars().await.unwrap_err().code, "vm_path_unusable");

    // An interrupted write leaves this file, which is not a reservation yet.
    fs::remove_file(&reservations).unwrap();
    fs::create_dir(&reservations).unwrap();
    fs::write(reservations.join(format!(".{}.new", vm_id(2))), "[").unwrap();
    service.start(vm_id(1)).await.unwrap();
    running(&service, 1).await;
    service.stop(vm_id(1)).await.unwrap();
}
