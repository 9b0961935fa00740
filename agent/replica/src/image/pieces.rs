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

use super::block_hashes;
use super::direct::Aligned;
use super::regions::REGION_BYTES;
use super::source::Readable;
use super::tree::{self, BLOCK_BYTES, Hash, LEAF_BYTES};

/// Size of one read: large enough for the disk's read-ahead, and small enough to fit in the CPU cache.
const READ_BYTES: usize = 512 << 10;

/// Maximum length of a hole piece that spans whole regions. This limits its result to a few kilobytes.
const HOLE_BYTES: u64 = 128 << 20;

/// Number of worker threads for a background scan, which leaves the other CPUs to guests.
const WORKERS: usize = 2;

/// Maximum number of workers for direct reads. Each CPU gets two, so that one hashes while the other waits.
const DIRECT_WORKERS: usize = 8;

/// Nice value of the direct read workers, so that guests take priority.
const DIRECT_NICE: i32 = 10;

/// Extra buffers for pieces that finished out of order or are being consumed. In total, a scan holds 2 MiB, or up to 40
/// MiB with direct reads.
const SPARE: usize = 2;

/// Minimum total length for which worker threads are started.
const THREADS_FROM: u64 = 8 << 20;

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
            Some(data) => block_hashes::of_data(self.offset, data),
            None => block_hashes::of_zeroes(self.offset, self.length),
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
type Work<'a, T> = &'a (dyn Fn(&Piece<'_>) -> Result<T, Refusal> + Sync);

/// Receives each piece and its result in disk order. An error stops the scan.
type Each<'a, T> = &'a mut dyn FnMut(&Piece<'_>, T) -> Result<(), Refusal>;

/// Splits the sorted `ranges` into block-aligned pieces, runs `work` on each, and passes the results to `each`. If
/// `regions` is set, consecutive hole regions form a single piece.
pub(super) fn pieces<T: Send>(
    content: &dyn Readable,
    ranges: &[Range<u64>],
    regions: bool,
    work: Work<'_, T>,
    each: Each<'_, T>,
) -> Result<(), Refusal> {
    pieces_on(WORKERS, content, ranges, regions, work, each)
}

/// Like [`pieces`], but on up to `workers` threads. Direct reads use their own limit instead.
pub(crate) fn pieces_on<T: Send>(
    workers: usize,
    content: &dyn Readable,
    ranges: &[Range<u64>],
    regions: bool,
    work: Work<'_, T>,
    each: Each<'_, T>,
) -> Result<(), Refusal> {
    if ranges.iter().map(|range| range.end.saturating_sub(range.start)).sum::<u64>() < THREADS_FROM {
        return one_by_one(content, Runs::new(ranges, regions), work, each);
    }
    let processors = thread::available_parallelism().map_or(1, usize::from);
    let (filled, come) = channel();
    let (used, empty) = channel();
    let workers = if content.is_direct() { DIRECT_WORKERS.min(2 * processors) } else { processors.min(workers) };
    for _ in 0..workers + SPARE {
        _ = used.send(Aligned::default());
    }
    let course = Mutex::new(Course { runs: Runs::new(ranges, regions), next: 0, empty });
    thread::scope(|scope| {
        let course = &course;
        let begun = (0..workers).filter(|_| {
            let filled = filled.clone();
            let worker = move || take_pieces(content, course, work, &filled);
            thread::Builder::new().name("read-ahead".to_owned()).spawn_scoped(scope, worker).is_ok()
        });
        if begun.count() == 0 {
            return one_by_one(content, Runs::new(ranges, regions), work, each);
        }
        // Only the workers hold senders now, so the channel closes when they finish.
        drop(filled);
        in_order(&come, used, each)
    })
}

/// Passes the workers' results to `each` in disk order. On error, stops recycling buffers, which stops the workers.
fn in_order<T>(come: &Receiver<Done<T>>, used: Sender<Aligned>, each: Each<'_, T>) -> Result<(), Refusal> {
    let (mut early, mut next) = (BTreeMap::new(), 0);
    while let Ok((number, done)) = come.recv() {
        early.insert(number, done);
        while let Some(done) = early.remove(&next) {
            let (owned, found) = done?;
            each(&owned.piece(), found)?;
            next += 1;
            // The workers may already have exited.
            _ = used.send(owned.buffer);
        }
    }
    drop(used);
    Ok(())
}

/// A piece's sequence number and the result of processing it.
type Done<T> = (u64, Result<(Owned, T), Refusal>);

/// A piece that owns its buffer, to be sent between threads. Holes hold a buffer too, which bounds the queue length.
struct Owned {
    offset: u64,
    length: u64,
    hole: bool,
    buffer: Aligned,
}

impl Owned {
    /// Reads the data. Volumes do not report holes, so an all-zero direct read becomes a hole, which needs no hashing.
    fn read(&mut self, content: &dyn Readable) -> Result<(), Refusal> {
        if !self.hole {
            let data = self.buffer.room(self.length as usize);
            content.read_at(self.offset, data)?;
            self.hole = content.is_direct() && tree::is_zero(data);
        }
        Ok(())
    }

    fn piece(&self) -> Piece<'_> {
        let data = (!self.hole).then(|| self.buffer.filled(self.length as usize));
        Piece { offset: self.offset, length: self.length, data }
    }
}

/// The shared state from which workers claim pieces and buffers.
struct Course<'a> {
    runs: Runs<'a>,
    /// The number of the next piece.
    next: u64,
    empty: Receiver<Aligned>,
}

impl Course<'_> {
    /// Claims the next unread piece together with a buffer, so that the earliest piece never waits for one. Returns
    /// `None` at the end, or if the scan was aborted.
    fn next(&mut self, content: &dyn Readable) -> Option<(u64, Result<Owned, Refusal>)> {
        let buffer = self.empty.recv().ok()?;
        let number = self.next;
        self.next += 1;
        match self.runs.next(content) {
            Ok(Some((offset, length, hole))) => Some((number, Ok(Owned { offset, length, hole, buffer }))),
            Ok(None) => None,
            Err(refusal) => {
                self.runs.end();
                Some((number, Err(refusal)))
            }
        }
    }
}

