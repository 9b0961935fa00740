//! Continuous checks against the ledger: each new point, each start from a point, and that no write is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_kit::ledger::{Arrival, Content, Disks, Permit};
use landfall_kit::sim::WALL_START;
use landfall_proto::id::Root;
use landfall_proto::model::{Goal, RunStep};
use landfall_replica::folder::Manifest;
use landfall_replica::folder::manifest::PointEntry;
use landfall_store::state::Phase;
use landfall_vm::launching::is_disk_of_guest;

use super::History;
use super::third_site_histories::ThirdSiteWatch;
use crate::hypervisor::{Started, images};

/// How long a connected host may take to learn that a VM has moved.
const LEARNING: Duration = Duration::from_secs(20);
/// The grace period after a command, during which its permit remains even if no operation appears to need it.
const PERMIT_GRACE: Duration = Duration::from_secs(15);

#[derive(Default)]
pub struct Watch {
    /// The points that were read, by their folders.
    points: BTreeSet<(PathBuf, Root)>,
    /// When each host was last seen disconnected.
    out_of_touch_at: Vec<Duration>,
    /// Starts from a recovery point that cannot be checked until their site has a leader.
    set_back: Vec<Started>,
    /// For each VM whose host was lost, the time of the data with which the last plan said it would restart.
    pub announced: BTreeMap<usize, Duration>,
    /// The time of the target of each restore that has begun to write, by the target's root hash.
    restored: BTreeMap<Root, u64>,
    /// What plans and accepted commands have printed.
    pub printed: String,
    /// The hosts that were restored from a backup.
    pub restored_hosts: BTreeSet<usize>,
    /// Present in the histories that check the invariants of a third site.
    pub third_site: Option<ThirdSiteWatch>,
    /// Present in the histories that replace images.
    pub holds: Option<super::untracked_changes::SeenHolds>,
}

pub fn entries(folder: &Path) -> Vec<PathBuf> {
    // Names that start with a dot are being created or removed.
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter(|entry| !entry.file_name().to_string_lossy().starts_with('.')).map(|entry| entry.path()).collect()
}

/// `folder` and all below it.
pub fn folders(folder: &Path) -> Vec<PathBuf> {
    let below = entries(folder).into_iter().filter(|entry| entry.is_dir()).flat_map(|entry| folders(&entry));
    below.chain([folder.to_owned()]).collect()
}

pub fn points_in(folder: &Path) -> Vec<PointEntry> {
    Manifest::load(&folder.join("manifest")).ok().flatten().map(|manifest| manifest.points).unwrap_or_default()
}

pub fn read_point(folder: &Path, point: &PointEntry) -> Result<Disks, String> {
    let disks = point.disks.iter().filter(|disk| is_disk_of_guest(disk.target.as_str()));
    disks.map(|disk| images::disk(&folder.join(&disk.file), disk.target.as_str())).collect()
}

impl History {
    /// Checks the events since the last call.
    pub(super) fn watch(&mut self) {
        self.record_informed_hosts();
        self.record_vms_kept_off();
        self.note_restores();
        self.read_new_points();
        self.apply_limit_on_holds();
        self.check_no_needless_wait();
        let started = std::mem::take(&mut self.hypervisors().started);
        self.arrivals += started.iter().filter(|one| one.arrival != Arrival::Resumed).count();
        let mut open = std::mem::take(&mut self.watch.set_back);
        open.extend(started);
        open.retain(|started| !self.check_announced_loss(started));
        self.watch.set_back = open;
        let faults = self.hypervisors().faults.join("\n");
        assert!(faults.is_empty(), "{faults}");
        assert!(!super::HAS_PANICKED.load(std::sync::atomic::Ordering::Relaxed), "an agent has panicked");
    }

    fn note_restores(&mut self) {
        for state in self.world.sites().filter_map(|site| self.world.state(site)) {
            let writing = state.runs.restores().filter(|(.., row)| row.progress.step >= RunStep::Released);
            let targets = writing.filter_map(|(.., row)| Some((row.progress.point?.root, row.progress.taken_at?.0)));
            self.watch.restored.extend(targets);
        }
    }

