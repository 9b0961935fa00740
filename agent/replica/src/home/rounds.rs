//! One round of a failback or restore: fetches the differences from a recovery point into a log, verifies the log
//! against the images, and then writes it to them.

use std::path::{Path, PathBuf};

use landfall_proto::display::format_size;
use landfall_proto::id::{DiskTarget, Root};
use landfall_proto::message::data::DataRequest;
use landfall_proto::message::rounds::{KnownLeaf, LEAVES_MAX, OfferedPoint, RoundAnswer, RoundRequest, UNSTORED};
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use super::HomeDisks;
use super::leaf_comparison::{DiskComparison, ReplicaHost, protocol_error};
use crate::codes;
use crate::evidence::{ONLY_COPY, Uses};
use crate::image::change_set::{HEADER_BYTES, logged_bytes};
use crate::image::extent::{self, Order};
use crate::image::index::entry::{Entry, LEAF_ENTRY_BYTES};
use crate::image::restore::{RestoredDisk, late_log};
use crate::image::{ChangeSetWriter, HashIndex, Image, LEAF_BYTES, durable};
use crate::pack::Unpacker;

/// Maximum number of bytes that one leaf occupies in a log.
const MAX_LEAF_LOG_BYTES: u64 = LEAF_BYTES + 64;

/// How much of a recovery point one round fetches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    /// All differences.
    Whole,
    /// A batch of at most this many bytes. The disks match no recovery point until the last batch is written.
    Part(u64),
    /// Only the given disk, whose image is newly created.
    Disk(DiskTarget),
}

/// A round that has started but is not yet written to the images.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct OpenRound {
    pub(super) point: OfferedPoint,
    scope: Scope,
    pub(super) log: PathBuf,
    /// The images' root hashes at the start of the round.
    #[serde(default)]
    pub(super) from: Vec<(DiskTarget, Root)>,
    /// Whether the log contains all differences. `None` until the log is sealed.
    pub(super) is_whole: Option<bool>,
    /// The log's effect on each disk. `None` until the log is verified.
    checked: Option<Vec<RestoredDisk>>,
}

pub(super) struct OpenLog {
    pub(super) writer: ChangeSetWriter,
    order: Order,
    bytes: u64,
}

/// A disk whose image differs from the target recovery point.
pub(super) struct OutdatedDisk {
    pub(super) number: u16,
    pub(super) image: Image,
    from: Root,
    to: Root,
    /// The size of the disk in the recovery point.
    bytes: u64,
}

impl OutdatedDisk {
    pub(super) fn comparison<'a>(&'a self, index: &'a HashIndex) -> DiskComparison<'a> {
        DiskComparison { bytes: self.bytes, ..DiskComparison::whole_disk(&self.image.target, index) }
    }
}

pub(super) fn leaf_requests(
    index: &HashIndex,
    leaves: &[u64],
    request: impl Fn(Vec<KnownLeaf>) -> RoundRequest,
) -> Result<Vec<RoundRequest>, Refusal> {
    let known_leaf =
        |leaf: &u64| Ok(KnownLeaf { leaf: *leaf, entry: Entry::to_bytes(&index.entries(*leaf, 1)?, LEAF_ENTRY_BYTES) });
    leaves
        .chunks(LEAVES_MAX)
        .map(|chunk| chunk.iter().map(known_leaf).collect::<Result<_, _>>().map(&request))
        .collect()
}

fn missing_log_error() -> Refusal {
    Refusal::new(
        Class::Failed,
        codes::NOT_FOUND,
        "the log of changes fetched for the failback or restore is missing on this host",
    )
    .remedy("run `landfall vm show VM` to see the VM's state and next step")
}

impl OpenLog {
    pub(super) fn resume(path: &Path) -> Result<Self, Refusal> {
        // The persisted state does not record the log as sealed, so drop any trailer, along with the last extent.
        let extents = crate::image::inspect(path)
            .map(|inspection| inspection.counts.extents.saturating_sub(inspection.complete.into()));
        match extents.ok().filter(|extents| *extents > 0).map(|extents| ChangeSetWriter::resume(path, extents)) {
            Some(Ok((writer, inspection))) => {
                Ok(Self { writer, order: inspection.order, bytes: path.metadata().map_or(0, |file| file.len()) })
            }
            _ => {
                Ok(Self { writer: ChangeSetWriter::create(path, None)?, order: Order::default(), bytes: HEADER_BYTES })
            }
        }
    }

