//! A placement request for a primary that only places replicas and never sends data.

use landfall_proto::client::ReplicaRequest;
use landfall_proto::id::VmId;
use landfall_proto::model::{DiskSpec, Frequency, VmSpec};
use uuid::Uuid;

/// A placement request for a new VM with one disk of 1 MiB.
pub fn fresh_wish() -> ReplicaRequest {
    let id = VmId(Uuid::new_v4());
    let name = format!("asked-{id}").parse().expect("a name");
    let disks = vec![DiskSpec { target: "vda".parse().expect("a target"), bytes: 1 << 20 }];
    let vm = VmSpec { id, name, disks, adapters: Vec::new(), launch: Default::default() };
    ReplicaRequest { vm, frequency: Frequency::HalfMinute, recovery_points: 0, instead_of: None, lineage: None }
}
