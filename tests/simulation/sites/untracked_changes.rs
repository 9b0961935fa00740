//! Histories in which content changes without change tracking: an image is replaced by an older or an empty one, a
//! replica's old disk returns, and a clock jumps (invariant R26).
//!
//! The simulated guests never overwrite a block. Every write that has reached a point must therefore remain in some
//! point or branch, unless an operator has removed that point, or the limit on holds has applied.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_kit::ledger::Disks;
use serde_json::Value;

use super::commands::{Verb, date, verb};
use super::invariants::{points_in, read_point};
use super::restored_hosts::copy_folder;
use super::stories::{A_WHILE, ONE_HOST, run_scenario};
use super::world::{INTERVAL, MINUTE, SiteShape, cap};
use super::{History, run_history};
use crate::hypervisor::images;
use crate::seeds::each_seed;

const HOME: usize = 0;
const AWAY: usize = 1;
const DB: usize = 0;
const YEAR_MS: i64 = 365 * 86_400_000;

/// The commands of normal operation that could make a replica forget a point.
#[rustfmt::skip]
const VERBS: &[Verb] = &[
    verb(2, "sending", "vm disable VM", &[]),
    verb(8, "unprotected", "vm enable VM --to OTHER", &[]),
    verb(1, "sending receiving", "vm pause VM", &[]),
    verb(4, "sending receiving", "vm resume VM", &[]),
    verb(2, "sending", "vm resync VM", &[]),
    verb(2, "sending", "vm set VM --recovery-points 0", &[]),
    verb(2, "receiving", "vm acknowledge VM", &[]),
    verb(2, "receiving", "vm move VM --to NODE", &[]),
    verb(1, "sending", "vm stop VM", &[]),
    verb(2, "sending", "vm start VM", &[]),
    verb(1, "receiving", "site drill", &["--no-wait"]),
];

/// The points that Away has held for each VM, in order, with their content.
#[derive(Default)]
pub struct SeenHolds(BTreeMap<usize, Vec<(u64, Option<Disks>)>>);

impl History {
    /// Gives up the writes of held points that the limit no longer covers. A history lasts less than a day, so only the
    /// first hold and the three latest must remain.
    pub(super) fn apply_limit_on_holds(&mut self) {
        let (Some(mut seen), state) = (self.watch.holds.take(), self.world.state(AWAY)) else { return };
        for (vm, state) in self.vms().filter_map(|vm| Some((vm, state.as_ref()?))) {
            let holds = seen.0.entry(vm).or_default();
            for (number, _) in state.vm(self.id(vm)).replaced_holds(date(self.now()).0) {
                if holds.iter().all(|(known, _)| *known != number) {
                    holds.push((number, self.point_at_away(vm, number)));
                }
            }
            for (_, disks) in holds.iter().take(holds.len().saturating_sub(3)).skip(1) {
                disks.iter().for_each(|disks| self.hypervisors().ledger.discard(vm, disks));
            }
        }
        self.watch.holds = Some(seen);
    }

    pub(super) fn replica_folder(&self, host: usize, vm: usize) -> PathBuf {
        self.hypervisors().hosts[host].storage().join(self.id(vm).to_string())
    }

    fn point_at_away(&self, vm: usize, number: u64) -> Option<Disks> {
        self.world.hosts_of(AWAY).into_iter().map(|host| self.replica_folder(host, vm)).find_map(|folder| {
            read_point(&folder, points_in(&folder).iter().find(|point| point.sequence == number)?).ok()
        })
    }

    /// Copies the images of `vm` on `host`, as a backup program does.
    fn back_up_images(&self, host: usize, vm: usize) -> BTreeMap<PathBuf, Vec<u8>> {
        let disks = self.hypervisors().hosts[host].domains[&self.id(vm)].definition.disks.clone();
        disks.into_values().map(|path| (path.clone(), images::bytes(&path).unwrap())).collect()
    }

    /// Stops `vm` on `host`, overwrites these images, and starts it again if `starts`.
    fn overwrite_images(&mut self, host: usize, vm: usize, contents: &BTreeMap<PathBuf, Vec<u8>>, starts: bool) {
        self.record(&format!("the images {:?} of {} are overwritten", contents.keys(), self.name(vm)));
        let (id, now) = (self.id(vm), self.now());
        self.hypervisors().expected.remove(&vm);
        self.hypervisors().destroy(host, id);
        contents.iter().for_each(|(path, bytes)| images::overwrite(path, bytes, now));
        let disks = self.hypervisors().hosts[host].domains[&id].definition.read().unwrap();
        self.hypervisors().ledger.put_back(vm, disks, now);
        // The administrator has destroyed what no point had yet.
        let destroyed = self.missing_writes();
        self.hypervisors().ledger.forfeit(&destroyed);
        if starts {
            _ = self.hypervisors().start(host, id);
        }
    }

