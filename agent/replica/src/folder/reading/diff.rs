//! Compares two recovery points: first by leaf hashes, then block by block within the leaves that differ.

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;
use landfall_proto::message::control::DiskDifference;

use super::export::PinnedPoint;
use super::read_back::open_valid_leaves;
use crate::folder::chains::chain::PointDisk;
use crate::folder::layout::Layout;
use crate::folder::manifest::DiskEntry;
use crate::image::index::Hashes;
use crate::image::source::Readable;
use crate::image::tree::{BLOCK_BYTES, LEAF_BYTES};

/// Collects differing ranges, listing them up to a limit and counting the rest.
struct RangeCollector {
    limit: usize,
    difference: DiskDifference,
    pending: Option<(u64, u64)>,
}

impl RangeCollector {
    fn add(&mut self, offset: u64, length: u64) {
        self.difference.differing_bytes += length;
        match &mut self.pending {
            Some((start, pending_length)) if *start + *pending_length == offset => *pending_length += length,
            _ => {
                self.flush();
                self.pending = Some((offset, length));
            }
        }
    }

    fn flush(&mut self) {
        let Some(range) = self.pending.take() else { return };
        if self.difference.ranges.len() < self.limit {
            self.difference.ranges.push(range);
        } else {
            self.difference.left_out += 1;
        }
    }
}

/// Returns the ranges of each disk that differ between `from` and `to`, listing at most `limit` in total. Performs
/// blocking I/O.
pub fn difference(from: &PinnedPoint, to: &PinnedPoint, limit: usize) -> Result<Vec<DiskDifference>, Refusal> {
    let mut targets: Vec<&DiskTarget> = from.entry().disks.iter().map(|disk| &disk.target).collect();
    targets.extend(to.entry().disks.iter().map(|disk| &disk.target));
    targets.sort();
    targets.dedup();
    let (mut remaining, mut differences) = (limit, Vec::new());
    for target in targets {
        let disk = disk_difference(from, to, target, remaining)?;
        remaining -= disk.ranges.len();
        differences.push(disk);
    }
    Ok(differences)
}

pub(in crate::folder) fn disk_difference(
    from: &PinnedPoint,
    to: &PinnedPoint,
    target: &DiskTarget,
    limit: usize,
) -> Result<DiskDifference, Refusal> {
    let (left, right) = (from.entry().disk(target), to.entry().disk(target));
    let size = |disk: Option<&DiskEntry>| disk.map_or(0, |disk| disk.bytes);
    let (from_bytes, to_bytes) = (size(left), size(right));
    let difference = DiskDifference {
        target: target.to_string(),
        from_bytes,
        to_bytes,
        differing_bytes: 0,
        ranges: Vec::new(),
        left_out: 0,
    };
    let mut ranges = RangeCollector { limit, difference, pending: None };
    if let (Some(left), Some(right)) = (left, right)
        && (left.root, left.bytes) != (right.root, right.bytes)
    {
        let sides = [ComparedDisk::open(from, left)?, ComparedDisk::open(to, right)?];
        compare_disks(sides, from_bytes.min(to_bytes), &mut ranges)?;
    }
    let (common, end) = (from_bytes.min(to_bytes), from_bytes.max(to_bytes));
    if common < end {
        ranges.add(common, end - common);
    }
    ranges.flush();
    Ok(ranges.difference)
}

/// One disk of one point.
struct ComparedDisk<'a> {
    point: &'a PinnedPoint,
    entry: &'a DiskEntry,
    content: PointDisk,
    /// The leaf hashes. `None` if they are lost, in which case every leaf is read.
    leaves: Option<Hashes>,
}

impl<'a> ComparedDisk<'a> {
    fn open(point: &'a PinnedPoint, entry: &'a DiskEntry) -> Result<Self, Refusal> {
        let layout: &Layout = point.layout();
        let leaves = open_valid_leaves(layout, entry).map(|leaves| leaves.hashes_from(0)).transpose()?;
        Ok(Self { point, entry, content: point.open_disk(entry)?, leaves })
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        self.content.read_at(offset, buffer).map_err(|refusal| {
            self.point.damaged_error(self.entry, offset..offset + buffer.len() as u64, &refusal.message)
        })
    }
}

