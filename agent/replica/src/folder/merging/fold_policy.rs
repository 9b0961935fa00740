//! Decides from their sizes which overlays of a chain to fold (combine into one overlay). Performs no I/O.
//!
//! Folding shortens a chain and frees superseded blocks, but rewrites data. A file is therefore folded only into a much
//! larger result, so each byte is written only a few times however long the chain lives.

use std::ops::Range;

/// Minimum number of overlays per fold. Smaller folds would rewrite the same data too often.
const FOLD_LAYERS_MIN: usize = 4;
/// Maximum number of overlays between two points. Above this, the newest are folded regardless of size.
const UNFOLDED_LAYERS_MAX: usize = 16;
/// Number of overlays to fold when there are too many between two points.
const FORCED_FOLD_LAYERS: usize = 8;
/// An overlay of at least this size is folded only once it is a small fraction of the fold's input.
const LARGE_OVERLAY_BYTES: u64 = 64 << 20;
/// Minimum ratio of a fold's input to a large overlay in it. A thousand equal overlays are then written three times.
const LARGE_FOLD_RATIO: u64 = 6;

/// One overlay of a chain.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Layer {
    pub(super) bytes: u64,
    /// A point or another chain refers to the file, so it remains even if its data is folded into a file above.
    pub(super) is_needed: bool,
    /// The file must not be replaced at the moment.
    pub(super) is_fixed: bool,
    /// Another merge or fold is using the file.
    pub(super) is_busy: bool,
    /// Folding this file with the unneeded files below it is worthwhile if they total at most this many bytes.
    /// `u64::MAX` forces the fold.
    pub(super) allowance: u64,
}

/// The overlays of a chain, topmost first, and the disk space limits for folding them.
#[derive(Debug)]
pub(super) struct OverlayStack {
    pub(super) layers: Vec<Layer>,
    pub(super) disk_bytes: u64,
    /// Space available to a fold that afterwards frees at least as much.
    pub(super) free_space: u64,
    /// Space available to a fold that is not urgent, or that crosses needed files and so does not free that space
    /// again. The rest is left for change sets and guests.
    pub(super) spare_space: u64,
}

impl OverlayStack {
    fn total_bytes(&self, window: &Range<usize>) -> u64 {
        self.layers[window.clone()].iter().map(|layer| layer.bytes).sum()
    }

    fn largest_bytes(&self, window: &Range<usize>) -> u64 {
        self.layers[window.clone()].iter().map(|layer| layer.bytes).max().unwrap_or(0)
    }

    /// Returns the size of an overlay that covers the whole disk, including its tables.
    fn full_bytes(&self) -> u64 {
        self.disk_bytes + self.disk_bytes / 64 + (1 << 20)
    }

    /// Returns the maximum number of bytes that folding `window` writes.
    pub(super) fn cost(&self, window: &Range<usize>) -> u64 {
        self.total_bytes(window).min(self.full_bytes())
    }

    fn crosses_needed(&self, window: &Range<usize>) -> bool {
        self.layers[window.start + 1..window.end].iter().any(|layer| layer.is_needed)
    }

    /// Returns every range of layers that can be folded now.
    fn foldable_windows(&self) -> impl Iterator<Item = Range<usize>> {
        let tops = (0..self.layers.len()).filter(|top| !self.layers[*top].is_fixed);
        let windows_from = |top: usize| {
            let idle = self.layers[top..].iter().take_while(|layer| !layer.is_busy).count();
            (2..=idle).map(move |count| top..top + count)
        };
        let space_for =
            |window: &Range<usize>| if self.crosses_needed(window) { self.spare_space } else { self.free_space };
        tops.flat_map(windows_from).filter(move |window| self.cost(window) <= space_for(window))
    }

    /// Returns the longest range of layers that is worth the cost of folding.
    pub(super) fn due_fold(&self) -> Option<Range<usize>> {
        let is_due = |window: &Range<usize>| {
            let total = self.total_bytes(window);

            let is_affordable = self.cost(window) <= self.spare_space;
            let is_half_superseded = total >= 2 * self.full_bytes() && window.len() >= FOLD_LAYERS_MIN;
            let is_worthwhile = total <= self.layers[window.start].allowance
                || total >= LARGE_FOLD_RATIO * self.largest_bytes(window).max(LARGE_OVERLAY_BYTES)
                || is_half_superseded
                || self.small_fold_length(window.start) == Some(window.len());
            self.layers[window.start].allowance == u64::MAX || (is_worthwhile && is_affordable)
        };
        self.foldable_windows().filter(|window| !self.crosses_needed(window)).filter(is_due).max_by_key(Range::len)
    }

    /// Returns how many small overlays to fold starting at `top`, which must be directly below a needed file.
    fn small_fold_length(&self, top: usize) -> Option<usize> {
        self.layers[..top].last().filter(|above| above.is_needed)?;
        let is_small = |layer: &&Layer| !layer.is_needed && !layer.is_busy && layer.bytes < LARGE_OVERLAY_BYTES;
        count_to_fold(&self.layers[top..].iter().take_while(is_small).map(|layer| layer.bytes).collect::<Vec<_>>())
    }

    /// Returns the cheapest fold for a chain that is too long.
    ///
    /// Unless the fold is urgent, no file may be over 60% of its input: such a file would be rewritten for each new
    /// overlay.
    pub(super) fn shortening_fold(&self, is_urgent: bool) -> Option<Range<usize>> {
        let is_balanced = |window: &Range<usize>| 5 * self.largest_bytes(window) <= 3 * self.total_bytes(window);
        // A fold across needed files counts double, because their space is not freed afterwards.
        let price = |window: &Range<usize>| self.cost(window) * if self.crosses_needed(window) { 2 } else { 1 };
        let balanced =
            self.foldable_windows().filter(|window| is_balanced(window) && self.cost(window) <= self.spare_space);
        let best = balanced.min_by_key(|window| (window.len() < FOLD_LAYERS_MIN, price(window)));
        best.or_else(|| self.foldable_windows().filter(|_| is_urgent).min_by_key(price))
    }
}

