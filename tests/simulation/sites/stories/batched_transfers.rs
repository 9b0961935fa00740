//! Batched transfers, for a guest that changes more than the link can carry and its host can spool.

use std::time::Duration;

use landfall_replica::image::space::STATE_BYTES;

use super::super::invariants::points_in;
use super::super::world::cap;
use super::super::{History, run_history};
use super::{A_WHILE, DB, ONE_HOST, UNSHARED, run_scenario};

impl History {
    fn replica_on(&self, host: usize) -> std::path::PathBuf {
        self.hypervisors().hosts[host].storage().join(self.id(DB).to_string())
    }

    fn hosts_with_parts(&self) -> Vec<usize> {
        self.world.hosts_of(1).into_iter().filter(|host| self.replica_on(*host).join("parts").exists()).collect()
    }
}

/// Runs `story` once both copies of the database have received only batches for `time`.
async fn with_backlog(seed: u64, time: Duration, story: impl AsyncFnOnce(&mut History)) -> String {
    run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]).with_busy_guests(1), async |history| {
        if !history.world.filesystems.is_mounted() {
            return;
        }
        history.expect(0, "vm pause web", 0).await;
        history.pass(A_WHILE).await;
        history.world.limit_bandwidth(3000);
        history.world.filesystems.limit(&history.data_dirs()[0], Some(STATE_BYTES + (50 << 10)));
        history.pass(time).await;
        assert!(history.wait_until(A_WHILE, |history| history.hosts_with_parts().len() == 2).await);
        story(history).await;
    })
    .await
}

#[test]
fn replication_backlog_shows_write_and_link_rates_and_clears_with_more_send_buffer_space() {
    run_scenario(1, |seed| {
        with_backlog(seed, 8 * A_WHILE, async |history| {
            let status = history.world.call(0, "status").await.stdout;
            assert!(status.contains("the guest changes at least") && status.contains("the link carries"), "{status}");
            let copies = history.hosts_with_parts();
            let since = history.now();
            // Too little space for an ordinary cycle, which may use a quarter of it.
            history.world.filesystems.limit(&history.data_dirs()[0], Some(STATE_BYTES + (200 << 10)));
            assert!(history.wait_until(8 * A_WHILE, |history| history.is_protected(DB, since)).await);
            let events = history.expect(1, "event tail --no-follow", 0).await;
            assert!(!events.contains("is out of sync"), "{events}");
            let newest = |history: &History, copy: usize| points_in(&history.replica_on(copies[copy])).pop();
            assert!(history.wait_until(A_WHILE, |history| newest(history, 0) == newest(history, 1)).await);
        })
    });
}

#[test]
fn failover_during_batched_transfer_uses_last_complete_recovery_point_and_frees_partial_data() {
    run_scenario(1, |seed| {
        with_backlog(seed, 8 * A_WHILE, async |history| {
            let last = points_in(&history.replica_on(history.hosts_with_parts()[0])).pop().unwrap();
            history.lose_home().await;
            let state = history.world.state(1).unwrap();
            assert_eq!(state.vm(history.id(DB)).failover().unwrap().point.root, last.root);
            assert!(history.wait_until(A_WHILE, |history| history.hosts_with_parts().is_empty()).await);
        })
    });
}

#[test]
fn planned_failover_does_not_stop_vm_during_batched_transfer() {
    run_scenario(1, |seed| {
        // Before the second round has ended, so that the sender has no fault yet.
        with_backlog(seed, A_WHILE, async |history| {
            history.world.call(0, "failover planned db --yes --timeout 20s").await;
            assert_eq!(history.host_of_db(), 0);
            let status = history.world.call(0, "failover status db").await.stdout;
            assert!(status.contains("is still being sent"), "{status}");
            let is_cancelled =
                |history: &History| history.world.state(0).unwrap().vm(history.id(DB)).departure().is_none();
            assert!(history.wait_until(2 * A_WHILE, is_cancelled).await);
            assert_eq!(history.host_of_db(), 0);
            history.world.net.widen_all();
            history.expect(0, "failover planned db --yes --timeout 2m", 0).await;
        })
    });
}

/// Starts a slow initial replication of the database, and cuts only the link to the replica host, at once or
/// `after_a_part`. Returns true if the replica has moved by the time it has a point.
async fn has_moved_in_initial_replication(history: &mut History, after_a_part: bool) -> bool {
    let replica = |history: &History| history.world.state(1).unwrap().vm(history.id(DB)).replica().unwrap().clone();
    history.expect(1, "settings set rewind=off keep_days=0", 0).await;
    history.expect(0, "vm pause web", 0).await;
    // Until its daily point is dropped, the replica would outlast `vm disable`.
    history.pass(A_WHILE).await;
    history.expect(0, "vm disable db", 0).await;
    history.pass(A_WHILE).await;
    history.world.limit_bandwidth(3000);
    history.world.filesystems.limit(&history.data_dirs()[0], Some(STATE_BYTES + (50 << 10)));
    history.expect(0, &format!("vm enable db --to {}", cap(1)), 0).await;
    let has_part = |history: &History| !history.hosts_with_parts().is_empty();
    assert!(!has_part(history));
    if after_a_part {
        assert!(history.wait_until(4 * A_WHILE, has_part).await);
        history.pass(Duration::from_secs(4)).await;
    }
    let placed = replica(history);
    assert!(!placed.acknowledged);
    let host = history.world.state(1).unwrap().cluster.members.get(&placed.host).unwrap().node.to_string();
    history.world.sever(0, history.world.nodes.iter().position(|node| node.name == host).unwrap());
    history.pass(4 * A_WHILE).await;
    history.world.rewire();
    history.world.net.widen_all();
    history.world.filesystems.limit(&history.data_dirs()[0], None);
    let since = history.now();
    assert!(history.wait_until(8 * A_WHILE, |history| history.is_protected(DB, since)).await);
    replica(history).epoch != placed.epoch
}

async fn check_initial_replication(seed: u64, has_part: bool) -> String {
    run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]).with_busy_guests(1), async |history| {
        if history.world.filesystems.is_mounted() {
            assert_eq!(has_moved_in_initial_replication(history, has_part).await, !has_part);
        }
    })
    .await
}

#[test]
fn initial_replication_stays_on_an_unreachable_host_that_already_received_some_data() {
    run_scenario(1, |seed| check_initial_replication(seed, true));
}

#[test]
fn initial_replication_moves_off_unreachable_host_that_has_no_data() {
    run_scenario(1, |seed| check_initial_replication(seed, false));
}
