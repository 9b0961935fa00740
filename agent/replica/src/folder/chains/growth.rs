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

use super::chain::damaged;
use crate::image::durable::{self, fault};
use crate::image::qcow2::{self, OFFSET_BITS, be32, be64};

/// Offsets of the header fields that change.
const SIZE: usize = 24;
const FIRST_ENTRIES: usize = 36;
const FIRST_OFFSET: usize = 40;
const COUNTS_OFFSET: usize = 48;
const COUNTS_CLUSTERS: usize = 56;
const COUNTS_ORDER: usize = 96;
const HEADER_BYTES: usize = 104;

/// Flags a table entry whose cluster has a reference count of one.
const COPIED: u64 = 1 << 63;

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
    let mut first = qcow2::first_table(&file, &layer)?;
    let mut base = Growing { file, path, header, cluster: layer.cluster_bytes, used: Vec::new(), end: 0 };
    let unfinished = base.read_tables(&mut first, layer.bytes.div_ceil(layer.cluster_bytes))?;
    // Truncate first: an interrupted attempt may have left tables where zeroes belong.
    base.set_length()?;
    base.write_tables(first, unfinished, bytes.div_ceil(layer.cluster_bytes))?;
    base.write_counts()?;
    base.set_length()?;
    durable::sync(&base.file, path)?;
    base.set_field(SIZE, &bytes.to_be_bytes());
    base.write(0, &base.header)?;
    durable::sync(&base.file, path)
}

struct Growing<'a> {
    file: File,
    path: &'a Path,
    header: [u8; HEADER_BYTES],
    cluster: u64,
    /// The file ranges that the grown base refers to.
    used: Vec<Range<u64>>,
    /// The file offset past everything that the old or the grown base refers to.
    end: u64,
}

impl Growing<'_> {
    fn per_table(&self) -> u64 {
        self.cluster / 8
    }

    /// Records which file ranges of a base with `clusters` clusters remain in use. If the last L2 table is not full,
    /// removes it from `l1_table` and returns its entries.
    fn read_tables(&mut self, first: &mut Vec<u64>, clusters: u64) -> Result<Vec<u64>, Refusal> {
        let length = self.file.metadata().map_err(|error| fault("inspect", self.path, &error))?.len();
        let counts_at = be64(&self.header, COUNTS_OFFSET);
        let counts_bytes = be32(&self.header, COUNTS_CLUSTERS) * self.cluster;
        let stored = counts_bytes.min(length.saturating_sub(counts_at)).min(qcow2::L1_BYTES_MAX);
        let blocks = qcow2::words(&self.file, self.path, counts_at, stored)?;
        let last_table = first.iter().chain(&blocks).map(|at| at & OFFSET_BITS).max().unwrap_or(0);
        let first_end = be64(&self.header, FIRST_OFFSET) + 8 * first.len() as u64;
        self.end = first_end.max(counts_at + counts_bytes).max(last_table + 1).next_multiple_of(self.cluster);
        self.mark(0..self.cluster);
        let mut unfinished = Vec::new();
        for (start, table) in (0..clusters).step_by(self.per_table() as usize).zip(first.iter()) {
            let entries = qcow2::words(&self.file, self.path, *table, 8 * self.per_table().min(clusters - start))?;
            for at in entries.iter().map(|entry| entry & OFFSET_BITS) {
                // Extending a truncated file would turn lost data into zeroes.
                if *table == 0 || at == 0 || at >= length {
                    return Err(damaged(self.path, "is missing a data cluster"));
                }
                self.mark(at..at + self.cluster);
            }
            match entries.len() as u64 == self.per_table() {
                true => self.mark(*table..table + self.cluster),
                false => unfinished = entries,
            }
        }
        first.truncate((clusters / self.per_table()) as usize);
        Ok(unfinished)
    }

    /// Adds L2 tables to `l1_table` until `clusters` clusters are mapped. The first new table starts with `entries`.
    fn write_tables(&mut self, mut first: Vec<u64>, mut entries: Vec<u64>, clusters: u64) -> Result<(), Refusal> {
        for start in (first.len() as u64 * self.per_table()..clusters).step_by(self.per_table() as usize) {
            while (entries.len() as u64) < self.per_table().min(clusters - start) {
                entries.push(self.allocate(self.cluster));
            }
            first.push(self.append_table(&std::mem::take(&mut entries))?);
        }
        let at = self.append_table(&first)?;
        self.set_field(FIRST_ENTRIES, &(first.len() as u32).to_be_bytes());
        self.set_field(FIRST_OFFSET, &at.to_be_bytes());
        Ok(())
    }

    fn append_table(&mut self, entries: &[u64]) -> Result<u64, Refusal> {
        let table: Vec<u8> = entries.iter().flat_map(|entry| (entry | COPIED).to_be_bytes()).collect();
        let at = self.allocate(table.len() as u64);
        self.write(at, &table).map(|()| at)
    }

    /// Rebuilds all reference counts, 16 bits each.
    fn write_counts(&mut self) -> Result<(), Refusal> {
        let cluster = self.cluster;
        let reach = cluster / 2 * cluster;
        // The refcount blocks and the refcount table need reference counts too.
        let mut blocks = 1_u64;
        while self.end + blocks * cluster + (8 * blocks).next_multiple_of(cluster) > blocks * reach {
            blocks += 1;
        }
        let blocks_at = self.allocate(blocks * cluster);
        let table_at = self.allocate(8 * blocks);
        let mut table = Vec::new();
        for block in 0..blocks {
            let start = block * reach;
            let mut counts = vec![0; cluster as usize];
            let within = self.used.iter().map(|used| used.start.max(start)..used.end.min(start + reach));
            for at in within.flat_map(|used| used.step_by(cluster as usize)) {
                counts[((at - start) / cluster * 2 + 1) as usize] = 1;
            }
            self.write(blocks_at + block * cluster, &counts)?;
            table.extend((blocks_at + block * cluster).to_be_bytes());
        }
        self.set_field(COUNTS_OFFSET, &table_at.to_be_bytes());
        self.set_field(COUNTS_CLUSTERS, &((8 * blocks).div_ceil(cluster) as u32).to_be_bytes());
        self.set_field(COUNTS_ORDER, &4_u32.to_be_bytes());
        self.write(table_at, &table)
    }

    fn allocate(&mut self, bytes: u64) -> u64 {
        let at = self.end;
        self.mark(at..at + bytes.next_multiple_of(self.cluster));
        at
    }

    fn mark(&mut self, part: Range<u64>) {
        self.end = self.end.max(part.end);
        match self.used.last_mut().filter(|last| last.end == part.start) {
            Some(last) => last.end = part.end,
            None => self.used.push(part),
        }
    }

    fn set_field(&mut self, at: usize, value: &[u8]) {
        self.header[at..at + value.len()].copy_from_slice(value);
    }

    fn set_length(&self) -> Result<(), Refusal> {
        let set = durable::step("resize base").and_then(|()| self.file.set_len(self.end));
        set.map_err(|error| fault("resize", self.path, &error))
    }

    fn write(&self, at: u64, bytes: &[u8]) -> Result<(), Refusal> {
        let written = durable::step("write tables").and_then(|()| self.file.write_all_at(bytes, at));
        written.map_err(|error| fault("write", self.path, &error))
    }
}
