//! The binary encoding of messages and stored values: one byte for the required [`Level`], followed by bincode. No
//! other module uses bincode directly.
//!
//! bincode trusts its input: it allocates whatever a length prefix claims and ignores trailing bytes. [`decode`]
//! therefore limits the input size, limits allocations to a multiple of that size, and rejects trailing bytes. Decoded
//! types must not be recursive or have zero-sized elements.

use bincode::de::read::Reader;
use bincode::de::{Decode, Decoder, DecoderImpl};
use bincode::error::DecodeError;
use bincode::serde::Compat;
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

use crate::level::{self, Level};
use crate::planted::{self, Bug};

/// The first byte of every value that the oldest live version can read.
pub const FORMAT: u8 = Level::OLDEST_LIVE.0;

/// The maximum size of an encoded value. Only snapshots of the committed state come close; frames are far smaller.
pub const VALUE_MAX: usize = 64 * 1024 * 1024;

/// The decoder's memory budget per input byte. An integer encoded in one byte can take up to 16 in memory.
const DECODE_BUDGET_PER_BYTE: usize = 16;

/// The decoder's memory budget for a value of the maximum size.
const DECODE_BUDGET_MAX: usize = DECODE_BUDGET_PER_BYTE * VALUE_MAX;

/// An error from encoding or decoding a value.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CodecError {
    /// The input is empty.
    #[error("the message is empty")]
    Empty,
    /// The value was written at a level that this version does not support.
    #[error("the message has format level {0}, but this agent only reads up to level {own}; upgrade Landfall on this \
         host", own = Level::OWN)]
    UnknownFormat(u8),
    /// The value is larger than [`VALUE_MAX`].
    #[error("a value of {0} bytes is larger than {VALUE_MAX}")]
    TooLarge(usize),
    /// The input has trailing bytes after the value.
    #[error("{0} bytes are left over after the message")]
    LeftOver(usize),
    /// The input is not a valid encoding of the type.
    #[error("the message is malformed: {0}")]
    Malformed(String),
    /// The type cannot be encoded.
    #[error("the value cannot be encoded: {0}")]
    Unencodable(String),
}

/// Encodes `value` at the lowest live level that can represent it.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, CodecError> {
    let mut bytes = Vec::with_capacity(128);
    encode_into(value, &mut bytes)?;
    Ok(bytes)
}

/// Encodes a response for an agent that supports up to `max_level`, omitting the fields of higher levels.
pub fn encode_answer<T: Serialize + ?Sized>(value: &T, max_level: Level) -> Result<Vec<u8>, CodecError> {
    let bytes = encode(value)?;
    if level_of(&bytes) <= max_level {
        return Ok(bytes);
    }
    let mut bytes = Vec::with_capacity(128);
    match encode_at_level(value, max_level, true, &mut bytes)? {
        required_level if required_level <= max_level => Ok(bytes),
        required_level => Err(CodecError::Unencodable(format!(
            "it needs format level {required_level}, but the other host only supports level {max_level}"
        ))),
    }
}

/// Returns the level required to decode `bytes`.
pub fn level_of(bytes: &[u8]) -> Level {
    bytes.first().map_or(Level::FIRST, |level| Level(*level))
}

/// Like [`encode`], but appends to `bytes`, so that a stream of frames can reuse one buffer.
pub fn encode_into<T: Serialize + ?Sized>(value: &T, bytes: &mut Vec<u8>) -> Result<(), CodecError> {
    let start = bytes.len();
    // The required level is only known after encoding. The oldest live level suffices for most values.
    let required_level = encode_at_level(value, Level::OLDEST_LIVE, false, bytes)?;
    if required_level > Level::OLDEST_LIVE {
        bytes.truncate(start);
        encode_at_level(value, required_level, false, bytes)?;
    }
    Ok(())
}

/// Appends `value`, encoded at `level`. Returns the level that the value requires.
fn encode_at_level<T: Serialize + ?Sized>(
    value: &T,
    level: Level,
    omit_newer: bool,
    bytes: &mut Vec<u8>,
) -> Result<Level, CodecError> {
    let start = bytes.len();
    bytes.push(level.0);
    let serialize = || bincode::serde::encode_into_std_write(value, bytes, bincode::config::standard());
    let (write_result, required_level) = level::with_level(level, omit_newer, serialize);
    match write_result.map_err(|error| CodecError::Unencodable(error.to_string())) {
        Ok(_) if bytes.len() - start <= VALUE_MAX => Ok(required_level),
        Ok(_) => {
            let size = bytes.len() - start;
            bytes.truncate(start);
            Err(CodecError::TooLarge(size))
        }
        Err(error) => {
            bytes.truncate(start);
            Err(error)
        }
    }
}

