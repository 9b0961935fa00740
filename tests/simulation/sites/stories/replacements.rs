//! A VM is replaced or retired.

use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::id::VmId;
use landfall_proto::model::FailoverId;

use super::{A_WHILE, DB, ONE_HOST, run_scenario};
use crate::sites::world::cap;
use crate::sites::{History, run_history};

/// Returns the commands that `text` quotes, without the program's name.
fn quoted_commands(text: &str) -> Vec<String> {
    text.split('`').filter_map(|part| part.strip_prefix("landfall ")).map(str::to_owned).collect()
}

#[test]
fn both_sites_warn_when_vm_is_recreated_with_a_new_uuid() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.expect(0, "site protect --off", 0).await;
            let old = history.id(DB);
            history.hypervisors().destroy(0, old);
            history.hypervisors().undefine(0, old).unwrap();
            let new = history.hypervisors().create(0, "db", &["vda"], false);
            history.pass(4 * A_WHILE).await;
            for host in [0, 1] {
                let shown = history.world.read(host, &format!("vm show {old}")).await;
                assert!(shown["health_details"].to_string().contains("vm_namesake"), "{shown}");
                assert!(shown["next"].is_object() && shown["next"]["action"].is_null(), "{shown}");
            }
            let plan = history.world.call(1, &format!("failover unplanned {old} --dry-run -o json")).await;
            assert!(plan.stdout.contains("may be an outdated copy"), "{plan:?}");
            let plan = history.world.call(1, &format!("site failover {} --dry-run -o json", cap(0))).await;
            assert!(plan.stdout.contains("left out: this copy is outdated"), "{plan:?}");
            assert!(plan.stdout.contains(&format!("`landfall failover unplanned {old}`")), "{plan:?}");

            let shown = history.world.read(0, &format!("vm show {old}")).await;
            for command in &quoted_commands(shown["next"]["sentence"].as_str().unwrap())[..2] {
                let answer = history.world.call(0, command).await;
                assert_eq!(answer.code, Some(0), "{command}: {answer:?}");
            }
            let state = history.world.state(0).unwrap();
            assert!(state.vm(new).primary().is_some() && state.vm(old).primary().is_none());
        })
        .await
    });
}

/// Creates the branch `id` in `folder`, and returns the path of its image.
fn plant_branch(folder: &Path, id: FailoverId) -> PathBuf {
    let images = folder.join(format!("branch-{id}/images"));
    fs::create_dir_all(&images).unwrap();
    fs::write(images.join("vda.raw"), [1; 4096]).unwrap();
    images.join("vda.raw")
}

#[test]
fn removing_an_unreplicated_vms_storage_deletes_all_its_images_unless_one_may_be_in_use() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            let db = history.id(DB);
            history.expect(0, "vm disable db", 0).await;
            history.pass(A_WHILE).await;
            if history.world.state(1).unwrap().vm(db).replica().is_some() {
                history.expect(1, "vm disable db", 0).await;
                history.pass(A_WHILE).await;
            }
            let storage = history.hypervisors().hosts[1].storage();
            let [own, replaced] = [db.to_string(), format!("{db}.branches-1")].map(|name| storage.join(name));
            let [first, second, third] = [1, 2, 3].map(FailoverId);
            plant_branch(&own, first);
            let image = plant_branch(&replaced, second);
            let single = plant_branch(&replaced, third);

            let answer = history.world.call(1, &format!("failover discard db --branch {third} --name db")).await;
            assert!(answer.code == Some(0) && !single.exists(), "{answer:?}");
            let answer = history.world.call(1, "storage remove db -o json").await;
            assert!(answer.is_refused() && answer.remedy().contains("--yes"), "{answer:?}");

            let remove = "storage remove db --yes -o json";
            history.hypervisors().hosts[1].fails_file_searches = true;
            let answer = history.world.call(1, remove).await;
            assert!(answer.stderr.contains("cannot determine whether"), "{answer:?}");
            history.hypervisors().hosts[1].fails_file_searches = false;

            let clone = history.hypervisors().create(1, "clone", &["vda"], false);
            let disk = history.hypervisors().hosts[1].domains[&clone].definition.disks["vda"].clone();
            fs::remove_file(&image).unwrap();
            std::os::unix::fs::symlink(&disk, &image).unwrap();
            let answer = history.world.call(1, remove).await;
            assert!(answer.stderr.contains("the VM clone uses the image"), "{answer:?}");
            assert!(own.exists(), "a folder was deleted before all were checked");

            history.hypervisors().undefine(1, clone).unwrap();
            let removed = history.run_until_success(1, "storage remove db --yes").await;
            assert_eq!(removed["branches"], serde_json::json!([first.to_string(), second.to_string()]));
            assert!(!own.exists() && !replaced.exists());
        })
        .await
    });
}

#[test]
fn vm_cannot_start_from_an_image_that_storage_remove_has_found_unused() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            let db = history.id(DB);
            history.expect(0, "vm disable db", 0).await;
            history.pass(A_WHILE).await;
            if history.world.state(1).unwrap().vm(db).replica().is_some() {
                history.expect(1, "vm disable db", 0).await;
                history.pass(A_WHILE).await;
            }
            let clone = VmId(uuid::Uuid::from_u128(7));
            history.hypervisors().define_without_ledger(1, clone, "clone");
            let mut definition = history.hypervisors().hosts[1].domains[&clone].definition.clone();
            history.hypervisors().undefine(1, clone).unwrap();
            let folder = history.hypervisors().hosts[1].storage().join(db.to_string());
            let disk = definition.disks["vda"].clone();
            let image = plant_branch(&folder, FailoverId(1)).with_file_name(disk.file_name().unwrap());
            fs::copy(&disk, &image).unwrap();
            definition.disks.insert("vda".to_owned(), image);

            history.hypervisors().hosts[1].holds_file_searches = true;
            let removal = history.world.call(1, "storage remove db --yes");
            let start = async {
                // The worker that lifts stale reservations runs in this time.
                tokio::time::sleep(A_WHILE / 5).await;
                let mut hypervisors = history.hypervisors();
                assert!(hypervisors.hosts[1].has_held_file_search);
                hypervisors.hosts[1].holds_file_searches = false;
                hypervisors.define(1, definition);
                hypervisors.start(1, clone)
            };
            let (answer, started) = tokio::join!(Box::pin(removal), start);
            assert_eq!(started, Err("an image of it is half written".to_owned()), "{answer:?}");
            assert!(answer.code == Some(0) && !folder.exists(), "{answer:?}");
            history.hypervisors().undefine(1, clone).unwrap();
        })
        .await
    });
}
