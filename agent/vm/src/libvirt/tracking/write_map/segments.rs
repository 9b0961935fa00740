//! The files of one VM's segments. A *segment* is what this host has recorded during one run of the VM.
//!
//! Segment `N` is the file `N.json`. Once it is closed, `N.TARGET` has the writes to each volume. All functions perform
//! blocking I/O.

use std::cmp::Reverse;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::codec;
use landfall_proto::id::{DiskTarget, UnixMillis};
use landfall_proto::message::write_map::{self as wire, MapPosition, Moment, SegmentId, Volume};
use landfall_replica::image::{DirectFile, Readable, durable};
use serde::{Deserialize, Serialize};

use super::recording::{Recording, Write};
use crate::libvirt::replicas::hook::create_folder;
use crate::libvirt::tracking::device::Device;
use crate::run_events::HostTime;

/// How many segments of a VM are kept. A VM that starts more often between two cycles is resynced.
const SEGMENTS_MAX: usize = 16;
/// How many chunks of a volume are compared at a cold start. They take a hard disk a quarter of a second.
const SAMPLES: usize = 16;
const SAMPLE_BYTES: u64 = 1 << 20;
/// libvirt announces an incoming migration in an earlier call of the hook, which leaves this file.
const INCOMING_FILE: &str = "incoming";
/// That file is ignored after this time, because the migration may have been refused before it started QEMU.
const INCOMING_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Segment {
    number: u64,
    pub id: SegmentId,
    boot_id: String,
    /// libvirt's ID of the running domain.
    run: u32,
    pub beginning: Beginning,
    /// The wall clock and the uptime.
    opened: (UnixMillis, Duration),
    closed: Option<(UnixMillis, Duration)>,
    pub tracks: Vec<Track>,
}

/// When the recordings of a segment began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Beginning {
    BeforeColdStart,
    BeforeIncomingMigration,
    /// The VM service found the VM running.
    MidRun,
}

/// One volume in a segment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Track {
    pub target: DiskTarget,
    pub path: String,
    pub device: Option<Device>,
    /// The previous segment, if the volume looked as that one had left it.
    follows: Option<SegmentId>,
    /// The offsets and hashes of the first chunk and of the most recently written ones. A boot on another host or a return
    /// to a snapshot is likely to change one of them.
    samples: Vec<(u64, [u8; 32])>,
    pub state: State,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum State {
    Recording(Recording),
    /// The writes after the position `first` are saved. `last` is the final position, and `counted` the kernel's count.
    Saved {
        first: u64,
        last: u64,
        counted: u64,
    },
    /// Why writes may be missing.
    Failed(String),
}

impl Segment {
    pub(super) fn is_closed(&self) -> bool {
        self.closed.is_some()
    }

    pub(super) fn is_of_run(&self, run: u32, now: &HostTime) -> bool {
        self.run == run && self.boot_id == now.boot_id
    }

    /// Returns true if the hook has failed to record a volume here, and the VM service has opened `next` instead.
    pub(super) fn is_replaced_by(&self, next: &Self) -> bool {
        let has_failed = self.tracks.iter().any(|track| matches!(track.state, State::Failed(_)));
        has_failed && self.beginning != Beginning::MidRun && (self.run, &self.boot_id) == (next.run, &next.boot_id)
    }

    /// Returns the time since the segment was opened, which must have been in this boot.
    pub(super) fn age(&self, now: &HostTime) -> Duration {
        now.uptime.saturating_sub(self.opened.1)
    }

    pub(super) fn track(&self, volume: &Volume) -> Option<&Track> {
        let has_size = |track: &Track| track.device.is_some_and(|device| device.bytes() == volume.bytes);
        self.tracks.iter().find(|track| track.target == volume.target && track.path == volume.path && has_size(track))
    }

    /// Describes the segment to a sender.
    pub(super) fn describe(&self, volume: &Volume, now: &HostTime) -> wire::Segment {
        let moment = |(wall, uptime): (UnixMillis, Duration)| Moment {
            wall,
            age: now.uptime.checked_sub(uptime).filter(|_| self.boot_id == now.boot_id),
        };
        let track = self.track(volume).filter(|_| self.beginning != Beginning::MidRun);
        wire::Segment {
            id: self.id,
            is_recorded: track.is_some(),
            is_incoming: self.beginning == Beginning::BeforeIncomingMigration,
            follows: track.and_then(|track| track.follows),
            opened: moment(self.opened),
            closed: self.closed.map(moment),
        }
    }

    /// Returns true if nothing shows a write to the volume of `track` since this segment was closed.
    pub(super) fn is_as_left(&self, track: &Track, now: &HostTime) -> bool {
        let (State::Saved { counted, .. }, Ok(device)) = (&track.state, Device::at(track.path.as_ref())) else {
            return false;
        };
        // The kernel counts from zero after a reboot, or after the volume was activated again.
        let expected = if self.boot_id == now.boot_id && track.device == Some(device) { *counted } else { 0 };
        let is_same = |(offset, hash): &(u64, _)| track.hash_at(*offset).is_ok_and(|current| current == *hash);
        track.device.is_some_and(|before| before.sectors == device.sectors)
            && device.written_sectors().is_ok_and(|written| written == expected)
            && track.samples.iter().all(is_same)
    }

