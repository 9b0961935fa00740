//! What a node says of itself in gossip: one small JSON text, so that nodes of different versions read each other.

use std::collections::BTreeMap;

use landfall_proto::id::{MemberId, Position, Revision, StorageName};
use landfall_proto::level::Level;
use serde::{Deserialize, Serialize};

use crate::decide::cluster::flapping::Quarantined;
use crate::decide::cluster::rollback::Loss;
use crate::decide::cluster::twins::Twin;
use crate::decide::site::capacity::Offer;

/// The longest text that is read: a node sends a few hundred bytes, and anything longer is ignored.
pub(super) const FACTS_MAX_BYTES: usize = 16 * 1024;

/// Free room is announced in steps of this size, so that ordinary writing does not cause gossip all day.
const ROOM_STEP_BYTES: u64 = 16 * 1024 * 1024;

/// What one node reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Facts {
    /// Its VM service.
    pub vm_service: VmServiceFacts,
    /// Its storage locations.
    pub storage: Vec<StorageFacts>,
    /// The settings revision that its VM service has acknowledged.
    pub settings_revision: Revision,
    /// The position that it has applied.
    pub applied: Position,
    /// Replicas that it receives.
    pub replicas: u32,
    /// Its version of Landfall.
    pub version: String,
    /// What it speaks; a version that does not say so speaks the first one.
    #[serde(default)]
    pub level: Level,
    /// Its state regarding the CAP's own address.
    #[serde(default)]
    pub cap_address: CapAddressFacts,
    /// The members that it considers lost, while it owns the CAP: only an owner probes silent members.
    #[serde(default)]
    pub lost: Vec<MemberId>,
    /// The keys of others that it sees in use at two addresses.
    #[serde(default)]
    pub twins: Vec<Twin>,
    /// What its log has lost.
    #[serde(default)]
    pub rolled_back: Option<Loss>,
    /// The members that it holds in quarantine, while it owns the CAP.
    #[serde(default)]
    pub quarantined: Vec<Quarantined>,
    /// What it has for the VMs of other sites.
    #[serde(default)]
    pub offer: Option<Offer>,
    /// The largest disk that its table of zeroes covers, unless that has failed.
    #[serde(default)]
    pub zeroes_bytes: Option<u64>,
    /// The size of the largest file at each of its storage locations.
    #[serde(default)]
    pub largest_files: BTreeMap<StorageName, u64>,
}

/// What a node says of the CAP's own address.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CapAddressFacts {
    /// Whether it has it.
    pub held: bool,
    /// Why it cannot have it.
    pub fault: Option<String>,
    /// Who else has it.
    pub foreign: Option<String>,
    /// Why it is not announced as it should be.
    pub unannounced: Option<String>,
}

/// The VM service of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct VmServiceFacts {
    /// `running`, `stopped`, `degraded` or `none`.
    pub state: String,
    /// Why it is not running.
    pub reason: Option<String>,
}

/// One storage location of a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StorageFacts {
    /// Its name.
    pub name: StorageName,
    /// Bytes free, rounded down.
    pub free_bytes: u64,
    /// Why nothing can be stored there.
    pub fault: Option<String>,
}

impl StorageFacts {
    /// The fact for a location with `free_bytes` free.
    pub fn new(name: StorageName, free_bytes: u64, fault: Option<String>) -> Self {
        Self { name, free_bytes: free_bytes / ROOM_STEP_BYTES * ROOM_STEP_BYTES, fault }
    }
}

impl Facts {
    /// Parses another node's facts; `None` if they are invalid, which is no error: gossip is a hint.
    pub fn read(text: &str) -> Option<Self> {
        (text.len() <= FACTS_MAX_BYTES).then(|| serde_json::from_str(text).ok()).flatten()
    }
}
