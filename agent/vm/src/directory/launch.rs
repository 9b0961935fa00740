//! Starts a VM's command in a new Unix session, with its images locked for the lifetime of the command.
//!
//! The service runs its own executable as a launcher (`landfall vm-exec`). The launcher calls `setsid`, locks the
//! images with inheritable descriptors, and execs the command. A crash or restart of the service therefore neither
//! affects the VM nor releases its locks. Until the exec, the launcher's standard error is piped to the service: end of
//! file without output means success.

use std::ffi::OsString;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use landfall_proto::display::format_duration;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use rustix::io::{FdFlags, fcntl_dupfd_cloexec, fcntl_setfd};
use serde::{Deserialize, Serialize};

use super::foreign_writers;
use super::image_lock::{LockPurpose, lock_image};
use super::process_group::{RUN_TOKEN_VARIABLE, Session, VmProcesses};
use super::program;
use crate::codes;
use crate::processes::Process;

/// The environment variable that passes the job to the launcher, as JSON.
const JOB_VARIABLE: &str = "LANDFALL_LAUNCH";
/// How long the launcher may take to exec the command.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of bytes read from the launcher's standard error.
const STDERR_BYTES_MAX: u64 = 64 << 10;
/// The files in a VM's directory that receive its standard output and standard error.
pub(super) const LOG_FILES: [&str; 2] = ["stdout.log", "stderr.log"];

/// The command that runs the launcher, which must call [`launch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Launcher {
    /// The program.
    pub program: PathBuf,
    /// The program's arguments.
    pub arguments: Vec<OsString>,
}

impl Default for Launcher {
    /// Runs the current executable as `landfall vm-exec`, even if its file has been replaced.
    fn default() -> Self {
        Self { program: "/proc/self/exe".into(), arguments: vec!["vm-exec".into()] }
    }
}

/// The command that a launcher executes, and the images to lock for it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Job {
    /// The VM's folder.
    pub folder: PathBuf,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The images to lock, each with its kind of access.
    pub images: Vec<(PathBuf, LockPurpose)>,
    /// Additional environment variables for the command.
    pub environment: Vec<(String, String)>,
}

impl Launcher {
    /// Starts `job` with `token` in its environment, which identifies the VM's processes after a restart of the
    /// service. On error, no process is left running.
    pub(super) fn start(&self, job: &Job, token: &str) -> Result<VmProcesses, Refusal> {
        let start_error = |why: String| {
            Refusal::new(
                Class::Failed,
                codes::START_FAILED,
                format!("cannot start the VM in {}: {why}", job.folder.display()),
            )
            .field("command")
            .remedy("check the command setting in vm.toml, and read stderr.log in the same directory")
        };
        let text = serde_json::to_string(job).map_err(|error| start_error(error.to_string()))?;
        let mut child = Command::new(&self.program)
            .args(&self.arguments)
            .env(JOB_VARIABLE, text)
            .env(RUN_TOKEN_VARIABLE, token)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| start_error(format!("cannot start the launcher: {error}")))?;
        match read_launch_error(&mut child) {
            Ok(None) => {}
            Ok(Some(refusal)) => {
                _ = child.wait();
                return Err(refusal);
            }
            Err(why) => {
                _ = child.kill();
                _ = child.wait();
                return Err(start_error(why));
            }
        }
        let pid = child.id() as i32;
        match Process::read(pid) {
            Some(process) => Ok(VmProcesses::from_child(Session { pid, start: process.start }, child)),
            None => Err(start_error("the command exited immediately".to_owned())),
        }
    }
}

/// Waits for the launcher to exec the command, and returns the launcher's error if it reports one.
fn read_launch_error(child: &mut Child) -> Result<Option<Refusal>, String> {
    let Some(pipe) = child.stderr.take() else { return Err("the launcher has no standard error".to_owned()) };
    let (sender, receiver) = mpsc::sync_channel(1);
    let reader = std::thread::Builder::new().name("launch".to_owned()).spawn(move || {
        let mut text = String::new();
        let result = pipe.take(STDERR_BYTES_MAX).read_to_string(&mut text);
        _ = sender.send(result.map(|_| text));
    });
    reader.map_err(|error| error.to_string())?;
    match receiver.recv_timeout(LAUNCH_TIMEOUT) {
        Ok(Ok(text)) if text.is_empty() => Ok(None),
        Ok(Ok(text)) => Ok(Some(serde_json::from_str(&text).map_err(|_| text.trim().to_owned())?)),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("the launcher did not finish within {}", format_duration(LAUNCH_TIMEOUT.as_secs()))),
    }
}

