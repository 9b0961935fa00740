//! Random failback histories with real images and a real replica, link failures and host restarts.

use std::fs;
use std::os::unix::fs::FileExt;

use landfall_kit::content::{StepClock, random_bytes};
use landfall_kit::nbd::{has_qemu_nbd, qemu};
use landfall_proto::Class;
use landfall_proto::id::UnixMillis;
use landfall_proto::message::data::DataRequest;
use landfall_proto::message::rounds::{RoundAnswer, RoundRequest};
use landfall_proto::model::{Compression, Launch, PointName, Round, VmSpec};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::restore::Recovering;
use super::*;
use crate::folder::test_primary::{Primary, VM};
use crate::folder::{Offer, ReplicaStore, Upload, branch};
use crate::image::change_set::logged_bytes;
use crate::image::test_disk::read_all;
use crate::image::{Export, Source};
use crate::pack::{Packer, Unpacker};

/// The other site, behind a link that fails after a given number of requests.
struct Away {
    store: ReplicaStore,
    start: PointName,
    offer: Option<Offer>,
    upload: Option<Upload>,
    requests_left: usize,
    sent_bytes: u64,
    /// Whether it sends other data than its point has.
    lies: bool,
}

impl Away {
    fn answer(&mut self, request: RoundRequest) -> Result<RoundAnswer, Refusal> {
        self.requests_left = self
            .requests_left
            .checked_sub(1)
            .ok_or_else(|| Refusal::new(Class::Unreachable, "broken", "the line broke"))?;
        Ok(match request {
            RoundRequest::OpenBranch { disks, .. } => {
                self.upload = None;
                let upload = self.store.begin_upload(disks, self.start, Some(self.start.sequence), UnixMillis(9))?;
                self.offer = Some(Offer::new(self.store.pin(Some(upload.base()))?));
                RoundAnswer::Branch(self.upload.insert(upload).branch)
            }
            RoundRequest::Hashes { disk, node_bytes, first } => {
                RoundAnswer::Hashes(self.offer.as_ref().unwrap().hashes(&disk, node_bytes, first)?)
            }
            RoundRequest::Measure(disk, known) => {
                RoundAnswer::Bytes(self.offer.as_mut().unwrap().blocks(disk, &known)?.iter().map(logged_bytes).sum())
            }
            RoundRequest::Blocks(disk, known) => {
                let mut extents = self.offer.as_mut().unwrap().blocks(disk, &known)?;
                self.sent_bytes += extents.iter().map(crate::image::extent::data_length).sum::<u64>();
                if self.lies {
                    extents[0] = crate::image::extent::data(disk, extents[0].offset, vec![7; 4096]);
                }
                RoundAnswer::Extents(extents.into_iter().map(DataRequest::Extent).collect())
            }
            RoundRequest::Upload(carried) => {
                let DataRequest::Extent(extent) = Unpacker::default().whole(carried)? else { panic!("no extent") };
                self.upload.as_mut().unwrap().write(&extent).map(|()| RoundAnswer::Done)?
            }
            RoundRequest::Verify => self.upload.take().unwrap().verify().map(|()| RoundAnswer::Done)?,
            RoundRequest::Reserve(_) => RoundAnswer::Done,
            other => panic!("{other:?}"),
        })
    }
}

impl ReplicaHost for Away {
    fn ask(&mut self, requests: Vec<RoundRequest>) -> Result<Vec<RoundAnswer>, Refusal> {
        requests.into_iter().map(|request| self.answer(request)).collect()
    }
}

struct Sites {
    guest: Primary,
    away: Away,
    home: HomeDisks,
    folder: tempfile::TempDir,
}

fn open_home(folder: &Path) -> HomeDisks {
    HomeDisks::open(&folder.join("record"), IndexFolder::open(&folder.join("index")).unwrap()).unwrap()
}

