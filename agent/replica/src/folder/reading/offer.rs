//! Serves a recovery point to the VM's home site, which compares it with its own disks. Performs blocking I/O.
//!
//! Stored hashes are sent unverified, because the home site verifies the result against the point's root hash.

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;
use landfall_proto::message::data::Extent;
use landfall_proto::message::rounds::{HASHES, KnownLeaf, LEAVES_MAX};

use super::changes::blocks_to_extents;
use super::export::PinnedPoint;
use super::read_back::leaf_byte_range;
use crate::folder::chains::chain::PointDisk;
use crate::folder::manifest::DiskEntry;
use crate::image::index::entry::Entry;
use crate::image::index::leaves::{PAGE_LEAVES, SECTION_LEAVES, SummaryHashes};
use crate::image::tree::{self, Hash, LEAF_BYTES};
use crate::image::{HashIndex, Readable, block_hashes};

/// A point that is being served.
pub struct Offer {
    point: PinnedPoint,
    /// The served disks, each with its target name at the home site.
    disks: Vec<(DiskTarget, DiskEntry)>,
    open_disk: Option<OpenDisk>,
}

struct OpenDisk {
    index: u16,
    content: PointDisk,
    leaves: HashIndex,
}

impl Offer {
    /// Serves all disks of `point`, which remains pinned meanwhile.
    pub fn new(point: PinnedPoint) -> Self {
        let disks = point.entry().disks.iter().map(|disk| (disk.target.clone(), disk.clone())).collect();
        Self { point, disks, open_disk: None }
    }

    /// Serves only the disks in `names`, which pairs each disk's name in the point with its name at the home site.
    pub(crate) fn with_disk_names(point: PinnedPoint, names: &[(DiskTarget, DiskTarget)]) -> Result<Self, Refusal> {
        let disk = |(point_name, home_name): &(DiskTarget, DiskTarget)| {
            Ok((
                home_name.clone(),
                point.entry().disk(point_name).ok_or_else(|| Refusal::not_found("disk", point_name.as_str()))?.clone(),
            ))
        };
        let disks = names.iter().take(tree::MAX_DISKS).map(disk).collect::<Result<_, Refusal>>()?;
        Ok(Self { point, disks, open_disk: None })
    }

    /// Returns the next batch of a disk's hashes, starting at node `first`. `node_bytes` selects sections (1 GiB),
    /// pages (8 MiB) or leaves (64 KiB).
    pub fn hashes(&self, target: &DiskTarget, node_bytes: u64, first: u64) -> Result<Vec<Hash>, Refusal> {
        if ![1, PAGE_LEAVES, SECTION_LEAVES].map(|leaves| leaves * LEAF_BYTES).contains(&node_bytes) {
            return Err(Refusal::invalid("node_bytes", &node_bytes.to_string(), "request leaves, pages or sections"));
        }
        let Some((_, disk)) = self.disks.iter().find(|(name, _)| name == target) else { return Ok(Vec::new()) };
        let leaves = self.point.leaf_hashes(disk)?;
        let nodes = first..first.saturating_add(HASHES).min(tree::node_count(disk.bytes, node_bytes));
        if node_bytes == LEAF_BYTES && !nodes.is_empty() {
            return leaves.read(first, HASHES);
        }
        let mut summaries = SummaryHashes::open(&leaves);
        let read_summary =
            if node_bytes == PAGE_LEAVES * LEAF_BYTES { SummaryHashes::page } else { SummaryHashes::section };
        let mut hashes = Vec::new();
        for node in nodes {
            match summaries.as_mut().and_then(|summaries| read_summary(summaries, node)) {
                Some(hash) => hashes.push(hash),
                None => hashes.extend(leaves.node_hashes(node_bytes, node, 1)?),
            }
        }
        Ok(hashes)
    }

    /// Returns the blocks of disk `number` that differ from the requester's `known` leaves.
    pub fn blocks(&mut self, number: u16, known: &[KnownLeaf]) -> Result<Vec<Extent>, Refusal> {
        let invalid =
            || Refusal::invalid("leaves", &known.len().to_string(), "name up to 8 leaves of a disk of the point");
        let disk = self.disks.get(usize::from(number)).filter(|_| known.len() <= LEAVES_MAX);
        let (_, disk) = disk.ok_or_else(invalid)?;
        let open = match self.open_disk.take().filter(|open| open.index == number) {
            Some(open) => open,
            None => {
                OpenDisk { index: number, content: self.point.open_disk(disk)?, leaves: self.point.leaf_hashes(disk)? }
            }
        };
        let open = self.open_disk.insert(open);
        let mut extents = Vec::new();
        for KnownLeaf { leaf, entry } in known {
            let remote = entry.as_slice().try_into().ok().filter(|_| *leaf < open.leaves.count());
            let remote = Entry::from_bytes(remote.ok_or_else(invalid)?);
            let range = leaf_byte_range(disk, *leaf);
            let mut data = vec![0; (range.end - range.start) as usize];
            open.content.read_at(range.start, &mut data)?;
            let hashes = block_hashes::hash_data(range.start, &data);
            let local = Entry::from_hashes(disk.bytes, &hashes);
            if open.leaves.read(*leaf, 1)? != [local.hash] {
                // The damage may be in the stored hash instead of the data.
                open.leaves = self.point.valid_leaf_hashes(disk)?;
                if open.leaves.read(*leaf, 1)? != [local.hash] {
                    return Err(self.point.damaged_error(disk, range, "the data does not match its checksum"));
                }
            }
            let blocks: Vec<usize> = (0..hashes.len()).filter(|block| local.block_differs(&remote, *block)).collect();
            extents.extend(blocks_to_extents(number, range.start, &data, &blocks));
        }
        Ok(extents)
    }
}
