//! A site run: one committed goal for many VMs, which the owner carries out by the steps that single VMs have.

use serde::{Deserialize, Serialize};

use super::plan::shorten;
use crate::feature;
use crate::id::{DiskTarget, Epoch, Fqdn, MemberId, NodeName, UnixMillis, VmId, VmName};
use crate::level::{Form, Level};
use crate::model::{
    Boot, Dating, FailoverStep, GuestNetwork, HistoryStep, Label, LaunchImage, Moment, NetworkRule, PointName, Profile,
    PromotionId, Protection, Proven, Provenance, Rewind, RuleServers, SeenDisk, StepOutcome, VmPlan,
};
use crate::refusal::Refusal;

/// What a run is for.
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
    /// One VM gets an older state in its own images, at its own site.
    Restore,
    /// A restore of a VM that has come to this site: it starts again from a point that this site has.
    #[cfg_attr(feature = "schema", schemars(skip))]
    Rewind,
}

impl Serialize for Goal {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            _ if serializer.is_human_readable() => {}
            Self::Restore => crate::level::need(Level(5)),
            Self::Rewind => crate::level::need(Level(6)),
            Self::Failover | Self::Move | Self::Failback | Self::Drill => {}
        }
        serializer.serialize_unit_variant("Goal", *self as u32, self.word())
    }
}

impl Goal {
    /// It as a noun.
    pub fn word(self) -> &'static str {
        match self {
            Self::Failover => "failover",
            Self::Move => "move",
            Self::Failback => "failback",
            Self::Drill => "drill",
            Self::Restore | Self::Rewind => "restore",
        }
    }

    /// Whether it is one of the two ways of `vm restore`.
    pub fn is_restore(self) -> bool {
        matches!(self, Self::Restore | Self::Rewind)
    }

    /// Whether both sites take part, each with a run of its own.
    pub fn has_two_halves(self) -> bool {
        matches!(self, Self::Move | Self::Failback)
    }
}

/// How far a VM is in a run. It only moves forward, and each goal skips some steps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum RunStep {
    /// It waits for its turn.
    #[default]
    Waiting,
    /// It gets a replica at the site that it will move to.
    Protecting,
    /// That site writes the differences into the VM's own images.
    Writing,
    /// It can move.
    Prepared,
    /// It shuts down, and its last changes are sent.
    Stopping,
    /// It is off, and the other site has all that it wrote.
    Stopped,
    /// The right to run it goes to the other site; in a restore, its images are written.
    Released,
    /// It is being started.
    Starting,
    /// It runs, and has not answered yet.
    Booting,
    /// It has answered, or is not waited for any more.
    Booted,
    /// It is protected again; in a drill, its point is read back.
    Finishing,
    /// It has reached the goal.
    Done,
    /// It has not.
    Failed,
    /// The run was cancelled.
    Cancelled,
    /// It takes no part.
    LeftOut,
}

impl RunStep {
    /// Whether the run does nothing more for the VM, unless it is cancelled.
    pub fn is_over(self) -> bool {
        self >= Self::Done
    }
}

/// What a run knows of one VM so far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// How far it is.
    pub step: RunStep,
    /// Since when.
    pub since: UnixMillis,
    /// How much of a long step is done.
    pub percent: Option<u8>,
    /// Whether it moves without being started, because it was off.
    pub stays_off: bool,
    /// The node that starts it.
    pub node: Option<NodeName>,
    /// The point that it starts from.
    pub point: Option<PointName>,
    /// The instant of that point.
    pub taken_at: Option<UnixMillis>,
    /// Its failover or test.
    pub failover: Option<PromotionId>,
    /// When it was seen to run.
    pub started_at: Option<UnixMillis>,
    /// When it answered, and how.
    pub proof: Option<(UnixMillis, String)>,
    /// When its point had been read back, and how many milliseconds that took.
    pub verified: Option<(UnixMillis, u64)>,
    /// What is not as it should be, although the VM has reached the goal.
    pub note: Option<String>,
    /// The branch that keeps what its old copy wrote.
    pub branch: Option<PromotionId>,
    /// What holds it up, and since when.
    pub obstacle: Option<(Refusal, UnixMillis)>,
    /// Why it has failed, or is left out.
    pub fault: Option<Refusal>,
}

