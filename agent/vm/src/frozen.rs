//! A VM that is held at one instant.

use landfall_proto::message::control::Consistency;
use landfall_replica::image::Image;
use serde::{Deserialize, Serialize};

/// A freeze under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FreezeId(pub u64);

/// How an instant is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FreezeMethod {
    /// The VM runs again, and the instant is kept beside it: in copies by reference (FICLONE), or by a backup job.
    Cloned,
    /// The VM stands still until thawed.
    Stopped,
    /// The VM was off and is kept off.
    Off,
}

/// One instant of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frozen {
    /// For [`VmService::thaw`](crate::VmService::thaw).
    pub freeze: FreezeId,
    /// How it is held.
    pub method: FreezeMethod,
    /// What kind of point it makes.
    pub consistency: Consistency,
    /// What to read, in the order of the VM's disks: the images, or their clones.
    pub images: Vec<Image>,
    /// [`VmReport::run`](crate::service::VmReport::run) at the instant.
    pub run: u64,
}

/// How a freeze ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Thawed {
    /// Whether the instant held until now; false where the time was up first, or the VM was changed meanwhile.
    pub held: bool,
    /// For how long the VM stood still, in microseconds.
    pub stood_still_micros: u64,
}
