//! The format of the backup copy next to each small file, from which a damaged file is restored.
//!
//! Every version of Landfall replaces these files instead of modifying them, and a backup identifies its file's inode.
//! Different content in the same inode is therefore corruption. A different inode is a deliberate replacement and is
//! kept.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::time::SystemTime;

use crate::checksum::{CHECKSUM_BYTES, checksum};

/// The name suffix of a backup copy.
pub const COPY: &str = ".copy";

const MAGIC: [u8; 8] = *b"LFCOPY\0\x01";
const IDENTITY_BYTES: usize = 24;
const HEAD_BYTES: usize = MAGIC.len() + CHECKSUM_BYTES + IDENTITY_BYTES;

/// Identifies a file by inode number and creation time, because inode numbers are reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileIdentity([u8; IDENTITY_BYTES]);

impl FileIdentity {
    /// Returns `None` if the file system does not report creation times.
    pub(crate) fn from_metadata(file: &Metadata) -> Option<Self> {
        let created = file.created().ok()?.duration_since(SystemTime::UNIX_EPOCH).ok()?;
        let mut bytes = [0; IDENTITY_BYTES];
        bytes[..8].copy_from_slice(&file.ino().to_le_bytes());
        bytes[8..].copy_from_slice(&created.as_nanos().to_le_bytes());
        Some(Self(bytes))
    }
}

/// Encodes a backup of the file `identity` with `content`.
pub(crate) fn encode(identity: FileIdentity, content: &[u8]) -> Vec<u8> {
    let mut bytes = [&MAGIC[..], &[0; CHECKSUM_BYTES], &identity.0, content].concat();
    let sum = checksum(&bytes);
    bytes[MAGIC.len()..][..CHECKSUM_BYTES].copy_from_slice(&sum);
    bytes
}

/// Returns the backed-up content, or `None` if `bytes` is damaged or belongs to another file.
pub(crate) fn decode(mut bytes: Vec<u8>, identity: FileIdentity) -> Option<Vec<u8>> {
    let sum = bytes.get_mut(MAGIC.len()..)?.get_mut(..CHECKSUM_BYTES)?;
    let stored_sum = sum.to_vec();
    sum.fill(0);
    let is_intact = bytes.len() >= HEAD_BYTES && bytes.starts_with(&MAGIC) && checksum(&bytes)[..] == stored_sum[..];
    let is_same_file = is_intact && bytes[HEAD_BYTES - IDENTITY_BYTES..HEAD_BYTES] == identity.0;
    is_same_file.then(|| bytes.split_off(HEAD_BYTES))
}