    fn record_vms_kept_off(&self) {
        for (site, vm) in self.world.sites().flat_map(|site| self.vms().map(move |vm| (site, self.id(vm)))) {
            let is_kept_off = self.world.state(site).is_some_and(|state| {
                state.vm(vm).stays_off() && state.vm(vm).failover().is_some_and(|failover| !failover.state.is_over())
            });
            for host in self.world.hosts_of(site).into_iter().filter(|_| is_kept_off) {
                self.hypervisors().kept_off(host, vm);
            }
        }
    }

    fn record_informed_hosts(&mut self) {
        let now = self.now();
        self.watch.out_of_touch_at.resize(self.world.nodes.len(), now);
        for host in 0..self.world.nodes.len() {
            if !self.world.is_in_touch(host) {
                self.watch.out_of_touch_at[host] = now;
            }
            for vm in self.vms() {
                let (site, since) = self.hypervisors().ledger.counts_at(vm);
                if site != self.world.nodes[host].site && now >= since.max(self.watch.out_of_touch_at[host]) + LEARNING
                {
                    self.hypervisors().hosts[host].could_know.insert(vm);
                }
            }
        }
    }

    /// Checks that the newest point of each replica is a state that its VM really had.
    fn read_new_points(&mut self) {
        for (host, vm) in
            (0..self.world.nodes.len()).flat_map(|host| self.vms().map(move |vm| (host, vm))).collect::<Vec<_>>()
        {
            let folder = self.hypervisors().hosts[host].storage().join(self.id(vm).to_string());
            let Some(point) = points_in(&folder).pop() else { continue };
            // Check the point again during a batched transfer, which must not modify it.
            if self.watch.points.insert((folder.clone(), point.root)) || folder.join("parts").exists() {
                let judged =
                    read_point(&folder, &point).and_then(|disks| self.hypervisors().ledger.time_of(vm, &disks));
                if let Err(why) = judged {
                    let name = &self.world.nodes[host].name;
                    self.hypervisors().fault(format!("point {} on {name} is torn: {why}", point.sequence));
                }
            }
        }
    }

    /// Checks the data loss of a start from a point against what its site announced. Returns false if the site has no
    /// leader yet.
    fn check_announced_loss(&self, Started { vm, host, arrival }: &Started) -> bool {
        let Arrival::SetBack { by, lost_since, replaced } = arrival else { return true };
        let Some(state) = self.world.state(self.world.nodes[*host].site) else { return false };
        let announced = match by {
            Permit::Failover { .. } => state.vm(self.id(*vm)).failover().map(|failover| {
                // The loss counts from the command. Its point may be read back before the failover is committed.
                let typed_at = self.failovers_typed_at.iter().map(|at| WALL_START.0 + at.as_millis() as u64);
                let typed_at = typed_at.rev().find(|at| *at <= failover.started_at.0);
                // An unknown loss promises nothing.
                let announced =
                    failover.loss.known_millis().map_or(0, |age| typed_at.unwrap_or(failover.started_at.0) - age);
                // The ledger learns of a restore when its VM starts. If the site is lost before that, the restore's own
                // plan has announced the loss of the writes after its target.
                self.watch.restored.get(&failover.point.root).map_or(announced, |target| announced.min(*target))
            }),
            Permit::Restart { .. } => self.watch.announced.get(vm).map(|at| WALL_START.0 + at.as_millis() as u64),
            _ => {
                let restores = state.runs.values().filter(|run| run.goal.is_restore());
                restores.filter_map(|run| Some(run.row(self.id(*vm))?.progress.taken_at?.0)).min()
            }
        };
        if let Some((lost_since, announced)) = lost_since.zip(announced) {
            let announced = Duration::from_millis(announced.saturating_sub(WALL_START.0));
            let judged = self.hypervisors().ledger.check_loss(*vm, lost_since, announced);
            judged.unwrap_or_else(|fault| self.hypervisors().fault(fault));
        }
        // The other kind of restore keeps the replaced data as a branch.
        let last = state.runs.values().filter(|run| run.goal.is_restore() && run.row(self.id(*vm)).is_some()).last();
        if let Some(replaced) = replaced.as_ref().filter(|_| last.is_none_or(|run| run.goal == Goal::Restore)) {
            // The replaced data must be in the restore's undo point now. An operator may remove that point later.
            self.check_no_write_lost();
            self.hypervisors().ledger.discard(*vm, replaced);
        }
        true
    }

