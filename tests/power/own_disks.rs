//! Power cuts while a restore or a failback writes a VM's own image: from a whole log, in parts, with a late log, and
//! into a new image.

use std::fs;
use std::path::Path;

use landfall_kit::content::{StepClock, random_bytes};
use landfall_kit::power::PowerDisk;
use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Root, VmId};
use landfall_proto::message::data::DataRequest;
use landfall_proto::message::rounds::{OfferedPoint, RoundAnswer, RoundRequest};
use landfall_proto::model::{DiskSpec, PointName, Round, VmSpec};
use landfall_replica::home::restore::Recovering;
use landfall_replica::home::sources::{differing_blocks, index_hashes};
use landfall_replica::home::{HomeDisks, ReplicaHost, Scope};
use landfall_replica::image::{Image, ImageFormat, IndexFolder, IndexForm, Readable, Source, durable};

const BYTES: usize = 256 << 10;

fn vda() -> DiskTarget {
    "vda".parse().unwrap()
}

fn image_in(folder: &Path) -> Image {
    Image { target: vda(), path: folder.join("vda.raw"), format: ImageFormat::Raw, bytes: BYTES as u64 }
}

fn indexes_in(folder: &Path) -> Result<IndexFolder, Refusal> {
    Ok(IndexFolder::open(&folder.join("index"))?.with_form(IndexForm::Leaves))
}

fn open(folder: &Path) -> Result<HomeDisks, Refusal> {
    HomeDisks::open(&folder.join("record"), indexes_in(folder)?)
}

/// A state of the disk and its index, on storage that is not affected by the cuts.
struct Indexed {
    data: Vec<u8>,
    root: Root,
    folder: tempfile::TempDir,
}

impl Indexed {
    fn new(data: Vec<u8>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        fs::write(image_in(folder.path()).path, &data).unwrap();
        let mut disks = open(folder.path()).unwrap();
        disks.add_old(image_in(folder.path())).unwrap();
        disks.read(&vda(), &StepClock::default(), &mut |_| Ok(())).unwrap();
        Self { data, root: disks.content(&vda()).unwrap(), folder }
    }

    fn point(&self) -> OfferedPoint {
        let disk = DiskSpec { target: vda(), bytes: BYTES as u64 };
        let vm = VmSpec {
            id: VmId(Default::default()),
            name: "db".parse().unwrap(),
            disks: vec![disk.clone()],
            adapters: Vec::new(),
            launch: Default::default(),
        };
        let round = Round { point: PointName { sequence: 1, root: self.root }, taken_at: Default::default() };
        OfferedPoint { round, disks: vec![(disk, self.root)], vm, was_off: true, has_all_copies: true, may_tear: true }
    }
}

