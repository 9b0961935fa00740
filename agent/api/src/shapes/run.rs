//! Types for runs. A run is a site-wide operation on many VMs: a failover, move, failback or drill. Also has the types
//! of `site connect`, which reaches a drill's test VMs, and of `site resolve` and `site adopt`, which end a failover.

use std::collections::BTreeMap;
use std::mem::take;
use std::str::FromStr;

use landfall_proto::Refusal;
use landfall_proto::display::format_duration;
use landfall_proto::id::{Fqdn, NodeName, VmId};
use serde::{Deserialize, Serialize};

use super::failover::LossIfDied;
use super::failure::ErrorBody;
use super::values::RootHex;
use super::{Utc, WaitSeconds};
use crate::codes;

pub use landfall_proto::model::{Goal, RunStep};

/// Selects a run by number or, if `None`, the latest run to which the request applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct RunSelector(pub Option<u64>);

impl FromStr for RunSelector {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let invalid_error =
            |_| Refusal::invalid("run", text, "specify a run number from `landfall site status`, or 'last'");
        if text.eq_ignore_ascii_case("last") {
            Ok(Self(None))
        } else {
            text.parse().map(Some).map(Self).map_err(invalid_error)
        }
    }
}

/// The request of `site failover`, `site failback` and `site drill`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct RunRequest {
    /// The kind of run: `failover`, `failback` or `drill`. Required.
    pub goal: Option<Goal>,
    /// For a failover, the name or CAP of the site that the VMs leave. Naming this site moves them without data loss.
    pub site: Option<String>,
    /// The other site. Required if there are several.
    pub peer: Option<Fqdn>,
    /// The VMs to include, by name or UUID. Defaults to all.
    pub vms: Vec<String>,
    /// VMs to exclude.
    pub except: Vec<String>,
    /// Each VM starts from its newest point before this time.
    pub before: Option<Utc>,
    /// When the VMs of a failback or a move restart.
    pub start_at: Option<Utc>,
    /// Starts VMs even if they may still be running at their own site, or there is not enough memory.
    pub force: bool,
    /// Skips verifying recovery points, both before starting the VMs and after a drill.
    pub skip_verify: bool,
    /// Keeps a drill's VMs running until the drill is cancelled, for at most one day.
    pub keep: bool,
    /// Reports what would be done, without changing anything.
    pub dry_run: bool,
    /// The site's name or CAP, as confirmation. Required unless `yes` is set or the run is a drill.
    pub name: Option<String>,
    /// Confirms the request without `name`.
    pub yes: bool,
    /// Starts VMs even if there is not enough memory. Unlike `force`, this cannot cause a split brain.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub overcommit: bool,
    /// For a failback: the paired site that becomes the VMs' home.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<Fqdn>,
    /// For a failback: this site's own VMs to move along, by name or UUID.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub with: Vec<String>,
}

/// The request of `site cancel`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct RunCancel {
    /// The other site of the run. Required without a run number, if this site has runs with several sites.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<Fqdn>,
    /// Reports which run would be cancelled and what would be lost, without changing anything.
    pub dry_run: bool,
    /// The site's name or CAP, as confirmation. Required for a failover unless `yes` is set.
    pub name: Option<String>,
    /// Confirms the request without `name`.
    pub yes: bool,
}

/// The state of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum RunState {
    /// The result of a dry run. Nothing has started.
    Planned,
    /// The run is in progress or is being cancelled.
    Running,
    /// No VM failed. For a drill, at least one VM also booted.
    Succeeded,
    /// A VM failed, the run was aborted, or a drill could not confirm that any VM booted.
    Failed,
    /// An operator cancelled the run.
    Cancelled,
}

/// The state of a run in more detail than its `state`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum RunOutcome {
    /// The run is in progress, and its work is being undone.
    Cancelling,
    /// Nothing failed, but a VM has started without evidence that its guest booted.
    Unproven,
    /// The run is a drill that has succeeded.
    Passed,
    /// The run's `state` says it all.
    #[default]
    #[serde(other)]
    Plain,
}