/// Reads and processes pieces until none remain or an error occurs.
fn take_pieces<T>(content: &dyn Readable, course: &Mutex<Course<'_>>, work: Work<'_, T>, filled: &Sender<Done<T>>) {
    if content.is_direct() {
        // On Linux, `nice` affects only the calling thread.
        _ = rustix::process::nice(DIRECT_NICE);
    }
    loop {
        let taken = course.lock().next(content);
        let Some((number, piece)) = taken else { return };
        let done = piece.and_then(|mut piece| {
            piece.read(content)?;
            let found = work(&piece.piece())?;
            Ok((piece, found))
        });
        let failed = done.is_err();
        // Sending fails if the consumer has already stopped.
        if filled.send((number, done)).is_err() || failed {
            return;
        }
    }
}

fn one_by_one<T>(
    content: &dyn Readable,
    mut runs: Runs<'_>,
    work: Work<'_, T>,
    each: Each<'_, T>,
) -> Result<(), Refusal> {
    let mut owned = Owned { offset: 0, length: 0, hole: true, buffer: Aligned::default() };
    while let Some((offset, length, hole)) = runs.next(content)? {
        owned = Owned { offset, length, hole, ..owned };
        owned.read(content)?;
        let piece = owned.piece();
        let found = work(&piece)?;
        each(&piece, found)?;
    }
    Ok(())
}

/// Splits byte ranges into read-sized data pieces and holes, in order.
struct Runs<'a> {
    /// The ranges that have not been started yet.
    ranges: std::slice::Iter<'a, Range<u64>>,
    offset: u64,
    end: u64,
    /// The end of the current stretch of data or hole, cached so that one query serves many pieces.
    seen: u64,
    hole: bool,
    /// Whether consecutive hole regions form a single piece.
    regions: bool,
}

