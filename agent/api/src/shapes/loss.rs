//! The data loss of a failover if the VM's site has failed, rather than merely lost its link.

use landfall_proto::model;
use serde::{Deserialize, Serialize};

use crate::shapes::Utc;

/// The data loss if an unreachable site failed at the moment contact was lost. If only the link is down, the VM keeps
/// writing, and the loss is the full age of the recovery point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LossIfDied {
    /// When the site became unreachable.
    pub at: Utc,
    /// The age of the recovery point at that time, rounded up.
    pub seconds: u64,
}

impl From<model::LossIfDied> for LossIfDied {
    fn from(model::LossIfDied { at, millis }: model::LossIfDied) -> Self {
        Self { at: at.into(), seconds: millis.div_ceil(1000) }
    }
}

/// Describes a data loss of `age` seconds, along with `if_died`, the loss if the VM's unreachable site has failed.
/// `span` formats a number of seconds. If it gives the same text for both, that is returned alone.
pub fn text(age: u64, if_died: Option<LossIfDied>, span: impl Fn(u64) -> String) -> String {
    match if_died.filter(|loss| span(loss.seconds) != span(age)) {
        Some(LossIfDied { at, seconds }) => {
            format!("{} if the VM's site failed at {at}; {} if only the link is down", span(seconds), span(age))
        }
        None => span(age),
    }
}
