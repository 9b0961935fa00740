//! Grows a base image by adding cluster tables, without moving its data. All functions perform blocking I/O.
//!
//! The new tables and sparse clusters are appended after the used part of the file. Once they are synced, a single
//! write to the header's first sector activates them. A crash therefore leaves either the old base or the new one, and
//! readers of the old tables are unaffected. The format is specified in QEMU's docs/interop/qcow2.txt.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use landfall_proto::Refusal;

use super::chain::damaged_error;
use crate::image::durable::{self, fault};
use crate::image::qcow2::{self, OFFSET_MASK, be32, be64};

/// Offsets of the header fields that change.
const SIZE_FIELD: usize = 24;
const L1_SIZE_FIELD: usize = 36;
const L1_OFFSET_FIELD: usize = 40;
const REFCOUNT_OFFSET_FIELD: usize = 48;
const REFCOUNT_CLUSTERS_FIELD: usize = 56;
const REFCOUNT_ORDER_FIELD: usize = 96;
const HEADER_BYTES: usize = 104;

/// Flags a table entry whose cluster has a reference count of one.
const COPIED_FLAG: u64 = 1 << 63;

/// Returns the maximum bytes written when a base with cluster size `cluster` grows to size `bytes`.
pub(super) fn table_bytes(cluster: u64, bytes: u64) -> u64 {
    // A table entry and a reference count per cluster, plus a partial cluster for each of five kinds of table.
    bytes / cluster * 11 + 5 * cluster
}

/// Grows the writable base image at `path` to size `bytes` and syncs it. The added range reads as zeroes.
pub(super) fn grow(path: &Path, bytes: u64) -> Result<(), Refusal> {
    let layer = qcow2::inspect(path)?;
    let file = File::options().read(true).write(true).open(path).map_err(|error| fault("open", path, &error))?;
    let mut header = [0; HEADER_BYTES];
    file.read_exact_at(&mut header, 0).map_err(|error| fault("read", path, &error))?;
    let mut l1_table = qcow2::read_l1_table(&file, &layer)?;
    let mut resizer = BaseResizer { file, path, header, cluster: layer.cluster_bytes, used: Vec::new(), end: 0 };
    let partial_table = resizer.read_tables(&mut l1_table, layer.bytes.div_ceil(layer.cluster_bytes))?;
    // Truncate first: an interrupted attempt may have left tables where zeroes belong.
    resizer.set_length()?;
    resizer.write_tables(l1_table, partial_table, bytes.div_ceil(layer.cluster_bytes))?;
    resizer.write_refcounts()?;
    resizer.set_length()?;
    durable::sync(&resizer.file, path)?;
    resizer.set_field(SIZE_FIELD, &bytes.to_be_bytes());
    resizer.write(0, &resizer.header)?;
    durable::sync(&resizer.file, path)
}

struct BaseResizer<'a> {
    file: File,
    path: &'a Path,
    header: [u8; HEADER_BYTES],
    cluster: u64,
    /// The file ranges that the grown base refers to.
    used: Vec<Range<u64>>,
    /// The file offset past everything that the old or the grown base refers to.
    end: u64,
}

