//! Histories in which failed-over VMs get a new replica site over a slow link (R21). The seed selects a concurrent
//! fault.

use std::time::Duration;

use landfall_proto::model::FailoverState;
use tokio::time::sleep;

use super::commands::date;
use super::invariants::points_in;
use super::world::{INTERVAL, MINUTE, SiteShape, cap};
use super::{History, run_history};
use crate::seeds::each_seed;

const HOME: usize = 0;
const AWAY: usize = 1;
const THIRD: usize = 2;
const DB: usize = 0;

/// At this rate, initial replication takes several intervals.
const SLOW_LINK: u32 = 4_000;

const TROUBLES: u64 = 8;

impl History {
    /// The number of the database's newest point on each host of `site` that has one.
    fn newest_points(&self, site: usize) -> Vec<u64> {
        let folder = |host: usize| self.hypervisors().hosts[host].storage().join(self.id(DB).to_string());
        let newest = |host| Some(points_in(&folder(host)).pop()?.sequence);
        self.world.hosts_of(site).into_iter().filter_map(newest).collect()
    }

    fn is_reversing(&self) -> bool {
        let failover = self.world.state(AWAY).and_then(|state| state.vm(self.id(DB)).failover().cloned());
        failover.is_some_and(|failover| failover.state == FailoverState::Reversing)
    }

    /// Waits for the reversal, and checks that the third site has a point at that moment.
    async fn until_reversed(&mut self) {
        let deadline = self.now() + 60 * MINUTE;
        while self.is_reversing() {
            assert!(self.now() < deadline, "the third site gets no point");
            sleep(Duration::from_millis(50)).await;
        }
        assert!(!self.newest_points(THIRD).is_empty(), "local points stopped before the new replica site had one");
    }

    async fn meanwhile(&mut self, kind: u64) {
        let host = self.hypervisors().running(self.id(DB))[0];
        match kind {
            0 => self.until_reversed().await,
            1 => {
                self.lose_host(host).await;
                self.pass(MINUTE).await;
                let line = format!("site failover --lost-host {} --yes", self.world.nodes[host].name);
                self.run_command_at_site(AWAY, &line).await;
                assert_eq!(self.runs_at(DB, AWAY), 1, "the database does not start from its second copy");
                self.until_reversed().await;
            }
            2 => {
                self.world.kill_agent(host).await;
                self.world.start_agent(host).await;
                self.lose(THIRD).await;
                self.pass(MINUTE).await;
                self.repair_host(self.world.hosts_of(THIRD)[0]).await;
                self.until_reversed().await;
            }
            3 => {
                self.repair_host(self.world.hosts_of(HOME)[0]).await;
                self.pass(INTERVAL).await;
                self.run_command_at_site(AWAY, "site failback --yes --no-wait").await;
            }
            4 => {
                let line = format!("vm restore db --before {} --yes --no-wait", date(self.now() - INTERVAL));
                self.run_command_at_site(AWAY, &line).await;
            }
            5 => {
                self.change_disks();
                self.replace_disk().await;
                self.until_reversed().await;
            }
            6 => self.disturb().await,
            _ => self.step(History::random_outage_event).await,
        }
    }
}

async fn history(seed: u64) -> String {
    let shapes = [1, 3, 1].map(|hosts| SiteShape { hosts, shares_storage: false });
    run_history(History::new(seed, &shapes, vec![[0, 1], [1, 2], [0, 2]]).with_busy_guests(16), async |history| {
        history.lose(HOME).await;
        history.pass(INTERVAL).await;
        history.run_command_at_site(AWAY, &format!("site failover {} --yes", cap(HOME))).await;
        history.pass(2 * INTERVAL).await;
        history.world.limit_bandwidth(SLOW_LINK);
        history.run_command_at_site(AWAY, &format!("site protect --to {} --yes", cap(THIRD))).await;
        let before = history.newest_points(AWAY).into_iter().max();
        history.pass(2 * INTERVAL).await;
        let newer = history.newest_points(AWAY).into_iter().filter(|newest| Some(*newest) > before);
        assert!(
            history.is_reversing() && newer.count() == 2,
            "local points stopped before the new replica site had one"
        );
        let said = history.world.call(history.world.agents_of(AWAY)[0], "doctor").await.stdout;
        assert!(said.contains("keeps its recovery points here until"), "{said}");
        history.meanwhile(seed % TROUBLES).await;
        history.pause(&[0, 8, 40]).await;
        history.world.net.widen_all();
        history.end().await;
    })
    .await
}

#[test]
fn local_points_continue_until_new_replica_site_has_a_point() {
    each_seed("sites::destinations::local_points_continue_until_new_replica_site_has_a_point", 2, history);
}

#[test]
fn local_points_continue_until_new_replica_site_has_a_point_in_further_histories() {
    each_seed(
        "sites::destinations::local_points_continue_until_new_replica_site_has_a_point_in_further_histories",
        14,
        |seed| history(seed + 2),
    );
}
