//! Commands that follow each other without a pause, as they do in a script.

use std::time::Duration;

use landfall_replica::folder::instance::tests_in;
use tokio::time::sleep;

use super::{A_WHILE, DB, ONE_HOST, UNSHARED, run_scenario};
use crate::sites::world::cap;
use crate::sites::{History, run_history};

impl History {
    fn count_test_folders(&self) -> usize {
        let replica = self.id(DB).to_string();
        self.hypervisors().hosts.iter().map(|host| tests_in(&host.storage().join(&replica)).len()).sum()
    }

    /// Runs a command once, and requires it to succeed.
    async fn run_once(&self, host: usize, line: &str) {
        let answer = self.world.call(host, line).await;
        assert_eq!(answer.code, Some(0), "{line}: {answer:?}");
    }
}

#[test]
fn stopping_test_failover_waits_until_its_images_are_deleted() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            for host in history.world.agents_of(1) {
                history.run_once(host, "failover test db --wait").await;
                assert_eq!(history.count_test_folders(), 1);
                history.run_once(host, "failover test db --stop --timeout 5s").await;
                assert_eq!(history.count_test_folders(), 0, "the images still exist");
            }
        })
        .await
    });
}

#[test]
fn test_failover_stopped_during_startup_leaves_no_temporary_images() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, ONE_HOST], vec![[0, 1]]), async |history| {
            let replica = history.hypervisors().hosts[1].storage().join(history.id(DB).to_string());
            for delay_ms in (0..600).step_by(50) {
                history.run_once(1, "failover test db --skip-verify").await;
                sleep(Duration::from_millis(delay_ms)).await;
                history.run_once(1, "failover test db --stop --timeout 15s").await;
                let names = std::fs::read_dir(&replica).unwrap().map(|entry| entry.unwrap().file_name());
                let is_leftover =
                    |name: &str| ["test-", "run-", "branch-"].iter().any(|prefix| name.starts_with(prefix));
                let left: Vec<_> = names.filter(|name| is_leftover(&name.to_string_lossy())).collect();
                assert!(left.is_empty(), "stopped after {delay_ms} ms: {left:?}");
            }
        })
        .await
    });
}

#[test]
fn enabling_replication_waits_for_a_host_that_has_just_restarted() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[UNSHARED, ONE_HOST], vec![[0, 1]]), async |history| {
            history.run_once(0, "site protect --off").await;
            let hypervisors = history.world.hypervisors.clone();
            let enable = |vm: &str| format!("vm enable {vm} --to {} -o json", cap(1));
            let replica_host = history.world.hosts_of(1)[0];
            for (vm, restarted, asked) in [("one", replica_host, 0), ("two", 0, 0), ("three", 0, 1)] {
                hypervisors.lock().create(0, vm, &["vda"], false);
                sleep(A_WHILE / 3).await;
                hypervisors.lock().hosts[restarted].is_service_down = true;
                history.world.kill_agent(restarted).await;
                history.world.start_agent(restarted).await;
                let start_service = async {
                    sleep(Duration::from_secs(2)).await;
                    hypervisors.lock().hosts[restarted].is_service_down = false;
                };
                let command = enable(vm);
                tokio::join!(history.run_once(asked, &command), start_service);
            }

            history.world.kill_agent(2).await;
            let answer = history.world.call(0, &enable("absent")).await;
            assert!(answer.code == Some(4) && answer.error().contains("the VM may be on h3"), "{answer:?}");
        })
        .await
    });
}

#[test]
fn enabling_replication_does_not_mistake_a_replica_host_restart_for_a_firewall() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, ONE_HOST], vec![[0, 1]]), async |history| {
            history.run_once(0, "site protect --off").await;
            for seconds_down in 1..7 {
                let vm = format!("vm{seconds_down}");
                history.hypervisors().create(0, &vm, &["vda"], false);
                sleep(A_WHILE / 10).await;
                history.world.kill_agent(1).await;
                let enable = history.world.call(0, &format!("vm enable {vm} --to {}", cap(1)));
                let restart = async {
                    sleep(Duration::from_secs(seconds_down)).await;
                    history.world.start_agent(1).await;
                };
                let (answer, ()) = tokio::join!(enable, restart);
                assert_eq!(answer.code, Some(0), "down for {seconds_down} s: {answer:?}");
            }
        })
        .await
    });
}

#[test]
fn raft_leadership_transfer_succeeds_immediately_after_ca_rotation() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[UNSHARED, ONE_HOST], vec![[0, 1]]), async |history| {
            history.run_once(0, "cluster rotate-ca").await;
            for host in ["h2", "h3", "h1"] {
                history.run_once(0, &format!("broker move {host}")).await;
            }
        })
        .await
    });
}