/// Returns how many of the newest overlays between two points to fold, given their `sizes`, newest first.
///
/// An older overlay is included if it is at most 1.5 times as large as the newer ones together. Each time a byte is
/// rewritten, its overlay therefore grows by at least two thirds, unless data has been superseded.
fn count_to_fold(sizes: &[u64]) -> Option<usize> {
    let (mut count, mut total) = (0, 0_u64);
    for size in sizes {
        if count > 0 && *size > total.saturating_add(total / 2) {
            break;
        }
        (count, total) = (count + 1, total.saturating_add(*size));
    }
    match sizes.len() > UNFOLDED_LAYERS_MAX {
        _ if count >= FOLD_LAYERS_MIN => Some(count),
        true => Some(FORCED_FOLD_LAYERS),
        false => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Folds as the store does, and returns the longest chain and the write amplification.
    fn day(size: impl Fn(u64) -> u64, grown: impl Fn(u64) -> u64) -> (usize, f64) {
        let (mut chain, mut longest, mut written, mut came) = (Vec::<u64>::new(), 0, 0, 0);
        for number in 0..2880 {
            came += size(number);
            chain.insert(0, size(number));
            if let Some(count) = count_to_fold(&chain) {
                let folded = grown(chain.drain(..count).sum());
                written += folded;
                chain.insert(0, folded);
            }
            longest = longest.max(chain.len());
        }
        (longest, written as f64 / came as f64)
    }

    #[test]
    fn merging_a_day_of_overlays_bounds_backing_chain_length_and_write_amplification() {
        for (name, size) in [
            ("even", (|_| 100) as fn(u64) -> u64),
            ("growing", |number| 1 + number),
            ("falling", |number| 3000 - number),
            ("bursts", |number| if number % 50 == 0 { 10_000 } else { 10 }),
            ("halving", |number| 1 << (50 - number % 50)),
        ] {
            let (longest, written) = day(size, |sum| sum);
            assert!(longest <= UNFOLDED_LAYERS_MAX + 1 && written < 8.0, "{name}: {longest} overlays, {written} times");
        }
        // The same blocks are rewritten repeatedly, so an overlay never grows beyond their size.
        let (longest, written) = day(|_| 100, |sum| sum.min(100));
        assert!(longest <= FOLD_LAYERS_MIN && written < 0.5, "{longest} overlays, {written} times");
    }

    /// Stacks `count` overlays of a disk of 3 TiB on 12 points, and returns the write amplification.
    fn series(count: u64, files_most: usize, size: impl Fn(u64) -> u64) -> f64 {
        let point = Layer { bytes: 4 << 30, is_needed: true, is_fixed: true, ..Layer::default() };
        let mut stack =
            OverlayStack { layers: vec![point; 12], disk_bytes: 3 << 40, free_space: 9 << 40, spare_space: 4 << 40 };
        let mut written = 0;
        for number in 0..count {
            stack.layers.insert(1, Layer { bytes: size(number), ..Layer::default() });
            let shortening =
                |stack: &OverlayStack| stack.shortening_fold(false).filter(|_| stack.layers.len() >= files_most);
            while let Some(window) = stack.due_fold().or_else(|| shortening(&stack)) {
                let bytes = stack.cost(&window);
                written += bytes;
                stack.layers.splice(window, [Layer { bytes, ..Layer::default() }]);
            }
            assert!(stack.layers.len() < files_most, "{stack:?}");
        }
        written as f64 / (0..count).map(size).sum::<u64>() as f64
    }

    #[test]
    fn merging_many_large_overlays_has_bounded_write_amplification() {
        let backlog = series(1000, 48, |_| 1 << 30);
        let outage = series(21 * 24, 20, |hour| (1 + hour * 7 % 5) << 30);
        let quiet = series(500, 20, |hour| if hour == 0 { 500 << 30 } else { 1 << 20 });
        assert!(backlog <= 3.0 && outage < 5.0 && quiet < 0.2, "{backlog}, {outage} and {quiet} times");
    }

    #[test]
    fn overlay_merge_is_not_scheduled_without_enough_free_space() {
        let layers = vec![Layer { bytes: 1 << 30, ..Layer::default() }; 6];
        let mut stack = OverlayStack { layers, disk_bytes: 1 << 40, free_space: 12 << 30, spare_space: 6 << 30 };
        assert_eq!(stack.due_fold(), Some(0..6));
        stack.free_space = 3 << 30;
        stack.spare_space = stack.free_space / 2;
        assert_eq!(
            [stack.due_fold(), stack.shortening_fold(false), stack.shortening_fold(true)],
            [None, None, Some(0..2)]
        );
        stack.free_space = 1 << 30;
        stack.spare_space = stack.free_space / 2;
        assert_eq!(stack.shortening_fold(true), None);
    }

    proptest! {
        #[test]
        fn overlay_merging_bounds_backing_chain_length_for_any_overlay_sizes(
            sizes in prop::collection::vec(prop_oneof![1u64..100, 1u64..1 << 40], 1..60),
        ) {
            if let Some(count) = count_to_fold(&sizes) {
                prop_assert!((FOLD_LAYERS_MIN..=sizes.len()).contains(&count));
            }
            let (longest, _) = day(|number| sizes[number as usize % sizes.len()], |sum| sum);
            prop_assert!(longest <= UNFOLDED_LAYERS_MAX + 1, "{} overlays", longest);
        }
    }
}