    fn empty_second_disk(&mut self, host: usize, starts: bool) -> Option<()> {
        let path = self.hypervisors().hosts[host].domains[&self.id(DB)].definition.disks.values().nth(1)?.clone();
        self.overwrite_images(host, DB, &[(path, vec![0; images::DISK_BYTES as usize])].into(), starts);
        Some(())
    }

    /// Copies the replica of `vm` on `host`, as if that disk were taken out now.
    pub(super) fn set_replica_aside(&self, host: usize, vm: usize) -> PathBuf {
        let copy = self.world.filesystems.root.join(format!("old-disk-{}", self.now().as_millis()));
        copy_folder(&self.replica_folder(host, vm), &copy);
        copy
    }

    /// Replaces the replica of `vm` on `host` with the `old` one.
    pub(super) async fn put_replica_back(&mut self, host: usize, vm: usize, old: &Path) {
        self.record(&format!("the old replica of {} returns on {}", self.name(vm), self.world.nodes[host].name));
        self.world.kill_agent(host).await;
        fs::remove_dir_all(self.replica_folder(host, vm)).unwrap();
        copy_folder(old, &self.replica_folder(host, vm));
        let taken_out = self.missing_writes();
        self.hypervisors().ledger.forfeit(&taken_out);
        self.world.start_agent(host).await;
    }

    /// The host on which `vm` runs, if its agent runs too.
    fn live_host_of(&self, vm: usize) -> Option<usize> {
        let running = self.hypervisors().running(self.id(vm));
        running.into_iter().find(|host| self.world.nodes[*host].life.is_some())
    }

    async fn random_untracked_event(&mut self) -> bool {
        let (vm, starts) = (self.random.below(self.vms.len()), !self.random.one_in(4));
        match self.random.below(12) {
            0..=2 => {
                let Some(host) = self.live_host_of(vm) else { return false };
                let backup = self.back_up_images(host, vm);
                self.pause(&[12, 25]).await;
                self.overwrite_images(host, vm, &backup, starts);
            }
            3 => return self.live_host_of(DB).and_then(|host| self.empty_second_disk(host, starts)).is_some(),
            4 => {
                let has_points = |host: &usize| !points_in(&self.replica_folder(*host, vm)).is_empty();
                let hosts = self.world.agents_of(AWAY).into_iter().filter(has_points).collect::<Vec<_>>();
                let Some(host) = self.random.one_of(hosts) else { return false };
                let old = self.set_replica_aside(host, vm);
                self.pause(&[12, 25]).await;
                self.put_replica_back(host, vm, &old).await;
            }
            5 => {
                let (host, sign) = (self.random.below(self.world.nodes.len()), self.random.one_of([1, 1, -1]).unwrap());
                self.set_clock_error(host, sign * YEAR_MS);
                self.pause(&[30]).await;
                self.set_clock_error(host, 0);
            }
            6..=8 => return self.command(VERBS).await,
            _ => return self.random_fault().await,
        }
        true
    }

    async fn finding_at_away(&self, code: &str) -> Option<Value> {
        let report = self.world.read(self.world.agents_of(AWAY)[0], "doctor").await;
        report["findings"].as_array()?.iter().find(|finding| finding["code"] == code).cloned()
    }

    /// Waits until Away has the VMs as they are now, and a few more points.
    async fn let_points_pass(&mut self) {
        let since = self.now();
        let is_protected = |history: &Self| history.vms().all(|vm| history.is_protected(vm, since));
        assert!(self.wait_until(10 * MINUTE, is_protected).await, "replication does not resume");
        self.pass(A_WHILE).await;
        self.check_no_write_lost();
        self.watch();
    }

    fn second_disk(&self) -> PathBuf {
        self.hypervisors().hosts[0].domains[&self.id(DB)].definition.disks["vdb"].clone()
    }
}

/// Creates two sites. With `uses_defaults`, no setting or option is given.
fn sites(seed: u64, hosts_away: usize, uses_defaults: bool) -> History {
    let shapes = [ONE_HOST, SiteShape { hosts: hosts_away, shares_storage: false }];
    let mut history = History { uses_defaults, ..History::new(seed, &shapes, vec![[0, 1]]) };
    history.watch.holds = Some(SeenHolds::default());
    history
}

async fn history(seed: u64) -> String {
    run_history(sites(seed, [1, 1, 3][seed as usize % 3], seed.is_multiple_of(2)), async |history| {
        // Such a sender may wait for an operator, because the replica's disk has gone back in time.
        history.watch.restored_hosts.insert(0);
        for _ in 0..10 {
            history.step(History::random_untracked_event).await;
        }
        history.end().await;
    })
    .await
}

#[test]
fn no_replicated_write_is_lost_to_an_untracked_change() {
    each_seed("sites::untracked_changes::no_replicated_write_is_lost_to_an_untracked_change", 2, history);
}

#[test]
fn no_replicated_write_is_lost_to_an_untracked_change_in_further_histories() {
    each_seed(
        "sites::untracked_changes::no_replicated_write_is_lost_to_an_untracked_change_in_further_histories",
        30,
        |seed| history(seed + 2),
    );
}

