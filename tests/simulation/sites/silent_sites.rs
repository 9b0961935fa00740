//! How long an unplanned failover listens to a primary site that does not answer, and that it hears a live one.

use std::time::Duration;

use landfall_kit::sim::Weather;
use landfall_proto::trust::Caller;
use serde_json::json;
use tokio::time::{Instant, timeout};

use super::world::{SiteShape, cap};
use super::{History, run_history};
use crate::seeds::each_seed;

const HOME: usize = 0;
const AWAY: usize = 1;
const DB: usize = 0;
const DRY_RUN: &str = "failover unplanned db --dry-run";

/// The time from the site's death until a VM runs. A wait of 6 s would exceed it.
const FAILOVER_TIME_MAX: Duration = Duration::from_secs(5);

/// Home has one host. Away has two, so that Home's connection may end at a host that does not run the command.
fn branch_and_hub(seed: u64) -> History {
    History::new(seed, &[1, 2].map(|hosts| SiteShape { hosts, shares_storage: false }), vec![[HOME, AWAY]])
}

impl History {
    fn set_weather_between_sites(&self, weather: Weather) {
        let home = self.world.nodes[0].address;
        for away in self.world.hosts_of(AWAY).into_iter().map(|host| self.world.nodes[host].address) {
            self.world.net.set_way(home, away, weather);
            self.world.net.set_way(away, home, weather);
        }
    }

    /// Returns how long a dry run at `host` takes to find that nothing blocks the failover.
    async fn time_dry_run(&self, host: usize) -> Duration {
        let began = self.now();
        let plan = self.world.read(host, DRY_RUN).await;
        assert_eq!(plan["blockers"], json!([]), "{plan}");
        self.now() - began
    }
}

async fn live_site_behind_nat(seed: u64) -> String {
    let mut history = branch_and_hub(seed);
    history.world.nodes[0].is_behind_nat = true;
    run_history(history, async |history| {
        let away = history.world.hosts_of(AWAY);
        for host in &away {
            let agent = &history.world.nodes[*host].life.as_ref().unwrap().agent;
            let calls = agent.membership().unwrap().control.node.calls.clone();
            calls.never_call_back();
            calls.drop_where(|caller| matches!(caller, Caller::PeerNode { .. }));
        }
        let loss = [0.1, 0.2, 0.3][seed as usize % 3];
        history.set_weather_between_sites(Weather { delay: Duration::from_millis(20), loss, ..Weather::CALM });
        let lines = [DRY_RUN.to_owned(), format!("site failover {} --dry-run", cap(HOME))];
        for round in 0..12 {
            let pause = Duration::from_millis(history.random.below(5000) as u64);
            history.pass(pause).await;
            let answer = history.world.call(away[round % 2], &format!("{} -o json", lines[round / 2 % 2])).await;
            assert!(format!("{answer:?}").contains("primary_heard"), "a live site is taken for dead: {answer:?}");
        }
    })
    .await
}

#[test]
fn live_site_behind_nat_is_heard_on_a_lossy_link() {
    each_seed("sites::silent_sites::live_site_behind_nat_is_heard_on_a_lossy_link", 3, live_site_behind_nat);
}

async fn dead_site(seed: u64) -> String {
    run_history(branch_and_hub(seed), async |history| {
        let host = history.world.hosts_of(AWAY)[seed as usize % 2];
        let line = match seed / 2 % 2 {
            0 => "failover unplanned db --yes --wait".to_owned(),
            _ => format!("site failover {} --yes", cap(HOME)),
        };
        history.world.power_off(&[0]).await;
        let (hypervisors, db) = (history.world.hypervisors.clone(), history.id(DB));
        let count_running = async {
            tokio::time::sleep(FAILOVER_TIME_MAX).await;
            hypervisors.lock().running(db).len()
        };
        let (answer, running) = tokio::join!(Box::pin(history.run_command(host, &line, false)), count_running);
        assert_eq!(running, 1, "the VM does not run {FAILOVER_TIME_MAX:?} after its site has died: {answer:?}");
    })
    .await
}

#[test]
fn vm_runs_within_five_seconds_of_its_sites_death() {
    each_seed("sites::silent_sites::vm_runs_within_five_seconds_of_its_sites_death", 4, dead_site);
}

async fn command_after_death(seed: u64) -> String {
    run_history(branch_and_hub(seed), async |history| {
        let host = history.world.hosts_of(AWAY)[0];
        history.world.power_off(&[0]).await;
        let (hypervisors, db) = (history.world.hypervisors.clone(), history.id(DB));
        let start = async {
            while hypervisors.lock().running(db).is_empty() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            Instant::now()
        };
        let command = Box::pin(history.run_command(host, "failover unplanned db --yes --wait", false));
        let (answer, started_at) = tokio::join!(command, timeout(FAILOVER_TIME_MAX, start));
        let delay = started_at.expect("the VM starts").elapsed();
        assert!(delay < Duration::from_secs(1), "the command returns {delay:?} after the VM's start: {answer:?}");
    })
    .await
}

#[test]
fn failover_command_does_not_wait_for_the_dead_site_again_to_print_its_result() {
    let name = "sites::silent_sites::failover_command_does_not_wait_for_the_dead_site_again_to_print_its_result";
    each_seed(name, 2, command_after_death);
}

async fn repeated_check(seed: u64) -> String {
    run_history(branch_and_hub(seed), async |history| {
        // Keep-alives do not shorten the wait on such a slow link.
        history.set_weather_between_sites(Weather { delay: Duration::from_millis(150), ..Weather::CALM });
        history.pass(Duration::from_secs(90)).await;
        history.world.power_off(&[0]).await;
        let host = history.world.hosts_of(AWAY)[0];
        let (first, second) = (history.time_dry_run(host).await, history.time_dry_run(host).await);
        assert!(first >= Duration::from_secs(6), "the first check listens for only {first:?}");
        assert!(second >= Duration::from_secs(1), "the second check does not ask: {second:?}");
        assert!(second < Duration::from_secs(5), "the second check listens again: {second:?}");
    })
    .await
}

#[test]
fn second_check_asks_again_but_does_not_listen_again() {
    each_seed("sites::silent_sites::second_check_asks_again_but_does_not_listen_again", 2, repeated_check);
}
