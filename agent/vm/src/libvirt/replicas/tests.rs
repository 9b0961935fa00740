use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::pin::pin;
use std::task::Poll;

use crate::admission::{Candidate, Freshness};
use crate::launching;
use landfall_proto::id::{Epoch, Fingerprint, SenderEpoch, UnixMillis};
use landfall_proto::machine::MachineClock;
use landfall_proto::model::{Adapter, AdapterKind, Addresses, DiskSpec, Launch, PointName, VmSpec};
use landfall_replica::folder::{Epochs, ReplicaStore};
use landfall_replica::image::source::{Readable, Source};
use landfall_replica::image::{Image, ImageFormat};

use super::machine_disk::Machine;
use super::test_node::TestNode;
use super::*;
use crate::libvirt::daemon::virsh::Trouble;
use crate::service::Startup;
use crate::service::StartupImage;

const VM: &str = "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c0e2";
const TEST: &str = "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c0e3";
const OTHER: &str = "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c0e4";

static TERMS: Terms = Terms {
    in_place: false,
    primary: None,
    trusted: false,
    networks: landfall_proto::model::Networks(None),
    taken_networks: BTreeSet::new(),
    retired: None,
    left_from_here: false,
    left_by: None,
    own_disks: Vec::new(),
    in_drill: false,
    cable_ports: BTreeMap::new(),
    for_other_node: false,
    was_pacemakers: false,
    are_variables_taken: false,
    usb_products: None,
};

/// A VM from another site, with a newer machine type, another bridge and a host device.
const PRIMARY: &str = "<domain type='qemu'><name>web &amp; mail</name><uuid>6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c0e2</uuid>\
    <title>Accounting</title><memory unit='MiB'>64</memory><os><type arch='x86_64' machine='pc-q35-99.0'>hvm</type></os>\
    <features><acpi/></features><devices><emulator>/opt/theirs/qemu</emulator>\
    <disk type='block' device='disk'><driver name='qemu' type='raw' cache='none' io='native'/><source dev='/dev/vg/web'/>\
    <target dev='vda' bus='virtio'/></disk>\
    <interface type='bridge'><mac address='52:54:00:aa:bb:01'/><source bridge='br0'/><model type='virtio'/></interface>\
    <serial type='file'><source path='/srv/theirs/web.serial'/></serial><graphics type='spice' port='5900'/>\
    <watchdog model='itco' action='reset'/></devices></domain>";

/// A replica on a node with its libvirt.
struct Site {
    node: TestNode,
    replicas: Replicas,
    replica: PathBuf,
    store: RefCell<ReplicaStore>,
}

impl Site {
    fn start() -> Option<Self> {
        let node = TestNode::start()?;
        let networks = BTreeMap::from([("br0".to_owned(), "br-dr".to_owned())]);
        let service = node.folder.path().join("service");
        let mut replicas = Replicas::rooted(node.virsh.clone(), service, networks, node.root());
        replicas.shutdown_timeout = Duration::from_secs(1);
        let replica = node.folder.path().join("replica");
        let store = RefCell::new(store(&node, &replica, VM, PRIMARY));
        Some(Self { node, replicas, replica, store })
    }

    fn registration(&self, id: &str, name: &str, run: Option<Startup>) -> Registration {
        let adapter = Adapter {
            name: "eth0".to_owned(),
            kind: AdapterKind::Synthetic,
            mac: "52:54:00:aa:bb:01".to_owned(),
            network: Addresses::default(),
        };
        let vm = VmSpec {
            id: id.parse().unwrap(),
            name: name.parse().unwrap(),
            disks: vec![spec("machine", machine_disk::BYTES), spec("vda", 1 << 20)],
            adapters: vec![adapter],
            launch: Launch::default(),
        };
        let primary = "p.contoso.com".parse().unwrap();
        Registration { vm, primary, epoch: Epoch::from_number(1), folder: self.replica.clone(), run }
    }

    /// The images that a failover makes of the replica's newest point.
    fn run(&self, id: u128, test: bool) -> Startup {
        run(&mut self.store.borrow_mut(), id, test)
    }

