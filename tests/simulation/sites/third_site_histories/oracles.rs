//! The continuous checks of a third site (R25).
//!
//! - Two sites that reach each other and both run a VM report it within a minute.
//! - While Far's cascade is active, each new point there has the root hash and capture time of one at Near. Home lists
//!   no points, so only the ledger judges what it sends directly.
//! - If Far's newest point lacks a write of the previous one, a held point has that write, unless a restore undid it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use landfall_kit::ledger::{Content, Disks};
use landfall_proto::id::{Root, UnixMillis};
use landfall_store::State;
use landfall_store::state::Phase;
use serde_json::Value;
use tokio::time::sleep;

use super::{FAR, NEAR, writes_lacking};
use crate::sites::History;
use crate::sites::commands::date;
use crate::sites::invariants::{points_in, read_point};
use crate::sites::world::{MINUTE, SITES, cap};

/// A real minute, less what the simulation's short minute saves between two rounds of claims. Timeouts are not scaled.
pub const REPORT_LIMIT: Duration = Duration::from_secs(60 - (60 - MINUTE.as_secs()) / 3);
/// How often Near's points are listed. Less than the time for which a forwarder pins one.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// A point's root hash and capture time.
type Stamp = (Root, UnixMillis);
/// The two running instances of a VM, and since when each host of their sites has been reachable.
type Split = ([(usize, u64); 2], Vec<Duration>);

/// The newest point of a replica at Far.
struct Newest {
    folder: PathBuf,
    root: Root,
    disks: Disks,
}

/// What the last check has seen of one VM.
#[derive(Default)]
struct Seen {
    at_far: BTreeSet<Stamp>,
    newest: Option<Newest>,
    /// When Far's cascade became active, if Near is its sender.
    active_since: Option<UnixMillis>,
    /// Each site's number of restores, and whether one was in progress.
    restores: BTreeSet<(usize, usize, bool)>,
    /// A restore may have undone the writes below this number.
    undone_below: usize,
    /// For each pair of sites in split brain, when their reports are next checked.
    splits: BTreeMap<[usize; 2], (Split, Duration)>,
}

pub struct ThirdSiteWatch {
    at_near: Arc<Mutex<BTreeSet<Stamp>>>,
    vms: Vec<Seen>,
}

impl ThirdSiteWatch {
    /// Lists Near's points in a task, because they also come and go while a command runs.
    pub(super) fn start(history: &History) -> Self {
        let mut manifests: Vec<(PathBuf, Vec<u8>)> = Vec::new();
        for host in history.world.hosts_of(NEAR) {
            let storage = history.hypervisors().hosts[host].storage();
            manifests.extend(history.vms.iter().map(|id| (storage.join(id.to_string()), Vec::new())));
        }
        let at_near = Arc::new(Mutex::new(BTreeSet::<Stamp>::new()));
        let stamps = Arc::clone(&at_near);
        tokio::spawn(async move {
            loop {
                for (folder, known) in &mut manifests {
                    let bytes = std::fs::read(folder.join("manifest")).unwrap_or_default();
                    if bytes != *known {
                        *known = bytes;
                        let points = points_in(folder);
                        stamps.lock().unwrap().extend(points.iter().map(|point| (point.root, point.taken_at)));
                    }
                }
                sleep(SAMPLE_INTERVAL).await;
            }
        });
        Self { at_near, vms: history.vms().map(|_| Seen::default()).collect() }
    }

    /// Call this when an operator has overwritten Far's files.
    pub(super) fn forget_far(&mut self) {
        self.vms.iter_mut().for_each(|seen| (seen.newest, seen.active_since) = (None, None));
    }
}

impl History {
    /// Checks the events since the last call, if this history has the oracles of a third site.
    pub(in crate::sites) async fn watch_third_site(&mut self) {
        let Some(mut watch) = self.watch.third_site.take() else { return };
        for (vm, seen) in watch.vms.iter_mut().enumerate() {
            self.note_undone_writes(vm, seen);
            if let Some(far) = self.world.state(FAR) {
                self.check_origin_of_points(vm, &far, seen, &watch.at_near.lock().unwrap());
                self.check_replaced_point_is_held(vm, &far, seen);
            }
            for pair in &self.world.pairs {
                self.check_split_is_reported(vm, *pair, seen).await;
            }
        }
        self.watch.third_site = Some(watch);
    }

    fn note_undone_writes(&self, vm: usize, seen: &mut Seen) {
        for site in self.world.sites() {
            let Some(state) = self.world.state(site) else { continue };
            let id = self.id(vm);
            let count = state.runs.values().filter(|run| run.goal.is_restore() && run.row(id).is_some()).count();
            let is_active = state.runs.run_of(id).is_some_and(|(run, _)| run.goal.is_restore());
            if count > 0 && (seen.restores.insert((site, count, is_active)) || is_active) {
                seen.undone_below = self.hypervisors().ledger.next_write();
            }
        }
    }

