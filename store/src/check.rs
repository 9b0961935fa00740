//! A checksum that detects corruption of stored data.

/// The length of a checksum, in bytes.
pub(crate) const CHECK_BYTES: usize = 16;

/// Returns the checksum of `bytes`: their truncated BLAKE3 hash.
pub(crate) fn check(bytes: &[u8]) -> [u8; CHECK_BYTES] {
    let mut check = [0; CHECK_BYTES];
    check.copy_from_slice(&blake3::hash(bytes).as_bytes()[..CHECK_BYTES]);
    check
}