    /// Returns the owner, mode and change time of the replica's images.
    fn stamps(&self) -> BTreeSet<(PathBuf, u32, u32, i64, i64)> {
        let files = fs::read_dir(&self.replica).unwrap().map(|file| file.unwrap().path());
        let images = files.filter(|file| file.extension().is_some_and(|extension| extension == "qcow2"));
        let stamps: BTreeSet<_> = images
            .map(|image| {
                let meta = fs::metadata(&image).unwrap();
                (image, meta.uid(), meta.mode(), meta.ctime(), meta.ctime_nsec())
            })
            .collect();
        assert_eq!(stamps.len(), 2);
        stamps
    }

    async fn state(&self, vm: &str) -> String {
        self.node.run(&["domstate", vm]).await.unwrap().trim().to_owned()
    }
}

/// Runs blocking work on a thread outside the async runtime.
fn on_blocking_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(work).join().unwrap())
}

fn spec(target: &str, bytes: u64) -> DiskSpec {
    DiskSpec { target: target.parse().unwrap(), bytes }
}

/// A replica with one point of a VM that has this description.
fn store(node: &TestNode, folder: &Path, vm: &str, xml: &str) -> ReplicaStore {
    let (machine, disk) = (node.folder.path().join("machine"), node.folder.path().join("disk"));
    machine_disk::write(&machine, &Machine { xml: xml.to_owned(), autostart: true, ..Machine::default() }).unwrap();
    fs::write(&disk, vec![7; 1 << 20]).unwrap();
    let disks = [(spec("machine", machine_disk::BYTES), machine), (spec("vda", 1 << 20), disk)];
    let sources = disks.map(|(spec, path)| {
        let image = Image { target: spec.target.clone(), path, format: ImageFormat::Raw, bytes: spec.bytes };
        (spec, Source::open(&image).unwrap())
    });
    let content: Vec<_> = sources.iter().map(|(spec, source)| (spec.clone(), source as &dyn Readable)).collect();
    let (assignment, sender) = (Epoch::from_number(1), SenderEpoch::from_number(1));
    let epochs = Epochs { assignment, cluster: Fingerprint([1; 32]), sender };
    on_blocking_thread(|| {
        let mut store = ReplicaStore::open(folder, id(vm)).unwrap();
        store.take_in(&epochs, &content, (1, UnixMillis(1)), &MachineClock).unwrap();
        store
    })
}

fn run(store: &mut ReplicaStore, id: u128, test: bool) -> Startup {
    let newest = store.manifest().newest().unwrap();
    let point = PointName { sequence: newest.sequence, root: newest.root };
    let made = on_blocking_thread(|| {
        let made = store.begin_instance(FailoverId(id), point, test).unwrap();
        made.make(&|_| false, &mut |_| Ok(())).unwrap();
        made
    });
    let image = |target: &str| {
        let target = target.parse().unwrap();
        StartupImage { path: made.image(&target, false), target }
    };
    let images = vec![image("machine"), image("vda")];
    let launch = launching::launch(images.iter().map(|image| (image.target.clone(), image.path.display().to_string())));
    Startup { test, command: launch.command, images, seed: None }
}

fn id(text: &str) -> VmId {
    text.parse().unwrap()
}

/// `VmService` methods must return `Send` futures.
#[test]
fn replica_operation_futures_are_send() {
    fn check<T: Send>(call: T) {
        drop(call);
    }
    let replicas = Replicas::new(Virsh::new("qemu:///system"), PathBuf::from("/nowhere"), BTreeMap::new());
    let (vm, command) = (id(VM), [launching::LIBVIRT.to_owned()]);
    check(replicas.start(vm));
    check(replicas.stop(vm));
    check(replicas.adopt(vm));
    check(replicas.retire(vm, FailoverId(1)));
    check(replicas.lock(vm, true));
    let candidate = Candidate::new(command.to_vec(), TERMS.clone(), PathBuf::new(), Freshness::Recent);
    check(replicas.admit(vm, &candidate));
    check(replicas.unregister(vm));
    check(replicas.notes());
    let _never = |registration: &Registration| check(replicas.register(registration, &TERMS));
}

#[tokio::test]
async fn libvirt_replica_vm_lifecycle_works_from_definition_through_failover_to_removal() {
    let Some(site) = Site::start() else { return };
    replica_is_defined_but_cannot_start(&site).await;
    preflight_check_reports_failover_problems(&site).await;
    test_failover_runs_without_network(&site).await;
    failover_starts_and_can_be_cancelled(&site).await;
    interrupted_registration_can_be_repeated(&site).await;
    lock_blocks_starts_by_virsh_and_landfall(&site).await;
    failed_over_vm_is_adopted_and_retired(&site).await;
    rejected_definition_can_be_corrected(&site).await;
    vms_of_the_same_name_are_defined_at_the_same_time(&site).await;
    libvirt_escapes_free_text_in_qemu_options(&site).await;
    non_executable_hook_is_removed(&site).await;
}

