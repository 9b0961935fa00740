//! An exclusion belongs to a disk, not to its name.

use serde_json::json;

use super::{A_WHILE, DB, ONE_HOST, run_scenario};
use crate::sites::invariants::points_in;
use crate::sites::world::INTERVAL;
use crate::sites::{History, run_history};

impl History {
    /// Checks the database's excluded disks, the disks of its newest point, and whether `doctor` warns of a reused
    /// name.
    async fn check_exclusions(&mut self, excluded: &[&str], replicated: &[&str], is_warned: bool) {
        self.pass(2 * INTERVAL).await;
        assert_eq!(self.world.read(0, "vm show db").await["excluded_disks"], json!(excluded));
        let folder = self.hypervisors().hosts[1].storage().join(self.id(DB).to_string());
        let newest = points_in(&folder).pop().unwrap();
        let names = newest.disks.iter().map(|disk| disk.target.as_str()).filter(|name| name.starts_with("vd"));
        assert_eq!(names.collect::<Vec<_>>(), replicated);
        let findings = self.world.read(0, "doctor").await["findings"].to_string();
        assert_eq!(findings.contains("excluded_name_reused"), is_warned, "{findings}");
    }
}

#[test]
fn disk_exclusion_follows_renamed_disk_and_not_its_old_name() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            let db = history.id(DB);
            history.expect(0, "vm set db --exclude vdb", 0).await;
            history.check_exclusions(&["vdb"], &["vda"], false).await;

            history.hypervisors().rename_disk(0, db, "vdb", "vdc");
            history.hypervisors().attach(0, db, "vdb");
            history.check_exclusions(&["vdc"], &["vda", "vdb"], true).await;
            history.expect(0, "vm set db --include vdb", 0).await;
            history.check_exclusions(&["vdc"], &["vda", "vdb"], false).await;

            // The agent does not observe the disk's removal.
            history.world.kill_agent(0).await;
            history.hypervisors().detach(0, db, "vdc");
            history.hypervisors().attach(0, db, "vdc");
            history.world.start_agent(0).await;
            history.pass(A_WHILE).await;
            history.check_exclusions(&[], &["vda", "vdb", "vdc"], true).await;
            history.expect(0, "vm set db --exclude vdc", 0).await;
            history.check_exclusions(&["vdc"], &["vda", "vdb"], false).await;
        })
        .await
    });
}
