//! The input data for `doctor`'s checks.

use landfall_api::shapes::doctor::{Level as Severity, Problem};
use landfall_proto::calls::CallError;
use landfall_proto::endpoint::DialError;
use landfall_proto::id::{Fqdn, NodeName, StorageName, UnixMillis};
use landfall_proto::level::Level;
use landfall_proto::model::Family;

use crate::cluster::duplicate_keys::DuplicateKey;
use crate::cluster::flapping::QuarantineReport;
use crate::cluster::levels::MemberVersion;
use crate::cluster::rollback::LogLoss;
use crate::operations::cap_address_findings::CapAddressFact;
use crate::operations::leftover_findings::Leftover;
use crate::operations::rotation_findings::RotationFact;
use crate::operations::storage_name::UnknownStorage;

/// The facts about the site's hosts. Only `doctor` probes for those about links, clocks and other hosts' certificates.
#[derive(Clone, Debug, Default)]
pub struct HostFacts {
    /// The current time.
    pub now: UnixMillis,
    /// The cluster's leadership and quorum.
    pub cluster: ClusterFact,
    /// The cluster's members.
    pub nodes: Vec<NodeFact>,
    /// The results of connection tests between nodes.
    pub links: Vec<LinkFact>,
    /// The node name and expiry time of each certificate.
    pub certificates: Vec<(String, UnixMillis)>,
    /// The name of each other node, and how many milliseconds its clock is ahead.
    pub clocks: Vec<(String, i64)>,
    /// Each paired site, and when its member list was last confirmed.
    pub peers: Vec<(Fqdn, UnixMillis)>,
    /// Problems that were found while the facts were gathered.
    pub problems: Vec<Problem>,
    /// The VM, adapter and IP family of each static address that has no failover address.
    pub unmapped_adapters: Vec<(String, String, Family)>,
    /// The CA rotation in progress, if any.
    pub rotation: Option<RotationFact>,
    /// The state of the site's floating address, if one is configured.
    pub cap_address: Option<CapAddressFact>,
    /// Keys that are in use at two addresses, each with the node that sees it.
    pub duplicate_keys: Vec<(String, DuplicateKey)>,
    /// The cluster's compatibility level, and the version that each member reports.
    pub versions: (Level, Vec<MemberVersion>),
    /// Nodes that are quarantined for flapping.
    pub quarantined: Vec<(NodeName, QuarantineReport)>,
    /// Nodes whose consensus logs were rolled back.
    pub rolled_back: Vec<(NodeName, LogLoss)>,
    /// VMs whose replication was disabled, each with the replica site that has yet to be notified.
    pub pending_notices: Vec<(String, Fqdn)>,
    /// References to storage locations that no node has.
    pub unknown_storage: Vec<UnknownStorage>,
    /// Files that remain on this node from ended replicas.
    pub leftovers: Vec<Leftover>,
    /// The checks that timed out.
    pub timed_out: Vec<String>,
}

/// The leadership and quorum of the cluster.
#[derive(Clone, Debug, Default)]
pub struct ClusterFact {
    /// The name by which other sites reach this site (its client access point).
    pub cap: String,
    /// Whether the cluster has a leader.
    pub has_leader: bool,
    /// Whether a majority of the voters is reachable.
    pub quorate: bool,
    /// Number of voters.
    pub voters: usize,
    /// Number of reachable voters.
    pub live_voters: usize,
}

/// The state of one cluster member.
#[derive(Clone, Debug)]
pub struct NodeFact {
    /// The member's name.
    pub node: NodeName,
    /// Whether the member is reachable.
    pub live: bool,
    /// The severity and description of a problem with the member's VM service.
    pub vm_service: Option<(Severity, String)>,
    /// Whether the member's VM service has yet to apply committed settings.
    pub settings_behind: bool,
    /// The member's storage locations.
    pub locations: Vec<StorageFact>,
}

/// The state of one storage location.
#[derive(Clone, Debug)]
pub struct StorageFact {
    /// The location's name.
    pub name: StorageName,
    /// Free space in bytes.
    pub free: u64,
    /// Bytes that incoming replicas may still need.
    pub promised: u64,
    /// Total disk size in bytes of the replicas in this location.
    pub replica_bytes: u64,
    /// Why the location is unusable, if it is.
    pub fault: Option<String>,
}

/// The result of testing a connection from one node to another.
#[derive(Clone, Debug)]
pub struct LinkFact {
    /// The source node.
    pub from: String,
    /// The destination node.
    pub to: String,
    /// The port that was tested: `control` or `data`.
    pub port: &'static str,
    /// The destination address, if known.
    pub address: String,
    /// The path MTU if it was measured, or the connection error.
    pub outcome: Result<Option<u16>, LinkError>,
}

/// Why a connection test has failed.
#[derive(Clone, Debug)]
pub struct LinkError {
    /// The error, for display.
    pub message: String,
    /// The remedy, if one end has rejected the other.
    pub remedy: Option<&'static str>,
}

impl LinkError {
    /// The remedy if the other host has answered with a refusal, which shows that no firewall is in the way.
    pub const REFUSED_REMEDY: &str = "the link works, so run `landfall event tail --no-follow` on the other host to see \
         why it refuses; if it is at another site, check there that `landfall peer list` shows this one";
}

impl From<CallError> for LinkError {
    fn from(error: CallError) -> Self {
        let has_answered = matches!(
            error,
            CallError::Closed { .. } | CallError::Dial(DialError::Refused { .. } | DialError::Unwanted { .. })
        );
        let remedy = error.rejection_remedy().or(has_answered.then_some(Self::REFUSED_REMEDY));
        Self { message: error.to_string(), remedy }
    }
}

impl HostFacts {
    /// Returns the number of checks performed.
    pub fn check_count(&self) -> u32 {
        let location_count: usize = self.nodes.iter().map(|node| node.locations.len()).sum();
        let count = 3
            + 3 * self.nodes.len()
            + location_count
            + self.links.len()
            + self.certificates.len()
            + self.clocks.len()
            + self.peers.len()
            + self.cap_address.as_ref().map_or(0, CapAddressFact::check_count)
            + usize::from(self.rotation.is_some())
            + self.unmapped_adapters.len()
            + self.duplicate_keys.len()
            + self.rolled_back.len()
            + self.quarantined.len()
            + self.pending_notices.len()
            + self.unknown_storage.len()
            + self.leftovers.len()
            + self.timed_out.len();
        u32::try_from(count).unwrap_or(u32::MAX)
    }
}