/// Decodes the output of [`encode`]. Fails if there are trailing bytes.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    let Some((&format, body)) = bytes.split_first() else { return Err(CodecError::Empty) };
    let level = Level(format);
    if !(Level::FIRST..=Level::OWN).contains(&level) {
        return Err(CodecError::UnknownFormat(format));
    }
    if bytes.len() > VALUE_MAX {
        return Err(CodecError::TooLarge(bytes.len()));
    }
    // bincode's limit is a const generic, so each distinct limit would duplicate the decoding code of every message.
    // Use a single limit instead, and spend the excess budget of a shorter input up front.
    let config = bincode::config::standard().with_limit::<DECODE_BUDGET_MAX>();
    let mut decoder = DecoderImpl::new(SliceReader(body), config, ());
    let budget_claim = decoder.claim_bytes_read(DECODE_BUDGET_MAX - DECODE_BUDGET_PER_BYTE * body.len());
    let (decoded, _) = level::with_level(level, false, || budget_claim.and_then(|()| Compat::decode(&mut decoder)));
    let Compat(value) = decoded.map_err(|error| CodecError::Malformed(crate::refusal::quoted(&error.to_string())))?;
    match decoder.reader().0.len() {
        0 => Ok(value),
        _ if planted::is(Bug::LeftOverBytesTaken) => Ok(value),
        trailing_bytes => Err(CodecError::LeftOver(trailing_bytes)),
    }
}

/// A bincode reader over the bytes that are not yet decoded.
struct SliceReader<'a>(&'a [u8]);

impl Reader for SliceReader<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> Result<(), DecodeError> {
        let Some((taken, rest)) = self.0.split_at_checked(bytes.len()) else {
            return Err(DecodeError::UnexpectedEnd { additional: bytes.len() - self.0.len() });
        };
        bytes.copy_from_slice(taken);
        self.0 = rest;
        Ok(())
    }

    fn peek_read(&mut self, length: usize) -> Option<&[u8]> {
        self.0.get(..length)
    }

    fn consume(&mut self, length: usize) {
        self.0 = self.0.get(length..).unwrap_or_default();
    }
}

/// Serializes a byte vector in bulk, for `#[serde(with = "crate::codec::bytes")]`. The encoding is the same as for any
/// sequence, but handling a data frame byte by byte would take ten times as long.
pub mod bytes {
    use std::fmt;

    use serde::de::{SeqAccess, Visitor};
    use serde::{Deserializer, Serializer};

    /// Encodes `bytes`.
    pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    /// Decodes the output of [`serialize`].
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        deserializer.deserialize_byte_buf(BytesVisitor)
    }

    struct BytesVisitor;

    impl<'de> Visitor<'de> for BytesVisitor {
        type Value = Vec<u8>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("bytes")
        }

        fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
            Ok(bytes.to_vec())
        }

        fn visit_byte_buf<E>(self, bytes: Vec<u8>) -> Result<Vec<u8>, E> {
            Ok(bytes)
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Vec<u8>, A::Error> {
            let mut bytes = Vec::new();
            while let Some(byte) = sequence.next_element()? {
                bytes.push(byte);
            }
            Ok(bytes)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn length_prefix_larger_than_message_is_rejected_without_allocating() {
        // Format, then a string that claims 2^40 bytes.
        let mut bytes = vec![FORMAT, 253];
        bytes.extend_from_slice(&(1_u64 << 40).to_le_bytes());
        assert!(matches!(decode::<String>(&bytes), Err(CodecError::Malformed(_))));
        assert!(matches!(decode::<Vec<u64>>(&bytes), Err(CodecError::Malformed(_))));
    }

    #[test]
    fn byte_buffer_has_same_encoding_as_generic_sequence() {
        #[derive(Serialize, serde::Deserialize, PartialEq, Debug)]
        struct Piece(#[serde(with = "bytes")] Vec<u8>);
        let content: Vec<u8> = (0..=255).collect();
        let encoded = encode(&Piece(content.clone())).unwrap();
        assert_eq!(encoded, encode(&content).unwrap());
        assert_eq!(decode::<Piece>(&encoded).unwrap(), Piece(content));
    }

    #[test]
    fn unknown_format_trailing_bytes_and_empty_input_give_distinct_errors() {
        let mut bytes = encode(&7_u32).unwrap();
        bytes.push(0);
        assert_eq!(decode::<u32>(&bytes), Err(CodecError::LeftOver(1)));
        bytes[0] = 99;
        assert_eq!(decode::<u32>(&bytes), Err(CodecError::UnknownFormat(99)));
        assert_eq!(decode::<u32>(&[]), Err(CodecError::Empty));
    }
}
