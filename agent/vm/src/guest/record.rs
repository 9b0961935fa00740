//! The test guest's record format: 4 KiB that include the record's position and a checksum.

/// The size of a record and of a slot. It is one page, so that pausing the process never leaves a partial write.
pub const RECORD: usize = 4096;

const MAGIC: [u8; 8] = *b"LFGUEST1";
const CHECKSUM_BYTES: usize = 32;

/// The header that identifies a record and its position in the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordHeader {
    /// The sequence number, counted from 1.
    pub number: u64,
    /// The disk index, counted from 0.
    pub disk: u32,
    /// The number of disks in the ring.
    pub disks: u32,
    /// The number of slots on each disk.
    pub slots: u64,
}

/// The content of a slot.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Slot {
    /// Zeroes: never written.
    Blank,
    /// A valid record.
    Record(RecordHeader),
    /// Neither zeroes nor a valid record.
    Damaged,
}

impl RecordHeader {
    /// Encodes the record. Every sector differs from the corresponding sector of any other record.
    pub(super) fn encode(&self) -> Box<[u8; RECORD]> {
        let mut bytes = Box::new([0; RECORD]);
        let mut filling = blake3::Hasher::new();
        filling.update(&self.number.to_le_bytes()).update(&self.disk.to_le_bytes());
        filling.finalize_xof().fill(&mut bytes[..]);
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..16].copy_from_slice(&self.number.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.disk.to_le_bytes());
        bytes[20..24].copy_from_slice(&self.disks.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.slots.to_le_bytes());
        let checksum = blake3::hash(&bytes[..RECORD - CHECKSUM_BYTES]);
        bytes[RECORD - CHECKSUM_BYTES..].copy_from_slice(checksum.as_bytes());
        bytes
    }
}

/// Decodes the content of a slot.
pub(super) fn decode(bytes: &[u8; RECORD]) -> Slot {
    if bytes.iter().all(|byte| *byte == 0) {
        return Slot::Blank;
    }
    let checksum = blake3::hash(&bytes[..RECORD - CHECKSUM_BYTES]);
    if bytes[..8] != MAGIC || bytes[RECORD - CHECKSUM_BYTES..] != *checksum.as_bytes() {
        return Slot::Damaged;
    }
    let number = |from: usize, length: usize| {
        bytes[from..from + length].iter().rev().fold(0_u64, |value, byte| (value << 8) | u64::from(*byte))
    };
    Slot::Record(RecordHeader {
        number: number(8, 8),
        disk: number(16, 4) as u32,
        disks: number(20, 4) as u32,
        slots: number(24, 8),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guest_workload_record_round_trips_and_torn_write_is_detected() {
        let label = RecordHeader { number: 77, disk: 1, disks: 2, slots: 64 };
        let bytes = label.encode();
        assert_eq!(decode(&bytes), Slot::Record(label));
        let other = RecordHeader { number: 205, ..label }.encode();
        for sector in 0..RECORD / 512 {
            let mut mixed = bytes.clone();
            let range = sector * 512..(sector + 1) * 512;
            mixed[range.clone()].copy_from_slice(&other[range]);
            assert_eq!(decode(&mixed), Slot::Damaged, "sector {sector}");
        }
        assert_eq!(decode(&[0; RECORD]), Slot::Blank);
    }
}
