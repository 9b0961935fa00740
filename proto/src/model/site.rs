//! Site runs. A *run* is a committed operation on many VMs, such as a failover or a drill, which the owner (leader)
//! executes as steps for the individual VMs. Includes the operator's choices for a run, and the events and results of
//! its hook scripts.

use serde::{Deserialize, Serialize};

use super::plan::truncate_text;
use crate::codes;
use crate::id::{DiskTarget, Epoch, Fqdn, MemberId, NodeName, UnixMillis, VmId, VmName};
use crate::level::{Form, Since};
use crate::model::{
    Boot, Dating, FailoverId, FailoverStep, GuestNetwork, HistoryStep, Label, LaunchImage, NetworkRule, PointName,
    Profile, Protection, Proven, Provenance, Rewind, RuleServers, SeenDisk, VmPlan,
};
use crate::refusal::{Class, Refusal, quoted};

/// The kind of operation that a site run performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Goal {
    /// The VMs' site is lost, and their replicas start.
    Failover,
    /// The VMs move to the other site without loss, and replicate back.
    Move,
    /// The VMs are protected again, move home, and replicate back.
    Failback,
    /// Copies of the VMs start on a test network.
    Drill,
    /// One VM's images are restored to an older state, at its own site.
    Restore,
    /// A VM that has moved to this site restarts from a point stored at this site.
    #[cfg_attr(feature = "schema", schemars(skip))]
    Rewind,
}

impl Serialize for Goal {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // JSON shows a rewind as a restore.
        serializer.serialize_unit_variant("Goal", *self as u32, self.word())
    }
}

impl Goal {
    /// Returns the goal's name, such as `failover`.
    pub fn word(self) -> &'static str {
        match self {
            Self::Failover => "failover",
            Self::Move => "move",
            Self::Failback => "failback",
            Self::Drill => "drill",
            Self::Restore | Self::Rewind => "restore",
        }
    }

    /// Returns true for both goals that `vm restore` uses.
    pub fn is_restore(self) -> bool {
        matches!(self, Self::Restore | Self::Rewind)
    }

    /// Returns true if both sites take part, each with its own half of the run.
    pub fn has_two_halves(self) -> bool {
        matches!(self, Self::Move | Self::Failback)
    }
}

/// A VM's step in a run. Steps only advance, and each goal skips some of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum RunStep {
    /// The VM is waiting for its turn.
    #[default]
    Waiting,
    /// The VM is being replicated to its destination site.
    Protecting,
    /// The destination site is writing the changes into the VM's original images.
    Writing,
    /// The VM is ready to move.
    Prepared,
    /// The VM is shutting down, and its last changes are being sent.
    Stopping,
    /// The VM is off, and the other site has all its writes.
    Stopped,
    /// The VM is being handed over to the other site. In a restore, its images are being written.
    Released,
    /// The VM is being started.
    Starting,
    /// The VM is running, but its guest has not responded yet.
    Booting,
    /// The guest has responded, or the run has stopped waiting for it.
    Booted,
    /// Replication is being re-established. In a drill, the recovery point is being verified.
    Finishing,
    /// The VM has reached the run's goal.
    Done,
    /// The VM failed to reach the run's goal.
    Failed,
    /// The run was cancelled.
    Cancelled,
    /// The VM is excluded from the run.
    LeftOut,
}

impl RunStep {
    /// Returns true for a final step. Only cancelling the run can still affect the VM.
    pub fn is_over(self) -> bool {
        self >= Self::Done
    }
}

