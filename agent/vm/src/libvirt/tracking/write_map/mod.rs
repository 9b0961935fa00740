//! The *write map*: a record in the kernel of the writes to a VM's volumes. It outlasts QEMU, unlike their dirty bitmaps.
//!
//! libvirt's hook opens a [segment](segments) before QEMU starts, also for an incoming migration, and saves it after QEMU
//! has exited. Each mark names a position in the segment that was open. When a bitmap is gone, the agent follows the
//! segments of all hosts from that position (`decide::send::write_maps`), and reads only what they have recorded.
//!
//! No failure here reaches a VM. It only makes the agent resync.

mod bpf;
mod program;
mod recording;
mod segments;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::message::write_map::{MapAnswer, MapPosition, MapRequest, RANGES_MAX, SegmentId, Volume};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::image::indirect::is_indirect;
use landfall_replica::image::qemu::is_device;
use landfall_replica::image::{BLOCK_BYTES, Blocks};

use self::segments::{Beginning, Segment, Segments, State, Track, in_parallel};
use super::device::Device;
use crate::aside::{aside, blocking};
use crate::codes;
use crate::instant::{MapSpan, Mark, Note, View};
use crate::libvirt::capture::direct;
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::domain::Domain;
use crate::libvirt::host::DomainState;
use crate::run_events::HostTime;
use crate::service::{Image, ImageFormat, VmRole};

/// The name of the directory with the segments, which is next to the directory of start blocks.
pub(in crate::libvirt) const MAPS_DIR: &str = "write-maps";
/// How long the segments of a VM that has left this host are kept.
const LEFTOVER_AGE: Duration = Duration::from_secs(7 * 24 * 3600);
/// How often the service tries again to record a volume of a running VM.
const RETRY_INTERVAL: Duration = Duration::from_secs(3600);

/// Where the recordings of a VM's volumes stood at a mark. It also tells the hook which volumes to record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::libvirt) struct MapMark {
    /// A clone of a VM has the original's metadata, and must not take over its volumes.
    vm: VmId,
    segment: SegmentId,
    /// The path of each volume, and its position if it was being recorded.
    volumes: BTreeMap<DiskTarget, (String, Option<u64>)>,
}

impl MapMark {
    /// Parses `VM SEGMENT TARGET,POSITION,PATH ...`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut words = text.split_whitespace();
        let (vm, segment) = (words.next()?.parse().ok()?, SegmentId(words.next()?.parse().ok()?));
        let volume = |word: &str| {
            let [target, position, path] = word.splitn(3, ',').collect::<Vec<_>>()[..] else { return None };
            Some((target.parse().ok()?, (path.to_owned(), position.parse().ok())))
        };
        Some(Self { vm, segment, volumes: words.map(volume).collect::<Option<_>>()? })
    }

    fn position(&self, target: &DiskTarget) -> Option<MapPosition> {
        Some(MapPosition { segment: self.segment, sectors: self.volumes.get(target)?.1? })
    }
}

impl std::fmt::Display for MapMark {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{} {}", self.vm, self.segment.0)?;
        self.volumes.iter().try_for_each(|(target, (path, position))| {
            write!(out, " {target},{},{path}", position.map(|sectors| sectors.to_string()).unwrap_or_default())
        })
    }
}

