//! Recovery points that exist, but that no host can read when a command asks for them.

use std::path::PathBuf;

use landfall_replica::image::space::STATE_BYTES;

use super::{A_WHILE, DB, ONE_HOST, UNSHARED, run_scenario};
use crate::sites::world::cap;
use crate::sites::{History, run_history};

const WEB: usize = 1;

impl History {
    /// Returns the directory of the database's replica on `host`, and the place where it is hidden.
    fn replica_and_hiding_place(&self, host: usize) -> [PathBuf; 2] {
        let storage = self.hypervisors().hosts[host].storage();
        [storage.join(self.id(DB).to_string()), storage.join("unmounted")]
    }

    /// Makes the database's replica on `host` disappear, as if its file system were not mounted.
    fn unmount_replica(&self, host: usize) {
        let [folder, hidden] = self.replica_and_hiding_place(host);
        std::fs::rename(folder, hidden).unwrap();
    }

    /// Brings the replica back. Like a mount, it replaces whatever was created in its place.
    fn mount_replica(&self, host: usize) {
        let [folder, hidden] = self.replica_and_hiding_place(host);
        _ = std::fs::remove_dir_all(&folder);
        std::fs::rename(hidden, folder).unwrap();
    }

    /// Kills the agent on the host that runs the database at Away, and unmounts the other copies of its replica.
    async fn put_points_of_db_out_of_reach(&mut self) {
        let running = self.host_of_db();
        self.world.kill_agent(running).await;
        for host in self.world.agents_of(1) {
            if self.replica_and_hiding_place(host)[0].exists() {
                self.world.kill_agent(host).await;
                self.unmount_replica(host);
                self.world.start_agent(host).await;
            }
        }
        self.pass(A_WHILE).await;
    }
}

#[test]
fn cluster_recover_keeps_replica_whose_storage_is_unmounted() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            history.lose(0).await;
            history.pass(A_WHILE).await;
            let (db, state) = (history.id(DB), history.world.state(1).unwrap());
            let replica_host =
                state.cluster.members.get(&state.vm(db).replica().unwrap().host).unwrap().node.to_string();
            let survivor = history.world.nodes.iter().position(|node| node.name == replica_host).unwrap();
            let others: Vec<usize> = history.world.hosts_of(1).into_iter().filter(|host| *host != survivor).collect();
            history.world.power_off(&others).await;
            history.pass(A_WHILE).await;

            history.unmount_replica(survivor);
            let plan = history.world.read(survivor, "cluster recover --dry-run").await;
            history.expect(1, "cluster recover --yes", 0).await;
            history.pass(A_WHILE).await;
            history.mount_replica(survivor);
            history.pass(A_WHILE).await;

            let state = history.world.state(1).unwrap();
            assert!(state.vm(db).replica().unwrap().acknowledged, "the only replica can no longer fail over");
            assert!(plan["lost"].to_string().contains("db: this host cannot read"), "{plan}");
        })
        .await
    });
}

#[test]
fn replica_that_reappears_during_its_rebuild_has_no_disk_reported_as_replaced() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]).with_busy_guests(1), async |history| {
            if !history.world.filesystems.is_mounted() {
                return;
            }
            history.expect(0, "vm pause web", 0).await;
            history.pass(A_WHILE).await;
            history.world.kill_agent(1).await;
            history.unmount_replica(1);
            history.world.start_agent(1).await;
            history.pass(A_WHILE).await;
            history.world.limit_bandwidth(3000);
            history.world.filesystems.limit(&history.data_dirs()[0], Some(STATE_BYTES + (50 << 10)));
            history.expect(1, "storage rebuild db --yes", 0).await;
            let parts = history.replica_and_hiding_place(1)[0].join("parts");
            assert!(history.wait_until(4 * A_WHILE, |_| parts.exists()).await);
            let state = history.world.state(1).unwrap();
            assert!(!state.vm(history.id(DB)).replica().unwrap().acknowledged, "the rebuild has already ended");

            history.world.kill_agent(1).await;
            history.mount_replica(1);
            history.world.net.widen_all();
            history.world.filesystems.limit(&history.data_dirs()[0], None);
            history.world.start_agent(1).await;
            let since = history.now();
            assert!(history.wait_until(4 * A_WHILE, |history| history.is_protected(DB, since)).await);
            let findings = history.world.read(1, "doctor").await["findings"].to_string();
            assert!(!findings.contains("unusual_change"), "{findings}");
        })
        .await
    });
}

