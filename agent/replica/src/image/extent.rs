//! Validates and hashes extents, the contiguous ranges of changed data or zeroes that make up a change set.

use landfall_proto::message::data::{Content, EXTENT_MAX, Extent};
use landfall_proto::message::rewind::FetchPlace;
use landfall_proto::refusal::Class;
use landfall_proto::{Code, Refusal};

use super::block_hashes;
use super::tree::{self, BLOCK_BYTES, Hash};

/// Maximum number of blocks in a data extent.
pub const BLOCKS_MAX: u64 = EXTENT_MAX as u64 / BLOCK_BYTES;

/// Prefix that marks an extent hash as derived from block hashes. A plain hash has it with probability 2^-96.
const BLOCK_PROOF_PREFIX: &[u8; 12] = b"LF7 blocks\0\0";

/// How an extent's hash is computed. The hash itself identifies the method, so messages and logs accept either.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Proof {
    /// From the extent's bytes.
    #[default]
    Bytes,
    /// From the extent's block hashes, which both sides need for the disk's hash tree anyway. Since feature level 7.
    Blocks,
}

/// Computes an extent's hash from its block `hashes`.
pub(super) fn hash_from_blocks(hashes: &[Hash]) -> Hash {
    let mut proof = *blake3::hash(hashes.as_flattened()).as_bytes();
    proof[..BLOCK_PROOF_PREFIX.len()].copy_from_slice(BLOCK_PROOF_PREFIX);
    proof
}

/// Returns the hash of each block of a bounds-checked extent, or an empty list for an extent of zeroes.
pub(crate) fn hash_blocks(extent: &Extent) -> Vec<Hash> {
    match &extent.content {
        Content::Data(data, _) => block_hashes::hash_data(extent.offset, data),
        Content::Zero(_) => Vec::new(),
    }
}

/// Returns true if the data of `extent` matches its hash. Pass `block_hashes` if they are already computed.
pub(super) fn matches_hash(extent: &Extent, block_hashes: Option<&[Hash]>) -> bool {
    match (&extent.content, block_hashes) {
        (Content::Zero(_), _) => true,
        (Content::Data(data, hash), _) if !hash.starts_with(BLOCK_PROOF_PREFIX) => blake3::hash(data) == *hash,
        (Content::Data(_, hash), Some(block_hashes)) => hash_from_blocks(block_hashes) == *hash,
        (Content::Data(_, hash), None) => {
            let has_blocks = extent.offset.is_multiple_of(BLOCK_BYTES) && extent.offset < tree::MAX_DISK_BYTES;
            has_blocks && hash_from_blocks(&hash_blocks(extent)) == *hash
        }
    }
}

/// Returns the number of disk bytes that `extent` covers.
pub fn length(extent: &Extent) -> u64 {
    match &extent.content {
        Content::Data(data, _) => data.len() as u64,
        Content::Zero(length) => *length,
    }
}

/// Returns the payload size of `extent`, which is 0 for an extent of zeroes.
pub fn data_length(extent: &Extent) -> u64 {
    match &extent.content {
        Content::Data(data, _) => data.len() as u64,
        Content::Zero(_) => 0,
    }
}

/// Creates a data extent and computes its hash.
pub fn data(disk: u16, offset: u64, data: Vec<u8>) -> Extent {
    let hash = *blake3::hash(&data).as_bytes();
    Extent { disk, offset, content: Content::Data(data, hash) }
}

/// Tracks the position in a stream of extents, which must be sorted by disk and offset and must not overlap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Order {
    next: Option<(u16, u64)>,
}

impl Order {
    /// Advances past `extent`. Fails if it starts before the end of the previous extent.
    pub fn check(&mut self, extent: &Extent) -> Result<(), Refusal> {
        let start = (extent.disk, extent.offset);
        if self.next.is_some_and(|next| start < next) {
            return Err(bad_extent_error(extent, "arrived out of order"));
        }
        self.passed(extent.disk, extent.offset.saturating_add(length(extent)));
        Ok(())
    }

    /// Counts the units of size `unit_bytes` that `extent` overlaps and no earlier extent did.
    pub(crate) fn count_new_units(&self, extent: &Extent, unit_bytes: u64) -> u64 {
        let touched = self.next.filter(|(disk, _)| *disk == extent.disk).map_or(0, |(_, end)| end.div_ceil(unit_bytes));
        let end = extent.offset.saturating_add(length(extent)).div_ceil(unit_bytes);
        end.saturating_sub(touched.max(extent.offset / unit_bytes))
    }

    /// Returns true if the stream has reached offset `end` of `disk`.
    pub(crate) fn has_reached(&self, disk: u16, end: u64) -> bool {
        self.next >= Some((disk, end))
    }

    /// Returns the disk and offset that the stream has reached.
    pub fn place(&self) -> FetchPlace {
        self.next.map(|(disk, offset)| FetchPlace { disk, offset }).unwrap_or_default()
    }