    fn check_origin_of_points(&self, vm: usize, far: &State, seen: &mut Seen, at_near: &BTreeSet<Stamp>) {
        let id = self.id(vm);
        let is_forwarded = far.vm(id).forwarding_site().is_some() && is_plain_replica(self, vm, far);
        let active_since = far.vm(id).extension().filter(|_| is_forwarded).map(|row| row.since);
        let was_forwarded_throughout = active_since.is_some() && seen.active_since == active_since;
        seen.active_since = active_since;
        for point in self.replica_folder_at(vm, FAR).into_iter().flat_map(|(_, points)| points) {
            let stamp = (point.root, point.taken_at);
            if seen.at_far.insert(stamp) && was_forwarded_throughout {
                let name = self.name(vm);
                assert!(
                    at_near.contains(&stamp),
                    "Near never had point {} of {name} at Far: {stamp:?}",
                    point.sequence
                );
            }
        }
    }

    fn check_replaced_point_is_held(&self, vm: usize, far: &State, seen: &mut Seen) {
        let previous = seen.newest.take();
        let replica = self.replica_folder_at(vm, FAR).filter(|_| is_plain_replica(self, vm, far));
        let Some((folder, points)) = replica else { return };
        let Some(newest) = points.last() else { return };
        // A second copy that takes over may lag.
        let previous = previous.filter(|previous| previous.folder == folder);
        if previous.as_ref().is_some_and(|previous| previous.root == newest.root) {
            seen.newest = previous;
            return;
        }
        // `read_new_points` reports a point that cannot be read.
        let Ok(disks) = read_point(&folder, newest) else { return };
        let mut lost: Content = previous.iter().flat_map(|previous| writes_lacking(&previous.disks, &disks)).collect();
        lost.retain(|write| *write >= seen.undone_below);
        let holds = if lost.is_empty() { Vec::new() } else { far.vm(self.id(vm)).replaced_holds(date(self.now()).0) };
        for held in points.iter().filter(|point| holds.iter().any(|(number, _)| *number == point.sequence)) {
            read_point(&folder, held).unwrap().values().for_each(|content| lost = &lost - content);
        }
        let (name, number) = (self.name(vm), newest.sequence);
        assert!(lost.is_empty(), "point {number} of {name} at Far drops the writes {lost:?}; its holds are {holds:?}");
        seen.newest = Some(Newest { folder, root: newest.root, disks });
    }

    /// Returns `None` unless both `sites` run `vm`, have a record of it, and reach each other.
    fn reachable_split(&self, vm: usize, sites: [usize; 2]) -> Option<Split> {
        let instances = [self.instance_at(vm, sites[0])?, self.instance_at(vm, sites[1])?];
        let can_ask = |site: usize, other: usize| {
            self.world.state(site).is_some_and(|state| {
                state.vm(self.id(vm)).phase() != Phase::Unprotected
                    && state.peers.keys().any(|peer| peer.to_string() == cap(other))
            })
        };
        let is_linked =
            can_ask(sites[0], sites[1]) && can_ask(sites[1], sites[0]) && !self.world.cut_links.contains(&sites);
        let hosts = sites.into_iter().flat_map(|site| self.world.hosts_of(site));
        let reachable_since: Option<Vec<_>> = hosts.map(|host| self.hypervisors().hosts[host].answers_since).collect();
        is_linked.then_some((instances, reachable_since?))
    }

    async fn check_split_is_reported(&self, vm: usize, sites: [usize; 2], seen: &mut Seen) {
        let earlier = seen.splits.remove(&sites);
        let Some(split) = self.reachable_split(vm, sites) else { return };
        let mut due = earlier.filter(|(known, _)| *known == split).map_or(self.now() + REPORT_LIMIT, |(_, due)| due);
        if self.now() >= due {
            let (name, id) = (self.name(vm), self.id(vm).to_string());
            let is_report = |finding: &Value| {
                let text = finding.to_string().to_lowercase();
                (text.contains(&name) || text.contains(&id))
                    && (finding["code"] == "branched" || text.contains("split brain"))
            };
            for site in sites {
                let report = self.world.read(self.world.agents_of(site)[0], "doctor").await;
                let is_reported = report["findings"].as_array().is_some_and(|all| all.iter().any(is_report));
                let has_ended = self.reachable_split(vm, sites).as_ref() != Some(&split);
                let both = sites.map(|site| SITES[site]);
                assert!(is_reported || has_ended, "{} does not report that {name} runs at {both:?}", SITES[site]);
            }
            due = self.now() + REPORT_LIMIT;
        }
        seen.splits.insert(sites, (split, due));
    }
}

/// Whether only a sender changes Far's points. A failover there and its cancellation change them on request.
fn is_plain_replica(history: &History, vm: usize, far: &State) -> bool {
    far.vm(history.id(vm)).phase() == Phase::Receiving && !far.vm(history.id(vm)).must_fork_back()
}