    /// Validates the extents of `disk` in `answers` and appends them to the log.
    pub(super) fn append_extents(&mut self, disk: &OutdatedDisk, answers: Vec<RoundAnswer>) -> Result<(), Refusal> {
        let sizes = vec![disk.image.bytes; usize::from(disk.number) + 1];
        let mut unpacker = Unpacker::default();
        for answer in answers {
            let RoundAnswer::Extents(extents) = answer else { return Err(protocol_error()) };
            for carried in extents {
                let DataRequest::Extent(extent) = unpacker.whole(carried)? else { return Err(protocol_error()) };
                extent::check(&extent, &sizes)?;
                // An interrupted connection may have left part of a leaf in the log already.
                if !self.order.has_reached(extent.disk, extent.offset + extent::length(&extent)) {
                    self.order.check(&extent)?;
                    self.writer.append(&extent)?;
                    self.bytes += logged_bytes(&extent);
                }
            }
        }
        Ok(())
    }
}

impl HomeDisks {
    pub(super) fn outdated_disks(&self, point: &OfferedPoint, scope: &Scope) -> Result<Vec<OutdatedDisk>, Refusal> {
        let mut outdated = Vec::new();
        for (number, (spec, to)) in (0..).zip(&point.disks) {
            if matches!(scope, Scope::Disk(only) if *only != spec.target) {
                continue;
            }
            let disk = self.disk(&spec.target).filter(|disk| {
                disk.image.bytes == spec.bytes || (self.record.keeps_tails && disk.image.bytes > spec.bytes)
            });
            let (disk, from) =
                disk.zip(self.root(&spec.target)).ok_or_else(|| Refusal::not_found("image", spec.target.as_str()))?;
            outdated.extend((from != *to).then(|| OutdatedDisk {
                number,
                image: disk.image.clone(),
                from,
                to: *to,
                bytes: spec.bytes,
            }));
        }
        Ok(outdated)
    }

    /// Returns true if the images are known to match `point`.
    pub fn has(&self, point: &OfferedPoint) -> bool {
        point.disks.iter().all(|(disk, root)| self.root(&disk.target) == Some(*root) && self.is_known(&disk.target))
    }

    /// Returns an upper bound on the log size for `point`, from hashes alone. `host` must have
    /// the point open.
    pub fn estimate(&self, point: &OfferedPoint, host: &mut dyn ReplicaHost) -> Result<u64, Refusal> {
        let leaves = self
            .outdated_disks(point, &Scope::Whole)?
            .iter()
            .map(|disk| self.count_differing_leaves(disk, host))
            .sum::<Result<u64, _>>()?;
        Ok(2 * HEADER_BYTES + leaves * MAX_LEAF_LOG_BYTES)
    }

    /// Counts the leaves of `disk` that differ from the recovery point open on `host`.
    fn count_differing_leaves(&self, disk: &OutdatedDisk, host: &mut dyn ReplicaHost) -> Result<u64, Refusal> {
        let mut count = 0;
        disk.comparison(&self.index(&disk.image.target)?).run(host, &mut |_, leaves| {
            count += leaves.len() as u64;
            Ok(true)
        })?;
        Ok(count)
    }

    pub(super) fn roots(&self) -> Vec<(DiskTarget, Root)> {
        self.record.disks.iter().filter_map(|disk| Some((disk.image.target.clone(), disk.root?))).collect()
    }

    /// Returns the exact log size for `point`, which makes the replica host read the differing leaves. Returns `None`
    /// as soon as the size exceeds `most_bytes`.
    pub fn measure(
        &self,
        point: &OfferedPoint,
        host: &mut dyn ReplicaHost,
        most_bytes: u64,
    ) -> Result<Option<u64>, Refusal> {
        let mut bytes = 2 * HEADER_BYTES;
        for disk in self.outdated_disks(point, &Scope::Whole)? {
            let index = self.index(&disk.image.target)?;
            let comparison = disk.comparison(&index);
            let fits = comparison.run(host, &mut |host, leaves| {
                for answer in
                    host.ask(leaf_requests(&index, leaves, |known| RoundRequest::Measure(disk.number, known))?)?
                {
                    let RoundAnswer::Bytes(more) = answer else { return Err(protocol_error()) };
                    bytes = bytes.saturating_add(more);
                }
                Ok(bytes <= most_bytes)
            })?;
            if !fits {
                return Ok(None);
            }
        }
        Ok(Some(bytes))
    }

