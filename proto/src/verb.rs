//! The access control table: which kinds of caller (parties) may make which requests (verbs). The default is to deny.
//!
//! Each request is checked on arrival, against the current member lists and committed state. The executing node then
//! checks its own state too: that it holds the replica, that the epoch matches, and that the term is not stale.
//! [`TrustView::admits`](crate::trust::TrustView::admits) is a coarser, per-connection form of this table.

use crate::alpn::Alpn;
use crate::id::VmId;
use crate::message::broker::BrokerRequest;
use crate::message::control::ControlRequest;
use crate::message::data::Hello;
use crate::planted::{self, Bug};

/// A caller's role relative to this node and the VM in the request. During a reversal, a paired cluster can be both
/// `Primary` and `Keeper`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Party {
    /// A member of the same cluster that hosts VMs.
    Member,
    /// A witness of the same cluster.
    Witness,
    /// A node of the paired cluster that sends this VM here.
    Primary,
    /// A node of the paired cluster that stores this VM's replica.
    Keeper,
    /// A node of a paired cluster, if the request names no VM or a VM that is not replicated to or from here.
    Paired,
    /// A node of a paired cluster, if the named VM is replicated with a different cluster.
    Outsider,
    /// A node with a valid certificate of this cluster that is not in the local member list yet.
    Newcomer,
    /// A node with a self-signed certificate.
    Stranger,
    /// A removed node, or a node of a removed peer.
    Removed,
}

impl Party {
    /// Every party.
    pub const ALL: [Self; 9] = [
        Self::Member,
        Self::Witness,
        Self::Primary,
        Self::Keeper,
        Self::Paired,
        Self::Outsider,
        Self::Newcomer,
        Self::Stranger,
        Self::Removed,
    ];
}

/// The groups of parties that the access control table uses.
mod parties {
    use super::Party::{self, Keeper, Member, Newcomer, Outsider, Paired, Primary, Stranger, Witness};

    /// Every node of this cluster.
    pub const OWN: &[Party] = &[Member, Witness];
    /// Nodes that may store replicas or become the owner (leader).
    pub const HOSTS: &[Party] = &[Member];
    /// [`OWN`], plus members whose admission this node has not applied yet.
    pub const CONSENSUS: &[Party] = &[Member, Witness, Newcomer];
    /// Every node of every paired cluster, for any VM. Ownership is checked when the command is applied, because a VM
    /// can move between the primaries of a trust group.
    pub const PEERS: &[Party] = &[Primary, Keeper, Paired, Outsider];
    /// The VM's primary or replica cluster. For an unknown VM, any peer may ask and is told that it is unknown.
    pub const SIDES: &[Party] = &[Primary, Keeper, Paired];
    /// The VM's replica cluster. For an unknown VM, any peer may ask and is told that it is unknown.
    pub const KEEPER: &[Party] = &[Keeper, Paired];
    /// Every node on the member lists.
    pub const LISTED: &[Party] = &[Member, Witness, Primary, Keeper, Paired, Outsider];
    /// Every node that was not removed. The proof of a join token or pairing code authorizes the request.
    pub const ANYBODY: &[Party] = &[Member, Witness, Primary, Keeper, Paired, Outsider, Newcomer, Stranger];
}

macro_rules! verbs {
    ($($verb:ident $alpn:ident $parties:ident $what:literal;)*) => {
        /// One kind of request.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Verb {
            $(#[doc = $what] $verb,)*
        }

        impl Verb {
            /// Every verb.
            pub const ALL: &[Self] = &[$(Self::$verb,)*];

            /// Returns the protocol that carries this request.
            pub const fn alpn(self) -> Alpn {
                match self { $(Self::$verb => Alpn::$alpn,)* }
            }

            /// Returns the parties that may make this request.
            pub const fn parties(self) -> &'static [Party] {
                match self { $(Self::$verb => parties::$parties,)* }
            }

            /// Returns a human-readable description of the request.
            pub const fn what(self) -> &'static str {
                match self { $(Self::$verb => $what,)* }
            }
        }
    };
}

