//! Histories with realistic limits: guests that change more than a spool holds, and links that need many intervals to
//! send it.

use std::path::PathBuf;

use landfall_replica::image::space::STATE_BYTES;

use super::world::INTERVAL;
use super::{History, STEPS, VMS, run_history};
use crate::hypervisor::images::NOISE_EVERY;
use crate::seeds::each_seed;

/// The space that a host may have left for spools and indexes. A busy guest changes 56 KiB of a disk at a time.
const FREE_BYTES: [u64; 4] = [70 << 10, 100 << 10, 200 << 10, 1 << 30];
/// The possible link bandwidths, in bytes per second.
const RATES: [u32; 4] = [3_000, 6_000, 20_000, 10_000_000];

impl History {
    /// Makes the guests busy: they replace their random data after this many `writes`.
    pub(super) fn with_busy_guests(self, writes: usize) -> Self {
        NOISE_EVERY.set(writes).unwrap();

        self
    }

    pub(super) fn data_dirs(&self) -> Vec<PathBuf> {
        self.hypervisors().hosts.iter().map(|host| host.root.join("data")).collect()
    }

    /// Keeps only the newest point. Change sets then overwrite it in place, which a batch must never do.
    async fn keep_only_the_newest_point(&mut self) {
        self.run_until_success(self.world.hosts_of(1)[0], "settings set rewind=off keep_days=0").await;
        for vm in VMS {
            self.run_until_success(0, &format!("vm set {vm} --recovery-points 0")).await;
        }
        self.pass(3 * INTERVAL).await;
    }

    fn draw_resource_limits(&self) {
        let rate = self.random.one_of(RATES).unwrap();
        self.world.limit_bandwidth(rate);
        let limits: Vec<u64> = self.world.nodes.iter().map(|_| self.random.one_of(FREE_BYTES).unwrap()).collect();
        for (folder, free) in self.data_dirs().iter().zip(&limits) {
            self.world.filesystems.limit(folder, Some(STATE_BYTES + free));
        }
        self.record(&format!("the links carry {rate} bytes/s, and the hosts have {limits:?} bytes free"));
    }

    async fn random_event_with_limits(&mut self) -> bool {
        match self.random.below(10) {
            0 => {
                self.draw_resource_limits();
                true
            }
            1 | 2 => self.random_fault().await,
            3 => self.random_disk_event().await,
            _ => self.random_event().await,
        }
    }
}

async fn tight_history(seed: u64) -> String {
    let is_hard = seed % 2 == 1;
    run_history(History::drawn(seed).with_busy_guests(if is_hard { 3 } else { 16 }), async |history| {
        if is_hard {
            history.keep_only_the_newest_point().await;
        }
        history.draw_resource_limits();
        for _ in 0..STEPS {
            history.step(History::random_event_with_limits).await;
        }
        history.world.net.widen_all();
        history.data_dirs().iter().for_each(|folder| history.world.filesystems.limit(folder, None));
        history.end().await;
    })
    .await
}

#[test]
fn no_write_is_lost_with_low_disk_space_and_slow_links() {
    each_seed("sites::resource_limits::no_write_is_lost_with_low_disk_space_and_slow_links", 2, tight_history);
}
