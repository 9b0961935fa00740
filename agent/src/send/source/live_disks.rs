//! Reads a failed-over VM's disks for a failback when there is no disk space for a recovery point.
//!
//! An index describes the disks at one instant (point-in-time view), and dirty bitmaps advance it to the next. The
//! leaves (64 KiB units) written between two instants are spooled, up to a limit. All other leaves are read from the
//! running VM, which may have overwritten them since. The home site detects that from the root hash, and fetches them
//! again in the next round.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;

use landfall_proto::id::{DiskTarget, Root, UnixMillis, VmId};
use landfall_proto::message::data::Extent;
use landfall_proto::message::rounds::{KnownLeaf, OfferedPoint, UNSTORED};
use landfall_proto::model::{DiskSpec, PointName, Round, VmSpec};
use landfall_proto::{Class, Refusal};
use landfall_replica::home::sources::{RoundSource, differing_blocks, index_hashes};
use landfall_replica::image::durable::fault;
use landfall_replica::image::tree::content_root_of;
use landfall_replica::image::{
    Blocks, ExtentSink, Hash, HashIndex, IndexFolder, IndexForm, LEAF_BYTES, Readable, Stretch, scan_ranges, space,
};
use landfall_vm::aside::wait;
use landfall_vm::instant::{Asked, Instant, Mark};
use landfall_vm::service::{FreezeMethod, VmReport};
use landfall_vm::standstill::Standstill;

use super::disk::busy_wait::BusyWait;
use super::disk::slices::{DiskReader, ReadMethod, SliceReader, dirty_blocks, open_disk_view};
use super::marks::release_with_new_mark;
use crate::codes;
use crate::node::{Node, replication::zeroes};
use crate::send::spool::folder::lost_index_error;

/// The subfolder of the VM's sender folder that holds these indexes and the spool.
pub(crate) const LIVE_FOLDER: &str = "live";
/// The maximum size of the spool, and normally of the data read from a single view.
const SPOOL_MAX_BYTES: u64 = 1 << 30;
/// The maximum number of catch-up passes in slices. After that, all remaining data is read from a single view.
const MAX_PASSES: u32 = 3;

pub(crate) type SharedDisks = Arc<tokio::sync::Mutex<LiveDisks>>;

struct LiveDisk {
    spec: DiskSpec,
    /// The root hash of the disk's index.
    root: Root,
    method: ReadMethod,
    /// The blocks that may differ from the index, not counting those in the current dirty bitmap.
    unread: Blocks,
    /// Maps the disk offset of each spooled leaf to its offset in the spool file.
    spooled: BTreeMap<u64, u64>,
}

/// The indexed disks of one VM. This state is not saved, so the disks are read again after an agent restart.
#[derive(Default)]
pub(crate) struct LiveDisks {
    pub(crate) folder: PathBuf,
    disks: Vec<LiveDisk>,
    mark: Option<Mark>,
    spool: Option<File>,
    /// The number and open reader of the most recently read disk.
    reader: Option<(u16, Box<SliceReader>)>,
    /// The point in time that the indexes describe, or `None` while they are inconsistent.
    pub(crate) offered: Option<OfferedPoint>,
    /// Whether `offered` has not yet been served in any round.
    pub(crate) is_new: bool,
}

/// An extent sink that discards its data, and aborts the scan once the VM's failback has ended.
struct CancellationSink(Node, VmId);

impl ExtentSink for CancellationSink {
    fn extent(&mut self, _: Extent) -> Result<(), Refusal> {
        Ok(())
    }

    fn progress(&mut self, _: u64) -> Result<(), Refusal> {
        self.0.state().vm(self.1).outbound().map(drop).ok_or_else(|| {
            Refusal::new(Class::Refused, codes::RUN_MOVED_ON, "the failback has ended")
                .remedy("run `landfall status` to see the current state")
        })
    }
}

impl LiveDisk {
    fn index(&self, indexes: &IndexFolder) -> Result<HashIndex, Refusal> {
        indexes.find_to_update(&self.spec.target, &self.root)?.ok_or_else(|| lost_index_error(&self.spec.target))
    }

