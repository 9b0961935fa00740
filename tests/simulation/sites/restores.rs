//! Histories of a restore. As in `failbacks`, the seed chooses a step, and the fault or command that hits it.

use landfall_kit::ledger::Content;
use landfall_proto::model::{Goal, RunStep};

use super::failbacks::Moment;
use super::restores_in_place::LOW_FREE_BYTES;
use super::stories::A_WHILE;
use super::world::{INTERVAL, MINUTE, SiteShape, cap};
use super::{History, run_history};
use crate::seeds::each_seed;

const HOME: usize = 0;
const AWAY: usize = 1;
const DB: usize = 0;

/// The first seeds run in CI, so they pair the most dangerous moments with the most likely faults.
const MOMENTS: [Moment; 7] = [
    Moment::HalfWritten,
    Moment::Step { site: HOME, step: RunStep::Released },
    Moment::Step { site: HOME, step: RunStep::Stopped },
    Moment::Step { site: HOME, step: RunStep::Waiting },
    Moment::Step { site: HOME, step: RunStep::Stopping },
    Moment::Step { site: HOME, step: RunStep::Starting },
    Moment::Step { site: HOME, step: RunStep::Finishing },
];

#[derive(Clone, Copy, Debug)]
enum Trouble {
    /// Home is lost. After a failover it returns, and the operator runs these commands at the other site.
    Failover(&'static [&'static str]),
    /// Only the link fails, and the operator fails the VM over.
    FailoverBehindCutLink,
    Pause {
        site: usize,
    },
    /// The other site's operator tries to free disk space.
    Cleanup,
    Cancel,
    Loss {
        site: usize,
    },
    Anything,
}

const FAILBACK: &str = "site failback --yes --in-place";

/// Their number is coprime to that of the moments, so that consecutive seeds cover every pair.
const TROUBLES: [Trouble; 12] = [
    Trouble::Failover(&[FAILBACK]),
    Trouble::Pause { site: AWAY },
    Trouble::Cleanup,
    Trouble::Pause { site: HOME },
    Trouble::Failover(&["failover cancel db --yes"]),
    Trouble::Failover(&["failover resolve db --keep here --yes"]),
    Trouble::Failover(&[
        "failover complete db",
        "failover resolve db --keep here --yes",
        "failover reverse db --timeout 60s",
        FAILBACK,
    ]),
    Trouble::FailoverBehindCutLink,
    Trouble::Cancel,
    Trouble::Loss { site: HOME },
    Trouble::Loss { site: AWAY },
    Trouble::Anything,
];

const PAIRS: u64 = (MOMENTS.len() * TROUBLES.len()) as u64;
const SEEDS_IN_CI: u64 = 3;

impl History {
    /// Returns the step of the database's restore, which may have ended.
    fn last_restore_step(&self) -> Option<RunStep> {
        let state = self.world.state(HOME)?;
        state.runs.values().filter(|run| run.goal == Goal::Restore).last().map(|run| run.vms[0].progress.step)
    }

    /// Accepts the loss that `--no-undo` announces: the writes of the stopped database that are in no point.
    pub(super) fn give_up_unreplicated_writes(&self) {
        let disks = self.hypervisors().hosts[0].domains[&self.id(DB)].definition.read().unwrap();
        let given_up = &disks.into_values().flatten().collect::<Content>() - &self.replicated_writes();
        self.hypervisors().ledger.forfeit(&given_up);
    }

    async fn until_restore_ends(&mut self) -> RunStep {
        let has_ended = |history: &Self| history.last_restore_step().is_some_and(RunStep::is_over);
        assert!(self.wait_until(10 * MINUTE, has_ended).await, "the restore does not end");
        self.last_restore_step().unwrap()
    }

    async fn fail_over_during_restore(&mut self, target: u64, afterwards: &[&str]) {
        self.lose(HOME).await;
        self.pass(A_WHILE).await;
        let line = match self.random.one_in(2) {
            true => format!("failover unplanned db --point {target} --yes --wait"),
            false => format!("site failover {} --except web --yes", cap(HOME)),
        };
        self.expect(AWAY, &line, 0).await;
        self.world.net.widen_all();
        self.repair(1, true).await;
        self.until_restore_ends().await;
        self.restart_agents(HOME).await;
        self.pass(A_WHILE).await;
        if afterwards == [FAILBACK] {
            self.expect(AWAY, &format!("{FAILBACK} --no-wait"), 0).await;
            self.until(Moment::Step { site: HOME, step: RunStep::Prepared }).await;
            // If the failback were abandoned, the restore would otherwise write the failback's log as its own.
            let plan = self.hypervisors().hosts[0].root.join(format!("data/restore-{}/plan.json", self.id(DB)));
            assert!(!plan.exists(), "the restore's plan outlives the failback's first write");
        } else {
            // A reversal needs space for a replica.
            self.limit_home(None);
        }
        for line in afterwards {
            self.expect(AWAY, line, 0).await;
            self.pause(&[8]).await;
        }
        if afterwards.contains(&FAILBACK) {
            assert_eq!(self.runs_at(DB, HOME), 1, "the VM does not come home");
        }
    }

