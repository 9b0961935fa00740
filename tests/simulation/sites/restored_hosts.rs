//! Histories in which a site's only host is restored from its backup, with its images and all of Landfall's files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use landfall_kit::ledger::{Disks, Permit};
use landfall_proto::id::VmId;
use landfall_store::state::Phase;
use serde_json::Value;

use super::commands::date;
use super::invariants::{points_in, read_point};
use super::stories::A_WHILE;
use super::world::{INTERVAL, MINUTE, SiteShape, cap};
use super::{History, run_history};
use crate::disk::DiskCopy;
use crate::hypervisor::Domain;
use crate::seeds::each_seed;

const HOME: usize = 0;
const AWAY: usize = 1;
/// Home's only host.
const HOST: usize = 0;
const ALMOST_A_WEEK: Duration = Duration::from_secs((7 * 24 - 1) * 3600);

/// A snapshot of a host, taken while it ran.
pub struct Backup {
    host: usize,
    files: PathBuf,
    store: DiskCopy,
    domains: BTreeMap<VmId, Domain>,
}

fn run(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}

pub(super) fn copy_folder(from: &Path, to: &Path) {
    run(Command::new("cp").arg("-a").arg(from.join(".")).arg(to));
}

impl History {
    /// Checks that migrations, crashes and lost acknowledgements never make a sender wait for an operator.
    pub(super) fn check_no_needless_wait(&self) {
        for host in (0..self.world.nodes.len()).filter(|host| !self.watch.restored_hosts.contains(host)) {
            for vm in self.vms().filter(|vm| self.is_waiting(host, *vm)) {
                let fault =
                    format!("{} waits on {}, which was not restored", self.name(vm), self.world.nodes[host].name);
                self.hypervisors().fault(fault);
            }
        }
    }

    fn is_waiting(&self, host: usize, vm: usize) -> bool {
        let folder = self.hypervisors().hosts[host].root.join("data/senders").join(self.id(vm).to_string());
        let saved = std::fs::read(folder.join("continuity.json")).unwrap_or_default();
        serde_json::from_slice::<Value>(&saved).is_ok_and(|saved| !saved["newer"].is_null())
    }

    /// Whether Home replicates all VMs to Away, and no command is in progress.
    fn is_normal_operation(&self) -> bool {
        let is_in = |site, phase: Phase| {
            self.world.state(site).is_some_and(|state| {
                let is_unpaused = |id| {
                    state.vm(id).primary().is_none_or(|primary| primary.paused.is_none())
                        && state.vm(id).replica().is_none_or(|replica| replica.paused.is_none())
                };
                self.vms.iter().all(|id| state.vm(*id).phase() == phase && is_unpaused(*id))
            })
        };
        let is_home = |vm| {
            let all = self.hypervisors();
            all.ledger.counts_at(vm).0 == HOME && all.hosts[HOST].domains.contains_key(&self.id(vm))
        };
        self.is_idle() && is_in(HOME, Phase::Sending) && is_in(AWAY, Phase::Receiving) && self.vms().all(is_home)
    }

    pub(super) fn back_up(&mut self, host: usize) -> Backup {
        self.record(&format!("{} is backed up", self.world.nodes[host].name));
        let files = self.world.filesystems.root.join(format!("backup-{}", self.now().as_millis()));
        let all = self.hypervisors();
        copy_folder(&all.hosts[host].root, &files);
        Backup { host, files, store: self.world.nodes[host].disk.copy(), domains: all.hosts[host].domains.clone() }
    }

    /// Powers a host off, and replaces its files and definitions with those of its `backup`.
    pub(super) async fn overwrite_host(&mut self, backup: Backup) {
        let host = backup.host;
        self.record(&format!("{} is restored from its backup", self.world.nodes[host].name));
        self.world.power_off(&[host]).await;
        self.pass(INTERVAL).await;
        let root = self.hypervisors().hosts[host].root.clone();
        // Two of the folders are mount points, which cannot be removed.
        run(Command::new("find").arg(&root).args(["-mindepth", "2", "-delete"]));
        copy_folder(&backup.files, &root);
        self.world.nodes[host].disk.put_back(backup.store);
        self.hypervisors().hosts[host].domains = backup.domains;
    }

