//! The backlog: the differences between a VM's disks and its replica that remain to be found or sent.
//!
//! An initial replication, an added disk, a resync and a burst of writes differ only in their starting backlog. The
//! backlog of an ordinary cycle is empty and is never saved.
//!
//! Invariant at every save: a disk differs from its index only in the blocks in `left`, from `unread_from` onwards, and
//! where the dirty bitmap `since` has recorded writes. Losing the file causes a resync.

use std::io;
use std::sync::atomic::Ordering;

use landfall_proto::id::{DiskTarget, Position, Root, UnixMillis};
use landfall_proto::level::Since;
use landfall_proto::message::data::{ChangeSet, Descent, Tip};
use landfall_proto::model::{DiskSpec, Primary};
use landfall_proto::{Refusal, codec};
use landfall_replica::image::{Blocks, HashIndex, LastScan, durable};
use landfall_vm::instant::Mark;
use landfall_vm::launching::is_disk_of_guest;
use serde::{Deserialize, Serialize};

use super::folder::SenderFolder;
use crate::decide::send::rounds::CYCLE_BYTES_MAX;

const FILE: &str = "backlog";
/// The file's magic bytes. They are followed by a BLAKE3 hash of the rest, the number of disks, each disk's remaining
/// blocks, and the other fields.
const MAGIC: &[u8] = b"LFBL2\n";

/// The backlog of one VM.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Backlog {
    /// When replication was enabled. Identifies the replication relationship to which the backlog belongs.
    relationship: UnixMillis,
    /// The log position of the latest resync request when this backlog was created.
    pub resync: Option<Position>,
    /// The replica's current content. `None` if that content has no sequence number and root hash yet, and so is known
    /// only within one session.
    pub base: Option<Tip>,
    /// The dirty bitmap that records the guest's writes which are not in the backlog yet.
    pub since: Option<Mark>,
    /// Whether a disk was added that the current dirty bitmap does not cover.
    pub needs_mark: bool,
    /// Whether the remaining blocks are sent in parts (batches) before the next point-in-time view is taken.
    pub in_round: bool,
    /// The bytes of disk data sent in the current round.
    pub sent_bytes: u64,
    pub disks: Vec<DiskBacklog>,
    /// Whether the replica had no content when this backlog was created. Its blocks are then not differences.
    pub is_initial: Since<10, bool>,
    #[serde(skip)]
    pub is_saved: bool,
}

/// The backlog of one disk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct DiskBacklog {
    pub spec: DiskSpec,
    /// The root hash that identifies the disk's index.
    pub root: Root,
    /// Whether the index matches the replica's content.
    pub is_aligned: bool,
    /// The offset from which the disk must still be scanned for changes.
    pub unread_from: Option<u64>,
    /// The blocks that remain to be sent.
    #[serde(skip)]
    pub left: Blocks,
    /// Whether a scan or a hash comparison has found a difference.
    pub differs: bool,
    /// Whether the disk shares almost no data with the same-named disk in the replica.
    pub is_replaced: bool,
    /// The image file's metadata from just before its last full scan.
    pub scan: Option<LastScan>,
    /// Whether the disk may have changes since the replica's newest point that change tracking has not recorded.
    pub is_untracked: Since<10, bool>,
    /// Whether those changes destroy almost all the data that the replica has of the disk.
    pub is_emptied: Since<10, bool>,
}

/// The share of the backlog that a part (batch) covers. It is not saved, so the blocks are read again after a restart.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartCoverage {
    /// For each disk, the offset up to which the part covers all remaining blocks.
    pub ends: Vec<u64>,
    /// For each disk, its [`DiskBacklog::scan`].
    pub scans: Vec<Option<LastScan>>,
    /// The bytes of disk data in the part.
    pub bytes: u64,
}

