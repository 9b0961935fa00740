//! Which forms of messages and stored values an agent knows: its *level*, a number that grows with each new form.
//!
//! A value is written in the lowest level that can hold it, and its first byte says which ([`crate::codec`]). So an agent
//! of an older version reads all that it can understand, and what it cannot understand is neither sent to it nor committed
//! in its cluster:
//!
//! - A new field of an old type is a [`Since`]: absent below its level, where only the default can be written.
//! - A new variant of an old enum begins with a [`Form`]: it cannot be written below its level at all.
//! - Both ends of a connection know the lower level of the two ([`crate::endpoint::Link::level`]): each protocol's name
//!   ends in it, and TLS agrees on the highest that both offer.

use std::cell::Cell;
use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// What an agent, a connection, a cluster or a value speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
#[serde(transparent)]
pub struct Level(pub u8);

impl Level {
    /// The first release. Agents that do not say which level they speak, speak this one.
    pub const FIRST: Self = Self(1);

    /// What this version speaks. Raise it with the first new form after a release.
    pub const OWN: Self = Self(8);

    /// Every level that this version speaks, the highest first.
    pub fn all() -> impl Iterator<Item = Self> {
        (Self::FIRST.0..=Self::OWN.0).rev().map(Self)
    }
}

impl Default for Level {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// What is being encoded or decoded on this thread, which serde has no way to hand on.
#[derive(Clone, Copy)]
struct Passage {
    level: Level,
    needed: Level,
    /// Whether fields that the level does not have are left out, instead of asking for a higher one.
    leaves_out: bool,
}

thread_local! {
    static PASSAGE: Cell<Passage> =
        const { Cell::new(Passage { level: Level::FIRST, needed: Level::FIRST, leaves_out: false }) };
}

/// Does `work`, which encodes or decodes one value at `level`, and returns the level that the value needs.
pub(crate) fn at<R>(level: Level, leaves_out: bool, work: impl FnOnce() -> R) -> (R, Level) {
    struct Before(Passage);
    impl Drop for Before {
        fn drop(&mut self) {
            PASSAGE.set(self.0);
        }
    }
    let _before = Before(PASSAGE.replace(Passage { level, needed: Level::FIRST, leaves_out }));
    let result = work();
    (result, PASSAGE.get().needed)
}

/// Records that the value that is being encoded needs `level`.
pub(crate) fn need(level: Level) {
    let passage = PASSAGE.get();
    PASSAGE.set(Passage { needed: passage.needed.max(level), ..passage });
}

/// Refuses a form of `needed` in a value that is being decoded at a lower level.
pub(crate) fn check<E: serde::de::Error>(needed: Level) -> Result<(), E> {
    match PASSAGE.get().level {
        level if level >= needed => Ok(()),
        level => Err(E::custom(format!("a form of level {needed} in a message of level {level}"))),
    }
}

/// Whether a value of `level` is written as it is. If not, the reader is older and gets what comes nearest to it.
pub(crate) fn admits(level: Level) -> bool {
    let passage = PASSAGE.get();
    let admitted = passage.level >= level || !passage.leaves_out;
    if admitted {
        need(level);
    }
    admitted
}

/// A field that a type has since level `N`. Where it is absent it has its default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Since<const N: u8, T>(pub T);

impl<const N: u8, T: Serialize + Default + PartialEq> Serialize for Since<N, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let passage = PASSAGE.get();
        if serializer.is_human_readable() || passage.level >= Level(N) {
            return self.0.serialize(serializer);
        }
        if !passage.leaves_out && self.0 != T::default() {
            need(Level(N));
        }
        serializer.serialize_unit()
    }
}

impl<'de, const N: u8, T: Deserialize<'de> + Default> Deserialize<'de> for Since<N, T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match deserializer.is_human_readable() || PASSAGE.get().level >= Level(N) {
            true => T::deserialize(deserializer).map(Self),
            false => Ok(Self::default()),
        }
    }
}

/// The mark of a variant that an enum has since level `N`. It takes no room.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Form<const N: u8>;