    /// Revokes the permits of `--lost-host` for a VM that keeps running. This works even while another site is down.
    fn end_permits_of_losses(&self, vm: usize) {
        let (site, _) = self.hypervisors().ledger.counts_at(vm);
        let is_quiet = self
            .world
            .state(site)
            .is_some_and(|state| state.runs.active().next().is_none() && state.vm(self.id(vm)).rewinds_to().is_none());
        let mut all = self.hypervisors();
        let runs =
            all.running(self.id(vm)).into_iter().any(|host| all.hosts[host].site == site && all.has_answered(host));
        if is_quiet && runs && all.now() >= self.typed_at + PERMIT_GRACE {
            all.ledger.retain_permits(vm, |permit| *permit != Permit::Restart { site });
            all.expected.entry(vm).or_default().reachable.take_if(|points| !points.is_empty());
        }
    }

    /// Revokes the permits of commands that have finished.
    pub(super) fn end_permits(&self) {
        self.vms().for_each(|vm| self.end_permits_of_losses(vm));
        let states: Option<Vec<_>> = self.world.sites().map(|site| self.world.state(site)).collect();
        let Some(states) = states.filter(|_| self.now() >= self.typed_at + PERMIT_GRACE) else { return };
        for vm in self.vms() {
            let (id, (site, _)) = (self.id(vm), self.hypervisors().ledger.counts_at(vm));
            let phases: Vec<Phase> = states.iter().map(|state| state.vm(id).phase()).collect();
            let is_in_run =
                states.iter().any(|state| state.runs.run_of(id).is_some() || state.vm(id).rewinds_to().is_some());
            let runs = self.hypervisors().running(id).iter().any(|host| self.world.nodes[*host].site == site);
            let is_sent =
                phases[site] == Phase::Sending && phases.iter().filter(|phase| **phase == Phase::Sending).count() == 1;
            let stands = matches!(phases[site], Phase::FailedOver { state, .. } if !state.is_over());
            self.hypervisors().ledger.retain_permits(vm, |permit| match permit {
                _ if is_in_run || !runs => true,
                Permit::Failover { site: at, .. } => *at != site && matches!(phases[*at], Phase::FailedOver { .. }),
                Permit::Restore { .. } | Permit::Restart { .. } => false,
                Permit::Return => {
                    !(is_sent || stands)
                        || phases.iter().any(|phase| *phase != Phase::Receiving && *phase != phases[site])
                }
            });
        }
    }

    /// Checks that each write is in a VM's own image, in an image of a failover or branch, or in a listed point.
    pub(super) fn check_no_write_lost(&self) {
        let missing = self.missing_writes();
        if !missing.is_empty() {
            self.hypervisors().fault(format!("the writes {missing:?} are lost"));
        }
    }

    /// The branches on `host` are about to be destroyed. Points may have their writes too, but points expire.
    pub(super) fn give_up_branches(&self, host: usize) {
        let storage = self.hypervisors().hosts[host].storage();
        for vm in self.vms() {
            let runs = folders(&storage.join(self.id(vm).to_string()));
            for image in runs.iter().filter(|folder| folder.ends_with("images")).flat_map(|folder| entries(folder)) {
                let content = images::read(&image).unwrap_or_default();
                self.hypervisors().ledger.discard(vm, &[(String::new(), content)].into());
            }
        }
    }

    pub(super) fn missing_writes(&self) -> Content {
        let hypervisors = self.hypervisors();
        let mut missing = hypervisors.ledger.writes_to_keep();
        let kept: Vec<PathBuf> = hypervisors.hosts.iter().flat_map(|host| folders(&host.storage())).collect();
        let own: BTreeSet<&PathBuf> = hypervisors.hosts.iter().map(|host| &host.images).collect();
        let images = own
            .into_iter()
            .chain(kept.iter().filter(|folder| folder.ends_with("images")))
            .flat_map(|folder| entries(folder));
        let images = images.map(|image| images::read(&image).unwrap_or_default());
        let points =
            kept.iter().flat_map(|folder| points_in(folder).into_iter().map(|point| read_point(folder, &point)));
        for found in images.chain(points.flatten().map(|disks| disks.into_values().flatten().collect::<Content>())) {
            missing.retain(|number| !found.contains(number));
            if missing.is_empty() {
                break;
            }
        }
        missing
    }
}