    /// Records that the stream has reached offset `end` of `disk`.
    pub fn passed(&mut self, disk: u16, end: u64) {
        self.next = Some((disk, end));
    }
}

fn bad_extent_error(extent: &Extent, why: &str) -> Refusal {
    let message = format!("extent of disk {} at {} (+{}) {why}", extent.disk, extent.offset, length(extent));
    Refusal::new(Class::Refused, Code::BadExtent.word(), message)
        .field("extent")
        .remedy("send aligned extents in order of disk and offset, each with the BLAKE3 of its bytes")
}

/// Fails if `extent` is out of bounds, unaligned, empty or too long, or does not match its hash. `sizes` holds the size
/// of each disk, by index.
pub fn check(extent: &Extent, sizes: &[u64]) -> Result<(), Refusal> {
    check_place(extent, sizes)?;
    verify_hash(extent, None)
}

/// Fails unless [`matches_hash`] accepts `extent`.
pub(crate) fn verify_hash(extent: &Extent, block_hashes: Option<&[Hash]>) -> Result<(), Refusal> {
    if matches_hash(extent, block_hashes) {
        Ok(())
    } else {
        Err(bad_extent_error(extent, "does not have the expected hash"))
    }
}

/// Like [`check`], but does not verify the hash.
pub fn check_place(extent: &Extent, sizes: &[u64]) -> Result<(), Refusal> {
    let Some(bytes) = sizes.get(usize::from(extent.disk)).copied() else {
        return Err(bad_extent_error(extent, "names a disk that the VM does not have"));
    };
    let Some(end) = extent.offset.checked_add(length(extent)).filter(|end| *end <= bytes) else {
        return Err(bad_extent_error(extent, &format!("ends past the disk's {bytes} bytes")));
    };
    if extent.offset == end {
        return Err(bad_extent_error(extent, "is empty"));
    }
    if !extent.offset.is_multiple_of(BLOCK_BYTES) || !(end.is_multiple_of(BLOCK_BYTES) || end == bytes) {
        return Err(bad_extent_error(extent, "is not aligned to 4096 bytes"));
    }
    if data_length(extent) > EXTENT_MAX as u64 {
        return Err(bad_extent_error(extent, &format!("is longer than {EXTENT_MAX} bytes")));
    }
    Ok(())
}

/// Returns the half-open range of block numbers that a validated extent covers.
pub fn block_range(extent: &Extent) -> (u64, u64) {
    (extent.offset / BLOCK_BYTES, (extent.offset + length(extent)).div_ceil(BLOCK_BYTES))
}

/// Returns the hash of `block`, which must be within the validated `extent`. `disk_bytes` is the size of the disk.
pub fn block_hash(extent: &Extent, disk_bytes: u64, block: u64) -> Hash {
    let (start, length) = (block * BLOCK_BYTES, tree::node_length(disk_bytes, BLOCK_BYTES, block));
    match &extent.content {
        Content::Zero(_) => tree::zero_hash(disk_bytes, start, length),
        Content::Data(data, _) => {
            let from = (start - extent.offset) as usize;
            tree::data_hash(disk_bytes, start, &data[from..from + length as usize])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_extent_is_refused_with_the_reason() {
        let sizes = [100_000, 65_536];
        let zero = |disk, offset, length| Extent { disk, offset, content: Content::Zero(length) };
        check(&data(0, 4096, vec![1; 8192]), &sizes).unwrap();
        check(&data(0, 98_304, vec![1; 1696]), &sizes).unwrap();
        check(&zero(1, 0, 65_536), &sizes).unwrap();
        let mut forged = data(0, 0, vec![1; 4096]);
        if let Content::Data(_, hash) = &mut forged.content {
            hash[0] ^= 1;
        }
        for (extent, why) in [
            (zero(2, 0, 4096), "does not have"),
            (zero(0, 98_304, 4096), "ends past"),
            (zero(0, u64::MAX - 4095, 4096), "ends past"),
            (zero(0, 0, 0), "empty"),
            (zero(0, 512, 4096), "aligned"),
            (data(0, 0, vec![0; 100]), "aligned"),
            (forged, "hash"),
        ] {
            let refusal = check(&extent, &sizes).unwrap_err();
            assert!(refusal.message.contains(why), "{refusal}");
        }
        let long = data(0, 0, vec![0; EXTENT_MAX + 4096]);
        assert!(check(&long, &[1 << 30]).unwrap_err().message.contains("longer"));
    }

    #[test]
    fn out_of_order_or_overlapping_extents_are_refused() {
        let zero = |disk, offset, length| Extent { disk, offset, content: Content::Zero(length) };
        let mut order = Order::default();
        for good in [zero(0, 0, 4096), zero(0, 4096, 4096), zero(0, 40_960, 8192), zero(1, 0, 4096)] {
            order.check(&good).unwrap();
        }
        order.check(&zero(0, 81_920, 4096)).unwrap_err();
        order.check(&zero(1, 0, 4096)).unwrap_err();
        order.check(&zero(1, 4096, 4096)).unwrap();
    }
}