    /// Returns the recovery point of the round in progress, if any.
    pub fn open_round(&self) -> Option<&OfferedPoint> {
        Some(&self.record.round.as_ref()?.point)
    }

    /// Returns true if a round is in progress whose scope is not limited to a single newly created disk.
    pub fn has_log_of_guest(&self) -> bool {
        self.record.round.as_ref().is_some_and(|round| !matches!(round.scope, Scope::Disk(_)))
    }

    /// Starts a round that logs to the file `log`, discarding any round in progress.
    pub fn begin_round(&mut self, point: OfferedPoint, scope: Scope, log: PathBuf) -> Result<(), Refusal> {
        self.drop_round()?;
        durable::remove(&late_log(&log))?;
        durable::remove(&log)?;
        durable::sync_folder(durable::folder_of(&log))?;
        self.record.round = Some(OpenRound { point, scope, log, from: self.roots(), is_whole: None, checked: None });
        self.save()
    }

    /// Discards the current round and deletes its logs. The round must not be partly written to the images.
    pub fn drop_round(&mut self) -> Result<(), Refusal> {
        self.log = None;
        let Some(round) = self.record.round.take() else { return Ok(()) };
        self.save()?;
        durable::remove(&late_log(&round.log))?;
        durable::remove(&round.log)
    }

    /// Fetches the rest of the round's log. Returns true if the log contains all differences.
    ///
    /// `progress` receives the log's length, and can cancel the fetch by returning an error.
    pub fn fetch(&mut self, host: &mut dyn ReplicaHost, progress: super::Progress<'_>) -> Result<bool, Refusal> {
        let round = self.record.round.clone().ok_or_else(missing_log_error)?;
        if let Some(is_whole) = round.is_whole {
            return Ok(is_whole);
        }
        let mut log = self.log.take().map_or_else(|| OpenLog::resume(&round.log), Ok)?;
        let has_all = match self.fill_log(&round, &mut log, host, progress) {
            Ok(has_all) => has_all,
            Err(why) => {
                // Keep the writer only after a connection failure. Otherwise, recover the position from the file.
                self.log = (why.class == Class::Unreachable).then_some(log);
                return Err(why);
            }
        };
        log.writer.seal(None)?;
        let is_whole = has_all && !matches!(round.scope, Scope::Disk(_));
        self.record.round = Some(OpenRound { is_whole: Some(is_whole), ..round });
        self.save().map(|()| is_whole)
    }

