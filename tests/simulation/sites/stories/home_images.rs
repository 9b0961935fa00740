//! The images at home are replaced or used by other VMs while their VM is away.

use super::{A_WHILE, DB, ONE_HOST, SHARED, run_scenario};
use crate::hypervisor::Definition;
use crate::sites::world::cap;
use crate::sites::{History, run_history};

#[test]
fn repeated_failback_writes_to_images_of_the_current_definition() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, ONE_HOST], vec![[0, 1]]), async |history| {
            history.after_an_outage().await;
            history.begin_rounds().await;
            history.expect(1, "site cancel --yes", 0).await;
            history.hold_shutdowns(false);
            history.pass(A_WHILE).await;
            history.hypervisors().copy_vm(0, 0, history.id(DB));
            history.pass(A_WHILE).await;
            history.expect(1, "site failback --yes", 0).await;
            assert_eq!(history.host_of_db(), 0);
            history.end().await;
        })
        .await
    });
}

/// The ledger fails the test if the outdated copy starts. The seed selects the stage of the failback.
#[test]
fn vm_never_starts_from_stale_image_swapped_in_during_failback() {
    run_scenario(3, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, ONE_HOST], vec![[0, 1]]), async |history| {
            history.after_an_outage().await;
            let db = history.id(DB);
            let defined = |history: &History| history.hypervisors().hosts[0].domains[&db].definition.clone();
            let original = defined(history);
            history.hypervisors().destroy(0, db);
            history.hypervisors().copy_vm(0, 0, db);
            let outdated = defined(history);
            history.hypervisors().define(0, original);
            history.begin_rounds().await;
            history.hold_shutdowns(false);
            let is_time = |history: &History| match seed % 3 {
                0 => true,
                1 => history.vms().all(|vm| history.hypervisors().running(history.id(vm)).is_empty()),
                _ => history.world.state(0).is_some_and(|home| home.vm(db).rival().is_none()),
            };
            let deadline = history.now() + 4 * A_WHILE;
            while !is_time(history) && history.now() < deadline {
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
            assert!(!history.hypervisors().hosts[0].runs(db), "the stage was missed");
            history.hypervisors().define(0, outdated);
            history.end().await;
            assert_eq!(history.host_of_db(), 0);
        })
        .await
    });
}

#[test]
fn failback_does_not_overwrite_image_used_by_vm_on_another_host() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[SHARED, ONE_HOST], vec![[0, 1]]), async |history| {
            let (host, used) = (history.host_of_db(), history.images_of_db()[0].clone());
            history.after_an_outage().await;
            let other = history.other_host(host);
            let id = landfall_proto::id::VmId(uuid::Uuid::from_u128(7));
            let disks = [("vda".to_owned(), used.clone())].into();
            history.hypervisors().define(other, Definition { id, name: "clone".to_owned(), disks, autostart: false });
            history.hypervisors().destroy(host, history.id(DB));
            let before = std::fs::read(&used).unwrap();
            let said = history.expect(1, "site failback --yes", 0).await;
            assert!(std::fs::read(&used).unwrap() == before && !history.images_of_db().contains(&used), "{said}");
        })
        .await
    });
}

#[test]
fn failback_does_not_overwrite_image_of_vm_defined_during_in_use_check() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[SHARED, ONE_HOST], vec![[0, 1]]), async |history| {
            let (host, db) = (history.host_of_db(), history.id(DB));
            let disks = history.hypervisors().hosts[host].domains[&db].definition.disks.clone();
            let used = history.images_of_db();
            let read = || used.iter().map(|image| std::fs::read(image).unwrap()).collect::<Vec<_>>();
            history.expect(0, &format!("site failover {} --yes", cap(0)), 0).await;
            history.pass(A_WHILE).await;
            history.begin_rounds().await;

            // The last search before the images are written follows the shutdown.
            history.hypervisors().hosts[host].holds_file_searches = true;
            history.hold_shutdowns(false);
            let is_searching = |history: &History| history.hypervisors().hosts[host].has_held_file_search;
            assert!(history.wait_until(2 * A_WHILE, is_searching).await);
            history.pass(A_WHILE / 2).await;
            let other = history.other_host(host);
            let id = landfall_proto::id::VmId(uuid::Uuid::from_u128(7));
            history.hypervisors().define(other, Definition { id, name: "clone".to_owned(), disks, autostart: false });
            let before = read();
            history.hypervisors().hosts[host].holds_file_searches = false;

            assert!(history.wait_until(4 * A_WHILE, |history| history.hypervisors().hosts[host].runs(db)).await);
            assert!(read() == before, "an image of the clone was overwritten");
            assert!(history.images_of_db().iter().all(|image| !used.contains(image)));
        })
        .await
    });
}

#[test]
fn failback_does_not_overwrite_what_may_be_the_backing_file_of_an_unreadable_image() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.expect(0, "site protect --off", 0).await;
            let images = history.images_of_db();
            let read = || images.iter().map(|image| std::fs::read(image).unwrap()).collect::<Vec<_>>();
            history.after_an_outage().await;
            history.hypervisors().destroy(0, history.id(DB));
            history.hypervisors().define_on_dead_mount(0);
            history.pass(A_WHILE).await;
            let before = read();

            let answer = history.run_command(1, "site failback --yes", false).await;
            assert!(read() == before, "a possible backing file was overwritten: {answer:?}");
            assert!(answer.is_refused() && format!("{answer:?}").contains("the VM dead0 uses"), "{answer:?}");

            history.hypervisors().undefine(0, landfall_proto::id::VmId(uuid::Uuid::from_u128(1))).unwrap();
            history.pass(A_WHILE).await;
            history.expect(1, "site failback --yes", 0).await;
            assert_eq!((history.host_of_db(), history.images_of_db()), (0, images));
        })
        .await
    });
}
