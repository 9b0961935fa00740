//! Encodes a sequence of values as length-prefixed *rows*, so that the total can exceed the codec's size limit.
//! Snapshots and consensus RPCs use this framing.

use landfall_proto::codec;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The size of a row's length prefix.
const PREFIX_BYTES: usize = 4;

/// An error in encoding or decoding rows.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RowError {
    /// The bytes end within a row, or where one is expected.
    #[error("it ends too early")]
    Short,
    /// Rows are left over.
    #[error("it has more rows than it should")]
    Trailing,
    /// One row is too long for its length field.
    #[error("a row of {0} bytes is too long")]
    Long(usize),
    /// A row's value could not be encoded or decoded.
    #[error(transparent)]
    Codec(#[from] codec::CodecError),
}

/// Writes length-prefixed rows to a buffer.
#[derive(Default)]
pub(crate) struct RowWriter {
    bytes: Vec<u8>,
}

impl RowWriter {
    /// Appends a value.
    pub(crate) fn push<T: Serialize>(&mut self, value: &T) -> Result<(), RowError> {
        self.push_raw(&codec::encode(value)?)
    }

    /// Appends each of `values` as a row.
    pub(crate) fn push_all<T: Serialize>(&mut self, values: impl IntoIterator<Item = T>) -> Result<(), RowError> {
        values.into_iter().try_for_each(|value| self.push(&value))
    }

    /// Appends a row of raw bytes.
    pub(crate) fn push_raw(&mut self, row: &[u8]) -> Result<(), RowError> {
        let length = u32::try_from(row.len()).map_err(|_| RowError::Long(row.len()))?;
        self.bytes.extend_from_slice(&length.to_le_bytes());
        self.bytes.extend_from_slice(row);
        Ok(())
    }

    /// Returns the encoded rows.
    pub(crate) fn finish(self) -> Vec<u8> {
        self.bytes
    }
}

/// Reads length-prefixed rows from a buffer.
pub(crate) struct RowReader<'a> {
    rest: &'a [u8],
}

impl<'a> RowReader<'a> {
    /// Reads `bytes` from their beginning.
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// Whether every row was read.
    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Returns the raw bytes of the next row.
    pub(crate) fn next_raw(&mut self) -> Result<&'a [u8], RowError> {
        let (length, rest) = self.rest.split_first_chunk::<PREFIX_BYTES>().ok_or(RowError::Short)?;
        let (row, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize).ok_or(RowError::Short)?;
        self.rest = rest;
        Ok(row)
    }

    /// Decodes the next row.
    pub(crate) fn next<T: DeserializeOwned>(&mut self) -> Result<T, RowError> {
        Ok(codec::decode(self.next_raw()?)?)
    }

    /// Fails if any bytes remain unread.
    pub(crate) fn expect_end(self) -> Result<(), RowError> {
        if self.rest.is_empty() { Ok(()) } else { Err(RowError::Trailing) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serialized_records_round_trip_and_any_truncation_is_an_error() {
        let mut writer = RowWriter::default();
        writer.push(&7u64).unwrap();
        writer.push_raw(b"raw").unwrap();
        let bytes = writer.finish();
        let mut reader = RowReader::new(&bytes);
        assert_eq!(reader.next::<u64>().unwrap(), 7);
        assert_eq!(reader.next_raw().unwrap(), b"raw");
        reader.expect_end().unwrap();
        for cut in 0..bytes.len() {
            let mut reader = RowReader::new(&bytes[..cut]);
            let read = reader.next::<u64>().and_then(|_| reader.next_raw().map(<[u8]>::to_vec));
            assert!(read.is_err(), "cut at {cut}");
        }
    }
}
