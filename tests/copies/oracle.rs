//! The final check of every fault schedule: each acknowledged point is on every member of the in-sync set.

use std::collections::BTreeMap;
use std::fs;
use std::ops::RangeInclusive;

use landfall_kit::process::{Cluster, Node, eventually};
use landfall_proto::id::VmId;
use landfall_replica::folder::ReplicaStore;

use crate::setup::members;
use crate::stage::{LONG, WORK, number, workload};

/// The points on one host: each point's root, whether it is retained, and the hash of each exported disk.
type Points = BTreeMap<u64, (String, bool, Vec<String>)>;

/// Pauses the primary, kills the replica site, and checks the folder of every in-sync member.
///
/// Each member has the last acknowledged point or a newer one. Points that two members list are identical, and both
/// list the same retained points within their common range. A completely staged point counts, because the next replica
/// host commits it. `asked` must have quorum.
pub fn every_member_has_what_was_acknowledged(p: &Cluster, r: &Cluster, asked: &Node) {
    p.first().cli(["vm", "pause", WORK]);
    let members = eventually(LONG, "the in-sync set", || members(asked));
    assert!(!members.is_empty());
    r.nodes().iter().for_each(Node::lose);
    let shown = p.first().cli(["vm", "show", WORK]);
    let acknowledged = number(&shown["durable_point"]["point"]);
    let found: BTreeMap<&String, Points> = members.iter().map(|name| (name, points(r.node(name)))).collect();
    println!(
        "acknowledged {acknowledged}; {:?}",
        found.iter().map(|(name, has)| (name, has.keys())).collect::<Vec<_>>()
    );
    for (name, points) in &found {
        // A complete but unacknowledged point may have replaced the last acknowledged one.
        let newest = points.keys().next_back().copied().unwrap_or_default();
        assert!(newest >= acknowledged, "{name} lacks point {acknowledged}: it has {:?}", points.keys());
        for (other, others) in &found {
            for (sequence, point) in points.iter().filter(|(sequence, _)| others.contains_key(sequence)) {
                assert_eq!(Some(point), others.get(sequence), "point {sequence} differs between {name} and {other}");
            }
            let oldest = points.keys().next().max(others.keys().next()).copied().unwrap_or_default();
            let both = oldest..=points.keys().next_back().min(others.keys().next_back()).copied().unwrap_or_default();
            assert_eq!(staying(points, &both), staying(others, &both), "{name} and {other}, {both:?}");
        }
    }
}

fn staying(points: &Points, both: &RangeInclusive<u64>) -> Vec<u64> {
    points
        .iter()
        .filter(|(sequence, (_, stays, _))| *stays && both.contains(*sequence))
        .map(|(point, _)| *point)
        .collect()
}

fn points(node: &Node) -> Points {
    let vm = VmId(workload(WORK).uuid());
    let mut store = ReplicaStore::open(&node.storage_path().join(vm.to_string()), vm).unwrap();
    if store.staged_log().is_some() {
        store.commit().unwrap();
    }
    let mut points = Points::new();
    for point in &store.manifest().points {
        // Its bytes are checked against its root as they are read.
        let folder = tempfile::tempdir().unwrap();
        let report = store.pin(Some(point.sequence)).unwrap().export(folder.path(), &mut |_| Ok(())).unwrap();
        let hash = |file| blake3::hash(&fs::read(file).unwrap()).to_string();
        points.insert(point.sequence, (point.root.to_string(), point.stays, report.files.iter().map(hash).collect()));
    }
    points
}
