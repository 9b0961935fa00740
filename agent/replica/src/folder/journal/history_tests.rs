//! Random histories of a replica with a rewind journal, and restores into real images. Every rewind point and recovery
//! point must match the data that was sent.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};

use landfall_kit::{rounds, seed};
use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;
use landfall_proto::message::data::Extent;
use landfall_proto::model::PointName;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::tests::ReplicaHost;
use crate::folder::reading::changes::changes;
use crate::folder::test_primary::{check_points, listed};
use crate::image::change_set::ChangeSetWriter;
use crate::image::restore::RestoredDisk;
use crate::image::unchanged::Volumes;
use crate::image::{Image, ImageFormat, extent, qemu};

fn has_qemu(test: &str) -> bool {
    let is_there = std::process::Command::new(qemu::QEMU_NBD).arg("--version").output().is_ok();
    if !is_there {
        landfall_kit::say_skipped(test, "it needs qemu-nbd");
    }
    is_there
}

/// The allowance for the file system's own metadata of a file.
const TREE_BYTES: u64 = 16 << 10;

/// Writes a file that has holes for its blocks of zeroes.
fn write_sparse(path: &std::path::Path, content: &[u8]) {
    let file = fs::File::create(path).unwrap();
    file.set_len(content.len() as u64).unwrap();
    for (offset, block) in (0..).step_by(4096).zip(content.chunks(4096)) {
        if block.iter().any(|byte| *byte != 0) {
            file.write_all_at(block, offset).unwrap();
        }
    }
}

impl ReplicaHost {
    /// Restores the first two disks to `sequence`, through images. The differing extents pass through `line`.
    fn restore(&mut self, sequence: u64, line: fn(Extent) -> Extent) -> Result<(), Refusal> {
        self.make(sequence)?;
        let (from, to) = (self.store.pin(None)?, self.store.pin(Some(sequence))?);
        let (log, path) = (self.root.path().join("log"), self.root.path().join("image"));
        let targets: Vec<_> = self.primary.disks[..2].iter().map(|(target, _)| target.clone()).collect();
        let mut writer = ChangeSetWriter::create(&log, None)?;
        let same = |target: &landfall_proto::id::DiskTarget| landfall_proto::model::SameDisk {
            then: target.clone(),
            now: target.clone(),
            image: None,
            overlap: None,
        };
        let disks = Vec::from_iter(targets.iter().map(same));
        changes(&from, &to, &disks, &mut |extent| extent.map_or(Ok(()), |extent| writer.append(&line(extent))))?;
        writer.seal(None)?;
        for (at, target) in targets.into_iter().enumerate() {
            let (now, then) = (&from.entry().disks[at], &to.entry().disks[at]);
            let (index, _) = self.primary.index("sent", &self.primary.history[&from.tip().sequence][at].1);
            let image = Image { target, path: path.clone(), format: ImageFormat::Raw, bytes: now.bytes };
            let disk = RestoredDisk { number: at as u16, image, from: now.root, to: then.root, bytes: then.bytes };
            let content = &mut self.primary.disks[at].1;
            write_sparse(&path, content);
            let allocated = || 512 * fs::metadata(&path).unwrap().blocks();
            let most = allocated() + disk.growth(&log, &Volumes::default())?;
            disk.check(&log, &index, &Volumes::default())?;
            disk.write(&log, &Ok(Vec::new()), &Volumes::default(), &|_| {})?;
            assert!(allocated() <= most + TREE_BYTES, "disk {at} has grown by more than was announced");
            content[..then.bytes as usize].copy_from_slice(&self.primary.history[&sequence][at].1);
            assert!(fs::read(&path).unwrap() == *content, "disk {at} does not hold tick {sequence}");
        }
        Ok(())
    }

    /// Disks of whole sectors, as QEMU writes them.
    fn with_disks(mut self, sectors: [usize; 2]) -> Self {
        self.primary.disks.iter_mut().zip(sectors).for_each(|((_, disk), sectors)| disk.resize(512 * sectors, 0));
        self
    }
}

