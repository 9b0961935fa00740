//! Histories of a restore whose log fits nowhere. The seed chooses when its parts are disturbed, and how.

use std::time::Duration;

use landfall_proto::model::RunStep;
use tokio::time::sleep;

use super::commands::date;
use super::world::{INTERVAL, MINUTE, SiteShape};
use super::{History, live};
use crate::seeds::each_seed;

const HOME: usize = 0;
const AWAY: usize = 1;
const DB: usize = 0;

/// The storage location gets twice this: enough for one part, but not for the whole log of 368 KiB.
const TIGHT_ROOM: u64 = 170 << 10;

impl History {
    fn step_of_restore(&self) -> Option<RunStep> {
        Some(self.world.state(HOME)?.site.restore_of(self.id(DB))?.2.progress.step)
    }

    async fn until_written_in_place(&mut self) {
        let deadline = self.now() + 10 * MINUTE;
        while self.step_of_restore() < Some(RunStep::Released) {
            assert!(self.now() < deadline, "the restore writes nothing");
            sleep(Duration::from_millis(1)).await;
        }
        let away = self.world.state(AWAY).unwrap();
        let mut labels = away.site.labels_of(self.id(DB), Default::default());
        assert!(labels.any(|label| label.text.contains("target")), "the point that it needs may expire");
    }
}

async fn history(seed: u64) -> String {
    let shapes = [1, 3].map(|hosts| SiteShape { hosts, shares_storage: false });
    let history = History::new(seed, &shapes, vec![[0, 1]]).with_busy_guests(3);
    history.world.ground.add_storage(&history.hypervisors().hosts[0].images);
    live(history, async |history| {
        if !history.world.ground.is_mounted() {
            return;
        }
        history.type_at_site(AWAY, "settings set rewind=8h").await;
        history.pass(2 * INTERVAL).await;
        let line = format!("vm restore db --before {} --yes", date(history.now()));
        history.pass(4 * INTERVAL).await;
        history.limit_home(Some(TIGHT_ROOM));

        let run = |history: &History| history.hypervisors().hosts[0].domains[&history.id(DB)].run;
        let before = run(history);
        let refused = history.type_at_site(HOME, &line).await;
        assert!(refused.code == Some(1) && refused.stderr.contains("--in-place"), "{refused:?}");
        assert_eq!(run(history), before, "the VM was stopped for a restore that had no room");

        history.world.narrow_lines(20_000);
        history.type_at_site(HOME, &format!("{line} --in-place --no-wait")).await;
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
fn a_restore_in_place_ends_at_its_point_whatever_breaks() {
    each_seed("sites::restores_in_place::a_restore_in_place_ends_at_its_point_whatever_breaks", 2, history);
}

#[test]
fn it_ends_so_in_further_histories() {
    each_seed("sites::restores_in_place::it_ends_so_in_further_histories", 14, |seed| history(seed + 2));
}
