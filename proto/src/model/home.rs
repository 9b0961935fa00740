//! What a VM was at its home, for the day when it returns.

use serde::{Deserialize, Serialize};

use super::PromotionId;
use crate::id::NodeName;

/// The most bytes of a committed definition: with the rest of its command it fits into one control frame.
pub const HOME_DEFINITION_MAX: usize = 48 * 1024;

/// The libvirt definition that a VM had when it left its home. It is committed, so that every node of home has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HomeDefinition {
    /// The failover by which it left.
    pub left_by: PromotionId,
    /// The node that it ran on.
    pub node: NodeName,
    /// The domain's XML.
    pub xml: String,
}