/// Runs `landfall vm-hook FOLDER VM migrate|prepare|release RUN MARKS`. `MARKS` has one `MapMark` in each line, newest first.
pub fn run_hook(arguments: &[OsString]) -> ExitCode {
    let run = || {
        let [folder, words @ ..] = arguments else { return None };
        let words: Vec<&str> = words.iter().filter_map(|word| word.to_str()).collect();
        let [vm, operation, run, marks] = words[..] else { return None };
        let vm: VmId = vm.parse().ok()?;
        let marks: Vec<MapMark> = marks.lines().filter_map(MapMark::parse).filter(|mark| mark.vm == vm).collect();
        let segments = Segments(Path::new(folder).join(vm.to_string()));
        let (_lock, now) = (segments.lock().ok()?, HostTime::now());
        if operation == "migrate" {
            return segments.expect_migration(&now).ok();
        }
        let is_incoming = segments.take_migration(&now);
        if operation == "prepare" {
            let volumes: Vec<_> = marks.first().into_iter().flat_map(|mark| &mark.volumes).collect();
            let start = |previous: Option<&Segment>| {
                let previous = previous.filter(|_| !is_incoming);
                in_parallel(&volumes, |(target, (path, _))| Track::start(target, path, previous, &now))
            };
            let beginning = if is_incoming { Beginning::BeforeIncomingMigration } else { Beginning::BeforeColdStart };
            return segments.open(run.parse().ok()?, beginning, &now, start).ok().map(drop);
        }
        let first_needed = |segment, target: &DiskTarget| {
            let own = |mark: &MapMark| mark.position(target).filter(|position| position.segment == segment);
            marks.iter().map(|mark| own(mark).map_or(0, |position| position.sectors)).min().unwrap_or(0)
        };
        segments.close(first_needed, &now).ok()
    };
    ExitCode::from(u8::from(run().is_none()))
}

/// Returns the volume of `disk` if the guest sees exactly its bytes, and its bitmap ends with QEMU. Performs blocking I/O.
fn volume_of(disk: &DiskImage) -> Option<Volume> {
    let Image { target, path, format, bytes } = &disk.image;
    let is_plain = disk.in_memory && *format == ImageFormat::Raw && !is_indirect(path) && is_device(path);
    // The hook reads the path from the domain's XML without unescaping it.
    let is_word = |path: &&str| path.chars().all(|letter| letter.is_ascii_graphic() && !"&<>'\"".contains(letter));
    let path = path.to_str().filter(|_| is_plain).filter(is_word)?;
    Some(Volume { target: target.clone(), path: path.to_owned(), bytes: *bytes })
}

/// The VM service's access to this host's segments.
#[derive(Debug)]
pub(in crate::libvirt) struct WriteMaps {
    /// The directory [`MAPS_DIR`], or `None` if the write map is switched off.
    folder: Option<PathBuf>,
}

impl WriteMaps {
    pub(in crate::libvirt) fn new(folder: Option<PathBuf>) -> Self {
        Self { folder }
    }

    fn segments(&self, vm: VmId) -> Option<Segments> {
        Some(Segments(self.folder.as_ref()?.join(vm.to_string())))
    }

    /// Notes in `vm_state` where the recordings stand. A position that is read before a view opens covers a superset of
    /// the later writes. Returns the positions of the mark `since` and the present ones, for [`WriteMaps::offer`].
    pub(in crate::libvirt) async fn prepare_view(
        &self,
        vm_state: &mut DomainState,
        disks: &[DiskImage],
        since: Option<Mark>,
    ) -> Option<(MapMark, MapMark)> {
        vm_state.map = self.mark(&vm_state.domain, disks).await;
        let since = vm_state.domain.marks.iter().find(|record| Some(record.mark) == since)?.map.clone()?;
        Some((since, vm_state.map.clone()?)).filter(|(since, now)| since.vm == now.vm)
    }

    /// Returns where the recordings of `disks` stand. Starts to record the volumes of a running VM if the hook has not.
    async fn mark(&self, domain: &Domain, disks: &[DiskImage]) -> Option<MapMark> {
        let segments = self.segments(domain.id).filter(|_| domain.role == VmRole::Primary)?;
        let (vm, run) = (domain.id, domain.run);
        let disks: Vec<DiskImage> = disks.iter().filter(|disk| disk.in_memory).cloned().collect();
        if disks.is_empty() {
            return None;
        }
        let read = move || {
            let volumes: Vec<Volume> = disks.iter().filter_map(volume_of).collect();
            let segment = match run.filter(|_| !volumes.is_empty()) {
                Some(run) => open_segment(&segments, vm, run, &volumes).ok()?,
                None => segments.list().ok()?.pop().filter(|latest| latest.is_closed() && !volumes.is_empty())?,
            };
            let position = |volume: &Volume| match &segment.track(volume)?.state {
                State::Recording(recording) => recording.position().ok(),
                State::Saved { last, .. } => run.is_none().then_some(*last),
                State::Failed(_) => None,
            };
            let entry = |volume: &Volume| (volume.target.clone(), (volume.path.clone(), position(volume)));
            Some(MapMark { vm, segment: segment.id, volumes: volumes.iter().map(entry).collect() })
        };
        aside(read).await.ok()?
    }