/// The progress of one VM in a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The current step.
    pub step: RunStep,
    /// When the current step started.
    pub since: UnixMillis,
    /// How much of a long step is done.
    pub percent: Option<u8>,
    /// Whether the VM moves without being started, because it was off.
    pub stays_off: bool,
    /// The node that starts the VM.
    pub node: Option<NodeName>,
    /// The recovery point that the VM starts from.
    pub point: Option<PointName>,
    /// The capture time of `point`.
    pub taken_at: Option<UnixMillis>,
    /// The ID of the VM's failover or test.
    pub failover: Option<FailoverId>,
    /// When the VM was first seen running.
    pub started_at: Option<UnixMillis>,
    /// When the guest responded, and to which probe.
    #[serde(default, deserialize_with = "crate::received_text::clean")]
    pub proof: Option<(UnixMillis, String)>,
    /// When the point was verified, and the duration in milliseconds.
    pub verified: Option<(UnixMillis, u64)>,
    /// A warning about a VM that has nevertheless reached the goal.
    #[serde(default, deserialize_with = "crate::received_text::clean")]
    pub note: Option<String>,
    /// The branch that preserves the writes of the VM's old copy.
    pub branch: Option<FailoverId>,
    /// The error that currently blocks the VM, and when it first occurred.
    pub obstacle: Option<(Refusal, UnixMillis)>,
    /// Why the VM failed or was excluded.
    pub fault: Option<Refusal>,
    /// How much a failback had copied to the home site when `step` or `percent` last changed.
    pub copied_bytes: Since<10, u64>,
}

impl Progress {
    /// Returns a copy advanced to `step`, with the percentage and obstacle cleared.
    #[must_use]
    pub fn at(&self, step: RunStep, now: UnixMillis) -> Self {
        Self { step, since: now, percent: None, obstacle: None, ..self.clone() }
    }

    /// Truncates each text to `bytes`, because some texts come from guests or other sites.
    #[must_use]
    pub fn bounded(mut self, bytes: usize) -> Self {
        let proof = self.proof.as_mut().map(|(_, proof)| proof);
        self.note.iter_mut().chain(proof).for_each(|text| truncate_text(text, bytes));
        let obstacle = self.obstacle.as_mut().map(|(refusal, _)| refusal);
        self.fault.iter_mut().chain(obstacle).for_each(|refusal| truncate_refusal(refusal, bytes));
        self
    }
}

fn truncate_refusal(refusal: &mut Refusal, bytes: usize) {
    truncate_text(&mut refusal.code, 64);
    truncate_text(&mut refusal.message, bytes);
    refusal.field = None;
    refusal.remedy.iter_mut().for_each(|remedy| truncate_text(remedy, bytes));
}

/// One VM of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunVm {
    /// The VM.
    pub vm: VmId,
    /// The VM's name, for display only.
    pub name: VmName,
    /// The VM's boot settings at the start of the run.
    pub boot: Boot,
    /// The VM's progress.
    pub progress: Progress,
}

/// The operator's options for a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunOptions {
    /// Each VM starts from its newest point before this time.
    pub before: Option<UnixMillis>,
    /// The VMs move at this time.
    pub start_at: Option<UnixMillis>,
    /// Start VMs even if they may still run at their own site. Since level 7, also lets a restore write in place.
    pub force: bool,
    /// Skip verifying recovery points, both before a start and after a drill.
    pub skip_verify: bool,
    /// Leave a drill's VMs running. Since level 7, also retains a move's recovery points at the new site.
    pub keep: bool,
}

/// The record of a site run, or of this site's half if both sites take part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteRun {
    /// A random ID that both halves share.
    pub token: FailoverId,
    /// The kind of operation.
    pub goal: Goal,
    /// The other site.
    pub peer: Fqdn,
    /// Whether the VMs start at this site.
    pub arrives: bool,
    /// Who started the run.
    #[serde(deserialize_with = "crate::received_text::clean")]
    pub by: String,
    /// The operator's options.
    pub options: RunOptions,
    /// The start time.
    pub begun_at: UnixMillis,
    /// The end time.
    pub ended_at: Option<UnixMillis>,
    /// Whether the run was cancelled.
    pub cancelled: bool,
    /// The error that cancelled the run. `None` if an operator cancelled it.
    pub fault: Option<Refusal>,
    /// The run's VMs, in boot order.
    pub vms: Vec<RunVm>,
    /// The findings of `doctor` after the run, each as name and message.
    #[serde(default, deserialize_with = "crate::received_text::clean")]
    pub findings: Option<Vec<(String, String)>>,
}

