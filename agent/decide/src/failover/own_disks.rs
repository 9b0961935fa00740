//! Plans how to overwrite a VM's own disk images for a restore, a failback or a move-in.
//!
//! A dry run prints the plan. The operation recomputes it just before the first write, and writes only what it lists.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use landfall_proto::id::{DiskTarget, Fqdn, NodeName};
use landfall_proto::model::Overlap;
use landfall_proto::planted::{self, Bug};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::Image;

use crate::codes;
use crate::replica_host::share::size;

/// Writes leave 1/N of a file system free, because other VMs also write to it.
const PART_LEFT: u64 = 50;
/// Upper limit of the free space that writes must leave. A new image always leaves this much.
pub const LEFT_MAX: u64 = 1 << 30;

/// The remedy for a restore that cannot write the VM's own images.
const START_THERE: &str = "start the VM at the other site with `landfall failover unplanned VM --before TIME`";

/// The note in the plan of a restore that creates no undo point.
pub const NO_UNDO_NOTE: &str = "no undo point is made, so the VM loses what it has not replicated";
/// The remedy if there is no space for the replacement of a damaged image.
pub const OTHER_PLACE: &str = "repeat the restore with --image-dir DIR to use another directory, or with --discard-damaged to delete the \
     damaged image";

/// The operation that overwrites the disks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A restore to an earlier state. The current state is saved as a recovery point at the given site.
    Restore(Fqdn),
    /// A failback. A disk without a usable image gets a new one.
    Homecoming,
    /// A failback of a VM whose launch command names its images, so all must exist and none can be replaced.
    HomecomingOfCommand,
}

/// How a disk's target content differs from its current image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The contents are identical.
    None,
    /// The difference is not known yet.
    Unknown,
    /// The difference was estimated from the hashes of two recovery points.
    Estimated(Overlap),
    /// The exact changes are known, and grow the image file by at most this many bytes.
    Grows(u64),
}

/// The content that a disk should have after the operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Content {
    /// The disk's size.
    pub bytes: u64,
    /// How the content differs from the current image.
    pub change: Change,
}

/// A disk of the local VM, of the target recovery point, or of both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disk {
    /// The disk's target name, such as `vda`.
    pub target: DiskTarget,
    /// Whether the disk is excluded from replication and therefore left unchanged.
    pub is_excluded: bool,
    /// The content to write, or `None` if the recovery point lacks this disk.
    pub wanted: Option<Content>,
    /// The disk's image on this host.
    pub image: Option<Image>,
}

/// The capacity and free space of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// The file system's device number.
    pub file_system: u64,
    /// The free space.
    pub free_bytes: u64,
    /// The total capacity.
    pub total_bytes: u64,
}

/// The allocation of an image that is a regular file and can therefore grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct File {
    /// The disk space that the file currently uses.
    pub allocated_bytes: u64,
    /// Whether a backing file or snapshot retains overwritten data.
    pub keeps_old_data: bool,
    /// The bytes that the file system retains when they are overwritten, for example after a reflink.
    pub shared_bytes: u64,
    /// The space on the file system that holds the file.
    pub room: Room,
}

/// The location for a new image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// A path that does not exist and is not referenced.
    pub path: PathBuf,
    /// The free space at that path.
    pub free_bytes: u64,
}

/// The results of inspecting a disk on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// The reason why the image must not be written, if any.
    pub objection: Option<Refusal>,
    /// The image's allocation, if it is a regular file.
    pub file: Option<File>,
    /// Whether the image is encrypted.
    pub is_encrypted: bool,
    /// Where a new image for the disk would be created.
    pub place: Option<Place>,
}

/// The inputs to a disk write plan.
#[derive(Clone, Debug)]
pub struct Survey {
    /// The operation to plan.
    pub purpose: Purpose,
    /// The host that writes the images.
    pub node: NodeName,
    /// The VM's disks, each with its inspection results.
    pub disks: Vec<(Disk, Findings)>,
    /// The total amount of data on the VM's disks, if known.
    pub data_bytes: Option<u64>,
}

