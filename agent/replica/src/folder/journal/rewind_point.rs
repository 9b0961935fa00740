//! The on-disk record of a rewind point. Records have a fixed size, so the last can be read directly.

use landfall_proto::id::{Root, UnixMillis};
use landfall_proto::message::control::{Consistency, Point, PointState};
use landfall_proto::message::data::Tip;

/// The size of a record: seven 64-bit numbers, the root hash and a checksum.
pub(super) const RECORD_BYTES: usize = 96;
const ROOT_OFFSET: usize = 56;
const CHECKSUM_OFFSET: usize = 88;
const CONSISTENCIES: [Consistency; 3] = [Consistency::Crash, Consistency::Off, Consistency::Application];

/// A rewind point: the state of a VM's disks after one change set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RewindPoint {
    /// The sequence number and root hash.
    pub tip: Tip,
    /// When the change set started to arrive, by the replica host's clock. The root hash was already fixed then.
    pub at: UnixMillis,
    /// When the disks were captured, according to the sender.
    pub taken_at: UnixMillis,
    /// The consistency level of the captured disks.
    pub consistency: Consistency,
    /// The bytes of data that the change set wrote, excluding zeroes.
    pub bytes: u64,
    /// The size of the rewind point's log, or 0 if it has none.
    pub(in crate::folder) log_bytes: u64,
    /// The disk space used by the segment's logs up to and including this rewind point.
    pub(super) cumulative_bytes: u64,
}

fn checksum(record: &[u8; RECORD_BYTES]) -> [u8; 8] {
    u64::from(crc32fast::hash(&record[..CHECKSUM_OFFSET])).to_le_bytes()
}

impl RewindPoint {
    pub(super) fn encode(&self) -> [u8; RECORD_BYTES] {
        let kind = CONSISTENCIES.iter().position(|level| *level == self.consistency).unwrap_or_default() as u64;
        let numbers =
            [self.tip.sequence, self.at.0, self.taken_at.0, kind, self.bytes, self.log_bytes, self.cumulative_bytes];
        let mut record = [0; RECORD_BYTES];
        record[..ROOT_OFFSET].copy_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
        record[ROOT_OFFSET..CHECKSUM_OFFSET].copy_from_slice(&self.tip.root.0);
        let check = checksum(&record);
        record[CHECKSUM_OFFSET..].copy_from_slice(&check);
        record
    }

    /// Decodes a record, or returns `None` if it is torn or damaged.
    pub(super) fn decode(record: &[u8; RECORD_BYTES]) -> Option<Self> {
        if record[CHECKSUM_OFFSET..] != checksum(record) {
            return None;
        }
        let [sequence, at, taken_at, kind, bytes, log_bytes, cumulative_bytes] =
            record.as_chunks().0.first_chunk()?.map(u64::from_le_bytes);
        Some(Self {
            tip: Tip { sequence, root: Root(*record[ROOT_OFFSET..].first_chunk()?) },
            at: UnixMillis(at),
            taken_at: UnixMillis(taken_at),
            consistency: *CONSISTENCIES.get(usize::try_from(kind).ok()?)?,
            bytes,
            log_bytes,
            cumulative_bytes,
        })
    }

    /// Describes the rewind point as a recovery point. The capture time is capped at the arrival time.
    pub fn point(&self) -> Point {
        Point {
            sequence: self.tip.sequence,
            taken_at: self.taken_at.min(self.at),
            consistency: self.consistency,
            bytes: self.bytes,
            root: self.tip.root,
            copies: Vec::new(),
            state: PointState::Listed,
            stays: false,
            verified_at: None,
            is_uncompared: Default::default(),
        }
    }
}
