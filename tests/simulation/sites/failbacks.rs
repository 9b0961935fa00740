//! Histories of a failback in rounds. The seed chooses a step of the failback, and the fault or command that hits it.

use std::time::Duration;

use landfall_proto::model::{HomeContent, RunStep};
use landfall_replica::image::space::STATE_BYTES;
use landfall_store::State;
use tokio::time::sleep;

use super::commands::date;
use super::terminal::Answer;
use super::world::{INTERVAL, MINUTE, SiteShape, cap};
use super::{History, run_history};
use crate::hypervisor::Domain;
use crate::seeds::each_seed;

const HOME: usize = 0;
const AWAY: usize = 1;
const DB: usize = 0;

/// Too little space for the log of a busy guest's whole round.
pub(super) const LOW_FREE_BYTES: u64 = 440 << 10;

/// The progress of the database's failback or restore when the fault is injected.
#[derive(Clone, Copy, Debug)]
pub(super) enum Moment {
    Step { site: usize, step: RunStep },
    HalfWritten,
}

const MOMENTS: [Moment; 9] = [
    Moment::Step { site: HOME, step: RunStep::Prepared },
    Moment::HalfWritten,
    Moment::Step { site: AWAY, step: RunStep::Released },
    Moment::Step { site: HOME, step: RunStep::Waiting },
    Moment::Step { site: HOME, step: RunStep::Writing },
    Moment::Step { site: AWAY, step: RunStep::Stopping },
    Moment::Step { site: AWAY, step: RunStep::Stopped },
    Moment::Step { site: HOME, step: RunStep::Stopped },
    Moment::Step { site: HOME, step: RunStep::Starting },
];

/// Coprime to the number of moments, so that consecutive seeds cover every pair.
const TROUBLES: u64 = 7;

impl History {
    fn content_at_home(&self, vm: usize) -> Option<HomeContent> {
        Some(self.world.state(HOME)?.vm(self.id(vm)).inbound()?.content)
    }

    /// Returns true if a restore has written some of the database's disks at home, but not all.
    fn is_half_restored(&self) -> bool {
        let is_writing = self.world.state(HOME).is_some_and(|state| state.vm(self.id(DB)).is_half_restored());
        let all = self.hypervisors();
        let is_torn =
            |domain: &Domain| !domain.definition.read().is_ok_and(|disks| all.ledger.time_of(DB, &disks).is_ok());
        is_writing && all.hosts[0].domains.get(&self.id(DB)).is_some_and(is_torn)
    }

    pub(super) async fn until(&mut self, moment: Moment) {
        let step_at = |state: &State| state.runs.run_of(self.id(DB)).map(|(_, row)| row.progress.step);
        let deadline = self.now() + 10 * MINUTE;
        while !match moment {
            Moment::Step { site, step } => self.world.state(site).is_some_and(|state| step_at(&state) >= Some(step)),
            Moment::HalfWritten => {
                self.content_at_home(DB).is_some_and(|content| !content.is_whole()) || self.is_half_restored()
            }
        } {
            assert!(self.now() < deadline, "the run does not reach {moment:?}");
            sleep(Duration::from_millis(1)).await;
        }
        self.record(&format!("the run has reached {moment:?}"));
    }

    /// R21: until a VM is handed back to its home site, two hosts have its recovery points.
    fn check_protection(&self) {
        let state = self.world.state(AWAY).unwrap();
        for vm in self.vms().map(|vm| self.id(vm)) {
            assert_eq!(
                state.vm(vm).replica().map(|replica| replica.in_sync.len()),
                Some(2),
                "the VM needs two in-sync copies"
            );
            assert!(state.vm(vm).makes_own_points() || !state.runs.holds_release(vm), "the VM gets no more points");
        }
    }

    pub(super) fn limit_home(&self, free: Option<u64>) {
        for host in self.world.hosts_of(HOME) {
            let all = self.hypervisors();
            self.world.filesystems.limit(&all.hosts[host].root.join("data"), free.map(|free| STATE_BYTES + free / 2));
            self.world.filesystems.limit(&all.hosts[host].storage(), free.map(|free| 2 * free));
            self.world.filesystems.limit(&all.hosts[host].images, free);
        }
    }

    pub(super) async fn run_command_at_site(&mut self, site: usize, line: &str) -> Answer {
        self.run_command(self.world.agents_of(site)[0], line, false).await
    }

