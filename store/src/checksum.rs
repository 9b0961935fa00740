//! A checksum that detects corruption of stored data.

/// The length of a checksum, in bytes.
pub(crate) const CHECKSUM_BYTES: usize = 16;

/// Returns the checksum of `bytes`: their truncated BLAKE3 hash.
pub(crate) fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut sum = [0; CHECKSUM_BYTES];
    sum.copy_from_slice(&blake3::hash(bytes).as_bytes()[..CHECKSUM_BYTES]);
    sum
}
