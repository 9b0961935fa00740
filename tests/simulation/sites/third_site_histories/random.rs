//! Random histories of VMs with a third site. Halfway through, each has one of the [`UPSETS`], chosen by its number.

use landfall_kit::ledger::Permit;

use super::{FAR, HOME, NEAR, paired_sites};
use crate::sites::commands::{Verb, verb};
use crate::sites::restored_hosts::Backup;
use crate::sites::stories::{A_WHILE, run_scenario};
use crate::sites::world::{MINUTE, cap};
use crate::sites::{History, run_history};

/// The random steps before the upset, and again after it.
const STEPS: usize = 4;
/// The histories that CI runs, and all of them.
const IN_CI: u64 = 3;
const HISTORIES: u64 = 30;

#[rustfmt::skip]
const VERBS: &[Verb] = &[
    verb(14, "receiving", "site failover THERE --yes", &["--force", "--except VM", "--no-wait"]),
    verb(4, "receiving", "failover unplanned VM --yes --timeout 30s", &["--point POINT", "--force"]),
    verb(4, "sending", "site failover HERE --yes", &["--except VM", "--no-wait"]),
    verb(2, "sending", "failover planned VM --yes", &["--timeout 30s"]),
    verb(8, "guest", "site failback --yes", &["VM", "--no-wait"]),
    verb(4, "failed_over in_run", "site cancel --yes", &["--wait"]),
    verb(4, "failed_over leaving", "failover cancel VM --yes", &["--timeout 30s"]),
    verb(4, "failed_over", "failover reverse VM", &["--timeout 30s"]),
    verb(4, "failed_over", "site protect --to OTHER --yes", &[]),
    verb(3, "failed_over branched", "site resolve --keep HERE --yes", &["VM"]),
    verb(6, "failed_over branched leaving", "site resolve --keep OTHER --yes", &["VM"]),
    verb(1, "receiving", "site resolve --keep THERE --yes", &["VM"]),
    verb(4, "sending failed_over", "vm restore VM --before TIME --yes", &["--no-wait"]),
    verb(1, "receiving", "site drill", &["--no-wait"]),
    verb(2, "sending receiving", "vm disable VM", &[]),
    verb(4, "unprotected", "vm enable VM --to away.example.com --recovery-points 6", &[]),
    verb(2, "sending", "vm set VM --extend-to off", &[]),
    verb(2, "sending", "vm set VM --extend-to third.example.com", &[]),
    verb(3, "sending", "site protect --to third.example.com --move --yes", &["--extend-to off"]),
    verb(3, "sending", "site protect --to away.example.com --move --extend-to third.example.com --yes", &[]),
];

/// A site loses committed state.
#[derive(Clone, Copy, Debug)]
enum Upset {
    /// Its only host is restored from a backup that precedes the first step.
    Backup,
    /// One of its two hosts dies, and the other continues with `cluster recover`.
    Recover,
    /// It is installed again, and imports its replicas.
    Import,
}

const UPSETS: [(Upset, usize); 8] = [
    (Upset::Backup, NEAR),
    (Upset::Recover, FAR),
    (Upset::Import, FAR),
    (Upset::Backup, FAR),
    (Upset::Backup, HOME),
    (Upset::Recover, NEAR),
    (Upset::Recover, HOME),
    (Upset::Import, NEAR),
];

impl History {
    /// Returns false if the drawn event is not possible now.
    async fn random_third_site_event(&mut self) -> bool {
        match self.random.below(20) {
            0..=11 => return self.command(VERBS).await,
            12 | 13 => return self.random_fault().await,
            14 => return self.start_any().is_some(),
            15 => self.lose(self.random.below(3)).await,
            16 | 17 => {
                let [one, other] = self.random.one_of(self.world.pairs.clone()).unwrap();
                self.cut_link(one, other);
            }
            18 => {
                self.reconnect_all_sites().await;
                let site = self.random.below(3);
                let other = self.random.one_of(self.world.peers_of(site)).unwrap();
                self.run_command(self.world.agents_of(site)[0], &format!("peer remove {}", cap(other)), false).await;
                self.pause(&[3, 15, 40]).await;
                self.accept_invitation(site, other).await;
            }
            _ => {
                self.reconnect_all_sites().await;
                if self.is_idle() && self.has_both_hops().await {
                    self.claim_vm_at_far(HOME).await;
                }
            }
        }
        true
    }

