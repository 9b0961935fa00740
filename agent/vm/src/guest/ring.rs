//! The ring of records across all disks, which [`Guest`] writes and [`check`] verifies.

use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::{Class, Refusal};

use super::record::{RECORD, RecordHeader, Slot, decode};
use crate::codes;

/// The maximum number of disks, which matches the limit of the `directory` service.
const DISKS_MAX: usize = 64;
/// The maximum number of slots per disk (4 GiB). Every start and every check reads all slots.
const SLOTS_MAX: u64 = 1 << 20;

/// The byte range that the guest uses on every disk. Both ends are rounded inwards to whole records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Region {
    /// The start offset in bytes.
    pub offset: u64,
    /// The length in bytes.
    pub length: u64,
}

impl Region {
    fn slot_range(&self) -> Result<(u64, u64), Refusal> {
        let record = RECORD as u64;
        let start = self.offset.next_multiple_of(record);
        let slots = (self.offset.saturating_add(self.length) / record).saturating_sub(start / record);
        if (1..=SLOTS_MAX).contains(&slots) {
            return Ok((start, slots));
        }
        let max_bytes = SLOTS_MAX * record;
        let remedy = format!("use at least one whole record of {RECORD} bytes and at most {max_bytes} bytes");
        Err(Refusal::invalid("length", &self.length.to_string(), &remedy))
    }
}

/// Random access to a disk's content as the guest sees it, for [`check`].
pub trait ReadAt {
    /// Fills `buffer` from byte `offset`.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

impl ReadAt for File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }
}

impl ReadAt for Vec<u8> {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let from = usize::try_from(offset).ok().and_then(|offset| self.get(offset..)).unwrap_or_default();
        let bytes = from.get(..buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(bytes);
        Ok(())
    }
}

/// The writer of the ring.
#[derive(Debug)]
pub struct Guest {
    disks: Vec<File>,
    start: u64,
    slots: u64,
    next: u64,
}

impl Guest {
    /// Opens raw disks and continues after the newest record. Fails if the regions are inconsistent. `format` zeroes
    /// the regions first.
    pub fn open(disks: &[PathBuf], region: Region, format: bool) -> Result<Self, Refusal> {
        let (start, slots) = region.slot_range()?;
        let open = |path: &PathBuf| {
            let file = File::options().read(true).write(true).open(path).map_err(|error| io_error(path, &error))?;
            let length = file.metadata().map_err(|error| io_error(path, &error))?.len();
            if length < start + slots * RECORD as u64 {
                let what = format!("{} has {length} bytes, too few for the region", path.display());
                return Err(Refusal::new(Class::Usage, codes::INVALID_VALUE, what)
                    .field("length")
                    .remedy("use a lower offset or length"));
            }
            Ok(file)
        };
        let files = disks.iter().map(open).collect::<Result<Vec<File>, Refusal>>()?;
        if format {
            for (file, path) in files.iter().zip(disks) {
                for slot in 0..slots {
                    file.write_all_at(&[0; RECORD], start + slot * RECORD as u64)
                        .map_err(|error| io_error(path, &error))?;
                }
                file.sync_data().map_err(|error| io_error(path, &error))?;
            }
        }
        let newest = check(&files, region)?;
        Ok(Self { disks: files, start, slots, next: newest + 1 })
    }

    /// Writes the next record and returns its number.
    pub fn step(&mut self) -> Result<u64, Refusal> {
        let header = record_header(self.next, self.disks.len(), self.slots);
        let slot = (self.next - 1) / u64::from(header.disks) % self.slots;
        let file = &self.disks[header.disk as usize];
        let write_result = file.write_all_at(&header.encode()[..], self.start + slot * RECORD as u64);
        write_result.map_err(|error| io_error(Path::new(&format!("disk {}", header.disk)), &error))?;
        self.next += 1;
        Ok(header.number)
    }

    /// Syncs the data of all disks.
    pub fn sync(&self) -> Result<(), Refusal> {
        for (index, file) in self.disks.iter().enumerate() {
            file.sync_data().map_err(|error| io_error(Path::new(&format!("disk {index}")), &error))?;
        }
        Ok(())
    }