impl SiteRun {
    /// The number of VMs whose rows always fit into one control frame or log entry.
    pub const VMS_PER_MESSAGE: usize = 200;
    /// The maximum number of VMs per run.
    pub const VMS_MAX: usize = 2_000;

    /// The maximum length of each text in a run, in bytes.
    pub const TEXT_MAX: usize = 500;

    /// Returns the row of `vm`.
    pub fn row(&self, vm: VmId) -> Option<&RunVm> {
        self.vms.iter().find(|row| row.vm == vm)
    }

    /// Returns the rows of the VMs that are not excluded.
    pub fn taking_part(&self) -> impl Iterator<Item = &RunVm> + Clone {
        self.vms.iter().filter(|row| row.progress.step != RunStep::LeftOut)
    }

    /// Returns true for a local failback, in which VMs failed over to their home site have yet to move into their
    /// original images.
    pub fn moves_in(&self) -> bool {
        self.vms.iter().any(|row| self.is_moving_in(row))
    }

    /// Returns true if this row's VM has yet to move into its original images in a local failback.
    pub fn is_moving_in(&self, RunVm { progress, .. }: &RunVm) -> bool {
        self.goal == Goal::Failback && self.arrives && progress.failover.is_some() && progress.step < RunStep::Released
    }

    /// Returns true if this row's VM is planned to fail back in rounds. The plan marks this by setting the row's point
    /// to the failover's point.
    pub fn plans_rounds(&self, RunVm { progress, .. }: &RunVm) -> bool {
        self.goal == Goal::Failback && progress.step == RunStep::Waiting && progress.point.is_some()
    }

    /// Returns true if a VM or the run itself has failed.
    pub fn has_failed(&self) -> bool {
        self.fault.is_some() || self.taking_part().any(|row| row.progress.fault.is_some())
    }

    /// Drops the findings and truncates the texts so that the run fits one frame. More texts mean a shorter limit.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        let count_texts = |Progress { proof, note, obstacle, fault, .. }: &Progress| {
            let refusals = usize::from(obstacle.is_some()) + usize::from(fault.is_some());
            usize::from(proof.is_some()) + usize::from(note.is_some()) + 2 * refusals
        };
        let count: usize = self.vms.iter().map(|row| count_texts(&row.progress)).sum();
        let budget = if self.vms.len() > Self::VMS_PER_MESSAGE { 240 * self.vms.len() } else { 16_000 };
        let bytes = (budget / count.max(1)).min(Self::TEXT_MAX);
        self.vms.iter_mut().for_each(|row| row.progress = std::mem::take(&mut row.progress).bounded(bytes));
        self.fault.iter_mut().for_each(|fault| truncate_refusal(fault, Self::TEXT_MAX));
        truncate_text(&mut self.by, 200);
        Self { findings: None, ..self }
    }
}

