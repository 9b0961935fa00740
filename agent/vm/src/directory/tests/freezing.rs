//! Tests that a freeze holds, that it ends, and when it is refused.

use std::io::{self, Write};
use std::process::{Command, Stdio};

use landfall_proto::message::control::Consistency;

use super::*;
use crate::service::FreezeMethod;

const LONG: Duration = Duration::from_secs(600);

async fn service_with_guest(path: &Path, options: Options) -> (Directory, PathBuf) {
    let folder = path.join("one");
    write_vm(&folder, 1, &guest_command());
    let service = Directory::open(options).await.unwrap();
    running(&service, 1).await;
    progress(&folder).await;
    (service, folder)
}

/// Returns a freeze that expires after `hold`. On a slow machine, `hold` doubles until freezing takes at most half of
/// it.
async fn short_freeze(service: &Directory, mut hold: Duration) -> Frozen {
    loop {
        let asked = Instant::now();
        match service.freeze(vm_id(1), hold).await {
            Ok(frozen) if asked.elapsed() <= hold / 2 => return frozen,
            // The timeout starts with the request, so too little of it is left.
            Ok(late) => {
                assert!(hold < DEADLINE, "no freeze begins within {hold:?}");
                service.thaw(late.freeze).await.unwrap();
                hold *= 2;
            }
            Err(refusal) => {
                assert!(
                    ["freeze_expired", "not_frozen"].contains(&refusal.code.as_str()) && hold < DEADLINE,
                    "{refusal}"
                );
                hold *= 2;
            }
        }
    }
}

fn paths(frozen: &Frozen) -> Vec<PathBuf> {
    frozen.images.iter().map(|image| image.path.clone()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_vm_writes_no_byte_until_it_is_thawed() {
    let path = tempfile::tempdir().unwrap();
    let (service, folder) = service_with_guest(path.path(), options("p1", path.path())).await;
    for _ in 0..5 {
        let frozen = service.freeze(vm_id(1), LONG).await.unwrap();
        assert_eq!((frozen.method, frozen.consistency), (FreezeMethod::Stopped, Consistency::Crash));
        let before = content(&folder);
        let first = instant_of(&paths(&frozen)).unwrap();
        for _ in 0..20 {
            assert!(content(&folder) == before, "a byte changed while frozen");
        }
        assert_eq!(instant_of(&paths(&frozen)).unwrap(), first);
        assert_eq!(service.freeze(vm_id(1), LONG).await.unwrap_err().code, "vm_frozen");
        let thawed = service.thaw(frozen.freeze).await.unwrap();
        assert!(thawed.held && thawed.stood_still_micros > 0, "{thawed:?}");
        assert!(!service.thaw(frozen.freeze).await.unwrap().held, "a second thaw proves nothing");
        progress(&folder).await;
    }
    service.stop(vm_id(1)).await.unwrap();
}

/// A clock that ends a freeze whenever it is read, as the freeze's timer can at any moment.
struct FreezeEndingClock(Arc<freeze::Freeze>);

impl std::fmt::Debug for FreezeEndingClock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Ending")
    }
}

impl Clock for FreezeEndingClock {
    fn now(&self) -> Time {
        self.0.end(&*TestClock::shared());
        Time::default()
    }

