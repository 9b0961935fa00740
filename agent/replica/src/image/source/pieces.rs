//! Reads a disk as an ordered sequence of *pieces*: chunks of data, and holes, which need no reading.
//!
//! For long ranges, a few worker threads each read a piece and process it while it is still in the CPU cache. The
//! results are consumed in disk order. I/O thus overlaps with hashing, which shortens the pause of a VM that must wait
//! for the scan. All functions perform blocking I/O.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use landfall_proto::Refusal;
use parking_lot::Mutex;

use super::Readable;
use super::direct::AlignedBuffer;
use crate::image::block_hashes;
use crate::image::index::regions::REGION_BYTES;
use crate::image::tree::{self, BLOCK_BYTES, Hash, LEAF_BYTES};

/// Size of one read: large enough for the disk's read-ahead, and small enough to fit in the CPU cache.
const READ_BYTES: usize = 512 << 10;

/// Maximum length of a hole piece that spans whole regions. This limits its result to a few kilobytes.
const MAX_HOLE_BYTES: u64 = 128 << 20;

/// Number of worker threads for a background scan, which leaves the other CPUs to guests.
const DEFAULT_WORKERS: usize = 2;

/// Maximum number of workers for direct reads. Each CPU gets two, so that one hashes while the other waits.
const MAX_DIRECT_WORKERS: usize = 8;

/// Nice value of the direct read workers, so that guests take priority.
const DIRECT_NICE: i32 = 10;

/// Extra buffers for pieces that finished out of order or are being consumed. In total, a scan holds 2 MiB, or up to 40
/// MiB with direct reads.
const SPARE_BUFFERS: usize = 2;

/// Minimum total length for which worker threads are started.
const MIN_PARALLEL_BYTES: u64 = 8 << 20;

/// A contiguous range of a disk. `data` is `None` for a hole.
pub(crate) struct Piece<'a> {
    pub offset: u64,
    pub length: u64,
    pub data: Option<&'a [u8]>,
}

impl<'a> Piece<'a> {
    /// Splits the piece at leaf boundaries.
    pub fn leaves(&self) -> impl Iterator<Item = Piece<'a>> + use<'a> {
        let (offset, end, data) = (self.offset, self.offset + self.length, self.data);
        (offset / LEAF_BYTES..end.div_ceil(LEAF_BYTES)).map(move |leaf| {
            let (start, stop) = (offset.max(leaf * LEAF_BYTES), end.min((leaf + 1) * LEAF_BYTES));
            let data = data.map(|data| &data[(start - offset) as usize..(stop - offset) as usize]);
            Piece { offset: start, length: stop - start, data }
        })
    }

    /// Splits a hole that spans several regions into one piece per region. Any other piece is yielded unchanged.
    pub fn regions(&self) -> impl Iterator<Item = Piece<'a>> + use<'a> {
        let (offset, end, data) = (self.offset, self.offset + self.length, self.data);
        let length = if self.length > REGION_BYTES { REGION_BYTES } else { self.length };
        (offset..end).step_by(length as usize).map(move |offset| Piece { offset, length, data })
    }

    /// Returns the hash of each block in the piece.
    pub fn block_hashes(&self) -> Vec<Hash> {
        match self.data {
            Some(data) => block_hashes::hash_data(self.offset, data),
            None => block_hashes::hash_zeroes(self.offset, self.length),
        }
    }

    /// Iterates over the piece's blocks as (number, data, length). The data is `None` in a hole.
    pub fn blocks(&self) -> impl Iterator<Item = (u64, Option<&'a [u8]>, u64)> + use<'a> {
        let (offset, end, data) = (self.offset, self.offset + self.length, self.data);
        (offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES)).map(move |block| {
            let start = block * BLOCK_BYTES;
            let length = BLOCK_BYTES.min(end - start);
            let from = (start - offset) as usize;
            (block, data.map(|data| &data[from..from + length as usize]), length)
        })
    }
}

