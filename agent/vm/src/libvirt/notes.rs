//! Advisory notes about a VM's configuration, for conditions that do not prevent replication.

use landfall_proto::display::{format_duration, format_size};
use landfall_proto::refusal::quoted;
use landfall_replica::image::indirect::{network_name, stored_in};

use super::catalog::Entry;
use super::disks::image::{DiskImage, conversion_remedy, untracked_disk_error};
use super::domain::Domain;
use super::replicas::origin::is_failover_image;
use crate::codes;
use crate::instant::Note;
use crate::service::{ImageFormat, VmRole};

/// The read rate that the estimate of a resync assumes, in MB/s. It is that of a single hard disk.
const RESYNC_MB_PER_SECOND: u64 = 150;
/// The duration above which a resync is worth a note: the VM then misses two points at an interval of five minutes.
const LONG_RESYNC_SECONDS: u64 = 10 * 60;

/// Returns true if the admin has connected the adapter that a failover reported in `note`.
pub(super) fn is_resolved(note: &Note, entry: &Entry) -> bool {
    let domain = &entry.domain;
    let is_connected = domain.run.is_some() && !domain.has_unplugged_adapter;
    note.vm == domain.id && note.code == codes::ADAPTER_UNCONNECTED && is_connected
}

/// Returns the notes for one VM.
pub(super) fn vm_notes(entry: &Entry) -> Vec<Note> {
    let domain = &entry.domain;
    match domain.role {
        VmRole::Primary => {}
        VmRole::FailedOver => return snapshot_notes(entry).chain(snapshot_loss_note(entry)).collect(),
        VmRole::Replica | VmRole::Test => return Vec::new(),
    }
    let note =
        |code: &str, message: String, remedy: String| Note { vm: domain.id, code: code.to_owned(), message, remedy };
    let bound_device_notes = domain.bound_devices.iter().map(|device| {
        let message = format!("{device} is not replicated, so the VM starts without it after a failover");
        note(codes::STAYS_BEHIND, message, "if the VM needs it, attach a replacement after a failover".to_owned())
    });
    let absent_device_notes = domain.host_devices.iter().filter(|_| !domain.marks.is_empty()).filter_map(|device| {
        let message = format!(
            "this host lacks the VM's device {}, so a failback would start the VM without it",
            device.name_if_missing()?
        );
        let remedy = format!("connect the device, or remove it from the definition with `virsh edit {}`", domain.id);
        Some(note(codes::DEVICE_LEFT_OUT, message, remedy))
    });
    let disks = || entry.images.iter().flatten();
    let full_reads = disks().filter(|disk| disk.is_untracked()).map(|disk| {
        let refusal = untracked_disk_error(domain, &disk.image);
        note(codes::UNTRACKED_DISK, refusal.message, refusal.remedy.unwrap_or_default())
    });
    let idle_volumes =
        disks().filter(|disk| disk.modified.is_none() && domain.run.is_none() && !domain.marks.is_empty());
    let idle_volumes =
        idle_volumes.filter(|disk| disk.in_memory && !stored_in(&disk.image.path).is_file()).map(|disk| {
            let message = format!(
                "the VM is off, so disk {} {} are detected only at the VM's next start, by the weekly check, or \
             before a planned failover",
                quoted(disk.image.target.as_str()),
                match network_name(&disk.image.path) {
                    Some(_) => "is not read again. Writes by other programs",
                    None => "is read again only if this host writes to it. Writes by another host",
                }
            );
            note(codes::VOLUME_AT_REST, message, format!("after such a write, run `landfall vm resync {}`", domain.id))
        });
    let generation = (domain.lacks_genid && !domain.marks.is_empty()).then(|| {
        let message = "the VM has no <genid>, so Windows cannot detect that a failover or a restore rolled it back. On a \
             domain controller, this can corrupt Active Directory";
        note(codes::NO_GENERATION_ID, message.to_owned(), format!("add <genid/> with `virsh edit {}`, then shut the VM down and start it again", domain.id))
    });
    let snapshots = snapshot_notes(entry).chain(snapshot_loss_note(entry));
    bound_device_notes
        .chain(absent_device_notes)
        .chain(generation)
        .chain(snapshots)
        .chain(full_reads)
        .chain(idle_volumes)
        .chain(disks().filter_map(|disk| long_resync_note(domain, disk)))
        .collect()
}

/// Returns the cost of a resync if `disk` is a large raw file or network disk.
fn long_resync_note(domain: &Domain, disk: &DiskImage) -> Option<Note> {
    if domain.marks.is_empty() || !disk.in_memory || disk.image.format != ImageFormat::Raw {
        return None;
    }
    let bytes = disk.file_bytes().unwrap_or(disk.image.bytes);
    let seconds = bytes.div_ceil(RESYNC_MB_PER_SECOND * 1_000_000);
    if seconds <= LONG_RESYNC_SECONDS {
        return None;
    }
    let (code, kind, remedy) = match network_name(&disk.image.path) {
        Some(_) => {
            let remedy = "restart or migrate the VM only when that gap is acceptable";
            (codes::LONG_NETWORK_RESYNC, "a network disk with up to", remedy.to_owned())
        }
        None if disk.modified.is_some() => {
            (codes::LONG_RAW_RESYNC, "a raw file with", conversion_remedy(domain, &disk.image))
        }
        None => return None,
    };
    let message = format!(
        "disk {} is {kind} {} of data. Unless excluded, it is read in full after each start and migration. That takes \
         about {} at {RESYNC_MB_PER_SECOND} MB/s, and the VM gets no recovery point meanwhile",
        quoted(disk.image.target.as_str()),
        format_size(bytes),
        format_duration(seconds.next_multiple_of(60))
    );
    Some(Note { vm: domain.id, code: code.to_owned(), message, remedy })
}

