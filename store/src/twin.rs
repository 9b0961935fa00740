//! The format of the backup copy next to each small file, from which a damaged file is restored.
//!
//! Every version of Landfall replaces these files instead of modifying them, and a backup identifies its file's inode.
//! Different content in the same inode is therefore corruption. A different inode is a deliberate replacement and is
//! kept.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::time::SystemTime;

use crate::check::{CHECK_BYTES, check};

/// The name suffix of a backup copy.
pub const COPY: &str = ".copy";

const MAGIC: [u8; 8] = *b"LFCOPY\0\x01";
const IDENTITY_BYTES: usize = 24;
const HEAD_BYTES: usize = MAGIC.len() + CHECK_BYTES + IDENTITY_BYTES;

/// Identifies a file by inode number and creation time, because inode numbers are reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity([u8; IDENTITY_BYTES]);

impl Identity {
    /// Returns `None` if the file system does not report creation times.
    pub(crate) fn of(file: &Metadata) -> Option<Self> {
        let made = file.created().ok()?.duration_since(SystemTime::UNIX_EPOCH).ok()?;
        let mut bytes = [0; IDENTITY_BYTES];
        bytes[..8].copy_from_slice(&file.ino().to_le_bytes());
        bytes[8..].copy_from_slice(&made.as_nanos().to_le_bytes());
        Some(Self(bytes))
    }
}

/// Encodes a backup of the file `identity` with `content`.
pub(crate) fn encode(identity: Identity, content: &[u8]) -> Vec<u8> {
    let mut bytes = [&MAGIC[..], &[0; CHECK_BYTES], &identity.0, content].concat();
    let sum = check(&bytes);
    bytes[MAGIC.len()..][..CHECK_BYTES].copy_from_slice(&sum);
    bytes
}

/// Returns the backed-up content, or `None` if `bytes` is damaged or belongs to another file.
pub(crate) fn decode(mut bytes: Vec<u8>, identity: Identity) -> Option<Vec<u8>> {
    let sum = bytes.get_mut(MAGIC.len()..)?.get_mut(..CHECK_BYTES)?;
    let found = sum.to_vec();
    sum.fill(0);
    let whole = bytes.len() >= HEAD_BYTES && bytes.starts_with(&MAGIC) && check(&bytes)[..] == found[..];
    let same = whole && bytes[HEAD_BYTES - IDENTITY_BYTES..HEAD_BYTES] == identity.0;
    same.then(|| bytes.split_off(HEAD_BYTES))
}
