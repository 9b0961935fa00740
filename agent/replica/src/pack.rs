//! Compresses extents with zstd for transfer, and decompresses them within a size limit.
//!
//! [`packing`] decides which extents are worth compressing. These functions are CPU-intensive, so call them only where
//! blocking is allowed.

use landfall_proto::message::data::{Content, DataRequest, EXTENT_MAX, Extent, Packed};
use landfall_proto::model::Compression;
use landfall_proto::{Class, Refusal};
use zstd::bulk::{Compressor, Decompressor};

use crate::codes;
use crate::packing::{self, Packing, Plain};

/// The fastest regular zstd level, which saves bandwidth at little CPU cost.
const ZSTD_LEVEL: i32 = 1;

/// An extent in the form in which it is transferred.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Carried {
    /// Uncompressed.
    Plain(Extent),
    /// Compressed.
    Packed(Packed),
}

/// Compresses extents one at a time. Uses about a megabyte of memory after first use.
pub struct Packer {
    compression: Compression,
    zstd: Option<Compressor<'static>>,
    sample: Vec<u8>,
    out: Vec<u8>,
}

impl Packer {
    /// Creates a packer for the given `compression` setting.
    pub fn new(compression: Compression) -> Self {
        Self { compression, zstd: None, sample: Vec::new(), out: Vec::new() }
    }

    /// Prepares `extent` for transfer, compressing it if worthwhile.
    pub fn pack(&mut self, extent: Extent) -> Carried {
        let Content::Data(data, hash) = &extent.content else { return Carried::Plain(extent) };
        let Ok(frame) = self.try_compress(data) else { return Carried::Plain(extent) };
        let length = data.len() as u32;
        Carried::Packed(Packed { disk: extent.disk, offset: extent.offset, length, hash: *hash, frame })
    }

    fn try_compress(&mut self, data: &[u8]) -> Result<Vec<u8>, Plain> {
        if let Some(why) = packing::by_setting(self.compression) {
            return Err(why);
        }
        self.sample.clear();
        packing::sample(data.len()).for_each(|range| self.sample.extend_from_slice(&data[range]));
        let sample = std::mem::take(&mut self.sample);
        let sampled = self.compress(&sample, sample.len());
        let verdict = packing::by_sample(data.len(), sample.len(), sampled.map_or(usize::MAX, |()| self.out.len()));
        self.sample = sample;
        match verdict {
            Packing::Plain(why) => Err(why),
            Packing::Try { most } => match self.compress(data, most) {
                Some(()) => Ok(self.out.clone()),
                None => Err(Plain::GainsNothing),
            },
        }
    }

    /// Compresses `data` into `self.out`. Returns `None` on failure, or if the result exceeds `max_bytes`.
    fn compress(&mut self, data: &[u8], max_bytes: usize) -> Option<()> {
        if self.zstd.is_none() {
            self.zstd = Compressor::new(ZSTD_LEVEL).ok();
        }
        self.out.clear();
        self.out.reserve(max_bytes);
        self.zstd.as_mut()?.compress_to_buffer(data, &mut self.out).ok()?;
        (self.out.len() <= max_bytes).then_some(())
    }
}

/// Decompresses extents one at a time.
#[derive(Default)]
pub struct Unpacker {
    zstd: Option<Decompressor<'static>>,
}

impl Unpacker {
    /// Returns `request` with its extent decompressed. Requests without a compressed extent are returned unchanged.
    pub fn whole(&mut self, request: DataRequest) -> Result<DataRequest, Refusal> {
        Ok(match request {
            DataRequest::ExtentPacked(packed) => DataRequest::Extent(self.unpack(&packed)?),
            other => other,
        })
    }

    /// Decompresses an extent. The claimed length is validated before allocating, and limits the output. The caller
    /// must verify the hash, as for any other extent.
    pub fn unpack(&mut self, packed: &Packed) -> Result<Extent, Refusal> {
        let length = packed.length as usize;
        let extent_error = |why: &str| {
            let message = format!("compressed extent of disk {} at {} (+{length}) {why}", packed.disk, packed.offset);
            Refusal::new(Class::Refused, codes::BAD_EXTENT, message)
                .field("extent")
                .remedy("send the extent as one zstd frame")
        };
        if length == 0 || length > EXTENT_MAX {
            return Err(extent_error(&format!("does not have 1 to {EXTENT_MAX} bytes")));
        }
        if self.zstd.is_none() {
            self.zstd = Decompressor::new().ok();
        }
        let Some(zstd) = self.zstd.as_mut() else {
            return Err(extent_error("cannot be decompressed because the host is out of memory"));
        };
        let mut data = Vec::with_capacity(length);
        match zstd.decompress_to_buffer(&packed.frame, &mut data) {
            Ok(_) if data.len() == length => {}
            Ok(_) => return Err(extent_error(&format!("has {} bytes", data.len()))),
            Err(error) => return Err(extent_error(&format!("is not a zstd frame of that length: {error}"))),
        }
        Ok(Extent { disk: packed.disk, offset: packed.offset, content: Content::Data(data, packed.hash) })
    }
}

