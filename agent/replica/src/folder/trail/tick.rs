//! The record of one tick. All have one length, so that the last is found without reading the others.

use landfall_proto::id::{Root, UnixMillis};
use landfall_proto::message::control::{Consistency, Point, PointState};
use landfall_proto::message::data::Tip;

/// Seven numbers, the root, and a checksum.
pub(super) const RECORD_BYTES: usize = 96;
const ROOT_AT: usize = 56;
const CHECK_AT: usize = 88;
const CONSISTENCIES: [Consistency; 3] = [Consistency::Crash, Consistency::Off, Consistency::Application];

/// The state of a VM after one change set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tick {
    /// Its number and content.
    pub tip: Tip,
    /// When its change set began to arrive, by the holder's clock. Its root was known then.
    pub at: UnixMillis,
    /// Its instant, as the sender claims.
    pub taken_at: UnixMillis,
    /// What that instant was.
    pub consistency: Consistency,
    /// The bytes of data that it changed, without zeroes.
    pub bytes: u64,
    /// The length of its log; 0 if it has none.
    pub(super) log_bytes: u64,
    /// The room that the logs of its leg take, up to its own.
    pub(super) stored: u64,
}

fn checksum(record: &[u8; RECORD_BYTES]) -> [u8; 8] {
    u64::from(crc32fast::hash(&record[..CHECK_AT])).to_le_bytes()
}

impl Tick {
    pub(super) fn encode(&self) -> [u8; RECORD_BYTES] {
        let kind = CONSISTENCIES.iter().position(|one| *one == self.consistency).unwrap_or_default() as u64;
        let numbers = [self.tip.sequence, self.at.0, self.taken_at.0, kind, self.bytes, self.log_bytes, self.stored];
        let mut record = [0; RECORD_BYTES];
        record[..ROOT_AT].copy_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
        record[ROOT_AT..CHECK_AT].copy_from_slice(&self.tip.root.0);
        let check = checksum(&record);
        record[CHECK_AT..].copy_from_slice(&check);
        record
    }

    /// `None` if it is torn or damaged.
    pub(super) fn decode(record: &[u8; RECORD_BYTES]) -> Option<Self> {
        if record[CHECK_AT..] != checksum(record) {
            return None;
        }
        let [sequence, at, taken_at, kind, bytes, log_bytes, stored] =
            record.as_chunks().0.first_chunk()?.map(u64::from_le_bytes);
        Some(Self {
            tip: Tip { sequence, root: Root(*record[ROOT_AT..].first_chunk()?) },
            at: UnixMillis(at),
            taken_at: UnixMillis(taken_at),
            consistency: *CONSISTENCIES.get(usize::try_from(kind).ok()?)?,
            bytes,
            log_bytes,
            stored,
        })
    }

    /// The point that it would be. Its instant cannot be later than its arrival, whatever its sender says.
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
        }
    }
}