/// The planned action for one disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskAction {
    /// The existing image is overwritten.
    Written {
        /// The image to overwrite.
        image: Image,
        /// The content to write.
        content: Content,
        /// The maximum growth of the file in bytes, or 0 if unknown.
        growth: u64,
    },
    /// A new image is created.
    New {
        /// The path of the new image.
        path: PathBuf,
        /// The size of the disk.
        bytes: u64,
        /// The reason why a new image is needed.
        why: String,
    },
    /// The image already has the target content.
    Unchanged,
    /// The disk is excluded from replication and is left unchanged.
    Excluded,
    /// The disk is not in the target recovery point and is left unchanged.
    NotWanted,
    /// The VM no longer has this disk.
    Gone,
}

/// The planned actions for all disks of a VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    purpose: Purpose,
    node: NodeName,
    /// The action for each disk, in input order.
    pub actions: Vec<(DiskTarget, DiskAction)>,
}

/// Returns the space that image writes must leave free on a file system of `total_bytes`.
pub fn left_free(total_bytes: u64) -> u64 {
    (total_bytes / PART_LEFT).min(LEFT_MAX)
}

/// Returns the error for images that cannot be used.
pub fn unusable(why: String) -> Refusal {
    Refusal::new(Class::Refused, codes::OLD_IMAGE_UNUSABLE, why)
}

/// Returns the error for a VM that has no images on `node`.
pub fn none_on(node: &NodeName) -> Refusal {
    unusable(format!("{node} holds the VM's replica, but has none of the VM's old images"))
}

/// Returns the plan note that announces a new image.
pub fn new_image_note(target: &DiskTarget, path: &Path, why: &str) -> String {
    format!("disk {target} gets the new image {}, because {why}", path.display())
}

/// Fails if writing a new image of `bytes` into `folder` would leave too little of its `free_bytes`.
pub fn refuse_new_image(folder: &Path, free_bytes: u64, bytes: u64) -> Result<(), Refusal> {
    if free_bytes >= bytes.saturating_add(LEFT_MAX) {
        return Ok(());
    }
    let message = format!("{} has only {} free for a new image", quoted(&folder.to_string_lossy()), size(free_bytes));
    Err(Refusal::new(Class::Refused, codes::NO_ROOM, message))
}

/// Plans the action for each disk. If this fails, nothing may be written.
pub fn plan(survey: &Survey) -> Result<Plan, Refusal> {
    let mut plan = Plan { purpose: survey.purpose.clone(), node: survey.node.clone(), actions: Vec::new() };
    for (disk, found) in &survey.disks {
        let is_skipped = planted::is(Bug::RestoreSkipsDisk) && survey.is_restore() && plan.written().next().is_some();
        let action = if is_skipped { DiskAction::Unchanged } else { survey.action(disk, found)? };
        plan.actions.push((disk.target.clone(), action));
    }
    survey.refuse_incomplete(&plan)?;
    survey.refuse_short(&plan)?;
    Ok(plan)
}

impl File {
    fn growth(&self, image: &Image, content: Content) -> u64 {
        let unallocated = image.bytes.max(content.bytes).saturating_sub(self.allocated_bytes);
        match content.change {
            Change::Grows(bytes) => bytes,
            Change::Estimated(overlap) if self.keeps_old_data => overlap.differing_bytes,
            Change::Estimated(overlap) => overlap
                .new_bytes
                .min(unallocated)
                .saturating_add(self.shared_bytes)
                .min(overlap.differing_bytes.max(overlap.new_bytes)),
            Change::None | Change::Unknown => 0,
        }
    }
}

impl Survey {
    fn is_restore(&self) -> bool {
        matches!(self.purpose, Purpose::Restore(_))
    }

