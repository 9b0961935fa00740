//! The self-test's guest, and the log that it keeps on its disk.
//!
//! Twice a second, the guest writes a record to a new sector, and then copies it to the header. After the power button
//! it writes a last record, and switches the machine off. Each record has its own sector, so a lost block leaves a gap.

use landfall_proto::{Class, Refusal};

use crate::codes;

/// The size of the guest's disk.
pub(super) const DISK_BYTES: u64 = 64 << 20;

const SECTOR_BYTES: usize = 512;
/// The sector with a copy of the newest record.
const HEADER_SECTOR: usize = 1;
/// Record N is in sector `FIRST_SECTOR + N`. The first record is 1.
const FIRST_SECTOR: usize = 7;

/// The machine code of `guest.s`, which says how to assemble it.
#[rustfmt::skip]
const CODE: [u8; 216] = [
    0xfa, 0x31, 0xc0, 0x8e, 0xd8, 0x8e, 0xd0, 0xbc, 0x00, 0x7c, 0xfb, 0x88, 0x16, 0xd7, 0x7c, 0x66, 0xb8, 0x00,
    0xf8, 0x00, 0x80, 0xe8, 0xa3, 0x00, 0x66, 0x3d, 0x86, 0x80, 0x18, 0x29, 0x66, 0xb8, 0x40, 0xf8, 0x00, 0x80,
    0x74, 0x02, 0xb4, 0x0b, 0xe8, 0x90, 0x00, 0x24, 0xc0, 0xa3, 0xd5, 0x7c, 0x89, 0xc2, 0x83, 0xc2, 0x02, 0xb8,
    0x00, 0x01, 0xef, 0xb4, 0x42, 0x66, 0xbb, 0x01, 0x00, 0x00, 0x00, 0xe8, 0x64, 0x00, 0x66, 0xff, 0x06, 0x04,
    0x80, 0xc6, 0x06, 0x14, 0x80, 0x00, 0x66, 0xb8, 0x00, 0x00, 0x00, 0x40, 0x0f, 0xa2, 0x66, 0x89, 0x1e, 0x08,
    0x80, 0x66, 0x89, 0x0e, 0x0c, 0x80, 0x66, 0x89, 0x16, 0x10, 0x80, 0xe8, 0x25, 0x00, 0xb9, 0x09, 0x00, 0xf4,
    0xe2, 0xfd, 0x8b, 0x16, 0xd5, 0x7c, 0xed, 0xf6, 0xc4, 0x01, 0x74, 0xed, 0xfe, 0x06, 0x14, 0x80, 0xe8, 0x0e,
    0x00, 0x8b, 0x16, 0xd5, 0x7c, 0x83, 0xc2, 0x04, 0xb8, 0x00, 0x20, 0xef, 0xf4, 0xeb, 0xfd, 0x66, 0xff, 0x06,
    0x00, 0x80, 0x66, 0x8b, 0x1e, 0x00, 0x80, 0x66, 0x83, 0xc3, 0x07, 0xb4, 0x43, 0xe8, 0x08, 0x00, 0x66, 0xbb,
    0x01, 0x00, 0x00, 0x00, 0xb4, 0x43, 0x66, 0x89, 0x1e, 0xcd, 0x7c, 0xb0, 0x00, 0xbe, 0xc5, 0x7c, 0x8a, 0x16,
    0xd7, 0x7c, 0xcd, 0x13, 0x72, 0xd0, 0xc3, 0xba, 0xf8, 0x0c, 0x66, 0xef, 0xb2, 0xfc, 0x66, 0xed, 0xc3, 0x10,
    0x00, 0x01, 0x00, 0x00, 0x80, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00,
];

/// Returns the first sector of a new disk. The rest consists of zeroes.
pub(super) fn boot_sector() -> [u8; SECTOR_BYTES] {
    let mut sector = [0; SECTOR_BYTES];
    sector[..CODE.len()].copy_from_slice(&CODE);
    sector[SECTOR_BYTES - 2..].copy_from_slice(&[0x55, 0xaa]);
    sector
}

/// Returns the error for a disk whose content is not what the guest wrote.
pub(super) fn wrong_data_error(message: impl Into<String>) -> Refusal {
    Refusal::new(Class::Failed, codes::SELFTEST_CHECK_FAILED, message).remedy(
        "do not rely on this storage for disaster recovery until the cause is known. Check `dmesg` and `journalctl -u \
         landfall -u landfall-vms` at both sites, and try another pool with --pool",
    )
}

/// One record of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    /// The guest's counter.
    count: u32,
    /// How often the guest had started, including this run.
    start: u32,
    /// The signature in CPUID leaf 0x40000000.
    hypervisor: [u8; 12],
    /// Whether the guest wrote this record after the power button.
    is_last: bool,
}