    fn stop_recordings(&self, now: &HostTime) {
        for track in self.tracks.iter().filter(|_| self.boot_id == now.boot_id) {
            if let State::Recording(recording) = track.state {
                recording.stop();
            }
        }
    }
}

impl Track {
    pub(super) fn failed(target: &DiskTarget, path: &str, why: String) -> Self {
        let (target, path, device) = (target.clone(), path.to_owned(), Device::at(path.as_ref()).ok());
        Self { target, path, device, follows: None, samples: Vec::new(), state: State::Failed(why) }
    }

    /// Starts to record a volume. `previous` is the segment that it may follow.
    pub(super) fn start(target: &DiskTarget, path: &str, previous: Option<&Segment>, now: &HostTime) -> Self {
        let mut track = match Device::at(path.as_ref()).and_then(Recording::start) {
            Ok(recording) => Self { state: State::Recording(recording), ..Self::failed(target, path, String::new()) },
            Err(why) => return Self::failed(target, path, why.to_string()),
        };
        if let Some(previous) = previous
            && let Some(left) = previous.tracks.iter().find(|left| left.target == *target && left.path == *path)
            && previous.is_as_left(left, now)
        {
            (track.follows, track.samples) = (Some(previous.id), left.samples.clone());
        }
        track
    }

    /// Saves the writes after the position `first` in `file`.
    fn save(&mut self, recording: Recording, first: u64, file: &Path) -> io::Result<State> {
        let (last, mut writes) = recording.writes(self.path.as_ref())?;
        let counted = recording.counted_at(last);
        writes.sort_unstable_by_key(|write| Reverse(write.position));
        let recent = writes.iter().map(|write| write.bytes.start).chain(self.samples.iter().map(|(offset, _)| *offset));
        let offsets = std::iter::once(0).chain(recent.filter(|offset| *offset > 0)).take(SAMPLES);
        self.samples = offsets.map(|offset| Ok((offset, self.hash_at(offset)?))).collect::<io::Result<_>>()?;
        writes.retain(|write| write.position > first);
        let bytes = codec::encode(&writes).map_err(io::Error::other)?;
        durable::replace(file, &[blake3::hash(&bytes).as_bytes(), &bytes[..]].concat()).map_err(io::Error::other)?;
        Ok(State::Saved { first, last, counted })
    }

    fn hash_at(&self, offset: u64) -> io::Result<[u8; 32]> {
        let bytes = self.device.map_or(0, Device::bytes);
        let volume =
            DirectFile::at(self.path.clone().into(), bytes).ok_or_else(|| io::Error::other("cannot read it"))?;
        let mut chunk = vec![0; SAMPLE_BYTES.min(bytes.saturating_sub(offset)) as usize];
        volume.read_at(offset, &mut chunk).map_err(io::Error::other)?;
        Ok(blake3::hash(&chunk).into())
    }
}

/// The folder with the segments of one VM.
#[derive(Clone, Debug)]
pub(super) struct Segments(pub PathBuf);

impl Segments {
    /// Excludes the hook and the VM service from each other, until the result is dropped.
    pub(super) fn lock(&self) -> io::Result<File> {
        create_folder(&self.0).map_err(io::Error::other)?;
        let folder = File::open(&self.0)?;
        folder.lock().map(|()| folder)
    }

    /// Returns the segments, oldest first. Fails if one is unreadable, because its run would go unnoticed.
    pub(super) fn list(&self) -> io::Result<Vec<Segment>> {
        let mut segments = Vec::<Segment>::new();
        for file in self.files()?.into_iter().filter(|file| file.extension().is_some_and(|kind| kind == "json")) {
            segments.push(serde_json::from_slice(&fs::read(file)?)?);
        }
        segments.sort_by_key(|segment| segment.number);
        Ok(segments)
    }

    /// Notes that the VM's next start is an incoming migration.
    pub(super) fn expect_migration(&self, now: &HostTime) -> io::Result<()> {
        fs::write(self.0.join(INCOMING_FILE), serde_json::to_vec(&(&now.boot_id, now.uptime))?)
    }

    /// Returns true, once, if an incoming migration was announced just now.
    pub(super) fn take_migration(&self, now: &HostTime) -> bool {
        let file = self.0.join(INCOMING_FILE);
        let announced = fs::read(&file).ok().and_then(|text| serde_json::from_slice::<(String, Duration)>(&text).ok());
        fs::remove_file(file).is_ok()
            && announced
                .is_some_and(|(boot_id, uptime)| boot_id == now.boot_id && now.uptime < uptime + INCOMING_TIMEOUT)
    }