impl Progress {
    /// The same at the next `step`.
    #[must_use]
    pub fn at(&self, step: RunStep, now: UnixMillis) -> Self {
        Self { step, since: now, percent: None, obstacle: None, ..self.clone() }
    }

    /// The same with texts of at most `bytes` each: guests and other sites write some of them.
    #[must_use]
    pub fn bounded(mut self, bytes: usize) -> Self {
        let proof = self.proof.as_mut().map(|(_, proof)| proof);
        self.note.iter_mut().chain(proof).for_each(|text| shorten(text, bytes));
        let obstacle = self.obstacle.as_mut().map(|(refusal, _)| refusal);
        self.fault.iter_mut().chain(obstacle).for_each(|refusal| shorten_refusal(refusal, bytes));
        self
    }
}

fn shorten_refusal(refusal: &mut Refusal, bytes: usize) {
    shorten(&mut refusal.code, 64);
    shorten(&mut refusal.message, bytes);
    refusal.field = None;
    refusal.remedy.iter_mut().for_each(|remedy| shorten(remedy, bytes));
}

/// One VM of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunVm {
    /// The VM.
    pub vm: VmId,
    /// Its name: data only.
    pub name: VmName,
    /// Its order and port when the run began.
    pub boot: Boot,
    /// How far it is.
    pub progress: Progress,
}

/// What an operator has asked of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunOptions {
    /// Each VM starts from its newest point before this time.
    pub before: Option<UnixMillis>,
    /// The VMs move at this time.
    pub start_at: Option<UnixMillis>,
    /// VMs start although they may run at their own site. Since level 7, a restore may write in place.
    pub force: bool,
    /// No point is read back before its VM starts, nor after a drill.
    pub skip_verify: bool,
    /// The VMs of a drill keep running. Since level 7, those of a move keep their points at the new site.
    pub keep: bool,
}

/// A run, or this site's half of one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteRun {
    /// Random, and the same in both halves.
    pub token: PromotionId,
    /// What it is for.
    pub goal: Goal,
    /// The other site.
    pub peer: Fqdn,
    /// Whether the VMs start at this site.
    pub arrives: bool,
    /// Who began it.
    pub by: String,
    /// What was asked.
    pub options: RunOptions,
    /// When it began.
    pub begun_at: UnixMillis,
    /// When it ended.
    pub ended_at: Option<UnixMillis>,
    /// Whether it is taken back.
    pub cancelled: bool,
    /// Why it was taken back, if no person did that.
    pub fault: Option<Refusal>,
    /// Its VMs in boot order.
    pub vms: Vec<RunVm>,
    /// What `doctor` found after its end: the name of each finding, and its message.
    pub findings: Option<Vec<(String, String)>>,
}

impl SiteRun {
    /// The most VMs of a run below level 5, where it travels in one control frame.
    pub const VMS_MAX: usize = 200;
    /// The most VMs of a run from level 5 on.
    pub const VMS_MAX_SINCE_5: usize = 2_000;

    /// The most bytes of a text in it.
    pub const TEXT_MAX: usize = 500;

    /// The most VMs of a run at `level`.
    pub fn vms_max(level: Level) -> usize {
        if level >= feature::LARGE_RUNS { Self::VMS_MAX_SINCE_5 } else { Self::VMS_MAX }
    }

    /// The row of a VM.
    pub fn row(&self, vm: VmId) -> Option<&RunVm> {
        self.vms.iter().find(|row| row.vm == vm)
    }

    /// The rows that take part.
    pub fn taking_part(&self) -> impl Iterator<Item = &RunVm> + Clone {
        self.vms.iter().filter(|row| row.progress.step != RunStep::LeftOut)
    }

