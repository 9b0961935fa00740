//! Power cuts while a rewind journal is written, pruned and replayed. No rewind point of a listed point is lost, and
//! each restores.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use landfall_kit::power::{PowerCuts, Unsynced, Workload};
use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;
use landfall_proto::message::rewind::{ROWS_MAX, Window};
use landfall_replica::folder::ReplicaStore;
use landfall_replica::folder::pins::Wants;
use rand_chacha::ChaCha12Rng;

use crate::content;
use crate::replica::{Acked, ReplicaHost, vm};

/// The journal is pruned after this many rewind points.
const REWIND_POINTS: u64 = 8;

#[derive(Debug)]
struct Rewind;

impl Wants for Rewind {
    fn rewind(&self) -> Option<Duration> {
        Some(Duration::from_secs(14 * 86_400))
    }
}

fn open(folder: &Path) -> Result<ReplicaStore, Refusal> {
    ReplicaStore::open_wanted(&folder.join("replica"), vm(), Arc::new(Rewind))
}

fn newest(store: &ReplicaStore) -> u64 {
    store.manifest().newest().map_or(0, |point| point.sequence)
}

fn make(store: &mut ReplicaStore, sequence: u64) -> Result<(), Refusal> {
    store.begin_replay(sequence)?.map_or(Ok(()), |replay| store.list_replayed(replay.run()?))
}

struct Journaling(ReplicaHost);

impl Journaling {
    fn receive(&mut self, folder: &Path, said: &mut Acked) -> Result<(), Refusal> {
        let mut store = open(folder)?;
        loop {
            let last = newest(&store);
            match last % REWIND_POINTS {
                0 => store.journal()?.segments.iter().try_for_each(|segment| segment.give_way(UnixMillis(1)))?,
                3 | 6 => make(&mut store, last - 1)?,
                _ => {}
            }
            self.0.receive_into(&mut store, last + 1, said)?;
        }
    }
}

impl Workload for Journaling {
    type Acknowledged = Acked;

    fn write(&mut self, folder: &Path, _: &mut ChaCha12Rng, said: &mut Acked) {
        let _ = self.receive(folder, said);
    }

    fn check(&mut self, folder: &Path, said: &Acked) -> Result<(), String> {
        let mut store = open(folder).map_err(|refusal| refusal.to_string())?;
        let (last, all) = (newest(&store), Window { from: UnixMillis(0), to: UnixMillis(u64::MAX), rows: ROWS_MAX });
        let rows = store.journal().unwrap().figures(all, &store.sound_points(), u64::MAX).rows;
        let points: Vec<u64> = rows.iter().map(|row| row.sequence).collect();
        if store.fault().is_some()
            || last < said.listed
            || !points.ends_with(&Vec::from_iter(last - last % REWIND_POINTS + 1..=last))
        {
            return Err(format!("{said:?} and {:?} at point {last}, with the ticks {points:?}", store.fault()));
        }
        for rewind_point in points {
            let exported = tempfile::tempdir().unwrap();
            let pinned = make(&mut store, rewind_point).and_then(|()| store.pin(Some(rewind_point)));
            let report = pinned.and_then(|pinned| pinned.export(exported.path(), &mut |_| Ok(())));
            let files =
                report.map_err(|refusal| format!("tick {rewind_point} is listed but incomplete: {refusal}"))?.files;
            if !files.iter().map(|file| std::fs::read(file).unwrap()).eq(content::at_point(rewind_point)) {
                return Err(format!("tick {rewind_point} is not what was sent"));
            }
            self.0.compared += 1;
        }
        Ok(())
    }
}

#[test]
fn journaled_recovery_points_survive_power_cuts_only_if_the_journal_is_fsynced() {
    let cuts = |unsynced| PowerCuts { cuts: crate::cuts(), operations: 1..=700, unsynced, ..PowerCuts::thirty(46) };
    let (test, mut trailing) = ("every tick survives the cuts", Journaling(ReplicaHost::new()));
    let Some(survived) = cuts(Unsynced::Nothing).run(test, &mut trailing).unwrap() else { return };
    assert!(survived.toll.names_dropped > 0 && trailing.0.compared > crate::cuts(), "{survived:?}");
    assert!(cuts(Unsynced::Files(".ticks".to_owned())).run(test, &mut trailing).is_err());
}
