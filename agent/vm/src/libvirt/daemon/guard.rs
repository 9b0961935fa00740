//! The guard: a separate process that cleans up after the VM service if the service dies or hangs.
//!
//! An orphaned backup job would fill its scratch files until the guest stalls. So before the service starts such an
//! operation, it *arms* a cleanup by writing a line to the guard's pipe. When the service exits for any reason, the
//! pipe closes, and the guard runs every cleanup that is still armed. Jobs and freezes also have deadlines, in case the
//! service hangs. The lines never contain user-supplied text.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fmt;
use std::fs;
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, ExitCode, Stdio};
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use parking_lot::Mutex;
use roxmltree::Document;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::diagnosis::diagnose;
use super::leases::track_leases;
use super::virsh::{ASK, CHANGE, Failure, Trouble, Virsh};
use crate::codes;
use crate::libvirt::replicas::hook::is_helper;
use crate::libvirt::tracking::checkpoints::remove_checkpoints;
use crate::libvirt::tracking::memory::{cancel_witness_jobs, remove_unmarked_bitmaps};

/// The name prefix of this service's sockets.
pub(in crate::libvirt) const SOCKET_PREFIX: &str = "lf-";
/// The initial and the maximum delay before a failed cleanup is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(8);

/// How long a backup job may run without renewal. Starting a job can wait twice for libvirt's domain lock.
const JOB_LEASE: Duration = Duration::from_secs(90);
/// How often the service renews the lease of a backup job.
pub(in crate::libvirt) const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum time that a guest stays frozen once its agent has answered, or this service has hung.
pub(in crate::libvirt) const MAX_FREEZE_TIME: Duration = Duration::from_secs(45);

/// A resource that must be cleaned up if the VM service exits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::libvirt) enum Cleanup {
    /// A VM's backup job and its checkpoints, identified by the name of the job's NBD socket.
    Job(VmId, String),
    /// A `qemu-nbd` or `virsh event` process, identified by its PID and a word in its command line.
    Server(i32, String),
    /// A VM's in-memory dirty bitmaps with this name. They are kept if a tracking mark refers to them.
    Bitmap(VmId, String),
    /// The QEMU block jobs that track a VM's writes during its shutdown; see `tracking::last_writes`.
    Witnesses(VmId),
    /// The frozen file systems of a guest.
    Frozen(VmId),
    /// A helper domain that serves a disk.
    Helper(VmId),
    /// A VM that was started paused and must be resumed.
    Paused(VmId),
}

impl fmt::Display for Cleanup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Job(vm, socket) => write!(f, "job {vm} {socket}"),
            Self::Server(pid, socket) => write!(f, "server {pid} {socket}"),
            Self::Bitmap(vm, name) => write!(f, "bitmap {vm} {name}"),
            Self::Witnesses(vm) => write!(f, "witnesses {vm} jobs"),
            Self::Frozen(vm) => write!(f, "frozen {vm} guest"),
            Self::Helper(id) => write!(f, "helper {id} domain"),
            Self::Paused(vm) => write!(f, "paused {vm} domain"),
        }
    }
}

impl Cleanup {
    /// Returns the domain whose QEMU process holds the resource.
    fn vm(&self) -> Option<VmId> {
        match self {
            Self::Job(vm, _)
            | Self::Bitmap(vm, _)
            | Self::Witnesses(vm)
            | Self::Frozen(vm)
            | Self::Helper(vm)
            | Self::Paused(vm) => Some(*vm),
            Self::Server(..) => None,
        }
    }

    /// Returns the time after which the guard runs this cleanup even if the service is alive, unless it is armed again.
    /// Only resources that can stall a guest have such a limit.
    pub(super) fn lease(&self) -> Option<Duration> {
        match self {
            Self::Job(..) => Some(JOB_LEASE),
            Self::Frozen(_) => Some(MAX_FREEZE_TIME),
            _ => None,
        }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        match (words.next()?, words.next()?, words.next()?.to_owned()) {
            ("job", vm, socket) => Some(Self::Job(vm.parse().ok()?, socket)),
            ("bitmap", vm, name) => Some(Self::Bitmap(vm.parse().ok()?, name)),
            ("witnesses", vm, _) => Some(Self::Witnesses(vm.parse().ok()?)),
            ("frozen", vm, _) => Some(Self::Frozen(vm.parse().ok()?)),
            ("helper", id, _) => Some(Self::Helper(id.parse().ok()?)),
            ("paused", vm, _) => Some(Self::Paused(vm.parse().ok()?)),
            ("server", pid, socket) => Some(Self::Server(pid.parse().ok()?, socket)),
            _ => None,
        }
    }
}

/// The command that starts the cleanup process of the VM service. The program must call [`guard`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuardProgram {
    /// The path of the executable.
    pub program: PathBuf,
    /// The arguments. The libvirt URI is appended.
    pub arguments: Vec<OsString>,
}