    fn action(&self, disk: &Disk, found: &Findings) -> Result<DiskAction, Refusal> {
        if disk.is_excluded {
            return Ok(DiskAction::Excluded);
        }
        let Some(content) = disk.wanted else { return Ok(DiskAction::NotWanted) };
        let may_get_new = self.purpose == Purpose::Homecoming;
        match (&disk.image, &found.objection) {
            (None, _) if may_get_new => {
                self.new_image(content, found, "the disk has no readable old image on this host")
            }
            (None, _) => Ok(DiskAction::Gone),
            (Some(_), _) if content.change == Change::None => Ok(DiskAction::Unchanged),
            (Some(_), Some(objection)) if self.is_restore() && objection.code == codes::DISK_DAMAGED => {
                self.new_image(content, found, &objection.message).map_err(|why| why.remedy(OTHER_PLACE))
            }
            (Some(_), Some(objection)) if may_get_new => self.new_image(content, found, &objection.message),
            (Some(_), Some(objection)) if self.is_restore() && objection.remedy.is_none() => {
                Err(objection.clone().remedy(format!("fix the problem and repeat the restore, or {START_THERE}")))
            }
            (Some(_), Some(objection)) => Err(objection.clone()),
            (Some(image), None) if self.is_restore() && content.bytes > image.bytes => {
                let why = format!(
                    "disk {} had {} bytes at that recovery point, and is smaller now",
                    disk.target, content.bytes
                );
                Err(unusable(why).remedy("enlarge the disk to at least that size, then repeat the restore"))
            }
            (Some(image), None) => {
                let growth = found.file.map_or(0, |file| file.growth(image, content));
                Ok(DiskAction::Written { image: image.clone(), content, growth })
            }
        }
    }

    fn new_image(&self, content: Content, found: &Findings, why: &str) -> Result<DiskAction, Refusal> {
        let Some(Place { path, free_bytes }) = found.place.clone() else {
            let message = format!("{why}, and libvirt's pool `default` is not a directory or is not mounted");
            return Err(Refusal::new(Class::Refused, codes::NO_POOL, message));
        };
        refuse_new_image(path.parent().unwrap_or(&path), free_bytes, self.data_bytes.unwrap_or(0).min(content.bytes))?;
        let why = if found.is_encrypted { format!("{why}; the new image is not encrypted") } else { why.to_owned() };
        Ok(DiskAction::New { path, bytes: content.bytes, why })
    }

    /// Fails if missing or added disks keep the plan from achieving its purpose.
    fn refuse_incomplete(&self, plan: &Plan) -> Result<(), Refusal> {
        let named = |is: fn(&DiskAction) -> bool| {
            plan.actions.iter().filter(|(_, action)| is(action)).map(|(target, _)| target.as_str()).collect::<Vec<_>>()
        };
        let gone = named(|action| *action == DiskAction::Gone);
        let has_any = !named(|action| {
            matches!(action, DiskAction::Written { .. } | DiskAction::New { .. } | DiskAction::Unchanged)
        })
        .is_empty();
        let has_other_disks = !gone.is_empty() || !named(|action| *action == DiskAction::NotWanted).is_empty();
        match self.purpose {
            Purpose::Restore(_) if !has_any && !gone.is_empty() => {
                let message = format!(
                    "the VM no longer has any of that recovery point's disks ({}), so nothing would be restored",
                    gone.join(", ")
                );
                Err(Refusal::new(Class::Refused, codes::DISKS_CHANGED, message).remedy(START_THERE))
            }
            Purpose::Homecoming | Purpose::HomecomingOfCommand if !has_any => Err(none_on(&self.node)),
            Purpose::HomecomingOfCommand if has_other_disks => {
                Err(unusable("the VM's set of disks has changed since it left this site".to_owned()))
            }
            _ => Ok(()),
        }
    }

    /// Fails unless each file system has space for the combined growth of its images.
    fn refuse_short(&self, plan: &Plan) -> Result<(), Refusal> {
        let growing = plan.actions.iter().zip(&self.disks).filter_map(|((_, action), (_, found))| match action {
            DiskAction::Written { image, growth: growth @ 1.., .. } => Some((image, *growth, found.file?.room)),
            _ => None,
        });
        let mut needed = BTreeMap::<u64, u64>::new();
        for (_, growth, room) in growing.clone() {
            let sum = needed.entry(room.file_system).or_insert(left_free(room.total_bytes));
            *sum = sum.saturating_add(growth);
        }
        let Some((image, _, room)) = growing.into_iter().find(|(.., room)| needed[&room.file_system] > room.free_bytes)
        else {
            return Ok(());
        };
        let message = format!(
            "the {} needs up to {} on the file system of {}, which has {} free",
            if self.is_restore() { "restore" } else { "failback" },
            size(needed[&room.file_system]),
            quoted(&image.path.to_string_lossy()),
            size(room.free_bytes)
        );
        Err(Refusal::new(Class::Refused, codes::NO_ROOM, message).remedy(format!(
            "free disk space or delete snapshots and copies of the image, then repeat the restore; or {START_THERE}"
        )))
    }
}

