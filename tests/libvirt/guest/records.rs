//! Numbered records on a guest's disks. They are written to each disk in turn, so a copy of all disks shows whether it
//! is crash-consistent, and whether it lacks a write.
//!
//! Record N is a block that contains only N, stored in slot N modulo [`SLOTS`]. The guest's program and the tests share
//! this module.

use std::io;

/// How many records a disk keeps: the newest ones. A guest without KVM overwrites all of them within seconds.
pub const SLOTS: u64 = 256;
/// The size of a record.
pub const BLOCK: usize = 4096;
/// The offset of the first slot.
const START: u64 = 1 << 20;

/// The offset of record `number`.
pub fn place(number: u64) -> u64 {
    START + number % SLOTS * BLOCK as u64
}

/// Fills a block with record `number`.
pub fn fill(block: &mut [u8; BLOCK], number: u64) {
    block.as_chunks_mut().0.fill(number.to_le_bytes());
}

/// Returns the newest record of a disk, or 0 if it has none. Fails if an older record is missing or torn.
pub fn newest(mut read: impl FnMut(&mut [u8; BLOCK], u64) -> io::Result<()>) -> Result<u64, String> {
    let mut block = Box::new([0; BLOCK]);
    let mut found = Vec::new();
    for slot in 0..SLOTS {
        read(&mut block, place(slot)).map_err(|fault| format!("slot {slot}: {fault}"))?;
        let mut words = block.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word));
        let number = words.next().unwrap_or_default();
        if words.any(|word| word != number) {
            return Err(format!("slot {slot} has parts of several records"));
        }
        found.push(number);
    }
    let newest = found.iter().copied().max().unwrap_or_default();
    for (slot, number) in (0..).zip(found) {
        // The newest record that maps to this slot, or 0 if the slot is still unused. Record numbers start at 1.
        let last = (newest + SLOTS - slot) / SLOTS * SLOTS + slot;
        let wanted = last.saturating_sub(SLOTS);
        if number != wanted {
            return Err(format!("slot {slot} has record {number} and not {wanted}, while {newest} is there"));
        }
    }
    Ok(newest)
}

/// Returns the record that was being written when the disks had these newest records, or an error if they are
/// inconsistent.
pub fn instant(newest: &[u64]) -> Result<u64, String> {
    let first = newest.first().copied().unwrap_or_default();
    let in_turn = newest.windows(2).all(|pair| pair[0] >= pair[1]);
    let last = newest.last().copied().unwrap_or_default();
    if in_turn && first - last <= 1 { Ok(first) } else { Err(format!("records {newest:?} are of different instants")) }
}