/// The launcher's entry point: execs the requested command. Returns only after reporting a failure to the service.
pub fn launch() -> ExitCode {
    let error_pipe = fcntl_dupfd_cloexec(std::io::stderr(), 0);
    let refusal = match std::env::var(JOB_VARIABLE).ok().and_then(|text| serde_json::from_str::<Job>(&text).ok()) {
        Some(job) => exec_command(&job),
        None => Refusal::new(Class::Usage, codes::NOT_BY_HAND, "this command is for internal use by the VM service")
            .remedy("use `landfall vm-service`"),
    };
    match (error_pipe, serde_json::to_string(&refusal)) {
        (Ok(error_pipe), Ok(text)) => _ = File::from(error_pipe).write_all(text.as_bytes()),
        _ => tracing::error!(%refusal, "cannot report a VM's start failure to the VM service"),
    }
    ExitCode::FAILURE
}

fn exec_command(job: &Job) -> Refusal {
    let start_error = |what: &str, error: &dyn std::fmt::Display| {
        let message =
            format!("cannot run {} in {}: {what}: {error}", quoted(&job.command.join(" ")), job.folder.display());
        Refusal::new(Class::Failed, codes::START_FAILED, message)
            .field("command")
            .remedy("check the command setting in vm.toml; a path with a slash is relative to the VM's directory")
    };
    if let Err(error) = rustix::process::setsid() {
        return start_error("a new session cannot be created", &error);
    }
    let locks: Result<Vec<OwnedFd>, Refusal> =
        job.images.iter().map(|(image, purpose)| lock_inheritable(image, *purpose)).collect();
    let _locks = match locks {
        Ok(locks) => locks,
        Err(refusal) => return refusal,
    };
    let mut logs = Vec::new();
    for name in LOG_FILES {
        match File::options().create(true).append(true).open(job.folder.join(name)) {
            Ok(log) => logs.push(log),
            Err(error) => return start_error(name, &error),
        }
    }
    let Some((program, arguments)) = job.command.split_first() else { return start_error("empty", &"no program") };
    let program = program::resolve_path(&job.folder, program);
    let mut command = Command::new(&program);
    command.args(arguments).current_dir(&job.folder).env_remove(JOB_VARIABLE).stdin(Stdio::null());
    command.envs(job.environment.iter().map(|(name, value)| (name, value)));
    if let (Some(stderr), Some(stdout)) = (logs.pop(), logs.pop()) {
        if let Err(why) = super::scope::enter(&std::env::var(RUN_TOKEN_VARIABLE).unwrap_or_default()) {
            _ = writeln!(&stderr, "landfall: this VM runs without a systemd scope of its own: {why}");
        }
        command.stdout(stdout).stderr(stderr);
    }
    start_error(&program.display().to_string(), &command.exec())
}

/// Locks an image with a descriptor that the command and its children inherit.
fn lock_inheritable(image: &Path, purpose: LockPurpose) -> Result<OwnedFd, Refusal> {
    let file = lock_image(image, purpose)?;
    let descriptor = OwnedFd::from(file);
    fcntl_setfd(&descriptor, FdFlags::empty())
        .map_err(|error| foreign_writers::image_error(image, &error.to_string()))?;
    Ok(descriptor)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// This test binary as a launcher.
    pub(crate) fn launcher() -> Launcher {
        let arguments = ["--exact", "directory::launch::tests::launcher_process", "--nocapture"];
        Launcher {
            program: std::env::current_exe().unwrap(),
            arguments: arguments.into_iter().map(OsString::from).collect(),
        }
    }

    /// The entry point of [`launcher`]. Does nothing in a normal test run.
    #[test]
    fn launcher_process() {
        if std::env::var_os(JOB_VARIABLE).is_some() {
            let _ = launch();
            std::process::exit(1);
        }
    }

    #[test]
    fn command_that_cannot_start_is_reported_with_remedy() {
        let folder = tempfile::tempdir().unwrap();
        let job = |command: &str| Job {
            folder: folder.path().into(),
            command: vec![command.to_owned()],
            images: Vec::new(),
            environment: Vec::new(),
        };
        let refusal = launcher().start(&job("./missing"), "t").unwrap_err();
        assert_eq!(refusal.code, "start_failed");
        assert!(refusal.message.contains("missing") && refusal.remedy.is_some(), "{refusal}");
        let missing = Job { images: vec![(folder.path().join("none.raw"), LockPurpose::Write)], ..job("sleep") };
        assert_eq!(launcher().start(&missing, "t").unwrap_err().code, "image_unusable");
    }

    #[test]
    fn locked_image_prevents_vm_start() {
        let folder = tempfile::tempdir().unwrap();
        let image = folder.path().join("disk.raw");
        std::fs::write(&image, [0; 512]).unwrap();
        let _held = lock_image(&image, LockPurpose::Read).unwrap();
        let job = Job {
            folder: folder.path().into(),
            command: vec!["true".to_owned()],
            images: vec![(image.clone(), LockPurpose::Write)],
            environment: Vec::new(),
        };
        let refusal = launcher().start(&job, "t").unwrap_err();
        assert_eq!(refusal.code, "image_locked");
        assert!(refusal.message.contains("disk.raw"), "{refusal}");
    }
}