impl Sites {
    fn new(sizes: &[usize], seed: u64) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut guest = Primary::new(&folder.path().join("scratch"), sizes, seed);
        let mut store = ReplicaStore::open(&folder.path().join("replica"), VM).unwrap();
        store.set_recovery_points(2).unwrap();
        let start =
            guest.replicate(&mut store).map(|point| PointName { sequence: point.sequence, root: point.root }).unwrap();
        let mut home = open_home(folder.path());
        for (target, data) in &guest.disks {
            let path = folder.path().join(format!("{target}.raw"));
            fs::write(&path, data).unwrap();
            home.add_old(Image { target: target.clone(), path, format: ImageFormat::Raw, bytes: data.len() as u64 })
                .unwrap();
        }
        let away =
            Away { store, start, offer: None, upload: None, requests_left: usize::MAX, sent_bytes: 0, lies: false };
        Self { guest, away, home, folder }
    }

    fn images(&self) -> Vec<Vec<u8>> {
        self.guest
            .disks
            .iter()
            .map(|(target, _)| fs::read(&self.home.disk(target).unwrap().image.path).unwrap())
            .collect()
    }

    fn write_at_home(&self, offset: u64, data: &[u8]) {
        fs::File::options()
            .write(true)
            .open(self.folder.path().join("vda.raw"))
            .unwrap()
            .write_all_at(data, offset)
            .unwrap();
    }

    fn is_in_a_branch(&self, content: &[Vec<u8>]) -> bool {
        branch::described_in(self.away.store.folder()).iter().any(|branch| {
            branch
                .disks(&[])
                .unwrap()
                .iter()
                .map(|image| read_all(&Source::open(image).unwrap()))
                .eq(content.iter().cloned())
        })
    }

    /// Logs and checks the changes as the agent would. Returns whether the log is complete.
    fn log(&mut self, scope: &Scope) -> Result<bool, Refusal> {
        let pinned = self.away.store.pin(None)?;
        let entry = pinned.entry();
        let point = OfferedPoint {
            round: Round { point: PointName { sequence: entry.sequence, root: entry.root }, taken_at: entry.taken_at },
            disks: entry.specs(),
            vm: VmSpec {
                id: VM,
                name: "db".parse()?,
                disks: self.guest.specs(),
                adapters: Vec::new(),
                launch: Launch::default(),
            },
            was_off: false,
            has_all_copies: true,
            may_tear: true,
        };
        let targets: Vec<DiskTarget> = self.guest.specs().into_iter().map(|disk| disk.target).collect();
        targets.iter().try_for_each(|target| self.home.read(target, &StepClock::default(), &mut |_| Ok(())))?;
        self.home.keep_old_copy(&targets, &mut self.away, &mut Packer::new(Compression::Off))?;
        for disk in self.guest.specs() {
            self.home.grow(&disk, &Ok(Vec::new()))?;
            self.home.read(&disk.target, &StepClock::default(), &mut |_| Ok(()))?;
        }
        self.away.offer = Some(Offer::new(pinned));
        let requests_left = std::mem::replace(&mut self.away.requests_left, usize::MAX);
        let estimate = self.home.estimate(&point, &mut self.away)?;
        let exact = self.home.measure(&point, &mut self.away, estimate)?.unwrap();
        assert!(self.home.has(&point) || self.home.measure(&point, &mut self.away, exact - 1)?.is_none());
        self.away.requests_left = requests_left;
        if self.home.open_round() != Some(&point) {
            self.home.begin_round(point, scope.clone(), self.folder.path().join("log"))?;
        }
        let is_whole = self.home.fetch(&mut self.away, &mut |_| Ok(()))?;
        let most = if let Scope::Part(bytes) = scope { bytes + 64 } else { exact };
        assert!(fs::metadata(self.folder.path().join("log")).unwrap().len() <= most);
        self.home.check().map(|_| is_whole)
    }

    fn write(&mut self) {
        self.home.write(&Ok(Vec::new()), &|_| ()).unwrap();
    }
}

fn history(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut sites = Sites::new(&[[300 << 10, 9 << 20, (17 << 20) + 512][seed as usize % 3], 64 << 10], seed);
    let mut to_keep = Vec::new();
    for round in 0..4 {
        let is_touched = random.random_bool(0.4);
        if is_touched {
            sites.write_at_home(random.random_range(0..100_000), &random_bytes(150_000, random.random()));
        }
        to_keep.extend((is_touched || round == 0).then(|| sites.images()));
        if random.random_bool(0.2) {
            sites.guest.disks[1].1.extend(vec![0; 132 << 10]);
        }
        (0..3).for_each(|_| sites.guest.write());
        sites.guest.replicate(&mut sites.away.store).unwrap();
        let scope = if random.random_bool(0.4) { Scope::Part(600 << 10) } else { Scope::Whole };
        loop {
            let before = sites.images();
            sites.away.requests_left = if random.random_bool(0.5) { random.random_range(0..12) } else { usize::MAX };
            let logged = sites.log(&scope);
            assert!(
                sites.images().iter().zip(&before).all(|(now, before)| now.starts_with(before)),
                "seed {seed}: logging writes"
            );
            if random.random_bool(0.3) {
                sites.home = open_home(sites.folder.path());
            }
            let Ok(is_whole) = logged.inspect_err(|why| assert_eq!(why.code, "broken", "seed {seed}: {why}")) else {
                continue;
            };
            assert!(
                to_keep.last().is_some_and(|old| sites.is_in_a_branch(old)),
                "seed {seed}: the old copy is not kept"
            );
            sites.write();
            if is_whole {
                break;
            }
        }
        assert!(sites.images().iter().eq(sites.guest.disks.iter().map(|(_, data)| data)), "seed {seed}: other content");
        assert!(sites.home.has(&sites.home.holds().unwrap().point));
    }
    assert!(to_keep.iter().all(|old| sites.is_in_a_branch(old)), "seed {seed}: a branch is lost");
}

#[test]
fn failback_reaches_target_recovery_point_and_saves_overwritten_data_after_random_faults() {
    (0..if std::env::var_os("LANDFALL_LONG").is_some() { 60 } else { 6 }).for_each(history);
}

