//! Throttles processes to a small share of a core, to simulate a degraded host.

use std::fs;
use std::path::{Path, PathBuf};
use std::process;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The CPU controller's paths for cgroup v2 and v1.
const UNIFIED: &str = "/sys/fs/cgroup";
const DIVIDED: &str = "/sys/fs/cgroup/cpu";

/// The kernel's default quota period.
const PERIOD: Duration = Duration::from_millis(100);

/// Throttles processes to a fraction of a core until it is dropped.
#[derive(Debug)]
pub struct Limp {
    folder: PathBuf,
    root: PathBuf,
}

impl Limp {
    /// Limits `processes` to a total of `percent` of one core. Returns `None` if this machine does not allow it.
    pub fn new(processes: &[u32], percent: u32) -> Option<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!("landfall-{}-{}", process::id(), COUNT.fetch_add(1, Ordering::SeqCst));
        let period = PERIOD.as_micros();
        let quota = period * u128::from(percent) / 100;
        let (root, limits) = if Path::new(DIVIDED).join("cpu.cfs_quota_us").exists() {
            (DIVIDED, vec![("cpu.cfs_period_us", period.to_string()), ("cpu.cfs_quota_us", quota.to_string())])
        } else {
            fs::write(Path::new(UNIFIED).join("cgroup.subtree_control"), "+cpu").ok()?;
            (UNIFIED, vec![("cpu.max", format!("{quota} {period}"))])
        };
        let limp = Self { folder: Path::new(root).join(name), root: root.into() };
        fs::create_dir(&limp.folder).ok()?;
        for (file, limit) in limits {
            fs::write(limp.folder.join(file), limit).ok()?;
        }
        processes.iter().all(|process| hold(&limp.folder, *process)).then_some(limp)
    }
}

impl Drop for Limp {
    fn drop(&mut self) {
        let held = fs::read_to_string(self.folder.join("cgroup.procs")).unwrap_or_default();
        for process in held.lines().filter_map(|line| line.parse().ok()) {
            hold(&self.root, process);
        }
        fs::remove_dir(&self.folder).ok();
    }
}

fn hold(group: &Path, process: u32) -> bool {
    fs::write(group.join("cgroup.procs"), process.to_string()).is_ok()
}
