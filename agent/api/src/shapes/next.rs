//! Where a VM is and what comes next. The agent decides both; the command line, the page and alerts only display them.

use landfall_proto::model::Side;
use serde::{Deserialize, Serialize};

use crate::shapes::failover::FailoverAction;

/// Where a VM is, as the asked cluster knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// It is not replicated.
    Unprotected,
    /// It is the copy that a test failover runs.
    Test,
    /// It is replicated from here.
    Sending,
    /// This cluster keeps its replica.
    Receiving,
    /// A planned failover takes it from here.
    Leaving,
    /// The other cluster runs it, and the copy here stays off.
    Left,
    /// Both clusters have a version of it.
    Branched,
    /// It is failed over to this cluster, and has no replica.
    FailedOver,
    /// Its failover to this cluster is being taken back.
    Cancelling,
    /// It runs here, and its replication is being reversed.
    Reversing,
    /// It runs at the other cluster, and this one has only its old disks so far.
    Returning,
    /// Since `cluster recover`, this cluster does not know whether it may run it.
    RightUnknown,
    /// A phase of a newer version.
    #[serde(other)]
    Other,
}

/// Who has to act.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Need {
    /// A person: the VM may be down, or it has no replica.
    Due,
    /// Nobody. The step says what can be done.
    Optional,
    /// Landfall, or the other site. The step says what it waits for.
    #[serde(other)]
    Waiting,
}

/// What an operator can do with a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// `vm enable`.
    Enable,
    /// `failover test`.
    Test,
    /// `failover test --stop`.
    StopTest,
    /// `failover planned`.
    Planned,
    /// `failover unplanned`.
    Unplanned,
    /// `failover complete`.
    Complete,
    /// `failover cancel`.
    Cancel,
    /// `failover reverse`.
    Reverse,
    /// `failover resolve --keep here`.
    KeepHere,
    /// `failover resolve --keep there`.
    KeepThere,
    /// An action of a newer version.
    #[serde(other)]
    Other,
}

impl Action {
    /// The `action` and `keep` of its failover request; `None` if it is no verb of `failover`.
    pub fn request(self) -> Option<(FailoverAction, Option<Side>)> {
        Some(match self {
            Self::Test => (FailoverAction::Test, None),
            Self::StopTest => (FailoverAction::StopTest, None),
            Self::Planned => (FailoverAction::Planned, None),
            Self::Unplanned => (FailoverAction::Unplanned, None),
            Self::Complete => (FailoverAction::Complete, None),
            Self::Cancel => (FailoverAction::Cancel, None),
            Self::Reverse => (FailoverAction::Reverse, None),
            Self::KeepHere => (FailoverAction::Resolve, Some(Side::Here)),
            Self::KeepThere => (FailoverAction::Resolve, Some(Side::There)),
            Self::Enable | Self::Other => return None,
        })
    }
}

/// What comes next for a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NextStep {
    /// Who has to act.
    pub need: Need,
    /// The step for people, with its site and its commands.
    pub sentence: String,
    /// The site at which `action` is given.
    pub site: Side,
    /// What to do; null if `sentence` alone says it.
    pub action: Option<Action>,
    /// What else can be done, at this site.
    pub alternatives: Vec<Action>,
}