impl Default for GuardProgram {
    /// Runs the current executable as `landfall vm-guard`, even if an upgrade has replaced its file.
    fn default() -> Self {
        Self { program: "/proc/self/exe".into(), arguments: vec!["vm-guard".into()] }
    }
}

/// The service's handle to the guard process.
#[derive(Debug)]
pub(in crate::libvirt) struct Guard {
    program: GuardProgram,
    uri: String,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The guard process and the pipe to its standard input.
    process: Option<(Child, ChildStdin)>,
    /// The cleanups that are currently armed.
    all: BTreeSet<Cleanup>,
}

impl Guard {
    /// Creates the handle. The process starts when the first cleanup is armed.
    pub(in crate::libvirt) fn new(program: GuardProgram, uri: &str) -> Self {
        Self { program, uri: uri.to_owned(), state: Mutex::default() }
    }

    /// Registers `cleanup` to run when this process exits. On failure, the caller must not start the operation.
    pub(in crate::libvirt) fn arm(&self, cleanup: &Cleanup) -> Result<(), Refusal> {
        let State { process, all } = &mut *self.state.lock();
        let line = format!("open {cleanup}\n");
        all.insert(cleanup.clone());
        if process.as_mut().is_some_and(|(_, pipe)| pipe.write_all(line.as_bytes()).is_ok()) {
            return Ok(());
        }
        if let Some((mut old_child, pipe)) = process.take() {
            drop(pipe);
            _ = old_child.wait();
        }
        match self.start(all) {
            Ok(started) => {
                *process = Some(started);
                Ok(())
            }
            Err(error) => {
                all.remove(cleanup);
                let message = format!(
                    "cannot read any VM's disks, because the VM service failed to start its cleanup process: {error}"
                );
                Err(Refusal::new(Class::Failed, codes::NO_GUARD, message)
                    .remedy("check this host's process limit and free memory with `ulimit -u` and `free -m`"))
            }
        }
    }

    /// Returns a `Virsh` for starting a guarded operation. Its processes hold the guard's pipe open, so if one outlives
    /// the service, the guard waits for it before cleaning up.
    pub(in crate::libvirt) fn guarded_virsh(&self, virsh: &Virsh) -> Virsh {
        let state = self.state.lock();
        virsh.with_held_fd(state.process.as_ref().and_then(|(_, pipe)| pipe.as_fd().try_clone_to_owned().ok()))
    }

    /// Returns true if `cleanup` is registered.
    pub(in crate::libvirt) fn is_armed(&self, cleanup: &Cleanup) -> bool {
        self.state.lock().all.contains(cleanup)
    }

    /// Returns true if a backup job of `vm` is registered.
    pub(in crate::libvirt) fn has_job(&self, vm: VmId) -> bool {
        self.state.lock().all.iter().any(|cleanup| matches!(cleanup, Cleanup::Job(job_vm, _) if *job_vm == vm))
    }

    /// Renews the lease on the backup job of `vm`, if it has one.
    pub(in crate::libvirt) fn renew(&self, vm: VmId) {
        let State { process: Some((_, pipe)), all } = &mut *self.state.lock() else { return };
        for cleanup in all.iter().filter(|cleanup| matches!(cleanup, Cleanup::Job(job_vm, _) if *job_vm == vm)) {
            _ = pipe.write_all(format!("open {cleanup}\n").as_bytes());
        }
    }

    /// Unregisters `cleanup` after its resource has been released.
    pub(in crate::libvirt) fn disarm(&self, cleanup: &Cleanup) {
        let State { process, all } = &mut *self.state.lock();
        all.remove(cleanup);
        if let Some((_, pipe)) = process {
            // A write error is harmless: the guard is dead, and its successor gets only the cleanups still armed.
            _ = pipe.write_all(format!("ended {cleanup}\n").as_bytes());
        }
    }

    fn start(&self, armed: &BTreeSet<Cleanup>) -> std::io::Result<(Child, ChildStdin)> {
        let mut child = Command::new(&self.program.program)
            .args(&self.program.arguments)
            .arg(&self.uri)
            // Signals to the service's process group must not reach the guard.
            .process_group(0)
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()?;
        let Some(mut pipe) = child.stdin.take() else {
            return Err(std::io::Error::other("the process has no standard input"));
        };
        for cleanup in armed {
            pipe.write_all(format!("open {cleanup}\n").as_bytes())?;
        }
        Ok((child, pipe))
    }
}