    /// Writes a record every `pause` until an error occurs. Syncs every `sync_every` records, or never if that is 0.
    pub fn run(mut self, pause: Duration, sync_every: u64) -> Result<Infallible, Refusal> {
        loop {
            let number = self.step()?;
            if sync_every > 0 && number.is_multiple_of(sync_every) {
                self.sync()?;
            }
            if !pause.is_zero() {
                std::thread::sleep(pause);
            }
        }
    }
}

/// Verifies that the disks hold exactly the result of writing records 1 to `k`, and returns `k` (0 for blank disks).
///
/// `disks` must be in the guest's order. The error names the first slot with a damaged, misplaced or missing record.
pub fn check<D: ReadAt>(disks: &[D], region: Region) -> Result<u64, Refusal> {
    let (start, slots) = region.slot_range()?;
    if disks.is_empty() || disks.len() > DISKS_MAX {
        return Err(Refusal::invalid("disks", &disks.len().to_string(), &format!("give 1 to {DISKS_MAX} disks")));
    }
    let mut found = Vec::with_capacity(disks.len() * slots as usize);
    let mut bytes = Box::new([0; RECORD]);
    for slot in 0..slots {
        for (index, disk) in disks.iter().enumerate() {
            let offset = start + slot * RECORD as u64;
            disk.read_at(&mut bytes[..], offset)
                .map_err(|error| io_error(Path::new(&format!("disk {index} at byte {offset}")), &error))?;
            found.push(match decode(&bytes) {
                Slot::Blank => 0,
                Slot::Record(found) if found == record_header(found.number, disks.len(), slots) => found.number,
                Slot::Record(found) => {
                    return Err(inconsistent_error(
                        index,
                        slot,
                        &format!("it has a record of another ring: {found:?}"),
                    ));
                }
                Slot::Damaged => {
                    return Err(inconsistent_error(index, slot, "it has neither a complete record nor zeroes"));
                }
            });
        }
    }
    // Position p receives the records p + 1, p + 1 + total, and so on.
    let newest = found.iter().copied().max().unwrap_or(0);
    let total = found.len() as u64;
    for (position, number) in found.into_iter().enumerate() {
        let first = position as u64 + 1;
        let expected = if newest < first { 0 } else { newest - (newest - first) % total };
        if number != expected {
            let (disk, slot) = (position % disks.len(), position as u64 / disks.len() as u64);
            let why =
                format!("the newest record is {newest}, so record {expected} belongs here, but there is {number}");
            return Err(inconsistent_error(disk, slot, &why));
        }
    }
    Ok(newest)
}

/// Returns the header of record `number`.
fn record_header(number: u64, disks: usize, slots: u64) -> RecordHeader {
    let disks = disks as u32;
    let disk = (number.saturating_sub(1) % u64::from(disks)) as u32;
    RecordHeader { number, disk, disks, slots }
}

fn inconsistent_error(disk: usize, slot: u64, why: &str) -> Refusal {
    Refusal::new(Class::Failed, codes::NO_INSTANT, format!("disk {disk}, slot {slot}: {why}")).field("disks").remedy(
        "the disks are not from the same point in time, or belong to another guest; restore a listed \
             recovery point",
    )
}

fn io_error(path: &Path, error: &io::Error) -> Refusal {
    Refusal::new(Class::Failed, codes::IO, format!("{}: {error}", path.display()))
        .remedy("check the disk and its permissions")
}

#[cfg(test)]
mod tests {
    use super::*;

    const REGION: Region = Region { offset: 5000, length: 9 * RECORD as u64 };

    struct Fixture {
        _folder: tempfile::TempDir,
        disks: Vec<PathBuf>,
    }

    impl Fixture {
        fn new(count: usize) -> Self {
            let folder = tempfile::tempdir().unwrap();
            let disks: Vec<PathBuf> = (0..count).map(|index| folder.path().join(format!("{index}.raw"))).collect();
            for disk in &disks {
                File::create(disk).unwrap().set_len(64 << 10).unwrap();
            }
            Self { _folder: folder, disks }
        }

        fn copy(&self) -> Vec<Vec<u8>> {
            self.disks.iter().map(|disk| std::fs::read(disk).unwrap()).collect()
        }

        fn check(&self, copies: &[Vec<u8>]) -> Result<u64, Refusal> {
            check(copies, REGION)
        }
    }