impl Entry {
    fn at(disk: &[u8], sector: usize) -> Option<Self> {
        let bytes = disk.get(sector * SECTOR_BYTES..)?.first_chunk::<SECTOR_BYTES>()?;
        Some(Self {
            count: u32::from_le_bytes(*bytes.first_chunk()?),
            start: u32::from_le_bytes(*bytes[4..].first_chunk()?),
            hypervisor: *bytes[8..].first_chunk()?,
            is_last: bytes[20] != 0,
        })
    }
}

/// The guest's log. It has no gaps.
#[derive(Clone, Debug, Default)]
pub(super) struct Log(Vec<Entry>);

impl Log {
    /// Returns how many bytes of the disk the log occupies, given at least the first two sectors.
    pub(super) fn disk_bytes(disk: &[u8]) -> u64 {
        let count = Entry::at(disk, HEADER_SECTOR).map_or(0, |header| header.count);
        ((u64::from(count) + FIRST_SECTOR as u64 + 1) * SECTOR_BYTES as u64).min(DISK_BYTES)
    }

    /// Parses the start of a disk. Fails unless it has every record that the header counts.
    pub(super) fn parse(disk: &[u8]) -> Result<Self, Refusal> {
        let header = Entry::at(disk, HEADER_SECTOR).filter(|_| disk.starts_with(&boot_sector()));
        let header = header.ok_or_else(|| wrong_data_error("the boot sector of the disk is damaged"))?;
        let entries = (1..=header.count).map(|count| {
            Entry::at(disk, FIRST_SECTOR + count as usize).filter(|entry| entry.count == count).ok_or_else(|| {
                wrong_data_error(format!("the disk lacks write {count} of the guest's {}", header.count))
            })
        });
        entries.collect::<Result<_, _>>().map(Self)
    }

    /// Returns the guest's counter.
    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns how often the guest has started.
    pub(super) fn starts(&self) -> u32 {
        self.0.last().map_or(0, |entry| entry.start)
    }

    /// Returns the log as it was before the guest's latest start.
    pub(super) fn before_last_start(&self) -> Self {
        Self(self.0.iter().copied().take_while(|entry| entry.start < self.starts()).collect())
    }

    /// Returns true if the log has all records of `earlier`, unchanged.
    pub(super) fn continues(&self, earlier: &Self) -> bool {
        self.0.starts_with(&earlier.0)
    }

    /// Returns true if the log ends with a shutdown. No write of that run is missing then.
    pub(super) fn ends_with_shutdown(&self) -> bool {
        self.0.last().is_some_and(|entry| entry.is_last)
    }

    /// Returns the hypervisor that the guest saw at its latest start.
    pub(super) fn hypervisor(&self) -> Option<&'static str> {
        Some(match &self.0.last()?.hypervisor {
            b"KVMKVMKVM\0\0\0" => "kvm",
            b"TCGTCGTCGTCG" => "emulation",
            _ => "unknown",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a disk with one record for each start number and shutdown flag.
    fn disk(records: &[(u32, bool)]) -> Vec<u8> {
        let mut disk = boot_sector().to_vec();
        disk.resize((FIRST_SECTOR + 1 + records.len()) * SECTOR_BYTES, 0);
        for (count, (start, is_last)) in (1_u32..).zip(records) {
            let record =
                [&count.to_le_bytes()[..], &start.to_le_bytes(), b"TCGTCGTCGTCG", &[u8::from(*is_last)]].concat();
            for sector in [HEADER_SECTOR, FIRST_SECTOR + count as usize] {
                disk[sector * SECTOR_BYTES..][..record.len()].copy_from_slice(&record);
            }
        }
        disk
    }

    #[test]
    fn guest_log_reports_boot_count_and_clean_shutdown() {
        let bytes = disk(&[(1, false), (1, true), (2, false)]);
        let log = Log::parse(&bytes).unwrap();
        assert_eq!(Log::disk_bytes(&bytes), bytes.len() as u64);
        assert_eq!((log.count(), log.starts(), log.hypervisor()), (3, 2, Some("emulation")));
        assert!(!log.ends_with_shutdown() && log.before_last_start().ends_with_shutdown());
        assert!(log.continues(&log.before_last_start()));
        assert!(!log.continues(&Log::parse(&disk(&[(1, false), (1, false)])).unwrap()));
    }

    #[test]
    fn selftest_disk_check_fails_on_a_lost_guest_write_or_damaged_boot_sector() {
        let mut bytes = disk(&[(1, false); 3]);
        bytes[(FIRST_SECTOR + 2) * SECTOR_BYTES..][..SECTOR_BYTES].fill(0);
        assert_eq!(Log::parse(&bytes).unwrap_err().message, "the disk lacks write 2 of the guest's 3");
        let mut bytes = disk(&[]);
        bytes[0] ^= 1;
        assert!(Log::parse(&bytes).unwrap_err().message.contains("boot sector"));
    }
}