impl ReplicaHost for &Indexed {
    fn ask(&mut self, requests: Vec<RoundRequest>) -> Result<Vec<RoundAnswer>, Refusal> {
        let index = indexes_in(self.folder.path())?.find(&vda(), &self.root)?.unwrap();
        let source = Source::open(&image_in(self.folder.path()))?;
        let answer = |request| match request {
            RoundRequest::Hashes { node_bytes, first, .. } => {
                index_hashes(&index, node_bytes, first).map(RoundAnswer::Hashes)
            }
            RoundRequest::Blocks(disk, known) => {
                let extents =
                    differing_blocks(disk, BYTES as u64, &known, |offset, data| source.read_at(offset, data))?;
                Ok(RoundAnswer::Extents(extents.into_iter().map(DataRequest::Extent).collect()))
            }
            other => panic!("{other:?}"),
        };
        requests.into_iter().map(answer).collect()
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Way {
    Whole,
    Parts,
    LateLog,
    NewImage,
}

struct States {
    target: Indexed,
    running: Indexed,
    stopped: Indexed,
}

impl States {
    /// Completes the remaining work, as the agent does after each start.
    fn write(&self, folder: &Path, way: Way, attempt: u32) -> Result<(), Refusal> {
        let (mut disks, mut host, point) = (open(folder)?, &self.target, self.target.point());
        let log = folder.join("log");
        match way {
            _ if disks.is_checked() || disks.holds().is_some() => {}
            Way::LateLog => {
                if disks.content(&vda()) != Some(self.stopped.root) {
                    disks.assume(&image_in(folder), self.running.root, &indexes_in(self.running.folder.path())?)?;
                    disks.begin_round(point.clone(), Scope::Whole, log.clone())?;
                    disks.fetch(&mut host, &mut |_| Ok(()))?;
                }
                disks.assume(&image_in(folder), self.stopped.root, &indexes_in(self.stopped.folder.path())?)?;
                disks.confirm(&vda())?;
                disks.fetch_late(&point, &mut host)?;
            }
            _ if disks.disk(&vda()).is_some() => {}
            Way::NewImage => {
                disks.add_new(&point.disks[0].0, folder.join(format!("{attempt}.qcow2")), String::new())?
            }
            Way::Whole | Way::Parts => disks.add_old(image_in(folder))?,
        }
        for _ in 0..10 {
            disks.write(&Ok(Vec::new()), &|_| ())?;
            if disks.holds().is_some() {
                return Ok(());
            }
            disks.read(&vda(), &StepClock::default(), &mut |_| Ok(()))?;
            disks.allow_overwrite()?;
            if disks.open_round().is_none() {
                disks.begin_round(
                    point.clone(),
                    if way == Way::Parts { Scope::Part(270 << 10) } else { Scope::Whole },
                    log.clone(),
                )?;
            }
            disks.fetch(&mut host, &mut |_| Ok(()))?;
            disks.check()?;
        }
        panic!("the rounds make no progress")
    }
}

fn content(image: &Image) -> Vec<u8> {
    let mut data = vec![0; BYTES];
    Source::open(image).unwrap().read_at(0, &mut data).unwrap();
    data
}

#[test]
fn overwrite_of_a_vm_image_interrupted_by_a_power_cut_can_be_completed_on_retry() {
    let Some(mut disk) = PowerDisk::mount_or_skip("power cuts under a VM's own image") else { return };
    let mut data = random_bytes(BYTES, 1);
    let mut change = |range: std::ops::Range<usize>, seed| {
        data[range.clone()].copy_from_slice(&random_bytes(range.len(), seed));
        Indexed::new(data.clone())
    };
    let states =
        States { target: change(0..0, 0), running: change(5000..150_000, 2), stopped: change(140_000..210_000, 3) };
    for way in [Way::Whole, Way::Parts, Way::LateLog, Way::NewImage] {
        for at in (1..).step_by(crate::matrix::every(11)) {
            let folder = disk.path().join(format!("{way:?}-{at}"));
            fs::create_dir(&folder).unwrap();
            durable::replace(&image_in(&folder).path, &states.stopped.data).unwrap();
            durable::sync_folder(disk.path()).unwrap();
            disk.cut_after(at, at);
            let was_done = states.write(&folder, way, 1).is_ok();
            disk.cut(at);
            disk.restore().unwrap();
            let found = open(&folder).unwrap();
            let may_be_written =
                way == Way::Parts || (way != Way::NewImage && (found.is_checked() || found.holds().is_some()));
            assert!(
                may_be_written || content(&image_in(&folder)) == states.stopped.data,
                "{way:?} at {at}: written without a record"
            );
            assert!(!was_done || found.holds().is_some(), "{way:?} at {at}: the record is lost");
            states.write(&folder, way, 2).unwrap_or_else(|why| panic!("{way:?} at {at}: {why}"));
            assert!(content(&open(&folder).unwrap().disks()[0].image) == states.target.data, "{way:?} at {at}");
            if was_done {
                break;
            }
        }
    }
    assert!(disk.toll().pages_dropped > 0);
}
