//! Types for the failover of a single VM: requests, plans and status.

use landfall_proto::id::{Fqdn, NodeName, VmId};
use landfall_proto::model::Side;
use serde::{Deserialize, Serialize};

use crate::shapes::failure::ErrorBody;
use crate::shapes::loss::LossIfDied;
use crate::shapes::next::{NextStep, Phase};
use crate::shapes::{Utc, WaitSeconds};

/// The action that a failover request performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum FailoverAction {
    /// Starts a test copy from a recovery point while replication continues. Run at the replica site.
    Test,
    /// Stops and deletes the test copy. Run at the replica site.
    StopTest,
    /// Stops the VM, sends its last changes and hands over the right to run it. Run at the primary site.
    Planned,
    /// Starts the replica from a recovery point without the primary's consent. Run at the replica site.
    Unplanned,
    /// Makes a failover final and deletes the other points, except kept and labelled ones. Run at the replica site.
    Complete,
    /// Cancels a failover. Run at the site that started it.
    Cancel,
    /// Reverses the direction of replication. Run at the site that now runs the VM.
    Reverse,
    /// Resolves a split brain by choosing which site's version of the VM to keep. Run at either site.
    Resolve,
    /// Deletes a retained branch. Run at the site that stores it.
    Discard,
}

/// The request of the `failover` commands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct FailoverRequest {
    /// The action to perform.
    pub action: FailoverAction,
    /// The recovery point to start from, by default the newest. For `test` and `unplanned` only.
    #[serde(default)]
    pub point: Option<u64>,
    /// The VM's name, as confirmation. Actions that stop a VM or lose data require either this or `yes`.
    #[serde(default)]
    pub name: Option<String>,
    /// Confirms the request without `name`.
    #[serde(default)]
    pub yes: bool,
    /// Overrides a safety check. For `unplanned`: proceeds even if the primary is reachable and running, or the point
    /// is damaged. For `cancel`: proceeds without the VM's host, which is permanently lost. For `planned`: proceeds
    /// even if the other site lacks memory or disk space.
    #[serde(default)]
    pub force: bool,
    /// Skips reading back a recovery point that has not been verified yet. For `test` and `unplanned` only.
    #[serde(default)]
    pub skip_verify: bool,
    /// The version of the VM to keep, relative to the site that receives the request. For `resolve` only.
    #[serde(default)]
    pub keep: Option<Side>,
    /// The ID of a retained branch (32 hex digits) for `discard` to delete, or for `test` or `unplanned` to start a
    /// copy of.
    #[serde(default)]
    pub branch: Option<String>,
    /// Reports what would be done, without changing anything.
    #[serde(default)]
    pub dry_run: bool,
    /// How long to wait for the action to take effect.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

impl From<FailoverAction> for FailoverRequest {
    fn from(action: FailoverAction) -> Self {
        Self {
            action,
            point: None,
            name: None,
            yes: false,
            force: false,
            skip_verify: false,
            dry_run: false,
            keep: None,
            branch: None,
            wait_seconds: None,
        }
    }
}

/// The kind of a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum FailoverWord {
    /// A test copy runs while replication continues.
    Test,
    /// The primary handed over the right to run the VM.
    Planned,
    /// The VM started without the primary's consent, which creates a branch.
    Unplanned,
}

/// The response to `failover status`: the progress of a failover as seen by the responding site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FailoverStatus {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// The kind of failover, or null if there is none.
    pub kind: Option<FailoverWord>,
    /// The current step, or `none`. At the replica site: `preparing`, `starting`, `running`, `stopped`, `stopping`,
    /// `completed`, `reversing`, `abandoning` or `returning`. At the primary site: `stopping`, `sending`, `held`,
    /// `released`, `recalling`, `departed`, `branched` or `yielded`. After `cluster recover`, the step is `unknown`
    /// until it is clear which site may run the VM.
    pub step: String,
    /// Whether this cluster has the right to run the VM.
    pub right_to_run: bool,
    /// The failover's ID, as 32 hex digits.
    pub promotion: Option<String>,
    /// The recovery point from which the VM started.
    pub point: Option<u64>,
    /// When `point` was last read back and verified, or null if it is unverified.
    pub point_verified_at: Option<Utc>,
    /// The progress of verifying `point` in the background while the VM runs.
    #[serde(default)]
    pub verified_percent: Option<u8>,
    /// When the failover started.
    pub started_at: Option<Utc>,
    /// The age of `point` when the failover started. Null if that is unknown because a clock is wrong.
    pub loss_seconds: Option<u64>,
    /// The data loss if the primary site has failed. Null unless that site was unreachable when the failover started.
    #[serde(default)]
    pub loss_if_died: Option<LossIfDied>,
    /// The size of the changes in newer recovery points. Excludes writes that were never replicated.
    pub loss_bytes: Option<u64>,
    /// The host that performs the failover.
    pub node: Option<NodeName>,
    /// The UUID under which the VM runs. A test copy has its own UUID.
    pub run_vm: Option<VmId>,
    /// The ID of the earlier failover from which this version of the VM descends, or null for the original VM.
    pub parent: Option<String>,
    /// The diverged version of the VM that the other site runs, if any (split brain).
    pub branch: Option<FailoverBranch>,
    /// The IDs of the branches retained here after a `resolve`. Each is stored in the replica's `branch-<id>`
    /// directory, and `discard` deletes it.
    pub branches: Vec<String>,
    /// Whether a test copy is running, independently of any other failover.
    pub test: bool,
    /// The current error, if any.
    pub fault: Option<ErrorBody>,
    /// The VM's phase.
    #[serde(default)]
    pub phase: Option<Phase>,
    /// The VM's next step, or null if no action is possible now.
    #[serde(default)]
    pub next: Option<NextStep>,
}

/// A diverged version of a VM that runs at the other site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FailoverBranch {
    /// The ID of the failover that created the branch, as 32 hex digits.
    pub promotion: String,
    /// The site that runs the branch.
    pub at: Fqdn,
    /// The recovery point from which the branch started.
    pub point: u64,
    /// When this site learned of the branch.
    pub since: Utc,
    /// Which site's version to keep, once decided.
    pub keep: Option<Side>,
}

/// The response to a failover request with `dry_run`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FailoverPlan {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// The requested action.
    pub action: FailoverAction,
    /// The recovery point from which the VM would start.
    pub point: Option<u64>,
    /// When `point` was taken, by the sender's clock.
    pub taken_at: Option<Utc>,
    /// When `point` was last read back and verified, or null if it is unverified.
    pub verified_at: Option<Utc>,
    /// The host that would perform the action.
    pub node: Option<NodeName>,
    /// How many seconds of the VM's writes would be lost. Null if that is unknown because a clock is wrong.
    pub loss_seconds: Option<u64>,
    /// The data loss if the primary site has failed. Null unless that site is known to be unreachable.
    #[serde(default)]
    pub loss_if_died: Option<LossIfDied>,
    /// Bytes of changes in newer points that would be lost.
    pub loss_bytes: Option<u64>,
    /// The command that would start the VM, as defined at the primary. Its image paths are replaced on start.
    pub command: Vec<String>,
    /// The steps that would be performed, in order.
    pub steps: Vec<String>,
    /// Warnings to consider before proceeding.
    pub warnings: Vec<String>,
    /// The errors that would prevent the action.
    pub blockers: Vec<ErrorBody>,
}

/// The response to a failover request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(untagged)]
pub enum FailoverAnswer {
    /// The response to a dry run.
    Plan(Box<FailoverPlan>),
    /// The response to any request other than a dry run.
    Status(Box<FailoverStatus>),
}
