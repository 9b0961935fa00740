//! The manifest of a replica folder. A recovery point is *listed* if and only if it is in the manifest.
//!
//! The file is a header line, with the format version and the BLAKE3 hash of the rest, followed by readable JSON. It is
//! replaced atomically and durably. A damaged manifest is rejected, never reconstructed.

use std::path::Path;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Epoch, Fingerprint, Root, SenderEpoch, UnixMillis, VmId};
use landfall_proto::message::control::{Consistency, Point, PointState};
use landfall_proto::message::data::Tip;
use landfall_proto::model::DiskSpec;
use landfall_proto::refusal::{Class, quoted};
use serde::{Deserialize, Serialize};

use super::layout::is_plain;
use crate::codes;
use crate::image::durable::{self, fault};
use crate::image::tree::{self, MAX_DISKS, content_root};

/// Maximum number of older points kept in addition to the newest. Hyper-V has the same limit.
pub const RECOVERY_POINTS_MAX: u8 = 24;
/// Maximum number of listed points. Every kind of hold at its limit takes about 70, and an outage adds its own.
pub const POINTS_MAX: usize = 96;
/// The limit [`POINTS_MAX`] of older programs, which reject a manifest with more points.
pub(super) const FORMER_POINTS_MAX: usize = 60;
/// The length of a backing chain at which it takes no further overlay.
pub(super) const LAYERS_MAX: usize = 60;
const HEADER_PREFIX: &str = "landfall-replica 1 ";

/// The recovery points and replication state of a replica folder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// The VM.
    pub vm: VmId,
    /// The highest assignment epoch seen. The epoch increases whenever the replica is assigned to a host.
    pub epoch: Epoch,
    /// The highest sender epoch seen from each primary cluster. The current primary is last.
    pub senders: Vec<SenderSeen>,
    /// The number of older points to keep in addition to the newest.
    pub recovery_points: u8,
    /// The disks whose initial replication is in progress.
    pub filling: Vec<DiskSpec>,
    /// The listed points, oldest first.
    pub points: Vec<PointEntry>,
    /// Points that are known to be on other nodes, oldest first.
    pub elsewhere: Vec<Point>,
    /// Whether the newest point failed verification, so that the next change set must be a resync.
    pub doubted: bool,
}

/// Maximum number of primary clusters remembered. A VM gets a new one whenever it moves or its site is recreated.
const SENDERS_MAX: usize = 8;

/// The newest sender seen from one primary cluster.
///
/// A sender epoch is a position in that cluster's log, so epochs of different clusters are not comparable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SenderSeen {
    /// The fingerprint of the cluster's CA. A recreated cluster has a new CA even if its name is the same.
    #[serde(with = "hex")]
    pub cluster: Fingerprint,
    /// The highest sender epoch seen from the cluster.
    pub epoch: SenderEpoch,
}

/// A recovery point in the manifest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PointEntry {
    /// The point's sequence number.
    pub sequence: u64,
    /// The root hash over all disks.
    #[serde(with = "hex")]
    pub root: Root,
    /// The sender's wall-clock time when it captured the disks.
    pub taken_at: UnixMillis,
    /// The consistency level of the captured disks.
    pub consistency: Consistency,
    /// The bytes changed by this point, plus those of the preceding points that it replaced because `stays` was false.
    pub bytes: u64,
    /// Whether retention keeps the point once a newer one exists.
    pub stays: bool,
    /// The point's disks, in the VM's order.
    pub disks: Vec<DiskEntry>,
}

/// One disk of a point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskEntry {
    /// The disk.
    pub target: DiskTarget,
    /// The disk's size in bytes.
    pub bytes: u64,
    /// The root hash of the disk's content.
    #[serde(with = "hex")]
    pub root: Root,
    /// The topmost qcow2 file of the disk's chain. An unchanged disk shares the previous point's file.
    pub file: String,
    /// The file with the disk's leaf hashes.
    pub leaves: String,
}

impl PointEntry {
    /// Returns the point's sequence number and root hash.
    pub fn tip(&self) -> Tip {
        Tip { sequence: self.sequence, root: self.root }
    }

    /// Returns the entry of the disk `target`.
    pub fn disk(&self, target: &DiskTarget) -> Option<&DiskEntry> {
        self.disks.iter().find(|disk| disk.target == *target)
    }

    /// Returns the disks and their root hashes, in the form that a change set uses.
    pub fn specs(&self) -> Vec<(DiskSpec, Root)> {
        self.disks.iter().map(|disk| (DiskSpec { target: disk.target.clone(), bytes: disk.bytes }, disk.root)).collect()
    }

