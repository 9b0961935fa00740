//! A VM's phase and next step. The agent decides both, and the command line, web interface and alerts display them.

use landfall_proto::model::{Action, Side};
use serde::{Deserialize, Serialize};

/// A VM's stage in replication and failover, as seen by the responding site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The VM is not replicated.
    Unprotected,
    /// The VM is the copy started by a test failover.
    Test,
    /// The VM is replicated from this site.
    Sending,
    /// This site stores the VM's replica.
    Receiving,
    /// A planned failover is moving the VM away from this site.
    Leaving,
    /// The other site runs the VM, and the old copy here stays off.
    Left,
    /// Each site has its own version of the VM (split brain).
    Branched,
    /// The VM has failed over to this site, and has no replica at another site.
    FailedOver,
    /// The VM's failover to this site is being cancelled.
    Cancelling,
    /// The VM runs here, and its replication is being reversed.
    Reversing,
    /// The VM runs at the other site, and its old disks here have not yet become a replica.
    Returning,
    /// After `cluster recover`, this site does not know whether it may run the VM.
    RightUnknown,
    /// A phase introduced by a newer version.
    #[serde(other)]
    Other,
}

/// Whether a next step requires action from an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Need {
    /// An operator must act, because the VM may be down or has no replica.
    Due,
    /// No action is required. The step is a suggestion.
    Optional,
    /// Landfall or the other site must act. The step describes what is pending.
    #[serde(other)]
    Waiting,
}

/// The recommended next step for a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NextStep {
    /// Whether an operator must act.
    pub need: Need,
    /// Human-readable instructions, including the site and the commands.
    pub sentence: String,
    /// The site at which to run `action`.
    pub site: Side,
    /// The action to take, or null if only `sentence` describes the step.
    pub action: Option<Action>,
    /// Other actions that are possible at this site.
    pub alternatives: Vec<Action>,
}