    async fn restore_host(&mut self, backup: Backup) {
        self.overwrite_host(backup).await;
        let now = self.now();
        for vm in self.vms() {
            let mut all = self.hypervisors();
            let domain = all.hosts[HOST].domains.get_mut(&self.id(vm)).unwrap();
            (domain.is_running, domain.shutdown, domain.saved_with) = (false, None, None);
            let disks = domain.definition.read().unwrap();
            all.ledger.put_back(vm, disks, now);
            all.expected.remove(&vm);
        }
        // The operator has overwritten what only this host had.
        let overwritten = self.missing_writes();
        self.hypervisors().ledger.forfeit(&overwritten);
        self.watch.restored_hosts.insert(HOST);
        self.world.power_on(HOST).await;
    }

    /// The number and content of the newest point of each VM at Away.
    fn newest_states(&self) -> Vec<(u64, Disks)> {
        let newest = |vm| {
            let folder = |host: usize| self.hypervisors().hosts[host].storage().join(self.id(vm).to_string());
            let folders = self.world.hosts_of(AWAY).into_iter().map(folder);
            let points = folders.filter_map(|folder| Some((points_in(&folder).pop()?, folder)));
            let (point, folder) = points.max_by_key(|(point, _)| point.sequence).unwrap();
            (point.sequence, read_point(&folder, &point).unwrap())
        };
        self.vms().map(newest).collect()
    }

    /// The remedy that `site` prints for a VM that is behind its replica.
    async fn remedy_for_wait(&self, site: usize, vm: usize) -> Option<String> {
        let report = self.world.read(self.world.agents_of(site)[0], "doctor").await;
        let is_it = |finding: &&Value| {
            finding["code"] == "behind_replica" && finding["about"] == self.name(vm) && finding["level"] == "critical"
        };
        Some(report["findings"].as_array()?.iter().find(is_it)?["remedy"].as_str()?.to_owned())
    }

    /// Restores the host, and checks that the `newer` points stay the newest and that both sites alert.
    async fn restore_and_wait(&mut self, backup: Backup) -> Vec<(u64, Disks)> {
        self.restore_host(backup).await;
        let newer = self.newest_states();
        self.pass(2 * A_WHILE).await;
        assert!(self.newest_states() == newer, "the restored host replaces the newer data");
        for (site, vm) in [HOME, AWAY].into_iter().flat_map(|site| self.vms().map(move |vm| (site, vm))) {
            let remedy = self.remedy_for_wait(site, vm).await.unwrap_or_default();
            assert!(remedy.contains(&format!("--point {}`", newer[vm].0)), "site {site} advises: {remedy}");
        }
        newer
    }

    /// Runs one of the commands that either site advises, until no VM waits.
    async fn choose_as_advised(&mut self) {
        for vm in self.vms() {
            let site = self.random.below(2);
            let waiting: Vec<usize> = self.vms().filter(|vm| self.is_waiting(HOST, *vm)).collect();
            if !waiting.contains(&vm) {
                continue;
            }
            let remedy = self.remedy_for_wait(site, vm).await.expect("the alert lasts as long as the wait");
            let mut choices = self.advice_in(&remedy, site, vm);
            let advice = choices.swap_remove(self.random.below(choices.len()));
            let restored = if advice.command.contains("restore --behind") { waiting } else { Vec::new() };
            restored.iter().for_each(|vm| self.hypervisors().ledger.permit(*vm, Permit::Restore { before: None }));
            let answer = self.run_advised_landfall(&advice).await.unwrap();
            assert!(matches!(answer.code, Some(0) | None), "the advice fails: {answer:?}");
            self.wait_until(10 * MINUTE, Self::is_idle).await;
            if advice.command.contains("restore") {
                self.vms().for_each(|vm| self.hypervisors().restored(HOST, self.id(vm)));
            }
            self.pass(INTERVAL).await;
        }
        self.check_all_protected().await;
    }

