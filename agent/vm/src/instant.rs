//! One instant of a VM, and what was written since an earlier one: what a VM service can offer beside a freeze.

use std::path::PathBuf;

use landfall_proto::id::{DiskTarget, Root};
pub use landfall_proto::message::reading::Note;
use landfall_replica::image::DirectFile;
use serde::{Deserialize, Serialize};

use crate::service::{FreezeId, Frozen};

/// What a VM service can do beside what every one can.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Abilities {
    /// The images of a running VM cannot be read as files, because its process keeps parts of them in memory. The agent
    /// reads them in short instants, also for first copies and comparisons.
    pub reads_by_instants: bool,
    /// Guests can be asked to bring their file systems to rest.
    pub application_points: bool,
    /// A VM is a definition that names each of its disks, and that travels in the disk `machine`. So one disk can get
    /// another image, volumes can be barred, and several hosts may have a definition of the same VM.
    pub defines_vms: bool,
    /// The adapters of a test can be connected to the agent's test network.
    pub connects_tests: bool,
}

impl Abilities {
    /// Those of a service whose running VMs are read only in instants.
    pub fn reading_by_instants(application_points: bool) -> Self {
        Self { reads_by_instants: true, application_points, ..Self::default() }
    }

    /// These, and those that the `libvirt` service has always had but declares only since version 0.4.0.
    pub(crate) fn with_those_of_libvirt(self) -> Self {
        Self { defines_vms: true, connects_tests: true, ..self }
    }
}

/// The name of an instant: the content root of the point that it made, or a random number if it made none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Mark(pub Root);

/// What is wanted of an instant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Asked {
    /// Report what has changed since this mark.
    pub since: Option<Mark>,
    /// Bring the guest's file systems to rest. If that fails, the instant is taken all the same, as after a power cut,
    /// and [`Frozen::consistency`] says so.
    pub application: bool,
    /// Nothing will be read of a disk that is [`View::unchanged`], so no server need show it.
    pub skips_unchanged: bool,
}

impl Asked {
    /// An instant with what was written since `mark`.
    pub fn since(mark: Option<Mark>) -> Self {
        Self { since: mark, ..Self::default() }
    }
}

/// One instant of a VM, and where its disks are read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Instant {
    /// What every freeze reports.
    #[serde(flatten)]
    pub frozen: Frozen,
    /// The disks that are read from a server. A disk that is not listed here is read from its image.
    #[serde(default)]
    pub views: Vec<View>,
    /// Why the guest's file systems were not at rest although that was asked for.
    #[serde(default)]
    pub not_at_rest: Option<String>,
    /// For how long the guest's file systems were frozen at most, in microseconds.
    #[serde(default)]
    pub at_rest_micros: u64,
    /// Whether the VM is off here only because it has migrated to another host. It may still run there.
    #[serde(default)]
    pub has_migrated: bool,
    /// Whether another host's definition of the VM may have newer disks. These are not known to be shared, and the VM is
    /// off for another reason than its lock.
    #[serde(default)]
    pub may_be_outdated: bool,
    /// Whether a disk stores its bitmaps in a qcow2 file of this host, and its data in an external file or volume. Another
    /// host could write that data without setting a bit.
    #[serde(default)]
    pub has_local_front: bool,
    /// The images that the VM itself has at this instant, of which [`Frozen::images`] may be clones. Empty if the
    /// service does not say.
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
            has_local_front: false,
            originals: Vec::new(),
        }
    }
}

impl Instant {
    /// The instant `frozen`, read through `views`.
    pub fn viewed(frozen: Frozen, views: Vec<View>) -> Self {
        Self { views, ..Self::from(frozen) }
    }

    /// For [`VmService::thaw`](crate::VmService::thaw).
    pub fn id(&self) -> FreezeId {
        self.frozen.freeze
    }
}

/// A disk on an NBD server, as it was at the instant. Every read fails once that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct View {
    /// The disk.
    pub target: DiskTarget,
    /// The server's unix socket.
    pub socket: PathBuf,
    /// The name of the export.
    pub export: String,
    /// The meta context whose set bits cover everything that was written since the mark; it may cover more. `None` if
    /// that is not known.
    #[serde(default)]
    pub changed: Option<String>,
    /// Nothing was written since the mark, whatever the server says. With [`Asked::skips_unchanged`] there may be none.
    #[serde(default)]
    pub unchanged: bool,
    /// The disk's image, if that can be read while the VM runs, and its writes are recorded from this instant on. Only a
    /// disk whose changes are not known needs that.
    #[serde(default)]
    pub direct: Option<DirectFile>,
}

/// How long a guest has waited for its disks since its VM has started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskWaits {
    /// Its reads, writes and flushes.
    pub requests: u64,
    /// The time that they have taken together, in nanoseconds.
    pub nanos: u64,
}

/// What a guest has written since its VM has started. A block that it has written twice counts twice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskWrites {
    /// For how long the VM has run.
    pub seconds: u64,
    /// The bytes, by disk.
    pub bytes: std::collections::BTreeMap<DiskTarget, u64>,
}

impl View {
    /// A disk whose changes are not known.
    pub fn new(target: DiskTarget, socket: PathBuf, export: String) -> Self {
        Self { target, socket, export, changed: None, unchanged: false, direct: None }
    }

    /// Whether it is known what was written since the mark.
    pub fn is_tracked(&self) -> bool {
        self.unchanged || self.changed.is_some()
    }
}
