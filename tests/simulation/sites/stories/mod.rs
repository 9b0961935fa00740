//! Scripted scenarios, for details that random histories do not check or rarely reach: hosts, images and messages.

mod alerts;
mod batched_transfers;
mod clocks;
mod consecutive_commands;
mod event_history;
mod exclusions;
mod failback_rounds;
mod half_written;
mod home_images;
mod hubs;
mod idle_vms;
mod migrations;
mod monthly_report;
mod moves_and_lost_hosts;
mod namesakes;
mod old_copies;
mod outages;
mod output;
mod peer_removal;
mod refusing_peers;
mod replacements;
mod restore_results;
mod restores;
mod selftests;
mod split_brain;
mod takeovers;
mod third_site;
mod third_site_advice;
mod third_site_guards;
mod three_sites;
mod unlisted_vms;
mod unreachable_sites;
mod unreadable_replicas;
mod vm_shutdowns;

use std::time::Duration;

use super::History;
use super::world::{SiteShape, cap};
use crate::seeds::each_seed;

const DB: usize = 0;
pub(super) const ONE_HOST: SiteShape = SiteShape { hosts: 1, shares_storage: false };
const SHARED: SiteShape = SiteShape { hosts: 3, shares_storage: true };
const UNSHARED: SiteShape = SiteShape { hosts: 3, shares_storage: false };
/// Enough for hosts to notice each other, and for a recovery point.
pub(super) const A_WHILE: Duration = Duration::from_secs(30);

/// Runs `story` under each seed. The calling test's name is taken from its thread.
pub(super) fn run_scenario<F: Future<Output = String> + 'static>(seeds: u64, story: fn(u64) -> F) {
    each_seed(std::thread::current().name().unwrap(), seeds, story);
}

impl History {
    /// The one host that runs the database.
    pub(super) fn host_of_db(&self) -> usize {
        let running = self.hypervisors().running(self.id(DB));
        assert_eq!(running.len(), 1, "the database runs on {running:?}");
        running[0]
    }

    fn other_host(&self, host: usize) -> usize {
        self.world.agents_of(self.world.nodes[host].site).into_iter().find(|other| *other != host).unwrap()
    }

    /// Runs a command at `site` that must end with `code`, and returns what it prints.
    pub(super) async fn expect(&mut self, site: usize, line: &str, code: u8) -> String {
        let answer = self.run_command(self.world.agents_of(site)[0], line, false).await;
        assert_eq!(answer.code, Some(code), "{answer:?}");
        answer.stdout + &answer.stderr
    }

    pub(super) async fn after_an_outage(&mut self) {
        self.lose_home().await;
        self.return_before_link().await;
    }

    /// Home's hosts boot before their link is up, so they get no answer and libvirt starts the old copies.
    async fn return_before_link(&mut self) {
        self.world.hosts_of(0).into_iter().for_each(|host| self.hypervisors().power_on(host));
        while self.repair(1, true).await {}
        self.pass(A_WHILE).await;
    }

    /// Starts a failback that keeps writing rounds, because the guests at the other site do not shut down.
    async fn begin_rounds(&mut self) {
        self.hold_shutdowns(true);
        self.expect(1, "site failback --yes --no-wait", 0).await;
        self.pass(A_WHILE).await;
    }

    fn hold_shutdowns(&self, holds: bool) {
        self.world.hosts_of(1).into_iter().for_each(|host| self.hypervisors().hosts[host].holds_shutdowns = holds);
    }

    async fn lose_home(&mut self) {
        self.lose(0).await;
        self.pass(A_WHILE).await;
        self.expect(1, &format!("site failover {} --yes", cap(0)), 0).await;
    }
}