/// Computes a result from a piece. Called on several threads concurrently.
type ProcessFn<'a, T> = &'a (dyn Fn(&Piece<'_>) -> Result<T, Refusal> + Sync);

/// Receives each piece and its result in disk order. An error stops the scan.
type ConsumeFn<'a, T> = &'a mut dyn FnMut(&Piece<'_>, T) -> Result<(), Refusal>;

/// Splits the sorted `ranges` into block-aligned pieces, runs `work` on each, and passes the results to `each`. If
/// `regions` is set, consecutive hole regions form a single piece.
pub(crate) fn process_pieces<T: Send>(
    content: &dyn Readable,
    ranges: &[Range<u64>],
    regions: bool,
    work: ProcessFn<'_, T>,
    each: ConsumeFn<'_, T>,
) -> Result<(), Refusal> {
    process_with_workers(DEFAULT_WORKERS, content, ranges, regions, work, each)
}

/// Like [`process_pieces`], but on up to `workers` threads. Direct reads use their own limit instead.
pub(crate) fn process_with_workers<T: Send>(
    workers: usize,
    content: &dyn Readable,
    ranges: &[Range<u64>],
    regions: bool,
    work: ProcessFn<'_, T>,
    each: ConsumeFn<'_, T>,
) -> Result<(), Refusal> {
    if ranges.iter().map(|range| range.end.saturating_sub(range.start)).sum::<u64>() < MIN_PARALLEL_BYTES {
        return process_sequentially(content, PieceSplitter::new(ranges, regions), work, each);
    }
    let processors = thread::available_parallelism().map_or(1, usize::from);
    let (result_tx, result_rx) = channel();
    let (buffer_tx, buffer_rx) = channel();
    let workers = if content.is_direct() { MAX_DIRECT_WORKERS.min(2 * processors) } else { processors.min(workers) };
    for _ in 0..workers + SPARE_BUFFERS {
        _ = buffer_tx.send(AlignedBuffer::default());
    }
    let queue = Mutex::new(WorkQueue {
        splitter: PieceSplitter::new(ranges, regions),
        next_number: 0,
        free_buffers: buffer_rx,
    });
    thread::scope(|scope| {
        let queue = &queue;
        let spawned = (0..workers).filter(|_| {
            let result_tx = result_tx.clone();
            let worker = move || run_worker(content, queue, work, &result_tx);
            thread::Builder::new().name("read-ahead".to_owned()).spawn_scoped(scope, worker).is_ok()
        });
        if spawned.count() == 0 {
            return process_sequentially(content, PieceSplitter::new(ranges, regions), work, each);
        }
        // Only the workers hold senders now, so the channel closes when they finish.
        drop(result_tx);
        consume_in_order(&result_rx, buffer_tx, each)
    })
}

/// Passes the workers' results to `each` in disk order. On error, stops recycling buffers, which stops the workers.
fn consume_in_order<T>(
    result_rx: &Receiver<PieceResult<T>>,
    buffer_tx: Sender<AlignedBuffer>,
    each: ConsumeFn<'_, T>,
) -> Result<(), Refusal> {
    let (mut out_of_order, mut next) = (BTreeMap::new(), 0);
    while let Ok((number, result)) = result_rx.recv() {
        out_of_order.insert(number, result);
        while let Some(result) = out_of_order.remove(&next) {
            let (owned, output) = result?;
            each(&owned.as_piece(), output)?;
            next += 1;
            // The workers may already have exited.
            _ = buffer_tx.send(owned.buffer);
        }
    }
    drop(buffer_tx);
    Ok(())
}

/// A piece's sequence number and the result of processing it.
type PieceResult<T> = (u64, Result<(OwnedPiece, T), Refusal>);

/// A piece that owns its buffer, to be sent between threads. Holes hold a buffer too, which bounds the queue length.
struct OwnedPiece {
    offset: u64,
    length: u64,
    hole: bool,
    buffer: AlignedBuffer,
}

impl OwnedPiece {
    /// Reads the data. Volumes do not report holes, so an all-zero direct read becomes a hole, which needs no hashing.
    fn read(&mut self, content: &dyn Readable) -> Result<(), Refusal> {
        if !self.hole {
            let data = self.buffer.slice_mut(self.length as usize);
            content.read_at(self.offset, data)?;
            self.hole = content.is_direct() && tree::is_zero(data);
        }
        Ok(())
    }

    fn as_piece(&self) -> Piece<'_> {
        let data = (!self.hole).then(|| self.buffer.filled(self.length as usize));
        Piece { offset: self.offset, length: self.length, data }
    }
}

/// The shared state from which workers claim pieces and buffers.
struct WorkQueue<'a> {
    splitter: PieceSplitter<'a>,
    /// The number of the next piece.
    next_number: u64,
    free_buffers: Receiver<AlignedBuffer>,
}

impl WorkQueue<'_> {
    /// Claims the next unread piece together with a buffer, so that the earliest piece never waits for one. Returns
    /// `None` at the end, or if the scan was aborted.
    fn next(&mut self, content: &dyn Readable) -> Option<(u64, Result<OwnedPiece, Refusal>)> {
        let buffer = self.free_buffers.recv().ok()?;
        let number = self.next_number;
        self.next_number += 1;
        match self.splitter.next(content) {
            Ok(Some((offset, length, hole))) => Some((number, Ok(OwnedPiece { offset, length, hole, buffer }))),
            Ok(None) => None,
            Err(refusal) => {
                self.splitter.stop();
                Some((number, Err(refusal)))
            }
        }
    }
}