    /// A pause may fail a restore that has written nothing. It must not block a restore, and it must be reported.
    async fn pause_during_restore(&mut self, site: usize) {
        self.run_command_at_site(site, "vm pause db").await;
        let has_written = self.last_restore_step() >= Some(RunStep::Released);
        let is_sending = self.last_restore_step() >= Some(RunStep::Booting);
        let outcome = self.until_restore_ends().await;
        assert!(outcome == RunStep::Done || !has_written, "the pause fails a restore that has written the images");
        let status = self.run_command_at_site(HOME, "site status last").await.stdout;
        assert!(outcome != RunStep::Done || is_sending || status.contains("not replicated"), "{status}");
        self.run_command_at_site(site, "vm resume db").await;
    }

    async fn trouble_restore(&mut self, trouble: Trouble, target: u64) {
        match trouble {
            Trouble::Failover(afterwards) => self.fail_over_during_restore(target, afterwards).await,
            Trouble::FailoverBehindCutLink => {
                self.world.cut_links.insert([HOME, AWAY]);
                self.world.rewire();
                self.pass(2 * A_WHILE).await;
                self.expect(AWAY, "failover unplanned db --yes --wait", 0).await;
            }
            Trouble::Pause { site } => self.pause_during_restore(site).await,
            Trouble::Cleanup => {
                if self.last_restore_step() < Some(RunStep::Released) {
                    self.expect(AWAY, "vm disable db", 3).await;
                }
                self.expect(AWAY, "point remove db --older-than 1s --yes", 0).await;
                assert_eq!(self.until_restore_ends().await, RunStep::Done);
            }
            Trouble::Cancel => drop(self.run_command_at_site(HOME, "site cancel --yes").await),
            Trouble::Loss { site } => self.lose(site).await,
            Trouble::Anything => self.disturb().await,
        }
    }
}

async fn history(seed: u64) -> String {
    let moment = MOMENTS[seed as usize % MOMENTS.len()];
    let in_place = (seed / 2 + seed / TROUBLES.len() as u64) % 2 == 1 || matches!(moment, Moment::HalfWritten);
    let no_undo = seed % 5 < 2 && !matches!(moment, Moment::Step { step, .. } if step < RunStep::Stopped);
    let shapes = [1, if seed % 11 > 8 { 3 } else { 1 }].map(|hosts| SiteShape { hosts, shares_storage: false });
    let history = History::new(seed, &shapes, vec![[HOME, AWAY]]).with_busy_guests(3);
    history.world.filesystems.add_storage(&history.hypervisors().hosts[0].images);
    run_history(history, async |history| {
        if !history.world.filesystems.is_mounted() {
            return;
        }
        history.expect(HOME, "vm pause web", 0).await;
        let target = history.world.read(0, "point create db").await["point"].as_u64().unwrap();
        history.pass(4 * INTERVAL).await;
        let mut line = format!("vm restore db --point {target} --yes --no-wait");
        if no_undo {
            // A spool would take the space that this option needs for its indexes.
            history.quiesce_guests().await;
            line += " --no-undo";
        }
        if in_place {
            history.limit_home(Some(LOW_FREE_BYTES));
            line += " --in-place";
        }
        // Make the steps slow enough for the fault to occur during one of them.
        history.world.limit_bandwidth(20_000);
        history.expect(HOME, &line, 0).await;
        if no_undo {
            history.until(Moment::Step { site: HOME, step: RunStep::Stopped }).await;
            history.give_up_unreplicated_writes();
        }
        history.hypervisors().hosts[0].are_guests_idle = false;
        history.until(moment).await;
        history.watch();
        history.trouble_restore(TROUBLES[seed as usize % TROUBLES.len()], target).await;
        history.pause(&[0, 8, 40]).await;
        history.start_any();
        history.limit_home(None);
        history.world.net.widen_all();
        history.repair(1, true).await;
        history.until_restore_ends().await;
        history.run_command_at_site(HOME, "vm resume web").await;
        history.end().await;
        let home = history.world.state(HOME).unwrap();
        assert!(!home.vm(history.id(DB)).is_half_restored(), "the images stay half written");
    })
    .await
}

#[test]
fn restore_interrupted_by_command_or_site_loss_loses_no_write() {
    each_seed("sites::restores::restore_interrupted_by_command_or_site_loss_loses_no_write", SEEDS_IN_CI, history);
}

#[test]
fn restore_interrupted_by_command_or_site_loss_loses_no_write_in_further_histories() {
    each_seed(
        "sites::restores::restore_interrupted_by_command_or_site_loss_loses_no_write_in_further_histories",
        PAIRS - SEEDS_IN_CI,
        |seed| history(seed + SEEDS_IN_CI),
    );
}
