//! Writes initial replication data straight into the base images, so that it reaches the disk only once.
//!
//! Only the *tail* of a base qualifies: the range after its last block of data, while the replica has no recovery point.
//! A direct write therefore never replaces data, and zeroing the tail undoes it. The change set's log records only the
//! position and hash of such an extent.
//!
//! The file `tails` is durable before the first write, and tells where a base may be ahead of its index. After a crash,
//! the logged extents are hashed again, and the transfer resumes after the last intact one. Performs blocking I/O.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use landfall_proto::Refusal;
use landfall_proto::message::data::{ChangeSet, Content, Extent};
use landfall_proto::model::DiskSpec;
use landfall_proto::planted::{self, Bug};
use serde::{Deserialize, Serialize};

use crate::folder::chains::base::Base;
use crate::folder::core::Core;
use crate::folder::layout::{
    APPLYING, Layout, PARTS, STAGED, TAILS, filling_name, is_plain, is_point_name, point_name,
};
use crate::image::change_set::Images;
use crate::image::durable::{self, fault, none_if_missing};
use crate::image::extent::Order;
use crate::image::source::{Readable, Stretch};

/// The end of a base image, which contains only zeroes apart from the current change set's data.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(in crate::folder) struct Tail {
    /// The disk's index in the change set.
    pub(in crate::folder) disk: u16,
    /// The base's file name. Applying the change set renames the file, which makes this record obsolete.
    pub(in crate::folder) file: String,
    pub(in crate::folder) start: u64,
    pub(in crate::folder) disk_bytes: u64,
    /// No direct write goes beyond this offset. Without `SEEK_HOLE`, an undo must read everything before it. Records
    /// of 0.7.0 have no limit.
    limit: Option<u64>,
}

/// The size of a tail's first limit. Each further one doubles the range, so a change set records only a few.
const FIRST_LIMIT_BYTES: u64 = 64 << 20;

impl Tail {
    pub(in crate::folder) fn new(disk: u16, file: String, start: u64, disk_bytes: u64) -> Self {
        Self { disk, file, start, disk_bytes, limit: Some(start + FIRST_LIMIT_BYTES) }
    }

    fn end(&self) -> u64 {
        self.limit.unwrap_or(u64::MAX).min(self.disk_bytes)
    }
}

/// The tails that the current change set may have written.
#[derive(Debug, Default)]
pub(in crate::folder) struct DirectWrites {
    tails: Vec<Tail>,
    bases: BTreeMap<u16, Base>,
}

impl DirectWrites {
    /// Loads the tails that an earlier process left. Call before the parts are loaded.
    pub(in crate::folder) fn load(core: &Core) -> Result<Self, Refusal> {
        let path = core.layout().path(TAILS);
        let Some(bytes) = none_if_missing("read", &path, std::fs::read(&path))? else { return Ok(Self::default()) };
        // The record is obsolete once there is a point, whose files must never be zeroed (R15).
        if core.manifest.points.is_empty() {
            if let Ok(mut tails) = serde_json::from_slice::<Vec<Tail>>(&bytes) {
                tails.retain(|tail| is_plain(&tail.file));
                return Ok(Self { tails, bases: BTreeMap::new() });
            }
            // Without the record, nothing tells which data belongs to the parts.
            [STAGED, PARTS].iter().try_for_each(|name| durable::remove(&core.layout().path(name)))?;
            durable::sync_folder(core.folder())?;
        }
        durable::remove(&path).map(|()| Self::default())
    }

    /// Durably records the tails of a new change set. The previous one must have been applied or undone.
    pub(in crate::folder) fn begin(&mut self, layout: &Layout, tails: Vec<Tail>) -> Result<(), Refusal> {
        self.tails = tails;
        save(layout, &self.tails)
    }

    /// Writes a verified `extent` if it has data and lies in a tail. Returns false if it belongs in the log instead.
    pub(in crate::folder) fn write(&mut self, layout: &Layout, extent: &Extent) -> Result<bool, Refusal> {
        let position = self.tails.iter().position(|tail| tail.disk == extent.disk && tail.start <= extent.offset);
        let (Some(position), Content::Data(data, _)) = (position, &extent.content) else { return Ok(false) };
        let end = extent.offset + data.len() as u64;
        if end > self.tails[position].end() {
            let mut extended = self.tails.clone();
            extended[position].limit = Some(2 * end - extended[position].start);
            save(layout, &extended)?;
            self.tails = extended;
        }
        open(&mut self.bases, layout, &self.tails[position])?.write(extent.offset, data).map(|()| true)
    }