async fn non_executable_hook_is_removed(site: &Site) {
    let (node, hooks) = (&site.node, "/etc/libvirt/hooks/qemu.d");
    node.run_in_namespace(&["mount", "-t", "tmpfs", "none", hooks]);
    site.replicas.prove_lock().await.unwrap();
    // Simulate an SELinux relabeling that forbids executing the hook.
    node.run_in_namespace(&["mount", "-o", "remount,noexec", hooks]);
    node.run_in_namespace(&["chmod", "755", &format!("{hooks}/landfall")]);
    for _ in 0..2 {
        assert_eq!(site.replicas.prove_lock().await.unwrap_err().code, "hook_forbidden");
        assert_eq!(fs::read_dir(node.root().join(&hooks[1..])).unwrap().count(), 0);
    }
    let (file, xml) =
        (node.folder.path().join("own.xml"), "<name>own</name><memory>16384</memory><os><type>hvm</type></os>");
    fs::write(&file, format!("<domain type='qemu'>{xml}</domain>")).unwrap();
    node.run(&["create", &file.to_string_lossy(), "--paused"]).await.unwrap();
}

async fn replica_is_defined_but_cannot_start(site: &Site) {
    let (node, replicas) = (&site.node, &site.replicas);
    let registration = site.registration(VM, "web & mail", None);
    for _ in 0..2 {
        replicas.register(&registration, &TERMS).await.unwrap();
    }
    assert!(node.run(&["list", "--all", "--title"]).await.unwrap().contains("Landfall replica of p.contoso.com"));
    let refused = node.run(&["start", VM]).await.unwrap_err().said;
    assert!(refused.contains("started-by-landfall-failover-only"), "{refused}");
    assert_eq!(replicas.start(id(VM)).await.unwrap_err().code, "vm_is_replica");
    // Undefining the domain deletes no replica file, and registering defines it again.
    let before = site.stamps();
    drop(node.run(&["undefine", VM, "--remove-all-storage"]).await);
    assert_eq!(site.stamps(), before);
    // Another VM of this host may have its name.
    let other =
        PRIMARY.replace(VM, TEST).replace("pc-q35-99.0", "q35").replace("<graphics type='spice' port='5900'/>", "");
    fs::write(node.folder.path().join("other.xml"), other.replace("/opt/theirs/qemu", "/usr/bin/qemu-system-x86_64"))
        .unwrap();
    node.run(&["define", node.folder.path().join("other.xml").to_str().unwrap()]).await.unwrap();
    replicas.register(&registration, &TERMS).await.unwrap();
    assert!(node.xml(VM).await.contains(&format!("<name>web &amp; mail ({VM})</name>")));
    let refusal = replicas.register(&site.registration(TEST, "web", None), &TERMS).await.unwrap_err();
    assert!(refusal.code == "vm_exists" && refusal.message.contains("web & mail"), "{refusal}");
    replicas.unregister(id(TEST)).await.unwrap();
    node.run(&["undefine", TEST]).await.unwrap();
    replicas.register(&registration, &TERMS).await.unwrap();
    assert!(node.xml(VM).await.contains("<name>web &amp; mail</name>"));
}

async fn preflight_check_reports_failover_problems(site: &Site) {
    let verdict = async |vm: &str, program: &str| {
        let folder = site.replicas.domains.find(id(vm)).await.unwrap().unwrap().role.unwrap().folder.into();
        let candidate = Candidate::new(vec![program.to_owned()], TERMS.clone(), folder, Freshness::Recent);
        site.replicas.admit(id(vm), &candidate).await.unwrap()
    };
    assert_eq!(verdict(VM, launching::LIBVIRT).await.obstacle, None);
    let notes = crate::admission::forecast(&verdict(VM, launching::LIBVIRT).await);
    assert!(notes.iter().any(|note| note.code == "machine_type" && note.vm == id(VM)), "{notes:?}");
    assert!(notes.iter().all(|note| note.message.starts_with("after a failover to this host: ")), "{notes:?}");
    let refusal = verdict(VM, "/usr/bin/qemu").await.obstacle.unwrap();
    assert!(refusal.code == "other_vm_service" && refusal.class == Class::Refused, "{refusal}");
    // This node has no KVM.
    let folder = site.node.folder.path().join("other");
    let xml = PRIMARY.replace(VM, OTHER).replace("type='qemu'>", "type='kvm'>");
    drop(store(&site.node, &folder, OTHER, &xml));
    let registration = Registration { folder, ..site.registration(OTHER, "other", None) };
    site.replicas.register(&registration, &TERMS).await.unwrap();
    assert_eq!(verdict(OTHER, launching::LIBVIRT).await.obstacle.unwrap().code, "no_hypervisor");
    site.replicas.unregister(id(OTHER)).await.unwrap();
    fs::remove_dir_all(&registration.folder).unwrap();
}

