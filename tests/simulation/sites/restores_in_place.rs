//! Histories of a restore without enough space for its log. The seed chooses when and how its batches are disturbed.

use std::time::Duration;

use landfall_kit::ledger::{Content, Disks};
use landfall_proto::model::RunStep;
use landfall_replica::folder::manifest::PointEntry;
use tokio::time::sleep;

use super::commands::date;
use super::invariants::{points_in, read_point};
use super::world::{INTERVAL, MINUTE, SiteShape};
use super::{History, run_history};
use crate::seeds::each_seed;

const HOME: usize = 0;
const AWAY: usize = 1;
const DB: usize = 0;

/// The storage location gets twice this: enough for one batch, but not for the whole log of 368 KiB.
pub(super) const LOW_FREE_BYTES: u64 = 170 << 10;

impl History {
    fn step_of_restore(&self) -> Option<RunStep> {
        Some(self.world.state(HOME)?.runs.restore_of(self.id(DB))?.2.progress.step)
    }

    /// The newest point of the database at the other site, which must have one host.
    fn newest_point_away(&self) -> (PointEntry, Disks) {
        let host = self.world.hosts_of(AWAY)[0];
        let folder = self.hypervisors().hosts[host].storage().join(self.id(DB).to_string());
        let point = points_in(&folder).pop().unwrap();
        let disks = read_point(&folder, &point).unwrap();
        (point, disks)
    }

    /// The listed time of that point, in RFC 3339. The other site caps it at the point's arrival.
    async fn newest_time_away(&self) -> String {
        let points = self.world.read(self.world.hosts_of(AWAY)[0], "point list db").await;
        points.as_array().unwrap().last().unwrap()["taken_at"].as_str().unwrap().to_owned()
    }

    /// Stops the guests' writes, and waits until the other site has them all.
    pub(super) async fn quiesce_guests(&mut self) {
        self.hypervisors().hosts[0].are_guests_idle = true;
        self.pass(2 * INTERVAL).await;
    }

    async fn until_written_in_place(&mut self) {
        let deadline = self.now() + 10 * MINUTE;
        while self.step_of_restore() < Some(RunStep::Released) {
            assert!(self.now() < deadline, "the restore writes nothing");
            sleep(Duration::from_millis(1)).await;
        }
        let away = self.world.state(AWAY).unwrap();
        let mut labels = away.vm(self.id(DB)).labels(Default::default());
        assert!(labels.any(|label| label.text.contains("target")), "the point that it needs may expire");
    }
}

async fn history(seed: u64) -> String {
    let shapes = [1, 3].map(|hosts| SiteShape { hosts, shares_storage: false });
    let history = History::new(seed, &shapes, vec![[0, 1]]).with_busy_guests(3);
    history.world.filesystems.add_storage(&history.hypervisors().hosts[0].images);
    run_history(history, async |history| {
        if !history.world.filesystems.is_mounted() {
            return;
        }
        history.run_command_at_site(AWAY, "settings set rewind=8h").await;
        history.pass(2 * INTERVAL).await;
        let line = format!("vm restore db --before {} --yes", date(history.now()));
        history.pass(4 * INTERVAL).await;
        history.limit_home(Some(LOW_FREE_BYTES));

        let run = |history: &History| history.hypervisors().hosts[0].domains[&history.id(DB)].run;
        let before = run(history);
        let refused = history.run_command_at_site(HOME, &line).await;
        assert!(refused.code == Some(1) && refused.stderr.contains("--in-place"), "{refused:?}");
        assert_eq!(run(history), before, "the VM was stopped for a restore that lacked disk space");

        history.world.limit_bandwidth(20_000);
        history.run_command_at_site(HOME, &format!("{line} --in-place --no-wait")).await;
        let arrivals = history.arrivals;
        history.until_written_in_place().await;
        sleep(Duration::from_millis(history.random.below(12_000) as u64)).await;
        match seed % 4 {
            0 => history.lose_host(0).await,
            1 => history.lose(AWAY).await,
            2 => history.disturb().await,
            _ => {}
        }
        history.start_any();
        history.pause(&[0, 8, 40]).await;
        history.repair(1, true).await;
        assert!(history.wait_until(30 * MINUTE, |history| history.arrivals > arrivals).await, "it is not restored");
        history.limit_home(None);
        history.world.net.widen_all();
        history.end().await;
    })
    .await
}

#[test]
fn in_place_restore_reaches_its_target_despite_faults() {
    each_seed("sites::restores_in_place::in_place_restore_reaches_its_target_despite_faults", 2, history);
}

#[test]
fn in_place_restore_reaches_its_target_despite_faults_in_further_histories() {
    each_seed(
        "sites::restores_in_place::in_place_restore_reaches_its_target_despite_faults_in_further_histories",
        14,
        |seed| history(seed + 2),
    );
}

/// Odd seeds restore in place.
async fn replication_after_a_restore(seed: u64) -> String {
    let shapes = [1, 1].map(|hosts| SiteShape { hosts, shares_storage: false });
    let history = History::new(seed, &shapes, vec![[0, 1]]).with_busy_guests(3);
    history.world.filesystems.add_storage(&history.hypervisors().hosts[0].images);
    run_history(history, async |history| {
        let in_place = seed % 2 == 1;
        if in_place && !history.world.filesystems.is_mounted() {
            return;
        }
        history.quiesce_guests().await;
        let target = history.world.read(0, "point create db").await["point"].clone();
        let (_, clean) = history.newest_point_away();
        history.hypervisors().hosts[0].are_guests_idle = false;
        history.pass(6 * INTERVAL).await;
        history.quiesce_guests().await;
        let (replaced, dirty) = history.newest_point_away();
        let replaced_at = history.newest_time_away().await;
        assert_ne!(dirty, clean);

        let mut line = format!("vm restore db --point {target} --yes");
        if in_place {
            history.limit_home(Some(LOW_FREE_BYTES));
            let refused = history.run_command_at_site(HOME, &line).await;
            assert!(refused.code == Some(1) && refused.stderr.contains("--in-place"), "{refused:?}");
            line += " --in-place";
        }
        let arrivals = history.arrivals;
        history.expect(HOME, &format!("{line} --no-wait"), 0).await;
        assert!(history.wait_until(10 * MINUTE, |history| history.arrivals > arrivals).await, "it is not restored");
        history.limit_home(None);
        assert!(history.wait_until(2 * MINUTE, History::is_idle).await, "the restore does not end");
        let (newest, content) = history.newest_point_away();
        // A guest writes once when it starts, so the point is not exactly the target.
        let running = history.hypervisors().ledger.disks_on(DB, 0).clone();
        assert_eq!(content, running);
        let writes = |disks: &Disks| -> Content { disks.values().flatten().copied().collect() };
        assert!(writes(&content).is_disjoint(&(&writes(&dirty) - &writes(&clean))), "replaced writes are back");
        assert!(newest.sequence > replaced.sequence, "{newest:?}");
        assert!(history.newest_time_away().await > replaced_at, "the point has an old arrival time");

        history.hypervisors().hosts[0].are_guests_idle = false;
        let flows = |history: &History| history.newest_point_away().1 != content;
        assert!(history.wait_until(6 * INTERVAL, flows).await, "replication waits for a resync");
    })
    .await
}

#[test]
fn restored_state_becomes_newest_point_and_replication_continues() {
    each_seed(
        "sites::restores_in_place::restored_state_becomes_newest_point_and_replication_continues",
        2,
        replication_after_a_restore,
    );
}