/// Reads and processes pieces until none remain or an error occurs.
fn run_worker<T>(
    content: &dyn Readable,
    queue: &Mutex<WorkQueue<'_>>,
    work: ProcessFn<'_, T>,
    result_tx: &Sender<PieceResult<T>>,
) {
    if content.is_direct() {
        // On Linux, `nice` affects only the calling thread.
        _ = rustix::process::nice(DIRECT_NICE);
    }
    loop {
        let claimed = queue.lock().next(content);
        let Some((number, piece)) = claimed else { return };
        let result = piece.and_then(|mut piece| {
            piece.read(content)?;
            let output = work(&piece.as_piece())?;
            Ok((piece, output))
        });
        let failed = result.is_err();
        // Sending fails if the consumer has already stopped.
        if result_tx.send((number, result)).is_err() || failed {
            return;
        }
    }
}

fn process_sequentially<T>(
    content: &dyn Readable,
    mut splitter: PieceSplitter<'_>,
    work: ProcessFn<'_, T>,
    each: ConsumeFn<'_, T>,
) -> Result<(), Refusal> {
    let mut owned = OwnedPiece { offset: 0, length: 0, hole: true, buffer: AlignedBuffer::default() };
    while let Some((offset, length, hole)) = splitter.next(content)? {
        owned = OwnedPiece { offset, length, hole, ..owned };
        owned.read(content)?;
        let piece = owned.as_piece();
        let output = work(&piece)?;
        each(&piece, output)?;
    }
    Ok(())
}

/// Splits byte ranges into read-sized data pieces and holes, in order.
struct PieceSplitter<'a> {
    /// The ranges that have not been started yet.
    ranges: std::slice::Iter<'a, Range<u64>>,
    offset: u64,
    end: u64,
    /// The end of the current stretch of data or hole, cached so that one query serves many pieces.
    stretch_end: u64,
    hole: bool,
    /// Whether consecutive hole regions form a single piece.
    regions: bool,
}

impl<'a> PieceSplitter<'a> {
    fn new(ranges: &'a [Range<u64>], regions: bool) -> Self {
        Self { ranges: ranges.iter(), offset: 0, end: 0, stretch_end: 0, hole: false, regions }
    }

    /// Discards all remaining ranges.
    fn stop(&mut self) {
        self.ranges = [].iter();
        self.offset = self.end;
    }