/// The status of a run. For a run that involves both sites, this covers the local half.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RunStatus {
    /// The run's number at this site, or null for a dry run.
    pub id: Option<u64>,
    /// The kind of run.
    pub goal: Goal,
    /// The state of the run.
    pub state: RunState,
    /// The site that the VMs leave.
    pub from: Fqdn,
    /// The site at which the VMs start.
    pub to: Fqdn,
    /// Who started the run.
    pub by: String,
    /// When the run started.
    pub begun_at: Utc,
    /// When the run ended. Null while it is in progress or a drill's VMs are kept running.
    pub ended_at: Option<Utc>,
    /// The cutoff time for the recovery points that the run uses.
    pub before: Option<Utc>,
    /// When the VMs are scheduled to restart.
    pub start_at: Option<Utc>,
    /// The time from the start of the run until the last VM was ready. A failback or move counts from the first VM
    /// start.
    pub recovery_seconds: Option<u64>,
    /// A short description of the run's state and the next step.
    pub summary: String,
    /// The run's kind and number, such as `Planned failover 3`.
    #[serde(default)]
    pub title: String,
    /// How many VMs have which result, such as `12 VMs: 11 booted, 1 failed`.
    #[serde(default)]
    pub tally: String,
    /// The numbers behind `tally`.
    #[serde(default)]
    pub counts: RunCounts,
    /// The state in more detail.
    #[serde(default)]
    pub outcome: RunOutcome,
    /// The run's VMs, in boot order.
    pub vms: Vec<RunVmStatus>,
    /// The names of the other site's VMs that have no replica.
    pub unprotected: Vec<String>,
    /// For a failover: a sentence about the VMs that it does not cover, with their command, for each site that they
    /// belong to. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_covered: Vec<String>,
    /// For a dry run: what to say about the VMs, in order. Omitted otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outline: Option<RunOutline>,
    /// For a dry run: the memory that the VMs would need on each host.
    pub memory: Vec<NodeMemory>,
    /// For a dry run: warnings to consider before proceeding.
    pub warnings: Vec<String>,
    /// For a dry run: the errors that would prevent the run.
    pub blockers: Vec<ErrorBody>,
    /// For a dry run: the name required as confirmation, or null if none is needed.
    pub confirm_with: Option<Fqdn>,
    /// The error that aborted the run.
    pub fault: Option<ErrorBody>,
    /// The longest time from a VM's shutdown until it was ready again. Omitted if the run restarted no VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub downtime_seconds: Option<u64>,
    /// Whether the run can be cancelled by its number. Omitted if it cannot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cancellable: bool,
}

/// How many VMs of a run have which result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RunCounts {
    /// The VMs that are not left out, including those without a result yet.
    pub total: usize,
    /// The VMs whose guest responded.
    pub booted: usize,
    /// The VMs that run without evidence that their guest booted.
    pub unproven: usize,
    /// The VMs that failed.
    pub failed: usize,
    /// The VMs that stay off.
    pub off: usize,
    /// The VMs for which the run was cancelled.
    pub cancelled: usize,
}

impl RunCounts {
    /// Counts the results of `vms`.
    pub fn of(vms: &[RunVmStatus]) -> Self {
        let count = |result: RunResult| vms.iter().filter(|vm| vm.result == result).count();
        Self {
            total: vms.len() - count(RunResult::LeftOut),
            booted: count(RunResult::Booted),
            unproven: count(RunResult::Unproven),
            failed: count(RunResult::Failed),
            off: count(RunResult::Off),
            cancelled: count(RunResult::Cancelled),
        }
    }
}

/// What to say about the VMs of a run. What several VMs share is one line that begins with their names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RunOutline {
    /// The lines to show first: the VMs that would not start, and the worst data loss.
    pub first: Vec<String>,
    /// The other notes and obstacles.
    pub notes: Vec<String>,
}

