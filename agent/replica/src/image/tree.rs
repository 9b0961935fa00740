//! The hash tree of a disk. It is BLAKE3's own internal tree, with 4 KiB blocks as its smallest nodes.
//!
//! A node's hash is the BLAKE3 chaining value of its subtree, so a disk's root is the plain BLAKE3 hash of its raw
//! bytes, as printed by `b3sum disk.raw`. A node that covers the whole disk has the root as its hash. A left subtree
//! spans the largest power of two below the length, so only nodes on the right edge are short. This module performs no
//! I/O.

use blake3::hazmat::{HasherExt, Mode, merge_subtrees_non_root, merge_subtrees_root};
use landfall_proto::Refusal;
use landfall_proto::display::format_size;
use landfall_proto::id::{DiskTarget, Root};
use landfall_proto::model::DiskSpec;
use landfall_proto::refusal::Class;

use crate::codes;

/// The hash of a node of the tree.
pub type Hash = [u8; 32];

/// The unit of change detection: one page of a guest file system, or four BLAKE3 chunks.
pub const BLOCK_BYTES: u64 = 4096;
/// The unit of verification: a qcow2 cluster.
pub const LEAF_BYTES: u64 = 65_536;
/// Minimum disk size: one leaf. In a smaller disk a block could be the root, which BLAKE3 finalizes differently.
pub const MIN_DISK_BYTES: u64 = LEAF_BYTES;
/// Maximum disk size, as in Hyper-V.
pub const MAX_DISK_BYTES: u64 = 64 << 40;
/// Maximum number of disks per VM: four full SCSI controllers, as in Hyper-V.
pub const MAX_DISKS: usize = 256;

/// BLAKE3 domain separation string for the content root of a recovery point.
const CONTENT_CONTEXT: &str = "landfall 2026-11 content root of all disks of a recovery point";

/// Returns the number of nodes of size `node_bytes` in a disk of `disk_bytes`. The last node may be short.
pub const fn node_count(disk_bytes: u64, node_bytes: u64) -> u64 {
    disk_bytes.div_ceil(node_bytes)
}

/// Returns the length of node `index`: `node_bytes`, or less at the end of the disk.
pub const fn node_length(disk_bytes: u64, node_bytes: u64, index: u64) -> u64 {
    let start = index * node_bytes;
    let rest = disk_bytes.saturating_sub(start);
    if rest < node_bytes { rest } else { node_bytes }
}

/// Returns the hash of the aligned node at `offset` in a disk of `disk_bytes`.
///
/// `data` must be the entire node: a power of two of at least 1 KiB, or the non-empty remainder at the end of the disk.
pub fn data_hash(disk_bytes: u64, offset: u64, data: &[u8]) -> Hash {
    if offset == 0 && data.len() as u64 == disk_bytes {
        return *blake3::hash(data).as_bytes();
    }
    blake3::Hasher::new().set_input_offset(offset).update(data).finalize_non_root()
}

pub(super) static ZEROES: [u8; LEAF_BYTES as usize] = [0; LEAF_BYTES as usize];

/// Returns true if `data` is all zeroes. Slice comparison calls `memcmp`, which is vectorized at any opt-level.
pub(crate) fn is_zero(data: &[u8]) -> bool {
    data.chunks(ZEROES.len()).all(|part| part == &ZEROES[..part.len()])
}

/// Returns the hash of an aligned all-zero node, at most one leaf long.
pub fn zero_hash(disk_bytes: u64, offset: u64, length: u64) -> Hash {
    data_hash(disk_bytes, offset, &ZEROES[..length.min(LEAF_BYTES) as usize])
}

/// Merges `hashes` into the hash of their parent node, which must not be the root.
pub(crate) fn subtree_hash(hashes: &[Hash]) -> Hash {
    parent_hash(hashes, false)
}

/// Merges `hashes` into the hash of their parent node, which may be short. Set `is_root` if it spans the whole disk.
pub(crate) fn parent_hash(hashes: &[Hash], is_root: bool) -> Hash {
    if hashes.len() < 2 {
        return hashes.first().copied().unwrap_or_default();
    }
    let (left, right) = hashes.split_at(hashes.len().next_power_of_two() / 2);
    match is_root {
        true => *merge_subtrees_root(&subtree_hash(left), &subtree_hash(right), Mode::Hash).as_bytes(),
        false => merge_subtrees_non_root(&subtree_hash(left), &subtree_hash(right), Mode::Hash),
    }
}

