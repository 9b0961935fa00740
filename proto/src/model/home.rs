//! A VM's original definition at its home site, saved for the failback.

use serde::{Deserialize, Serialize};

use super::PromotionId;
use crate::id::NodeName;

/// The maximum size of a committed definition, chosen so that its command fits into a control frame.
pub const HOME_DEFINITION_MAX: usize = 48 * 1024;

/// The libvirt definition that a VM had when it left its home site. Committed, so that every node there has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HomeDefinition {
    /// The failover that moved the VM away.
    pub left_by: PromotionId,
    /// The node that the VM ran on.
    pub node: NodeName,
    /// The domain's XML.
    pub xml: String,
}
