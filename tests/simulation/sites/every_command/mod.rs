//! Every `vm` and `point` command in every phase of a VM: it has its effect, or is refused with advice that works.
//!
//! Each process runs the `rows` in one of the `phases`. If a row ends that phase, a new process continues with the next
//! row.

mod phases;
mod rows;

use std::ops::Range;
use std::time::Duration;

use phases::{SITUATIONS, Situation};
use rows::{ROWS, Row, Typed};

use super::advice::only_shows;
use super::world::{INTERVAL, SiteShape};
use super::{History, run_history};
use crate::seeds::{is_child, run};

const DB: usize = 0;
/// The situations of a failed-over VM.
const OUTAGE: [&str; 3] = ["failed_over", "completed", "moved"];
/// The maximum number of refusals before a command must take effect.
const REFUSALS: usize = 5;
/// How long an operator takes to get to the other site.
const LOGGING_IN: Duration = Duration::from_secs(2);
/// Prefixes of the output lines that the test reads from its child processes.
const WRONG: &str = "WRONG: ";
const TYPED: &str = "ROW: ";

fn asks_to_wait(remedy: &str) -> bool {
    remedy.starts_with("wait ") || remedy.starts_with("try again when ") || remedy.ends_with("wait for it to finish")
}

/// Whether the remedy only prepares for another try of `command`.
fn asks_to_repeat(remedy: &str, command: &str) -> bool {
    remedy.starts_with("first ")
        || [" first", "repeat", "try again"].iter().any(|words| remedy.contains(words))
        || remedy.contains(&format!("then `landfall {command} VM`"))
}

impl History {
    /// Runs a row, and follows the advice of its refusals until it has its effect.
    async fn try_row(&mut self, row: &Row, situation: &Situation) -> Result<(), String> {
        let fits =
            |word| word == "all" || word == situation.name || (word == "outage" && OUTAGE.contains(&situation.name));
        let mut site = situation.site;
        let mut option = String::new();
        for _ in 0..REFUSALS {
            let host = *self.world.agents_of(site).first().ok_or("its advice leads to a site that is lost")?;
            let line = self.prepare(row, site).await + &option;
            let at = self.now();
            let points = self.points();
            let answer = self.run_command(host, &line, false).await;
            if answer.code == Some(0) {
                let typed = Typed { line, site, at, printed: answer.stdout, points };
                let has_effect = self.has_effect(row.command, &typed).await;
                return has_effect.then_some(()).ok_or(format!("it lacks its effect, and prints {:?}", typed.printed));
            }
            if !answer.is_refused() || row.works.split(' ').any(fits) {
                return Err(format!("it ends with {:?}: {}", answer.code, answer.error()));
            }
            let remedy = answer.remedy();
            let first = self.advice_in(&remedy, site, DB).into_iter().next();
            if remedy.starts_with("no action is needed") || answer.failure()["code"] == "already_enabled" {
                return Ok(());
            } else if remedy.starts_with("run the command at") {
                site = 1 - site;
                self.pass(LOGGING_IN).await;
            } else if remedy.starts_with("add --") {
                option = format!(" {}", remedy.split([' ', ':']).nth(1).unwrap());
            } else if asks_to_wait(&remedy) && first.is_none() {
                self.pass(2 * INTERVAL).await;
            } else if let Some(same) =
                first.as_ref().filter(|advice| advice.command == format!("landfall {}", row.command))
            {
                site = same.site;
                self.pass(LOGGING_IN).await;
            } else if first.is_some() {
                self.follow_remedy(&remedy, site, REFUSALS)
                    .await
                    .ok_or(format!("its advice fails: {}", answer.error()))?;
                self.pass(2 * INTERVAL).await;
                // Other advice names what to do instead.
                if !asks_to_repeat(&remedy, row.command) {
                    return Ok(());
                }
            } else {
                let explains = remedy.split('`').nth(1).is_some_and(only_shows);
                return explains.then_some(()).ok_or(format!("its advice names no command: {}", answer.error()));
            }
        }
        Err("its advice loops".to_owned())
    }

    /// Tries each command of a remedy until one succeeds, following further advice if a command is refused.
    async fn follow_remedy(&mut self, remedy: &str, site: usize, refusals: usize) -> Option<()> {
        for advice in self.advice_in(remedy, site, DB) {
            let Some(answer) = self.run_advised_landfall(&advice).await else { continue };
            if answer.code == Some(0)
                || Box::pin(self.follow_remedy(&answer.remedy(), advice.site, refusals.checked_sub(1)?)).await.is_some()
            {
                return Some(());
            }
        }
        None
    }
}

/// `seed / 100` selects the situation, and `seed % 100` the first row.
async fn run_rows(seed: u64) -> String {
    let situation = &SITUATIONS[seed as usize / 100];
    // `vm move` needs a second host where the replica is.
    let shapes = [1 + usize::from(["returning", "detached"].contains(&situation.name)), 2]
        .map(|hosts| SiteShape { hosts, shares_storage: false });
    run_history(History::new(0, &shapes, vec![[0, 1]]), async |history| {
        history.enter(situation).await;
        for row in &ROWS[seed as usize % 100..] {
            history.record(&format!("{TYPED}{}", row.command));
            if let Err(why) = Box::pin(history.try_row(row, situation)).await {
                history.record(&format!("{WRONG}`{}` while the VM is {}: {why}", row.command, situation.name));
            }
            history.check_no_write_lost();
            if history.situation(situation.site) != Some(situation.name) {
                break;
            }
        }
    })
    .await
}

fn check_situations(situations: Range<usize>) {
    if is_child(run_rows) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let mut wrong = Vec::new();
    for situation in situations {
        let mut row = 0;
        while row < ROWS.len() {
            let steps = run(
                std::thread::current().name().unwrap(),
                (100 * situation + row) as u64,
                &folder.path().join("steps"),
            );
            println!("{steps}");
            row += steps.matches(TYPED).count();
            wrong.extend(steps.lines().filter_map(|step| Some(step.split_once(WRONG)?.1.to_owned())));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn vm_and_recovery_point_commands_work_in_normal_operation_and_after_failover() {
    check_situations(0..3);
}

#[test]
fn vm_and_recovery_point_commands_work_or_suggest_a_fix_in_less_common_replication_states() {
    check_situations(3..SITUATIONS.len());
}

/// The commands at and below `words`, as the program's help lists them.
fn commands(words: &str) -> Vec<String> {
    let help = std::process::Command::new(env!("CARGO_BIN_EXE_landfall")).args(words.split(' ')).arg("-h").output();
    let help = String::from_utf8(help.unwrap().stdout).unwrap();
    let Some((_, list)) = help.split_once("\nCommands:\n") else { return vec![words.to_owned()] };
    let names =
        list.lines().map_while(|line| line.strip_prefix("  ")?.split(' ').next()).filter(|name| !name.is_empty());
    names.flat_map(|name| commands(&format!("{words} {name}"))).collect()
}

#[test]
fn every_vm_and_recovery_point_cli_command_has_a_simulation_test_case() {
    let mut all = [commands("vm"), commands("point")].concat();
    all.retain(|command| ROWS.iter().all(|row| row.command != command));
    assert!(all.is_empty(), "give {all:?} a row in every_command/rows.rs");
}
