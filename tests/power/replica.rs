//! Power cuts under a replica's folder: each listed point exports byte for byte, each committed point is listed, and no
//! point that was reported as staged is lost.

use std::path::Path;

use landfall_kit::power::{Medium, PowerCuts, Unsynced, Workload};
use landfall_proto::Refusal;
use landfall_proto::id::{Epoch, Fingerprint, SenderEpoch, VmId};
use landfall_proto::message::part::next_number;
use landfall_replica::folder::{Begun, Epochs, Offer, ReplicaStore};
use landfall_replica::image::{LEAF_BYTES, tree};
use rand_chacha::ChaCha12Rng;

use crate::content;

/// Older points kept: small, so that retention merges at nearly every commit.
pub const KEEP: u8 = 2;

/// The most disk changes before a cut: a few cycles of staging, commit and retention.
const OPERATIONS_MAX: u64 = 1200;

/// Every third change set is retained as a point. Those in between are merged.
pub fn stays(sequence: u64) -> bool {
    sequence.is_multiple_of(3)
}

pub fn vm() -> VmId {
    "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c001".parse().unwrap()
}

pub fn epochs() -> Epochs {
    Epochs { assignment: Epoch::from_number(7), cluster: Fingerprint([1; 32]), sender: SenderEpoch::from_number(3) }
}

/// The newest points that the store has acknowledged.
#[derive(Clone, Copy, Debug, Default)]
pub struct Acked {
    /// `finish` returned: it may have been acknowledged to the sender.
    pub staged: u64,
    /// `commit` returned.
    pub listed: u64,
}

/// A replica host that receives successive points.
pub struct ReplicaHost {
    scratch: tempfile::TempDir,
    /// Points committed over all disks.
    committed: u64,
    /// Points exported and compared.
    pub compared: u64,
    /// Older points kept. With none, each change set overwrites the bases.
    keep: u8,
    /// The number of parts sent before each point.
    pub parts: u64,
}

impl ReplicaHost {
    pub fn new() -> Self {
        Self { scratch: tempfile::tempdir().unwrap(), committed: 0, compared: 0, keep: KEEP, parts: 0 }
    }

    fn commit(&mut self, store: &mut ReplicaStore, said: &mut Acked) -> Result<(), Refusal> {
        store.commit()?;
        said.listed = store.manifest().newest().map_or(0, |point| point.sequence);
        self.committed += 1;
        Ok(())
    }

    /// Receives points up to `last`, or until an error occurs.
    pub fn receive(&mut self, folder: &Path, last: u64, said: &mut Acked) -> Result<(), Refusal> {
        self.receive_into(&mut ReplicaStore::open(&folder.join("replica"), vm())?, last, said)
    }

    pub fn receive_into(&mut self, store: &mut ReplicaStore, last: u64, said: &mut Acked) -> Result<(), Refusal> {
        let epochs = epochs();
        store.set_recovery_points(self.keep)?;
        loop {
            if store.state().staged_whole {
                self.commit(store, said)?;
            }
            let state = store.admit(&epochs, &content::disks(), &[])?;
            let next = store.manifest().newest().map_or(0, |point| point.sequence) + 1;
            if next > last {
                return Ok(());
            }
            let part = Some(next_number(next, state.newest)).filter(|part| part - next_number(next, None) < self.parts);
            let (set, extents) = content::change_set(self.scratch.path(), store, state.newest, part.unwrap_or(next))?;
            if let Begun::Staging(from) = store.begin(&epochs, &set)? {
                for extent in &extents[from as usize..] {
                    store.append(&epochs, extent)?;
                }
                store.finish(&epochs, extents.len() as u64)?;
            }
            if part.is_none() {
                said.staged = next;
            }
            self.commit(store, said)?;
        }
    }
}

impl Workload for ReplicaHost {
    type Acknowledged = Acked;

    fn write(&mut self, folder: &Path, _: &mut ChaCha12Rng, said: &mut Acked) {
        let _ = self.receive(folder, u64::MAX, said);
    }

    fn check(&mut self, folder: &Path, said: &Acked) -> Result<(), String> {
        let shown = |refusal: Refusal| refusal.to_string();
        let store = ReplicaStore::open(&folder.join("replica"), vm()).map_err(shown)?;
        if let Some(fault) = store.fault() {
            return Err(format!("a commit is not completed: {fault}"));
        }
        let points: Vec<u64> = store.manifest().points.iter().map(|point| point.sequence).collect();
        // Opening completes an interrupted commit, so its point may have replaced the previous newest one.
        let newest = points.last().copied().unwrap_or(0);
        let is_kept = self.keep > 0 && stays(said.listed) && said.listed > 0;
        if said.listed > newest || (is_kept && !points.contains(&said.listed)) {
            return Err(format!("point {} was committed, listed are {points:?}", said.listed));
        }
        let state = store.state();
        let staged = state
            .staged
            .filter(|staged| state.staged_whole && !staged.tip.is_part())
            .map_or(0, |staged| staged.tip.sequence);
        if said.staged > newest.max(staged) {
            return Err(format!("point {} was staged whole and is lost, listed are {points:?}", said.staged));
        }
        let older = &points[..points.len().saturating_sub(1)];
        if !older.iter().all(|point| stays(*point)) || !older.windows(2).all(|pair| pair[0] + 3 == pair[1]) {
            return Err(format!("{points:?} are not the retained points plus the newest"));
        }
        if points.len() > usize::from(self.keep) + 1 {
            return Err(format!("{points:?} are more points than were asked for"));
        }
        for point in points {
            let exported = tempfile::tempdir().map_err(|error| error.to_string())?;
            let report = store.pin(Some(point)).and_then(|pinned| pinned.export(exported.path(), &mut |_| Ok(())));
            let report = report.map_err(|refusal| format!("point {point} is listed but incomplete: {refusal}"))?;
            let found: Vec<Vec<u8>> = report.files.iter().map(|file| std::fs::read(file).unwrap()).collect();
            if found != content::at_point(point) {
                return Err(format!("point {point} is listed but differs from what was sent"));
            }
            check_leaf_hashes(&store, point, &found).map_err(|why| format!("point {point} is listed, but {why}"))?;
            self.compared += 1;
        }
        Ok(())
    }
}