impl RunOutline {
    /// Outlines `run`. The command line calls this too: after a package upgrade, the agent that still runs sends no
    /// outline, and a plan must not hide the VMs that it leaves out.
    pub fn of(run: &RunStatus) -> Self {
        let is_plan = run.state == RunState::Planned;
        let mut first = run.not_covered.clone();
        let unprotected = run.unprotected.join(", ");
        first.extend((!unprotected.is_empty()).then(|| format!("{unprotected}: left out: the VM has no replica")));
        let skipped = run.vms.iter().filter(|vm| is_plan && !vm.is_planned()).map(|vm| (vm.words.clone(), vm));
        for (words, vms) in group(skipped) {
            let remedy = vms[0].remedy().filter(|remedy| !words.contains(*remedy));
            let is_shared = vms.iter().all(|vm| vm.remedy() == vms[0].remedy());
            let example = if is_shared { String::new() } else { format!("for {}, ", vms[0].name) };
            let remedy = remedy.map(|remedy| format!("; {example}{remedy}")).unwrap_or_default();
            first.push(format!("{}: {words}{remedy}", names(&vms)));
        }
        first.extend(worst_loss(run).filter(|_| is_plan && !run.goal.has_two_halves()));
        let notes = run.vms.iter().flat_map(|vm| vm.remarks(is_plan).into_iter().map(move |note| (note, vm)));
        Self { first, notes: group(notes).iter().map(|(note, vms)| format!("{}: {note}", names(vms))).collect() }
    }
}

/// Collects the VMs of each text, in the order in which the texts first appear.
fn group<'a>(texts: impl Iterator<Item = (String, &'a RunVmStatus)>) -> Vec<(String, Vec<&'a RunVmStatus>)> {
    let (mut positions, mut groups) = (BTreeMap::new(), Vec::<(String, Vec<_>)>::new());
    for (text, vm) in texts {
        let position = *positions.entry(text.clone()).or_insert(groups.len());
        groups.extend((position == groups.len()).then_some((text, Vec::new())));
        groups[position].1.push(vm);
    }
    groups
}

fn names(vms: &[&RunVmStatus]) -> String {
    vms.iter().map(|vm| vm.name.as_str()).collect::<Vec<_>>().join(", ")
}

/// Names the VM that loses most, if there are several. A loss that is unknown may be the worst.
fn worst_loss(run: &RunStatus) -> Option<String> {
    let vms: Vec<_> = run.vms.iter().filter(|vm| vm.is_planned() && vm.point.is_some()).collect();
    let worst = vms.iter().rev().max_by_key(|vm| vm.expected_loss().unwrap_or(u64::MAX)).filter(|_| vms.len() > 1)?;
    let label = if run.goal == Goal::Drill { "Oldest recovery point" } else { "Worst data loss" };
    Some(format!("{label}: {} ({}).", worst.expected_loss().map_or("unknown".to_owned(), format_duration), worst.name))
}

/// A row of the list of runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RunSummary {
    /// The run's number at this site.
    pub id: u64,
    /// The kind of run.
    pub goal: Goal,
    /// The state of the run.
    pub state: RunState,
    /// The site that the VMs leave.
    pub from: Fqdn,
    /// The site at which the VMs start.
    pub to: Fqdn,
    /// Who started the run.
    pub by: String,
    /// When the run started.
    pub begun_at: Utc,
    /// When the run ended. Null while it is in progress or a drill's VMs are kept running.
    pub ended_at: Option<Utc>,
    /// A short description of the run's state and the next step.
    pub summary: String,
    /// The run's kind and number, such as `Planned failover 3`.
    #[serde(default)]
    pub title: String,
    /// The state in more detail.
    #[serde(default)]
    pub outcome: RunOutcome,
    /// The number of VMs that take part in the run.
    pub vm_count: usize,
    /// The names of the first three of them, in boot order.
    pub vm_names: Vec<String>,
    /// The longest time from a VM's shutdown until it was ready again. Null if the run restarted no VM.
    pub downtime_seconds: Option<u64>,
    /// Whether the run can be cancelled by its number. A finished failover can, until it is made final.
    pub cancellable: bool,
}