    fn fill_log(
        &self,
        round: &OpenRound,
        log: &mut OpenLog,
        host: &mut dyn ReplicaHost,
        progress: super::Progress<'_>,
    ) -> Result<bool, Refusal> {
        let max_bytes = if let Scope::Part(bytes) = round.scope { bytes } else { u64::MAX };
        let resume_at = log.order;
        for disk in self.outdated_disks(&round.point, &round.scope)? {
            let index = self.index(&disk.image.target)?;
            let is_done = |end| resume_at.has_reached(disk.number, end);
            let mut fetch_leaves = |host: &mut dyn ReplicaHost, mut leaves: &[u64]| {
                while let count @ 1.. =
                    (max_bytes.saturating_sub(log.bytes) / MAX_LEAF_LOG_BYTES).min(leaves.len() as u64)
                {
                    let (chunk, rest) = leaves.split_at(count as usize);
                    log.append_extents(
                        &disk,
                        host.ask(leaf_requests(&index, chunk, |known| RoundRequest::Blocks(disk.number, known))?)?,
                    )?;
                    progress(log.bytes)?;
                    leaves = rest;
                }
                Ok(leaves.is_empty())
            };
            if !(DiskComparison { is_done: &is_done, ..disk.comparison(&index) }).run(host, &mut fetch_leaves)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Verifies the log against the images and the recovery point. Returns each affected image's maximum growth in
    /// bytes.
    pub fn check(&mut self) -> Result<Vec<(Image, u64)>, Refusal> {
        let mut round = self.record.round.clone().ok_or_else(missing_log_error)?;
        self.retain_indexes(None)?;
        let mut checked = Vec::new();
        let mut growth = Vec::new();
        let is_part = matches!(round.scope, Scope::Part(_)) && round.is_whole != Some(true);
        // A running guest may have overwritten blocks before they were read. The result then matches no point in time.
        let may_differ = is_part || round.point.round.point.sequence == UNSTORED;
        for OutdatedDisk { number, image, from, to, bytes } in self.outdated_disks(&round.point, &round.scope)? {
            let is_saved =
                self.record.branch.is_some() || self.disk(&image.target).is_some_and(|disk| disk.new_because.is_some());
            // Check the image again, because fetching may have taken days.
            if !is_saved || !self.is_known(&image.target) {
                return Err(Refusal::new(
                    Class::Failed,
                    ONLY_COPY,
                    format!("the VM's disk {} may have changed since Landfall read it", image.target),
                )
                .remedy("make sure that no other program writes to the disk's image, then try again"));
            }
            let restored = RestoredDisk {
                number,
                bytes: if is_part { image.bytes } else { bytes },
                image: image.clone(),
                from,
                to,
            };
            let result = if restored.bytes < image.bytes {
                // No index can describe the result, because the image is larger than the disk in the recovery point.
                restored.check(&round.log, &self.index(&image.target)?, &self.volumes).map(|()| to)
            } else {
                restored.index_after(&round.log, &self.indexes, &self.volumes)
            };
            let result = result
                .and_then(|root| if may_differ { Ok(root) } else { restored.check_root(Some(root)).map(|()| root) });
            let root = result.or_else(|why| self.discard_invalid(&image.target, &why).and(Err(why)))?;
            round.is_whole = round.is_whole.map(|is_whole| is_whole && root == to);
            growth.push((image.clone(), restored.growth(&round.log, &self.volumes)?));
            self.refresh_stamps(&image.target)?;
            checked.extend((root != from).then_some(RestoredDisk { to: root, ..restored }));
        }
        self.record.round = Some(OpenRound { checked: Some(checked), ..round });
        self.save().map(|()| growth)
    }

    /// Discards the log or the index of `target`, whichever failed verification, so that it is rebuilt.
    fn discard_invalid(&mut self, target: &DiskTarget, why: &Refusal) -> Result<(), Refusal> {
        match why.code.as_str() {
            ONLY_COPY => self.retain_indexes(Some(target)),
            codes::ROOT_MISMATCH | codes::BAD_CHANGE_SET => self.drop_round(),
            _ => Ok(()),
        }
    }

    /// Returns true if the current round's log is verified, which means that writing to the images may have started.
    pub fn is_checked(&self) -> bool {
        self.record.round.as_ref().is_some_and(|round| round.checked.is_some())
    }

    /// Writes the verified round, if any, to the images. After a crash, call this before any other method.
    pub fn write(&mut self, uses: &Uses, progress: &dyn Fn(u64)) -> Result<(), Refusal> {
        let Some(OpenRound { point, log, is_whole, checked: Some(disks), .. }) = self.record.round.clone() else {
            return Ok(());
        };
        for (position, disk) in disks.iter().enumerate() {
            let written = disk.write(&log, uses, &self.volumes, progress);
            written.map_err(|why| self.with_space_needed(why, &disks[position..], &log))?;
            self.record_root_hash(&disk.image.target, disk.to)?;
        }
        if is_whole == Some(true) {
            let disks = point.disks.iter().filter_map(|(disk, _)| self.disk(&disk.target)).cloned().collect();
            self.record.holds = Some(super::WholeRound { point, disks });
        }
        self.drop_round()?;
        self.retain_indexes(None)
    }

    /// Adds to an error for lack of space how much it takes to write the rest of `log` to `disks`.
    fn with_space_needed(&self, why: Refusal, disks: &[RestoredDisk], log: &Path) -> Refusal {
        if why.code != codes::DISK_FULL {
            return why;
        }
        // The growth of a thin volume cannot be measured, so the size of the log stands in for it.
        let growth = disks.iter().map(|disk| disk.growth(log, &self.volumes)).sum::<Result<u64, _>>();
        let bytes = growth.ok().filter(|bytes| *bytes > 0).or_else(|| Some(log.metadata().ok()?.len()));
        let Some(bytes) = bytes else { return why };
        why.remedy(format!("free {} on the storage of that image", format_size(bytes.next_multiple_of(1 << 20))))
    }
}