    /// Checks that replication resumes, both alerts clear, and no write is lost however many points follow.
    async fn check_all_protected(&mut self) {
        let since = self.now();
        let is_protected = |history: &Self| history.vms().all(|vm| history.is_protected(vm, since));
        assert!(self.wait_until(10 * MINUTE, is_protected).await, "replication does not resume");
        self.pass(INTERVAL).await;
        for (site, vm) in [HOME, AWAY].into_iter().flat_map(|site| self.vms().map(move |vm| (site, vm))) {
            assert_eq!(self.remedy_for_wait(site, vm).await, None);
        }
        self.check_no_write_lost();
    }

    /// Checks that Away holds a point of `vm` that `has_state` for a week.
    fn check_kept_for_a_week(&self, vm: usize, has_state: impl Fn(&Disks) -> bool) {
        let host = self.world.hosts_of(AWAY)[0];
        let folder = self.hypervisors().hosts[host].storage().join(self.id(vm).to_string());
        let state = self.world.state(AWAY).unwrap();
        let in_a_week = date(self.now() + ALMOST_A_WEEK).0;
        let labels = state.vm(self.id(vm)).labels(in_a_week).map(|label| label.point.sequence);
        let holds = state.vm(self.id(vm)).replaced_holds(in_a_week).into_iter().map(|(point, _)| point);
        let kept = Vec::from_iter(labels.chain(holds));
        let points = points_in(&folder).into_iter().filter(|point| kept.contains(&point.sequence));
        let is_kept = points.map(|point| read_point(&folder, &point).unwrap()).any(|disks| has_state(&disks));
        assert!(is_kept, "the replaced state of {} is not kept for a week: {kept:?}", self.name(vm));
    }

    /// Whether the VMs have the disks that they had in `backup`. A restore does not bring back another layout.
    fn has_disks_of(&self, backup: &Backup) -> bool {
        let all = self.hypervisors();
        let is_same = |id: &VmId| all.hosts[HOST].domains[id].definition.disks == backup.domains[id].definition.disks;
        self.vms.iter().all(is_same)
    }

    /// Backs up Home's host, runs random events, and restores the host if normal operation has resumed by then.
    async fn back_up_and_restore_host(&mut self, steps: usize) -> bool {
        let backup = self.back_up(HOST);
        for _ in 0..steps {
            self.step(Self::random_event).await;
        }
        self.repair(1, true).await;
        self.wait_until(20 * MINUTE, Self::is_idle).await;
        self.restore_home_and_choose(backup).await
    }

    /// Restores Home's host, and follows the advice. Does nothing and returns false unless operation is normal.
    pub(super) async fn restore_home_and_choose(&mut self, backup: Backup) -> bool {
        if !self.is_normal_operation() || !self.has_disks_of(&backup) {
            return false;
        }
        // A guest writes when it starts, so each replica gets newer data.
        for vm in self.vms() {
            self.hypervisors().expected.remove(&vm);
            self.hypervisors().destroy(HOST, self.id(vm));
            _ = self.hypervisors().start(HOST, self.id(vm));
        }
        self.check_all_protected().await;
        let newer = self.restore_and_wait(backup).await;
        if self.random.one_in(2) {
            self.world.kill_agent(self.random.below(self.world.nodes.len())).await;
            self.repair(1, true).await;
            self.pass(2 * A_WHILE).await;
        }
        self.choose_as_advised().await;
        // From here on, an operator may remove the points that keep the replaced states.
        newer.iter().enumerate().for_each(|(vm, (_, disks))| self.hypervisors().ledger.discard(vm, disks));
        self.watch.restored_hosts.clear();
        true
    }
}

fn sites(seed: u64, hosts_away: usize) -> History {
    History::new(seed, &[1, hosts_away].map(|hosts| SiteShape { hosts, shares_storage: false }), vec![[0, 1]])
}

