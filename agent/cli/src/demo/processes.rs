//! The processes that the demo has started, whatever their parent is now.
//!
//! A VM service outlives its agent, and a VM outlives its VM service, each in its own session. Therefore all of them
//! carry a mark in their environment, and the demo becomes the parent of orphans.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use landfall_proto::{Class, Refusal};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, set_child_subreaper, waitpid};

/// The variable that marks the demo's processes; children inherit it.
pub const MARK: &str = "LANDFALL_DEMO";
/// How long killed processes may take to be gone.
const GONE_WITHIN: Duration = Duration::from_secs(15);
/// The interval at which ending processes are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The processes that carry one mark.
#[derive(Clone, Debug)]
pub struct Processes {
    mark: String,
}

impl Processes {
    /// The processes started with [`MARK`] set to `folder`.
    pub fn of(folder: &Path) -> Self {
        // If the kernel refuses, orphans get another parent and are still found by their mark.
        let _ = set_child_subreaper(Some(rustix::process::getpid()));
        Self { mark: folder.to_string_lossy().into_owned() }
    }

    /// The processes that run now.
    fn members(&self) -> Vec<Pid> {
        let wanted = format!("{MARK}={}", self.mark);
        let carries = |pid: &i32| {
            let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
            environment.split(|byte| *byte == 0).any(|variable| variable == wanted.as_bytes())
        };
        pids().filter(carries).filter_map(Pid::from_raw).collect()
    }

    /// Kills all of them and returns once none is left.
    pub fn end(&self) -> Result<(), Refusal> {
        let began = Instant::now();
        loop {
            let members = self.members();
            for member in &members {
                // It may have ended in the meantime.
                let _ = kill_process(*member, Signal::KILL);
            }
            while matches!(waitpid(None, WaitOptions::NOHANG), Ok(Some(_))) {}
            if members.is_empty() {
                return Ok(());
            }
            if began.elapsed() > GONE_WITHIN {
                let message = format!("{} demo processes are still running after being killed", members.len());
                return Err(Refusal::new(Class::Failed, "processes_left", message)
                    .remedy(format!("kill the processes that have {MARK}={} in their environment", self.mark)));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Signals one process.
pub fn signal(pid: i32, signal: Signal) -> Result<(), Refusal> {
    let sent = Pid::from_raw(pid).map(|pid| kill_process(pid, signal));
    match sent {
        Some(Ok(())) => Ok(()),
        Some(Err(error)) => {
            Err(Refusal::new(Class::Failed, "no_process", format!("process {pid} cannot be signalled: {error}")))
        }
        None => Err(Refusal::invalid("pid", &pid.to_string(), "use a positive process ID")),
    }
}

/// Kills one process, and returns once it has ended.
pub fn kill(pid: i32) -> Result<(), Refusal> {
    signal(pid, Signal::KILL)?;
    let began = Instant::now();
    while is_running(pid) {
        if let Some(pid) = Pid::from_raw(pid) {
            // If it is the child of another process, that one reaps it.
            let _ = waitpid(Some(pid), WaitOptions::NOHANG);
        }
        if began.elapsed() > GONE_WITHIN {
            return Err(Refusal::new(
                Class::Failed,
                "processes_left",
                format!("process {pid} is still running after being killed"),
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// The processes that work in `folder`: those of the VM whose folder it is.
pub fn working_in(folder: &Path) -> Vec<i32> {
    pids().filter(|pid| fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| cwd == folder)).collect()
}

/// The numbers of all processes.
fn pids() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Whether a process is stopped by a signal.
pub fn is_stopped(pid: i32) -> bool {
    state(pid) == Some('T')
}

fn is_running(pid: i32) -> bool {
    !matches!(state(pid), None | Some('Z' | 'X'))
}

fn state(pid: i32) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next())
}
