//! The units in which an image file takes up disk space. A write into a hole allocates a whole unit, however small the
//! write is. Performs blocking I/O.

use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde_json::{Value, json};

use super::{is_on_xfs, is_on_zfs};
use crate::image::indirect::stored_in;
use crate::image::{Image, ImageFormat, links, qemu};

/// QEMU's default cluster size. Smaller units count as this much, which also covers their metadata.
pub(crate) const MIN_UNIT_BYTES: u64 = 64 << 10;
/// The extent size hint that `qemu-img create` gives a file on XFS.
const QEMU_EXTENT_HINT_BYTES: u64 = 1 << 20;

/// Returns the disk space that a write into a hole of `image` allocates.
pub fn allocation_unit(image: &Image) -> u64 {
    let file = stored_in(&image.path);
    // Clusters are packed into the image's own file, so only an external data file adds its file system's unit.
    let unit = match image.format {
        ImageFormat::Raw => file_system_unit(file),
        ImageFormat::Qcow2 => {
            let data_file = links::written(file).ok().and_then(|files| files.into_iter().nth(1));
            links::cluster_bytes(file).max(data_file.and_then(|data_file| file_system_unit(&data_file)))
        }
        format => qemu::info(&qemu::options(file, format))["cluster-size"].as_u64(),
    };
    unit.unwrap_or_default().max(MIN_UNIT_BYTES)
}

/// Returns the record size of a file on ZFS, which writes a whole new record for any change.
pub(crate) fn record_bytes(file: &Path) -> Option<u64> {
    file.metadata().ok().filter(|_| is_on_zfs(file)).map(|metadata| metadata.blksize())
}

fn file_system_unit(file: &Path) -> Option<u64> {
    if !is_on_xfs(file) {
        return record_bytes(file);
    }
    // Reading the hint takes an ioctl, for which there is no safe binding.
    extent_hint(&qemu::info(&json!({ "driver": "file", "locking": "off", "filename": file.to_string_lossy() })))
}

/// Returns the extent size hint in the output of `qemu-img info`. QEMU before 8.0 sets hints without reporting them, so
/// its default is assumed if the answer says nothing.
fn extent_hint(info: &Value) -> Option<u64> {
    let specific = &info["format-specific"];
    if specific["type"] == "file" {
        specific["data"]["extent-size-hint"].as_u64()
    } else {
        Some(QEMU_EXTENT_HINT_BYTES)
    }
}

/// Adds up the units that a sequence of ascending ranges touches, counting each unit once.
pub(crate) struct UnitCounter {
    unit_bytes: u64,
    /// The end of the last unit that was counted.
    end: u64,
    pub(crate) bytes: u64,
}

impl UnitCounter {
    pub(crate) fn new(unit_bytes: u64) -> Self {
        Self { unit_bytes, end: 0, bytes: 0 }
    }

    /// Returns the range of the units that `range` touches.
    pub(crate) fn units_of(&self, range: &Range<u64>) -> Range<u64> {
        range.start - range.start % self.unit_bytes..range.end.next_multiple_of(self.unit_bytes)
    }

    /// Returns true if all units of `range` are counted.
    pub(crate) fn has(&self, range: &Range<u64>) -> bool {
        range.end <= self.end
    }

    pub(crate) fn add(&mut self, range: &Range<u64>) {
        let units = self.units_of(range);
        self.bytes += units.end.saturating_sub(units.start.max(self.end));
        self.end = self.end.max(units.end);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocation_unit_touched_by_several_ranges_is_counted_once() {
        let mut counter = UnitCounter::new(100);
        [0..1, 50..60, 99..101, 450..460].iter().for_each(|range| counter.add(range));
        assert_eq!(counter.bytes, 300);
    }

    #[test]
    fn extent_size_hint_defaults_if_qemu_cannot_report_it() {
        let reported = |data: Value| extent_hint(&json!({ "format-specific": { "type": "file", "data": data } }));
        assert_eq!(reported(json!({ "extent-size-hint": 4 << 20 })), Some(4 << 20));
        assert_eq!(reported(json!({})), None);
        assert_eq!(extent_hint(&json!({ "format": "file" })), Some(QEMU_EXTENT_HINT_BYTES));
    }
}
