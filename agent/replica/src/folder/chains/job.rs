//! A single merge or fold, which can be paused or abandoned after any time slice. Performs blocking I/O.
//!
//! An unfinished job does not affect any recovery point. A fold writes to a separate file, and a merge writes only the
//! ranges of the base that the overlay hides.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Weak;

use landfall_proto::Refusal;

use super::base::Base;
use super::chain::Overlay;
use super::fold::{Budget, LayerCursor, RangeContent};
use super::fold_counter::FoldCounter;
use super::growth;
use crate::folder::layout::Layout;
use crate::image::source::Readable;
use crate::image::space::{self, Reservation};
use crate::image::{FileStamp, durable, qcow2};

/// A merge or fold in progress.
pub(in crate::folder) struct Job {
    /// The input overlays, topmost first. The result takes the name of the topmost.
    pub(in crate::folder) layers: Vec<String>,
    /// The backing file of the lowest input overlay.
    pub(in crate::folder) backing: String,
    /// The total size of the input overlays.
    pub(in crate::folder) bytes: u64,
    stamps: Vec<FileStamp>,
    layout: Layout,
    cursor: LayerCursor,
    target: Target,
    holes: HoleScanner,
    reservation: Reservation,
    /// The disk space that the rest of the job needs.
    space_needed: u64,
    /// Keeps a fold in its host's [`FoldCounter`].
    _ticket: Option<Weak<()>>,
}

enum Target {
    /// The base of a merge, not yet opened.
    Closed,
    /// The base of a merge, while the job counts the holes that it will fill, to avoid reserving the overlay's full
    /// size.
    Measured(Base),
    Base(Base),
    /// The new overlay of a fold, until it is complete.
    Draft(Option<Box<Overlay>>),
}

/// The result of one time slice of a job.
pub(in crate::folder) enum Outcome {
    Unfinished,
    NoSpace(Refusal),
    /// The job is done. This file is synced and must be renamed over the topmost layer.
    Complete(PathBuf),
}

fn read_stamps(layout: &Layout, layers: &[String]) -> Result<Vec<FileStamp>, Refusal> {
    // Ignore ctime: libvirt changes it by relabeling every file in a VM's backing chain.
    let stamps = layers.iter().filter_map(|name| FileStamp::of(&layout.path(name)).transpose());
    stamps.map(|stamp| Ok(FileStamp { ctime_nanos: 0, ..stamp? })).collect()
}

impl Job {
    /// Creates a job that merges `overlay` into its `base`.
    pub(in crate::folder) fn merge(layout: &Layout, base: &str, overlay: &str) -> Result<Self, Refusal> {
        Self::new(layout, &[overlay.to_owned()], base, Target::Closed)
    }

    /// Creates a job that folds `layers` into one overlay on top of `below`, using `needed` bytes of disk space.
    pub(in crate::folder) fn fold(
        layout: &Layout,
        layers: &[String],
        below: &str,
        needed: u64,
    ) -> Result<Self, Refusal> {
        let mut job = Self::new(layout, layers, below, Target::Draft(None))?;
        job.target = Target::Draft(Some(Box::new(Overlay::create(layout, &layers[0], below, job.cursor.end)?)));
        job.space_needed = needed;
        Ok(job)
    }

    fn new(layout: &Layout, layers: &[String], below: &str, target: Target) -> Result<Self, Refusal> {
        let stamps = read_stamps(layout, layers)?;
        Ok(Self {
            layers: layers.to_vec(),
            backing: below.to_owned(),
            bytes: stamps.iter().map(|stamp| stamp.size).sum(),
            stamps,
            layout: layout.clone(),
            cursor: LayerCursor::open(layout, layers)?,
            target,
            holes: HoleScanner::default(),
            reservation: space::reserve(layout.folder(), "merging old recovery points", 0)?,
            space_needed: 0,
            _ticket: None,
        })
    }

    pub(in crate::folder) fn is_merge(&self) -> bool {
        !matches!(self.target, Target::Draft(_))
    }

    /// Counts the job in `counter` until it is dropped, if it is a fold.
    pub(in crate::folder) fn count_in(&mut self, counter: &FoldCounter) {
        self._ticket = (!self.is_merge()).then(|| counter.ticket());
    }

    /// Returns true if no input overlay has changed since the job opened it.
    pub(in crate::folder) fn is_current(&self) -> bool {
        read_stamps(&self.layout, &self.layers).is_ok_and(|now| now == self.stamps)
    }

    /// Runs the job for at most one time slice. After an error, the job must be dropped.
    pub(in crate::folder) fn advance(&mut self, budget: &mut Budget) -> Result<Outcome, Refusal> {
        // Reserve again for each slice, because guests use disk space without reserving it.
        if let Err(refusal) = self.reserve_space()? {
            self.reservation.written(u64::MAX);
            return Ok(Outcome::NoSpace(refusal));
        }
        let base_path = self.layout.path(&self.backing);
        let mut written_bytes = 0;
        let finished_file = match &mut self.target {
            Target::Closed => return self.open_base(&base_path).map(|()| Outcome::Unfinished),
            Target::Measured(_) => return self.measure_space(budget).map(|()| Outcome::Unfinished),
            Target::Base(base) => {
                self.cursor.copy(budget, &mut |at, content| match content {
                    RangeContent::Data(data) => {
                        written_bytes += self.holes.hole_bytes(base, at..at + data.len() as u64)?;
                        base.write(at, data)
                    }
                    RangeContent::Zeroes(length) => base.zero(at, length),
                })?;
                base.sync()?;
                self.cursor.is_finished().then_some(base_path)
            }
            Target::Draft(draft) => {
                let overlay = draft.take().ok_or_else(|| Refusal::not_found("file", &self.layers[0]))?;
                self.cursor.copy(budget, &mut |at, content| match content {
                    RangeContent::Data(data) => overlay.write(at, data).map(|()| written_bytes += data.len() as u64),
                    RangeContent::Zeroes(length) => overlay.zero(at, length),
                })?;
                match self.cursor.is_finished() {
                    true => Some(overlay.complete()?),
                    false => draft.insert(overlay).sync().map(|()| None)?,
                }
            }
        };
        self.reservation.written(written_bytes);
        self.space_needed = self.space_needed.saturating_sub(written_bytes);
        Ok(finished_file.map_or(Outcome::Unfinished, Outcome::Complete))
    }