verbs! {
    Gossip Gossip OWN "exchange gossip";
    Consensus Raft CONSENSUS "take part in consensus";
    Join Join ANYBODY "join or pair with a token or code";

    Probe Control OWN "probe this host";
    ProbeFor Control OWN "have a member probed";
    Hears Control OWN "ask whether this host follows a leader";
    Recall Control OWN "ask how long its log was";
    Confirm Control OWN "have its role confirmed";
    Propose Control OWN "have a command committed";
    ForwardPlace Control OWN "forward a primary's placement request";
    HandOver Control OWN "have the CAP handed over";
    CouldHoldAddress Control OWN "ask whether this host could have the CAP's address";
    AwaitRegistered Control HOSTS "wait for a registration, as the leader";
    AwaitSettings Control OWN "wait for settings";
    Vms Control OWN "list VMs";
    Figures Control OWN "read the statistics of a VM";
    ResetStatistics Control OWN "reset statistics";
    Run Control OWN "read the statistics of a failover";
    Export Control OWN "export a point";
    Seed Control OWN "export or import a seed";
    Prove Control OWN "verify a recovery point";
    Difference Control OWN "compare points";
    DropBranch Control OWN "remove a branch";
    Files Control OWN "list the files of a VM";
    Stored Control OWN "list the files of replicas";
    Power Control OWN "start or stop a VM";
    Job Control OWN "ask about its part in a site run";
    Renew Control OWN "renew its certificate";
    RotateCa Control OWN "have the CA rotated";
    KeepCa Control HOSTS "hand over a CA's key, as the leader";
    AskCa Control HOSTS "ask for a CA's key";

    Clock Control LISTED "read the clock";
    ReachBack Control LISTED "be called back";
    Members Control PEERS "exchange member lists";
    Moved Control KEEPER "report that a replica moved";
    Resumed Control KEEPER "report that a replica is resumed";
    HandOff Control SIDES "hand over a VM";
    Runs Control SIDES "ask whether the VM runs";
    Return Control SIDES "reverse a replication";
    Branch Control SIDES "report a branch";
    Branches Control SIDES "ask for a branch";
    Abandon Control SIDES "have a branch abandoned";
    GiveUp Control SIDES "request the handover of a VM";
    Rights Control SIDES "ask which site may run a VM";

    Site Control PEERS "send a plan, or take part in a site run";
    AskReady Broker PEERS "ask whether it may replicate";
    Place Broker PEERS "have a replica placed";
    Locate Broker PEERS "ask where a replica is";
    Remove Broker PEERS "remove its replica";
    Respecify Broker PEERS "change its VM's disks";

    Send Data PEERS "send change sets";
    Copy Data HOSTS "copy a replica";
    Pass Data HOSTS "forward change sets";
    Leaves Data HOSTS "read parts of points";
}

impl Verb {
    /// Returns true if any of the caller's roles permits this request.
    pub fn is_allowed(self, caller: &[Party]) -> bool {
        caller.iter().any(|party| self.parties().contains(party)) || planted::is(Bug::VerbsForEverybody)
    }

