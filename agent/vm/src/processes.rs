//! Reads the host's processes from `/proc`, including their Unix sessions and whether they are paused.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::unistd::{Pid, getsid};
use parking_lot::Mutex;
use procfs_core::FromRead;
use procfs_core::process::Stat;

/// One process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Process {
    /// The process ID.
    pub pid: i32,
    /// The process group ID.
    pub group: i32,
    /// The Unix session ID.
    pub session: i32,
    /// The start time in clock ticks since boot, which distinguishes processes that reuse an ID.
    pub start: u64,
    /// Whether any thread of the process can still run.
    pub alive: bool,
}

/// Shares one expensive read of host-wide state among concurrent callers, because hundreds of VMs may ask at once.
pub(crate) struct CoalescedRead<T> {
    reads_started: AtomicU64,
    /// The sequence number and result of the last read.
    last: Mutex<Option<(u64, T)>>,
}

impl<T: Clone> CoalescedRead<T> {
    pub(crate) const fn new() -> Self {
        Self { reads_started: AtomicU64::new(0), last: Mutex::new(None) }
    }

    /// Returns the result of a read that started after this call began.
    pub(crate) fn read_fresh(&self, read: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let min_sequence = self.reads_started.load(Ordering::SeqCst);
        let mut last = self.last.lock();
        if let Some((_, value)) = last.as_ref().filter(|(sequence, _)| *sequence >= min_sequence) {
            return Ok(value.clone());
        }
        let sequence = self.reads_started.fetch_add(1, Ordering::SeqCst);
        read().inspect(|value| *last = Some((sequence, value.clone())))
    }
}

/// A snapshot of the process table. The snapshot is not atomic.
#[derive(Clone, Debug, Default)]
pub(crate) struct Processes(Arc<BTreeMap<i32, Process>>);

impl Processes {
    /// Reads the whole process table.
    pub(crate) fn read() -> io::Result<Self> {
        static TABLE: CoalescedRead<Processes> = CoalescedRead::new();
        TABLE.read_fresh(|| Self::read_matching(|_| true))
    }

    /// Reads only the members of `session` and the process with that ID. `getsid` is much cheaper than reading `/proc`.
    pub(crate) fn read_session(session: i32) -> io::Result<Self> {
        Self::read_matching(|pid| {
            pid == session || getsid(Some(Pid::from_raw(pid))).map_or(true, |session_id| session_id.as_raw() == session)
        })
    }

    fn read_matching(is_wanted: impl Fn(i32) -> bool) -> io::Result<Self> {
        let mut table = BTreeMap::new();
        for entry in fs::read_dir("/proc")? {
            let pid = entry?.file_name().to_str().and_then(|name| name.parse().ok()).filter(|pid| is_wanted(*pid));
            table.extend(pid.and_then(Process::read).map(|process| (process.pid, process)));
        }
        Ok(Self(Arc::new(table)))
    }

    /// Returns the process with ID `pid`.
    pub(crate) fn get(&self, pid: i32) -> Option<&Process> {
        self.0.get(&pid)
    }

    /// Iterates over all processes.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Process> {
        self.0.values()
    }
}

impl Process {
    /// Returns the time since the process started.
    pub(crate) fn age(&self) -> Option<std::time::Duration> {
        let since_boot = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        // The kernel reports 100 ticks per second to user space, regardless of its internal rate.
        std::time::Duration::try_from(since_boot).ok()?.checked_sub(std::time::Duration::from_millis(self.start * 10))
    }

    /// Reads the process `pid`. Returns `None` if it does not exist.
    pub(crate) fn read(pid: i32) -> Option<Self> {
        let stat = Stat::from_read(read_first_kib(format!("/proc/{pid}/stat").as_ref()).ok()?.as_bytes()).ok()?;
        // A process whose main thread has exited appears as a zombie, even if other threads are running.
        let alive = !matches!(stat.state, 'Z' | 'X') || stat.num_threads > 1;
        Some(Self { pid, group: stat.pgrp, session: stat.session, start: stat.starttime, alive })
    }

    /// Returns true if every thread is stopped by a signal or has exited, so that none is in a system call.
    pub(crate) fn is_paused(pid: i32) -> bool {
        let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return true };
        let mut stats = threads.flatten().flat_map(|thread| Stat::from_file(thread.path().join("stat")));
        stats.all(|stat| matches!(stat.state, 'T' | 't' | 'Z' | 'X'))
    }

    /// Returns true if the process was started with `name=value` in its environment.
    pub(crate) fn has_env_variable(pid: i32, name: &str, value: &str) -> bool {
        let assignment = format!("{name}={value}");
        let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        environment.split(|byte| *byte == 0).any(|variable| variable == assignment.as_bytes())
    }

    /// Returns the process's command name, for messages.
    pub(crate) fn name(pid: i32) -> String {
        fs::read_to_string(format!("/proc/{pid}/comm"))
            .map_or_else(|_| "unknown".to_owned(), |name| name.trim().to_owned())
    }
}

/// Reads the first KiB of a `/proc` file. Such files report no size, so `read_to_string` would need several system
/// calls.
pub(crate) fn read_first_kib(path: &Path) -> io::Result<String> {
    let mut start = [0; 1024];
    let length = fs::File::open(path)?.read(&mut start)?;
    Ok(String::from_utf8_lossy(&start[..length]).into_owned())
}

/// Returns the host's boot ID. Process IDs and start times are meaningful only within one boot.
pub(crate) fn read_boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_list_read_shared_by_threads_is_never_older_than_the_request() {
        let (shared, clock) = (CoalescedRead::new(), AtomicU64::new(0));
        let ask = || {
            let now = clock.fetch_add(1, Ordering::SeqCst);
            assert!(shared.read_fresh(|| Ok(clock.load(Ordering::SeqCst))).unwrap() > now);
        };
        std::thread::scope(|scope| (0..8).for_each(|_| _ = scope.spawn(|| (0..10_000).for_each(|_| ask()))));
    }

    #[test]
    fn own_process_is_listed_as_alive_and_not_paused() {
        let pid = std::process::id() as i32;
        let table = Processes::read().unwrap();
        assert!(table.get(pid).unwrap().alive);
        assert!(!Process::is_paused(pid));
    }
}