async fn history(seed: u64) -> String {
    run_history(sites(seed, 1 + seed as usize % 2), async |history| {
        // Fewer steps make normal operation more likely. Each history restores the host at least once.
        let mut was_restored = false;
        for steps in [3, 2, 1, 0] {
            if history.is_normal_operation() && (steps > 1 || !was_restored) {
                was_restored |= history.back_up_and_restore_host(steps).await;
            }
            if !was_restored && !history.is_normal_operation() {
                history.return_to_normal_operation().await;
            }
        }
        assert!(was_restored, "no host was restored");
        for _ in 0..3 {
            history.step(History::random_event).await;
        }
        history.end().await;
    })
    .await
}

impl History {
    /// Follows the advice until the VMs are protected, and brings them home if they are not.
    async fn return_to_normal_operation(&mut self) {
        self.end().await;
        if self.vms().any(|vm| self.hypervisors().ledger.counts_at(vm).0 != HOME) {
            self.run_command(self.world.agents_of(AWAY)[0], "site failback --yes", false).await;
            self.end().await;
        }
    }
}

#[test]
fn no_write_is_lost_when_host_is_restored_from_backup() {
    each_seed("sites::restored_hosts::no_write_is_lost_when_host_is_restored_from_backup", 1, history);
}

#[test]
fn no_write_is_lost_when_host_is_restored_from_backup_in_further_histories() {
    each_seed(
        "sites::restored_hosts::no_write_is_lost_when_host_is_restored_from_backup_in_further_histories",
        10,
        |seed| history(seed + 1),
    );
}

#[test]
fn host_restored_from_backup_suspends_replication_until_vms_get_newer_data() {
    each_seed(
        "sites::restored_hosts::host_restored_from_backup_suspends_replication_until_vms_get_newer_data",
        1,
        |seed| async move {
            run_history(sites(seed, 1), async |history| {
                let backup = history.back_up(HOST);
                history.pass(A_WHILE).await;
                let newer = history.restore_and_wait(backup).await;
                history.vms().for_each(|vm| _ = history.hypervisors().start(HOST, history.id(vm)));
                let plan = history.expect(HOME, "vm restore --behind --dry-run", 0).await;
                assert!(plan.contains("needs a resync") && !plan.contains(" 0 B differ"), "{plan}");
                history.expect(HOME, "vm restore --behind", 3).await;
                history.pass(A_WHILE).await;
                assert!(history.newest_states() == newer, "a plan replaces the newer data");

                // Cancelling a restore after it has sent the older disks does not count as choosing a version.
                history.hypervisors().hosts[HOST].holds_shutdowns = true;
                history.expect(HOME, &format!("vm restore db --point {} --yes --no-wait", newer[0].0), 0).await;
                history.pass(INTERVAL).await;
                history.expect(HOME, "site cancel --yes", 0).await;
                history.hypervisors().hosts[HOST].holds_shutdowns = false;
                history.pass(A_WHILE).await;
                assert!(history.newest_states()[0].0 > newer[0].0, "the restore was cancelled too early");
                for site in [HOME, AWAY] {
                    let remedy = history.remedy_for_wait(site, 0).await.unwrap_or_default();
                    assert!(remedy.contains(&format!("--point {}`", newer[0].0)), "site {site} advises: {remedy}");
                }

                let replaced: Vec<Disks> =
                    history.vms().map(|vm| history.hypervisors().ledger.disks(vm).clone()).collect();
                history.vms().for_each(|vm| history.hypervisors().ledger.permit(vm, Permit::Restore { before: None }));
                history.expect(HOME, "vm restore --behind --yes", 0).await;
                history.check_all_protected().await;
                let contains =
                    |all: &Disks, part: &Disks| part.iter().all(|(disk, writes)| writes.is_subset(&all[disk]));
                for vm in history.vms() {
                    assert!(
                        contains(history.hypervisors().ledger.disks(vm), &newer[vm].1),
                        "the VM lacks the newer data"
                    );
                    history.check_kept_for_a_week(vm, |disks| contains(disks, &replaced[vm]));
                }
            })
            .await
        },
    );
}