    /// Converts the entry to its protocol form. The caller must fill in which nodes have copies.
    pub fn point(&self) -> Point {
        Point {
            sequence: self.sequence,
            taken_at: self.taken_at,
            consistency: self.consistency,
            bytes: self.bytes,
            root: self.root,
            copies: Vec::new(),
            state: PointState::Listed,
            stays: self.stays,
            verified_at: None,
            is_uncompared: Default::default(),
        }
    }
}

impl Manifest {
    /// Maximum accepted size of a manifest, enough for 60 points of 256 disks.
    pub const BYTES_MAX: u64 = 16 << 20;

    /// Creates a manifest without points.
    pub fn empty(vm: VmId) -> Self {
        Self {
            vm,
            epoch: Epoch::default(),
            senders: Vec::new(),
            recovery_points: 0,
            filling: Vec::new(),
            points: Vec::new(),
            elsewhere: Vec::new(),
            doubted: false,
        }
    }

    /// Returns the highest sender epoch seen from `cluster`, or the lowest epoch if it has never sent here.
    pub fn seen_of(&self, cluster: &Fingerprint) -> SenderEpoch {
        let seen = self.senders.iter().find(|seen| seen.cluster == *cluster);
        seen.map_or_else(SenderEpoch::default, |seen| seen.epoch)
    }

    /// Records `cluster` and `epoch` as the current sender.
    pub fn see(&mut self, cluster: Fingerprint, epoch: SenderEpoch) {
        self.senders.retain(|seen| seen.cluster != cluster);
        self.senders.push(SenderSeen { cluster, epoch });
        self.senders.drain(..self.senders.len().saturating_sub(SENDERS_MAX));
    }

    /// Returns the newest listed point.
    pub fn newest(&self) -> Option<&PointEntry> {
        self.points.last()
    }

    /// Returns the previous version of the disk `entry`: that of the newest point before `point` with a different file.
    pub fn below(&self, point: &PointEntry, entry: &DiskEntry) -> Option<&DiskEntry> {
        let older = self.points.iter().rev().filter(|older| older.sequence < point.sequence);
        older.filter_map(|older| older.disk(&entry.target)).find(|below| below.file != entry.file)
    }

    /// Returns the point with this sequence number, if it is listed.
    pub fn point(&self, sequence: u64) -> Option<&PointEntry> {
        self.points.iter().find(|point| point.sequence == sequence)
    }

    /// Reads the manifest at `path`, or returns `None` if there is none. Performs blocking I/O.
    pub fn load(path: &Path) -> Result<Option<Self>, Refusal> {
        let Some(file) = durable::open_if_there(path)? else { return Ok(None) };
        let length = file.metadata().map_err(|error| fault("inspect", path, &error))?.len();
        if length > Self::BYTES_MAX {
            return Err(bad(path, &format!("is too large ({length} bytes)")));
        }
        let bytes = std::fs::read(path).map_err(|error| fault("read", path, &error))?;
        Self::decode(&bytes, path).map(Some)
    }

    /// Parses and validates a manifest. `path` is used only in error messages.
    pub fn decode(bytes: &[u8], path: &Path) -> Result<Self, Refusal> {
        let text = std::str::from_utf8(bytes).map_err(|_| bad(path, "is not text"))?;
        let (header, body) = text.split_once('\n').ok_or_else(|| bad(path, "has no header line"))?;
        let checksum =
            header.strip_prefix(HEADER_PREFIX).ok_or_else(|| bad(path, "has an unsupported format version"))?;
        if checksum != blake3::hash(body.as_bytes()).to_hex().as_str() {
            return Err(bad(path, "is damaged: its checksum does not match"));
        }
        let manifest: Self = serde_json::from_str(body).map_err(|error| bad(path, &format!("is damaged: {error}")))?;
        manifest.validate().map_err(|why| bad(path, &why))?;
        Ok(manifest)
    }

    /// Serializes the manifest in its file format.
    pub fn encode(&self) -> Result<Vec<u8>, Refusal> {
        let failed = |error: serde_json::Error| Refusal::new(Class::Failed, codes::BAD_MANIFEST, error.to_string());
        let body = serde_json::to_string_pretty(self).map_err(failed)?;
        Ok(format!("{HEADER_PREFIX}{}\n{body}", blake3::hash(body.as_bytes()).to_hex()).into_bytes())
    }

    /// Replaces the file at `path` atomically and durably. Performs blocking I/O.
    pub fn save(&self, path: &Path) -> Result<(), Refusal> {
        durable::replace(path, &self.encode()?)
    }