    fn wall(&self) -> UnixMillis {
        UnixMillis(0)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn freeze_expiring_while_vm_is_being_paused_resumes_the_vm() {
    let path = tempfile::tempdir().unwrap();
    let (service, folder) = service_with_guest(path.path(), options("p1", path.path())).await;
    let vm = service.find_vm(vm_id(1)).unwrap();
    let session = vm.core.lock().processes.as_ref().unwrap().session;
    let freeze =
        service.inner.freezes.open(FreezeId(1), &vm, Time(LONG), PauseMarker::for_vm(path.path(), vm.id)).unwrap();
    freeze.pause_vm(session, &FreezeEndingClock(freeze.clone())).unwrap();
    progress(&folder).await;
    service.stop(vm_id(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn exited_vm_process_is_not_mistaken_for_another_program_writing_to_the_disk_image() {
    let path = tempfile::tempdir().unwrap();
    let (service, _) = service_with_guest(path.path(), options("p1", path.path())).await;
    let vm = service.find_vm(vm_id(1)).unwrap();
    let writers =
        foreign_writers::find_writers(&vm.core.lock().fingerprints.iter().flatten().map(|print| print.file).collect());
    assert!(!writers.is_empty());
    service.stop(vm_id(1)).await.unwrap();
    service.inner.scan().await.unwrap();
    let _no_scan = service.inner.scans.pause().await;
    let run = vm.report().run;
    vm.check(&service.inner, &vm::HostSnapshot { writers, ..Default::default() });
    assert_eq!(vm.report().run, run);
}

#[tokio::test(flavor = "multi_thread")]
async fn last_writes_of_a_stopped_guest_are_not_mistaken_for_those_of_another_program() {
    let path = tempfile::tempdir().unwrap();
    let (service, _) = service_with_guest(path.path(), options("p1", path.path())).await;
    let (vm, _no_scan) = (service.find_vm(vm_id(1)).unwrap(), service.inner.scans.pause().await);
    let image = File::open(&vm.report().images[0].path).unwrap();
    image.set_modified(std::time::UNIX_EPOCH).unwrap();
    service.stop(vm_id(1)).await.unwrap();
    let run = vm.report().run;
    vm.check(&service.inner, &vm::HostSnapshot::default());
    assert_eq!(vm.report().run, run);
}

#[tokio::test(flavor = "multi_thread")]
async fn vm_freeze_that_times_out_resumes_the_guest_and_is_reported_as_broken() {
    let path = tempfile::tempdir().unwrap();
    let (service, folder) = service_with_guest(path.path(), options("p1", path.path())).await;
    let frozen = short_freeze(&service, Duration::from_millis(300)).await;
    progress(&folder).await;
    let thawed = service.thaw(frozen.freeze).await.unwrap();
    assert!(!thawed.held && thawed.stood_still_micros >= 100_000, "{thawed:?}");
    // The expired freeze does not block the next one.
    let frozen = service.freeze(vm_id(1), LONG).await.unwrap();
    assert!(service.thaw(frozen.freeze).await.unwrap().held);
    service.stop(vm_id(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn vm_freeze_is_reported_as_broken_if_vm_was_resumed_or_stopped_or_its_disk_was_written() {
    let path = tempfile::tempdir().unwrap();
    let (service, folder) = service_with_guest(path.path(), options("p1", path.path())).await;
    let frozen = service.freeze(vm_id(1), LONG).await.unwrap();
    for pid in alive_in(&folder) {
        rustix::process::kill_process(rustix::process::Pid::from_raw(pid).unwrap(), rustix::process::Signal::CONT)
            .unwrap();
    }
    progress(&folder).await;
    assert!(!service.thaw(frozen.freeze).await.unwrap().held);
    let frozen = service.freeze(vm_id(1), LONG).await.unwrap();
    let mut file = File::options().append(true).open(folder.join("a.raw")).unwrap();
    file.write_all(&[1; 512]).unwrap();
    assert!(!service.thaw(frozen.freeze).await.unwrap().held, "somebody else wrote");
    let frozen = service.freeze(vm_id(1), LONG).await.unwrap();
    service.stop(vm_id(1)).await.unwrap();
    assert!(!service.thaw(frozen.freeze).await.unwrap().held, "it was stopped");
}

/// Signals the VM's processes as an operator would, and waits until their paused state equals `still`.
async fn signal_all(folder: &Path, signal: rustix::process::Signal, still: bool) {
    for pid in alive_in(folder) {
        rustix::process::kill_process(rustix::process::Pid::from_raw(pid).unwrap(), signal).unwrap();
    }
    let all = |pids: Vec<i32>| pids.into_iter().all(|pid| processes::Process::is_paused(pid) == still);
    until("the signal has come", async || all(alive_in(folder)).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn externally_paused_vm_stays_paused_after_thaw() {
    let path = tempfile::tempdir().unwrap();
    let (service, folder) = service_with_guest(path.path(), options("p1", path.path())).await;
    signal_all(&folder, rustix::process::Signal::STOP, true).await;
    let before = content(&folder);
    for _ in 0..2 {
        let frozen = service.freeze(vm_id(1), LONG).await.unwrap();
        assert_eq!((frozen.method, frozen.consistency), (FreezeMethod::Stopped, Consistency::Crash));
        let thawed = service.thaw(frozen.freeze).await.unwrap();
        assert_eq!(thawed, Thawed { held: true, stood_still_micros: 0 });
        assert!(alive_in(&folder).into_iter().all(processes::Process::is_paused), "the thaw let it go on");
    }
    // An expiring freeze does not resume the VM either.
    let frozen = short_freeze(&service, Duration::from_millis(50)).await;
    until("the freeze is over", async || service.freeze(vm_id(1), LONG).await.ok()).await;
    assert!(!service.thaw(frozen.freeze).await.unwrap().held);
    // Nor does a restart of the service, unless the marker file shows that a freeze paused the VM.
    drop(service);
    let reopen =
        async || until("the path is free", async || Directory::open(options("p1", path.path())).await.ok()).await;
    let service = reopen().await;
    running(&service, 1).await;
    assert!(alive_in(&folder).into_iter().all(processes::Process::is_paused), "the next life let it go on");
    assert!(content(&folder) == before, "a byte changed meanwhile");
    drop(service);
    File::create(path.path().join(format!(".landfall/frozen-{}", vm_id(1)))).unwrap();
    let service = reopen().await;
    progress(&folder).await;
    service.stop(vm_id(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn dropping_the_service_resumes_frozen_vms() {
    let path = tempfile::tempdir().unwrap();
    let (service, folder) = service_with_guest(path.path(), options("p1", path.path())).await;
    service.freeze(vm_id(1), LONG).await.unwrap();
    let mark = path.path().join(format!(".landfall/frozen-{}", vm_id(1)));
    assert!(mark.exists(), "a service that is killed now would leave it standing");
    drop(service);
    progress(&folder).await;
    assert!(!mark.exists());
    let again = until("the path is free", async || Directory::open(options("p1", path.path())).await.ok()).await;
    running(&again, 1).await;
    again.stop(vm_id(1)).await.unwrap();
    assert_eq!(alive_in(&folder), Vec::<i32>::new());
}

/// Replaces FICLONE, which the test machine's file system may lack. The VM is paused, so a plain copy is equivalent.
struct CopyingReflink;

impl Reflink for CopyingReflink {
    fn reflink(&self, source: &File, target: &File) -> io::Result<()> {
        let (mut source, mut target) = (source, target);
        io::copy(&mut source, &mut target).map(drop)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn vm_resumes_immediately_after_freeze_if_its_disks_can_be_reflinked() {
    let path = tempfile::tempdir().unwrap();
    let with_copies = Options { reflink: Arc::new(CopyingReflink), ..options("p1", path.path()) };
    let (service, folder) = service_with_guest(path.path(), with_copies).await;
    for hold in [LONG, LONG, Duration::from_millis(300)] {
        let frozen = short_freeze(&service, hold).await;
        assert_eq!(frozen.method, FreezeMethod::Cloned);
        progress(&folder).await;
        let copies = paths(&frozen);
        if hold == LONG {
            let number = instant_of(&copies).unwrap();
            progress(&folder).await;
            assert_eq!(instant_of(&copies).unwrap(), number);
            assert!(service.thaw(frozen.freeze).await.unwrap().held);
        } else {
            until("the copies are removed", async || copies.iter().all(|copy| !copy.exists()).then_some(())).await;
            assert!(!service.thaw(frozen.freeze).await.unwrap().held);
        }
        assert!(copies.iter().all(|copy| !copy.exists()), "copies stay behind");
    }
    service.stop(vm_id(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_vm_cannot_start_while_frozen_and_outside_disk_writes_are_detected() {
    let path = tempfile::tempdir().unwrap();
    let (service, folder) = service_with_guest(path.path(), options("p1", path.path())).await;
    let ran = running(&service, 1).await.run;
    service.stop(vm_id(1)).await.unwrap();
    let off = report(&service, 1, "the VM is off", |report| report.state == VmState::Stopped).await;
    assert_ne!(off.run, ran);
    let off = report(&service, 1, "its last writes were seen", |report| report.images.len() == 2).await;
    let frozen = service.freeze(vm_id(1), LONG).await.unwrap();
    assert_eq!((frozen.method, frozen.consistency), (FreezeMethod::Off, Consistency::Off));
    assert_eq!(service.start(vm_id(1)).await.unwrap_err().code, "vm_frozen");
    instant_of(&paths(&frozen)).unwrap();
    assert!(service.thaw(frozen.freeze).await.unwrap().held);
    let still = report(&service, 1, "it is listed", |_| true).await;
    let frozen = service.freeze(vm_id(1), LONG).await.unwrap();
    assert_eq!(frozen.run, still.run);
    let mut file = File::options().append(true).open(folder.join("b.raw")).unwrap();
    file.write_all(&[0; 512]).unwrap();
    assert!(!service.thaw(frozen.freeze).await.unwrap().held, "somebody wrote meanwhile");
    report(&service, 1, "the run changes", |report| report.run != off.run && report.run != still.run).await;
    service.start(vm_id(1)).await.unwrap();
    assert_ne!(running(&service, 1).await.run, still.run);
    service.stop(vm_id(1)).await.unwrap();
}

/// A process that keeps `script`'s descriptors until it is dropped.
struct ForeignProcess(std::process::Child);

impl ForeignProcess {
    fn new(script: &str) -> Self {
        let script = format!("{script}; echo; read line");
        let mut command = Command::new("sh");
        let mut child = command.args(["-c", &script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut ready = [0];
        io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut ready).unwrap();
        Self(child)
    }
}

impl Drop for ForeignProcess {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        self.0.wait().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn vm_cannot_be_frozen_while_another_process_has_its_image_open_for_writing() {
    let path = tempfile::tempdir().unwrap();
    let folder = path.path().join("one");
    write_vm(&folder, 1, &[]);
    let service = Directory::open(options("p1", path.path())).await.unwrap();
    let idle = report(&service, 1, "it is listed", |report| report.images.len() == 2).await;
    assert!(idle.stopped_only && idle.state == VmState::Stopped);
    let writer = ForeignProcess::new(&format!("exec 3>>'{}'", folder.join("b.raw").display()));
    let refusal = service.freeze(vm_id(1), LONG).await.unwrap_err();
    assert_eq!(refusal.code, "stopped_only");
    assert!(refusal.message.contains("b.raw") && refusal.message.contains("(sh)"), "{refusal}");
    let busy = report(&service, 1, "the writer is seen", |report| report.state == VmState::Running).await;
    assert!(busy.stopped_only && busy.run != idle.run);
    drop(writer);
    report(&service, 1, "the writer is gone", |report| report.state == VmState::Stopped).await;
    let frozen = service.freeze(vm_id(1), LONG).await.unwrap();
    assert!(service.thaw(frozen.freeze).await.unwrap().held);
    assert_eq!(service.start(vm_id(1)).await.unwrap_err().code, "no_command");
}

#[tokio::test(flavor = "multi_thread")]
async fn image_locked_by_another_process_is_reported_by_name() {
    let path = tempfile::tempdir().unwrap();
    let folder = path.path().join("one");
    write_vm(&folder, 1, &guest_command());
    let holder = ForeignProcess::new(&format!("exec 3<'{}'; flock -x 3", folder.join("a.raw").display()));
    let service = Directory::open(options("p1", path.path())).await.unwrap();
    let report_locked = report(&service, 1, "the lock is seen", |report| report.fault.is_some()).await;
    let fault = report_locked.fault.unwrap();
    assert_eq!(fault.code, "image_locked");
    assert!(fault.message.contains("a.raw") && fault.message.contains("process"), "{fault}");
    assert_eq!(service.freeze(vm_id(1), LONG).await.unwrap_err().code, "image_locked");
    assert_eq!(service.start(vm_id(1)).await.unwrap_err().code, "image_locked");
    drop(holder);
    // The VM starts automatically once the lock is released.
    running(&service, 1).await;
    service.stop(vm_id(1)).await.unwrap();
}

#[tokio::test]
async fn zero_or_excessive_freeze_duration_is_refused() {
    let path = tempfile::tempdir().unwrap();
    write_vm(&path.path().join("one"), 1, &[]);
    let service = Directory::open(options("p1", path.path())).await.unwrap();
    for hold in [Duration::ZERO, HOLD_MAX + Duration::from_millis(1)] {
        assert_eq!(service.freeze(vm_id(1), hold).await.unwrap_err().field.unwrap(), "hold_ms");
    }
    assert_eq!(service.freeze(vm_id(9), LONG).await.unwrap_err().code, "not_found");
}
