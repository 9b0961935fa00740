//! Decompresses a compressed cluster of a qcow2 image.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;

use imago::qcow2::Qcow2;
use imago::{DenyImplicitOpenGate, FormatAccess, FormatDriverBuilder};
use rustix::fs::{MemfdFlags, memfd_create};

use super::qcow2::MAGIC;
use super::wait::wait;

/// Decompresses the cluster of `1 << bits` bytes at the start of `packed`. Trailing bytes are ignored.
pub(super) fn unpack(packed: &[u8], bits: u32, zstd: bool) -> io::Result<Vec<u8>> {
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
    let put = |at: u64, word: u64| file.write_all_at(&word.to_be_bytes(), at);
    let (first, counts, second, data) = (cluster, cluster * 2, cluster * 3, cluster * 4);
    file.write_all_at(&MAGIC, 0)?;
    file.write_all_at(&2_u32.to_be_bytes(), 4)?;
    file.write_all_at(&bits.to_be_bytes(), 20)?;
    put(24, cluster)?;
    file.write_all_at(&1_u32.to_be_bytes(), 36)?;
    put(40, first)?;
    put(48, counts)?;
    file.write_all_at(&1_u32.to_be_bytes(), 56)?;
    put(first, second | (1 << 63))?;
    let sectors = (packed.len() as u64).div_ceil(512).saturating_sub(1);
    put(second, (1 << 62) | (sectors << (62 - (bits - 8))) | data)?;
    file.write_all_at(packed, data)?;
    file.set_len(data + cluster * 2)?;
    let image = imago::file::File::try_from(file)?;
    let image = Qcow2::<imago::file::File>::builder(image).backing(None);
    let image = FormatAccess::new(wait(Box::pin(image.open(DenyImplicitOpenGate::default())))?);
    let mut unpacked = vec![0; cluster as usize];
    wait(Box::pin(image.read(&mut unpacked[..], 0)))?;
    Ok(unpacked)
}