impl DiskBacklog {
    /// Creates an empty backlog for a disk whose index `root` matches the replica.
    pub fn in_sync(spec: DiskSpec, root: Root) -> Self {
        Self {
            spec,
            root,
            is_aligned: true,
            unread_from: None,
            left: Blocks::default(),
            differs: false,
            is_replaced: false,
            scan: None,
            is_untracked: Since(false),
            is_emptied: Since(false),
        }
    }

    /// Records whether the disk is emptied, once `left` has every block in which it differs from the replica's `index`.
    /// Performs blocking I/O.
    pub fn check_for_loss(&mut self, index: &HashIndex) -> Result<(), Refusal> {
        self.is_emptied.0 |= self.is_untracked.0 && index.loses_data_to(&self.left)?;
        Ok(())
    }

    /// Returns true if every block of the disk remains to be sent.
    pub fn is_fully_pending(&self) -> bool {
        self.left.bytes() >= self.spec.bytes
    }
}

/// Returns what a change set says about the origin of `disks`. Each is a target, and whether it is untracked and emptied.
pub(crate) fn descent_of<'a>(disks: impl Iterator<Item = (&'a DiskTarget, bool, bool)>) -> Since<10, Descent> {
    let untracked: Vec<_> =
        disks.filter(|(target, is_untracked, _)| *is_untracked && is_disk_of_guest(target.as_str())).collect();
    let emptied = untracked.iter().filter(|(.., is_emptied)| *is_emptied).map(|(target, ..)| (*target).clone());
    Since(match Vec::from_iter(emptied) {
        _ if untracked.is_empty() => Descent::Tracked,
        emptied if emptied.is_empty() => Descent::Unknown,
        emptied => Descent::Emptied(emptied),
    })
}

impl Backlog {
    /// Creates a backlog without disks for a replica whose content is `base`.
    pub fn new(primary: &Primary, base: Option<Tip>) -> Self {
        Self {
            relationship: primary.created_at,
            resync: primary.resync,
            base,
            since: None,
            needs_mark: false,
            in_round: false,
            sent_bytes: 0,
            disks: Vec::new(),
            is_initial: Since(base.is_none()),
            is_saved: false,
        }
    }

    /// Returns the root hash that identifies each disk's index.
    pub fn roots(&self) -> Vec<(DiskTarget, Root)> {
        self.disks.iter().map(|disk| (disk.spec.target.clone(), disk.root)).collect()
    }

    /// Returns what a change set of this backlog says about the origin of its content.
    pub fn descent(&self) -> Since<10, Descent> {
        descent_of(self.disks.iter().map(|disk| (&disk.spec.target, disk.is_untracked.0, disk.is_emptied.0)))
    }

    /// Returns the total size of all disks.
    pub fn vm_bytes(&self) -> u64 {
        self.disks.iter().map(|disk| disk.spec.bytes).sum()
    }

    pub fn pending_bytes(&self) -> u64 {
        self.disks.iter().map(|disk| disk.left.bytes()).sum()
    }

    /// Returns the number of bytes that must still be scanned for changes.
    pub fn unread_bytes(&self) -> u64 {
        self.disks.iter().filter_map(|disk| Some(disk.spec.bytes - disk.unread_from?)).sum()
    }

    /// Returns the mark (dirty bitmap) that must be preserved when the next mark is set.
    pub fn mark_to_keep(&self) -> Option<Mark> {
        self.since.or(self.base.map(|base| Mark(base.root)))
    }

    /// Adds the blocks `written` to each disk before the new `mark`. A disk with unknown writes gets a full scan.
    pub fn add_dirty_blocks(&mut self, written: &[Option<Blocks>], mark: Mark) {
        for (disk, written) in self.disks.iter_mut().zip(written) {
            match written {
                Some(written) => disk.left.join(written),
                None if disk.is_fully_pending() => {}
                None => disk.unread_from = Some(0),
            }
        }
        self.since = Some(mark);
        self.needs_mark = false;
    }