impl<'a> Runs<'a> {
    fn new(ranges: &'a [Range<u64>], regions: bool) -> Self {
        Self { ranges: ranges.iter(), offset: 0, end: 0, seen: 0, hole: false, regions }
    }

    /// Discards all remaining ranges.
    fn end(&mut self) {
        self.ranges = [].iter();
        self.offset = self.end;
    }

    /// Returns the next piece's offset and length, and whether it is a hole.
    fn next(&mut self, content: &dyn Readable) -> Result<Option<(u64, u64, bool)>, Refusal> {
        while self.offset >= self.end {
            let Some(range) = self.ranges.next() else { return Ok(None) };
            (self.offset, self.end) = (range.start, range.end.min(content.bytes()));
            self.seen = range.start;
        }
        let (offset, left) = (self.offset, self.end - self.offset);
        if offset >= self.seen {
            let run = content.run_at(offset, left)?;
            // Round holes down to whole blocks. A short block at the end of the disk counts as whole.
            let whole = if run.length == left { left } else { run.length - run.length % BLOCK_BYTES };
            self.hole = run.hole && whole > 0;
            self.seen = offset + if self.hole { whole } else { run.length.next_multiple_of(BLOCK_BYTES) };
        }
        let alike = left.min(self.seen - offset);
        let most = if self.regions && content.is_direct() { REGION_BYTES } else { READ_BYTES as u64 };
        let length = match self.regions && self.hole && offset.is_multiple_of(REGION_BYTES) && alike >= REGION_BYTES {
            true => (alike - alike % REGION_BYTES).min(HOLE_BYTES),
            // End pieces at leaf boundaries, so that leaves are not split.
            false => alike.min(most - offset % most),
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
            let mut bytes = random_bytes(THREADS_FROM as usize * 2 + 5000, 3);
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

        fn run_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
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
    fn what_is_read_ahead_is_the_same_in_order_as_what_is_read_piece_by_piece() {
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
                pieces(&disk, &range, false, &work, &mut take)
            } else {
                one_by_one(&disk, Runs::new(&range, false), &work, &mut take)
            }
            .unwrap();
        }
        assert_eq!(found[0], found[1]);
        assert!(found[0].iter().any(|(.., data)| data.is_none()) && found[0].iter().any(|(.., data)| data.is_some()));
    }

    #[test]
    fn a_read_that_fails_ahead_is_the_failure_of_the_pass_once_its_turn_has_come() {
        let disk = Striped::new(10 << 20);
        let mut until = 0;
        let failed = pieces(&disk, std::slice::from_ref(&(0..disk.bytes())), false, &|_| Ok(()), &mut |piece, ()| {
            until = piece.offset + piece.length;
            Ok(())
        });
        assert_eq!(failed.unwrap_err().code, "io_error");
        assert_eq!(until, 10 << 20);
    }

    #[test]
    fn a_pass_that_is_given_up_ends_its_reading_too() {
        let disk = Striped::new(u64::MAX);
        let mut taken = 0;
        let ended = pieces(&disk, std::slice::from_ref(&(0..disk.bytes())), false, &|_| Ok(()), &mut |_, ()| {
            taken += 1;
            if taken < 3 { Ok(()) } else { Err(Refusal::new(Class::Failed, "enough", "no more is wanted")) }
        });
        assert_eq!((ended.unwrap_err().code.as_str(), taken), ("enough", 3));
    }

    #[test]
    fn work_that_fails_is_the_failure_of_the_pass_and_nothing_behind_it_is_taken() {
        let disk = Striped::new(u64::MAX);
        let mut until = 0;
        let work = |piece: &Piece<'_>| match piece.offset {
            at if at >= 5 << 20 => Err(Refusal::new(Class::Failed, "no_hash", format!("{at}"))),
            _ => Ok(()),
        };
        let failed = pieces(&disk, std::slice::from_ref(&(0..disk.bytes())), false, &work, &mut |piece, ()| {
            until = piece.offset + piece.length;
            Ok(())
        });
        assert_eq!(failed.unwrap_err().message, (5 << 20).to_string());
        assert_eq!(until, 5 << 20);
    }
}