impl RunSummary {
    /// Summarizes run `id`.
    pub fn new(id: u64, mut run: RunStatus) -> Self {
        run.vms.retain(|vm| vm.step != RunStep::LeftOut);
        Self {
            id,
            goal: run.goal,
            state: run.state,
            from: run.from,
            to: run.to,
            by: run.by,
            begun_at: run.begun_at,
            ended_at: run.ended_at,
            summary: run.summary,
            title: run.title,
            outcome: run.outcome,
            vm_count: run.vms.len(),
            vm_names: run.vms.into_iter().take(3).map(|vm| vm.name).collect(),
            downtime_seconds: run.downtime_seconds,
            cancellable: run.cancellable,
        }
    }
}

/// The outcome of a run for one VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum RunResult {
    /// There is no outcome yet.
    Pending,
    /// The VM's guest responded.
    Booted,
    /// The VM is running, but there is no evidence that its guest booted.
    Unproven,
    /// The VM did not start, did not respond, or is not protected again.
    Failed,
    /// The VM was off and stays off.
    Off,
    /// The VM is excluded from the run.
    LeftOut,
    /// The run was cancelled.
    Cancelled,
}

/// One VM of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RunVmStatus {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// The VM's boot order.
    pub order: u8,
    /// The VM's current step.
    pub step: RunStep,
    /// When the VM reached `step`.
    pub since: Utc,
    /// The outcome for the VM.
    pub result: RunResult,
    /// Whether the VM is left out because the request did not select it.
    #[serde(default)]
    pub is_excepted: bool,
    /// A short description of `step` and `result`.
    pub words: String,
    /// The host that starts the VM.
    pub node: Option<NodeName>,
    /// The VM's memory size.
    pub memory_bytes: Option<u64>,
    /// The recovery point from which the VM starts.
    pub point: Option<u64>,
    /// When `point` was taken. Null in a failback or move.
    #[serde(default)]
    pub taken_at: Option<Utc>,
    /// The root hash of `point`.
    pub root: Option<RootHex>,
    /// The age of `point` when the run started. The plan of a failback has it only if the old copy's later writes will
    /// be saved as a branch. Null if it is unknown because a clock is wrong.
    pub loss_seconds: Option<u64>,
    /// The data loss if the VM's unreachable site has failed.
    pub loss_if_died: Option<LossIfDied>,
    /// When the VM last booted in a drill.
    pub proven_at: Option<Utc>,
    /// When the VM was first seen running.
    pub started_at: Option<Utc>,
    /// The time from `started_at` until the guest responded.
    pub ready_seconds: Option<u64>,
    /// The evidence that the guest booted, such as a port that responded.
    pub proof: Option<String>,
    /// The time taken to verify `point` after a drill, or null if it was not verified.
    pub verify_seconds: Option<u64>,
    /// The branch that preserves the writes of the VM's old copy until `failover discard`.
    pub branch: Option<String>,
    /// Human-readable notes about the VM.
    pub notes: Vec<String>,
    /// The problem that currently blocks the VM's progress.
    pub obstacle: Option<ErrorBody>,
    /// Why the VM failed or was excluded.
    pub fault: Option<ErrorBody>,
}

impl RunVmStatus {
    /// Returns true if a plan acts on the VM. For a VM that is already running, the plan only sets up protection.
    pub fn is_planned(&self) -> bool {
        matches!(self.result, RunResult::Pending | RunResult::Unproven)
    }

    /// Returns the seconds of writes that are lost, on the assumption that an unreachable site has failed.
    pub fn expected_loss(&self) -> Option<u64> {
        self.loss_if_died.map(|loss| loss.seconds).or(self.loss_seconds)
    }

    fn remedy(&self) -> Option<&str> {
        self.fault.as_ref()?.remedy.as_deref()
    }

