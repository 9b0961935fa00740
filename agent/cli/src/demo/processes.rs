//! Finds and kills the processes that the demo started, including orphans.
//!
//! A VM service outlives its agent, and a VM outlives its VM service, each in its own session. The demo therefore marks
//! them all with an environment variable, and registers as a subreaper to adopt orphans.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use landfall_proto::{Class, Refusal};
use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, set_child_subreaper, waitpid};

/// The variable that marks the demo's processes; children inherit it.
pub const MARKER_VARIABLE: &str = "LANDFALL_DEMO";
/// The timeout for killed processes to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
/// The interval at which killed processes are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The set of processes whose environment has the same marker.
#[derive(Clone, Debug)]
pub struct Processes {
    marker: String,
}

impl Processes {
    /// Tracks the processes started with [`MARKER_VARIABLE`] set to `folder`, and makes this process a subreaper.
    pub fn for_folder(folder: &Path) -> Self {
        // If this fails, orphans get another parent but can still be found by their marker.
        let _ = set_child_subreaper(Some(rustix::process::getpid()));
        Self { marker: folder.to_string_lossy().into_owned() }
    }

    /// Returns the running processes that have the marker.
    fn marked_pids(&self) -> Vec<Pid> {
        let marker_entry = format!("{MARKER_VARIABLE}={}", self.marker);
        let has_marker = |pid: &i32| {
            let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
            environment.split(|byte| *byte == 0).any(|variable| variable == marker_entry.as_bytes())
        };
        all_pids().filter(has_marker).filter_map(Pid::from_raw).collect()
    }

    /// Kills all marked processes and waits until they have exited.
    pub fn kill_all(&self) -> Result<(), Refusal> {
        let started = Instant::now();
        loop {
            let pids = self.marked_pids();
            for pid in &pids {
                // The process may have exited already.
                let _ = kill_process(*pid, Signal::KILL);
            }
            while matches!(waitpid(None, WaitOptions::NOHANG), Ok(Some(_))) {}
            if pids.is_empty() {
                return Ok(());
            }
            if started.elapsed() > EXIT_TIMEOUT {
                let message = format!("{} demo processes are still running after being killed", pids.len());
                return Err(Refusal::new(Class::Failed, "processes_left", message).remedy(format!(
                    "kill the processes that have {MARKER_VARIABLE}={} in their environment",
                    self.marker
                )));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Signals one process.
pub fn signal(pid: i32, signal: Signal) -> Result<(), Refusal> {
    let send_result = Pid::from_raw(pid).map(|pid| kill_process(pid, signal));
    match send_result {
        Some(Ok(())) => Ok(()),
        Some(Err(error)) => {
            Err(Refusal::new(Class::Failed, "no_process", format!("process {pid} cannot be signalled: {error}")))
        }
        None => Err(Refusal::invalid("pid", &pid.to_string(), "use a positive process ID")),
    }
}

/// Kills a process and waits until it has exited.
pub fn kill(pid: i32) -> Result<(), Refusal> {
    signal(pid, Signal::KILL)?;
    let started = Instant::now();
    while is_running(pid) {
        if let Some(pid) = Pid::from_raw(pid) {
            // Fails harmlessly if the process has another parent, which then reaps it.
            let _ = waitpid(Some(pid), WaitOptions::NOHANG);
        }
        if started.elapsed() > EXIT_TIMEOUT {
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

/// Returns the processes whose working directory is `folder`. This identifies the processes of a VM.
pub fn pids_working_in(folder: &Path) -> Vec<i32> {
    all_pids().filter(|pid| fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| cwd == folder)).collect()
}

/// Returns the IDs of all processes on the machine.
fn all_pids() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Returns true if the process has been stopped by a signal.
pub fn is_stopped(pid: i32) -> bool {
    process_state(pid) == Some('T')
}

fn is_running(pid: i32) -> bool {
    !matches!(process_state(pid), None | Some('Z' | 'X'))
}

fn process_state(pid: i32) -> Option<char> {
    Some(Stat::from_file(format!("/proc/{pid}/stat")).ok()?.state)
}