    /// Returns the next piece's offset and length, and whether it is a hole.
    fn next(&mut self, content: &dyn Readable) -> Result<Option<(u64, u64, bool)>, Refusal> {
        while self.offset >= self.end {
            let Some(range) = self.ranges.next() else { return Ok(None) };
            (self.offset, self.end) = (range.start, range.end.min(content.bytes()));
            self.stretch_end = range.start;
        }
        let (offset, range_left) = (self.offset, self.end - self.offset);
        if offset >= self.stretch_end {
            let run = content.span_at(offset, range_left)?;
            // Round holes down to whole blocks. A short block at the end of the disk counts as whole.
            let aligned = if run.length == range_left { range_left } else { run.length - run.length % BLOCK_BYTES };
            self.hole = run.hole && aligned > 0;
            self.stretch_end = offset + if self.hole { aligned } else { run.length.next_multiple_of(BLOCK_BYTES) };
        }
        let stretch_left = range_left.min(self.stretch_end - offset);
        let max_bytes = if self.regions && content.is_direct() { REGION_BYTES } else { READ_BYTES as u64 };
        let length =
            match self.regions && self.hole && offset.is_multiple_of(REGION_BYTES) && stretch_left >= REGION_BYTES {
                true => (stretch_left - stretch_left % REGION_BYTES).min(MAX_HOLE_BYTES),
                // End the piece at a multiple of `max_bytes`, so that leaves are not split.
                false => stretch_left.min(max_bytes - offset % max_bytes),
            };
        self.offset += length;
        Ok(Some((offset, length, self.hole)))
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::refusal::Class;

    use super::*;
    use crate::image::source::Stretch;
    use landfall_kit::content::random_bytes;

    /// Every other MiB is a hole; reading fails from `fails_at` on.
    struct Striped {
        bytes: Vec<u8>,
        fails_at: u64,
    }

    impl Striped {
        fn new(fails_at: u64) -> Self {
            let mut bytes = random_bytes(MIN_PARALLEL_BYTES as usize * 2 + 5000, 3);
            for (number, stripe) in bytes.chunks_mut(1 << 20).enumerate() {
                if number % 2 == 1 {
                    stripe.fill(0);
                }
            }
            Self { bytes, fails_at }
        }
    }

    impl Readable for Striped {
        fn bytes(&self) -> u64 {
            self.bytes.len() as u64
        }

        fn span_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
            let (stripe, rest) = (offset >> 20, (1 << 20) - (offset & 0xf_ffff));
            Ok(Stretch { hole: stripe % 2 == 1, length: rest.min(max) })
        }

        fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
            if offset >= self.fails_at {
                return Err(Refusal::new(Class::Failed, "io_error", "this disk is worn"));
            }
            buffer.copy_from_slice(&self.bytes[offset as usize..offset as usize + buffer.len()]);
            Ok(())
        }
    }

    #[test]
    fn disk_read_ahead_yields_same_chunks_in_same_order_as_sequential_reading() {
        let disk = Striped::new(u64::MAX);
        let mut found = [Vec::new(), Vec::new()];
        for (found, ahead) in found.iter_mut().zip([true, false]) {
            let work = |piece: &Piece<'_>| Ok(piece.data.map(<[u8]>::to_vec));
            let mut take = |piece: &Piece<'_>, data: Option<Vec<u8>>| {
                assert_eq!(piece.data, data.as_deref());
                found.push((piece.offset, piece.length, data));
                Ok(())
            };
            let range = [BLOCK_BYTES..5 << 20, (5 << 20) + 8192..disk.bytes()];
            if ahead {
                process_pieces(&disk, &range, false, &work, &mut take)
            } else {
                process_sequentially(&disk, PieceSplitter::new(&range, false), &work, &mut take)
            }
            .unwrap();
        }
        assert_eq!(found[0], found[1]);
        assert!(found[0].iter().any(|(.., data)| data.is_none()) && found[0].iter().any(|(.., data)| data.is_some()));
    }

    #[test]
    fn disk_read_ahead_returns_io_error_only_after_delivering_all_earlier_data() {
        let disk = Striped::new(10 << 20);
        let mut until = 0;
        let failed =
            process_pieces(&disk, std::slice::from_ref(&(0..disk.bytes())), false, &|_| Ok(()), &mut |piece, ()| {
                until = piece.offset + piece.length;
                Ok(())
            });
        assert_eq!(failed.unwrap_err().code, "io_error");
        assert_eq!(until, 10 << 20);
    }

    #[test]
    fn error_in_data_consumer_stops_disk_read_ahead() {
        let disk = Striped::new(u64::MAX);
        let mut taken = 0;
        let ended =
            process_pieces(&disk, std::slice::from_ref(&(0..disk.bytes())), false, &|_| Ok(()), &mut |_, ()| {
                taken += 1;
                if taken < 3 { Ok(()) } else { Err(Refusal::new(Class::Failed, "enough", "no more is wanted")) }
            });
        assert_eq!((ended.unwrap_err().code.as_str(), taken), ("enough", 3));
    }

    #[test]
    fn worker_thread_error_aborts_disk_read_and_later_chunks_are_not_delivered() {
        let disk = Striped::new(u64::MAX);
        let mut until = 0;
        let work = |piece: &Piece<'_>| match piece.offset {
            at if at >= 5 << 20 => Err(Refusal::new(Class::Failed, "no_hash", format!("{at}"))),
            _ => Ok(()),
        };
        let failed = process_pieces(&disk, std::slice::from_ref(&(0..disk.bytes())), false, &work, &mut |piece, ()| {
            until = piece.offset + piece.length;
            Ok(())
        });
        assert_eq!(failed.unwrap_err().message, (5 << 20).to_string());
        assert_eq!(until, 5 << 20);
    }
}