/// An export does not need the leaf hashes, but a failback or a restore does.
fn check_leaf_hashes(store: &ReplicaStore, point: u64, content: &[Vec<u8>]) -> Result<(), String> {
    let offer = Offer::new(store.pin(Some(point)).unwrap());
    for (disk, data) in content::disks().iter().zip(content) {
        let leaves = (0..).step_by(LEAF_BYTES as usize).zip(data.chunks(LEAF_BYTES as usize));
        let expected: Vec<_> = leaves.map(|(at, leaf)| tree::data_hash(disk.bytes, at, leaf)).collect();
        if offer.hashes(&disk.target, LEAF_BYTES, 0).map_err(|refusal| refusal.message)? != expected {
            return Err(format!("the leaf hashes of {} are wrong", disk.target));
        }
    }
    // A rebuild reads the whole disk, which a power cut must not cause.
    let mut names = std::fs::read_dir(store.folder()).unwrap().map(|entry| entry.unwrap().file_name());
    if names.any(|name| name.to_string_lossy().contains(".rebuilt.")) {
        return Err("its leaf hashes had to be rebuilt".to_owned());
    }
    Ok(())
}

const SEED: u64 = 20_261_132;

fn under_cuts(seed: u64, unsynced: Unsynced) -> PowerCuts {
    PowerCuts { cuts: crate::cuts(), operations: 1..=OPERATIONS_MAX, unsynced, ..PowerCuts::thirty(seed) }
}

#[test]
fn every_listed_point_survives_power_cuts() {
    survives("every_listed_point_survives_power_cuts", ReplicaHost::new());
}

#[test]
fn point_overwritten_in_place_survives_power_cuts() {
    survives("point_overwritten_in_place_survives_power_cuts", ReplicaHost { keep: 0, ..ReplicaHost::new() });
}

fn survives(test: &str, mut host: ReplicaHost) {
    let run = under_cuts(SEED, Unsynced::Nothing).run(test, &mut host);
    let Some(survived) = run.unwrap() else { return };
    println!("{} points committed, {} compared, {survived:?}", host.committed, host.compared);
    assert_eq!(survived.cuts, crate::cuts(), "{survived:?}");
    assert!(survived.toll.pages_dropped > 0 && survived.toll.pages_torn > 0, "{survived:?}");
    assert!(survived.toll.names_dropped > 0, "{survived:?}");
    assert!(host.committed > crate::cuts() && host.compared >= crate::cuts(), "one point at least after each cut");
}

#[test]
fn every_listed_point_survives_power_cuts_on_ext4() {
    // The kernel decides what is unsynced at a cut, and one round may tear no page. Every round must hold.
    for seed in SEED..SEED + ROUNDS_MAX {
        let mut host = ReplicaHost::new();
        let cuts =
            PowerCuts { on: Medium::Ext4, cuts: crate::cuts_under_ext4(), ..under_cuts(seed, Unsynced::Nothing) };
        let run = cuts.run("every_listed_point_survives_power_cuts_on_ext4", &mut host);
        let Some(survived) = run.unwrap() else { return };
        println!("{} points committed, {} compared, {survived:?}", host.committed, host.compared);
        assert!(host.committed > crate::cuts_under_ext4() && host.compared > crate::cuts_under_ext4());
        if survived.toll.pages_dropped > 0 && survived.toll.pages_torn > 0 {
            return;
        }
    }
    panic!("no round of cuts has both dropped and torn a page");
}

/// The most rounds of cuts needed to detect an omitted sync.
const ROUNDS_MAX: u64 = 12;

/// Each kind of sync is omitted in turn, and the cuts must detect it. The sync of the block hashes is exempt, because
/// lost hashes are rebuilt from the content.
#[test]
fn omitting_any_kind_of_sync_loses_a_point_in_a_power_cut() {
    let file = |part: &str| Unsynced::Files(part.to_owned());
    for unsynced in [file("staged.log"), file(".qcow2"), file(".hashlog"), file("manifest"), Unsynced::Folders] {
        let found = (SEED..SEED + ROUNDS_MAX).find_map(|seed| {
            let cuts = under_cuts(seed, unsynced.clone());
            match cuts.run("omitting_any_kind_of_sync_loses_a_point_in_a_power_cut", &mut ReplicaHost::new()) {
                Ok(None) => Some(String::new()),
                Ok(Some(_)) => None,
                Err(fault) => Some(fault),
            }
        });
        let fault = found.unwrap_or_else(|| panic!("without the syncs of {unsynced:?} nothing was lost"));
        println!("{unsynced:?}: {fault}");
    }
}