/// A change to the committed site-wide state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SiteChange {
    /// Sets or removes the policy of replicating every VM.
    Protect(Option<Protection>),
    /// Exempts a VM from the protection policy until its replication is enabled.
    Exempt(VmId),
    /// Sets a VM's boot order and readiness port.
    Boot(VmId, Boot),
    /// Records a VM's properties as observed by its sender.
    Profile(VmId, Profile),
    /// Records a peer's recovery plans for the VMs replicated to this site.
    Plans(Fqdn, Vec<(VmId, VmPlan)>),
    /// Records a peer's VMs that have no replica.
    Unprotected(Fqdn, Vec<VmName>),
    /// Records when this cluster's VMs last booted in a peer's drill.
    Proofs(Fqdn, Vec<(VmId, Proven)>),
    /// Begins a run, and gives it the next number.
    Begin(Box<SiteRun>),
    /// Advances one VM of a run, atomically with a step of its failover.
    Advance {
        /// The run's number.
        run: u64,
        /// The VM.
        vm: VmId,
        /// The VM's expected current step, which fences off late proposals from an earlier owner.
        from: RunStep,
        /// The VM's new progress.
        progress: Box<Progress>,
        /// The failover step to apply, if any.
        step: Option<Box<FailoverStep>>,
    },
    /// Allows the nodes to hand over a run's VMs, once all are off and fully replicated.
    Release(u64),
    /// Cancels a run. Carries the error that caused this, or `None` if an operator did.
    Cancel(u64, Option<Refusal>),
    /// Ends a run.
    End(u64),
    /// Records the findings of `doctor` after a run.
    Findings(u64, Vec<(String, String)>),
    /// Records the arrival of a recovery point at the replica host.
    Arrived {
        /// The replica.
        vm: VmId,
        /// The epoch of the replica host's assignment.
        epoch: Epoch,
        /// The replica's newest point.
        point: PointName,
        /// Whether to retain the point as a kept (daily or weekly) point.
        keep: bool,
        /// The kept points to release.
        drop: Vec<u64>,
    },
    /// Excludes disks from replication again once a VM is home, even if it had substitutes at the other site.
    ExcludedAgain {
        /// The VM.
        vm: VmId,
        /// The failover that brought the VM home.
        failover: FailoverId,
        /// The disks to exclude.
        disks: Vec<DiskTarget>,
    },
    /// Records the arrival times of points on the given replica host.
    Dated(MemberId, Vec<Dating>),
    /// Applies a lineage change to one VM.
    History(VmId, HistoryStep),
    /// Rewinds a waiting VM of a run to an older point.
    GoBack {
        /// The number of the run.
        run: u64,
        /// The VM.
        vm: VmId,
        /// The VM's new progress.
        progress: Box<Progress>,
        /// The point to go back to.
        rewind: Box<Rewind>,
    },
    /// A chunk of a run too large for one entry. The last chunk starts the run.
    BeginPart {
        /// The run, with the rows of this chunk.
        run: Box<SiteRun>,
        /// The number of rows in earlier chunks.
        offset: u32,
        /// The number of rows in all chunks.
        total: u32,
    },
    /// Replaces the set of replicated VMs that no longer exist at the given site, which may be this site.
    Gone(Fqdn, Vec<VmId>),
    /// Records whether a VM is transient, so that its host forgets it when it stops.
    Transient(VmId, bool),
    /// Records how many of a peer's VMs have no replica and are not exempt.
    Unexempt(Fqdn, u32),
    /// Records the origins of a peer's VMs.
    Provenances(Fqdn, Vec<Provenance>),
    /// Records whether a VM's replication is stuck until an operator fixes it.
    Stuck(VmId, bool),
    /// Blocks VMs from starting with the volumes that a node is about to write.
    Bar {
        /// The node that writes.
        host: MemberId,
        /// The VM.
        vm: VmId,
        /// The failover in which the VM left.
        failover: FailoverId,
        /// The volumes. An empty list unblocks.
        volumes: Vec<LaunchImage>,
    },
    /// Confirms that a node blocks its VMs from starting with some volumes, or reports why it cannot.
    Barred {
        /// The host that reports.
        host: MemberId,
        /// The VM whose volumes they are.
        vm: VmId,
        /// The volumes.
        volumes: Vec<LaunchImage>,
        /// Why the node cannot block them.
        failure: Option<Refusal>,
    },
    /// Records the guest network configurations of VMs of the given site, which may be this site.
    GuestNetworks(Fqdn, Vec<(VmId, GuestNetwork)>),
    /// Adds a subnet mapping rule with gateways or DNS servers.
    AddRule(NetworkRule, RuleServers),
    /// Records the results of a run's hook scripts for one event.
    Steps {
        /// The number of the run.
        run: u64,
        /// The event.
        moment: Moment,
        /// The result of each script.
        outcomes: Vec<StepOutcome>,
    },
    /// Labels a point of a replica.
    Label(VmId, Label),
    /// Removes the labels of points that an operator has deleted.
    Unlabel(VmId, Vec<PointName>),
    /// Advances a restore.
    Restored {
        /// The node that restores.
        host: MemberId,
        /// The number of the run.
        run: u64,
        /// The step that the restore must be at.
        from: RunStep,
        /// The new progress.
        progress: Box<Progress>,
    },
    /// Records a replica's disks.
    Disks {
        /// The VM.
        vm: VmId,
        /// The number of the first point that has these disks.
        since: u64,
        /// The disks.
        disks: Vec<SeenDisk>,
    },
    /// Records a pending start for a VM that a node is about to shut down for a move or restore.
    Owe {
        /// The node that will owe the start.
        host: MemberId,
        /// The VM.
        vm: VmId,
        /// The move or restore.
        operation: FailoverId,
    },
    /// Clears the pending start that a move or restore recorded for a VM.
    Settle(VmId, FailoverId),
    /// Unblocks a VM whose partially written images are consistent again, or were given up by an operator.
    Unbar(VmId),
    /// Records whether a peer has subnet mapping rules for this site's VMs.
    HasRules(Fqdn, bool),
    /// Allows a run to write changes in place, in batches, if they are too large to log first.
    InPlace(u64),
    /// Pauses a VM's replication for the given number of milliseconds.
    PauseFor(VmId, u64),
    /// Ends a VM's timed pause after it has expired.
    EndPause(VmId),
    /// Records that the home site started a VM that is failed over.
    TakenOver {
        /// The VM.
        vm: VmId,
        /// The failover.
        failover: FailoverId,
        /// When the VM was started. `None` withdraws the claim.
        at: Option<UnixMillis>,
    },
    /// Records an operator's consent for a VM's failback to this site.
    Allow(VmId, Consent),
    /// Like `BeginPart`, with the options of the run.
    BeginWith {
        /// The run, with the rows of this chunk.
        run: Box<SiteRun>,
        /// The number of rows in earlier chunks.
        offset: u32,
        /// The number of rows in all chunks.
        total: u32,
        /// The options.
        choices: RunChoices,
    },
    /// A step of a restore or of a failback, at the site of the replica.
    Recovery(VmId, crate::model::RecoveryStep),
    /// Replaces the list of disks that are excluded from the replication of this VM.
    Exclude(VmId, Vec<DiskTarget>),
    /// Records what is known about the version of a VM that an unplanned failover left behind.
    Diverged(VmId, crate::model::Divergence),
    /// Records that a restore on this node has given a disk a new image, which other nodes' definitions must use too.
    ImageReplaced {
        /// The host that reports.
        host: MemberId,
        /// The VM.
        vm: VmId,
        /// The new image.
        image: LaunchImage,
    },
    /// Confirms that this node has dealt with the new image of a disk.
    ImageFollowed {
        /// The host that reports.
        host: MemberId,
        /// The VM.
        vm: VmId,
        /// The new image.
        image: LaunchImage,
    },
    /// Records which disks are excluded, and what they are called now.
    FollowExclusions {
        /// The VM.
        vm: VmId,
        /// The names that must still be excluded for the change to apply.
        expected: Vec<DiskTarget>,
        /// The new exclusions.
        exclusions: crate::model::Exclusions,
    },
    /// Records or withdraws a primary's report that a VM's disks are older than its replica.
    Behind(VmId, Option<crate::model::BehindReport>),
    /// A step of moving a replica to another storage location.
    Storage(VmId, crate::model::StorageStep),
    /// Restarts the initial replication of a replica whose files are lost, if its epoch is still the given one.
    Rebuild(VmId, Epoch),
    /// Imports a replica's folder, or amends an import.
    Import(VmId, crate::replica_record::ImportStep),
    /// Records how much a replica's VM changes, or a step of the warning about an unusual amount.
    Changes(VmId, crate::unusual_change::ChangeStep),
    /// Changes what this site knows about a VM's third site.
    Extension(VmId, Box<crate::extension::ExtensionStep>),
    /// Sets or removes the third site of the protection rule.
    ExtendAll(Option<Fqdn>),
    /// Removes a replica whose default retention has expired, unless its replication has been enabled again.
    RetentionExpired(Form<10>, VmId),
    /// Records whether the other site has paused a VM's replication.
    PausedAtPeer(Form<10>, VmId, bool),
    /// Holds back the alerts about a peer, or else all, for some seconds from now. Zero ends that.
    Silence(Form<10>, Option<Fqdn>, u64),
    /// Records that an operator has stopped a primary that was already off.
    KeepOff(Form<10>, VmId),
}

