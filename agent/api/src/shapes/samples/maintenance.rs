//! Sample responses to maintenance commands: moving the leader, draining, leaving, recovering and CA rotation.

use landfall_proto::id::{Fingerprint, MemberId, Term, UnixMillis};

use super::{name, named_vm};
use crate::shapes::cluster::{BrokerMoved, CaRotation, CaStatus, ClusterLeft, ClusterRecovered, ClusterRotation};
use crate::shapes::node::{NodeDrained, NodeState, RemainingReplica};
use crate::shapes::vm::{DiskReading, FreezeStatus, Reading};

pub fn cluster_left() -> ClusterLeft {
    ClusterLeft {
        node: name("r2"),
        cluster: name("Cluster-R"),
        set_aside: "/var/lib/landfall/left-Cluster-R-1763836961250".into(),
        warnings: Vec::new(),
    }
}

pub fn broker_moved() -> BrokerMoved {
    BrokerMoved { cap: name("r-broker-cap.contoso.com"), owner: name("r2"), term: Term::from_number(9), gap_ms: 74 }
}

pub fn node_drained() -> NodeDrained {
    let vm = named_vm();
    let stays = Some("it is failed over and runs there".to_owned());
    NodeDrained {
        node: name("r2"),
        id: MemberId::from_number(9),
        state: NodeState::Drained,
        owner: false,
        remaining: vec![RemainingReplica { uuid: vm.uuid, name: vm.name, stays, kept_by: None }],
        may_be_off: false,
        running: Some(vec![named_vm()]),
    }
}

pub fn cluster_recovered() -> ClusterRecovered {
    ClusterRecovered {
        node: name("r1"),
        cluster: name("Cluster-R"),
        recovered: true,
        incarnation: 1,
        removed: vec![name("r2")],
        lost: vec![
            "r2: no longer a member; make sure that it is off, because it can only join again as a new host".to_owned(),
        ],
        next: vec!["within seconds, `landfall cluster status` shows this host as the owner".to_owned()],
        blockers: Vec::new(),
    }
}

pub fn ca_status() -> CaStatus {
    let rotation = CaRotation {
        next: Fingerprint([0xcd; 32]).into(),
        begun_at: UnixMillis(1_763_836_961_250).into(),
        ends_by: UnixMillis(1_764_441_761_250).into(),
        renewed: vec![name("r1")],
        waits_for_nodes: vec![name("rw")],
        followed: Vec::new(),
        waits_for_peers: vec![name("p-broker-cap.contoso.com")],
    };
    CaStatus { present: Fingerprint([0xab; 32]).into(), rotation: Some(rotation) }
}

pub fn cluster_rotation() -> ClusterRotation {
    ClusterRotation {
        cluster: name("Cluster-R"),
        rotated: true,
        ca: ca_status(),
        missed: Vec::new(),
        given_up: Vec::new(),
    }
}

/// Returns sample read statistics for a libvirt VM.
pub fn reading() -> Reading {
    let disk = DiskReading { target: "vda".parse().unwrap(), tracked: true, read_bytes: 1 << 20 };
    let freeze = FreezeStatus { at: UnixMillis(1_763_836_961_250).into(), micros: 210_000, failure: None };
    Reading { disks: vec![disk], read_whole: None, guest_freezes: vec![freeze] }
}