    /// Whether it is a failback without another half: VMs that were failed over to their home are yet to get their images.
    pub fn moves_in(&self) -> bool {
        self.vms.iter().any(|row| self.is_moving_in(row))
    }

    /// Whether `row` is one of those VMs.
    pub fn is_moving_in(&self, RunVm { progress, .. }: &RunVm) -> bool {
        self.goal == Goal::Failback && self.arrives && progress.failover.is_some() && progress.step < RunStep::Released
    }

    /// Whether the plan of a failback brings the VM of `row` home in rounds. Its row then names the point of its failover.
    pub fn plans_rounds(&self, RunVm { progress, .. }: &RunVm) -> bool {
        self.goal == Goal::Failback && progress.step == RunStep::Waiting && progress.point.is_some()
    }

    /// Whether a VM or the run itself has failed.
    pub fn has_failed(&self) -> bool {
        self.fault.is_some() || self.taking_part().any(|row| row.progress.fault.is_some())
    }

    /// The same within one frame: the more VMs have something to say, the shorter their texts are.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        let texts = |Progress { proof, note, obstacle, fault, .. }: &Progress| {
            let refusals = usize::from(obstacle.is_some()) + usize::from(fault.is_some());
            usize::from(proof.is_some()) + usize::from(note.is_some()) + 2 * refusals
        };
        let count: usize = self.vms.iter().map(|row| texts(&row.progress)).sum();
        let all = if self.vms.len() > Self::VMS_MAX { 240 * self.vms.len() } else { 16_000 };
        let bytes = (all / count.max(1)).min(Self::TEXT_MAX);
        self.vms.iter_mut().for_each(|row| row.progress = std::mem::take(&mut row.progress).bounded(bytes));
        self.fault.iter_mut().for_each(|fault| shorten_refusal(fault, Self::TEXT_MAX));
        shorten(&mut self.by, 200);
        Self { findings: None, ..self }
    }
}

