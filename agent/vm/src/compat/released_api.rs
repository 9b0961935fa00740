//! Items that Landfall no longer uses, but that the public API of version 0.5.0 includes.

use std::time::Duration;

use landfall_proto::Code;

pub use crate::service::{Startup as Run, StartupImage as RunImage};

/// The nominal lifetime of a status report. Unused: the agent considers the VM service `stopped` after four seconds.
pub const STATUS_TTL: Duration = Duration::from_secs(5);

/// The code of [`VmReport::fault`](crate::service::VmReport::fault) of a VM whose images have not been checked yet.
#[deprecated(note = "renamed to landfall_proto::Code::NotMeasured")]
pub const NOT_MEASURED: &str = Code::NotMeasured.word();
