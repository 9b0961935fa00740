//! A *part* is a change set that is no instant: one piece of a transfer that is too large for the sender's spool.
//!
//! It travels, is verified and is copied like any change set, but is never listed. Only its number tells it from a point.
//! Parts have a range of numbers of their own, so they use up no number of a point.

use crate::message::data::Tip;

/// The numbers of parts.
const NUMBERS: std::ops::Range<u64> = 1 << 62..1 << 63;

/// The low bits of such a number count the parts of one point. The others name that point: 2,700 years of the shortest interval.
const COUNT_BITS: u32 = 28;

/// The number of the next part on the way to point number `point`, if the holder's content is `head`.
pub fn next_number(point: u64, head: Option<Tip>) -> u64 {
    let first = NUMBERS.start.saturating_add(point.saturating_mul(1 << COUNT_BITS));
    let following = head.filter(Tip::is_part).map_or(first, |part| part.sequence + 1);
    first.max(following).min(NUMBERS.end - 1)
}

impl Tip {
    /// Whether this content is that of a part.
    pub fn is_part(&self) -> bool {
        NUMBERS.contains(&self.sequence)
    }

    /// The number of this point, or of the point that this part leads to.
    pub fn point_number(&self) -> u64 {
        if self.is_part() { (self.sequence - NUMBERS.start) >> COUNT_BITS } else { self.sequence }
    }
}

/// Keeps the number of a part from an older agent, which would list it as a point.
pub(super) mod leveled {
    use serde::{Deserialize, Deserializer, Serializer};

    use super::NUMBERS;
    use crate::{feature, level};

    pub fn serialize<S: Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        if NUMBERS.contains(number) {
            level::need(feature::PARTS);
        }
        serializer.serialize_u64(*number)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        let has_levels = !deserializer.is_human_readable();
        let number = u64::deserialize(deserializer)?;
        if has_levels && NUMBERS.contains(&number) {
            level::check(feature::PARTS)?;
        }
        Ok(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{decode, encode, encode_answer, level_of};
    use crate::feature;
    use crate::id::Root;
    use crate::level::Level;

    fn tip(sequence: u64) -> Tip {
        Tip { sequence, root: Root([7; 32]) }
    }

    #[test]
    fn parts_ascend_and_name_their_point() {
        let first = tip(next_number(5, Some(tip(4))));
        let second = tip(next_number(5, Some(first)));
        let of_next_point = tip(next_number(6, Some(second)));
        assert!(first.sequence < second.sequence && second.sequence < of_next_point.sequence);
        assert_eq!([first, second, of_next_point].map(|part| part.point_number()), [5, 5, 6]);
        assert!(first.is_part() && !tip(5).is_part());
        assert!(tip(next_number(u64::MAX, None)).is_part());
    }

    #[test]
    fn a_part_never_reaches_an_older_agent() {
        let part = tip(next_number(1, None));
        let mut bytes = encode(&part).unwrap();
        assert_eq!((level_of(&bytes), decode(&bytes).ok()), (feature::PARTS, Some(part)));
        assert!(encode_answer(&part, Level(6)).is_err());
        bytes[0] = 6;
        assert!(decode::<Tip>(&bytes).is_err());
        assert_eq!(level_of(&encode(&tip(5)).unwrap()), Level::FIRST);
    }
}