    /// Pairs `site` with `other` again, unless it still has that peer.
    async fn accept_invitation(&mut self, site: usize, other: usize) {
        if self.world.state(site).is_some_and(|state| state.peers.keys().any(|peer| peer.to_string() == cap(other))) {
            return;
        }
        self.record(&format!("{} is paired with {} again", cap(site), cap(other)));
        let invitation = self.run_until_success(self.world.agents_of(other)[0], "peer invite --authorize").await;
        let line = format!("peer accept {} --authorize", invitation["code"].as_str().unwrap());
        self.run_until_success(self.world.agents_of(site)[0], &line).await;
    }

    /// Repairs all faults, and brings the VMs home if one of them exists only at `site`, which is about to be wiped.
    async fn prepare_to_wipe(&mut self, site: usize) {
        self.reconnect_all_sites().await;
        self.wait_until(20 * MINUTE, Self::is_idle).await;
        let is_primary = |id: &_| self.world.state(HOME).is_some_and(|home| home.vm(*id).primary().is_some());
        if self.has_own_vm_at(site) || !self.vms.iter().all(is_primary) {
            self.return_to_both_hops().await;
        }
    }

    async fn restore_replica_site(&mut self, site: usize, backup: Backup) {
        self.prepare_to_wipe(site).await;
        let host = self.world.hosts_of(site)[0];
        self.check_no_write_lost();
        self.give_up_branches(host);
        self.overwrite_host(backup).await;
        if site == FAR {
            self.watch.third_site.as_mut().unwrap().forget_far();
        }
        // The operator has overwritten what only this site had. That may include the authoritative version.
        let overwritten = self.missing_writes();
        self.hypervisors().ledger.forfeit(&overwritten);
        for vm in self.vms() {
            let mut all = self.hypervisors();
            if all.ledger.counts_at(vm).0 == site {
                all.ledger.permit(vm, Permit::Return);
                all.expected.remove(&vm);
            }
        }
        self.world.power_on(host).await;
    }

    async fn restore_home_site(&mut self, backup: Backup) {
        self.return_to_both_hops().await;
        // The ledger sees no start when a version wins that has never stopped.
        let now = self.now();
        self.vms().for_each(|vm| self.hypervisors().ledger.chosen(vm, HOME, now).unwrap());
        if !self.restore_home_and_choose(backup).await {
            self.record("Home is not restored, because the VMs have other disks than in its backup");
        }
    }

    async fn recover_without_quorum(&mut self, site: usize) {
        self.reconnect_all_sites().await;
        // The founder votes, so the other host has no quorum without it.
        self.lose_host(self.world.hosts_of(site)[0]).await;
        self.pass(A_WHILE).await;
        self.expect(site, "cluster recover --yes", 0).await;
        self.pass(A_WHILE).await;
        self.note_removals();
    }

    pub(in crate::sites) async fn import_after_reinstalling(&mut self, site: usize) {
        self.prepare_to_wipe(site).await;
        self.reinstall_site(site, false).await;
        self.expect(site, "storage import", 0).await;
        self.continue_failovers(site).await;
        for other in self.world.peers_of(site) {
            self.run_until_success(self.world.agents_of(other)[0], &format!("peer remove {}", cap(site))).await;
        }
        self.repair(1, true).await;
        for other in self.world.peers_of(site) {
            self.accept_invitation(other, site).await;
        }
    }
}

async fn history(number: u64) -> String {
    let (upset, site) = UPSETS[number as usize % UPSETS.len()];
    let mut hosts = [1; 3];
    hosts[site] += usize::from(matches!(upset, Upset::Recover));
    let history = paired_sites(number, hosts);
    history.record(&format!("history {number}, with {upset:?} at {}", cap(site)));
    run_history(history, async |history| {
        history.begin_forwarding().await;
        history.expect_catch_up(HOME, FAR).await;
        let backup = history.back_up(history.world.hosts_of(site)[0]);
        for _ in 0..STEPS {
            history.step(History::random_third_site_event).await;
        }
        match upset {
            Upset::Backup if site == HOME => Box::pin(history.restore_home_site(backup)).await,
            Upset::Backup => Box::pin(history.restore_replica_site(site, backup)).await,
            Upset::Recover => Box::pin(history.recover_without_quorum(site)).await,
            Upset::Import => Box::pin(history.import_after_reinstalling(site)).await,
        }
        history.pause(&[0, 15, 40]).await;
        for _ in 0..STEPS {
            history.step(History::random_third_site_event).await;
        }
        history.return_to_both_hops().await;
    })
    .await
}

#[test]
fn no_write_is_lost_and_advice_restores_both_hops() {
    run_scenario(IN_CI, history);
}

#[test]
fn no_write_is_lost_and_advice_restores_both_hops_in_further_histories() {
    run_scenario(HISTORIES - IN_CI, |seed| history(seed + IN_CI));
}
