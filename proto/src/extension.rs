//! The records and messages of a third site.
//!
//! ```text
//!   Home --first hop--> Near --second hop--> Far
//! ```
//!
//! Near forwards its newest recovery point, also while the VM is failed over there. Far keeps an ordinary replica whose
//! primary site is Home. `tests/third_site/rules.rs` lists the rules, and checks that each is needed.

use serde::{Deserialize, Serialize};

use crate::Refusal;
use crate::id::{Fqdn, Position, Root, UnixMillis, VmId};
use crate::model::{FailoverId, PointName, SeenDisk, SiteChange};

/// The three sites of a VM, which Home repeats to the other two.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cascade {
    /// The VM's primary site.
    pub home: Fqdn,
    /// The site that forwards.
    pub near: Fqdn,
    /// The site to which it forwards.
    pub far: Fqdn,
    /// Whether Near forwards.
    pub state: CascadeState,
}

impl Cascade {
    /// Returns the three sites, Home first.
    pub fn sites(&self) -> [&Fqdn; 3] {
        [&self.home, &self.near, &self.far]
    }

    /// Returns true if `site` is Near or Far.
    pub fn has_replica_site(&self, site: &Fqdn) -> bool {
        self.near == *site || self.far == *site
    }
}

/// Which site may send to Far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CascadeState {
    /// Only Near may.
    Active,
    /// Only Home may. Home activates the cascade once Near has acknowledged a new point.
    Inactive,
    /// The VM has only one replica site again. The sites still compare their claims, because the other one may have
    /// retained points.
    Off,
}

/// Far's record that its newest points come from a failover at Near, and so may be newer than Home's disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutageMark {
    /// The failover at Near.
    pub failover: FailoverId,
    /// Whether Near suspects that Home is compromised.
    pub is_home_suspect: bool,
}

/// A failover that has left an old copy at Home.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverReport {
    /// The failover.
    pub id: FailoverId,
    /// The earlier failover from which Home's version descended.
    pub parent: Option<FailoverId>,
    /// The point from which the VM started.
    pub point: PointName,
}

/// What a replica's record file says about the third site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtensionRecord {
    /// The three sites.
    #[serde(rename = "chain")]
    pub cascade: Cascade,
    /// At Far: the outage mark.
    pub mark: Option<OutageMark>,
    /// At Near: the failovers with which it may have marked Far.
    pub marked: Vec<FailoverId>,
    /// The failover that has lost to the other replica site, until Home has made a choice too.
    pub yielded: Option<FailoverReport>,
}

/// A committed change to the third site of one VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExtensionStep {
    /// At Home: makes this site Far, and the VM's destination Near.
    Extend(Fqdn),
    /// At Home: ends the replica at the site that is not the VM's destination.
    Off,
    /// At Home: makes this site the VM's destination, and ends the replica at the previous one unless that remains in
    /// the cascade. Also applies to a VM without a third site.
    Move(Fqdn),
    /// At Home: Near has acknowledged a point of the replication that began at this time.
    Activate(UnixMillis),
    /// At Home: this site, which is not the destination, has answered that this failover is over.
    Over(Fqdn, FailoverId),
    /// At Home: keeps the version of this site and failover, or else Home's own.
    Overrule(Option<(Fqdn, FailoverReport)>),
    /// At Near or Far: Home has sent this cascade.
    Follow(Cascade),
    /// At Near or Far: an operator gives this failover up in favor of the other replica site.
    Yield(FailoverId),
    /// At Near or Far: Home's choice at this position of its log ends this failover.
    End(FailoverId, Position),
    /// At Near or Far: Home is about to choose this failover, so its choices up to this position no longer end it.
    Fence(FailoverId, Position),
    /// At Near: Far is about to be marked with this failover.
    WillMark(FailoverId),
    /// At Near: a point is about to be forwarded.
    WillForward {
        /// The point.
        point: PointName,
        /// The content of Far's newest point, which remains the newest if the transfer fails.
        base: Option<Root>,
        /// How many breaks the replica's history had when the point was pinned.
        breaks: u32,
    },
    /// At Far: a site sets or clears the outage mark.
    Mark {
        /// The site that asks.
        site: Fqdn,
        /// The new mark, or `None` to clear it.
        mark: Option<OutageMark>,
        /// The failovers that the site has ended.
        ended: Vec<FailoverId>,
    },
    /// At Far: an operator clears the mark, and the point with this number is held.
    ClearMark(Option<u64>),
    /// At Far: holds the point with this number, because Near is about to send one that does not descend from it.
    Hold(u64),
    /// At Far: Home is about to send in place of Near, and the point with this number is held.
    ReceiveDirectly(Option<u64>),
    /// At any replica site: an operator has removed these points, which frees their holds.
    Release(Vec<u64>),
}