fn compare_disks(mut sides: [ComparedDisk<'_>; 2], bytes: u64, ranges: &mut RangeCollector) -> Result<(), Refusal> {
    let mut buffers = [vec![0; LEAF_BYTES as usize], vec![0; LEAF_BYTES as usize]];
    let mut offset = 0;
    while offset < bytes {
        if let [ComparedDisk { leaves: Some(left), .. }, ComparedDisk { leaves: Some(right), .. }] = &mut sides
            && let zeroes @ 1.. = left.zeroes_ahead()?.min(right.zeroes_ahead()?)
        {
            left.skip(zeroes);
            right.skip(zeroes);
            offset += zeroes * LEAF_BYTES;
            continue;
        }
        let length = LEAF_BYTES.min(bytes - offset);
        let mut hashes = [None; 2];
        for (side, hash) in sides.iter_mut().zip(&mut hashes) {
            // A last leaf of unequal length has unequal hashes, so its bytes are compared.
            *hash = match &mut side.leaves {
                Some(leaves) => leaves.next_hash()?,
                None => None,
            };
        }
        if hashes[0].is_none() || hashes[0] != hashes[1] {
            let [left, right] = &mut buffers;
            let (left, right) = (&mut left[..length as usize], &mut right[..length as usize]);
            sides[0].read(offset, left)?;
            sides[1].read(offset, right)?;
            let blocks = left.chunks(BLOCK_BYTES as usize).zip(right.chunks(BLOCK_BYTES as usize));
            for (at, (left, _)) in blocks.enumerate().filter(|(_, (left, right))| left != right) {
                ranges.add(offset + at as u64 * BLOCK_BYTES, left.len() as u64);
            }
        }
        offset += length;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::folder::ReplicaStore;
    use crate::folder::test_primary::{Primary, VM};

    #[test]
    fn diff_of_two_recovery_points_reports_exactly_the_differing_blocks_up_to_the_range_limit() {
        let folder = tempfile::tempdir().unwrap();
        let mut primary = Primary::new(&folder.path().join("scratch"), &[400_000, 70_001], 9);
        let mut store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
        store.set_recovery_points(3).unwrap();
        primary.replicate(&mut store).unwrap();
        // Two neighbouring blocks, one alone, and the short last one of the other disk.
        for at in [4096, 8192, 300_000] {
            primary.disks[0].1[at] ^= 1;
        }
        primary.disks[1].1[70_000] ^= 1;
        primary.replicate(&mut store).unwrap();
        let (one, two) = (store.pin(Some(1)).unwrap(), store.pin(Some(2)).unwrap());
        let block = |at: u64| at / BLOCK_BYTES * BLOCK_BYTES;
        let found = difference(&one, &two, 10).unwrap();
        assert_eq!(found[0].ranges, [(4096, 8192), (block(300_000), 4096)]);
        assert_eq!(found[1].ranges, [(block(70_000), 70_001 - block(70_000))]);
        assert_eq!((found[0].differing_bytes, found[0].left_out), (3 * 4096, 0));
        assert_eq!(difference(&two, &one, 10).unwrap()[0].ranges, found[0].ranges, "the difference must be symmetric");
        let bounded = difference(&one, &two, 1).unwrap();
        assert_eq!((bounded[0].ranges.len(), bounded[0].left_out, bounded[0].differing_bytes), (1, 1, 3 * 4096));
        assert_eq!((bounded[1].ranges.len(), bounded[1].left_out), (0, 1));
        assert!(difference(&one, &one, 10).unwrap().iter().all(|disk| disk.differing_bytes == 0));
        // Without their leaf hashes everything is read.
        for entry in std::fs::read_dir(folder.path().join("r")).unwrap().flatten() {
            if entry.file_name().to_string_lossy().ends_with(".leaves") {
                std::fs::remove_file(entry.path()).unwrap();
            }
        }
        assert_eq!(difference(&one, &two, 10).unwrap(), found);
    }
}
