//! Compares a stored recovery point with a sender's index of its destination.

use std::ops::Range;

use super::sources::differing_leaves;
use crate::folder::test_primary::{Primary, setup};
use crate::folder::{Offer, ReplicaStore};
use crate::image::Blocks;
use crate::image::index::leaves::PAGE_LEAVES;
use crate::image::tree::LEAF_BYTES;

const PAGE_BYTES: u64 = PAGE_LEAVES * LEAF_BYTES;

/// Returns where the disk `number` of the newest point in `store` differs from `content`.
fn difference(guest: &Primary, store: &ReplicaStore, number: usize, content: &[u8]) -> Blocks {
    let (index, _) = guest.index("destination", content);
    differing_leaves(&Offer::new(store.pin(None).unwrap()), &guest.disks[number].0, &index).unwrap()
}

fn blocks<const N: usize>(ranges: [Range<u64>; N]) -> Blocks {
    ranges.into_iter().collect()
}

#[test]
fn difference_has_exactly_the_changed_leaves_of_each_page_and_ends_with_the_disk() {
    let bytes = PAGE_BYTES + 2 * LEAF_BYTES + 8192;
    let (_scratch, mut guest, mut store) = setup(&[bytes as usize], 1);
    let before = guest.disks[0].1.clone();
    assert!(difference(&guest, &store, 0, &before).is_empty());

    for offset in [LEAF_BYTES + 1, PAGE_BYTES - 1, PAGE_BYTES, bytes - 1] {
        guest.disks[0].1[offset as usize] ^= 1;
    }
    guest.replicate(&mut store).unwrap();
    let around_boundary = PAGE_BYTES - LEAF_BYTES..PAGE_BYTES + LEAF_BYTES;
    let expected = blocks([LEAF_BYTES..2 * LEAF_BYTES, around_boundary, bytes - 8192..bytes]);
    assert_eq!(difference(&guest, &store, 0, &before), expected);
}

#[test]
fn difference_from_an_empty_destination_omits_the_zeroes_of_the_named_disk() {
    let leaves = |count: u64| (count * LEAF_BYTES) as usize;
    // The first half of each disk has data.
    let (_scratch, mut guest, mut store) = setup(&[leaves(8), leaves(4)], 0);
    guest.replicate(&mut store).unwrap();
    assert_eq!(difference(&guest, &store, 0, &vec![0; leaves(8)]), Blocks::all(4 * LEAF_BYTES));
    assert_eq!(difference(&guest, &store, 1, &vec![0; leaves(4)]), Blocks::all(2 * LEAF_BYTES));
}

#[test]
fn difference_includes_leaves_that_the_point_has_zeroed() {
    let (_scratch, mut guest, mut store) = setup(&[4 * LEAF_BYTES as usize], 0);
    guest.replicate(&mut store).unwrap();
    let before = guest.disks[0].1.clone();
    guest.disks[0].1.fill(0);
    guest.replicate(&mut store).unwrap();
    assert_eq!(difference(&guest, &store, 0, &before), Blocks::all(2 * LEAF_BYTES));
}