impl ExtensionStep {
    /// Returns the change that commits this step for `vm`.
    pub fn change(self, vm: VmId) -> SiteChange {
        SiteChange::Extension(vm, Box::new(self))
    }
}

/// A request between the three sites of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExtensionRequest {
    /// Asks for the receiver's reports on these VMs. Home's leader adds each VM's cascade.
    Claims(Vec<(VmId, Option<Cascade>)>),
    /// From a future Home: fails unless the receiver accepts its replicas and can form a cascade with this other site.
    CheckPairing(Fqdn),
    /// From Far: asks Near whether the Home of this VM answers it.
    ReachesHome(VmId),
    /// From Home: see [`ExtensionStep::Fence`].
    Fence {
        /// The VM.
        vm: VmId,
        /// The failover.
        failover: FailoverId,
        /// The position in Home's log.
        position: Position,
    },
    /// From Home: see [`ExtensionStep::End`].
    End {
        /// The VM.
        vm: VmId,
        /// The failover.
        failover: FailoverId,
        /// The position in Home's log.
        position: Position,
    },
    /// From Near: sets or clears the outage mark of a VM.
    Mark {
        /// The VM.
        vm: VmId,
        /// The new mark, or `None` to clear it.
        mark: Option<OutageMark>,
        /// The failovers that Near has ended.
        ended: Vec<FailoverId>,
    },
    /// From Near: describes the next point of a VM, just before it is sent.
    Describe {
        /// The VM.
        vm: VmId,
        /// The failover at Near that has created the point, if any.
        failover: Option<FailoverId>,
        /// The point's number at Far.
        point: u64,
        /// The point's disks.
        disks: Vec<SeenDisk>,
        /// The number of Far's newest point, unless Near knows that the next one descends from it.
        replaces: Option<u64>,
    },
}

/// The answer to an [`ExtensionRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExtensionAnswer {
    /// The request has succeeded.
    Done,
    /// The answer to `Claims`, with a report for each VM.
    Claims(Vec<ClaimReport>),
    /// The answer to `CheckPairing`.
    Paired {
        /// Whether the site keeps daily points that a sender cannot displace (`keep_days`).
        keeps_days: bool,
    },
    /// The answer to `ReachesHome`.
    ReachesHome(bool),
}

/// What one of a VM's three sites says about it. A report is never committed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimReport {
    /// The VM.
    pub vm: VmId,
    /// Set if the VM runs at Home, or is failed over to or adopted by another site: the ID of that failover.
    pub claim: Option<FailoverId>,
    /// The failover that bars the VM at Home. It outlasts the claim until the VM has stopped.
    pub failover: Option<FailoverReport>,
    /// Whether that failover is being cancelled.
    pub is_ending: bool,
    /// Whether the answering host has confirmed that its state is current.
    pub is_current: bool,
    /// Whether the site has a replica whose replication has not ended.
    pub has_replica: bool,
    /// When the replica's newest point was captured, if it has one and its host has answered.
    pub captured_at: Option<UnixMillis>,
    /// At Far: the failover of its outage mark.
    pub mark: Option<FailoverId>,
    /// Whether Home has chosen the failover of `claim`, at some time.
    pub is_chosen: bool,
    /// The recent failovers whose data the site knows to be out of date. This never stops or bars a VM.
    pub superseded: Vec<FailoverId>,
    /// Why the site has refused Home's cascade, or why Near cannot forward.
    pub fault: Option<Refusal>,
}

impl ClaimReport {
    /// Returns the report of a site that knows nothing of `vm`.
    pub fn empty(vm: VmId) -> Self {
        Self {
            vm,
            claim: None,
            failover: None,
            is_ending: false,
            is_current: false,
            has_replica: false,
            captured_at: None,
            mark: None,
            is_chosen: false,
            superseded: Vec::new(),
            fault: None,
        }
    }
}