/// Runs the guard process until standard input closes and all cleanups are done. `arguments` is the libvirt URI.
pub fn guard(arguments: &[OsString]) -> ExitCode {
    let [uri] = arguments else {
        eprintln!("landfall vm-guard is for internal use by the VM service; do not run it manually");
        return ExitCode::from(Class::Usage.exit_code());
    };
    let virsh = Virsh::new(uri.to_string_lossy());
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("the cleanup process of the VM service failed to start: {error}");
            return ExitCode::FAILURE;
        }
    };
    runtime.block_on(async {
        // systemd stops all processes of a unit together, but this one must outlive the service.
        let signals = [SignalKind::terminate(), SignalKind::interrupt(), SignalKind::hangup()].map(signal);
        let (sender, lines) = mpsc::channel(1);
        std::thread::spawn(move || {
            std::io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line))
        });
        let still_armed = track_leases(lines, async |overdue| run_cleanup(&virsh, &overdue).await).await;
        run_all_cleanups(&virsh, still_armed).await;
        drop(signals);
    });
    ExitCode::SUCCESS
}

async fn run_all_cleanups(virsh: &Virsh, armed: BTreeSet<Cleanup>) {
    let tasks = armed.iter().map(|cleanup| async move {
        run_cleanup(virsh, cleanup).await;
        // Standard error may be closed, and a panic would skip the other cleanups.
        _ = writeln!(std::io::stderr(), "the VM service exited; cleaned up {cleanup}");
    });
    futures_util::future::join_all(tasks).await;
}

/// Runs `cleanup`, and retries until it succeeds or the VM's QEMU process is gone.
pub(in crate::libvirt) async fn run_cleanup(virsh: &Virsh, cleanup: &Cleanup) {
    let mut pause = RETRY_DELAY;
    loop {
        let is_done = match cleanup {
            Cleanup::Job(vm, socket) => abort_job(virsh, *vm, socket).await.is_ok(),
            Cleanup::Server(pid, socket) => terminate_server(*pid, socket),
            Cleanup::Bitmap(vm, name) => remove_unmarked_bitmaps(virsh, *vm, name).await.is_ok(),
            Cleanup::Witnesses(vm) => cancel_witness_jobs(virsh, *vm).await.is_ok(),
            Cleanup::Helper(id) => force_off(virsh, *id).await.is_ok(),
            Cleanup::Paused(vm) => try_resume(virsh, *vm).await,
            Cleanup::Frozen(vm) => thaw_guest(virsh, *vm).await.err().is_none_or(|failure| is_thaw_unneeded(&failure)),
        };
        if is_done || cleanup.vm().is_some_and(|vm| !has_qemu(vm)) {
            return;
        }
        sleep(pause).await;
        pause = if cleanup.vm().is_some() { (2 * pause).min(MAX_RETRY_DELAY) } else { RETRY_DELAY };
    }
}

/// Returns true if a QEMU process runs `vm`. libvirt passes the UUID on QEMU's command line.
fn has_qemu(vm: VmId) -> bool {
    let argument = format!("\0-uuid\0{vm}\0");
    let Ok(processes) = fs::read_dir("/proc") else { return true };
    let mut commands = processes.flatten().filter_map(|process| fs::read(process.path().join("cmdline")).ok());
    commands.any(|command| String::from_utf8_lossy(&command).contains(&argument))
}

/// Resumes `vm`, and returns true if no retry is needed. `resume` also fails for a running or starting VM.
async fn try_resume(virsh: &Virsh, vm: VmId) -> bool {
    let id = vm.to_string();
    if virsh.run(CHANGE, &["resume", &id]).await.is_ok() {
        return true;
    }
    match virsh.run(ASK, &["domstate", &id, "--reason"]).await {
        Ok(state) => !["paused (user)", "paused (starting up)"].contains(&state.trim()),
        Err(failure) => failure.trouble == Trouble::NoDomain,
    }
}

/// Forces the domain `id` off. Succeeds if it is off already, or does not exist.
pub(in crate::libvirt) async fn force_off(virsh: &Virsh, id: VmId) -> Result<(), Failure> {
    match virsh.run(CHANGE, &["destroy", &id.to_string()]).await {
        Ok(_) | Err(Failure { trouble: Trouble::NoDomain | Trouble::NotRunning, .. }) => Ok(()),
        Err(failure) => Err(failure),
    }
}

/// Freezes the file systems of `vm`. On Windows, qemu-ga waits up to 60 s for the VSS writers, so this waits longer.
pub(in crate::libvirt) async fn freeze_guest(virsh: &Virsh, vm: VmId) -> Result<(), Failure> {
    run_agent_command(virsh, vm, "domfsfreeze", 65).await
}

/// Thaws the file systems of `vm`.
pub(in crate::libvirt) async fn thaw_guest(virsh: &Virsh, vm: VmId) -> Result<(), Failure> {
    run_agent_command(virsh, vm, "domfsthaw", 20).await
}