/// Warns that snapshots in a failover's overlays are lost when the VM moves, even if the failover is final.
fn snapshot_loss_note(entry: &Entry) -> Option<Note> {
    let vm = entry.domain.id;
    let mut with_snapshots = entry.images.iter().flatten().filter(|disk| disk.snapshots > 0);
    with_snapshots.any(|disk| is_failover_image(&disk.image.path.to_string_lossy())).then(|| Note {
        vm,
        code: codes::SNAPSHOTS_END_WITH_MOVE.to_owned(),
        message: "snapshots taken since the VM's failover will be lost in a planned failover, a failback or a restore \
             from this site"
            .to_owned(),
        remedy: format!(
            "run `virsh snapshot-list {vm}` to check whether you still need them. The VM's current data is not \
             affected"
        ),
    })
}

/// Returns notes on disks with internal snapshots, which either need full reads or cannot be reverted.
fn snapshot_notes(entry: &Entry) -> impl Iterator<Item = Note> {
    let domain = &entry.domain;
    let vm = domain.id;
    entry.images.iter().flatten().filter(|disk| disk.snapshots > 0).filter_map(move |disk| {
        let prefix = format!("disk {} has internal snapshots", quoted(disk.image.target.as_str()));
        let is_marked = domain.marks.iter().any(|mark| mark.disks.contains_key(disk.image.target.as_str()));
        let is_stored = is_marked || !disk.stored_bitmaps().is_empty();
        // Bitmaps left by a crash are removed automatically only while the VM runs.
        let has_leftovers = domain.run.is_none() && disk.stored_bitmaps().iter().any(|(_, is_complete)| !is_complete);
        if !(is_stored && (disk.tracked || has_leftovers)) {
            let message = format!(
                "{prefix}, so Landfall stores no bitmap in it to track changes. Unless excluded, it is read in full \
                 after each start, migration and revert"
            );
            let remedy = "delete all of the disk's internal snapshots to avoid the full reads".to_owned();
            let cost = Note { vm, code: codes::READ_FOR_SNAPSHOTS.to_owned(), message, remedy };
            return (disk.in_memory && !domain.marks.is_empty()).then_some(cost);
        }
        let message = format!(
            "{prefix}. While the image holds Landfall's dirty bitmaps, reverting to a snapshot fails and leaves \
                 the VM off"
        );
        let needs_running_vm = domain.run.is_none() && disk.modified.is_none();
        let first_step = if needs_running_vm { "start the VM, and " } else { "" };
        let remedy = format!("before you revert, {first_step}run `landfall vm pause {vm} --drop-bitmaps --for 1h`");
        Some(Note { vm, code: codes::INTERNAL_SNAPSHOTS.to_owned(), message, remedy })
    })
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use landfall_replica::image::indirect::of_network;

    use super::*;
    use crate::libvirt::disks::layers::Layer;
    use crate::libvirt::domain::tests::{EXAMPLE, parse};
    use crate::service::Image;

    /// Returns a raw disk of 1 TiB. It is a regular file if `allocated` is known.
    fn raw_disk(path: impl Into<PathBuf>, allocated: Option<u64>) -> DiskImage {
        DiskImage {
            image: Image {
                target: "vda".parse().unwrap(),
                path: path.into(),
                format: ImageFormat::Raw,
                bytes: 1 << 40,
            },
            read_only: false,
            tracked: false,
            in_memory: true,
            index: None,
            snapshots: 0,
            layers: vec![Layer { allocated, ..Layer::default() }],
            modified: allocated.map(|_| 1),
        }
    }

    #[test]
    fn resync_cost_is_noted_for_large_raw_files_and_network_disks() {
        let domain = parse(EXAMPLE);
        let note = |disk: DiskImage| long_resync_note(&domain, &disk);
        let file = note(raw_disk("/vms/db.img", Some(500 << 30))).unwrap();
        assert!(file.message.starts_with("disk 'vda' is a raw file with 500.0 GiB"), "{}", file.message);
        assert!(file.message.contains("about 1h at 150 MB/s"), "{}", file.message);
        assert!(file.remedy.contains("vda --dest /vms/db.qcow2 --format qcow2"), "{}", file.remedy);
        let misnamed = note(raw_disk("/vms/db.qcow2", Some(500 << 30))).unwrap();
        assert!(misnamed.remedy.contains("--dest /vms/db.qcow2.qcow2 "), "{}", misnamed.remedy);

        let ceph = note(raw_disk(of_network("rbd", "vms/db"), None)).unwrap();
        assert!(ceph.message.contains("1.0 TiB") && ceph.message.contains("2h03m"), "{}", ceph.message);
        assert_eq!([file.code, ceph.code], [codes::LONG_RAW_RESYNC, codes::LONG_NETWORK_RESYNC]);

        assert_eq!(note(raw_disk("/vms/sparse.img", Some(80 << 30))), None);
        assert_eq!(note(raw_disk("/dev/vg/db", None)), None);
        let unreplicated = Domain { marks: Vec::new(), ..domain.clone() };
        assert_eq!(long_resync_note(&unreplicated, &raw_disk("/vms/db.img", Some(500 << 30))), None);
    }
}
