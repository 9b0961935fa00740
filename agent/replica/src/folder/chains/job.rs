//! One merge or fold, which can be put aside or given up after any slice. Everything blocks.
//!
//! No point notices an unfinished job. A fold writes a file of its own. A merge writes only those parts of a base that its
//! overlay hides.

use std::ops::Range;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;

use super::base::Base;
use super::chain::Overlay;
use super::fold::{Budget, Copied, Walk};
use super::growth;
use crate::folder::layout::Layout;
use crate::image::room::{self, Reservation};
use crate::image::source::Readable;
use crate::image::{FileStamp, durable, qcow2};

/// Files that are becoming one.
pub(super) struct Job {
    /// The overlays that are read, the topmost first. The result takes that one's name.
    pub(super) layers: Vec<String>,
    /// The file right below them.
    pub(super) below: String,
    /// Their sizes together.
    pub(super) bytes: u64,
    stamps: Vec<FileStamp>,
    layout: Layout,
    walk: Walk,
    target: Target,
    holes: Holes,
    room: Reservation,
    /// The room that the rest of the job takes.
    needed: u64,
}

enum Target {
    /// The base, before it is opened.
    Closed,
    /// The base, while the holes are counted that the merge will fill: the whole overlay would not fit a second time.
    Measured(Base),
    Base(Base),
    /// The new overlay of a fold, until it is complete.
    Draft(Option<Box<Overlay>>),
}

/// How a slice has ended.
pub(super) enum Outcome {
    Unfinished,
    NoRoom(Refusal),
    /// This file is synced, and is to take the name of the topmost layer.
    Complete(PathBuf),
}

fn stamps(layout: &Layout, layers: &[String]) -> Result<Vec<FileStamp>, Refusal> {
    // libvirt changes the label of each file below a VM, and so its ctime.
    let stamps = layers.iter().filter_map(|name| FileStamp::of(&layout.path(name)).transpose());
    stamps.map(|stamp| Ok(FileStamp { ctime_nanos: 0, ..stamp? })).collect()
}

impl Job {
    /// Begins to bring `overlay` into its `base`.
    pub(super) fn merge(layout: &Layout, base: &str, overlay: &str) -> Result<Self, Refusal> {
        Self::new(layout, &[overlay.to_owned()], base, Target::Closed)
    }

    /// Begins one overlay of `layers` over `below`, which takes `needed` bytes.
    pub(super) fn fold(layout: &Layout, layers: &[String], below: &str, needed: u64) -> Result<Self, Refusal> {
        let mut job = Self::new(layout, layers, below, Target::Draft(None))?;
        job.target = Target::Draft(Some(Box::new(Overlay::create(layout, &layers[0], below, job.walk.end)?)));
        job.needed = needed;
        Ok(job)
    }

    fn new(layout: &Layout, layers: &[String], below: &str, target: Target) -> Result<Self, Refusal> {
        let stamps = stamps(layout, layers)?;
        Ok(Self {
            layers: layers.to_vec(),
            below: below.to_owned(),
            bytes: stamps.iter().map(|stamp| stamp.size).sum(),
            stamps,
            layout: layout.clone(),
            walk: Walk::open(layout, layers)?,
            target,
            holes: Holes::default(),
            room: room::reserve(layout.folder(), "merging old recovery points", 0)?,
            needed: 0,
        })
    }

    pub(super) fn is_merge(&self) -> bool {
        !matches!(self.target, Target::Draft(_))
    }

    /// Whether its layers are still the files that it has opened.
    pub(super) fn is_current(&self) -> bool {
        stamps(&self.layout, &self.layers).is_ok_and(|now| now == self.stamps)
    }

