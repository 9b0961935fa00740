//! What an admin reads on a terminal. `LANDFALL_WRITE_DOCS=1` rewrites the snapshot, for review in the diff.

use super::{A_WHILE, DB, ONE_HOST, run_scenario};
use crate::sites::world::MINUTE;
use crate::sites::{History, run_history};

const SNAPSHOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/simulation/sites/stories/tutorial.txt");
const HOME: usize = 0;
const AWAY: usize = 1;

/// Hides times, sizes and identifiers, which change with unrelated code, and the alignment that depends on them.
fn mask(text: &str) -> String {
    let mask_word = |word| match word {
        "h1" | "a1" => word,
        _ if word.contains(|letter: char| letter.is_ascii_digit()) => "#",
        "KiB" | "MiB" | "GiB" => "B",
        _ => word,
    };
    text.lines().map(|line| line.split_whitespace().map(mask_word).collect::<Vec<_>>().join(" ") + "\n").collect()
}

impl History {
    /// Runs commands that change nothing, on a terminal so wide that no line wraps.
    async fn show(&self, site: usize, lines: &[&str]) -> String {
        let mut shown = String::new();
        for line in lines {
            let answer = self.world.call_with(site, line, |console| console.with_width(1000)).await;
            shown += &format!(
                "\n{}# landfall {line}\n{}",
                self.world.nodes[site].name,
                mask(&(answer.stdout + &answer.stderr))
            );
        }
        shown
    }

    /// Runs a command that the ledger must know of.
    async fn perform(&mut self, site: usize, line: &str) -> String {
        let answer = self.run_command(site, line, false).await;
        format!("\n{}# landfall {line} | cat\n{}", self.world.nodes[site].name, mask(&answer.stdout))
    }
}

#[test]
fn tutorial_output_matches_snapshot() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, ONE_HOST], vec![[0, 1]]), async |history| {
            let mut story = history.show(HOME, &["status", "vm list"]).await;
            story += &history.perform(AWAY, "site drill").await;
            history.pass(A_WHILE).await;
            story += &history.show(AWAY, &["status"]).await;

            story += "\n(Home loses power.)\n";
            history.lose(HOME).await;
            history.pass(3 * MINUTE).await;
            story += &history.show(AWAY, &["status", "site failover home --dry-run"]).await;
            story += &history.perform(AWAY, "site failover home.example.com --yes").await;
            history.pass(MINUTE).await;
            story += &history.show(AWAY, &["status"]).await;

            story += "\n(Home is back.)\n";
            // It boots before its link is up.
            history.hypervisors().power_on(HOME);
            history.repair(1, true).await;
            history.pass(2 * MINUTE).await;
            story += &history.show(HOME, &["status"]).await;
            story += &history.show(AWAY, &["status", "site failback --dry-run"]).await;
            assert_eq!(story.matches("db is running at both sites").count(), 2, "{story}");
            story += &history.perform(AWAY, "site failback --yes").await;
            history.pass(2 * MINUTE).await;
            story += &history.show(HOME, &["status"]).await;

            if std::env::var_os("LANDFALL_WRITE_DOCS").is_some() {
                std::fs::write(SNAPSHOT, &story).unwrap();
            }
            assert!(
                story == std::fs::read_to_string(SNAPSHOT).unwrap(),
                "the output differs from {SNAPSHOT}:\n{story}"
            );
        })
        .await
    });
}

#[test]
fn both_sites_report_not_ready_when_replica_storage_is_full() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, ONE_HOST], vec![[0, 1]]), async |history| {
            if !history.world.filesystems.is_mounted() {
                return;
            }
            history.world.filesystems.fill(&history.hypervisors().hosts[AWAY].storage(), true);
            history.pass(A_WHILE).await;
            for site in [HOME, AWAY] {
                let verdict = &history.world.read(site, "site status").await["readiness"][0];
                assert!(
                    verdict["verdict"] == "not_ready" && verdict["reasons"].to_string().contains("room_short"),
                    "{verdict}"
                );
            }
        })
        .await
    });
}

#[test]
fn disk_can_be_excluded_and_included_during_replication() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, ONE_HOST], vec![[0, 1]]), async |history| {
            for wrong in
                ["--exclude vdz", "--exclude machine", "--exclude vda --exclude vdb", "--exclude vdb --include vdb"]
            {
                history.expect(HOME, &format!("vm set db {wrong}"), 2).await;
            }
            history.expect(AWAY, "vm set db --exclude vdb", 3).await;
            let vdb_identity = |history: &History| {
                let state = history.world.state(AWAY).unwrap();
                let row = state.vm(history.id(DB)).disk_rows().next_back().unwrap();
                row.disks.iter().find(|disk| disk.target.as_str() == "vdb").unwrap().id
            };
            let before = vdb_identity(history);
            for (option, is_replicated) in [("--exclude", false), ("--include", true)] {
                history.expect(HOME, &format!("vm set db {option} vdb"), 0).await;
                history.pass(MINUTE).await;
                let state = history.world.state(AWAY).unwrap();
                let disks = &state.vm(history.id(DB)).replica().unwrap().vm.disks;
                assert_eq!(disks.iter().any(|disk| disk.target.as_str() == "vdb"), is_replicated);
                assert_eq!(history.world.read(HOME, "vm show db").await["health"], "normal");
            }
            assert_eq!(vdb_identity(history), before, "a restore would skip the disk");
            history.lose(HOME).await;
            history.pass(2 * MINUTE).await;
            history.expect(AWAY, "site failover home.example.com --yes", 0).await;
            history.expect(AWAY, "vm set db --exclude vdb", 3).await;
            history.end().await;
        })
        .await
    });
}

#[test]
fn failover_to_an_older_recovery_point_includes_a_disk_that_was_excluded_later() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, ONE_HOST], vec![[0, 1]]), async |history| {
            let point = history.world.read(HOME, "point create db").await["point"].clone();
            history.expect(HOME, "vm set db --exclude vdb", 0).await;
            history.pass(MINUTE).await;
            history.lose(HOME).await;
            history.pass(2 * MINUTE).await;
            history.expect(AWAY, &format!("failover unplanned db --point {point} --yes --wait"), 0).await;
            let db = history.id(DB);
            assert!(history.hypervisors().hosts[AWAY].domains[&db].definition.disks.contains_key("vdb"));
        })
        .await
    });
}

#[test]
fn disk_exclusion_is_refused_away_from_the_vms_original_site() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, ONE_HOST], vec![[0, 1]]), async |history| {
            history.expect(HOME, "site failover home.example.com --yes", 0).await;
            history.pass(A_WHILE).await;
            assert!(history.expect(AWAY, "vm set db --exclude vdb", 3).await.contains("home site"));
        })
        .await
    });
}