/// Decompresses a zstd buffer that is not an extent. Returns `None` if it is invalid or expands beyond `max_bytes`.
pub fn unpack_block(block: &[u8], max_bytes: usize) -> Option<Vec<u8>> {
    let mut plain = Vec::with_capacity(max_bytes);
    Decompressor::new().ok()?.decompress_to_buffer(block, &mut plain).ok()?;
    Some(plain)
}

impl From<Carried> for DataRequest {
    fn from(carried: Carried) -> Self {
        match carried {
            Carried::Plain(extent) => Self::Extent(extent),
            Carried::Packed(packed) => Self::ExtentPacked(packed),
        }
    }
}

/// Returns the transferred payload size of the extent in `request`.
pub fn carried_bytes(request: &DataRequest) -> usize {
    match request {
        DataRequest::Extent(Extent { content: Content::Data(data, _), .. }) => data.len(),
        DataRequest::ExtentPacked(packed) => packed.frame.len(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::extent;
    use landfall_kit::content::random_bytes;

    fn text(length: usize) -> Vec<u8> {
        (0u32..).flat_map(|line| format!("{line}: the same words in every line\n").into_bytes()).take(length).collect()
    }

    fn packed(packer: &mut Packer, data: Vec<u8>) -> Option<Packed> {
        match packer.pack(extent::data(3, 1 << 30, data)) {
            Carried::Packed(packed) => Some(packed),
            Carried::Plain(_) => None,
        }
    }

    #[test]
    fn compressible_extent_is_compressed_and_round_trips() {
        let (mut packer, mut unpacker) = (Packer::new(Compression::Auto), Unpacker::default());
        for length in [1536, 4096, 65_536, 200_704, EXTENT_MAX] {
            let whole = extent::data(3, 1 << 30, text(length));
            let packed = packed(&mut packer, text(length)).unwrap();
            assert!(packed.frame.len() < length / 2, "{length}: {}", packed.frame.len());
            assert_eq!(unpacker.unpack(&packed).unwrap(), whole);
        }
    }

    #[test]
    fn incompressible_extent_is_sent_uncompressed_after_sampling() {
        let mut packer = Packer::new(Compression::Auto);
        for length in [1536, 4096, EXTENT_MAX] {
            assert_eq!(packer.try_compress(&random_bytes(length, 7)), Err(Plain::SampleGainsNothing));
        }
        // A misleading sample: the sampled ranges are compressible text, and the rest is random.
        let mut mixed = random_bytes(EXTENT_MAX, 8);
        let words = text(EXTENT_MAX);
        packing::sample(EXTENT_MAX).for_each(|range| mixed[range.clone()].copy_from_slice(&words[range]));
        assert_eq!(packer.try_compress(&mixed), Err(Plain::GainsNothing));
        assert_eq!(packed(&mut packer, mixed), None);
        assert_eq!(packed(&mut Packer::new(Compression::Off), text(4096)), None);
        let zero = Extent { disk: 0, offset: 0, content: Content::Zero(1 << 20) };
        assert_eq!(packer.pack(zero.clone()), Carried::Plain(zero));
    }

    #[test]
    fn compressed_frame_with_oversize_or_wrong_length_is_refused() {
        let mut unpacker = Unpacker::default();
        let good = packed(&mut Packer::new(Compression::Auto), text(EXTENT_MAX)).unwrap();
        // 64 MiB of zeroes in a few kilobytes.
        let bomb = zstd::bulk::compress(&vec![0; 64 << 20], ZSTD_LEVEL).unwrap();
        let cut = good.frame[..good.frame.len() - 1].to_vec();
        for (length, frame) in [
            (EXTENT_MAX as u32, bomb.clone()),
            (64 << 20, bomb),
            (u32::MAX, good.frame.clone()),
            (0, good.frame.clone()),
            (good.length - 1, good.frame.clone()),
            (good.length, cut),
            (good.length, Vec::new()),
            (good.length, random_bytes(1000, 1)),
        ] {
            let refusal = unpacker.unpack(&Packed { length, frame, ..good.clone() }).unwrap_err();
            assert_eq!((refusal.code.as_str(), refusal.field.as_deref()), ("bad_extent", Some("extent")), "{refusal}");
        }
        unpacker.unpack(&good).unwrap();
    }
}