    #[test]
    fn guest_workload_verifier_accepts_consistent_disks_across_ring_buffer_wraparounds() {
        for count in 1..=3 {
            let fixture = Fixture::new(count);
            let mut guest = Guest::open(&fixture.disks, REGION, true).unwrap();
            assert_eq!(fixture.check(&fixture.copy()).unwrap(), 0);
            for number in 1..=70 {
                assert_eq!(guest.step().unwrap(), number);
                assert_eq!(fixture.check(&fixture.copy()).unwrap(), number, "{count} disks");
            }
        }
    }

    #[test]
    fn guest_workload_verifier_rejects_disks_copied_at_different_times() {
        let fixture = Fixture::new(2);
        let mut guest = Guest::open(&fixture.disks, REGION, true).unwrap();
        for before in 1..=60 {
            guest.step().unwrap();
            let early = fixture.copy();
            // With a gap of up to two records, the mixture can be a valid intermediate state.
            for later in 3..=20 {
                let mut ahead = Guest::open(&fixture.disks, REGION, false).unwrap();
                for _ in 0..later {
                    ahead.step().unwrap();
                }
                let late = fixture.copy();
                let mixed = [early[0].clone(), late[1].clone()];
                assert_eq!(fixture.check(&mixed).unwrap_err().code, "no_instant", "{before} + {later}");
                let mixed = [late[0].clone(), early[1].clone()];
                assert_eq!(fixture.check(&mixed).unwrap_err().code, "no_instant", "{before} + {later}");
                for (disk, bytes) in fixture.disks.iter().zip(&early) {
                    std::fs::write(disk, bytes).unwrap();
                }
            }
        }
    }

    #[test]
    fn guest_workload_verifier_detects_a_stale_block_or_a_flipped_bit() {
        let fixture = Fixture::new(2);
        let mut guest = Guest::open(&fixture.disks, REGION, true).unwrap();
        for _ in 0..40 {
            guest.step().unwrap();
        }
        let old = fixture.copy();
        // Write one full ring and one more record, so that the newest is on the other disk. Otherwise the mixture could
        // be valid.
        for _ in 0..17 {
            guest.step().unwrap();
        }
        let new = fixture.copy();
        for slot in 0..8 {
            let range = 8192 + slot * RECORD..8192 + (slot + 1) * RECORD;
            let mut mixed = new.clone();
            mixed[1][range.clone()].copy_from_slice(&old[1][range.clone()]);
            assert!(fixture.check(&mixed).is_err(), "slot {slot}");
            let mut flipped = new.clone();
            flipped[0][range.start + 2000] ^= 1;
            assert!(fixture.check(&flipped).is_err(), "slot {slot}");
        }
        assert_eq!(fixture.check(&[new[1].clone(), new[0].clone()]).unwrap_err().code, "no_instant");
    }

    #[test]
    fn restarted_guest_workload_resumes_its_write_sequence_but_refuses_corrupt_disks() {
        let fixture = Fixture::new(2);
        let mut guest = Guest::open(&fixture.disks, REGION, true).unwrap();
        for _ in 0..21 {
            guest.step().unwrap();
        }
        drop(guest);
        assert_eq!(Guest::open(&fixture.disks, REGION, false).unwrap().step().unwrap(), 22);
        let file = File::options().write(true).open(&fixture.disks[0]).unwrap();
        file.write_all_at(b"not a record", 8192).unwrap();
        assert_eq!(Guest::open(&fixture.disks, REGION, false).unwrap_err().code, "no_instant");
        let mut fresh = Guest::open(&fixture.disks, REGION, true).unwrap();
        assert_eq!(fresh.step().unwrap(), 1);
    }

    #[test]
    fn guest_workload_writes_nothing_outside_its_configured_disk_region() {
        let fixture = Fixture::new(1);
        std::fs::write(&fixture.disks[0], vec![0xAB; 64 << 10]).unwrap();
        let mut guest = Guest::open(&fixture.disks, REGION, true).unwrap();
        for _ in 0..50 {
            guest.step().unwrap();
        }
        let bytes = fixture.copy().remove(0);
        assert!(bytes[..8192].iter().all(|byte| *byte == 0xAB));
        assert!(bytes[8192 + 8 * RECORD..].iter().all(|byte| *byte == 0xAB));
        assert!(Guest::open(&fixture.disks, Region { offset: 0, length: 1 << 20 }, false).is_err());
        assert!(Guest::open(&fixture.disks, Region { offset: 0, length: 100 }, false).is_err());
    }
}
