//! An image that a failback left half written stays blocked until it is known to be complete, or has been renamed.

use std::fs;
use std::path::PathBuf;

use landfall_proto::model::FailoverId;
use landfall_replica::image::ImageFormat;
use serde_json::json;

use super::{A_WHILE, DB, ONE_HOST, run_scenario};
use crate::sites::world::cap;
use crate::sites::{History, run_history};

impl History {
    /// Simulates an interrupted failback of the database on Home's host. Returns the half-written image and its record.
    fn leave_half_written_image(&self, left_by: FailoverId) -> (PathBuf, PathBuf) {
        let db = self.id(DB);
        let image = self.hypervisors().hosts[0].images.join("old.raw");
        let folder = self.hypervisors().hosts[0].storage().join(db.to_string());
        let described = json!({ "target": "vda", "path": image, "format": ImageFormat::Raw, "bytes": 512 });
        let images = json!([{ "image": described, "holds": null }]);
        // A JSON value cannot hold the ID's 128 bits.
        let content = format!(r#"{{"left_by":{},"unheld":null,"is_held":true,"images":{images}}}"#, left_by.0);
        let record = folder.join("old-images");
        fs::create_dir_all(&folder).unwrap();
        fs::write(&image, [0_u8; 512]).unwrap();
        fs::write(&record, content).unwrap();
        self.hypervisors().hosts[0].add_reservation(db, image.clone());
        (image, record)
    }

    fn is_image_blocked(&self) -> bool {
        let db = self.id(DB);
        self.hypervisors().hosts[0].has_reserved(db)
    }
}

#[test]
fn vm_start_from_half_written_image_stays_blocked_while_the_image_in_use_check_fails() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            // The VM is back at home on other images, so no failback will complete this one.
            history.hypervisors().hosts[0].fails_file_searches = true;
            let (image, _) = history.leave_half_written_image(FailoverId(1));
            history.pass(A_WHILE / 2).await;
            assert!(history.is_image_blocked(), "a VM could start from the half-written image");

            history.hypervisors().hosts[0].fails_file_searches = false;
            assert!(history.wait_until(4 * A_WHILE, |history| !history.is_image_blocked()).await);
            assert!(!image.exists() && image.with_extension("raw.half-written").exists());
        })
        .await
    });
}

#[test]
fn half_written_image_is_renamed_without_overwriting_an_earlier_one() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            let (image, _) = history.leave_half_written_image(FailoverId(1));
            let earlier = image.with_extension("raw.half-written");
            fs::write(&earlier, "earlier").unwrap();
            assert!(history.wait_until(4 * A_WHILE, |history| !history.is_image_blocked()).await);
            assert!(!image.exists(), "a VM could start from the half-written image");
            assert_eq!(fs::read_to_string(earlier).unwrap(), "earlier");
        })
        .await
    });
}

#[test]
fn vm_start_from_half_written_image_stays_blocked_while_its_progress_file_is_unreadable() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.expect(0, &format!("site failover {} --yes", cap(0)), 0).await;
            history.pass(A_WHILE).await;
            let left_by = history.world.state(0).unwrap().vm(history.id(DB)).left_by().unwrap();
            let (_, record) = history.leave_half_written_image(left_by);
            history.pass(A_WHILE / 3).await;
            assert!(history.is_image_blocked(), "a failback can still complete the image");

            let folder = record.parent().unwrap().to_owned();
            let unmounted = history.hypervisors().hosts[0].storage().join(".unmounted");
            history.world.kill_agent(0).await;
            fs::rename(&folder, &unmounted).unwrap();
            history.world.start_agent(0).await;
            history.pass(A_WHILE).await;
            assert!(history.is_image_blocked(), "the block ended while the storage was not mounted");

            history.world.kill_agent(0).await;
            _ = fs::remove_dir_all(&folder);
            fs::rename(&unmounted, &folder).unwrap();
            fs::write(&record, "{").unwrap();
            history.world.start_agent(0).await;
            history.pass(A_WHILE).await;
            assert!(history.is_image_blocked(), "the block ended while the record was damaged");

            // A replica without a record shows that no image is being written.
            fs::remove_file(&record).unwrap();
            assert!(history.wait_until(2 * A_WHILE, |history| !history.is_image_blocked()).await);
        })
        .await
    });
}
