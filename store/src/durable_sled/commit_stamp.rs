//! Commit stamps, which show that a store has lost nothing: a commit number and a digest of the whole content.
//!
//! sled treats corruption as a torn end of its log and silently drops the rest. Each commit therefore writes its stamp
//! to both sled and the journal. A store is intact if its content matches its stamp's digest, and up to date if that
//! stamp has the journal's last commit number.

use std::collections::BTreeMap;

use crate::checksum::checksum;

/// The key of the stamp in sled. Older versions neither read nor update it.
pub(super) const STAMP_KEY: &[u8] = b"!proof";
/// The size of an encoded stamp, in bytes.
pub(super) const STAMP_BYTES: usize = 32;

/// New values by key. `None` deletes the key.
pub(super) type Changes = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// The sum of the hashes of all key-value pairs, which can be updated incrementally. It detects accidental corruption,
/// not deliberate collisions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Digest(u128);

impl Digest {
    fn hash_pair(key: &[u8], value: &[u8]) -> u128 {
        u128::from_le_bytes(checksum(&[&(key.len() as u64).to_le_bytes()[..], key, value].concat()))
    }

    /// Adds a key-value pair to the digest.
    pub(super) fn add(&mut self, key: &[u8], value: &[u8]) {
        self.0 = self.0.wrapping_add(Self::hash_pair(key, value));
    }

    /// Removes a previously added pair from the digest.
    pub(super) fn remove(&mut self, key: &[u8], value: &[u8]) {
        self.0 = self.0.wrapping_sub(Self::hash_pair(key, value));
    }

    /// The digest of `pairs`.
    pub(super) fn from_pairs<'a>(pairs: impl IntoIterator<Item = (&'a Vec<u8>, &'a Vec<u8>)>) -> Self {
        let mut digest = Self::default();
        pairs.into_iter().for_each(|(key, value)| digest.add(key, value));
        digest
    }
}

/// Identifies the content of the store after a commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct CommitStamp {
    /// The sequence number of the commit.
    pub number: u64,
    /// The digest of all pairs except the stamp itself.
    pub digest: Digest,
    /// The position of sled's index file after this version last opened the store. See [`super::open_check`].
    pub index_position: u64,
}

impl CommitStamp {
    pub(super) fn encode(&self) -> [u8; STAMP_BYTES] {
        let mut bytes = [0; STAMP_BYTES];
        bytes[..8].copy_from_slice(&self.number.to_le_bytes());
        bytes[8..24].copy_from_slice(&self.digest.0.to_le_bytes());
        bytes[24..].copy_from_slice(&self.index_position.to_le_bytes());
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; STAMP_BYTES] = bytes.try_into().ok()?;
        Some(Self {
            number: u64::from_le_bytes(bytes[..8].try_into().ok()?),
            digest: Digest(u128::from_le_bytes(bytes[8..24].try_into().ok()?)),
            index_position: u64::from_le_bytes(bytes[24..].try_into().ok()?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_checksum_is_order_independent_and_distinguishes_keys_from_values() {
        let (mut one, mut other) = (Digest::default(), Digest::default());
        one.add(b"a", b"1");
        one.add(b"b", b"2");
        other.add(b"b", b"2");
        other.add(b"c", b"3");
        other.add(b"a", b"1");
        assert_ne!(one, other);
        other.remove(b"c", b"3");
        assert_eq!(one, other);
        let (mut left, mut right) = (Digest::default(), Digest::default());
        left.add(b"ab", b"c");
        right.add(b"a", b"bc");
        assert_ne!(left, right);
        let proof = CommitStamp { number: 7, digest: one, index_position: 9 };
        assert_eq!(CommitStamp::decode(&proof.encode()), Some(proof));
        assert_eq!(CommitStamp::decode(&proof.encode()[1..]), None);
    }
}