/// A failback action that requires the consent of an operator at the VM's home site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Consent {
    /// Store an encrypted disk without encryption.
    Unencrypted,
    /// Overwrite the VM's images, although an unreachable host may be using them.
    Overwrite,
}

/// The operator's options for a site run, committed together with the run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunChoices {
    /// A failover may start VMs that still run at their own site.
    pub may_run_twice: bool,
    /// A move may begin although memory or disk space is short.
    pub overcommit: bool,
    /// Changes too large to log first are written directly to the images, in batches.
    pub in_place: bool,
    /// A restore does not save the VM's present state.
    pub no_undo: bool,
    /// A restore may delete a damaged image.
    pub discard_damaged: bool,
    /// The folder for the images that replace damaged ones.
    pub image_dir: Option<String>,
    /// A failback does not save the old copy: the VM's images at its home site, which it overwrites.
    pub discard_old_copy: bool,
    /// The plan of a failback has announced that it reads the disks of running VMs.
    pub reads_live_disks: bool,
    /// The disks that a restore overwrites although other disks had their names at its point.
    pub overwrite: Since<10, Vec<DiskTarget>>,
}

/// An event that triggers the hook scripts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Moment {
    /// The run has begun.
    Begin,
    /// The VM is ready.
    VmReady(VmId),
    /// The run is about to end.
    End,
}

