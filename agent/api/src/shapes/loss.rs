//! What a failover loses if the VM's site is dead, as opposed to cut off.

use landfall_proto::model;
use serde::{Deserialize, Serialize};

use crate::shapes::Utc;

/// The loss if a silent site died when it fell silent. If only the line is down, the VM goes on writing, and the loss is
/// the age of the recovery point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LossIfDied {
    /// When the site fell silent.
    pub at: Utc,
    /// The age of the recovery point then, rounded up.
    pub seconds: u64,
}

impl From<model::LossIfDied> for LossIfDied {
    fn from(model::LossIfDied { at, millis }: model::LossIfDied) -> Self {
        Self { at: at.into(), seconds: millis.div_ceil(1000) }
    }
}

/// A loss for people: `age`, and beside it `if_died` if there is one. `span` writes seconds.
pub fn text(age: u64, if_died: Option<LossIfDied>, span: impl Fn(u64) -> String) -> String {
    match if_died {
        Some(LossIfDied { at, seconds }) => {
            format!("{} if the VM's site failed at {at}; {} if only the link is down", span(seconds), span(age))
        }
        None => span(age),
    }
}