    async fn lose_away_and_start_at_home(&mut self) {
        self.lose(AWAY).await;
        self.pass(2 * MINUTE).await;
        let has_round = |vm: &usize| self.content_at_home(*vm).is_some_and(|content| content.round().is_some());
        let whole: Vec<usize> = self.vms().filter(has_round).collect();
        // An operator would rather wait than lose all writes made during the outage.
        let except = self.vms().filter(|vm| self.content_at_home(*vm) == Some(HomeContent::Old));
        let except: Vec<String> = except.map(|vm| format!(" --except {}", self.name(vm))).collect();
        self.run_command_at_site(HOME, &format!("site failover {} --yes{}", cap(AWAY), except.concat())).await;
        assert!(whole.iter().all(|vm| self.runs_at(*vm, HOME) == 1), "a VM does not start from its last round");
    }

    async fn trouble(&mut self, kind: u64, host_away: usize) {
        let writer = self
            .world
            .state(HOME)
            .and_then(|state| Some(state.cluster.members.get(&state.vm(self.id(DB)).inbound_host()?)?.node.clone()));
        let host_home =
            self.world.nodes.iter().position(|node| node.name == writer.as_ref().unwrap().as_str()).unwrap();
        match kind {
            0 => self.lose_away_and_start_at_home().await,
            1 => self.lose_host(host_home).await,
            2 => {
                self.lose_host(host_away).await;
                self.pass(MINUTE).await;
                self.run_command_at_site(
                    AWAY,
                    &format!("site failover --lost-host {} --yes", self.world.nodes[host_away].name),
                )
                .await;
            }
            3 => {
                self.lose(HOME).await;
                self.run_command_at_site(AWAY, "site cancel --yes").await;
            }
            4 => {
                self.run_command_at_site(self.random.below(2), "site cancel --yes").await;
                self.run_command_at_site(AWAY, "failover cancel db --yes").await;
                self.run_command_at_site(HOME, "failover resolve web --keep here --yes").await;
            }
            5 => {
                self.run_command_at_site(
                    AWAY,
                    &format!("vm restore db --before {} --yes", date(self.now() - 2 * INTERVAL)),
                )
                .await;
            }
            _ => self.disturb().await,
        }
    }
}

async fn history(seed: u64) -> String {
    let is_tight = seed % 2 == 1;
    let home = SiteShape { hosts: if seed % 4 == 2 { 3 } else { 1 }, shares_storage: true };
    let history =
        History::new(seed, &[home, SiteShape { hosts: 3, shares_storage: false }], vec![[0, 1]]).with_busy_guests(3);
    history.world.filesystems.add_storage(&history.hypervisors().hosts[0].images);
    run_history(history, async |history| {
        if seed % 5 == 4 {
            history.run_command_at_site(HOME, "failover planned web --yes --wait").await;
        }
        history.lose(HOME).await;
        history.pass(INTERVAL).await;
        history.run_command_at_site(AWAY, &format!("site failover {} --yes", cap(HOME))).await;
        let host_away = history.hypervisors().running(history.id(DB))[0];
        history.repair(1, true).await;
        history.pass(3 * INTERVAL).await;
        history.limit_home(is_tight.then_some(LOW_FREE_BYTES));
        history.run_command_at_site(history.random.below(2), "site failback --yes --no-wait --in-place").await;
        history.until(MOMENTS[seed as usize % MOMENTS.len()]).await;
        history.record(&format!("its disks at home are {:?}", history.content_at_home(DB)));
        history.check_protection();
        history.trouble(seed % TROUBLES, host_away).await;
        history.pause(&[0, 8, 40]).await;
        history.start_any();
        history.limit_home(None);
        history.end().await;
    })
    .await
}

#[test]
fn failback_interrupted_by_site_or_host_loss_loses_no_write() {
    each_seed("sites::failbacks::failback_interrupted_by_site_or_host_loss_loses_no_write", 4, history);
}

#[test]
fn failback_interrupted_by_site_or_host_loss_loses_no_write_in_further_histories() {
    each_seed(
        "sites::failbacks::failback_interrupted_by_site_or_host_loss_loses_no_write_in_further_histories",
        59,
        |seed| history(seed + 4),
    );
}