    /// Updates the index with the unread leaves of `content`. Performs blocking I/O.
    fn hash_unread(
        &mut self,
        indexes: &IndexFolder,
        content: &dyn Readable,
        sink: &mut CancellationSink,
    ) -> Result<(), Refusal> {
        let mut offset = 0;
        while let ranges = self.unread.batch(offset, 16 * SPOOL_MAX_BYTES, LEAF_BYTES)
            && let Some(last) = ranges.last()
        {
            let index = self.index(indexes)?;
            let mut update = indexes.begin_update(&self.spec.target, &index)?;
            scan_ranges(content, 0, &ranges, &mut update, sink)?;
            self.root = indexes.keep_update(&self.spec.target, update)?;
            offset = last.end;
        }
        Ok(())
    }
}

impl LiveDisks {
    pub(crate) fn new(folder: PathBuf) -> Self {
        Self { folder, ..Self::default() }
    }

    fn indexes(&self) -> Result<IndexFolder, Refusal> {
        Ok(IndexFolder::open(&self.folder.join("index"))?.with_form(IndexForm::Leaves))
    }

    /// Closes the open reader, so that another point-in-time view can be taken. Performs blocking I/O.
    pub(crate) fn close_reader(&mut self) {
        self.reader.take().into_iter().for_each(|(_, reader)| reader.close());
    }

    /// Advances the indexes to a new point-in-time view. Performs blocking I/O; the first call reads the disks in full.
    pub(crate) fn refresh(&mut self, node: &Node, vm: VmSpec, report: &VmReport) -> Result<OfferedPoint, Refusal> {
        self.close_reader();
        self.offered = None;
        let indexes = self.indexes()?;
        let mut old_disks = std::mem::take(&mut self.disks);
        for spec in vm.disks.iter().cloned() {
            let existing =
                old_disks.extract_if(.., |disk| disk.spec == spec).next().filter(|disk| disk.index(&indexes).is_ok());
            self.disks.push(match existing {
                Some(disk) => disk,
                None => {
                    zeroes::check_local(node, &spec)?;
                    let method = wait(ReadMethod::for_disk(node, report, &spec, BusyWait::default()))?;
                    LiveDisk {
                        root: indexes.keep_zeroes(&spec.target, spec.bytes)?,
                        method,
                        unread: Blocks::all(spec.bytes),
                        spooled: BTreeMap::new(),
                        spec,
                    }
                }
            });
        }
        let (taken_at, was_off) = self.catch_up(node, &vm, &indexes)?;
        let disks: Vec<_> = self.disks.iter().map(|disk| (disk.spec.clone(), disk.root)).collect();
        let round = Round { point: PointName { sequence: UNSTORED, root: content_root_of(&disks) }, taken_at };
        self.is_new = true;
        // Set `has_all_copies`: there is no second copy to catch up, so waiting for one would never end.
        Ok(self
            .offered
            .insert(OfferedPoint { round, disks, vm, was_off, has_all_copies: true, may_tear: false })
            .clone())
    }

    /// Updates the indexes until they are consistent with one view. Returns the view's time and whether the VM was off.
    /// Performs blocking I/O.
    fn catch_up(&mut self, node: &Node, vm: &VmSpec, indexes: &IndexFolder) -> Result<(UnixMillis, bool), Refusal> {
        let mut sink = CancellationSink(node.clone(), vm.id);
        let service = node.vms.service()?;
        let mut passes = 0;
        loop {
            let begin = || Standstill::begin(service, vm.id, &vm.disks, Asked::since(self.mark));
            let (standstill, instant) = wait(BusyWait::default().retry_while_busy(begin))?;
            let taken_at = node.outside.clock.wall();
            for disk in &mut self.disks {
                let source = open_disk_view(&instant.frozen.images, &instant.views, &disk.spec)?;
                disk.unread.join(
                    &dirty_blocks(&source, &instant.views, &disk.spec)?.unwrap_or_else(|| Blocks::all(disk.spec.bytes)),
                );
            }
            let is_final = passes == MAX_PASSES
                || self.disks.iter().map(|disk| disk.unread.bytes_in(LEAF_BYTES)).sum::<u64>() <= SPOOL_MAX_BYTES;
            if is_final {
                self.read_instant(indexes, &instant, &mut sink)?;
            }
            // Keep the old dirty bitmap in case the VM service's reply is lost.
            self.mark = Some(wait(release_with_new_mark(node, standstill, self.mark))?);
            for disk in &mut self.disks {
                if !is_final {
                    let reader = disk.method.open()?;
                    disk.hash_unread(indexes, &reader, &mut sink)?;
                    reader.close();
                }
                disk.unread = Blocks::default();
            }
            if is_final {
                return Ok((taken_at, instant.frozen.method == FreezeMethod::Off));
            }
            passes += 1;
        }
    }