#[test]
fn newer_data_outlasts_an_image_from_a_backup_without_an_alert() {
    run_scenario(1, |seed| async move {
        run_history(sites(seed, 3, true), async |history| {
            let backup = history.back_up_images(0, DB);
            history.pass(A_WHILE).await;
            history.overwrite_images(0, DB, &backup, true);
            history.let_points_pass().await;
            assert_eq!(history.finding_at_away("unusual_change").await, None);
            let (held, _) =
                history.world.state(AWAY).unwrap().vm(history.id(DB)).replaced_holds(date(history.now()).0)[0];
            let has_held =
                |host: &usize| points_in(&history.replica_folder(*host, DB)).iter().any(|point| point.sequence == held);
            assert_eq!(history.world.hosts_of(AWAY).into_iter().filter(has_held).count(), 2, "a copy lacks the point");

            history.expect(HOME, "vm disable db", 0).await;
            history.pass(INTERVAL).await;
            history.expect(AWAY, "vm disable db", 0).await;
            history.expect(HOME, &format!("vm enable db --to {} --recovery-points 0", cap(AWAY)), 0).await;
            history.let_points_pass().await;
        })
        .await
    });
}

#[test]
fn replaced_point_is_pinned_while_the_replica_site_has_no_quorum() {
    run_scenario(1, |seed| async move {
        run_history(sites(seed, 3, true), async |history| {
            let backup = history.back_up_images(0, DB);
            history.expect(AWAY, "settings set copies=1", 0).await;
            history.pass(A_WHILE).await;
            let state = history.world.state(AWAY).unwrap();
            let replica_host =
                &state.cluster.members.get(&state.vm(history.id(DB)).replica().unwrap().host).unwrap().node;
            let (replica_host, others): (Vec<usize>, Vec<usize>) = history
                .world
                .hosts_of(AWAY)
                .into_iter()
                .partition(|host| history.world.nodes[*host].name == replica_host.as_str());
            history.world.power_off(&others).await;
            history.pass(INTERVAL).await;
            let newest =
                |history: &History| points_in(&history.replica_folder(replica_host[0], DB)).pop().unwrap().sequence;
            let before = newest(history);
            history.overwrite_images(0, DB, &backup, true);
            history.pass(2 * A_WHILE).await;
            assert!(newest(history) > before + 2, "replication has stalled");
            history.check_no_write_lost();

            while history.repair(1, true).await {}
            history.let_points_pass().await;
            let now = date(history.now() + Duration::from_secs(6 * 86_400)).0;
            assert_eq!(history.world.state(AWAY).unwrap().vm(history.id(DB)).replaced_holds(now).len(), 1);
        })
        .await
    });
}

#[test]
fn emptied_disk_raises_a_warning_and_is_overwritten_only_if_empty_or_named() {
    run_scenario(2, |seed| async move {
        run_history(sites(seed, 1, true), async |history| {
            history.pass(A_WHILE).await;
            let (name, is_used) = (images::name(&history.second_disk(), "vdb").unwrap(), seed % 2 == 0);
            history.empty_second_disk(0, is_used).unwrap();
            history.let_points_pass().await;
            let finding = history.finding_at_away("unusual_change").await.expect("no warning");
            let remedy = finding["remedy"].as_str().unwrap();
            let restore = remedy.split('`').nth(1).unwrap().strip_prefix("landfall ").unwrap().to_owned();
            let restore = restore.replace(&history.id(DB).to_string(), "db");
            let plan = history.expect(AWAY, &format!("site failover {} --dry-run --force", cap(HOME)), 0).await;
            assert!(plan.contains("disk vdb was replaced, or lost almost all its data"), "{plan}");

            let unnamed = restore.strip_suffix(" --overwrite vdb").expect(remedy);
            let plan = history.expect(HOME, &format!("{unnamed} --dry-run"), 0).await;
            assert_eq!(plan.contains("add --overwrite vdb"), is_used, "{plan}");
            // The ledger allows a restore to write only the disk that the point has.
            history.hypervisors().destroy(0, history.id(DB));
            history.pass(2 * INTERVAL).await;
            let answer = history.world.call(0, &format!("{} --yes", if is_used { &restore } else { unnamed })).await;
            assert_eq!(answer.code, Some(0), "{answer:?}");
            assert_eq!(answer.stdout.contains("--overwrite vdb`"), is_used, "the undo must name it too: {answer:?}");
            assert_eq!(images::name(&history.second_disk(), "vdb").unwrap(), name);
            let disks = history.hypervisors().hosts[0].domains[&history.id(DB)].definition.read().unwrap();
            let now = history.now();
            history.hypervisors().ledger.put_back(DB, disks, now);
            history.let_points_pass().await;

            history.expect(AWAY, "vm acknowledge db", 0).await;
            history.let_points_pass().await;
            assert_eq!(history.finding_at_away("unusual_change").await, None);
        })
        .await
    });
}
