//! Hashes many 4 KiB blocks at once with SIMD.
//!
//! A block is four BLAKE3 chunks, but a CPU can hash up to sixteen chunks in parallel, so hashing one block at a time
//! would take three times as long. The constants are from section 2 of the BLAKE3 specification.

use blake3::hazmat::HasherExt;
use blake3::platform::Platform;
use blake3::{CHUNK_LEN, IncrementCounter};

use super::tree::{BLOCK_BYTES, Hash, ZEROES};

const IV: [u32; 8] =
    [0x6a09_e667, 0xbb67_ae85, 0x3c6e_f372, 0xa54f_f53a, 0x510e_527f, 0x9b05_688c, 0x1f83_d9ab, 0x5be0_cd19];
const CHUNK_START: u8 = 1;
const CHUNK_END: u8 = 2;
const PARENT: u8 = 4;

/// Returns the hash of each block of `data`, which starts at disk offset `offset`. Only the last block may be short.
pub(crate) fn hash_data(offset: u64, data: &[u8]) -> Vec<Hash> {
    let (whole, short) = data.split_at(data.len() - data.len() % BLOCK_BYTES as usize);
    let mut hashes = hash_parents(&hash_parents(&hash_chunks(offset, whole)));
    if !short.is_empty() {
        let mut last = blake3::Hasher::new();
        hashes.push(last.set_input_offset(offset + whole.len() as u64).update(short).finalize_non_root());
    }
    hashes
}

/// Returns the hash of each block in `length` zero bytes at disk offset `offset`.
pub(crate) fn hash_zeroes(offset: u64, length: u64) -> Vec<Hash> {
    let steps = (0..length).step_by(ZEROES.len());
    steps.flat_map(|done| hash_data(offset + done, &ZEROES[..ZEROES.len().min((length - done) as usize)])).collect()
}

fn hash_chunks(offset: u64, data: &[u8]) -> Vec<Hash> {
    let chunks: Vec<&[u8; CHUNK_LEN]> = data.as_chunks().0.iter().collect();
    let mut hashes = vec![Hash::default(); chunks.len()];
    let first = offset / CHUNK_LEN as u64;
    let out = hashes.as_flattened_mut();
    Platform::detect().hash_many(&chunks, &IV, first, IncrementCounter::Yes, 0, CHUNK_START, CHUNK_END, out);
    hashes
}

fn hash_parents(children: &[Hash]) -> Vec<Hash> {
    let pairs: Vec<&[u8; 64]> = children.as_flattened().as_chunks().0.iter().collect();
    let mut hashes = vec![Hash::default(); pairs.len()];
    Platform::detect().hash_many(&pairs, &IV, 0, IncrementCounter::No, PARENT, 0, 0, hashes.as_flattened_mut());
    hashes
}

#[cfg(test)]
mod tests {
    use landfall_kit::content::random_bytes;

    use super::*;
    use crate::image::tree::{MAX_DISK_BYTES, data_hash};

    #[test]
    fn batched_block_hashes_match_hashes_computed_one_by_one() {
        // At 4 TiB the number of a chunk outgrows 32 bits.
        for offset in [0, 3 * BLOCK_BYTES, (4 << 40) - 5 * BLOCK_BYTES, MAX_DISK_BYTES - (1 << 20)] {
            for length in [0, 1, 4096, 4097, 3 * 4096, 65_536, 131 * 4096 + 1500] {
                let one_by_one = |data: &[u8]| -> Vec<Hash> {
                    let blocks = (offset..).step_by(4096).zip(data.chunks(4096));
                    blocks.map(|(at, block)| data_hash(MAX_DISK_BYTES, at, block)).collect()
                };
                let data = random_bytes(length, 7);
                assert!(hash_data(offset, &data) == one_by_one(&data), "{length} at {offset}");
                assert!(hash_zeroes(offset, length as u64) == one_by_one(&vec![0; length]), "{length} at {offset}");
            }
        }
    }
}