#[test]
fn failback_transfers_only_differing_blocks() {
    let mut sites = Sites::new(&[20 << 20], 1);
    (0..20).for_each(|mib| sites.guest.disks[0].1[(mib << 20) + 5000] ^= 1);
    sites.guest.replicate(&mut sites.away.store).unwrap();
    assert_eq!(sites.log(&Scope::Whole), Ok(true));
    assert_eq!(sites.away.sent_bytes, 20 * 4096);
    assert!(sites.home.branch().unwrap().was_sent);
}

#[test]
fn failback_data_with_wrong_root_hash_is_never_written_to_the_disk_images() {
    let mut sites = Sites::new(&[1 << 20], 1);
    let before = sites.images();
    sites.guest.disks[0].1[5000] ^= 1;
    sites.guest.replicate(&mut sites.away.store).unwrap();
    sites.away.lies = true;
    assert_eq!(sites.log(&Scope::Whole).unwrap_err().code, "root_mismatch");
    sites.write();
    assert!(sites.images() == before);
}

#[test]
fn failback_rebuilds_lost_or_damaged_block_hashes_from_the_disk_data() {
    for is_lost in [true, false] {
        let mut sites = Sites::new(&[(9 << 20) + 512], 1);
        sites.write_at_home(70_000, &[7; 100]);
        sites.guest.disks[0].1[5000] ^= 1;
        sites.guest.replicate(&mut sites.away.store).unwrap();
        let store = &sites.away.store;
        for point in &store.manifest().points {
            let path = store.folder().join(&point.disks[0].leaves);
            if is_lost {
                durable::remove(&path).unwrap();
                continue;
            }
            let first_hash = HashIndex::open(&path).unwrap().unwrap().read(0, 1).unwrap()[0];
            let at = fs::read(&path).unwrap().windows(32).position(|bytes| bytes == first_hash).unwrap();
            durable::set_read_only(&path, false).unwrap();
            fs::File::options().write(true).open(&path).unwrap().write_all_at(&[0xa5; 32], at as u64).unwrap();
        }
        let old_copy = sites.images();
        assert_eq!(sites.log(&Scope::Whole), Ok(true));
        sites.write();
        assert!(sites.is_in_a_branch(&old_copy));
        assert!(sites.images()[0] == sites.guest.disks[0].1);
    }
}

/// Returns sites whose newest point has one block of data in every 4 MiB of a disk of 32 MiB. The image at home has
/// only the first of them.
fn with_scattered_blocks(format: ImageFormat, options: &str) -> (Sites, Image) {
    let mut sites = Sites::new(&[32 << 20], 1);
    let (target, content) = &mut sites.guest.disks[0];
    content.fill(0);
    (0..8).for_each(|number| content[number << 22..][..4096].fill(1));
    let path = sites.folder.path().join("thin");
    let image = Image { target: target.clone(), path, format, bytes: 32 << 20 };
    sites.guest.replicate(&mut sites.away.store).unwrap();
    let path = image.path.to_str().unwrap();
    qemu("qemu-img", &["create", "-q", "-f", format.word(), "-o", options, path, "32M"]);
    qemu("qemu-io", &["-f", format.word(), "-c", "write -q -P 1 0 4k", path]);
    sites.home.add_old(image.clone()).unwrap();
    assert_eq!(sites.log(&Scope::Whole), Ok(true));
    (sites, image)
}

#[test]
fn failback_space_estimate_counts_a_write_into_a_hole_as_a_whole_qcow2_cluster() {
    if !has_qemu_nbd("large clusters") {
        return;
    }
    let (mut sites, image) = with_scattered_blocks(ImageFormat::Qcow2, "cluster_size=2M");
    let point = sites.home.open_round().unwrap().clone();
    let growth = vec![(image, 7 * (2 << 20))];
    assert_eq!(sites.home.expected_growth(&point, &mut sites.away), Ok(growth.clone()), "from hashes");
    assert_eq!(sites.home.check(), Ok(growth), "from the log");
}

#[test]
fn failback_write_that_runs_out_of_space_says_how_much_to_free() {
    if !has_qemu_nbd("a full file system") {
        return;
    }
    let (mut sites, image) = with_scattered_blocks(ImageFormat::Qcow2, "cluster_size=1M");
    let socket = sites.folder.path().join("nbd");
    let full = format!(
        "driver=qcow2,file.driver=blkdebug,file.inject-error.0.event=write_aio,file.inject-error.0.errno=28,\
         file.image.filename={}",
        image.path.display()
    );
    // The server exits with its last client.
    qemu("qemu-nbd", &["--fork", "--shared=4", "-x", "vda", "-k", socket.to_str().unwrap(), "--image-opts", &full]);
    sites.home.volumes.serve(&image.path, Export { socket, name: "vda".to_owned(), changed: None }).unwrap();
    let why = sites.home.write(&Ok(Vec::new()), &|_| ()).unwrap_err();
    assert!(
        why.code == "disk_full" && why.message.starts_with("cannot write") && why.message.contains("thin"),
        "{why}"
    );
    assert_eq!(why.remedy.unwrap(), "free 7.0 MiB on the storage of that image");
}
