//! The service over a real libvirt: a daemon of the test's own, in namespaces that end with the test. Its VM has no
//! guest; the test writes through the VM's devices, as a guest would.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant as Moment};

use landfall_proto::id::{Root, VmId};

use super::daemon::guard::{Cleanup, Guard, clean_up_leftovers};
use super::daemon::pid_files;
use super::daemon::virsh::{URI, Virsh};
use super::replicas::machine_disk;
use super::*;
use crate::attach;
use crate::config::NodeConfig;
use crate::directory::tests::TestClock;
use crate::instant::{Asked, Instant, Mark};
use crate::service::{FreezeMethod, VmService, VmState};
use crate::vm_path::service_socket;

/// Set when the test runs inside its namespaces. Its value is the test's folder.
const INSIDE: &str = "LANDFALL_TEST_LIBVIRT";
/// How long a condition may take on a busy machine before the test fails.
const DEADLINE: Duration = Duration::from_secs(90);
const HOLD: Duration = Duration::from_secs(120);
const VM: &str = "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c001";

/// Gives libvirt private folders, hides KVM, which may not work on nested hosts, and runs the test. QEMU has its own
/// user, as in production, because root can enter every folder. The shell stays alive to reap the QEMU processes.
const NAMESPACES: &str = r#"set -e
mount --make-rprivate /
ip link set lo up
for pair in etc:/etc/libvirt lib:/var/lib/libvirt run:/run/libvirt cache:/var/cache/libvirt log:/var/log/libvirt; do
  mkdir -p "$1/${pair%%:*}" "${pair#*:}"
  mount --bind "$1/${pair%%:*}" "${pair#*:}"
done
if [ -e /dev/kvm ]; then : >"$1/no-kvm"; mount --bind "$1/no-kvm" /dev/kvm; mount -o remount,bind,ro /dev/kvm; fi
printf '%s\n' 'host_uuid="00000000-0000-4000-8000-000000000077"' 'auth_unix_rw="none"' >/etc/libvirt/libvirtd.conf
printf '%s\n' 'security_driver="none"' 'namespaces=[]' 'cgroup_controllers=[]' 'stdio_handler="file"' >/etc/libvirt/qemu.conf
"$2" --exact libvirt::tests::running_vm_is_read_through_point_in_time_views --nocapture
exit 0
"#;

fn run(program: &str, arguments: &[&str]) -> Output {
    Command::new(program).args(arguments).env("LC_ALL", "C").stdin(Stdio::null()).output().unwrap()
}