    fn validate(&self) -> Result<(), String> {
        if self.points.len() > POINTS_MAX || self.recovery_points > RECOVERY_POINTS_MAX {
            return Err(format!("lists {} points", self.points.len()));
        }
        if self.senders.len() > SENDERS_MAX {
            return Err(format!("lists too many primary sites ({})", self.senders.len()));
        }
        if !self.filling.is_empty() {
            tree::check_disks(&self.filling).map_err(|refusal| refusal.message)?;
        }
        let mut last = None;
        for point in &self.points {
            if last.is_some_and(|last| point.sequence <= last) {
                return Err(format!("lists point {} out of order", point.sequence));
            }
            last = Some(point.sequence);
            if point.disks.is_empty() || point.disks.len() > MAX_DISKS {
                return Err(format!("lists point {} with {} disks", point.sequence, point.disks.len()));
            }
            if point.root != content_root(point.disks.iter().map(|disk| (&disk.target, disk.bytes, &disk.root))) {
                return Err(format!("lists point {} with disks that do not match its root hash", point.sequence));
            }
            for disk in &point.disks {
                tree::check_size(&disk.target, disk.bytes).map_err(|refusal| refusal.message)?;
                if !is_plain(&disk.file) || !is_plain(&disk.leaves) {
                    return Err(format!("contains an invalid file name for {}", quoted(&disk.file)));
                }
            }
        }
        Ok(())
    }
}

/// Returns the error for an unusable manifest.
pub fn bad(path: &Path, why: &str) -> Refusal {
    let quoted_path = quoted(&path.to_string_lossy());
    Refusal::new(Class::Failed, codes::BAD_MANIFEST, format!("the manifest {quoted_path} {why}")).field("path").remedy(
        "restore the replica's directory from another copy. If you have none, move the directory away, then run \
         `landfall storage rebuild` at the replica site to replicate from scratch",
    )
}

pub(super) mod hex {
    //! Serializes 32-byte hashes as hexadecimal strings.

    use std::fmt::Display;

    use landfall_proto::id::{Fingerprint, Root};
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(crate) trait HexHash: Display {
        fn of(bytes: [u8; 32]) -> Self;
    }

    impl HexHash for Root {
        fn of(bytes: [u8; 32]) -> Self {
            Self(bytes)
        }
    }

    impl HexHash for Fingerprint {
        fn of(bytes: [u8; 32]) -> Self {
            Self(bytes)
        }
    }

    pub(crate) fn serialize<T: HexHash, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub(crate) fn deserialize<'de, T: HexHash, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
        let text = String::deserialize(deserializer)?;
        let bytes = data_encoding::HEXLOWER.decode(text.as_bytes()).map_err(D::Error::custom)?;
        bytes.try_into().map(T::of).map_err(|_| D::Error::custom("a hash must be 32 bytes long"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(crate) fn entry(sequence: u64) -> PointEntry {
        let target: DiskTarget = "vda".parse().unwrap();
        let root = Root([sequence as u8; 32]);
        PointEntry {
            sequence,
            root: content_root([(&target, 65_536, &root)]),
            taken_at: UnixMillis(5),
            consistency: Consistency::Crash,
            bytes: 4096,
            stays: true,
            disks: vec![DiskEntry {
                file: super::super::layout::point_name(&target, sequence),
                leaves: super::super::layout::leaves_name(&target, sequence),
                target,
                bytes: 65_536,
                root,
            }],
        }
    }

    #[test]
    fn manifest_round_trips_and_any_corruption_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("manifest");
        assert_eq!(Manifest::load(&path).unwrap(), None);
        let mut manifest = Manifest::empty(VmId(uuid::Uuid::from_u128(7)));
        manifest.points = vec![entry(3), entry(9)];
        manifest.elsewhere = vec![entry(2).point()];
        manifest.see(Fingerprint([4; 32]), SenderEpoch::from_number(6));
        manifest.save(&path).unwrap();
        assert_eq!(Manifest::load(&path).unwrap().unwrap(), manifest);
        let good = std::fs::read(&path).unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert_eq!(Manifest::decode(&bad, &path).unwrap_err().code, "bad_manifest", "byte {at}");
            assert!(Manifest::decode(&good[..at], &path).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn replica_manifest_with_inconsistent_recovery_points_or_unsafe_paths_is_refused() {
        let path = Path::new("manifest");
        let good = Manifest { points: vec![entry(3), entry(9)], ..Manifest::empty(VmId(uuid::Uuid::nil())) };
        let refused = |change: &dyn Fn(&mut Manifest)| {
            let mut manifest = good.clone();
            change(&mut manifest);
            Manifest::decode(&manifest.encode().unwrap(), path).is_err()
        };
        assert!(!refused(&|_| {}));
        assert!(refused(&|manifest| manifest.points.reverse()));
        assert!(refused(&|manifest| manifest.points[0].disks[0].file = "../../etc/shadow".into()));
        assert!(refused(&|manifest| manifest.points[0].root = Root([0; 32])));
        assert!(refused(&|manifest| manifest.points[0].disks.clear()));
        assert!(refused(&|manifest| manifest.recovery_points = 25));
    }
}