/// Incrementally merges the hashes of consecutive, equally sized nodes into the hash of their parent.
///
/// It stores one hash per bit of the node count, so at most 64 for any disk.
#[derive(Clone, Debug, Default)]
pub struct Merger {
    /// The hash and node count of each unmerged subtree.
    stack: Vec<(Hash, u64)>,
    pushed: u64,
}

impl Merger {
    /// Appends the next node's hash.
    pub fn push(&mut self, hash: Hash) {
        self.push_subtree(hash, 1);
    }

    /// Appends the hash of a subtree of `nodes` nodes. `nodes` must be a power of two that divides the count so far.
    pub fn push_subtree(&mut self, hash: Hash, nodes: u64) {
        // Merge a pair only once more input follows, because the last merge may have to produce the root.
        while self.stack.len() > self.pushed.count_ones() as usize {
            self.merge_top();
        }
        self.stack.push((hash, nodes));
        self.pushed += nodes;
    }

    /// Returns the number of nodes pushed so far.
    pub fn pushed(&self) -> u64 {
        self.pushed
    }

    fn merge_top(&mut self) {
        if let (Some((right, more)), Some((left, nodes))) = (self.stack.pop(), self.stack.pop()) {
            self.stack.push((merge_subtrees_non_root(&left, &right, Mode::Hash), nodes + more));
        }
    }

    /// Returns the combined hash of the last `nodes` nodes, if they form a subtree.
    pub(super) fn last_subtree(&self, nodes: u64) -> Option<Hash> {
        let mut subtrees = self.stack.iter().rev();
        let (mut hash, mut covered) = *subtrees.next()?;
        while covered < nodes {
            let (left, more) = subtrees.next()?;
            hash = merge_subtrees_non_root(left, &hash, Mode::Hash);
            covered += more;
        }
        (covered == nodes).then_some(hash)
    }

    /// Returns the combined hash, or `None` if nothing was pushed. Set `is_root` if the nodes span the whole disk.
    pub fn finish(mut self, is_root: bool) -> Option<Hash> {
        while self.stack.len() > 2 {
            self.merge_top();
        }
        match (self.stack.as_slice(), is_root) {
            ([], _) => None,
            ([(only, _)], _) => Some(*only),
            ([(left, _), (right, _), ..], true) => Some(*merge_subtrees_root(left, right, Mode::Hash).as_bytes()),
            ([(left, _), (right, _), ..], false) => Some(merge_subtrees_non_root(left, right, Mode::Hash)),
        }
    }
}

/// Computes a recovery point's content root: BLAKE3 over the name, size and root hash of each disk, in order.
pub fn content_root<'a>(disks: impl IntoIterator<Item = (&'a DiskTarget, u64, &'a Root)>) -> Root {
    let mut hasher = blake3::Hasher::new_derive_key(CONTENT_CONTEXT);
    for (target, bytes, root) in disks {
        let name = target.as_str().as_bytes();
        hasher.update(&(name.len() as u64).to_le_bytes()).update(name);
        hasher.update(&bytes.to_le_bytes()).update(&root.0);
    }
    Root(*hasher.finalize().as_bytes())
}

/// Computes the content root from a change set's list of disks.
pub fn content_root_of(disks: &[(DiskSpec, Root)]) -> Root {
    content_root(disks.iter().map(|(spec, root)| (&spec.target, spec.bytes, root)))
}

/// Fails if a disk is too small or too large to replicate.
pub fn check_size(target: &DiskTarget, bytes: u64) -> Result<(), Refusal> {
    if (MIN_DISK_BYTES..=MAX_DISK_BYTES).contains(&bytes) {
        return Ok(());
    }
    let message = format!("disk {target} is {}, but a replicated disk must be 64 KiB to 64 TiB", format_size(bytes));
    Err(Refusal::new(Class::Refused, codes::DISK_SIZE, message).field("disk.bytes").remedy(format!(
        "run `landfall vm enable VM --to SITE --exclude {target}` to replicate the VM without this disk"
    )))
}

