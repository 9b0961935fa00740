//! Measures the resources that an operation uses on two hosts, as counted by the kernel.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use landfall_kit::process::Node;

use crate::site::Host;

/// The resource usage of one host, in MiB.
#[derive(Clone, Copy, Debug, Default)]
pub struct Spent {
    /// The peak growth of the used space on the file system of `data_dir`.
    pub root: u64,
    /// The same for the storage of replicas.
    pub storage: u64,
    /// Counts the agent and the QEMU of each running VM, but not the helper domain that reads a stopped VM.
    pub read: u64,
    /// Counts only the agent.
    pub written: u64,
}

/// One host with its agent.
#[derive(Clone, Copy)]
pub struct Metered<'a> {
    pub host: &'a Host,
    pub node: &'a Node,
}

fn counted(process: &str, counter: &str) -> u64 {
    let counts = fs::read_to_string(format!("/proc/{}/io", process.trim())).unwrap_or_default();
    counts.lines().find_map(|line| line.strip_prefix(counter)?.trim().parse().ok()).unwrap_or(0)
}

fn used(folder: impl AsRef<Path>) -> u64 {
    let stats = rustix::fs::statvfs(folder.as_ref()).unwrap();
    (stats.f_blocks - stats.f_bfree) * stats.f_frsize
}

/// Ends the sampling, also if the flow fails.
struct Ending<'a>(&'a AtomicBool);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Metered<'_> {
    /// Returns the paths of the host's `data_dir` and storage, as seen from this process.
    pub fn folders(&self) -> [PathBuf; 2] {
        [self.node.data_dir(), self.node.storage_path()]
            .map(|folder| self.host.root().join(folder.strip_prefix("/").unwrap()))
    }

    fn agent(&self, counter: &str) -> u64 {
        self.node.agent_id().map_or(0, |id| counted(&id.to_string(), counter))
    }

    /// The most memory that the agent has had since the last call, in MiB.
    pub fn take_peak_memory(&self) -> u64 {
        let process = PathBuf::from(format!("/proc/{}", self.node.agent_id().unwrap()));
        let status = fs::read_to_string(process.join("status")).unwrap();
        fs::write(process.join("clear_refs"), "5").unwrap();
        let peak = status
            .lines()
            .find_map(|line| line.strip_prefix("VmHWM:")?.trim_end_matches("kB").trim().parse::<u64>().ok());
        peak.unwrap() >> 10
    }

    fn qemu_reads(&self) -> u64 {
        let process = |vm| fs::read_to_string(self.host.folder().join(format!("run/libvirt/qemu/{vm}.pid"))).ok();
        super::VMS.into_iter().filter_map(process).map(|process| counted(&process, "rchar:")).sum()
    }

    /// Runs `flow`. No agent may exit meanwhile, because its counters would be lost.
    pub fn spend(&self, flow: impl FnOnce()) -> Spent {
        let folders = self.folders();
        let before = folders.each_ref().map(used);
        let [read, written] = ["rchar:", "wchar:"].map(|counter| self.agent(counter));
        let by_qemu = self.qemu_reads();
        let is_over = AtomicBool::new(false);
        let mut peaks = before;
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    peaks.iter_mut().zip(&folders).for_each(|(peak, folder)| *peak = used(folder).max(*peak));
                    std::thread::sleep(Duration::from_millis(5));
                }
            });
            let _ending = Ending(&is_over);
            flow();
        });
        Spent {
            root: (peaks[0] - before[0]) >> 20,
            storage: (peaks[1] - before[1]) >> 20,
            read: (self.agent("rchar:") - read + self.qemu_reads().saturating_sub(by_qemu)) >> 20,
            written: (self.agent("wchar:") - written) >> 20,
        }
    }
}
