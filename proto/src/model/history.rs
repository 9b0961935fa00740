//! A VM's history at this site, and keeping a suspect site away from what was recovered from it.

use serde::{Deserialize, Serialize};

use crate::id::{Epoch, Fqdn, MemberId, NodeName, StorageName, TrustGroup, UnixMillis, VmId};
use crate::level::Form;
use crate::model::{FailoverStep, Loss, PointName, PromotionId, Return, SeenDisk, TakenIn, VmSpec};
use crate::refusal::Refusal;

/// A step of one VM that agents know since level 5.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum HistoryStep {
    /// An unplanned failover, after which the VM's own site is suspect.
    Recover(Box<FailoverStep>),
    /// A step that the other site asks for. It is refused if that site is suspect and the step would end the VM here.
    Obey(Box<FailoverStep>),
    /// The other site refuses to drop this branch, so the choice between the branches is open again.
    Reopen(PromotionId),
    /// A test begins while the VM itself is at this site.
    Test {
        /// Its identity.
        id: PromotionId,
        /// The content.
        point: PointName,
        /// The node that has the point.
        node: MemberId,
    },
    /// The VM that is at this site stops, what it wrote is kept, and it starts again from an older point.
    Rewind(Box<Rewind>),
    /// The VM that is at this site replicates to this site from now on, and keeps its home. A failover becomes final.
    Redirect(Fqdn),
    /// The same, and that site is its home from now on.
    Rehome(Fqdn),
    /// This site is the home of the VM that has come here.
    Adopt,
    /// The VM becomes a replica of the site that runs it, although no node has its old copy any more.
    ReturnEmpty {
        /// What it comes back from.
        back: Return,
        /// The promotion's parent.
        parent: Option<PromotionId>,
        /// The site that runs it, as its certificate proved it.
        from: Fqdn,
        /// The node that gets the first copy.
        holder: MemberId,
    },
    /// The VM that was failed over to its home is off for a failback, and this point has all that it wrote. It goes on
    /// from there, in its own images.
    MoveIn(PointName),
    /// [`FailoverStep::Returned`] for this failover, with what the holder has found of the old disks.
    TakenIn(Form<6>, PromotionId, TakenIn),
    /// A step of the VM while it is failed over to this site.
    Stay(Form<6>, StayStep),
    /// [`FailoverStep::Depart`], although the other site may lack the memory.
    DepartOvercommitted(Form<7>, PromotionId),
    /// A step of its failback in rounds.
    Failback(Form<7>, super::FailbackStep),
}

/// A step of a VM that is failed over to this site: its own points, and its restart on another host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum StayStep {
    /// The replica goes on from an earlier point, which is listed once more under a new number.
    Fork {
        /// The assignment of the holder that has chosen the number.
        epoch: Epoch,
        /// The run whose points follow. `None` after a cancel: the primary's points follow again.
        run: Option<PromotionId>,
        /// The earlier point.
        from: PointName,
        /// Its new number.
        number: u64,
    },
    /// One of the VM's own points has these disks.
    Disks {
        /// Its number.
        point: u64,
        /// The disks.
        seen: Vec<SeenDisk>,
    },
    /// The VM is to shut down, and to start on another host without loss.
    PlanRestart {
        /// The run that it will be there.
        id: PromotionId,
        /// That host.
        to: MemberId,
    },
    /// That plan is given up.
    RecallRestart(PromotionId),
    /// The VM and its replica belong to another host from now on. Unless that was planned, the former host is lost.
    Restart {
        /// The assignment that this was decided on.
        epoch: Epoch,
        /// The new run.
        id: PromotionId,
        /// The host, which has a copy.
        to: MemberId,
    },
    /// That host has found the VM's newest point.
    RestartFrom(PromotionId, PointName),
    /// A change that is refused unless this run is still the VM's present one.
    Change(Form<7>, PromotionId, StayChange),
    /// The host of this name has stopped what it had of the VM in this run, which has ended.
    Vacated(Form<7>, PromotionId, NodeName),
}

/// What becomes of a failed-over VM during one run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum StayChange {
    /// It has this description now, without the disks that are not sent.
    Describe(Box<VmSpec>),
    /// Whether it is off on purpose.
    StayOff(bool),
    /// It is off, and its points have all that it wrote: this planned restart takes place, unless it was called off.
    HandOver(PromotionId),
    /// Its host cannot start it for this reason, has barred it, and has seen that it never ran. It returns to where it was.
    GiveBack(Box<Refusal>),
}

/// What a site still has of a VM that has left it by a failover, and that it keeps no replica of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldCopy {
    /// The site.
    pub site: Fqdn,
    /// The failover.
    pub back: Return,
    /// What that descends from.
    pub parent: Option<PromotionId>,
}

/// Where a VM has come from. The site of its replica knows that too, since it may have to run the VM next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provenance {
    /// The VM.
    pub vm: VmId,
    /// Its home, unless that is the site that runs it.
    pub home: Option<Fqdn>,
    /// Its old copies that have not given way yet.
    pub old_copies: Vec<OldCopy>,
}

/// A failover of a VM that is at this site already.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewind {
    /// The new promotion.
    pub id: PromotionId,
    /// The content that it begins with.
    pub point: PointName,
    /// What that gives up.
    pub loss: Loss,
    /// The node that has both the VM and the point.
    pub node: MemberId,
    /// The storage location of the point.
    pub storage: StorageName,
    /// The trust group that the replica gets.
    pub trust_group: TrustGroup,
}

/// When points of one replica have arrived, by the clock of its holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dating {
    /// The replica.
    pub vm: VmId,
    /// The holder's epoch.
    pub epoch: Epoch,
    /// Points that have no date yet, each with its arrival.
    pub add: Vec<(PointName, UnixMillis)>,
    /// The numbers of dated points that are no longer listed.
    pub drop: Vec<u64>,
}

/// What keeps a point for a time, beside all others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    /// The point.
    pub point: PointName,
    /// What a person has called it: data only.
    pub text: String,
    /// When it goes.
    pub until: UnixMillis,
    /// Whether it has what a restore has overwritten.
    pub undoes: bool,
}

impl Label {
    /// For how many days a point stays unless another time is asked for.
    pub const DAYS: u64 = 7;
    /// The most days.
    pub const DAYS_MAX: u64 = 90;
    /// The text for the point whose content a restore writes in place.
    pub const IN_PLACE: &str = "the target of a restore in place";
    const TEXT_MAX: usize = 100;

    /// Refuses a `text` that is not one short line, and too many `seconds`.
    pub fn check(text: &str, seconds: u64) -> Result<(), Refusal> {
        if text.chars().count() > Self::TEXT_MAX || text.contains(char::is_control) {
            return Err(Refusal::invalid("label", text, "give one line of at most 100 characters"));
        }
        // Whole days, since the clocks of two sites differ.
        match seconds / 86_400 {
            days if days > Self::DAYS_MAX => {
                Err(Refusal::invalid("keep", &format!("{days}d"), "specify a retention of at most 90d"))
            }
            _ => Ok(()),
        }
    }
}
