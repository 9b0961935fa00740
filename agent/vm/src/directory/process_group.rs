//! Pauses, resumes and terminates a VM's processes: all members of the Unix session of its command.
//!
//! Each command gets its own session, so that neither a terminal nor an exiting service signals the VM, and so that all
//! descendants can be found. A process that leaves the session no longer belongs to the VM. If such a process keeps an
//! image open, it is reported as an external writer.

use std::collections::BTreeSet;
use std::process::Child;
use std::thread::sleep;
use std::time::Duration;

use landfall_proto::seam::Clock;
use landfall_proto::{Class, Refusal};
use rustix::process::{Pid, Signal, kill_process_group};
use serde::{Deserialize, Serialize};

use crate::codes;
use crate::processes::{Process, Processes};

/// The environment variable that identifies a VM's processes, even after the session leader has exited.
pub(super) const RUN_TOKEN_VARIABLE: &str = "LANDFALL_RUN";
/// How long a VM may take to pause. A thread that is blocked on disk I/O stops only when the I/O completes.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a VM may take to exit after SIGTERM.
pub(super) const TERM_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How long a VM may take to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// The polling interval while threads are stopping, which takes tens of microseconds.
const PAUSE_POLL_INTERVAL: Duration = Duration::from_micros(200);
/// The polling interval while processes are exiting.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A Unix session, identified by its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Session {
    /// The process ID of the session leader.
    pub pid: i32,
    /// The leader's start time, which guards against the reuse of its process ID.
    pub start: u64,
}

/// A VM's processes, with the child to reap if this service started them.
#[derive(Debug)]
pub(super) struct VmProcesses {
    /// The Unix session that contains the processes.
    pub session: Session,
    /// The session leader, if it is a child of this process.
    child: Option<Child>,
}

impl Session {
    /// Returns the session's live processes.
    pub(super) fn members(&self, processes: &Processes) -> Vec<Process> {
        if processes.get(self.pid).is_some_and(|leader| leader.start != self.start) {
            return Vec::new();
        }
        processes.iter().filter(|process| process.session == self.pid && process.alive).copied().collect()
    }

    /// Signals every process group of the session.
    fn signal(&self, signal: Signal) -> std::io::Result<Vec<Process>> {
        let members = self.members(&Processes::read_session(self.pid)?);
        let groups: BTreeSet<i32> = members.iter().map(|member| member.group).collect();
        for group in groups.into_iter().filter_map(Pid::from_raw) {
            // Ignore errors: a group that has exited needs no signal.
            _ = kill_process_group(group, signal);
        }
        Ok(members)
    }

    /// Stops every thread and waits until none is in a system call, so that the VM issues no further writes.
    ///
    /// On timeout, resumes the VM and fails.
    pub(super) fn pause(&self, clock: &dyn Clock, timeout: Duration) -> Result<(), Refusal> {
        let started_at = clock.now();
        let timeout = timeout.min(PAUSE_TIMEOUT);
        let mut previous_pids = BTreeSet::new();
        loop {
            let members = self.signal(Signal::STOP).map_err(|error| self.pause_error(&error.to_string()))?;
            while !members.iter().all(|member| Process::is_paused(member.pid)) {
                if clock.now().since(started_at) > timeout {
                    self.resume();
                    return Err(self.pause_error(&format!("a thread did not stop within {} ms", timeout.as_millis())));
                }
                sleep(PAUSE_POLL_INTERVAL);
            }
            // Stopped processes cannot fork, so all are stopped once a full pass finds no new process.
            let pids: BTreeSet<i32> = members.iter().map(|member| member.pid).collect();
            if pids == previous_pids {
                return Ok(());
            }
            previous_pids = pids;
        }
    }

    /// Returns true if the session has processes and all of them are stopped.
    pub(super) fn is_paused(&self) -> bool {
        let Ok(processes) = Processes::read_session(self.pid) else { return false };
        let members = self.members(&processes);
        !members.is_empty() && members.iter().all(|member| Process::is_paused(member.pid))
    }

