//! The facts that `doctor` judges.

use landfall_api::shapes::doctor::{Finding, Level as Severity};
use landfall_api::shapes::vm::HealthDetail;
use landfall_proto::id::{Fqdn, NodeName, StorageName, UnixMillis};
use landfall_proto::level::Level;
use landfall_proto::model::Family;

use crate::cluster::flapping::Quarantined;
use crate::cluster::levels::Program;
use crate::cluster::rollback::Loss;
use crate::cluster::twins::Twin;
use crate::operations::cap_address_findings::CapAddressFact;
use crate::operations::rotation_findings::RotationFact;
use crate::operations::storage_name::Named;
use crate::replica_host::leftover::Left;

/// Everything that is judged.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The time.
    pub now: UnixMillis,
    /// The cluster.
    pub cluster: ClusterFact,
    /// Its members.
    pub nodes: Vec<NodeFact>,
    /// Ways between nodes that were tried.
    pub lines: Vec<LineFact>,
    /// Certificates: whose, and until when.
    pub certificates: Vec<(String, UnixMillis)>,
    /// Other nodes' clocks: whose, and how many milliseconds ahead.
    pub clocks: Vec<(String, i64)>,
    /// Peers: whose list, and when it was confirmed.
    pub peers: Vec<(Fqdn, UnixMillis)>,
    /// VMs: name, and why each is not well.
    pub vms: Vec<(String, Vec<HealthDetail>)>,
    /// What the VM services have found.
    pub noted: Vec<Finding>,
    /// Adapters with static addresses and none for a failover: VM, adapter, family.
    pub left_static: Vec<(String, String, Family)>,
    /// The rotation of the CA that is under way.
    pub rotation: Option<RotationFact>,
    /// The CAP's own address, where it has one.
    pub cap_address: Option<CapAddressFact>,
    /// Keys that are in use at two addresses, each with the node that sees it.
    pub twins: Vec<(String, Twin)>,
    /// What the cluster speaks, and what each member says of its program.
    pub programs: (Level, Vec<Program>),
    /// Nodes that come and go.
    pub quarantined: Vec<(NodeName, Quarantined)>,
    /// Nodes whose logs have lost something.
    pub rolled_back: Vec<(NodeName, Loss)>,
    /// VMs that are replicated no more, and the cluster that is still to be notified.
    pub farewells: Vec<(String, Fqdn)>,
    /// What names a storage location that no node has.
    pub unknown_storage: Vec<Named>,
    /// What is left here of replicas that have ended.
    pub left: Vec<Left>,
    /// What gave no answer in time.
    pub unfinished: Vec<String>,
}

/// The cluster as a whole.
#[derive(Clone, Debug, Default)]
pub struct ClusterFact {
    /// Its CAP.
    pub cap: String,
    /// Whether somebody owns the CAP.
    pub owned: bool,
    /// Whether a majority of voters answers.
    pub quorate: bool,
    /// Voters.
    pub voters: usize,
    /// Voters that answer.
    pub live_voters: usize,
}

/// A member.
#[derive(Clone, Debug)]
pub struct NodeFact {
    /// Its name.
    pub node: NodeName,
    /// Whether it answers.
    pub live: bool,
    /// Why its VM service, or a part of it, does not work, and how severe that is.
    pub vm_service: Option<(Severity, String)>,
    /// Whether its VM service lacks settings that are committed.
    pub settings_behind: bool,
    /// Its storage locations.
    pub rooms: Vec<RoomFact>,
}

/// A storage location.
#[derive(Clone, Debug)]
pub struct RoomFact {
    /// Its name.
    pub name: StorageName,
    /// Bytes free.
    pub free: u64,
    /// Bytes that replicas on their way there may still need.
    pub promised: u64,
    /// Bytes of the disks of the replicas there.
    pub held: u64,
    /// Why nothing can be stored there.
    pub fault: Option<String>,
}

/// One way between two nodes.
#[derive(Clone, Debug)]
pub struct LineFact {
    /// From which node.
    pub from: String,
    /// To which node.
    pub to: String,
    /// `control` or `data`.
    pub port: &'static str,
    /// The address, if it is known.
    pub address: String,
    /// The size of its packets, if measured; or why there is no connection.
    pub outcome: Result<Option<u16>, String>,
}

impl Facts {
    /// How many things were checked.
    pub fn checks(&self) -> u32 {
        let rooms: usize = self.nodes.iter().map(|node| node.rooms.len()).sum();
        let count = 3
            + 3 * self.nodes.len()
            + rooms
            + self.lines.len()
            + self.certificates.len()
            + self.clocks.len()
            + self.peers.len()
            + self.cap_address.as_ref().map_or(0, CapAddressFact::checks)
            + usize::from(self.rotation.is_some())
            + self.vms.len()
            + self.left_static.len()
            + self.twins.len()
            + self.rolled_back.len()
            + self.quarantined.len()
            + self.farewells.len()
            + self.unknown_storage.len()
            + self.left.len()
            + self.unfinished.len();
        u32::try_from(count).unwrap_or(u32::MAX)
    }
}