    /// Works for one slice at most. After an error the job is of no more use.
    pub(super) fn advance(&mut self, budget: &mut Budget) -> Result<Outcome, Refusal> {
        // Asked anew for each slice: a guest takes room without reserving it.
        if let Err(refusal) = self.reserve()? {
            self.room.written(u64::MAX);
            return Ok(Outcome::NoRoom(refusal));
        }
        let base_path = self.layout.path(&self.below);
        let mut written = 0;
        let complete = match &mut self.target {
            Target::Closed => return self.open_base(&base_path).map(|()| Outcome::Unfinished),
            Target::Measured(_) => return self.measure(budget).map(|()| Outcome::Unfinished),
            Target::Base(base) => {
                self.walk.copy(budget, &mut |at, stretch| match stretch {
                    Copied::Data(data) => {
                        written += self.holes.within(base, at..at + data.len() as u64)?;
                        base.write(at, data)
                    }
                    Copied::Zeroes(length) => base.zero(at, length),
                })?;
                base.sync()?;
                self.walk.is_over().then_some(base_path)
            }
            Target::Draft(draft) => {
                let overlay = draft.take().ok_or_else(|| Refusal::not_found("file", &self.layers[0]))?;
                self.walk.copy(budget, &mut |at, stretch| match stretch {
                    Copied::Data(data) => overlay.write(at, data).map(|()| written += data.len() as u64),
                    Copied::Zeroes(length) => overlay.zero(at, length),
                })?;
                match self.walk.is_over() {
                    true => Some(overlay.complete()?),
                    false => draft.insert(overlay).sync().map(|()| None)?,
                }
            }
        };
        self.room.written(written);
        self.needed = self.needed.saturating_sub(written);
        Ok(complete.map_or(Outcome::Unfinished, Outcome::Complete))
    }

    /// Reserves what its next step needs. The inner refusal says that the room is not there.
    fn reserve(&mut self) -> Result<Result<(), Refusal>, Refusal> {
        let bytes = match self.target {
            Target::Closed => {
                let base = qcow2::inspect(&self.layout.path(&self.below))?;
                if base.bytes < self.walk.end { growth::table_bytes(base.cluster_bytes, self.walk.end) } else { 0 }
            }
            Target::Measured(_) => 0,
            Target::Base(_) | Target::Draft(_) => self.needed,
        };
        Ok(self.room.resize(bytes, 0))
    }

    fn open_base(&mut self, path: &Path) -> Result<(), Refusal> {
        let bytes = self.walk.end;
        let has_grown = qcow2::inspect(path)?.bytes < bytes;
        durable::set_read_only(path, false)?;
        let base = if has_grown { growth::grow(path, bytes) } else { Ok(()) }.and_then(|()| Base::open(path, bytes));
        durable::set_read_only(path, true)?;
        // Reserving all of a large overlay would keep room from change sets that the merge may never use.
        let is_plenty = self.bytes < room::available(self.layout.folder())? / 16;
        self.needed = if is_plenty { self.bytes } else { 0 };
        self.target = if is_plenty { Target::Base(base?) } else { Target::Measured(base?) };
        Ok(())
    }

    fn measure(&mut self, budget: &mut Budget) -> Result<(), Refusal> {
        let Target::Measured(base) = std::mem::replace(&mut self.target, Target::Closed) else { return Ok(()) };
        while let Some(run) = self.walk.next_run(budget)? {
            self.needed += if run.is_zero { 0 } else { self.holes.within(&base, run.range)? };
        }
        if self.walk.is_over() {
            self.walk.at = 0;
            self.holes = Holes::default();
            self.target = Target::Base(base);
        } else {
            self.target = Target::Measured(base);
        }
        Ok(())
    }
}

/// Finds the holes of a base, in the order of its disk.
#[derive(Default)]
struct Holes {
    /// The end of the run that was found last. Asking again would have the kernel go through all of it again.
    until: u64,
    is_hole: bool,
}

impl Holes {
    /// The bytes of `range` for which `base` takes no room yet.
    fn within(&mut self, base: &Base, mut range: Range<u64>) -> Result<u64, Refusal> {
        let mut holes = 0;
        while !range.is_empty() {
            if self.until <= range.start {
                let run = base.run_at(range.start, base.bytes() - range.start)?;
                *self = Self { until: range.start + run.length, is_hole: run.hole };
            }
            holes += if self.is_hole { self.until.min(range.end) - range.start } else { 0 };
            range.start = self.until;
        }
        Ok(holes)
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        let draft = durable::temporary(&self.layout.path(&self.layers[0]));
        if !self.is_merge() && draft.exists() {
            // What cannot be removed now goes when the folder is opened.
            _ = durable::remove(&draft);
        }
    }
}

impl std::fmt::Debug for Job {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{:?} over {}, at byte {}", self.layers, self.below, self.walk.at)
    }
}