impl<const N: u8> Serialize for Form<N> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        need(Level(N));
        serializer.serialize_unit()
    }
}

impl<'de, const N: u8> Deserialize<'de> for Form<N> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <()>::deserialize(deserializer)?;
        check(Level(N)).map(|()| Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{CodecError, decode, encode, encode_answer, level_of};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Disk {
        bytes: u64,
        format: Since<2, String>,
        target: String,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Ask {
        Alive,
        Raise(Form<2>, Level),
    }

    /// The first release's idea of a [`Disk`].
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct OldDisk {
        bytes: u64,
        target: String,
    }

    fn disk(format: &str) -> Disk {
        Disk { bytes: 300, format: Since(format.to_owned()), target: "vda".to_owned() }
    }

    #[test]
    fn an_older_agent_reads_whatever_does_not_need_the_new_field() {
        let old = OldDisk { bytes: 300, target: "vda".to_owned() };
        assert_eq!(encode(&disk("")).unwrap(), encode(&old).unwrap());
        assert_eq!(decode::<OldDisk>(&encode(&disk("")).unwrap()).unwrap(), old);
        assert_eq!(decode::<Disk>(&encode(&old).unwrap()).unwrap(), disk(""));
    }

    #[test]
    fn a_value_that_needs_a_higher_level_says_so_in_its_first_byte_and_comes_back_whole() {
        for value in [disk("raw"), disk("")] {
            let bytes = encode(&value).unwrap();
            assert_eq!(level_of(&bytes), Level(if value.format.0.is_empty() { 1 } else { 2 }));
            assert_eq!(decode::<Disk>(&bytes).unwrap(), value);
        }
        let raise = Ask::Raise(Form, Level(7));
        let bytes = encode(&raise).unwrap();
        assert_eq!((level_of(&bytes), decode::<Ask>(&bytes).unwrap()), (Level(2), raise));
        assert_eq!(level_of(&encode(&Ask::Alive).unwrap()), Level(1));
    }

    #[test]
    fn an_answer_leaves_out_what_the_other_end_cannot_know_but_never_changes_its_kind() {
        let bytes = encode_answer(&disk("raw"), Level(1)).unwrap();
        assert_eq!(decode::<OldDisk>(&bytes).unwrap().bytes, 300);
        assert_eq!(encode_answer(&disk("raw"), Level(2)).unwrap(), encode(&disk("raw")).unwrap());
        let refused = encode_answer(&Ask::Raise(Form, Level(7)), Level(1)).unwrap_err();
        assert!(matches!(refused, CodecError::Unencodable(_)), "{refused}");
    }

    #[test]
    fn a_frequency_below_half_a_minute_never_reaches_an_older_agent() {
        use crate::model::Frequency;
        for (seconds, level) in [(5, 4), (15, 4), (30, 1), (300, 1), (900, 1)] {
            let frequency: Frequency = serde_json::from_str(&seconds.to_string()).unwrap();
            let mut bytes = encode(&frequency).unwrap();
            assert_eq!((level_of(&bytes), decode(&bytes).ok()), (Level(level), Some(frequency)));
            assert_eq!(bytes[1..], encode::<u32>(&seconds).unwrap()[1..]);
            assert_eq!(encode_answer(&frequency, Level(3)).is_ok(), level == 1);
            bytes[0] = 3;
            assert!(level == 1 || decode::<Frequency>(&bytes).is_err());
        }
    }

    #[test]
    fn a_new_form_under_an_old_level_is_refused_and_json_has_every_field() {
        let mut bytes = encode(&Ask::Raise(Form, Level(7))).unwrap();
        bytes[0] = 1;
        assert!(matches!(decode::<Ask>(&bytes), Err(CodecError::Malformed(_))));
        let text = serde_json::to_string(&disk("raw")).unwrap();
        assert_eq!(text, r#"{"bytes":300,"format":"raw","target":"vda"}"#);
        assert_eq!(serde_json::from_str::<Disk>(&text).unwrap(), disk("raw"));
    }
}