    /// Returns the VM's notes, branch and obstacle. A plan has given the remedy already.
    fn remarks(&self, is_plan: bool) -> Vec<String> {
        let notes = self.notes.iter().filter(|note| !is_plan || self.remedy() != Some(note.as_str()));
        // A note already mentions a branch that is kept at the other site.
        let branch = self.branch.iter().filter(|id| !self.notes.iter().any(|note| note.contains(*id)));
        let branch = branch.map(|id| format!("changes made by the VM's old copy are saved as branch {id}"));
        notes.cloned().chain(branch).chain(self.obstacle.iter().map(ErrorBody::with_remedy)).collect()
    }
}

/// The memory that another site's VMs need on one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeMemory {
    /// The host's name.
    pub node: NodeName,
    /// The total memory of the VMs that would start on the host.
    pub needed_bytes: u64,
    /// The host's memory, minus a 10 % reserve and the memory of its own running VMs.
    pub offered_bytes: u64,
}

/// The response to `site report`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RunReport {
    /// The run's number.
    pub id: u64,
    /// The report as a single HTML document without scripts.
    pub html: String,
}

/// The request of `site failback`, with all options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct FailbackStart {
    /// The VMs, the time and the confirmation.
    pub run: RunRequest,
    /// Starts VMs even if there is not enough memory.
    pub overcommit: bool,
    /// The paired site that becomes the VMs' home.
    pub to: Option<Fqdn>,
    /// This site's own VMs to move along with the failback, by name or UUID.
    pub with: Vec<String>,
    /// Writes the differences in batches if there is not enough disk space to log them all first.
    pub in_place: bool,
    /// Overwrites the old copies without saving them at the other site.
    pub discard_old_copy: bool,
}

impl From<RunRequest> for FailbackStart {
    fn from(mut run: RunRequest) -> Self {
        Self {
            overcommit: take(&mut run.overcommit),
            to: run.to.take(),
            with: take(&mut run.with),
            run,
            ..Self::default()
        }
    }
}

/// The maximum size of one chunk in bytes.
pub const PIECE_MAX: usize = 32 << 10;
/// The error code returned when too many connections are open.
pub const TOO_MANY: &str = codes::TOO_MANY_CONNECTIONS;

/// An operation on a TCP connection to a test VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "action", rename_all = "snake_case", deny_unknown_fields)]
pub enum ConnectionRequest {
    /// Checks whether the port is open.
    Try {
        /// The test VM's TCP port.
        port: u16,
    },
    /// Opens a connection, which is closed after two minutes without a request.
    Open {
        /// The test VM's TCP port.
        port: u16,
    },
    /// Sends as much data as the test VM accepts within one second.
    Send {
        /// The connection ID.
        connection: u64,
        /// The number of bytes sent so far.
        offset: u64,
        /// At most 32 KiB, in Base64. An empty string shuts down the sending direction.
        data: String,
    },
    /// Waits up to one second for data from the test VM.
    Receive {
        /// The connection ID.
        connection: u64,
        /// The number of bytes received so far.
        offset: u64,
    },
    /// Closes the connection.
    Close {
        /// The connection ID.
        connection: u64,
    },
}

/// The result of an operation on a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ConnectionStatus {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The connection ID.
    pub connection: u64,
    /// The number of bytes that this request sent.
    pub sent: u64,
    /// The received data, in Base64.
    pub data: String,
    /// Whether the test VM has closed its side of the connection.
    pub has_ended: bool,
}

/// The request of `site resolve`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct SiteResolve {
    /// The name or CAP of the site whose versions are kept.
    pub keep: String,
    /// Resolves only the VMs of this site. Required without `vms`, if VMs of several other sites would be resolved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<Fqdn>,
    /// The VMs to resolve, by name or UUID. By default, all VMs in a split brain, but an old copy that has not become a
    /// second version is kept only if it is listed here.
    pub vms: Vec<String>,
    /// VMs not to resolve, by name or UUID.
    pub except: Vec<String>,
    /// Reports what would be done, without changing anything.
    pub dry_run: bool,
    /// The name or CAP of the site whose versions are kept, as confirmation. Required unless `yes` is set.
    pub name: Option<String>,
    /// Confirms the request without `name`.
    pub yes: bool,
    /// How long to wait until the other versions have stopped.
    pub wait_seconds: Option<WaitSeconds>,
}