    /// Tells the agent which segments can stand in for each lost bitmap in `views`.
    pub(in crate::libvirt) async fn offer(
        &self,
        marks: Option<(MapMark, MapMark)>,
        images: &[Image],
        views: &mut [View],
    ) {
        let Some((since, now)) = marks else { return };
        let Some(segments) = self.segments(now.vm) else { return };
        for view in views.iter_mut().filter(|view| !view.is_tracked()) {
            let (Some(from), Some(to)) = (since.position(&view.target), now.position(&view.target)) else { continue };
            let Some(image) = images.iter().find(|image| image.target == view.target) else { continue };
            let (path, segments) = (since.volumes[&view.target].0.clone(), segments.clone());
            let volume = Volume { target: view.target.clone(), path, bytes: image.bytes };
            let check = move || {
                let segment = segments.list().ok()?.pop().filter(|latest| latest.id == to.segment)?;
                let (track, is_off) = (segment.track(&volume)?, segment.is_closed());
                (!is_off || segment.is_as_left(track, &HostTime::now())).then_some(MapSpan {
                    volume,
                    from,
                    to: to.segment,
                    is_off,
                })
            };
            view.write_map = aside(check).await.ok().flatten();
        }
    }

    /// Answers a sender's question about `volume`.
    pub(in crate::libvirt) async fn answer(
        &self,
        vm: VmId,
        volume: Volume,
        request: MapRequest,
    ) -> Result<MapAnswer, Refusal> {
        let lost = |why: io::Error| match why.kind() {
            io::ErrorKind::TimedOut => Refusal::new(Class::Failed, Code::VmBusy.word(), why.to_string()),
            _ => Refusal::new(Class::Failed, codes::TRACKING_LOST, why.to_string()),
        };
        let segments = self.segments(vm).ok_or_else(|| lost(io::Error::other("the write map is switched off")))?;
        blocking(move || match request {
            MapRequest::Segments => {
                let (all, now) = (segments.list().map_err(lost)?, HostTime::now());
                Ok(MapAnswer::Segments(all.iter().map(|segment| segment.describe(&volume, &now)).collect()))
            }
            MapRequest::Written { since, from } => {
                let writes = segments.writes(&volume, since, &HostTime::now()).map_err(lost)?;
                let blocks: Blocks = writes.into_iter().map(|write| write.bytes).collect();
                Ok(MapAnswer::Written(blocks.batch(from, u64::MAX, BLOCK_BYTES).into_iter().take(RANGES_MAX).collect()))
            }
        })
        .await
    }

