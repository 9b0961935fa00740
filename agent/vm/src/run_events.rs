//! The starts and stops that libvirt's hook records, also while Landfall is down.
//!
//! Each is an empty file named `BOOT_UPTIME_VM_OPERATION`, whose modification time is the event's. The reader thus never
//! sees half an event.

use std::fs;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use landfall_proto::id::{UnixMillis, VmId};

/// The name of the events' directory, which is next to the directory of start blocks.
pub(crate) const EVENTS_DIR: &str = "run-events";
/// The hook records no more events than this, because Landfall may never come back to read them.
pub(crate) const EVENTS_MAX: usize = 4096;

/// A moment on a host. Unlike the wall clock, the uptime never steps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostTime {
    /// Identifies the host's boot.
    pub boot_id: String,
    /// The time since that boot.
    pub uptime: Duration,
    /// What the host's clock showed.
    pub wall: UnixMillis,
}

impl HostTime {
    /// Reads this host's clocks.
    pub(crate) fn now() -> Self {
        Self {
            boot_id: fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned(),
            uptime: Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::Boottime))
                .unwrap_or_default(),
            wall: UnixMillis(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64),
        }
    }
}

/// What has happened to a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RunEventKind {
    /// It has stopped.
    Stopped,
    /// It has started.
    Started,
    /// It is about to start, and one of its image files was last written at the event's wall time. That start destroys
    /// this evidence of how long a run lasted that ended in a power cut.
    Written,
}

/// Evidence of when a VM ran.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunEvent {
    /// The VM.
    pub vm: VmId,
    /// What has happened.
    pub kind: RunEventKind,
    /// When it happened.
    pub at: HostTime,
}

/// Returns the events in `folder`, in no order, and deletes them. Returns `None` if the hook records none there.
/// Performs blocking I/O.
pub(crate) fn take(folder: &Path) -> Option<Vec<RunEvent>> {
    let take_one = |file: fs::DirEntry| {
        let event = read(&file);
        fs::remove_file(file.path()).ok().and(event)
    };
    Some(fs::read_dir(folder).ok()?.flatten().filter_map(take_one).collect())
}

fn read(file: &fs::DirEntry) -> Option<RunEvent> {
    let name = file.file_name().into_string().ok()?;
    let [boot_id, uptime, vm, operation] = name.split('_').collect::<Vec<_>>()[..] else { return None };
    let wall = file.metadata().ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
    let at = HostTime {
        boot_id: boot_id.to_owned(),
        uptime: Duration::try_from_secs_f64(uptime.parse().ok()?).ok()?,
        wall: UnixMillis(wall.as_millis().try_into().ok()?),
    };
    let kind = match operation {
        "started" => RunEventKind::Started,
        "stopped" => RunEventKind::Stopped,
        _ => RunEventKind::Written,
    };
    Some(RunEvent { vm: vm.parse().ok()?, kind, at })
}
