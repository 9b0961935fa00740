//! The number of older recovery points that a replica retains.

use landfall_proto::Refusal;
use serde::{Deserialize, Serialize};

/// The number of recovery points to keep in addition to the newest, 0 to 24 (Hyper-V: RecoveryHistory).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "u64", into = "u64")]
pub struct RecoveryPoints(u8);

impl RecoveryPoints {
    /// The maximum. A longer chain of overlays is three times slower to read than its base image.
    pub const MAX: u8 = 24;

    /// The number that `vm enable` and `site protect` keep unless they are given another.
    pub const STANDARD: Self = Self(12);

    /// Returns the number of points.
    pub const fn get(self) -> u8 {
        self.0
    }
}

impl TryFrom<u64> for RecoveryPoints {
    type Error = Refusal;
    fn try_from(points: u64) -> Result<Self, Refusal> {
        match u8::try_from(points) {
            Ok(points @ 0..=Self::MAX) => Ok(Self(points)),
            _ => Err(Refusal::invalid("recovery_points", &points.to_string(), "specify 0 to 24 older recovery points")),
        }
    }
}

impl From<RecoveryPoints> for u64 {
    fn from(points: RecoveryPoints) -> Self {
        points.0.into()
    }
}