#[test]
fn site_failover_reports_failure_if_one_replica_is_unreadable() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.lose(0).await;
            history.world.kill_agent(1).await;
            history.unmount_replica(1);
            history.world.start_agent(1).await;
            history.pass(A_WHILE).await;

            let failover = format!("site failover {} --yes", cap(0));
            let plan = history.world.read(1, &format!("site failover {} --dry-run", cap(0))).await;
            let answer = history.run_command(1, &failover, false).await;
            assert_ne!(answer.code, Some(0), "{answer:?}");
            assert!(plan.to_string().contains("cannot read the VM's replica"), "{plan}");
            assert_eq!(history.hypervisors().running(history.id(WEB)), [1]);

            history.world.kill_agent(1).await;
            history.mount_replica(1);
            history.world.start_agent(1).await;
            history.pass(A_WHILE).await;
            history.expect(1, &failover, 0).await;
            assert_eq!(history.host_of_db(), 1);
        })
        .await
    });
}

#[test]
fn repeated_failover_does_not_suggest_cancel_when_host_is_unreachable() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            history.enable_rewind_journal().await;
            let clean = history.time_between_points().await;
            history.lose(0).await;
            history.pass(A_WHILE).await;
            let failover = format!("site failover {} --before {clean} --yes", cap(0));
            history.expect(1, &failover, 0).await;
            history.pass(A_WHILE).await;

            history.put_points_of_db_out_of_reach().await;
            let answer = history.world.call(history.world.agents_of(1)[0], &failover).await;
            assert!(answer.is_refused() && !answer.remedy().contains("cancel"), "{answer:?}");
            assert!(answer.error().contains("cannot tell whether"), "{answer:?}");
        })
        .await
    });
}

#[test]
fn failover_to_an_earlier_time_warns_of_a_failed_over_vm_with_unreadable_recovery_points() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            history.enable_rewind_journal().await;
            let clean = history.time_between_points().await;
            history.expect(0, &format!("site failover {} --yes", cap(0)), 0).await;
            history.pass(A_WHILE).await;

            history.put_points_of_db_out_of_reach().await;
            let line = format!("site failover {} --before {clean} --dry-run -o json", cap(0));
            let answer = history.world.call(history.world.agents_of(1)[0], &line).await;
            let said = answer.stdout + &answer.stderr;
            assert!(said.contains("the VM keeps its present data"), "{said}");
        })
        .await
    });
}

#[test]
fn unreadable_redundant_replica_is_not_reported_as_missing_after_host_loss() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            history.lose_home().await;
            history.pass(2 * A_WHILE).await;
            let lost = history.world.nodes[history.host_of_db()].name.clone();

            history.put_points_of_db_out_of_reach().await;
            let line = format!("site failover --lost-host {lost} --dry-run -o json");
            let answer = history.world.call(history.world.agents_of(1)[0], &line).await;
            let said = answer.stdout + &answer.stderr;
            assert!(said.contains("has a copy of the VM, but cannot read it"), "{said}");
        })
        .await
    });
}

#[test]
fn vm_failover_reports_unreadable_replica_as_unreadable_not_empty() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.lose(0).await;
            history.world.kill_agent(1).await;
            history.unmount_replica(1);
            history.world.start_agent(1).await;
            history.pass(A_WHILE).await;

            let said = history.expect(1, "failover unplanned db --yes", 3).await;
            assert!(said.contains("cannot read the VM's replica") && !said.contains("initial replication"), "{said}");
        })
        .await
    });
}