impl Moment {
    /// Returns the event's name, which is a hook script's first argument.
    pub fn word(self) -> &'static str {
        match self {
            Self::Begin => "begin",
            Self::VmReady(_) => "vm-ready",
            Self::End => "end",
        }
    }
}

/// The result of one invocation of a hook script.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepOutcome {
    /// The script's file name.
    pub name: String,
    /// The exit code. `None` if the script did not run or was killed, as the last line of `output` explains.
    pub code: Option<i32>,
    /// The duration in milliseconds.
    pub millis: u64,
    /// The tail of the script's output.
    pub output: String,
}

impl StepOutcome {
    /// The maximum number of hook scripts per node.
    pub const STEPS_MAX: usize = 32;
    /// The total bytes of output retained from all scripts for one event.
    pub const OUTPUT_MAX: usize = 4_000;
    /// The code of [`StepOutcome::fault`].
    pub const FAILED: &str = codes::STEP_FAILED;

    /// Keeps the last `bytes` of the output.
    pub fn shorten(&mut self, bytes: usize) {
        self.output.drain(..self.output.ceil_char_boundary(self.output.len().saturating_sub(bytes)));
    }

    /// Returns the error to report in the run if the script failed at `moment`.
    pub fn fault(&self, moment: Moment) -> Option<Refusal> {
        let outcome = match self.code {
            Some(0) => return None,
            Some(code) => format!("exited with status {code}"),
            None => "failed".to_owned(),
        };
        let last_line = self.output.lines().map(str::trim).rfind(|line| !line.is_empty());
        let last_line =
            last_line.map(|line| format!(": {:.200}", line.replace(char::is_control, " "))).unwrap_or_default();
        let message = format!("the hook script {} {outcome} at {}{last_line}", quoted(&self.name), moment.word());
        let remedy = "run `landfall site report` at the site where the VMs start to see the script's output";
        Some(Refusal::new(Class::Failed, codes::STEP_FAILED, message).remedy(remedy))
    }
}

/// A hook script in a node's `steps.d` directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepFile {
    /// The file name.
    pub name: String,
    /// The hash of the file's content.
    pub hash: [u8; 32],
    /// Why the script cannot be run.
    pub fault: Option<Refusal>,
}
