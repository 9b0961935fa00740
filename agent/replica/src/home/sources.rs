//! The sources from which the other site serves failback and restore rounds: a recovery point, or a running VM's disks.

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;
use landfall_proto::message::data::Extent;
use landfall_proto::message::rounds::{HASHES, KnownLeaf, LEAVES_MAX};
use landfall_proto::message::rounds::{RoundAnswer, RoundRequest};

use super::leaf_comparison::{DiskComparison, ReplicaHost, protocol_error};
use crate::folder::Offer;
use crate::folder::changes::blocks_to_extents;
use crate::folder::export::PinnedPoint;
use crate::image::Blocks;
use crate::image::index::entry::Entry;
use crate::image::tree::{Hash, LEAF_BYTES};
use crate::image::{HashIndex, block_hashes, tree};

/// Serves the home site's requests for hashes and data. All methods perform blocking I/O.
pub trait RoundSource {
    /// Returns the hashes of a disk's tree nodes, starting at node `first`. The result is shorter at the end of the
    /// disk.
    fn hashes(&self, target: &DiskTarget, node_bytes: u64, first: u64) -> Result<Vec<Hash>, Refusal>;
    /// Returns the blocks of disk `number` that differ from the requester's `known` leaves.
    fn blocks(&mut self, number: u16, known: &[KnownLeaf]) -> Result<Vec<Extent>, Refusal>;
}

impl RoundSource for Offer {
    fn hashes(&self, target: &DiskTarget, node_bytes: u64, first: u64) -> Result<Vec<Hash>, Refusal> {
        Self::hashes(self, target, node_bytes, first)
    }

    fn blocks(&mut self, number: u16, known: &[KnownLeaf]) -> Result<Vec<Extent>, Refusal> {
        Self::blocks(self, number, known)
    }
}

/// Serves the disks of `point` listed in `names`. Each pair is a disk's name in the point and its name at home.
pub fn offer_renamed(point: PinnedPoint, names: &[(DiskTarget, DiskTarget)]) -> Result<Offer, Refusal> {
    Offer::with_disk_names(point, names)
}

/// Implements [`RoundSource::hashes`] for the disk that `index` describes.
pub fn index_hashes(index: &HashIndex, node_bytes: u64, first: u64) -> Result<Vec<Hash>, Refusal> {
    index.node_hashes(node_bytes, first, HASHES as u32)
}

/// Implements [`RoundSource::blocks`] for a disk of size `bytes`. `read` fills a buffer with the leaf at an offset.
pub fn differing_blocks(
    number: u16,
    bytes: u64,
    known: &[KnownLeaf],
    mut read: impl FnMut(u64, &mut [u8]) -> Result<(), Refusal>,
) -> Result<Vec<Extent>, Refusal> {
    let mut extents = Vec::new();
    for KnownLeaf { leaf, entry } in known {
        let is_valid = known.len() <= LEAVES_MAX && *leaf < tree::node_count(bytes, LEAF_BYTES);
        let remote = entry.as_slice().try_into().ok().filter(|_| is_valid);
        let remote =
            Entry::from_bytes(remote.ok_or_else(|| {
                Refusal::invalid("leaves", &known.len().to_string(), "name up to 8 leaves of the disk")
            })?);
        let offset = leaf * LEAF_BYTES;
        let mut data = vec![0; tree::node_length(bytes, LEAF_BYTES, *leaf) as usize];
        read(offset, &mut data)?;
        let hashes = block_hashes::hash_data(offset, &data);
        let local = Entry::from_hashes(bytes, &hashes);
        let blocks: Vec<usize> = (0..hashes.len()).filter(|block| local.block_differs(&remote, *block)).collect();
        extents.extend(blocks_to_extents(number, offset, &data, &blocks));
    }
    Ok(extents)
}

/// Answers a comparison's requests for hashes from a point on this host.
struct LocalHashes<'a>(&'a Offer);

impl ReplicaHost for LocalHashes<'_> {
    fn ask(&mut self, requests: Vec<RoundRequest>) -> Result<Vec<RoundAnswer>, Refusal> {
        let answer = |request| match request {
            RoundRequest::Hashes { disk, node_bytes, first } => {
                self.0.hashes(&disk, node_bytes, first).map(RoundAnswer::Hashes)
            }
            _ => Err(protocol_error()),
        };
        requests.into_iter().map(answer).collect()
    }
}

/// Returns the leaves in which the disk `target` of `point` differs from `index`. Reads only the hashes below the
/// summaries that differ, so the cost is proportional to the difference.
pub fn differing_leaves(point: &Offer, target: &DiskTarget, index: &HashIndex) -> Result<Blocks, Refusal> {
    let mut blocks = Blocks::default();
    DiskComparison::whole_disk(target, index).run(&mut LocalHashes(point), &mut |_, leaves| {
        for leaf in leaves {
            blocks.insert(leaf * LEAF_BYTES..index.disk_bytes().min((leaf + 1) * LEAF_BYTES));
        }
        Ok(true)
    })?;
    Ok(blocks)
}