#[test]
fn resync_after_host_restore_accepts_older_disks_and_retains_newer_point() {
    each_seed(
        "sites::restored_hosts::resync_after_host_restore_accepts_older_disks_and_retains_newer_point",
        1,
        |seed| async move {
            run_history(sites(seed, 1), async |history| {
                history.expect(HOME, "settings set auto_resync=never", 0).await;
                history.expect(HOME, "vm set db --recovery-points 0", 0).await;
                let backup = history.back_up(HOST);
                // The host claims the database again after the backup, so its epoch goes back too.
                let db = history.id(0);
                let definition = history.hypervisors().hosts[HOST].domains[&db].definition.clone();
                history.hypervisors().destroy(HOST, db);
                history.hypervisors().undefine(HOST, db).unwrap();
                history.pass(A_WHILE).await;
                history.hypervisors().define(HOST, definition);
                history.hypervisors().start(HOST, db).unwrap();
                history.pass(A_WHILE).await;

                let newer = history.restore_and_wait(backup).await;
                history.expect(HOME, "vm resync --behind", 0).await;
                history.check_all_protected().await;
                for vm in history.vms() {
                    history.check_kept_for_a_week(vm, |disks| *disks == newer[vm].1);
                }
                history.expect(HOME, "vm resync --behind", 4).await;
            })
            .await
        },
    );
}

#[test]
fn failover_does_not_start_from_undo_point_of_host_restored_from_backup() {
    let name = "sites::restored_hosts::failover_does_not_start_from_undo_point_of_host_restored_from_backup";
    each_seed(name, 1, |seed| async move {
        run_history(sites(seed, 1), async |history| {
            let backup = history.back_up(HOST);
            history.pass(A_WHILE).await;
            let newer = history.restore_and_wait(backup).await;
            history.hypervisors().hosts[HOST].holds_shutdowns = true;
            history.expect(HOME, &format!("vm restore db --point {} --yes --no-wait", newer[0].0), 0).await;
            history.pass(INTERVAL).await;
            assert!(history.newest_states()[0].0 > newer[0].0, "the restore has not sent its undo point");
            history.world.power_off(&[HOST]).await;
            history.pass(A_WHILE).await;

            // A cancelled failover lists the undo point again.
            for command in [None, Some("site cancel --yes")] {
                if let Some(command) = command {
                    history.expect(AWAY, command, 0).await;
                    history.pass(INTERVAL).await;
                }
                let plan = history.expect(AWAY, &format!("site failover {} --dry-run", cap(HOME)), 0).await;
                assert!(plan.contains("went back in time"), "{plan}");
                history.expect(AWAY, &format!("site failover {} --yes", cap(HOME)), 0).await;
                let failover = history.world.state(AWAY).unwrap().vm(history.id(0)).failover().cloned();
                assert_eq!(failover.unwrap().point.sequence, newer[0].0);
            }
        })
        .await
    });
}

#[test]
fn cancelled_failover_does_not_let_restored_host_overwrite_newer_replica() {
    each_seed(
        "sites::restored_hosts::cancelled_failover_does_not_let_restored_host_overwrite_newer_replica",
        1,
        |seed| async move {
            run_history(sites(seed, 1), async |history| {
                let backup = history.back_up(HOST);
                history.pass(A_WHILE).await;
                let newer = history.restore_and_wait(backup).await;
                let answer = history.run_command(HOST, "failover planned db --yes", false).await;
                assert_eq!(answer.failure()["code"], "behind_replica", "{answer:?}");

                history.world.power_off(&[HOST]).await;
                history.pass(A_WHILE).await;
                history.expect(AWAY, &format!("site failover {} --yes", cap(HOME)), 0).await;
                history.repair(1, true).await;
                history.pass(A_WHILE).await;
                history.expect(AWAY, "site cancel --yes", 0).await;
                history.pass(2 * A_WHILE).await;
                for (vm, (point, disks)) in history.newest_states().into_iter().enumerate() {
                    assert!(disks == newer[vm].1, "the restored host replaces the newer data");
                    let remedy = history.remedy_for_wait(HOME, vm).await.unwrap_or_default();
                    assert!(remedy.contains(&format!("--point {point}`")), "{remedy}");
                }
            })
            .await
        },
    );
}
