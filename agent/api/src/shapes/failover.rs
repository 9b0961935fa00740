//! Types for the failover of a single VM: requests, plans, status, restarts on another host, and retained branches. A
//! branch is a diverged version of a VM's disks, kept after another version won.

use std::path::PathBuf;

use landfall_proto::id::{Fqdn, NodeName, VmId};
use landfall_proto::message::site::KeptBranch;
use landfall_proto::model::{self, Side};
use serde::{Deserialize, Serialize};

use crate::shapes::failure::ErrorBody;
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
    #[serde(rename = "promotion")]
    pub id: Option<String>,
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
    #[serde(rename = "promotion")]
    pub id: String,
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

/// The exceptions to approve for one VM. They apply until the VM has failed back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct FailbackAllow {
    /// Allows an encrypted disk to fail back without encryption.
    pub unencrypted: bool,
    /// Allows overwriting the VM's images, even though a VM that cannot be checked may be using them.
    pub overwrite: bool,
    /// The VM's name, as a confirmation.
    pub name: Option<String>,
    /// Confirms the request without `name`.
    pub yes: bool,
}

/// The response to `failover allow`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FailbackAllowed {
    /// The VM's UUID.
    pub uuid: VmId,
    /// A description of what is now allowed.
    pub summary: String,
}

impl FailbackAllowed {
    /// Creates the response for the VM `uuid`.
    pub fn new(uuid: VmId, summary: String) -> Self {
        Self { uuid, summary }
    }
}

/// The request of `site failover --lost-host`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct LostHost {
    /// The failed host, which must be powered off.
    pub host: NodeName,
    /// The VMs to start, by name or UUID. If empty, all failed-over VMs of `host`.
    #[serde(default)]
    pub vms: Vec<String>,
    /// VMs to exclude.
    #[serde(default)]
    pub except: Vec<String>,
    /// Reports what would be done and what would be lost, without changing anything.
    #[serde(default)]
    pub dry_run: bool,
    /// The host's name, as confirmation. Required unless `yes` is set.
    #[serde(default)]
    pub name: Option<String>,
    /// Confirms the request without `name`.
    #[serde(default)]
    pub yes: bool,
}

impl LostHost {
    /// Creates an unconfirmed request for all failed-over VMs of `host`.
    pub fn new(host: NodeName) -> Self {
        Self { host, vms: Vec::new(), except: Vec::new(), dry_run: false, name: None, yes: false }
    }
}

/// The request of `vm move --restart` and `node drain --restart`, which restart failed-over VMs on another host without
/// data loss.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct Restart {
    /// The VM to move, by name or UUID. Specify either this or `from`.
    pub vm: Option<String>,
    /// The host from which to move all failed-over VMs.
    pub from: Option<NodeName>,
    /// The destination host, which must have the VM's second copy. Defaults to that host.
    pub to: Option<NodeName>,
    /// Moves the VMs even if the destination does not have enough memory.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub overcommit: bool,
    /// How long to wait for the VMs to start on the destination.
    pub wait_seconds: Option<WaitSeconds>,
}

/// A failed-over VM that is moving, or has moved, to another host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RestartedVm {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// The VM's new host.
    pub node: NodeName,
}

/// A retained branch, as listed by `failover status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BranchStatus {
    /// The branch ID, as 32 hex digits.
    pub branch: String,
    /// The host that stores the branch.
    pub node: NodeName,
    /// The recovery point on which the branch's images are based, or null if they are self-contained.
    pub point: Option<u64>,
    /// The paths of the branch's images on `node`.
    pub files: Vec<PathBuf>,
    /// When the branch will be deleted, or null if it remains until `failover discard`.
    pub expires_at: Option<Utc>,
    /// When the branch's images were last written. Null if `node` runs 0.7.0.
    #[serde(default)]
    pub written_at: Option<Utc>,
    /// The disk space that the branch uses on `node`. Null if `node` runs 0.7.0.
    #[serde(default)]
    pub bytes: Option<u64>,
}

impl BranchStatus {
    /// Creates the status of a branch stored on `node`.
    pub fn of(KeptBranch { id, point, files, expires_at, written_at, bytes }: KeptBranch, node: NodeName) -> Self {
        let files = files.into_iter().map(Into::into).collect();
        let [expires_at, written_at] = [expires_at, written_at.0].map(|at| at.map(Utc));
        Self { branch: id.to_string(), node, point, files, expires_at, written_at, bytes: bytes.0 }
    }
}

/// The request of `point export --branch`, which writes each disk as a raw image on the branch's host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BranchExport {
    /// The branch ID, as 32 hex digits.
    pub branch: String,
    /// The absolute path of the output directory, which is created if needed. Existing images are never overwritten.
    pub dir: PathBuf,
    /// The maximum time to wait, after which the export continues in the background. Unlimited by default.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

/// The response to `point export --branch`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BranchExported {
    /// The branch ID.
    pub branch: String,
    /// The host on which the images were written.
    pub node: NodeName,
    /// The paths of the exported images.
    pub files: Vec<PathBuf>,
}