/// The response to `site resolve` or its dry run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SiteResolved {
    /// The site whose versions are kept.
    pub keep: Fqdn,
    /// The resolved VMs.
    pub vms: Vec<ResolvedVm>,
    /// What the operator should know before confirming.
    pub warnings: Vec<String>,
    /// What to do afterwards.
    pub next: Vec<String>,
}

impl SiteResolved {
    /// Creates a response without VMs.
    pub fn new(keep: Fqdn) -> Self {
        Self { keep, vms: Vec::new(), warnings: Vec::new(), next: Vec::new() }
    }
}

/// A VM of which one version is kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ResolvedVm {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// What each version has done since the failover, one sentence for each.
    pub versions: Vec<String>,
    /// The figures behind `versions`, for each site that has reported them.
    #[serde(default)]
    pub activity: Vec<VersionStatus>,
}

impl ResolvedVm {
    /// Creates the entry of the VM `uuid`.
    pub fn new(uuid: VmId, name: String, versions: Vec<String>) -> Self {
        Self { uuid, name, versions, activity: Vec::new() }
    }
}

/// What the version of a VM at one site has done since the failover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VersionStatus {
    /// The site that has this version.
    pub site: Fqdn,
    /// Whether this version is kept. The other one is saved as a branch.
    pub is_kept: bool,
    /// Whether it is running now.
    pub is_running: bool,
    /// Whether it was running when the failover began, and kept running.
    pub ran_through: bool,
    /// How long it has run.
    pub ran_seconds: u64,
    /// About how much its guest has written, or null if that is unknown.
    pub written_bytes: Option<u64>,
    /// Whether it may also have run unobserved, so that the figures are lower bounds.
    pub has_gaps: bool,
}

impl VersionStatus {
    /// Creates the entry of a version that has not run.
    pub fn new(site: Fqdn, is_kept: bool) -> Self {
        Self {
            site,
            is_kept,
            is_running: false,
            ran_through: false,
            ran_seconds: 0,
            written_bytes: None,
            has_gaps: false,
        }
    }
}

/// The request of `site adopt`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct SiteAdopt {
    /// The name or CAP of the VMs' home site. Required if VMs from several sites run here.
    pub site: Option<String>,
    /// VMs not to adopt, by name or UUID.
    pub except: Vec<String>,
    /// Reports what would be done, without changing anything.
    pub dry_run: bool,
    /// The home site's name or CAP, as confirmation. Required unless `yes` is set.
    pub name: Option<String>,
    /// Confirms the request without `name`.
    pub yes: bool,
}

/// The response to `site adopt` or its dry run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SiteAdopted {
    /// The VMs' former home site.
    pub from: Fqdn,
    /// The adopted VMs.
    pub vms: Vec<AdoptedVm>,
}

/// A VM that has this site as its home.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AdoptedVm {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// The site to which the VM replicates, or null if it has no replica.
    pub replicates_to: Option<Fqdn>,
}

/// The request of `site start`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct SiteStart {
    /// The site at which the failover was cancelled. Defaults to every paired site.
    pub peer: Option<Fqdn>,
    /// VMs not to start, by name or UUID.
    pub except: Vec<String>,
    /// Lists the VMs without starting them.
    pub dry_run: bool,
}

/// The response to `site start` or its dry run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SiteStarted {
    /// The VMs that were left off, in boot order.
    pub vms: Vec<StartedVm>,
    /// Why other VMs may still be off.
    pub warnings: Vec<String>,
}

/// A VM that `site start` starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StartedVm {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// The VM's boot order.
    pub order: u8,
    /// Why the VM did not start.
    pub fault: Option<ErrorBody>,
}