/// A change of what a cluster has committed about its site as a whole.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SiteChange {
    /// Sets or ends the rule that every VM is replicated.
    Protect(Option<Protection>),
    /// The rule leaves this VM alone until its replication is enabled.
    Exempt(VmId),
    /// Sets a VM's order and port.
    Boot(VmId, Boot),
    /// The sender has seen a VM so.
    Profile(VmId, Profile),
    /// A peer's plans for VMs whose replicas are here.
    Plans(Fqdn, Vec<(VmId, VmPlan)>),
    /// A peer's VMs that have no replica.
    Unprotected(Fqdn, Vec<VmName>),
    /// When VMs of this cluster last booted in a drill of this peer.
    Proofs(Fqdn, Vec<(VmId, Proven)>),
    /// Begins a run, and gives it the next number.
    Begin(Box<SiteRun>),
    /// Moves one VM of a run on, together with a step of its failover.
    Advance {
        /// The run's number.
        run: u64,
        /// The VM.
        vm: VmId,
        /// The step that this was decided on: a late proposal of an earlier owner finds another one.
        from: RunStep,
        /// What holds afterwards.
        progress: Box<Progress>,
        /// What is done for it.
        step: Option<Box<FailoverStep>>,
    },
    /// All VMs of this run are off and sent: their nodes may release them.
    Release(u64),
    /// Takes a run back, with the reason if no person wants that.
    Cancel(u64, Option<Refusal>),
    /// Ends a run.
    End(u64),
    /// What `doctor` has found after a run.
    Findings(u64, Vec<(String, String)>),
    /// The holder has this point now.
    Arrived {
        /// The replica.
        vm: VmId,
        /// The holder's epoch.
        epoch: Epoch,
        /// Its newest point.
        point: PointName,
        /// Whether it becomes a kept point.
        keep: bool,
        /// The kept points that go.
        drop: Vec<u64>,
    },
    /// By this failover a VM has come home to these excluded disks. They stay excluded, whatever stood in for them.
    ExcludedAgain(Form<5>, VmId, PromotionId, Vec<DiskTarget>),
    /// This node dates points of the replicas that it holds.
    Dated(Form<5>, MemberId, Vec<Dating>),
    /// A step of one VM.
    History(Form<5>, VmId, HistoryStep),
    /// A VM that waits in this run goes back to an older point, and has this progress afterwards.
    GoBack(Form<5>, u64, VmId, Box<Progress>, Box<Rewind>),
    /// Some rows of a run that is too large for one entry, how many come before them, and how many there are. The run
    /// begins with its last row.
    BeginPart(Form<5>, Box<SiteRun>, u32, u32),
    /// Of the replicated VMs of this site, which may be the own one, exactly these are gone.
    Gone(Form<5>, Fqdn, Vec<VmId>),
    /// Whether this VM is forgotten by its host whenever it stops.
    Transient(Form<5>, VmId, bool),
    /// So many VMs of this peer have no replica, and are not exempt.
    Unexempt(Form<5>, Fqdn, u32),
    /// Where these VMs of this peer have come from.
    Provenances(Form<5>, Fqdn, Vec<Provenance>),
    /// Whether this VM cannot be sent until a person mends it.
    Stuck(Form<5>, VmId, bool),
    /// This node is about to write these volumes of a VM that has left by this failover; none ends that.
    Bar(Form<5>, MemberId, VmId, PromotionId, Vec<LaunchImage>),
    /// This node keeps its VMs from starting with these volumes of that VM, or says why it cannot.
    Barred(Form<5>, MemberId, VmId, Vec<LaunchImage>, Option<Refusal>),
    /// The guests of these VMs of this site, which may be the own one, have said so.
    GuestNetworks(Form<5>, Fqdn, Vec<(VmId, GuestNetwork)>),
    /// Adds a rule of subnets that names gateways or name servers.
    AddRule(Form<5>, NetworkRule, RuleServers),
    /// The steps of this run have run at this moment.
    Steps(Form<5>, u64, Moment, Vec<StepOutcome>),
    /// A point of this replica gets a label.
    Label(Form<5>, VmId, Label),
    /// An operator has removed these points of this VM.
    Unlabel(Form<5>, VmId, Vec<PointName>),
    /// This node moves the restore of this number on, from this step.
    Restored(Form<5>, MemberId, u64, RunStep, Box<Progress>),
    /// From the point of this number on, this replica has these disks.
    Disks(Form<6>, VmId, u64, Vec<SeenDisk>),
    /// This node is about to shut this VM down for this move or restore, so the VM is owed a start.
    Owe(Form<6>, MemberId, VmId, PromotionId),
    /// The start that this move or restore has owed this VM is owed no more.
    Settle(Form<6>, VmId, PromotionId),
    /// The half written images of this VM are whole again, or an operator gives them up.
    Unbar(Form<6>, VmId),
    /// Whether this peer has rules of subnets for the VMs of this site.
    HasRules(Form<6>, Fqdn, bool),
    /// This run may write piece by piece what it cannot log whole.
    InPlace(Form<7>, u64),
    /// The replication of this VM is paused for so many milliseconds.
    PauseFor(Form<7>, VmId, u64),
    /// The time of this VM's pause is over.
    EndPause(Form<7>, VmId),
    /// The home of this failed-over VM took it over at this time, or no longer claims it. It applies to this run of the VM.
    TakenOver(Form<8>, VmId, PromotionId, Option<UnixMillis>),
    /// An operator allows this for the return of a VM to this site, its home.
    Allow(Form<8>, VmId, crate::internal::Consent),
    /// As `BeginPart`, with the options of the run.
    BeginWith(Form<8>, Box<SiteRun>, u32, u32, crate::internal::RunChoices),
    /// A step of a restore or of a failback, at the site of the replica.
    Recovery(Form<8>, VmId, crate::internal::RecoveryStep),
    /// Replaces the list of disks that are excluded from the replication of this VM.
    Exclude(Form<8>, VmId, Vec<DiskTarget>),
}