    /// Hashes the unread leaves at `instant`, and spools as many as fit. Performs blocking I/O.
    fn read_instant(
        &mut self,
        indexes: &IndexFolder,
        instant: &Instant,
        sink: &mut CancellationSink,
    ) -> Result<(), Refusal> {
        let path = self.folder.join("spool");
        let write_error = |error| fault("write", &path, &error);
        let spool = self.spool.insert(
            File::options()
                .read(true)
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&path)
                .map_err(write_error)?,
        );
        // Leave space for the guest, which may use the same file system. A stopped VM needs no spool.
        let max_bytes = if instant.frozen.method == FreezeMethod::Off {
            0
        } else {
            (space::available(&self.folder)? / 8).min(SPOOL_MAX_BYTES)
        };
        let mut end = 0;
        for disk in &mut self.disks {
            let source = open_disk_view(&instant.frozen.images, &instant.views, &disk.spec)?;
            disk.hash_unread(indexes, &source, sink)?;
            disk.spooled.clear();
            let leaves = disk
                .unread
                .batch(0, max_bytes - end, LEAF_BYTES)
                .into_iter()
                .flat_map(|range| range.step_by(LEAF_BYTES as usize));
            for offset in leaves.take(((max_bytes - end) / LEAF_BYTES) as usize) {
                let mut data = vec![0; LEAF_BYTES.min(disk.spec.bytes - offset) as usize];
                if source.span_at(offset, data.len() as u64)? != (Stretch { hole: true, length: data.len() as u64 }) {
                    source.read_at(offset, &mut data)?;
                    spool.write_all_at(&data, end).map_err(write_error)?;
                    disk.spooled.insert(offset, end);
                    end += LEAF_BYTES;
                }
            }
        }
        Ok(())
    }
}

impl RoundSource for LiveDisks {
    fn hashes(&self, target: &DiskTarget, node_bytes: u64, first: u64) -> Result<Vec<Hash>, Refusal> {
        let Some(disk) = self.disks.iter().find(|disk| disk.spec.target == *target) else { return Ok(Vec::new()) };
        index_hashes(&disk.index(&self.indexes()?)?, node_bytes, first)
    }

    fn blocks(&mut self, number: u16, known_leaves: &[KnownLeaf]) -> Result<Vec<Extent>, Refusal> {
        if self.reader.as_ref().is_some_and(|(open, _)| *open != number) {
            self.close_reader();
        }
        let disk =
            self.disks.get(usize::from(number)).ok_or_else(|| Refusal::not_found("disk", &number.to_string()))?;
        let (_, reader) = match &mut self.reader {
            Some(open) => open,
            closed => match disk.method.open()? {
                DiskReader::Slices(slices) => closed.insert((number, slices)),
                image => {
                    return differing_blocks(number, disk.spec.bytes, known_leaves, |offset, data| {
                        image.read_at(offset, data)
                    });
                }
            },
        };
        differing_blocks(number, disk.spec.bytes, known_leaves, |offset, data| {
            match disk.spooled.get(&offset).zip(self.spool.as_ref()) {
                Some((spool_offset, spool)) => {
                    spool.read_exact_at(data, *spool_offset).map_err(|error| fault("read", &self.folder, &error))
                }
                None => reader.read(&mut |source| source.read_at(offset, data)),
            }
        })
    }
}