    /// Opens a segment for `run`. `start` gets the previous one, and starts the recordings. The caller must hold the lock.
    pub(super) fn open(
        &self,
        run: u32,
        beginning: Beginning,
        now: &HostTime,
        start: impl FnOnce(Option<&Segment>) -> Vec<Track>,
    ) -> io::Result<Segment> {
        let earlier = self.list().or_else(|_| self.remove(|_| true).map(|()| Vec::new()))?;
        let latest = earlier.last();
        latest.iter().for_each(|latest| latest.stop_recordings(now));
        let seed = blake3::hash(format!("{now:?} {:?}", self.0).as_bytes());
        let segment = Segment {
            number: latest.map_or(1, |latest| latest.number + 1),
            id: SegmentId(u64::from_le_bytes(seed.as_bytes().as_chunks().0[0])),
            boot_id: now.boot_id.clone(),
            run,
            beginning,
            opened: (now.wall, now.uptime),
            closed: None,
            tracks: start(latest),
        };
        self.save(&segment).inspect_err(|_| segment.stop_recordings(now))?;
        self.remove(|number| number + SEGMENTS_MAX as u64 <= segment.number)?;
        Ok(segment)
    }

    /// Closes the open segment, if there is one. `first_needed` returns the earliest position that a mark can refer to.
    /// The caller must hold the lock.
    pub(super) fn close(
        &self,
        first_needed: impl Fn(SegmentId, &DiskTarget) -> u64 + Sync,
        now: &HostTime,
    ) -> io::Result<()> {
        let Some(open) = self.list()?.pop().filter(|open| !open.is_closed() && open.boot_id == now.boot_id) else {
            return Ok(());
        };
        let tracks = in_parallel(&open.tracks, |track| {
            let mut track = track.clone();
            if let State::Recording(recording) = track.state {
                let saved =
                    track.save(recording, first_needed(open.id, &track.target), &self.writes_file(&open, &track));
                track.state = saved.unwrap_or_else(|why| State::Failed(why.to_string()));
            }
            track
        });
        let saved = self.save(&Segment { closed: Some((now.wall, now.uptime)), tracks, ..open.clone() });
        open.stop_recordings(now);
        saved
    }

    /// Returns the writes to `volume` that a segment has recorded after `since`, or fails if one may be missing.
    pub(super) fn writes(&self, volume: &Volume, since: MapPosition, now: &HostTime) -> io::Result<Vec<Write>> {
        let missing = |why: &str| io::Error::other(why.to_owned());
        let segments = self.list()?;
        let segment = segments.iter().find(|segment| segment.id == since.segment);
        let (segment, track) = segment
            .and_then(|segment| Some((segment, segment.track(volume)?)))
            .ok_or_else(|| missing("the volume was not recorded with this path and size"))?;
        let mut writes = match &track.state {
            State::Recording(recording) if segment.boot_id == now.boot_id => recording.writes(track.path.as_ref())?.1,
            State::Recording(_) => return Err(missing("the host went down while the VM was running")),
            State::Saved { first, .. } if *first <= since.sectors => {
                let file = fs::read(self.writes_file(segment, track))?;
                let checked = file.split_first_chunk::<32>().filter(|(hash, rest)| blake3::hash(rest) == **hash);
                codec::decode(checked.ok_or_else(|| missing("the saved map is damaged"))?.1)
                    .map_err(io::Error::other)?
            }
            State::Saved { .. } => return Err(missing("the saved map begins too late")),
            State::Failed(why) => return Err(missing(why)),
        };
        writes.retain(|write| write.position > since.sectors);
        Ok(writes)
    }

    /// Stops recording, and deletes all segments.
    pub(super) fn forget(&self, now: &HostTime) -> io::Result<()> {
        if self.0.exists() {
            let _lock = self.lock()?;
            self.list().into_iter().flatten().for_each(|segment| segment.stop_recordings(now));
            fs::remove_dir_all(&self.0)?;
        }
        Ok(())
    }

    fn save(&self, segment: &Segment) -> io::Result<()> {
        let file = self.0.join(format!("{}.json", segment.number));
        durable::replace(&file, &serde_json::to_vec(segment)?).map_err(io::Error::other)
    }

    fn writes_file(&self, segment: &Segment, track: &Track) -> PathBuf {
        self.0.join(format!("{}.{}.writes", segment.number, track.target))
    }

    fn files(&self) -> io::Result<Vec<PathBuf>> {
        match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            files => files?.map(|file| Ok(file?.path())).collect(),
        }
    }

    /// Deletes the files of the segments whose number `is_removed`.
    fn remove(&self, is_removed: impl Fn(u64) -> bool) -> io::Result<()> {
        let number = |file: &PathBuf| file.file_prefix()?.to_str()?.parse().ok();
        self.files()?.into_iter().filter(|file| number(file).is_some_and(&is_removed)).try_for_each(fs::remove_file)
    }
}

/// Runs `work` for all volumes at once, so that a VM with many waits no longer than a VM with one.
pub(super) fn in_parallel<T: Sync>(volumes: &[T], work: impl Fn(&T) -> Track + Sync) -> Vec<Track> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = volumes.iter().map(|volume| scope.spawn(|| work(volume))).collect();
        threads.into_iter().filter_map(|thread| thread.join().ok()).collect()
    })
}
