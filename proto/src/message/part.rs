//! Sequence numbers for *parts*: the batches of a transfer that is too large for the sender's spool.
//!
//! A part is sent, verified and copied like any change set, but it is not a consistent state and is never listed as a
//! recovery point. Parts are distinguished only by their reserved range of sequence numbers.

use crate::message::data::Tip;

/// The sequence numbers reserved for parts.
const PART_NUMBERS: std::ops::Range<u64> = 1 << 62..1 << 63;

/// The number of low bits that count the parts of one point. The higher bits hold the point's number, and last 2,700
/// years at the shortest interval.
const PART_COUNTER_BITS: u32 = 28;

/// Returns the sequence number of the next part of recovery point `point`, where `head` is the newest point or part
/// that the replica has.
pub fn next_number(point: u64, head: Option<Tip>) -> u64 {
    let first = PART_NUMBERS.start.saturating_add(point.saturating_mul(1 << PART_COUNTER_BITS));
    let after_head = head.filter(Tip::is_part).map_or(first, |part| part.sequence + 1);
    first.max(after_head).min(PART_NUMBERS.end - 1)
}

impl Tip {
    /// Returns true if this is a batch (part) rather than a recovery point.
    pub fn is_part(&self) -> bool {
        PART_NUMBERS.contains(&self.sequence)
    }

    /// Returns the number of this point, or of the point that this part leads to.
    pub fn point_number(&self) -> u64 {
        if self.is_part() { (self.sequence - PART_NUMBERS.start) >> PART_COUNTER_BITS } else { self.sequence }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::id::Root;

    fn tip(sequence: u64) -> Tip {
        Tip { sequence, root: Root([7; 32]) }
    }

    #[test]
    fn batch_numbers_of_split_transfer_increase_and_identify_their_recovery_point() {
        let first = tip(next_number(5, Some(tip(4))));
        let second = tip(next_number(5, Some(first)));
        let of_next_point = tip(next_number(6, Some(second)));
        assert!(first.sequence < second.sequence && second.sequence < of_next_point.sequence);
        assert_eq!([first, second, of_next_point].map(|part| part.point_number()), [5, 5, 6]);
        assert!(first.is_part() && !tip(5).is_part());
        assert!(tip(next_number(u64::MAX, None)).is_part());
    }
}