async fn run_agent_command(virsh: &Virsh, vm: VmId, command: &str, seconds: u32) -> Result<(), Failure> {
    let words = [command, &vm.to_string()];
    let (_, Some(failure)) = virsh.run_on_agent(vm, seconds, &words).await? else { return Ok(()) };
    Err(diagnose(virsh, &[&words], failure).await)
}

/// Returns true if `failure` shows that Landfall has no freeze to undo.
pub(in crate::libvirt) fn is_thaw_unneeded(failure: &Failure) -> bool {
    matches!(
        failure.trouble,
        Trouble::GuestAgentAbsent | Trouble::GuestAgentRefuses | Trouble::NoDomain | Trouble::NotRunning
    )
}

/// Extracts the socket name and the scratch files from the XML of a backup job.
fn parse_job_xml(job: &str) -> Option<(String, Vec<PathBuf>)> {
    let job = Document::parse(job).ok()?;
    let socket = job.descendants().find_map(|node| node.attribute("socket"))?.rsplit('/').next()?;
    let files = job.descendants().filter(|node| node.has_tag_name("scratch")).filter_map(|node| node.attribute("file"));
    Some((socket.to_owned(), files.map(PathBuf::from).collect()))
}

/// Returns the socket name of the active backup job of `vm`, if any.
pub(in crate::libvirt) async fn job_socket(virsh: &Virsh, vm: VmId) -> Result<Option<String>, Failure> {
    match virsh.run(ASK, &["backup-dumpxml", &vm.to_string()]).await {
        Err(Failure { trouble: Trouble::NoJob | Trouble::NoDomain | Trouble::NotRunning, .. }) => Ok(None),
        job => Ok(parse_job_xml(&job?).map(|(socket, _)| socket)),
    }
}

/// Aborts the backup job of `vm` if it uses `socket`, and removes Landfall's checkpoints from libvirt.
pub(in crate::libvirt) async fn abort_job(virsh: &Virsh, vm: VmId, socket: &str) -> Result<(), Failure> {
    // Check the socket first: `domjobabort` aborts any job, even a migration.
    if job_socket(virsh, vm).await?.is_some_and(|active| active == socket) {
        match virsh.run(CHANGE, &["domjobabort", &vm.to_string()]).await {
            Ok(_) | Err(Failure { trouble: Trouble::NoJob | Trouble::NoDomain | Trouble::NotRunning, .. }) => {}
            Err(failure) => return Err(failure),
        }
    }
    remove_checkpoints(virsh, vm, socket).await
}

/// Removes the backup jobs, helper domains and checkpoints left by a previous service process. Must be called before
/// this process starts a job. Returns the scratch files of jobs that could not be aborted.
pub(in crate::libvirt) async fn clean_up_leftovers(virsh: &Virsh) -> Result<Vec<PathBuf>, Failure> {
    let mut files_in_use = Vec::new();
    for vm in list_vms(virsh, &["list", "--uuid"]).await? {
        if is_helper(vm) {
            drop(force_off(virsh, vm).await);
            continue;
        }
        // Skip the diagnosis, because this call fails for every VM that has no job.
        let Ok((job, None)) = virsh.each_undiagnosed(ASK, &[&["backup-dumpxml", &vm.to_string()]]).await else {
            continue;
        };
        let Some((socket, files)) =
            parse_job_xml(&job.concat()).filter(|(socket, _)| socket.starts_with(SOCKET_PREFIX))
        else {
            continue;
        };
        if abort_job(virsh, vm, &socket).await.is_err() {
            files_in_use.extend(files);
        }
    }
    for vm in list_vms(virsh, &["list", "--all", "--with-checkpoint", "--uuid"]).await? {
        if let Err(failure) = remove_checkpoints(virsh, vm, "").await {
            tracing::warn!(%vm, %failure, "cannot remove libvirt checkpoints left from before the VM service restarted; retrying in the \
                 VM's next replication cycle");
        }
    }
    Ok(files_in_use)
}

async fn list_vms(virsh: &Virsh, command: &[&str]) -> Result<Vec<VmId>, Failure> {
    Ok(virsh.run(ASK, command).await?.split_whitespace().filter_map(|id| id.parse().ok()).collect())
}

/// Sends SIGTERM to `pid` if its command line still contains `socket`. Returns true if the process is gone.
fn terminate_server(pid: i32, socket: &str) -> bool {
    let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    if !String::from_utf8_lossy(&command).contains(socket) {
        return true;
    }
    // If the process leads a group, signal its children too.
    let terminate = |pid| kill_process_group(pid, Signal::TERM).or_else(|_| kill_process(pid, Signal::TERM));
    Pid::from_raw(pid).is_none_or(|pid| terminate(pid).is_err())
}

#[cfg(test)]
#[path = "guard_tests.rs"]
mod tests;
