//! What lies between a VM's disks and the holder's content. A first copy, an added disk, a comparison and a busy night
//! differ only in how their backlog begins; that of an ordinary cycle is empty, and is never saved.
//!
//! One rule holds at every save: a disk differs from its index only in the blocks that are `left`, behind `unread_from`,
//! and where it was written `since` the mark. Losing the file costs a comparison.

use std::io;
use std::sync::atomic::Ordering;

use landfall_proto::id::{DiskTarget, Position, Root, UnixMillis};
use landfall_proto::message::data::{ChangeSet, Tip};
use landfall_proto::model::{DiskSpec, Primary};
use landfall_proto::{Refusal, codec};
use landfall_replica::image::{Blocks, LastScan, durable};
use landfall_vm::instant::Mark;
use serde::{Deserialize, Serialize};

use super::folder::SenderFolder;
use crate::decide::send::rounds::CYCLE_MOST;

const FILE: &str = "backlog";
/// How the file begins. BLAKE3 of the rest follows, then the number of disks, the blocks of each, and the other fields.
const TITLE: &[u8] = b"LFBL2\n";

/// The backlog of one VM.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Backlog {
    relationship: UnixMillis,
    /// The last request for a comparison before it began.
    pub resync: Option<Position>,
    /// The holder's content. `None` if that has no name, and so counts only within one session.
    pub base: Option<Tip>,
    pub since: Option<Mark>,
    /// Whether a disk has come that the mark does not cover.
    pub needs_mark: bool,
    /// Whether what is left goes in parts, before the next instant is taken.
    pub in_round: bool,
    /// The content that this round has sent.
    pub sent_bytes: u64,
    pub disks: Vec<DiskBacklog>,
    #[serde(skip)]
    pub is_saved: bool,
}

/// The backlog of one disk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct DiskBacklog {
    pub spec: DiskSpec,
    /// The name of its index.
    pub root: Root,
    /// Whether that index describes what the holder has.
    pub is_aligned: bool,
    /// From where on the disk has still to be read to find its changes.
    pub unread_from: Option<u64>,
    #[serde(skip)]
    pub left: Blocks,
    /// Whether reading or comparing has found a difference.
    pub differs: bool,
    /// Whether it has next to nothing of what the holder's point has under its name.
    pub is_replaced: bool,
    /// The disk's file before it was last read whole.
    pub scan: Option<LastScan>,
}

/// What a part takes off its backlog. If a restart has lost this, the part's blocks are read once more.
#[derive(Clone, Debug, Default)]
pub(crate) struct Portion {
    /// For each disk, the offset before which nothing is left.
    pub ends: Vec<u64>,
    /// For each disk, its [`DiskBacklog::scan`].
    pub scans: Vec<Option<LastScan>>,
    /// Its content.
    pub bytes: u64,
}

impl DiskBacklog {
    /// A disk that was as its index of `root` says, which describes the holder's content.
    pub fn sent(spec: DiskSpec, root: Root) -> Self {
        Self {
            spec,
            root,
            is_aligned: true,
            unread_from: None,
            left: Blocks::default(),
            differs: false,
            is_replaced: false,
            scan: None,
        }
    }

    /// Whether every block is left.
    pub fn is_all_left(&self) -> bool {
        self.left.bytes() >= self.spec.bytes
    }
}

impl Backlog {
    /// One without disks, for a holder that has `base`.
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
            is_saved: false,
        }
    }

    /// The names of its indexes.
    pub fn roots(&self) -> Vec<(DiskTarget, Root)> {
        self.disks.iter().map(|disk| (disk.spec.target.clone(), disk.root)).collect()
    }

    /// The sizes of its disks together.
    pub fn vm_bytes(&self) -> u64 {
        self.disks.iter().map(|disk| disk.spec.bytes).sum()
    }

    pub fn left_bytes(&self) -> u64 {
        self.disks.iter().map(|disk| disk.left.bytes()).sum()
    }

    /// The bytes that have to be read to find changes.
    pub fn unread_bytes(&self) -> u64 {
        self.disks.iter().filter_map(|disk| Some(disk.spec.bytes - disk.unread_from?)).sum()
    }

    /// The mark that must outlast the setting of the next one.
    pub fn kept_mark(&self) -> Option<Mark> {
        self.since.or(self.base.map(|base| Mark(base.root)))
    }

    /// Takes in what was `written` to each disk up to the new `mark`. If that is not known, the disk has to be read.
    pub fn absorb(&mut self, written: &[Option<Blocks>], mark: Mark) {
        for (disk, written) in self.disks.iter_mut().zip(written) {
            match written {
                Some(written) => disk.left.join(written),
                None if disk.is_all_left() => {}
                None => disk.unread_from = Some(0),
            }
        }
        self.since = Some(mark);
        self.needs_mark = false;
    }

    /// Takes in a `part` that the holder has.
    pub fn advance(&mut self, part: &ChangeSet, portion: &Portion) {
        for (disk, (_, root)) in self.disks.iter_mut().zip(&part.disks) {
            disk.root = *root;
        }
        for ((disk, end), scan) in self.disks.iter_mut().zip(&portion.ends).zip(&portion.scans) {
            disk.left.remove_before(*end);
            disk.scan = *scan;
        }
        self.sent_bytes += portion.bytes;
    }

    /// The one that is saved for the relationship that began at `relationship`. Blocks.
    pub fn load(folder: &SenderFolder, relationship: UnixMillis) -> Option<Self> {
        let saved = Self::decode(&std::fs::read(folder.folder.join(FILE)).ok()?)?;
        (saved.relationship == relationship).then_some(saved).inspect(|saved| saved.show(folder))
    }

    /// Saves it durably, and then removes the indexes that it does not name. Blocks.
    pub fn save(&mut self, folder: &SenderFolder) -> Result<(), Refusal> {
        let path = folder.folder.join(FILE);
        let bytes = self.encode().map_err(|error| durable::fault("write", &path, &error))?;
        durable::replace(&path, &bytes)?;
        self.is_saved = true;
        self.show(folder);
        folder.indexes()?.retain(&self.roots())
    }

    /// Removes the saved one, if there is one. Blocks.
    pub fn remove(folder: &SenderFolder) -> Result<(), Refusal> {
        let path = folder.folder.join(FILE);
        folder.is_behind.store(false, Ordering::Relaxed);
        if path.exists() { durable::remove(&path).and_then(|()| durable::sync_folder(&folder.folder)) } else { Ok(()) }
    }

    fn show(&self, folder: &SenderFolder) {
        let has_parts = self.in_round || self.base.is_some_and(|base| base.is_part());
        folder.is_behind.store(has_parts || self.unread_bytes() > CYCLE_MOST, Ordering::Relaxed);
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        let mut body = (self.disks.len() as u16).to_le_bytes().to_vec();
        self.disks.iter().try_for_each(|disk| disk.left.write(&mut body))?;
        codec::encode_into(self, &mut body).map_err(io::Error::other)?;
        Ok([TITLE, blake3::hash(&body).as_bytes(), &body].concat())
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (check, body) = bytes.strip_prefix(TITLE)?.split_first_chunk::<32>()?;
        let (count, mut rest) = body.split_first_chunk().filter(|_| blake3::hash(body) == *check)?;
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
    fn a_saved_backlog_comes_back_whole_and_a_damaged_one_not_at_all() {
        let disk = |name: &str, left| DiskBacklog {
            left,
            ..DiskBacklog::sent(DiskSpec { target: name.parse().unwrap(), bytes: 1 << 30 }, Root([1; 32]))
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
