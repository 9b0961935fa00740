//! Decides from a small sample whether to compress an extent, so that incompressible data costs almost no CPU time.

use std::ops::Range;

use landfall_proto::model::Compression;

/// Minimum sample size. In a smaller sample, the zstd frame overhead would hide any gain.
const MIN_SAMPLE_BYTES: usize = 1024;

/// Maximum sample size: 1/32 of the largest extent, which costs a few percent of the time to hash that extent.
const MAX_SAMPLE_BYTES: usize = 16 * 1024;

/// The ratio of an extent's size to its sample's size.
const SAMPLE_DIVISOR: usize = 32;

/// Size of one chunk of a sample. Chunks come from several offsets, since the kind of data can vary within an extent.
const SAMPLE_CHUNK_BYTES: usize = 4 * 1024;

/// The reason why an extent is sent uncompressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plain {
    /// The setting `compression` is `off`.
    Off,
    /// The sample shrank by less than an eighth.
    SampleGainsNothing,
    /// The sample compressed well, but the whole extent shrank by less than a sixteenth.
    GainsNothing,
}

/// The decision whether to compress an extent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packing {
    /// Compress the extent, and send the result if it is small enough.
    Try {
        /// The largest compressed size that is worth sending.
        most: usize,
    },
    /// Send the extent uncompressed.
    Plain(Plain),
}

/// Returns the ranges to sample from an extent of `length` bytes: evenly spread, sorted and disjoint.
pub fn sample(length: usize) -> impl Iterator<Item = Range<usize>> {
    let total = (length / SAMPLE_DIVISOR).clamp(MIN_SAMPLE_BYTES, MAX_SAMPLE_BYTES).min(length);
    let pieces = total.div_ceil(SAMPLE_CHUNK_BYTES).max(1);
    let (piece, stride) = (total / pieces, length / pieces);
    (0..pieces).map(move |number| number * stride..number * stride + piece)
}

/// Decides whether to compress an extent of `length` bytes whose sample shrank from `sampled` to `packed` bytes.
pub fn by_sample(length: usize, sampled: usize, packed: usize) -> Packing {
    if packed.saturating_mul(8) > sampled.saturating_mul(7) {
        return Packing::Plain(Plain::SampleGainsNothing);
    }
    Packing::Try { most: length - length / 16 }
}

/// Returns the reason not to compress if the setting disables compression, or `None` if the sample decides.
pub fn by_setting(compression: Compression) -> Option<Plain> {
    match compression {
        Compression::Off => Some(Plain::Off),
        Compression::Auto => None,
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::message::data::EXTENT_MAX;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn compression_sample_is_small_and_spread_over_the_extent() {
        for length in [1, 512, 1536, 4096, 8192, 65_536, 200_000, 300_001, EXTENT_MAX] {
            let ranges: Vec<_> = sample(length).collect();
            assert!(ranges.windows(2).all(|pair| pair[0].end <= pair[1].start), "{length}: {ranges:?}");
            assert!(ranges.last().unwrap().end <= length, "{length}: {ranges:?}");
            let total: usize = ranges.iter().map(ExactSizeIterator::len).sum();
            let most = if length <= MIN_SAMPLE_BYTES { length } else { (length / 2).max(MIN_SAMPLE_BYTES) };
            assert!(total > 0 && total <= most && total <= MAX_SAMPLE_BYTES, "{length}: {total}");
        }
        let longest: Vec<_> = sample(EXTENT_MAX).collect();
        assert_eq!((longest.len(), longest[3].start), (4, EXTENT_MAX / 4 * 3));
    }

    #[test]
    fn compression_is_tried_if_sample_saves_an_eighth_and_must_save_a_sixteenth() {
        assert_eq!(by_sample(65_536, 1024, 896), Packing::Try { most: 61_440 });
        assert_eq!(by_sample(65_536, 1024, 897), Packing::Plain(Plain::SampleGainsNothing));
        assert_eq!(by_setting(Compression::Off), Some(Plain::Off));
        assert_eq!(by_setting(Compression::Auto), None);
    }

    proptest! {
        #[test]
        fn compression_sample_stays_within_extent_and_output_limit_is_below_input_size(
            length in 1..=EXTENT_MAX,
            packed in 0usize..20_000,
        ) {
            let ranges: Vec<_> = sample(length).collect();
            prop_assert!(ranges.windows(2).all(|pair| pair[0].end <= pair[1].start));
            prop_assert!(ranges.last().is_some_and(|last| last.end <= length));
            let sampled: usize = ranges.iter().map(ExactSizeIterator::len).sum();
            prop_assert!((1..=MAX_SAMPLE_BYTES).contains(&sampled));
            match by_sample(length, sampled, packed) {
                Packing::Try { most } => prop_assert!(packed < sampled && (most < length || length < 16)),
                Packing::Plain(_) => prop_assert!(packed * 8 > sampled * 7),
            }
        }
    }
}