/// Fails if `disks` is empty or too long, or contains a duplicate name or an unsupported size.
pub fn check_disks(disks: &[DiskSpec]) -> Result<(), Refusal> {
    if disks.is_empty() || disks.len() > MAX_DISKS {
        return Err(Refusal::invalid("disks", &disks.len().to_string(), "a VM must have 1 to 256 disks"));
    }
    for (at, disk) in disks.iter().enumerate() {
        check_size(&disk.target, disk.bytes)?;
        if disks[..at].iter().any(|earlier| earlier.target == disk.target) {
            return Err(Refusal::invalid("disk.target", disk.target.as_str(), "specify each disk only once"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bytes_of(length: usize, seed: u64) -> Vec<u8> {
        let mut out = vec![0; length];
        blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut out);
        out
    }

    fn nodes(data: &[u8], node_bytes: usize) -> Vec<Hash> {
        let disk = data.len() as u64;
        data.chunks(node_bytes).enumerate().map(|(i, c)| data_hash(disk, (i * node_bytes) as u64, c)).collect()
    }

    fn root_by(data: &[u8], node_bytes: usize) -> Hash {
        let mut merger = Merger::default();
        nodes(data, node_bytes).into_iter().for_each(|hash| merger.push(hash));
        merger.finish(true).unwrap()
    }

    #[test]
    fn mixing_4k_and_64k_block_hashes_gives_the_same_blake3_root_hash() {
        for (size, every) in [(131_072, 1), (131_072, 2), (200_001, 2), (262_144, 3), (1_000_003, 2), (1_000_003, 5)] {
            let data = bytes_of(size, size as u64);
            let mut merger = Merger::default();
            for (number, leaf) in data.chunks(65_536).enumerate() {
                let offset = number * 65_536;
                if number % every == 0 && leaf.len() == 65_536 {
                    merger.push_subtree(data_hash(size as u64, offset as u64, leaf), 16);
                } else {
                    let blocks = leaf.chunks(4096).enumerate();
                    blocks.for_each(|(i, b)| merger.push(data_hash(size as u64, (offset + i * 4096) as u64, b)));
                }
            }
            assert_eq!(merger.pushed(), size.div_ceil(4096) as u64);
            assert_eq!(merger.finish(true).unwrap(), *blake3::hash(&data).as_bytes(), "{size}, every {every}");
        }
    }

    #[test]
    fn root_hash_equals_blake3_for_boundary_sizes() {
        for size in [65_536, 65_537, 66_560, 69_632, 100_000, 131_072, 131_073, 196_608, 200_001, 262_144, 1_000_003] {
            let data = bytes_of(size, size as u64);
            assert_eq!(root_by(&data, 4096), *blake3::hash(&data).as_bytes(), "{size} by blocks");
            assert_eq!(root_by(&data, 65_536), *blake3::hash(&data).as_bytes(), "{size} by leaves");
        }
    }

    #[test]
    fn combined_hash_of_vm_disks_depends_on_their_order_names_sizes_and_hashes() {
        let (a, b) = ("vda".parse::<DiskTarget>().unwrap(), "vdb".parse::<DiskTarget>().unwrap());
        let (x, y) = (Root([1; 32]), Root([2; 32]));
        let roots = [
            content_root([(&a, 1, &x), (&b, 1, &y)]),
            content_root([(&b, 1, &y), (&a, 1, &x)]),
            content_root([(&a, 2, &x), (&b, 1, &y)]),
            content_root([(&a, 1, &y), (&b, 1, &x)]),
            content_root([(&a, 1, &x)]),
        ];
        for (at, root) in roots.iter().enumerate() {
            assert!(roots[..at].iter().all(|other| other != root), "{at}");
        }
    }

    #[test]
    fn disk_list_with_invalid_size_or_duplicate_name_is_refused() {
        let disk = |target: &str, bytes| DiskSpec { target: target.parse().unwrap(), bytes };
        assert_eq!(check_disks(&[disk("vda", 65_535)]).unwrap_err().code, "disk_size");
        assert_eq!(check_disks(&[disk("vda", MAX_DISK_BYTES + 1)]).unwrap_err().code, "disk_size");
        assert!(check_disks(&[disk("vda", 65_536), disk("vda", 65_536)]).is_err());
        assert!(check_disks(&[]).is_err());
        check_disks(&[disk("vda", 65_536), disk("vdb", 65_537)]).unwrap();
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]
        #[test]
        fn root_hash_equals_blake3_for_any_size(size in 65_536_usize..900_000, seed: u64) {
            let data = bytes_of(size, seed);
            prop_assert_eq!(root_by(&data, 4096), *blake3::hash(&data).as_bytes());
        }

        #[test]
        fn merkle_node_hash_merged_from_blocks_equals_hash_of_the_whole_range(size in 65_536_usize..900_000, shift in 13_u32..20) {
            let data = bytes_of(size, 7);
            let node = 1_usize << shift;
            let blocks = nodes(&data, 4096);
            for (at, hash) in nodes(&data, node).into_iter().enumerate() {
                let mut merger = Merger::default();
                blocks.iter().skip(at * node / 4096).take(node / 4096).for_each(|block| merger.push(*block));
                prop_assert_eq!(merger.finish(size <= node).unwrap(), hash);
            }
        }
    }
}