impl Plan {
    /// Returns the existing images that will be overwritten.
    pub fn written(&self) -> impl Iterator<Item = &Image> {
        self.actions
            .iter()
            .filter_map(|(_, action)| if let DiskAction::Written { image, .. } = action { Some(image) } else { None })
    }

    /// Returns the total size of the leaves that differ, or `None` unless each overwritten disk has a hash-based
    /// estimate.
    pub fn differing_bytes(&self) -> Option<u64> {
        let of_disk = |(_, action): &(DiskTarget, DiskAction)| match action {
            DiskAction::Written { content: Content { change: Change::Estimated(overlap), .. }, .. } => {
                Some(overlap.differing_bytes)
            }
            DiskAction::Written { .. } => None,
            _ => Some(0),
        };
        self.actions.iter().map(of_disk).sum()
    }

    /// Returns true if any disk gets a new image.
    pub fn has_new_images(&self) -> bool {
        self.actions.iter().any(|(_, action)| matches!(action, DiskAction::New { .. }))
    }

    /// Returns the notes that a dry run prints, one sentence each.
    pub fn notes(&self) -> Vec<String> {
        let mut notes = self.notes_of_disks();
        let paths: Vec<_> = self.written().map(|image| image.path.to_string_lossy()).collect();

        match &self.purpose {
            _ if paths.is_empty() => {}
            Purpose::Restore(site) => {
                notes.push(format!("the VM's current state is first saved as a recovery point at {site}"))
            }
            _ => {
                notes.insert(0, format!("the VM's disks will be written back to {} on {}", paths.join(", "), self.node))
            }
        }
        notes
    }

    /// Returns only the notes about individual disks.
    pub fn notes_of_disks(&self) -> Vec<String> {
        self.actions.iter().filter_map(|(target, action)| self.note(target, action)).collect()
    }

    /// Returns the notes about disks that a restore skips although they are not excluded.
    pub fn left_alone(&self) -> Vec<String> {
        let left = self.actions.iter().filter(|(_, action)| matches!(action, DiskAction::NotWanted | DiskAction::Gone));
        left.filter_map(|(target, action)| self.note(target, action)).collect()
    }

    fn note(&self, target: &DiskTarget, action: &DiskAction) -> Option<String> {
        let Purpose::Restore(site) = &self.purpose else {
            return if let DiskAction::New { path, why, .. } = action {
                Some(new_image_note(target, path, why))
            } else {
                None
            };
        };
        Some(match action {
            DiskAction::Written { image, content, growth } => written_note(image, *content, *growth),
            DiskAction::New { path, why, .. } => new_image_note(target, path, why),
            DiskAction::Unchanged => format!("disk {target} has not changed since that recovery point"),
            DiskAction::Excluded => format!("disk {target} is excluded from replication, and is left unchanged"),
            DiskAction::NotWanted => {
                format!("disk {target} was added after that recovery point, and is left unchanged")
            }
            DiskAction::Gone => {
                format!(
                    "the VM no longer has that recovery point's disk {target}; run `landfall point export` at \
                     {site} to save the disk to a file"
                )
            }
        })
    }
}

/// Formats an upper bound. Adds 0.1 MiB because sizes are rounded down to one decimal.
fn at_most(bytes: u64) -> String {
    size(bytes + (1 << 20) / 10)
}

fn written_note(image: &Image, content: Content, growth: u64) -> String {
    let mut note = format!("{} will be overwritten", image.path.display());
    if content.bytes < image.bytes {
        note.push_str(", and keeps its larger size");
    }
    if let Change::Estimated(overlap) = content.change {
        note.push_str(&format!(": up to {} differ", at_most(overlap.differing_bytes)));
    }
    if growth > 0 {
        note.push_str(&format!("; the file grows by up to {}", at_most(growth)));
    }
    note
}

#[cfg(test)]
#[path = "own_disks_tests.rs"]
mod tests;
