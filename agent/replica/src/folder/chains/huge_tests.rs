//! The files of a disk of 8 TiB, whose clusters are larger than a block.

use landfall_kit::content::random_bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::chain::{self, Overlay, PointDisk};
use crate::folder::layout::Layout;
use crate::image::{Readable, file_system::probe};

const BYTES: u64 = (8 << 40) + 4608;
const WINDOW: usize = (512 << 10) + 512;
/// At the start, across the border of two tables of the base, and at the end.
const STARTS: [u64; 3] = [0, (512 << 30) - (256 << 10), BYTES - WINDOW as u64];

#[test]
fn random_writes_to_8_tib_disk_preserve_adjacent_blocks_across_merges() {
    let folder = tempfile::tempdir().unwrap();
    let layout = Layout::new(folder.path());
    let mut random = StdRng::seed_from_u64(1);
    let mut model = STARTS.map(|_| vec![0; WINDOW]);
    chain::create_base(&layout.path("0"), BYTES).unwrap();
    for layer in 1..30 {
        let overlay = Overlay::create(&layout, &layer.to_string(), &(layer - 1).to_string(), BYTES).unwrap();
        for _ in 0..12 {
            let window = random.random_range(0..STARTS.len());
            let start = random.random_range(0..WINDOW.div_ceil(4096)) * 4096;
            let part = &mut model[window][start..WINDOW.min(start + (4096 << random.random_range(0..6)))];
            if random.random_bool(0.3) {
                part.fill(0);
                overlay.zero(STARTS[window] + start as u64, part.len() as u64).unwrap();
            } else {
                part.copy_from_slice(&random_bytes(part.len(), random.random()));
                overlay.write(STARTS[window] + start as u64, part).unwrap();
            }
        }
        overlay.finish().unwrap();
        if layer > 2 {
            let merged = chain::merge(&layout, &(layer - 3).to_string(), &(layer - 2).to_string()).unwrap();
            std::fs::rename(merged, layout.path(&(layer - 2).to_string())).unwrap();
        }
        let disk = PointDisk::open(&layout, &layer.to_string(), BYTES).unwrap();
        for (start, wanted) in STARTS.into_iter().zip(&model) {
            let mut found = vec![1; WINDOW];
            disk.read_at(start, &mut found).unwrap();
            assert!(found == *wanted, "layer {layer}, at {start}");
        }
    }
}

#[test]
fn reported_maximum_file_size_is_the_exact_file_system_limit() {
    let folder = tempfile::tempdir().unwrap();
    let largest = probe::largest_file(folder.path()).unwrap();
    let file = tempfile::tempfile_in(folder.path()).unwrap();
    file.set_len(largest).unwrap();
    assert!(file.set_len(largest + 1).is_err(), "{largest}");
}
