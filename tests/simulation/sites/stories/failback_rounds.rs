//! A failback in rounds: what it leaves at both sites, and what is refused once it has begun to write.

use super::{A_WHILE, DB, ONE_HOST, UNSHARED, run_scenario};
use crate::sites::invariants::entries;
use crate::sites::world::cap;
use crate::sites::{History, run_history};

#[test]
fn failback_reuses_original_images_and_saves_their_overwritten_data_at_the_recovery_site() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]).with_busy_guests(1), async |history| {
            let own = history.images_of_db();
            history.after_an_outage().await;
            let first_own = history.world.state(1).unwrap().vm(history.id(DB)).first_own_point().unwrap();
            history.world.limit_bandwidth(100_000);
            let said = history.expect(1, "site failback --yes", 0).await;
            history.check_no_write_lost();
            history.pass(A_WHILE).await;
            assert_eq!(history.images_of_db(), own);
            assert!(said.contains("is kept at away.example.com as branch"), "{said}");
            assert!(said.contains("The longest downtime was") && !said.contains("Recovery time"), "{said}");
            let report = history.world.read(1, "site report").await["html"].to_string();
            assert!(report.contains("<th>Downtime") && !report.contains("Recovery time"), "{report}");
            let run = history.world.read(0, "site status last").await;
            assert!(run["downtime_seconds"].as_u64() > Some(0), "{run}");
            let branch = run["vms"][0]["branch"].as_str().unwrap();
            let images = format!("{}/branch-{branch}/images", history.id(DB));
            let copies = |history: &History| {
                history.hypervisors().hosts.iter().filter(|host| host.storage().join(&images).exists()).count()
            };
            assert_eq!(copies(history), 2);
            history.expect(1, &format!("failover discard db --branch {branch} --yes"), 0).await;
            assert_eq!(copies(history), 0);
            let cancelled_at = history.world.state(1).unwrap().vm(history.id(DB)).cancelled_at(first_own);
            assert_eq!(cancelled_at, None, "the replica lacks the outage");
            let left = entries(&history.hypervisors().hosts[0].storage());
            assert!(left.iter().all(|entry| !entry.is_dir()), "home keeps {left:?}");
            history.end().await;
        })
        .await
    });
}

#[test]
fn failback_accepts_a_stopped_vm_and_refuses_a_vm_with_saved_memory_state() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, ONE_HOST], vec![[0, 1]]), async |history| {
            history.expect(0, "failover planned db --yes --wait", 0).await;
            history.pass(A_WHILE).await;
            history.hypervisors().save(1, history.id(DB));
            let said = history.expect(1, "site failback --yes", 3).await;
            assert!(said.contains("virsh start"), "{said}");
            history.hypervisors().start(1, history.id(DB)).unwrap();
            history.hypervisors().destroy(1, history.id(DB));
            history.pass(2 * A_WHILE).await;
            history.expect(1, "site failback --yes", 0).await;
            history.end().await;
        })
        .await
    });
}

#[test]
fn cancelled_failback_keeps_the_vm_running_and_its_partly_overwritten_original_unstartable() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            history.after_an_outage().await;
            let host = history.hypervisors().running(history.id(DB)).into_iter().max().unwrap();
            history.hypervisors().hosts[host].holds_shutdowns = true;
            history.expect(1, "site failback --yes --no-wait", 0).await;
            history.pass(A_WHILE).await;
            let round = |history: &History| history.world.state(0)?.vm(history.id(DB)).inbound()?.content.round();
            let first = round(history).unwrap();
            history.pass(A_WHILE / 2).await;
            assert!(round(history).unwrap().taken_at > first.taken_at);
            history.expect(1, "site cancel --yes", 0).await;
            history.hypervisors().hosts[host].holds_shutdowns = false;
            history.pass(A_WHILE).await;
            for (site, line) in [(1, "cancel db"), (1, "resolve db --keep there"), (0, "resolve db --keep here")] {
                let said = history.expect(site, &format!("failover {line} --yes"), 3).await;
                assert!(said.contains("branch"), "{said}");
            }
            assert!(history.hypervisors().start(0, history.id(DB)).is_err());
            assert_eq!(history.host_of_db(), host);
            history.expect(0, "site failback --yes", 0).await;
            assert_eq!(history.host_of_db(), 0);
        })
        .await
    });
}

#[test]
fn failed_over_vms_get_local_recovery_points_if_the_former_site_has_no_space_for_replicas() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            if !history.world.filesystems.is_mounted() {
                return;
            }
            let storage = history.hypervisors().hosts[0].storage();
            history.world.filesystems.limit(&storage, Some(64 << 10));
            let line = format!("site failover {} --yes", cap(0));
            let plan = history.world.read(0, &line.replace("--yes", "--dry-run")).await;
            assert!(plan["warnings"].to_string().contains("cannot replicate back"), "{plan}");
            history.expect(0, &line, 0).await;
            history.pass(A_WHILE).await;
            let away = history.world.state(1).unwrap();
            assert!(
                away.vm(history.id(DB)).makes_own_points()
                    && away.vm(history.id(DB)).replica().unwrap().in_sync.len() == 2
            );
            history.world.filesystems.limit(&storage, Some(1 << 20));
            history.expect(1, "site failback --yes", 0).await;
            assert_eq!(history.host_of_db(), 0);
            history.end().await;
        })
        .await
    });
}

#[test]
fn vm_blocking_failback_is_reported_at_both_sites_with_workaround() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, ONE_HOST], vec![[0, 1]]), async |history| {
            history.after_an_outage().await;
            history.expect(1, "site failback --yes --no-wait", 0).await;
            history.hypervisors().hosts[0].is_service_down = true;
            history.pass(5 * A_WHILE).await;
            for site in [0, 1] {
                let run = history.expect(site, "site status last", 0).await;
                assert!(run.contains("VM service"), "{run}");
                let shown = history.expect(site, "vm show db", 0).await;
                assert!(
                    shown.contains("is holding up a site operation") && shown.contains("site failback --except"),
                    "{shown}"
                );
            }
            history.hypervisors().hosts[0].is_service_down = false;
            history.end().await;
        })
        .await
    });
}