fn run_successfully(program: &str, arguments: &[&str]) -> String {
    let output = run(program, arguments);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {arguments:?}: {errors}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn virsh(arguments: &[&str]) -> String {
    run_successfully("virsh", &[&["-q", "-c", URI], arguments].concat())
}

/// Writes as the guest would.
fn write(disk: u8, pattern: u8, at: &str, length: &str) {
    let device = format!("/machine/peripheral/virtio-disk{disk}/virtio-backend");
    let command = format!("qemu-io -d {device} \"write -P {pattern} {at} {length}\"");
    let said = virsh(&["qemu-monitor-command", VM, "--hmp", &command]);
    assert!(!said.to_lowercase().contains("error"), "{said}");
}

/// Returns the QEMU image options that open the view of a disk.
fn options(instant: &Instant, disk: usize, more: &str) -> String {
    let view = &instant.views[disk];
    let socket = view.socket.to_str().unwrap().replace(',', ",,");
    format!("driver=nbd,server.type=unix,server.path={socket},export={}{more}", view.export)
}

fn assert_reads(instant: &Instant, disk: usize, pattern: u8, at: &str) {
    let read = format!("read -P {pattern} {at} 4k");
    let said = run_successfully("qemu-io", &["-r", "-c", &read, "--image-opts", &options(instant, disk, "")]);
    assert!(said.contains("read 4096") && !said.contains("failed"), "{said}");
}

/// What has changed, as (start, length) in KiB.
fn changed(instant: &Instant, disk: usize) -> Vec<(u64, u64)> {
    let context = instant.views[disk].changed.as_ref().expect("its changes are known");
    let options = options(instant, disk, &format!(",x-dirty-bitmap={context}"));
    let map = run_successfully("qemu-img", &["map", "--output=json", "--image-opts", &options]);
    let extents: Vec<serde_json::Value> = serde_json::from_str(&map).unwrap();
    // With `x-dirty-bitmap`, qemu-img reports dirty extents as having no data.
    let dirty = extents.iter().filter(|extent| extent["data"] == false);
    dirty.map(|extent| (extent["start"].as_u64().unwrap() >> 10, extent["length"].as_u64().unwrap() >> 10)).collect()
}

fn checkpoints() -> String {
    virsh(&["checkpoint-list", VM, "--name"]).trim().to_owned()
}

/// Counts Landfall's bitmaps in the image of a stopped VM.
fn bitmaps(image: &Path) -> usize {
    run_successfully("qemu-img", &["info", "-U", image.to_str().unwrap()]).matches("name: landfall-").count()
}

async fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let deadline = Moment::now() + DEADLINE;
    while !is_so() {
        assert!(Moment::now() < deadline, "{what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn mark(number: u8) -> Mark {
    Mark(Root([number; 32]))
}

fn id() -> VmId {
    VM.parse().unwrap()
}

/// This test binary as a guard.
fn guard_program() -> GuardProgram {
    let arguments = ["--exact", "libvirt::tests::guard_process", "--nocapture"];
    GuardProgram { program: std::env::current_exe().unwrap(), arguments: arguments.map(Into::into).into() }
}

/// The entry point of [`guard_program`]. Does nothing in a normal test run.
#[test]
fn guard_process() {
    if let Some(uri) = std::env::args_os().next_back().filter(|last| last == URI) {
        let _ = guard(&[uri]);
        std::process::exit(0);
    }
}

#[test]
fn running_vm_is_read_through_point_in_time_views() {
    if let Some(folder) = std::env::var_os(INSIDE) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        runtime.block_on(scenario(Path::new(&folder)));
        return;
    }
    let has =
        |program: &str| Command::new(program).arg("--version").output().is_ok_and(|output| output.status.success());
    let programs = ["libvirtd", "virsh", "qemu-system-x86_64", "qemu-nbd", "unshare"];
    let missing: Vec<&str> = programs.into_iter().filter(|program| !has(program)).collect();
    if !rustix::process::geteuid().is_root() || !missing.is_empty() {
        assert!(std::env::var_os("LANDFALL_NEED_LIBVIRT").is_none(), "no libvirt here: {missing:?}");
        eprintln!("SKIPPED: the `libvirt` VM service needs root and these programs: {missing:?}");
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    std::fs::set_permissions(folder.path(), std::fs::Permissions::from_mode(0o711)).unwrap();
    let exe = std::env::current_exe().unwrap();
    let spaces = ["--mount", "--uts", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"];
    let mut command = Command::new("unshare");
    command.args(spaces).args(["sh", "-c", NAMESPACES, "sh"]).arg(folder.path()).arg(exe).env(INSIDE, folder.path());
    assert!(command.status().unwrap().success());
}

async fn scenario(folder: &Path) {
    let log = std::fs::File::create(folder.join("libvirtd.log")).unwrap();
    let mut daemon = Command::new("libvirtd").stdin(Stdio::null()).stderr(log).spawn().unwrap();
    until("libvirtd answers", || run("virsh", &["-q", "-c", URI, "list"]).status.success()).await;
    let disks = define(folder);
    let service = Libvirt::open(Options {
        node: "s1".parse().unwrap(),
        path: folder.join("vms"),
        storage: Vec::new(),
        uri: URI.to_owned(),
        networks: Default::default(),
        domains: "/var/lib/libvirt/qemu".into(),
        clock: TestClock::shared(),
        guard: guard_program(),
        write_map: None,
    });
    let service = service.await.unwrap();
    check_change_tracking(&service).await;
    check_refusals(&service, folder).await;
    check_stopped_vm(&service, &disks).await;
    check_killed_qemu(&service, &disks[0]).await;
    check_cleanup(&service, folder).await;
    assert_eq!(service.probe().await, Ok(()));
    assert_eq!(std::fs::read_dir(folder.join("vms/.landfall/scratch")).unwrap().count(), 0);
    check_service_process(folder).await;
    daemon.kill().unwrap();
    daemon.wait().unwrap();
    check_without_daemon(&service).await;
}

/// Checks that the PID files show a running VM while libvirt is down, and that a stale one does not.
async fn check_without_daemon(service: &Libvirt) {
    assert_eq!(service.is_running(id()).await, Ok(true));
    assert_eq!(service.is_running(VM.replace("c001", "c002").parse().unwrap()).await, Ok(false));
    let file = kill_qemu();
    until("QEMU has exited", || !pid_files::is_running(pid_files::FOLDER.as_ref(), id()).unwrap()).await;
    std::fs::write(file, std::process::id().to_string()).unwrap();
    assert_eq!(service.is_running(id()).await, Ok(false), "another process has the PID");
    assert!(!pid_files::is_running("/run/libvirt/never-started".as_ref(), id()).unwrap());
}

/// Checks the service with `kind = "libvirt"` through its socket, as the agent uses it.
async fn check_service_process(folder: &Path) {
    let path = folder.join("served");
    let text = format!(
        "node = \"s1\"\ndata_dir = \"/data\"\nlisten = \"127.0.0.1:7443\"\nsocket = \"/agent.sock\"\n[vm_service]\n\
         kind = \"libvirt\"\npath = \"{}\"\n",
        path.display()
    );
    let config = NodeConfig::parse(Path::new("node.toml"), &text).unwrap();
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let process =
        tokio::spawn(async move { attach::run(&config, TestClock::shared(), async { drop(stopped.await) }).await });
    let remote = attach::Remote::new(service_socket(&path));
    let deadline = Moment::now() + DEADLINE;
    while !remote.list().await.is_ok_and(|vms| vms.iter().any(|report| report.vm.id == id())) {
        assert!(Moment::now() < deadline && !process.is_finished(), "the VM is not listed");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(remote.abilities().await.unwrap().reads_by_instants);
    stop.send(()).unwrap();
    assert_eq!(process.await.unwrap(), Ok(()));
}

/// A VM with a qcow2 and a raw disk, without anything to boot.
fn define(folder: &Path) -> [PathBuf; 2] {
    let disks = ["a'b, c.qcow2", "b.raw"].map(|name| folder.join(name));
    let [qcow2, raw] = [&disks[0], &disks[1]].map(|path| path.to_str().unwrap());
    run_successfully("qemu-img", &["create", "-q", "-f", "qcow2", qcow2, "64M"]);
    run_successfully("qemu-img", &["create", "-q", "-f", "raw", raw, "16M"]);
    let disk = |target: &str, format: &str, path: &str| {
        format!(
            "<disk type='file' device='disk'><driver name='qemu' type='{format}'/><source file='{}'/><target \
             dev='{target}' bus='virtio'/></disk>",
            crate::xml::escaped(path)
        )
    };
    let domain = format!(
        "<domain type='qemu'><name>s &amp; 'VM'</name><uuid>{VM}</uuid><memory unit='MiB'>64</memory><vcpu>1</vcpu><os>\
         <type arch='x86_64' machine='q35'>hvm</type></os><devices>{}{}<memballoon model='none'/></devices></domain>",
        disk("vda", "qcow2", qcow2),
        disk("vdb", "raw", raw)
    );
    let file = folder.join("vm.xml");
    std::fs::write(&file, domain).unwrap();
    virsh(&["define", file.to_str().unwrap()]);
    virsh(&["start", VM, "--paused"]);
    disks
}

async fn instant(service: &Libvirt, since: Option<Mark>) -> Instant {
    service.instant(id(), HOLD, &Asked::since(since)).await.unwrap()
}

/// Checks a view of both disks, the changes since then, and that only the requested marks are kept.
async fn check_change_tracking(service: &Libvirt) {
    let listed = service.list().await.unwrap();
    assert_eq!((listed.len(), listed[0].state, listed[0].vm.name.as_str()), (1, VmState::Running, "s & 'VM'"));
    assert_eq!(listed[0].images.iter().map(|image| image.bytes >> 20).collect::<Vec<_>>(), [8, 64, 16]);
    let machine = machine_disk::read(&listed[0].images[0].path).unwrap();
    assert!(machine.xml.contains(VM) && !machine.autostart);
    assert_eq!(listed[0].fault, None);

    write(0, 1, "1M", "64k");
    write(1, 1, "1M", "64k");
    let first = instant(service, None).await;
    assert_eq!(first.frozen.method, FreezeMethod::Cloned);
    assert!(first.views.iter().all(|view| view.changed.is_none()));
    write(0, 2, "1M", "64k");
    write(1, 2, "1M", "64k");
    assert_reads(&first, 0, 1, "1M");
    assert_reads(&first, 1, 1, "1M");
    assert!(service.thaw_as(first.id(), mark(1), None).await.unwrap().held);
    let gone = run("qemu-io", &["-r", "-c", "read 0 4k", "--image-opts", &options(&first, 0, "")]);
    assert!(!gone.status.success(), "nothing is read once the instant has ended");

    write(0, 3, "8M", "4k");
    let second = instant(service, Some(mark(1))).await;
    assert_eq!(changed(&second, 0), [(1024, 64), (8192, 64)]);
    assert_eq!(changed(&second, 1), [(1024, 64)], "QEMU records those of a raw image in its memory");
    assert!(service.thaw_as(second.id(), mark(2), Some(mark(1))).await.unwrap().held);
    let slice = instant(service, None).await;
    assert!(service.thaw(slice.id()).await.unwrap().held);
    assert_eq!(checkpoints(), "");
    write(0, 4, "16M", "4k");
    let third = instant(service, Some(mark(2))).await;
    assert_eq!(changed(&third, 0), [(16384, 64)]);
    assert!(service.thaw_as(third.id(), mark(3), Some(mark(2))).await.unwrap().held);
    assert_eq!(checkpoints(), "");
}

/// Checks a foreign backup job, concurrent readers and an older agent.
async fn check_refusals(service: &Libvirt, folder: &Path) {
    assert_eq!(service.freeze(id(), HOLD).await.unwrap_err().code, "vm_runs");
    // Two concurrent readers, such as a sender and its predecessor, take turns.
    let read = async || service.thaw(instant(service, None).await.id()).await.unwrap().held;
    assert_eq!(tokio::join!(read(), read()), (true, true));
    let open = instant(service, None).await;
    service.thaw_all().await;
    assert!(!service.thaw(open.id()).await.unwrap().held);
    begin_by_hand(folder, "other");
    let busy = service.instant(id(), HOLD, &Asked::default()).await;
    assert!(busy.is_err_and(|refusal| refusal.code == "vm_busy" && refusal.message.contains("backup")));
    run("virsh", &["-q", "-c", URI, "domjobabort", VM]);
    until("the other job is gone", || virsh(&["domjobinfo", VM]).contains("None")).await;
}

/// Checks views of a stopped VM.
async fn check_stopped_vm(service: &Libvirt, disks: &[PathBuf]) {
    write(0, 5, "32M", "4k");
    let last = instant(service, Some(mark(3))).await;
    assert_eq!(changed(&last, 0), [(32768, 64)]);
    assert!(service.thaw_as(last.id(), mark(4), Some(mark(3))).await.unwrap().held);

    write(0, 6, "40M", "4k");
    let off = {
        virsh(&["destroy", VM]);
        instant(service, Some(mark(4))).await
    };
    assert_eq!((off.frozen.method, changed(&off, 0)), (FreezeMethod::Off, vec![(40960, 64)]));
    assert_eq!(bitmaps(&disks[0]), 2, "those of the two marks");
    assert_reads(&off, 0, 6, "40M");
    assert_eq!(off.frozen.images[1].path, disks[0]);
    let machine = machine_disk::read(&off.frozen.images[0].path).unwrap();
    assert!(!machine.xml.contains("landfall:marks"), "a description that changes with each instant is sent each time");
    assert!(service.thaw_as(off.id(), mark(5), Some(mark(4))).await.unwrap().held);
    let files = service.freeze(id(), HOLD).await.unwrap();
    assert_eq!((files.method, files.images.len()), (FreezeMethod::Off, 3), "an older agent reads the files");
    assert!(service.thaw(files.freeze).await.unwrap().held);
    let started = instant(service, Some(mark(5))).await;
    service.start(id()).await.unwrap();
    assert!(!service.thaw_as(started.id(), mark(6), None).await.unwrap().held, "the VM was started meanwhile");
    let after = instant(service, Some(mark(5))).await;
    assert!(changed(&after, 0).contains(&(40960, 64)), "the mark of a VM that was off covers more");
    assert!(service.thaw_as(after.id(), mark(7), None).await.unwrap().held);
}

/// Kills the VM's QEMU, and returns its PID file.
fn kill_qemu() -> PathBuf {
    let mut files = std::fs::read_dir(pid_files::FOLDER).unwrap().flatten().map(|entry| entry.path());
    let file = files.find(|path| path.extension().is_some_and(|end| end == "pid") && !path.ends_with("driver.pid"));
    run_successfully("kill", &["-9", std::fs::read_to_string(file.as_ref().unwrap()).unwrap().trim()]);
    file.unwrap()
}

/// Checks that the bitmaps of a killed QEMU are discarded.
async fn check_killed_qemu(service: &Libvirt, image: &Path) {
    kill_qemu();
    until("the VM is off", || virsh(&["domstate", VM]).contains("shut off")).await;
    service.start(id()).await.unwrap();
    let unknown = instant(service, Some(mark(7))).await;
    assert!(unknown.views.iter().all(|view| view.changed.is_none()));
    assert!(service.thaw_as(unknown.id(), mark(8), Some(mark(7))).await.unwrap().held);
    let again = instant(service, Some(mark(8))).await;
    changed(&again, 0);
    assert!(service.thaw(again.id()).await.unwrap().held);
    virsh(&["destroy", VM]);
    assert_eq!((bitmaps(image), checkpoints()), (1, String::new()), "the broken ones are gone");
    service.start(id()).await.unwrap();
}

/// Starts a backup job outside the service.
fn begin_by_hand(folder: &Path, socket: &str) {
    let (place, file) = (folder.join("sockets"), folder.join("job.xml"));
    _ = std::fs::create_dir(&place);
    std::fs::set_permissions(&place, std::fs::Permissions::from_mode(0o777)).unwrap();
    let socket = place.join(socket);
    let job =
        format!("<domainbackup mode='pull'><server transport='unix' socket='{}'/></domainbackup>", socket.display());
    std::fs::write(&file, job).unwrap();
    virsh(&["backup-begin", VM, file.to_str().unwrap()]);
}

/// Checks the cleanup of abandoned views, and stopping the VM.
async fn check_cleanup(service: &Libvirt, folder: &Path) {
    let short = service.instant(id(), Duration::from_millis(200), &Asked::default()).await.unwrap();
    until("the job ends automatically", || virsh(&["domjobinfo", VM]).contains("None")).await;
    assert!(!service.thaw(short.id()).await.unwrap().held);

    let guard = Guard::new(guard_program(), URI);
    guard.arm(&Cleanup::Job(id(), "lf-test".to_owned())).unwrap();
    virsh(&["checkpoint-create-as", VM, "landfall-s1-0", "--diskspec", "vdb,checkpoint=no"]);
    begin_by_hand(folder, "lf-test");
    assert!(virsh(&["domjobinfo", VM]).contains("Backup"));
    drop(guard);
    until("the guard ends the job", || virsh(&["domjobinfo", VM]).contains("None")).await;
    until("the guard withdraws the checkpoint", || checkpoints().is_empty()).await;

    begin_by_hand(folder, "lf-old");
    assert_eq!(clean_up_leftovers(&Virsh::new(URI)).await, Ok(Vec::new()), "what an earlier service left open");
    until("the job is ended", || virsh(&["domjobinfo", VM]).contains("None")).await;

    // There is no guest to shut down, so destroy the VM.
    let (stopped, _) = tokio::join!(service.stop(id()), async { virsh(&["destroy", VM]) });
    assert_eq!(stopped, Ok(()));
    assert_eq!(service.list().await.unwrap()[0].state, VmState::Stopped);
    service.start(id()).await.unwrap();
}
