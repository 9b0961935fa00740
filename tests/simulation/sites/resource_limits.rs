//! Histories with real proportions: guests that change more than a spool holds, and lines on which that lasts many intervals.

use std::path::PathBuf;

use landfall_replica::image::room::STATE_BYTES;

use super::world::INTERVAL;
use super::{History, STEPS, VMS, live};
use crate::hypervisor::images::NOISE_EVERY;
use crate::seeds::each_seed;

/// The room that a host may have left for spools and indexes. A busy guest changes 56 KiB of a disk at a time.
const ROOMS: [u64; 4] = [70 << 10, 100 << 10, 200 << 10, 1 << 30];
/// The bytes that a line may carry in a second.
const RATES: [u32; 4] = [3_000, 6_000, 20_000, 10_000_000];

impl History {
    /// Its guests replace their noise after so many `writes`.
    pub(super) fn with_busy_guests(self, writes: usize) -> Self {
        NOISE_EVERY.set(writes).unwrap();

        self
    }

    pub(super) fn data_dirs(&self) -> Vec<PathBuf> {
        self.hypervisors().hosts.iter().map(|host| host.root.join("data")).collect()
    }

    /// Change sets then overwrite that point, which no part may.
    async fn keep_only_the_newest_point(&mut self) {
        self.must(self.world.hosts_of(1)[0], "settings set rewind=off").await;
        for vm in VMS {
            self.must(0, &format!("vm set {vm} --recovery-points 0")).await;
        }
        self.pass(3 * INTERVAL).await;
    }

    fn draw_proportions(&self) {
        let rate = self.random.one_of(RATES).unwrap();
        self.world.narrow_lines(rate);
        let rooms: Vec<u64> = self.world.nodes.iter().map(|_| self.random.one_of(ROOMS).unwrap()).collect();
        for (folder, room) in self.data_dirs().iter().zip(&rooms) {
            self.world.ground.limit(folder, Some(STATE_BYTES + room));
        }
        self.record(&format!("the lines carry {rate} bytes a second, and the hosts have room for {rooms:?}"));
    }

    async fn anything_of_any_size(&mut self) -> bool {
        match self.random.below(10) {
            0 => {
                self.draw_proportions();
                true
            }
            1 | 2 => self.accident().await,
            3 => self.something_about_disks().await,
            _ => self.anything().await,
        }
    }
}

async fn tight_history(seed: u64) -> String {
    let is_hard = seed % 2 == 1;
    live(History::drawn(seed).with_busy_guests(if is_hard { 3 } else { 16 }), async |history| {
        if is_hard {
            history.keep_only_the_newest_point().await;
        }
        history.draw_proportions();
        for _ in 0..STEPS {
            history.step(History::anything_of_any_size).await;
        }
        history.world.net.widen_all();
        history.data_dirs().iter().for_each(|folder| history.world.ground.limit(folder, None));
        history.end().await;
    })
    .await
}

#[test]
fn no_write_is_lost_with_low_disk_space_and_slow_links() {
    each_seed("sites::resource_limits::no_write_is_lost_with_low_disk_space_and_slow_links", 2, tight_history);
}
