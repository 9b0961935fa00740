//! The types for instants: point-in-time views of a VM's disks. An instant extends a freeze with NBD access and with
//! the blocks that changed since an earlier instant, which is identified by a mark (dirty bitmap).

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use landfall_proto::id::{DiskTarget, Root};
pub use landfall_proto::message::reading::Note;
use landfall_proto::message::write_map::{MapPosition, SegmentId, Volume};
use landfall_replica::image::DirectFile;
use serde::{Deserialize, Serialize};

use crate::service::{FreezeId, Frozen};

/// How long the VM service may take to freeze or thaw a VM. A freeze first syncs the VM's writes to disk.
pub(crate) const FREEZE_TIMEOUT: Duration = Duration::from_secs(60);
/// The additional time for quiescing a guest. VSS may take a minute, and a hung guest agent delays the thaw too.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(120);

/// The optional capabilities of a VM service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Abilities {
    /// A running VM's images cannot be read as files, because its process caches parts of them. The agent reads the
    /// disks through short point-in-time views, even for initial replication and resyncs.
    pub reads_by_instants: bool,
    /// Guests can quiesce their file systems for application-consistent recovery points.
    pub application_points: bool,
    /// Each VM has a definition that names its disks and is replicated as the disk `machine`. A disk's image can then
    /// be replaced, volumes can be blocked from use, and several hosts may define the same VM.
    pub defines_vms: bool,
    /// The adapters of a test VM can be connected to the agent's test network.
    pub connects_tests: bool,
    /// The service implements [`VmService::define_new_vm`](crate::VmService::define_new_vm).
    pub defines_new_vms: bool,
}

impl Abilities {
    /// Returns the abilities of a service whose running VMs can be read only through point-in-time views.
    pub fn reading_by_instants(application_points: bool) -> Self {
        Self { reads_by_instants: true, application_points, ..Self::default() }
    }
}

/// The name of a point in time from which writes are tracked: the root hash of the recovery point taken then, or a
/// random value if none was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Mark(pub Root);

/// The options for a point-in-time view.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Asked {
    /// Report the blocks that have changed since this mark, which names the dirty bitmap of an earlier view.
    pub since: Option<Mark>,
    /// Quiesce the guest's file systems. If quiescing fails, the view is only crash-consistent, as reported in
    /// [`Frozen::consistency`].
    pub application: bool,
    /// The caller will not read a disk that is [`View::unchanged`], so the service need not export such a disk.
    pub skips_unchanged: bool,
}

impl Asked {
    /// Returns the options for a view that reports the changes since `mark`.
    pub fn since(mark: Option<Mark>) -> Self {
        Self { since: mark, ..Self::default() }
    }

    /// Returns how long the VM service may take to open this view.
    pub(crate) fn timeout(&self) -> Duration {
        if self.application { FREEZE_TIMEOUT + QUIESCE_TIMEOUT } else { FREEZE_TIMEOUT }
    }
}

/// A point-in-time view of a VM, and the locations from which its disks are read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Instant {
    /// The underlying freeze.
    #[serde(flatten)]
    pub frozen: Frozen,
    /// The disks that are read from an NBD server. All other disks are read from their images.
    #[serde(default)]
    pub views: Vec<View>,
    /// The reason why the guest's file systems could not be quiesced as requested.
    #[serde(default)]
    pub not_at_rest: Option<String>,
    /// An upper bound on how long the guest's file systems were frozen, in microseconds.
    #[serde(default)]
    pub at_rest_micros: u64,
    /// Whether the VM is off on this host only because it has migrated to another host, where it may be running.
    #[serde(default)]
    pub has_migrated: bool,
    /// Whether another host that defines the VM may have newer disks: the disks are not known to be on shared storage,
    /// and the VM was not shut down while it was blocked from starting.
    #[serde(default)]
    pub may_be_outdated: bool,
    /// Whether a disk is a qcow2 image whose external data file is a volume. As on a raw volume, writes by another host
    /// leave no trace.
    #[serde(default)]
    pub has_front_on_volume: bool,
    /// The VM's own images at the time of the view, of which [`Frozen::images`] may be clones. Empty if the service
    /// does not report them.
    #[serde(default)]
    pub originals: Vec<crate::service::Image>,
}

impl From<Frozen> for Instant {
    fn from(frozen: Frozen) -> Self {
        Self {
            frozen,
            views: Vec::new(),
            not_at_rest: None,
            at_rest_micros: 0,
            has_migrated: false,
            may_be_outdated: false,
            has_front_on_volume: false,
            originals: Vec::new(),
        }
    }
}

impl Instant {
    /// Creates a point-in-time view from `frozen` whose disks are read through `views`.
    pub fn viewed(frozen: Frozen, views: Vec<View>) -> Self {
        Self { views, ..Self::from(frozen) }
    }

    /// Returns the ID to pass to [`VmService::thaw`](crate::VmService::thaw).
    pub fn id(&self) -> FreezeId {
        self.frozen.freeze
    }
}

/// The NBD export of one disk in a point-in-time view. All reads fail once the view has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct View {
    /// The disk.
    pub target: DiskTarget,
    /// The server's unix socket.
    pub socket: PathBuf,
    /// The name of the export.
    pub export: String,
    /// The NBD meta context of a dirty bitmap that covers at least all writes since the mark in `Asked::since`. `None`
    /// if the changes are unknown.
    #[serde(default)]
    pub changed: Option<String>,
    /// Whether nothing was written since that mark, regardless of the server's bitmap. With [`Asked::skips_unchanged`],
    /// the server may not exist.
    #[serde(default)]
    pub unchanged: bool,
    /// The disk's image, if it can be read directly while the VM runs and all later writes are tracked. Needed only for
    /// a disk whose changes are unknown.
    #[serde(default)]
    pub direct: Option<DirectFile>,
    /// If the changes are unknown, the write maps that may have recorded them.
    #[serde(default)]
    pub write_map: Option<MapSpan>,
    /// The byte ranges that those maps have recorded. The agent fills this in, because it must ask the other hosts.
    #[serde(skip)]
    pub recorded: Option<Vec<Range<u64>>>,
}

/// The first and the last of the segments that have recorded a volume's writes since the mark in `Asked::since`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapSpan {
    /// The volume.
    pub volume: Volume,
    /// The position at the mark, on any host.
    pub from: MapPosition,
    /// This host's latest segment.
    pub to: SegmentId,
    /// Whether that segment is closed, so that nothing has watched the volume since.
    pub is_off: bool,
}

/// A guest's cumulative disk latency since its VM started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskWaits {
    /// The number of reads, writes and flushes.
    pub requests: u64,
    /// The total duration of the requests, in nanoseconds.
    pub nanos: u64,
}

/// The amount that a guest has written since its VM started. A block that was written twice counts twice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskWrites {
    /// The VM's uptime.
    pub seconds: u64,
    /// The number of bytes written to each disk.
    pub bytes: std::collections::BTreeMap<DiskTarget, u64>,
}

impl View {
    /// Creates the view of a disk whose changes are unknown.
    pub fn new(target: DiskTarget, socket: PathBuf, export: String) -> Self {
        Self { target, socket, export, changed: None, unchanged: false, direct: None, write_map: None, recorded: None }
    }

    /// Returns true if the changes since the requested mark (the dirty bitmap of an earlier view) are known.
    pub fn is_tracked(&self) -> bool {
        self.unchanged || self.changed.is_some() || self.recorded.is_some()
    }
}