#[test]
fn in_place_restore_refuses_forged_data_and_refuses_to_overwrite_unreplicated_writes() {
    if !has_qemu("a restore") {
        return;
    }
    let mut host = ReplicaHost::new(3600, 1).with_disks([5 * 8192 + 3, 8192]);
    host.cycles(3);
    let forged = |sent: Extent| extent::data(sent.disk, sent.offset, vec![9; extent::length(&sent) as usize]);
    assert_eq!(host.restore(2, forged).unwrap_err().code, "root_mismatch");
    host.primary.disks[0].1[100] ^= 1;
    assert_eq!(host.restore(2, |sent| sent).expect_err("the write is lost").code, "only_copy");
    host.primary.disks[1].1.resize(9 << 20, 5);
    host.send().unwrap();
    host.restore(2, |sent| sent).unwrap();
}

fn history(seed: u64, restores: bool) {
    let (mut random, mut readers) = (StdRng::seed_from_u64(seed), Vec::new());
    let mut host = ReplicaHost::new([8, 30, 3600][seed as usize % 3], seed).with_disks([781, 128]);
    host.cycles(2);
    for step in 0..60 {
        let (kind, rewind_point) = (random.random_range(0..14), host.rewind_points().choose(&mut random).copied());
        println!("LANDFALL_SEED={seed}, step {step}: {kind} with {rewind_point:?} of {:?}", listed(&host.store));
        host.primary.stays_every = random.random_range(1..6);
        let disks = &mut host.primary.disks;
        match (kind, rewind_point) {
            (0, _) => disks[step % 2].1.extend(vec![step as u8 % 3; 512 * random.random_range(1..300)]),
            (1, _) if disks.len() > 2 => drop(disks.pop()),
            (1, _) => disks.push(("vdc".parse().unwrap(), vec![3; 65_536])),
            (2, _) => host.store.set_recovery_points(random.random_range(0..4)).unwrap(),
            (3, _) => host
                .store
                .journal()
                .unwrap()
                .segments
                .iter()
                .take(1)
                .for_each(|segment| segment.give_way(UnixMillis(1)).unwrap()),
            (4, _) => {
                readers.clear();
                host.reopen();
            }
            (5, _) => {
                readers.clear();
                host.move_away(step % 4);
            }
            (6, _) => {
                let point = host.store.manifest().points.choose(&mut random).unwrap();
                let removed = host.store.remove_points(&[PointName { sequence: point.sequence, root: point.root }]);
                assert!(removed.as_ref().err().is_none_or(|why| why.code == "point_needed"), "{removed:?}");
            }
            (7, Some(rewind_point)) if restores => host.restore(rewind_point, |sent| sent).unwrap(),
            (8..=11, Some(rewind_point)) => {
                // Change sets arrive during the replay.
                let replayed = host.store.begin_replay(rewind_point).unwrap().map(|replay| replay.run().unwrap());
                if let Some(replayed) = replayed {
                    host.cycles(step % 3);
                    host.store.list_replayed(replayed).unwrap();
                }
                readers.drain(..readers.len().saturating_sub(2));
                readers.push(host.store.pin(Some(rewind_point)).unwrap());
            }
            _ => host.cycles(3),
        }
        host.send().unwrap();
        assert_eq!(host.store.fault(), None);
        check_points(&host.store, &host.primary.history);
        assert!(host.figures(0).gaps.iter().all(|gap| !gap.is_damage));
    }
    host.check(host.rewind_points().sample(&mut random, 12).copied());
}

#[test]
fn journal_recovery_points_and_restores_match_sent_data_after_random_operations() {
    let (first, restores) = (seed(), has_qemu("restores in a history"));
    (first..first + rounds(3, 1000)).for_each(|seed| history(seed, restores));
}