async fn test_failover_runs_without_network(site: &Site) {
    let (node, replicas, before) = (&site.node, &site.replicas, site.stamps());
    let run = site.registration(TEST, "web & mail - Test", Some(site.run(1, true)));
    replicas.register(&run, &TERMS).await.unwrap();
    replicas.start(id(TEST)).await.unwrap();
    replicas.start(id(TEST)).await.unwrap();
    replicas.register(&run, &TERMS).await.unwrap();
    assert_eq!((site.state(TEST).await, site.state(VM).await), ("running".to_owned(), "shut off".to_owned()));
    assert_eq!(node.bridge_port_count(), 0, "a test is on the network");
    assert_eq!(replicas.adopt(id(TEST)).await.unwrap_err().code, "not_failed_over");
    replicas.stop(id(TEST)).await.unwrap();
    for _ in 0..2 {
        replicas.unregister(id(TEST)).await.unwrap();
    }
    assert_eq!(node.run(&["domstate", TEST]).await.unwrap_err().trouble, Trouble::NoDomain);
    assert_eq!(site.stamps(), before, "the replica's own files were changed");
}

async fn failover_starts_and_can_be_cancelled(site: &Site) {
    let (node, replicas, before) = (&site.node, &site.replicas, site.stamps());
    let run = site.registration(VM, "web & mail", Some(site.run(2, false)));
    // QEMU's user cannot get to the images.
    let folder = site.replica.join(format!("run-{}", FailoverId(2)));
    fs::set_permissions(&folder, fs::Permissions::from_mode(0o700)).unwrap();
    replicas.register(&run, &TERMS).await.unwrap();
    let refusal = replicas.start(id(VM)).await.unwrap_err();
    assert!(refusal.remedy.as_ref().unwrap().contains(&format!(":x {}`", folder.display())), "{refusal}");
    fs::set_permissions(&folder, fs::Permissions::from_mode(0o711)).unwrap();
    replicas.start(id(VM)).await.unwrap();
    assert_eq!((site.state(VM).await.as_str(), node.bridge_port_count()), ("running", 1));
    let xml = node.xml(VM).await;
    assert!(xml.contains("<title>Accounting</title>") && xml.contains("part=\"failed-over\""), "{xml}");
    let codes: Vec<String> = replicas.notes().await.unwrap().into_iter().map(|note| note.code).collect();
    assert_eq!(codes, ["machine_type", "display"]);
    // Manual changes survive a restart of the agent.
    node.run(&["desc", VM, "--config", "--title", "changed"]).await.unwrap();
    replicas.register(&run, &TERMS).await.unwrap();
    assert!(node.xml(VM).await.contains("<title>changed</title>"));
    let refusal = replicas.register(&site.registration(VM, "web & mail", None), &TERMS).await.unwrap_err();
    assert_eq!(refusal.code, "vm_runs");
    replicas.stop(id(VM)).await.unwrap();
    replicas.stop(id(VM)).await.unwrap();
    replicas.register(&site.registration(VM, "web & mail", None), &TERMS).await.unwrap();
    assert!(node.xml(VM).await.contains("part=\"replica\"") && replicas.notes().await.unwrap().is_empty());
    let kept = machine_disk::read(&folder.join("images/machine.raw")).unwrap();
    assert!(kept.xml.contains("<title>changed</title>") && kept.xml.contains("pc-q35-99.0") && kept.autostart);
    assert_eq!(site.stamps(), before, "the replica's own files were changed");
}