impl BaseResizer<'_> {
    fn entries_per_table(&self) -> u64 {
        self.cluster / 8
    }

    /// Records which file ranges remain in use. The old disk has `clusters` clusters. If the last L2 table is not
    /// full, removes it from `l1_table` and returns its entries.
    fn read_tables(&mut self, l1_table: &mut Vec<u64>, clusters: u64) -> Result<Vec<u64>, Refusal> {
        let length = self.file.metadata().map_err(|error| fault("inspect", self.path, &error))?.len();
        let counts_at = be64(&self.header, REFCOUNT_OFFSET_FIELD);
        let counts_bytes = be32(&self.header, REFCOUNT_CLUSTERS_FIELD) * self.cluster;
        let readable_bytes = counts_bytes.min(length.saturating_sub(counts_at)).min(qcow2::L1_BYTES_MAX);
        let blocks = qcow2::read_u64_table(&self.file, self.path, counts_at, readable_bytes)?;
        let last_table = l1_table.iter().chain(&blocks).map(|at| at & OFFSET_MASK).max().unwrap_or(0);
        let l1_end = be64(&self.header, L1_OFFSET_FIELD) + 8 * l1_table.len() as u64;
        self.end = l1_end.max(counts_at + counts_bytes).max(last_table + 1).next_multiple_of(self.cluster);
        self.mark_used(0..self.cluster);
        let mut partial_table = Vec::new();
        for (start, table) in (0..clusters).step_by(self.entries_per_table() as usize).zip(l1_table.iter()) {
            let entries = qcow2::read_u64_table(
                &self.file,
                self.path,
                *table,
                8 * self.entries_per_table().min(clusters - start),
            )?;
            for at in entries.iter().map(|entry| entry & OFFSET_MASK) {
                // Extending a truncated file would turn lost data into zeroes.
                if *table == 0 || at == 0 || at >= length {
                    return Err(damaged_error(self.path, "is missing a data cluster"));
                }
                self.mark_used(at..at + self.cluster);
            }
            match entries.len() as u64 == self.entries_per_table() {
                true => self.mark_used(*table..table + self.cluster),
                false => partial_table = entries,
            }
        }
        l1_table.truncate((clusters / self.entries_per_table()) as usize);
        Ok(partial_table)
    }

    /// Adds L2 tables to `l1_table` until `clusters` clusters are mapped. The first new table starts with `entries`.
    fn write_tables(&mut self, mut l1_table: Vec<u64>, mut entries: Vec<u64>, clusters: u64) -> Result<(), Refusal> {
        for start in
            (l1_table.len() as u64 * self.entries_per_table()..clusters).step_by(self.entries_per_table() as usize)
        {
            while (entries.len() as u64) < self.entries_per_table().min(clusters - start) {
                entries.push(self.allocate(self.cluster));
            }
            l1_table.push(self.append_table(&std::mem::take(&mut entries))?);
        }
        let at = self.append_table(&l1_table)?;
        self.set_field(L1_SIZE_FIELD, &(l1_table.len() as u32).to_be_bytes());
        self.set_field(L1_OFFSET_FIELD, &at.to_be_bytes());
        Ok(())
    }

    fn append_table(&mut self, entries: &[u64]) -> Result<u64, Refusal> {
        let table: Vec<u8> = entries.iter().flat_map(|entry| (entry | COPIED_FLAG).to_be_bytes()).collect();
        let at = self.allocate(table.len() as u64);
        self.write(at, &table).map(|()| at)
    }

    /// Rebuilds all reference counts, 16 bits each.
    fn write_refcounts(&mut self) -> Result<(), Refusal> {
        let cluster = self.cluster;
        let block_span = cluster / 2 * cluster;
        // The refcount blocks and the refcount table need reference counts too.
        let mut blocks = 1_u64;
        while self.end + blocks * cluster + (8 * blocks).next_multiple_of(cluster) > blocks * block_span {
            blocks += 1;
        }
        let blocks_at = self.allocate(blocks * cluster);
        let table_at = self.allocate(8 * blocks);
        let mut table = Vec::new();
        for block in 0..blocks {
            let start = block * block_span;
            let mut counts = vec![0; cluster as usize];
            let within = self.used.iter().map(|used| used.start.max(start)..used.end.min(start + block_span));
            for at in within.flat_map(|used| used.step_by(cluster as usize)) {
                counts[((at - start) / cluster * 2 + 1) as usize] = 1;
            }
            self.write(blocks_at + block * cluster, &counts)?;
            table.extend((blocks_at + block * cluster).to_be_bytes());
        }
        self.set_field(REFCOUNT_OFFSET_FIELD, &table_at.to_be_bytes());
        self.set_field(REFCOUNT_CLUSTERS_FIELD, &((8 * blocks).div_ceil(cluster) as u32).to_be_bytes());
        self.set_field(REFCOUNT_ORDER_FIELD, &4_u32.to_be_bytes());
        self.write(table_at, &table)
    }

    fn allocate(&mut self, bytes: u64) -> u64 {
        let at = self.end;
        self.mark_used(at..at + bytes.next_multiple_of(self.cluster));
        at
    }

    fn mark_used(&mut self, range: Range<u64>) {
        self.end = self.end.max(range.end);
        match self.used.last_mut().filter(|last| last.end == range.start) {
            Some(last) => last.end = range.end,
            None => self.used.push(range),
        }
    }

    fn set_field(&mut self, at: usize, value: &[u8]) {
        self.header[at..at + value.len()].copy_from_slice(value);
    }

    fn set_length(&self) -> Result<(), Refusal> {
        let result = durable::step("resize base").and_then(|()| self.file.set_len(self.end));
        result.map_err(|error| fault("resize", self.path, &error))
    }

    fn write(&self, at: u64, bytes: &[u8]) -> Result<(), Refusal> {
        let written = durable::step("write tables").and_then(|()| self.file.write_all_at(bytes, at));
        written.map_err(|error| fault("write", self.path, &error))
    }
}