    /// Reserves disk space for the next step. The inner error means that there is not enough space.
    fn reserve_space(&mut self) -> Result<Result<(), Refusal>, Refusal> {
        let bytes = match self.target {
            Target::Closed => {
                let base = qcow2::inspect(&self.layout.path(&self.backing))?;
                if base.bytes < self.cursor.end { growth::table_bytes(base.cluster_bytes, self.cursor.end) } else { 0 }
            }
            Target::Measured(_) => 0,
            Target::Base(_) | Target::Draft(_) => self.space_needed,
        };
        Ok(self.reservation.resize(bytes, 0))
    }

    fn open_base(&mut self, path: &Path) -> Result<(), Refusal> {
        let bytes = self.cursor.end;
        let has_grown = qcow2::inspect(path)?.bytes < bytes;
        durable::set_read_only(path, false)?;
        let base = if has_grown { growth::grow(path, bytes) } else { Ok(()) }.and_then(|()| Base::open(path, bytes));
        durable::set_read_only(path, true)?;
        // Reserving a large overlay's full size would deny change sets space that the merge may never use.
        let has_ample_space = self.bytes < space::available(self.layout.folder())? / 16;
        self.space_needed = if has_ample_space { self.bytes } else { 0 };
        self.target = if has_ample_space { Target::Base(base?) } else { Target::Measured(base?) };
        Ok(())
    }

    fn measure_space(&mut self, budget: &mut Budget) -> Result<(), Refusal> {
        let Target::Measured(base) = std::mem::replace(&mut self.target, Target::Closed) else { return Ok(()) };
        self.space_needed += self.holes.filled_by(&base, &mut self.cursor, budget)?;
        if self.cursor.is_finished() {
            self.cursor.at = 0;
            self.holes = HoleScanner::default();
            self.target = Target::Base(base);
        } else {
            self.target = Target::Measured(base);
        }
        Ok(())
    }
}

/// Returns the disk space that a merge of `overlay` into `base` needs before it can delete the overlay.
pub(in crate::folder) fn merge_bytes(layout: &Layout, base: &str, overlay: &str) -> Result<u64, Refusal> {
    let path = layout.path(base);
    let base = Base::open_read_only(&path, qcow2::inspect(&path)?.bytes)?;
    let mut cursor = LayerCursor::open(layout, &[overlay.to_owned()])?;
    HoleScanner::default().filled_by(&base, &mut cursor, &mut Budget(u64::MAX))
}

/// Finds the holes of a base image, in ascending order of disk offset.
#[derive(Default)]
struct HoleScanner {
    /// The end of the last run found. Cached because each query makes the kernel scan the whole run.
    run_end: u64,
    is_hole: bool,
    /// Whether the file system hides the holes. Any write may then need new space.
    hides_holes: Option<bool>,
}

impl HoleScanner {
    /// Returns how many bytes of holes the data of `cursor` fills, up to its end or that of `budget`.
    fn filled_by(&mut self, base: &Base, cursor: &mut LayerCursor, budget: &mut Budget) -> Result<u64, Refusal> {
        let mut holes = 0;
        while let Some(run) = cursor.next_range(budget)? {
            holes += if run.is_zero { 0 } else { self.hole_bytes(base, run.range)? };
        }
        Ok(holes)
    }

    /// Returns how many bytes of `range` are not yet allocated in `base`.
    fn hole_bytes(&mut self, base: &Base, mut range: Range<u64>) -> Result<u64, Refusal> {
        let mut holes = 0;
        while !range.is_empty() {
            if base.bytes() <= range.start {
                // The disk has grown, and the base has not yet.
                return Ok(holes + range.end - range.start);
            }
            if self.run_end <= range.start {
                let run = base.span_at(range.start, base.bytes() - range.start)?;
                let hides_holes = *self.hides_holes.get_or_insert_with(|| base.has_hidden_holes());
                self.run_end = range.start + run.length;
                self.is_hole = run.hole || hides_holes;
            }
            holes += if self.is_hole { self.run_end.min(range.end) - range.start } else { 0 };
            range.start = self.run_end;
        }
        Ok(holes)
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        let draft = durable::temporary(&self.layout.path(&self.layers[0]));
        if !self.is_merge() && draft.exists() {
            // If this fails, the file is removed the next time the folder is opened.
            _ = durable::remove(&draft);
        }
    }
}

impl std::fmt::Debug for Job {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{:?} over {}, at byte {}", self.layers, self.backing, self.cursor.at)
    }
}