/// Drops `call` after it has been pending `steps` times. Returns true if it succeeded before that.
async fn cancel_after(steps: usize, call: impl Future<Output = Result<(), Refusal>>) -> bool {
    let (mut call, mut left) = (pin!(call), steps);
    poll_fn(|context| match call.as_mut().poll(context) {
        Poll::Ready(done) => Poll::Ready(done.is_ok()),
        Poll::Pending if left == 0 => Poll::Ready(false),
        Poll::Pending => {
            left -= 1;
            Poll::Pending
        }
    })
    .await
}

async fn interrupted_registration_can_be_repeated(site: &Site) {
    let (node, replicas) = (&site.node, &site.replicas);
    // Another name each time, so that the domain must be removed on the way.
    let replica = site.registration(VM, "web & mail", None);
    let run = site.registration(VM, "web", Some(site.run(5, false)));
    let stride = if std::env::var_os("LANDFALL_LONG").is_some() { 1 } else { 7 };
    for steps in (0..).step_by(stride) {
        let is_whole = cancel_after(steps, replicas.register(&run, &TERMS)).await;
        replicas.register(&run, &TERMS).await.unwrap();
        let xml = node.xml(VM).await;
        assert!(xml.contains("part=\"failed-over\"") && xml.contains("<name>web</name>"), "{steps}: {xml}");
        let is_whole = cancel_after(steps, replicas.register(&replica, &TERMS)).await && is_whole;
        replicas.register(&replica, &TERMS).await.unwrap();
        let xml = node.xml(VM).await;
        assert!(xml.contains("part=\"replica\"") && xml.contains("<name>web &amp; mail</name>"), "{steps}: {xml}");
        assert_eq!(node.run(&["list", "--all", "--name"]).await.unwrap().trim(), "web & mail");
        if is_whole {
            return;
        }
    }
}

async fn lock_blocks_starts_by_virsh_and_landfall(site: &Site) {
    let (node, replicas) = (&site.node, &site.replicas);
    replicas.register(&site.registration(VM, "web & mail", Some(site.run(3, false))), &TERMS).await.unwrap();
    // libvirt has not loaded the hook yet, so the lock fails without leaving partial state.
    let refusal = replicas.lock(id(VM), true).await.unwrap_err();
    assert!(
        refusal.code == "lock_without_effect" && refusal.remedy.unwrap().contains("systemctl reload"),
        "{}",
        refusal.message
    );
    assert_eq!(node.run(&["list", "--all", "--name"]).await.unwrap().trim(), "web & mail");
    replicas.start(id(VM)).await.unwrap();
    node.reload();
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    while let Err(refusal) = replicas.lock(id(VM), true).await {
        assert!(std::time::Instant::now() < deadline, "{refusal}");
    }
    // A running VM keeps running.
    assert_eq!(site.state(VM).await, "running");
    replicas.stop(id(VM)).await.unwrap();
    let refused = node.run(&["start", VM]).await.unwrap_err().said;
    assert!(refused.contains("this VM is failed over, and must stay on its host"), "{refused}");
    assert_eq!(replicas.start(id(VM)).await.unwrap_err().code, "vm_locked");
    replicas.lock(id(VM), false).await.unwrap();
    replicas.start(id(VM)).await.unwrap();
}

async fn failed_over_vm_is_adopted_and_retired(site: &Site) {
    let (node, replicas, failover) = (&site.node, &site.replicas, FailoverId(7));
    for _ in 0..2 {
        replicas.adopt(id(VM)).await.unwrap();
    }
    let live = node.run(&["dumpxml", VM]).await.unwrap();
    assert!(!live.contains("urn:landfall:role") && !node.xml(VM).await.contains("urn:landfall:role"));
    assert!(
        node.run(&["dominfo", VM])
            .await
            .unwrap()
            .lines()
            .any(|line| line.starts_with("Autostart:") && line.ends_with("enable"))
    );
    replicas.unregister(id(VM)).await.unwrap();
    assert_eq!(replicas.retire(id(VM), failover).await.unwrap_err().code, "vm_runs");
    replicas.stop(id(VM)).await.unwrap();
    for _ in 0..2 {
        replicas.retire(id(VM), failover).await.unwrap();
    }
    assert_eq!(node.run(&["domstate", VM]).await.unwrap_err().trouble, Trouble::NoDomain);
    assert!(site.replica.join(format!("run-{}/images/vda.qcow2", FailoverId(3))).exists());
    // The retired definition can be restored by hand, and the VM can be registered as a replica.
    let aside = node.folder.path().join(format!("service/retired/{VM}.{failover}.xml"));
    node.run(&["define", aside.to_str().unwrap()]).await.unwrap();
    node.run(&["undefine", VM]).await.unwrap();
    replicas.register(&site.registration(VM, "web & mail", None), &TERMS).await.unwrap();
    assert_eq!(replicas.start(id(VM)).await.unwrap_err().code, "vm_is_replica");
}