    /// Removes the blocks covered by `part` from the backlog, and adopts the part's root hashes.
    pub fn advance(&mut self, part: &ChangeSet, coverage: &PartCoverage) {
        for (disk, (_, root)) in self.disks.iter_mut().zip(&part.disks) {
            disk.root = *root;
        }
        for ((disk, end), scan) in self.disks.iter_mut().zip(&coverage.ends).zip(&coverage.scans) {
            disk.left.remove_before(*end);
            disk.scan = *scan;
        }
        self.sent_bytes += coverage.bytes;
    }

    /// Loads the saved backlog, if it belongs to the replication enabled at `relationship`. Performs blocking I/O.
    pub fn load(folder: &SenderFolder, relationship: UnixMillis) -> Option<Self> {
        let saved = Self::decode(&std::fs::read(folder.path.join(FILE)).ok()?)?;
        (saved.relationship == relationship).then_some(saved).inspect(|saved| saved.update_behind_flag(folder))
    }

    /// Saves the backlog durably, then deletes the indexes that it does not reference. Performs blocking I/O.
    pub fn save(&mut self, folder: &SenderFolder) -> Result<(), Refusal> {
        let path = folder.path.join(FILE);
        let bytes = self.encode().map_err(|error| durable::fault("write", &path, &error))?;
        durable::replace(&path, &bytes)?;
        self.is_saved = true;
        self.update_behind_flag(folder);
        folder.indexes()?.retain(&self.roots())
    }

    /// Deletes the saved backlog, if any. Performs blocking I/O.
    pub fn remove(folder: &SenderFolder) -> Result<(), Refusal> {
        let path = folder.path.join(FILE);
        folder.is_behind.store(false, Ordering::Relaxed);
        if path.exists() { durable::remove(&path).and_then(|()| durable::sync_folder(&folder.path)) } else { Ok(()) }
    }

    fn update_behind_flag(&self, folder: &SenderFolder) {
        let has_parts = self.in_round || self.base.is_some_and(|base| base.is_part());
        folder.is_behind.store(has_parts || self.unread_bytes() > CYCLE_BYTES_MAX, Ordering::Relaxed);
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        let mut body = (self.disks.len() as u16).to_le_bytes().to_vec();
        self.disks.iter().try_for_each(|disk| disk.left.write(&mut body))?;
        codec::encode_into(self, &mut body).map_err(io::Error::other)?;
        Ok([MAGIC, blake3::hash(&body).as_bytes(), &body].concat())
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (checksum, body) = bytes.strip_prefix(MAGIC)?.split_first_chunk::<32>()?;
        let (count, mut rest) = body.split_first_chunk().filter(|_| blake3::hash(body) == *checksum)?;
        let left: Option<Vec<Blocks>> = (0..u16::from_le_bytes(*count)).map(|_| Blocks::read(&mut rest).ok()).collect();
        let mut backlog = Self { is_saved: true, ..codec::decode(rest).ok()? };
        backlog.disks.iter_mut().zip(left?).for_each(|(disk, left)| disk.left = left);
        Some(backlog)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_list_of_unsent_blocks_round_trips_and_any_corruption_is_refused() {
        let disk = |name: &str, left| DiskBacklog {
            left,
            ..DiskBacklog::in_sync(DiskSpec { target: name.parse().unwrap(), bytes: 1 << 30 }, Root([1; 32]))
        };
        let backlog = Backlog {
            relationship: UnixMillis(1),
            resync: None,
            base: Some(Tip { sequence: landfall_proto::message::part::next_number(3, None), root: Root([2; 32]) }),
            since: Some(Mark(Root([3; 32]))),
            needs_mark: false,
            in_round: true,
            sent_bytes: 7,
            disks: vec![disk("vda", [0..1, 9000..20_000].into_iter().collect()), disk("vdb", Blocks::all(1 << 30))],
            is_initial: Since(true),
            is_saved: true,
        };
        let bytes = backlog.encode().unwrap();
        assert_eq!(Backlog::decode(&bytes), Some(backlog));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!((Backlog::decode(&damaged), Backlog::decode(&bytes[..at])), (None, None), "byte {at}");
        }
    }
}