    /// Returns the verb of a control request.
    pub fn of_control(request: &ControlRequest) -> Self {
        match request {
            ControlRequest::Propose { .. } => Self::Propose,
            ControlRequest::Place { .. } => Self::ForwardPlace,
            ControlRequest::Probe => Self::Probe,
            ControlRequest::ProbeFor(_) => Self::ProbeFor,
            ControlRequest::AwaitRegistered { .. } => Self::AwaitRegistered,
            ControlRequest::Moved { .. } => Self::Moved,
            ControlRequest::Members(_) => Self::Members,
            ControlRequest::Figures(_) | ControlRequest::Heard(..) => Self::Figures,
            ControlRequest::AwaitSettings(_) => Self::AwaitSettings,
            ControlRequest::Vms | ControlRequest::VmsAfter(..) | ControlRequest::Notes(..) => Self::Vms,
            ControlRequest::Confirm => Self::Confirm,
            ControlRequest::Export { .. } => Self::Export,
            ControlRequest::Resumed(_) => Self::Resumed,
            ControlRequest::ResetStatistics(_) => Self::ResetStatistics,
            ControlRequest::Clock => Self::Clock,
            ControlRequest::HandOff { .. } => Self::HandOff,
            ControlRequest::Runs(_) | ControlRequest::Rehearsal(..) => Self::Runs,
            ControlRequest::Run(_) => Self::Run,
            ControlRequest::ReachBack => Self::ReachBack,
            ControlRequest::Seed { .. } => Self::Seed,
            ControlRequest::Renew { .. } => Self::Renew,
            ControlRequest::Prove { .. } => Self::Prove,
            ControlRequest::Difference { .. } => Self::Difference,
            ControlRequest::DropBranch { .. } => Self::DropBranch,
            ControlRequest::Return { .. } => Self::Return,
            ControlRequest::Branch { .. } => Self::Branch,
            ControlRequest::Branches(_) => Self::Branches,
            ControlRequest::Abandon { .. } => Self::Abandon,
            ControlRequest::GiveUp { .. } => Self::GiveUp,
            ControlRequest::HandOver { .. } => Self::HandOver,
            ControlRequest::Hears => Self::Hears,
            ControlRequest::Recall => Self::Recall,
            ControlRequest::CouldHoldAddress => Self::CouldHoldAddress,
            ControlRequest::Rights { .. } => Self::Rights,
            ControlRequest::RotateCa { .. } => Self::RotateCa,
            ControlRequest::KeepCa { .. } => Self::KeepCa,
            ControlRequest::AskCa(_) => Self::AskCa,
            ControlRequest::Files(..) | ControlRequest::Index(..) => Self::Files,
            ControlRequest::Stored(..) => Self::Stored,
            ControlRequest::Power(..) => Self::Power,
            ControlRequest::Site(..) => Self::Site,
            ControlRequest::Job(..) => Self::Job,
        }
    }

    /// Returns the verb of a broker request.
    pub fn of_broker(request: &BrokerRequest) -> Self {
        match request {
            BrokerRequest::Probe => Self::AskReady,
            BrokerRequest::Place(_) | BrokerRequest::TakeOver(..) => Self::Place,
            BrokerRequest::Locate { .. } => Self::Locate,
            BrokerRequest::Remove { .. } => Self::Remove,
            BrokerRequest::Respecify { .. } => Self::Respecify,
        }
    }

    /// Returns the verb of a data session.
    pub fn of_session(hello: &Hello) -> Self {
        match hello {
            Hello::Send { .. }
            | Hello::Forward { .. }
            | Hello::Fetch(..)
            | Hello::FetchFrom { .. }
            | Hello::Rounds(..) => Self::Send,
            Hello::Copy { .. } => Self::Copy,
            Hello::Pass(_) | Hello::SendOwn { .. } | Hello::Branch(..) => Self::Pass,
            Hello::Leaves { .. } => Self::Leaves,
        }
    }
}

/// Returns the VM that a paired cluster's request is about, if any.
pub fn vm_between(request: &ControlRequest) -> Option<VmId> {
    match request {
        ControlRequest::Moved { vm, .. }
        | ControlRequest::Resumed(vm)
        | ControlRequest::HandOff { vm, .. }
        | ControlRequest::Runs(vm)
        | ControlRequest::Rehearsal(vm)
        | ControlRequest::Return { vm, .. }
        | ControlRequest::Branch { vm, .. }
        | ControlRequest::Branches(vm)
        | ControlRequest::Abandon { vm, .. }
        | ControlRequest::GiveUp { vm, .. }
        | ControlRequest::Rights { vm, .. } => Some(*vm),
        _ => None,
    }
}
