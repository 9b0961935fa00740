//! Format versioning. An agent's *level* is the newest format of messages and stored values that it supports.
//!
//! A value is written at the lowest level that can represent it, but never below [`Level::OLDEST_LIVE`], and its first
//! byte gives that level ([`crate::codec`]). An older agent can thus read every value that uses no newer feature. Other
//! values are neither sent to that agent nor committed in its cluster.
//!
//! - A new field of an existing type is a [`Since`]. Below its level it is omitted, and must have its default value. It
//!   stays one for ever, because stored values of lower levels lack it.
//! - A new variant of an existing enum starts with a [`Form`], and cannot be written below its level. The marker takes
//!   no bytes, so it can go once its level is the oldest live one.
//! - A connection uses the lower level of its two ends ([`crate::endpoint::Link::level`]), negotiated through ALPN.

use std::cell::Cell;
use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The format version of an agent, a connection, a cluster or an encoded value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
#[serde(transparent)]
pub struct Level(pub u8);

impl Level {
    /// The level of the first release. Assumed for agents that do not report a level.
    pub const FIRST: Self = Self(1);

    /// The lowest level of a connection: that of version 0.7.0. Stored values of all levels remain readable.
    pub const OLDEST_LIVE: Self = Self(9);

    /// The highest level that this version supports. Raise it with the first format change after a release.
    pub const OWN: Self = Self(10);

    /// Returns all supported levels, highest first.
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

/// The state of the current encoding or decoding. It is thread-local because serde cannot pass a context.
#[derive(Clone, Copy)]
struct CodecContext {
    level: Level,
    needed: Level,
    /// Whether to omit fields newer than `level`, instead of requiring a higher level.
    omit_newer: bool,
}

thread_local! {
    static CONTEXT: Cell<CodecContext> =
        const { Cell::new(CodecContext { level: Level::FIRST, needed: Level::FIRST, omit_newer: false }) };
}

/// Runs `work`, which encodes or decodes one value at `level`. Also returns the level that the value requires.
pub(crate) fn with_level<R>(level: Level, omit_newer: bool, work: impl FnOnce() -> R) -> (R, Level) {
    struct RestoreGuard(CodecContext);
    impl Drop for RestoreGuard {
        fn drop(&mut self) {
            CONTEXT.set(self.0);
        }
    }
    let _guard = RestoreGuard(CONTEXT.replace(CodecContext { level, needed: Level::FIRST, omit_newer }));
    let result = work();
    (result, CONTEXT.get().needed)
}

/// Records that the value being encoded requires `level`.
fn require(level: Level) {
    let context = CONTEXT.get();
    CONTEXT.set(CodecContext { needed: context.needed.max(level), ..context });
}

/// Fails if the value being decoded has a lower level than `needed`.
fn check_decodable<E: serde::de::Error>(needed: Level) -> Result<(), E> {
    match CONTEXT.get().level {
        level if level >= needed => Ok(()),
        level => Err(E::custom(format!("a form of level {needed} in a message of level {level}"))),
    }
}

/// A field that was added in level `N`. At lower levels, and if JSON lacks it, it decodes as its default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Since<const N: u8, T>(pub T);

impl<const N: u8, T: Serialize + Default + PartialEq> Serialize for Since<N, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let context = CONTEXT.get();
        if serializer.is_human_readable() || context.level >= Level(N) {
            return self.0.serialize(serializer);
        }
        if !context.omit_newer && self.0 != T::default() {
            require(Level(N));
        }
        serializer.serialize_unit()
    }
}

impl<'de, const N: u8, T: Deserialize<'de> + Default> Deserialize<'de> for Since<N, T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            // JSON has no level. Only as an option may the field be missing, as it is in the files of older versions.
            return Option::deserialize(deserializer).map(|value| Self(value.unwrap_or_default()));
        }
        if CONTEXT.get().level >= Level(N) { T::deserialize(deserializer).map(Self) } else { Ok(Self::default()) }
    }
}

/// A zero-sized marker for an enum variant that was added in level `N`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Form<const N: u8>;

impl<const N: u8> Serialize for Form<N> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        require(Level(N));
        serializer.serialize_unit()
    }
}

impl<'de, const N: u8> Deserialize<'de> for Form<N> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <()>::deserialize(deserializer)?;
        check_decodable(Level(N)).map(|()| Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{CodecError, decode, encode, encode_answer, level_of};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Disk {
        bytes: u64,
        format: Since<10, String>,
        target: String,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Ask {
        Alive,
        Raise(Form<10>, Level),
    }

    /// [`Disk`] as an older release defined it.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct OldDisk {
        bytes: u64,
        target: String,
    }

    fn disk(format: &str) -> Disk {
        Disk { bytes: 300, format: Since(format.to_owned()), target: "vda".to_owned() }
    }

    #[test]
    fn value_with_default_new_field_is_compatible_with_old_format() {
        let old = OldDisk { bytes: 300, target: "vda".to_owned() };
        assert_eq!(encode(&disk("")).unwrap(), encode(&old).unwrap());
        assert_eq!(decode::<OldDisk>(&encode(&disk("")).unwrap()).unwrap(), old);
        assert_eq!(decode::<Disk>(&encode(&old).unwrap()).unwrap(), disk(""));
    }

    #[test]
    fn json_of_an_older_version_decodes_with_the_default_of_a_new_field() {
        assert_eq!(serde_json::from_str::<Disk>(r#"{"bytes":300,"target":"vda"}"#).unwrap(), disk(""));
    }

    #[test]
    fn first_encoded_byte_holds_minimum_format_version_and_value_round_trips() {
        for value in [disk("raw"), disk("")] {
            let bytes = encode(&value).unwrap();
            assert_eq!(level_of(&bytes), Level(if value.format.0.is_empty() { 9 } else { 10 }));
            assert_eq!(decode::<Disk>(&bytes).unwrap(), value);
        }
        let raise = Ask::Raise(Form, Level(7));
        let bytes = encode(&raise).unwrap();
        assert_eq!((level_of(&bytes), decode::<Ask>(&bytes).unwrap()), (Level(10), raise));
        assert_eq!(level_of(&encode(&Ask::Alive).unwrap()), Level(9));
    }

    #[test]
    fn reply_to_older_agent_omits_new_fields_but_fails_on_new_enum_variant() {
        let bytes = encode_answer(&disk("raw"), Level(9)).unwrap();
        assert_eq!(decode::<OldDisk>(&bytes).unwrap().bytes, 300);
        assert_eq!(encode_answer(&disk("raw"), Level(10)).unwrap(), encode(&disk("raw")).unwrap());
        let refused = encode_answer(&Ask::Raise(Form, Level(7)), Level(9)).unwrap_err();
        assert!(matches!(refused, CodecError::Unencodable(_)), "{refused}");
    }

    #[test]
    fn new_enum_variant_is_rejected_in_old_format_version_and_json_has_all_fields() {
        let mut bytes = encode(&Ask::Raise(Form, Level(7))).unwrap();
        bytes[0] = 9;
        assert!(matches!(decode::<Ask>(&bytes), Err(CodecError::Malformed(_))));
        let text = serde_json::to_string(&disk("raw")).unwrap();
        assert_eq!(text, r#"{"bytes":300,"format":"raw","target":"vda"}"#);
        assert_eq!(serde_json::from_str::<Disk>(&text).unwrap(), disk("raw"));
    }
}
