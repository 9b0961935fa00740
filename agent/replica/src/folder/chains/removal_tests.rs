//! Random histories in which an operator removes points. All other points must remain and restore correctly.

use landfall_proto::id::Root;
use landfall_proto::model::PointName;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::chain_tests;
use crate::folder::test_primary::{Primary, VM, check_points, listed};
use crate::folder::*;

fn names(store: &ReplicaStore) -> Vec<PointName> {
    store.manifest().points.iter().map(|point| PointName { sequence: point.sequence, root: point.root }).collect()
}

#[test]
fn removing_recovery_points_deletes_only_those_requested() {
    let (mut removed, mut refused) = (0, 0);
    for seed in 0..landfall_kit::rounds(4, 300) {
        println!("seed {seed}");
        let folder = tempfile::tempdir().unwrap();
        let mut random = StdRng::seed_from_u64(seed);
        let mut primary = Primary::new(&folder.path().join("scratch"), &[600_000, 100_001], seed);
        primary.stays_every = 1 + seed % 2;
        let mut store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
        store.set_recovery_points(24).unwrap();
        for _ in 0..8 {
            for _ in 0..random.random_range(1..6) {
                primary.write();
                primary.replicate(&mut store).unwrap();
            }
            let all = names(&store);
            let read = all[random.random_range(0..all.len())];
            let pin = random.random_bool(0.4).then(|| store.pin(Some(read.sequence)).unwrap());
            let named: Vec<_> = all.iter().copied().filter(|_| random.random_bool(0.3)).collect();
            let is_needed = named.last() == all.last() || (pin.is_some() && named.contains(&read));
            let others: Vec<_> = all.iter().map(|point| PointName { root: Root([7; 32]), ..*point }).collect();
            store.remove_points(&others).unwrap();

            assert_eq!(store.remove_points(&named).is_err(), is_needed, "{named:?}");
            let staying = all.iter().filter(|point| is_needed || !named.contains(point));
            assert_eq!(listed(&store), Vec::from_iter(staying.map(|point| point.sequence)));
            removed += all.len() - listed(&store).len();
            refused += usize::from(is_needed);
            check_points(&store, &primary.history);
            drop(pin);
            if random.random_bool(0.3) {
                drop(store);
                store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
            }
        }
        check_points(&store, &primary.history);
        chain_tests::check_with_qemu(&store);
    }
    assert!(removed > 0 && refused > 0);
}