    /// Resumes the VM with SIGCONT. Has no effect on a running VM.
    pub(super) fn resume(&self) {
        if let Err(error) = self.signal(Signal::CONT) {
            tracing::error!(session = self.pid, %error, "cannot resume a paused VM");
        }
    }

    fn pause_error(&self, why: &str) -> Refusal {
        Refusal::new(
            Class::Failed,
            codes::NOT_FROZEN,
            format!("cannot pause the VM's processes (session {}) to read its disks: {why}", self.pid),
        )
        .field("vm")
        .remedy(
            "check the VM's disks for hung I/O; the VM keeps running, and Landfall retries in the next \
             replication cycle",
        )
    }
}

impl VmProcesses {
    /// Wraps the processes of a command that was just started.
    pub(super) fn from_child(session: Session, child: Child) -> Self {
        Self { session, child: Some(child) }
    }

    /// Finds processes started before the service restarted, by their session leader or by `token` in their
    /// environment.
    pub(super) fn adopt(session: Option<Session>, token: &str, processes: &Processes) -> Option<Self> {
        if let Some(session) = session
            && processes.get(session.pid).is_some_and(|leader| leader.start == session.start)
            && !session.members(processes).is_empty()
        {
            return Some(Self { session, child: None });
        }
        let token_process = processes
            .iter()
            .find(|process| process.alive && Process::has_env_variable(process.pid, RUN_TOKEN_VARIABLE, token))?;
        let leader = processes.get(token_process.session);
        let start = leader.map_or_else(|| session.map_or(0, |session| session.start), |leader| leader.start);
        Some(Self { session: Session { pid: token_process.session, start }, child: None })
    }

    /// Returns true if all processes have exited.
    ///
    /// `processes` may predate the VM's start, so the result is confirmed with a fresh process table, while no other
    /// thread can start the VM. Otherwise a running VM could be mistaken for an external writer.
    pub(super) fn has_exited(&mut self, processes: &Processes) -> bool {
        !self.is_alive(processes) && Processes::read_session(self.session.pid).is_ok_and(|table| !self.is_alive(&table))
    }

    fn is_alive(&mut self, processes: &Processes) -> bool {
        if let Some(child) = &mut self.child
            && !matches!(child.try_wait(), Ok(None))
        {
            self.child = None;
        }
        !self.session.members(processes).is_empty()
    }

    /// Sends SIGTERM, then SIGKILL after `grace`, and waits until all processes have exited.
    pub(super) fn terminate(&mut self, clock: &dyn Clock, grace: Duration) -> Result<(), Refusal> {
        let stop_error = |why: String| {
            Refusal::new(
                Class::Failed,
                codes::STOP_FAILED,
                format!("cannot stop the VM's processes (session {}): {why}", self.session.pid),
            )
            .field("vm")
            .remedy("check for a process that is blocked on a hung disk, then try again")
        };
        for (signal, wait) in [(Signal::TERM, grace), (Signal::KILL, KILL_TIMEOUT)] {
            let started_at = clock.now();
            self.session.signal(signal).map_err(|error| stop_error(error.to_string()))?;
            self.session.resume();
            loop {
                let processes =
                    Processes::read_session(self.session.pid).map_err(|error| stop_error(error.to_string()))?;
                if !self.session.members(&processes).is_empty() {
                    if clock.now().since(started_at) > wait {
                        break;
                    }
                    sleep(EXIT_POLL_INTERVAL);
                    continue;
                }
                if let Some(mut child) = self.child.take() {
                    _ = child.wait();
                }
                return Ok(());
            }
        }
        Err(stop_error("killed, but still running".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_process_table_does_not_mark_new_vm_as_exited() {
        let now = Processes::read().unwrap();
        let own = now.get(i32::try_from(std::process::id()).unwrap()).unwrap().session;
        let start = now.get(own).map_or(0, |first| first.start);
        let mut running = VmProcesses { session: Session { pid: own, start }, child: None };
        assert!(!running.has_exited(&now));
        assert!(!running.has_exited(&Processes::default()), "it is not in a table that is older than it");
        let mut gone = VmProcesses { session: Session { pid: i32::MAX, start: 1 }, child: None };
        assert!(gone.has_exited(&Processes::default()));
    }
}
