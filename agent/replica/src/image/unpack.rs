//! Decompresses a compressed cluster of a qcow2 image.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;

use imago::qcow2::Qcow2;
use imago::{DenyImplicitOpenGate, FormatAccess, FormatDriverBuilder};
use rustix::fs::{MemfdFlags, memfd_create};

use super::block_on::block_on;
use super::qcow2::MAGIC;

/// Decompresses the cluster of `1 << bits` bytes at the start of `packed`. Trailing bytes are ignored.
pub(super) fn decompress_cluster(packed: &[u8], bits: u32, zstd: bool) -> io::Result<Vec<u8>> {
    if !zstd {
        return inflate(packed, bits);
    }
    let mut cluster = vec![0; 1 << bits];
    zstd::stream::read::Decoder::new(packed)?.single_frame().read_exact(&mut cluster)?;
    Ok(cluster)
}

/// Inflates a cluster by wrapping it in an in-memory qcow2 image, since `imago` exposes its decoder only for images.
fn inflate(packed: &[u8], bits: u32) -> io::Result<Vec<u8>> {
    let cluster = 1_u64 << bits;
    let file = File::from(memfd_create("cluster", MemfdFlags::CLOEXEC)?);
    let write_u64 = |at: u64, word: u64| file.write_all_at(&word.to_be_bytes(), at);
    let (l1_offset, refcount_offset, l2_offset, data_offset) = (cluster, cluster * 2, cluster * 3, cluster * 4);
    file.write_all_at(&MAGIC, 0)?;
    file.write_all_at(&2_u32.to_be_bytes(), 4)?;
    file.write_all_at(&bits.to_be_bytes(), 20)?;
    write_u64(24, cluster)?;
    file.write_all_at(&1_u32.to_be_bytes(), 36)?;
    write_u64(40, l1_offset)?;
    write_u64(48, refcount_offset)?;
    file.write_all_at(&1_u32.to_be_bytes(), 56)?;
    write_u64(l1_offset, l2_offset | (1 << 63))?;
    let sectors = (packed.len() as u64).div_ceil(512).saturating_sub(1);
    write_u64(l2_offset, (1 << 62) | (sectors << (62 - (bits - 8))) | data_offset)?;
    file.write_all_at(packed, data_offset)?;
    file.set_len(data_offset + cluster * 2)?;
    let image = imago::file::File::try_from(file)?;
    let image = Qcow2::<imago::file::File>::builder(image).backing(None);
    let image = FormatAccess::new(block_on(Box::pin(image.open(DenyImplicitOpenGate::default())))?);
    let mut unpacked = vec![0; cluster as usize];
    block_on(Box::pin(image.read(&mut unpacked[..], 0)))?;
    Ok(unpacked)
}