    /// Returns a note for each volume of `vm` that this host has failed to record.
    pub(in crate::libvirt) async fn notes(&self, domain: &Domain) -> Vec<Note> {
        let is_marked = domain.marks.iter().any(|mark| mark.map.is_some());
        let (Some(segments), vm) = (self.segments(domain.id).filter(|_| is_marked), domain.id) else {
            return Vec::new();
        };
        // The service replaces a segment in which the hook has failed, but the next start will fail in the same way.
        let latest = move || {
            let mut all = segments.list().ok()?;
            let latest = all.pop()?;
            Some(all.pop().filter(|replaced| replaced.is_replaced_by(&latest)).unwrap_or(latest))
        };
        let latest = aside(latest).await.ok().flatten();
        let note = |track: Track| {
            let State::Failed(why) = track.state else { return None };
            let message = format!(
                "disk {} is read in full after each start and migration, because this host cannot record the writes to \
                 {}: {why}",
                quoted(track.target.as_str()),
                track.path
            );
            let remedy = "use a whole block device, such as a logical volume, on Linux 5.15 or newer with /sys/fs/bpf and \
                          /sys/kernel/tracing mounted; with SELinux, run `/usr/share/landfall/label`; or set `write_map = false` in this host's configuration file";
            Some(Note { vm, code: codes::WRITE_MAP_FAILED.to_owned(), message, remedy: remedy.to_owned() })
        };
        latest.into_iter().flat_map(|latest| latest.tracks).filter_map(note).collect()
    }

    /// Stops recording the volumes of `vm`, and deletes its segments.
    pub(in crate::libvirt) async fn forget(&self, vm: VmId) {
        if let Some(segments) = self.segments(vm)
            && let Ok(Err(error)) = aside(move || segments.forget(&HostTime::now())).await
        {
            tracing::warn!(%vm, %error, "cannot delete the write map of a VM");
        }
    }

    /// Forgets the VMs that have not been on this host for a week. `is_here` tells whether libvirt has a VM now.
    pub(in crate::libvirt) async fn forget_leftovers(&self, is_here: impl Fn(VmId) -> bool) {
        let Some(folder) = self.folder.clone() else { return };
        let old_vm = |entry: std::fs::DirEntry| {
            let is_old = entry.metadata().ok()?.modified().ok()?.elapsed().ok()? > LEFTOVER_AGE;
            entry.file_name().to_str()?.parse::<VmId>().ok().filter(|_| is_old)
        };
        let list = move || Vec::from_iter(std::fs::read_dir(folder).into_iter().flatten().flatten().filter_map(old_vm));
        for vm in aside(list).await.unwrap_or_default() {
            if !is_here(vm) {
                self.forget(vm).await;
            }
        }
    }
}

/// Returns the segment of `run`. Opens a new one unless the latest records exactly `volumes`. Performs blocking I/O.
fn open_segment(segments: &Segments, vm: VmId, run: u32, volumes: &[Volume]) -> io::Result<Segment> {
    let _lock = segments.lock()?;
    let now = HostTime::now();
    let is_current = |segment: &Segment| {
        // The hook may lack a permission that the service has.
        let may_retry = segment.beginning != Beginning::MidRun || segment.age(&now) > RETRY_INTERVAL;
        let fits = |volume: &Volume| {
            let track = segment.tracks.iter().find(|track| track.target == volume.target && track.path == volume.path);
            track.is_some_and(|track| match &track.state {
                State::Recording(recording) => {
                    track.device == Device::at(volume.path.as_ref()).ok() && recording.position().is_ok()
                }
                State::Saved { .. } | State::Failed(_) => !may_retry,
            })
        };
        // The VM has just stopped if its segment is closed.
        segment.is_of_run(run, &now) && (segment.is_closed() || volumes.iter().all(fits))
    };
    if let Some(latest) = segments.list().unwrap_or_default().pop().filter(is_current) {
        return Ok(latest);
    }
    let image = |volume: &Volume| Image {
        target: volume.target.clone(),
        path: volume.path.clone().into(),
        format: ImageFormat::Raw,
        bytes: volume.bytes,
    };
    // After `lvrename`, a path can name another device than the one that QEMU writes.
    let files = direct::readable_files(vm, &Vec::from_iter(volumes.iter().map(image)));
    let track = |(volume, file): (&Volume, Option<_>)| match file {
        Some(_) => Track::start(&volume.target, &volume.path, None, &now),
        None => Track::failed(&volume.target, &volume.path, "the disk is not all of that device".to_owned()),
    };
    segments.open(run, Beginning::MidRun, &now, |_| volumes.iter().zip(files).map(track).collect())
}

#[cfg(test)]
mod tests;
