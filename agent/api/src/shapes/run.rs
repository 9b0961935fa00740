//! Site runs: a failover, a move, a failback or a drill of all VMs.

use std::str::FromStr;

use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, NodeName, VmId};
pub use landfall_proto::model::{Goal, RunStep};
use serde::{Deserialize, Serialize};

use super::Utc;
use super::failure::ErrorBody;
use super::hex::RootHex;
use super::loss::LossIfDied;

/// A run by its number, or the last one that the request can be about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct RunSelector(pub Option<u64>);

impl FromStr for RunSelector {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let wrong = |_| Refusal::invalid("run", text, "specify a run number from `landfall site status`, or 'last'");
        if text.eq_ignore_ascii_case("last") { Ok(Self(None)) } else { text.parse().map(Some).map(Self).map_err(wrong) }
    }
}

/// `site failover`, `site failback` and `site drill`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct RunRequest {
    /// `failover`, `failback` or `drill`. It must be given.
    pub goal: Option<Goal>,
    /// For a failover: the site that the VMs leave, by its name or its CAP. If that is this site, they move without loss.
    pub site: Option<String>,
    /// The other site, if there are several.
    pub peer: Option<Fqdn>,
    /// The only VMs to take part, by name or UUID; by default all.
    pub vms: Vec<String>,
    /// VMs that take no part.
    pub except: Vec<String>,
    /// Each VM starts from its newest point before this time.
    pub before: Option<Utc>,
    /// When the VMs of a failback or a move restart.
    pub start_at: Option<Utc>,
    /// Starts VMs although they may run at their own site, or memory is short.
    pub force: bool,
    /// Reads no point back first, nor after a drill.
    pub skip_verify: bool,
    /// The VMs of a drill keep running until it is cancelled, for a day at most.
    pub keep: bool,
    /// Only says what would be done.
    pub dry_run: bool,
    /// The site's name or CAP as a confirmation: all but a drill need it, or `yes`.
    pub name: Option<String>,
    /// Asks for no name.
    pub yes: bool,
}

/// A [`RunRequest`] with further options. Its JSON is one object with the fields of both.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RunStart {
    /// What is asked.
    #[serde(flatten)]
    pub request: RunRequest,
    /// Starts VMs although memory is short. Unlike `force`, it lets none run twice.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub overcommit: bool,
    /// For a failback: the paired site that becomes the VMs' home.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<Fqdn>,
    /// For a failback: VMs of this site that go along, by name or UUID.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub with: Vec<String>,
}

impl From<RunRequest> for RunStart {
    fn from(request: RunRequest) -> Self {
        Self { request, ..Self::default() }
    }
}

/// `site cancel`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct RunCancel {
    /// Only says which run that is, and what would be lost.
    pub dry_run: bool,
    /// The site's name or CAP as a confirmation: a failover needs it, or `yes`.
    pub name: Option<String>,
    /// Asks for no name.
    pub yes: bool,
}

/// How a run stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum RunState {
    /// It has not begun: this is a dry run.
    Planned,
    /// It is under way, or is being taken back.
    Running,
    /// No VM has failed. In a drill, one at least has booted.
    Succeeded,
    /// A VM has failed, the run was given up, or a drill has proven nothing.
    Failed,
    /// An operator has taken it back.
    Cancelled,
}

/// A run, or this site's half of one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RunStatus {
    /// Its number at this site; null for a dry run.
    pub id: Option<u64>,
    /// What it is for.
    pub goal: Goal,
    /// How it stands.
    pub state: RunState,
    /// The site that the VMs leave.
    pub from: Fqdn,
    /// The site at which they start.
    pub to: Fqdn,
    /// Who began it.
    pub by: String,
    /// When it began.
    pub begun_at: Utc,
    /// When it ended; null also while the VMs of a drill are kept.
    pub ended_at: Option<Utc>,
    /// The time before which its points lie.
    pub before: Option<Utc>,
    /// When its VMs restart.
    pub start_at: Option<Utc>,
    /// From its beginning until the last VM was ready. For a failback or a move: from the first start.
    pub recovery_seconds: Option<u64>,
    /// One or two sentences: how it stands, and what comes next.
    pub summary: String,
    /// Its VMs in boot order.
    pub vms: Vec<RunVmStatus>,
    /// The names of the other site's VMs that have no replica.
    pub unprotected: Vec<String>,
    /// For a dry run: what the VMs would take of the nodes.
    pub memory: Vec<NodeMemory>,
    /// For a dry run: what to think of before.
    pub warnings: Vec<String>,
    /// For a dry run: why it would be refused.
    pub blockers: Vec<ErrorBody>,
    /// For a dry run: the name that confirms it; null if none is needed.
    pub confirm_with: Option<Fqdn>,
    /// Why it was given up.
    pub fault: Option<ErrorBody>,
}

/// What a run has found of a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum RunResult {
    /// Nothing yet.
    Pending,
    /// Its guest has answered.
    Booted,
    /// It runs, but nothing shows that its guest has booted.
    Unproven,
    /// It has not started, not answered, or is not protected again.
    Failed,
    /// It was off, and stays so.
    Off,
    /// It takes no part.
    LeftOut,
    /// The run was taken back.
    Cancelled,
}

/// One VM of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RunVmStatus {
    /// Its identity.
    pub uuid: VmId,
    /// Its name: data only.
    pub name: String,
    /// Its boot order.
    pub order: u8,
    /// How far it is.
    pub step: RunStep,
    /// Since when.
    pub since: Utc,
    /// What was found.
    pub result: RunResult,
    /// Both for people, in a few words.
    pub words: String,
    /// The node that starts it.
    pub node: Option<NodeName>,
    /// Its memory.
    pub memory_bytes: Option<u64>,
    /// The point that it starts from.
    pub point: Option<u64>,
    /// That point's root.
    pub root: Option<RootHex>,
    /// That point's age when the run began.
    pub loss_seconds: Option<u64>,
    /// The loss if its silent site is dead.
    pub loss_if_died: Option<LossIfDied>,
    /// When it last booted in a drill.
    pub proven_at: Option<Utc>,
    /// When it was seen to run.
    pub started_at: Option<Utc>,
    /// How long after that its guest answered.
    pub ready_seconds: Option<u64>,
    /// What has answered.
    pub proof: Option<String>,
    /// How long it took to read its point back after a drill; null if that was not done.
    pub verify_seconds: Option<u64>,
    /// The branch that keeps what its old copy wrote, until `failover discard`.
    pub branch: Option<String>,
    /// What to know of it, a sentence each.
    pub notes: Vec<String>,
    /// What holds it up.
    pub obstacle: Option<ErrorBody>,
    /// Why it has failed, or is left out.
    pub fault: Option<ErrorBody>,
}

/// What another site's VMs take of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeMemory {
    /// The node.
    pub node: NodeName,
    /// The memory of those VMs.
    pub needed_bytes: u64,
    /// The node's memory without a tenth and without its own running VMs.
    pub offered_bytes: u64,
}

/// `site report`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RunReport {
    /// The run.
    pub id: u64,
    /// One HTML file without scripts.
    pub html: String,
}