    /// Syncs the bases, including what an earlier process wrote to them.
    pub(in crate::folder) fn sync(&mut self, layout: &Layout) -> Result<(), Refusal> {
        // A base is gone if it was dropped, or renamed by a commit.
        let mut existing = self.tails.iter().filter(|tail| !is_gone(layout, tail));
        existing.try_for_each(|tail| open(&mut self.bases, layout, tail)?.sync())
    }

    /// Zeroes the data that lies beyond `logged`, the position that the intact part of the log reaches.
    pub(in crate::folder) fn undo_after(&mut self, layout: &Layout, logged: &Order) -> Result<(), Refusal> {
        let place = logged.place();
        for tail in self.tails.iter().filter(|tail| tail.disk >= place.disk && !is_gone(layout, tail)) {
            let base = open(&mut self.bases, layout, tail)?;
            let mut at = if tail.disk == place.disk { tail.start.max(place.offset) } else { tail.start };
            while at < tail.end() {
                let run = base.span_at(at, tail.end() - at)?;
                if !run.hole {
                    base.zero(at, run.length)?;
                }
                at += run.length;
                layout.pulse.beat();
            }
        }
        Ok(())
    }

    /// Durably undoes all writes of a dropped change set. Does nothing while a change set is being applied.
    pub(in crate::folder) fn undo(&mut self, layout: &Layout) -> Result<(), Refusal> {
        let applying = layout.path(APPLYING);
        if self.tails.is_empty() || applying.try_exists().map_err(|error| fault("inspect", &applying, &error))? {
            return Ok(());
        }
        self.undo_after(layout, &Order::default())?;
        self.sync(layout)?;
        self.end(layout)
    }

    /// Forgets the tails, and leaves their data in the bases.
    pub(in crate::folder) fn end(&mut self, layout: &Layout) -> Result<(), Refusal> {
        if !self.tails.is_empty() {
            durable::remove(&layout.path(TAILS))?;
        }
        *self = Self::default();
        Ok(())
    }

    /// Returns the offset from which `file` had only zeroes before the current change set, or `u64::MAX`.
    pub(in crate::folder) fn tail_start(&self, file: &str) -> u64 {
        self.tails.iter().find(|tail| tail.file == file).map_or(u64::MAX, |tail| tail.start)
    }
}

fn save(layout: &Layout, tails: &[Tail]) -> Result<(), Refusal> {
    if tails.is_empty() || planted::is(Bug::TailsNotRecorded) {
        return Ok(());
    }
    let path = layout.path(TAILS);
    durable::replace(&path, &serde_json::to_vec(tails).map_err(|error| fault("write", &path, &error.into()))?)
}

fn is_gone(layout: &Layout, tail: &Tail) -> bool {
    matches!(layout.path(&tail.file).try_exists(), Ok(false))
}

fn open<'a>(bases: &'a mut BTreeMap<u16, Base>, layout: &Layout, tail: &Tail) -> Result<&'a Base, Refusal> {
    match bases.entry(tail.disk) {
        Entry::Occupied(entry) => Ok(entry.into_mut()),
        Entry::Vacant(entry) => {
            let path = layout.path(&tail.file);
            durable::set_read_only(&path, false)?;
            let base = Base::open(&path, tail.disk_bytes);
            durable::set_read_only(&path, is_point_name(&tail.file))?;
            Ok(entry.insert(base?))
        }
    }
}

/// Opens the bases that may have data of `set`, for reading its log. A commit may have renamed them already.
pub(in crate::folder) fn images_of(core: &Core, set: &ChangeSet) -> Images {
    let open = |spec: &DiskSpec| -> Option<Box<dyn Readable>> {
        let earlier = core.top_entry().and_then(|entry| entry.disk(&spec.target));
        let earlier = earlier.map_or_else(|| filling_name(&spec.target), |disk| disk.file.clone());
        let paths = [point_name(&spec.target, set.tip.sequence), earlier].map(|name| core.layout().path(&name));
        Some(Box::new(Base::open_read_only(paths.iter().find(|path| path.exists())?, spec.bytes).ok()?))
    };
    (0..).zip(&set.disks).filter_map(|(disk, (spec, _))| Some((disk, open(spec)?))).collect()
}

/// A disk that reads as zeroes from `start` on.
pub(in crate::folder) struct ZeroedFrom<'a> {
    pub(in crate::folder) content: &'a dyn Readable,
    pub(in crate::folder) start: u64,
}

impl Readable for ZeroedFrom<'_> {
    fn bytes(&self) -> u64 {
        self.content.bytes()
    }

    fn span_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        match self.start.saturating_sub(offset) {
            0 => Ok(Stretch { hole: true, length: max }),
            left => self.content.span_at(offset, max.min(left)),
        }
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        self.content.read_at(offset, buffer)?;
        let kept = self.start.saturating_sub(offset).min(buffer.len() as u64);
        buffer[kept as usize..].fill(0);
        Ok(())
    }
}
