//! The types that describe a freeze, which holds a VM's disks at one point in time.

use landfall_proto::message::control::Consistency;
use landfall_replica::image::Image;
use serde::{Deserialize, Serialize};

/// The ID of a freeze.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FreezeId(pub u64);

/// How a point-in-time view is preserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FreezeMethod {
    /// The VM keeps running, and reflink copies (`FICLONE`) or a backup job preserve the view.
    Cloned,
    /// The VM is paused until it is thawed.
    Stopped,
    /// The VM was off and is kept off.
    Off,
}

/// A point-in-time view of a VM's disks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frozen {
    /// The ID to pass to [`VmService::thaw`](crate::VmService::thaw).
    pub freeze: FreezeId,
    /// How the view is preserved.
    pub method: FreezeMethod,
    /// The consistency level of the resulting recovery point.
    pub consistency: Consistency,
    /// The images or clones to read, in the order of the VM's disks.
    pub images: Vec<Image>,
    /// The value of [`VmReport::run`](crate::service::VmReport::run) at the time of the freeze.
    pub run: u64,
}

/// How a freeze ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Thawed {
    /// Whether the view stayed valid until the thaw. False if the freeze expired or the VM was changed.
    pub held: bool,
    /// How long the VM was paused, in microseconds.
    pub stood_still_micros: u64,
}