async fn rejected_definition_can_be_corrected(site: &Site) {
    let folder = site.node.folder.path().join("other");
    let xml = PRIMARY.replace(VM, OTHER).replace("model='itco'", "model='of-tomorrow'");
    let mut store = store(&site.node, &folder, OTHER, &xml);
    let run = run(&mut store, 4, false);
    let registration = Registration { folder, ..site.registration(OTHER, "other", Some(run)) };
    for _ in 0..2 {
        let refusal = site.replicas.register(&registration, &TERMS).await.unwrap_err();
        assert!(refusal.message.contains("of-tomorrow"), "{refusal}");
        let remedy = refusal.remedy.unwrap();
        let file = Path::new(remedy.split('\'').nth(2).unwrap());
        let text = fs::read_to_string(file).unwrap();
        fs::write(file, text.replace("<memory unit='MiB'>64<", "<memory unit='MiB'>65<")).unwrap();
    }
    let file = site.node.folder.path().join(format!("service/descriptions/{OTHER}.xml"));
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("of-tomorrow", "i6300esb")).unwrap();
    site.replicas.register(&registration, &TERMS).await.unwrap();
    assert!(site.node.xml(OTHER).await.contains("<memory unit='KiB'>66560</memory>") && !file.exists());
    site.replicas.unregister(id(OTHER)).await.unwrap();
}

async fn vms_of_the_same_name_are_defined_at_the_same_time(site: &Site) {
    let vms = ["6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c0f1", "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c0f2"];
    let [first, second] = vms.map(|vm| {
        let folder = site.node.folder.path().join(vm);
        let run = run(&mut store(&site.node, &folder, vm, &PRIMARY.replace(VM, vm)), id(vm).0.as_u128(), true);
        Registration { folder, ..site.registration(vm, "db - Test", Some(run)) }
    });
    let results = tokio::join!(site.replicas.register(&first, &TERMS), site.replicas.register(&second, &TERMS));
    assert_eq!(results, (Ok(()), Ok(())));

    // A rejected file is not reused once another domain has its name.
    let domain = site.replicas.domains.require(id(vms[0])).await.unwrap();
    let loser = if domain.name == "db - Test" { &second } else { &first };
    let vm = loser.vm.id;
    let rejected = site.node.xml(&vm.to_string()).await.replace(&format!("db - Test ({vm})"), "db - Test");
    site.replicas.unregister(vm).await.unwrap();
    fs::write(site.node.folder.path().join(format!("service/descriptions/{vm}.xml")), rejected).unwrap();
    site.replicas.register(loser, &TERMS).await.unwrap();
    for vm in vms {
        site.replicas.unregister(id(vm)).await.unwrap();
    }
}

/// The allow-list passes any text at these places, because libvirt escapes it.
async fn libvirt_escapes_free_text_in_qemu_options(site: &Site) {
    let entry = |table: &str, name: &str| format!("<{table}><entry name='{name}'>a,path=/x</entry></{table}>");
    let tables =
        [("bios", "vendor"), ("system", "family"), ("baseBoard", "asset"), ("chassis", "sku"), ("oemStrings", "a")];
    let tables: String = tables.into_iter().map(|(table, name)| entry(table, name)).collect();
    let xml = format!(
        "<domain type='qemu'><name>a,path=x</name><memory>65536</memory><sysinfo type='smbios'>{tables}</sysinfo><os>\
         <type>hvm</type><smbios mode='sysinfo'/></os><devices><graphics type='vnc' passwd='a,path=/'/></devices></domain>"
    );
    let file = site.node.folder.path().join("texts.xml");
    fs::write(&file, xml).unwrap();
    let command = site.node.run(&["domxml-to-native", "qemu-argv", file.to_str().unwrap()]).await.unwrap();
    assert!(command.matches("a,,path=/x").count() == 5 && !command.contains("a,path=/"), "{command}");
}
