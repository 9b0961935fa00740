//! Power cuts while a base image's tables are extended for a disk that has grown.

use std::path::Path;

use landfall_kit::power::{PowerCuts, Workload};
use landfall_proto::Refusal;
use landfall_replica::folder::chain::{self, Overlay, PointDisk};
use landfall_replica::folder::layout::Layout;
use landfall_replica::image::{Readable, durable};
use rand_chacha::ChaCha12Rng;

/// The disk's growth per round. It is aligned neither to a cluster nor to a table.
const STEP: u64 = (200 << 20) + 4096;

/// A disk that grows in rounds. Each writes its number into the new last block.
struct Growing;

fn grow(layout: &Layout, rounds: &mut u64) -> Result<(), Refusal> {
    if *rounds == 0 {
        chain::create_base(&layout.path("0"), 4096)?;
    }
    loop {
        let top = rounds.to_string();
        if let [overlay, base] = chain::chain(layout, &top)?.as_slice() {
            durable::rename(&chain::merge(layout, base, overlay)?, &layout.path(overlay))?;
        }
        let next = *rounds + 1;
        let overlay = Overlay::create(layout, &next.to_string(), &top, next * STEP)?;
        overlay.write(next * STEP - 4096, &[next as u8; 4096])?;
        overlay.finish()?;
        durable::sync_folder(layout.folder())?;
        *rounds = next;
    }
}

impl Workload for Growing {
    type Acknowledged = u64;

    fn write(&mut self, folder: &Path, _: &mut ChaCha12Rng, rounds: &mut u64) {
        let refusal = grow(&Layout::new(folder), rounds).unwrap_err();
        assert_eq!(refusal.code, "io_error", "{refusal}");
    }

    fn check(&mut self, folder: &Path, rounds: &u64) -> Result<(), String> {
        for round in 1..=*rounds {
            let mut found = [9; 8192];
            PointDisk::open(&Layout::new(folder), &rounds.to_string(), rounds * STEP)
                .and_then(|disk| disk.read_at(round * STEP - 8192, &mut found))
                .map_err(|refusal| refusal.to_string())?;
            if found[..] != [[0; 4096], [round as u8; 4096]].concat() {
                return Err(format!("the end of round {round} of {rounds} has changed"));
            }
        }
        Ok(())
    }
}

#[test]
fn growing_base_image_survives_power_cuts() {
    let cuts = PowerCuts { cuts: 4 * crate::cuts(), operations: 1..=80, ..PowerCuts::thirty(7) };
    let Some(survived) = cuts.run("growing_base_image_survives_power_cuts", &mut Growing).unwrap() else { return };
    assert!(survived.toll.pages_dropped > 0, "{survived:?}");
}
