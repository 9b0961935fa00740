//! The plan by which a VM gets other content in its own disks: for a restore, a failback, and moving in.
//!
//! A dry run prints it. The run makes it again just before its first write, and writes nothing else.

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

/// Writing leaves this part of a file system free, because other VMs write there.
const PART_LEFT: u64 = 50;
/// It leaves no more than this, and a new image leaves this much.
pub const LEFT_MAX: u64 = 1 << 30;

/// What helps if a restore cannot write the VM's own images.
const START_THERE: &str = "start the VM at the other site with `landfall failover unplanned VM --before TIME`";

/// What the plan of a restore says if it makes no undo point.
pub const NO_UNDO_NOTE: &str = "no undo point is made, so the VM loses what it has not replicated";
/// What helps if the image that is to replace a damaged one does not fit.
pub const OTHER_PLACE: &str = "repeat the restore with --image-dir DIR to use another directory, or with --discard-damaged to delete the \
     damaged image";

/// Why the disks get other content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The VM goes back in time. What it has now stays as a point at this site.
    Restore(Fqdn),
    /// It comes home. A disk without a usable image gets a new one.
    Homecoming,
    /// It comes home, and its command names its images itself: it needs each of them, and can take no other.
    HomecomingOfCommand,
}

/// How the content that a disk is to get differs from what its image holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Not at all.
    None,
    /// That is not known yet.
    Unknown,
    /// As the hashes of two points show.
    Estimated(Overlap),
    /// The differences are at hand, and make the image's file larger by at most these bytes.
    Grows(u64),
}

/// What a disk is to hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Content {
    /// Its size.
    pub bytes: u64,
    /// How it differs.
    pub change: Change,
}

/// A disk that the VM has here, or that is wanted, or both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disk {
    /// Its name.
    pub target: DiskTarget,
    /// Whether it is excluded from replication, so that it stays as it is.
    pub is_excluded: bool,
    /// What it is to hold.
    pub wanted: Option<Content>,
    /// Its image on this host.
    pub image: Option<Image>,
}

/// The room of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// Its device number.
    pub file_system: u64,
    /// What is free.
    pub free_bytes: u64,
    /// Its size.
    pub total_bytes: u64,
}

/// An image that is a file, and so may grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct File {
    /// What it takes now.
    pub allocated_bytes: u64,
    /// Whether a base or a snapshot keeps what is overwritten.
    pub keeps_old_data: bool,
    /// How much of it the file system keeps when it is overwritten, as after a reflink.
    pub shared_bytes: u64,
    /// Its file system.
    pub room: Room,
}

/// Where a new image would lie.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// A path that nothing has or names.
    pub path: PathBuf,
    /// What is free there.
    pub free_bytes: u64,
}

/// What was found of a disk on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// Why its image must not be written.
    pub objection: Option<Refusal>,
    /// Its image, if that is a file.
    pub file: Option<File>,
    /// Whether its image is encrypted.
    pub is_encrypted: bool,
    /// Where it would get a new one.
    pub place: Option<Place>,
}

/// All that a plan depends on.
#[derive(Clone, Debug)]
pub struct Survey {
    /// Why it is made.
    pub purpose: Purpose,
    /// The host.
    pub node: NodeName,
    /// The disks of the guest.
    pub disks: Vec<(Disk, Findings)>,
    /// The data that the VM has on all its disks, if that is known.
    pub data_bytes: Option<u64>,
}

/// What becomes of a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskAction {
    /// Its image is written.
    Written {
        /// That image.
        image: Image,
        /// What it gets.
        content: Content,
        /// The most bytes by which its file grows, as far as that is known.
        growth: u64,
    },
    /// It gets a new image.
    New {
        /// That image.
        path: PathBuf,
        /// Its size.
        bytes: u64,
        /// Why it needs one.
        why: String,
    },
    /// Its image holds the wanted content already.
    Unchanged,
    /// It is excluded, and stays as it is.
    Excluded,
    /// The wanted point does not have it, so it stays as it is.
    NotWanted,
    /// The VM does not have it any more.
    Gone,
}

/// What becomes of each disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    purpose: Purpose,
    node: NodeName,
    /// The disks, in the order of the survey.
    pub actions: Vec<(DiskTarget, DiskAction)>,
}

/// What writing images leaves free on a file system of `total_bytes`.
pub fn left_free(total_bytes: u64) -> u64 {
    (total_bytes / PART_LEFT).min(LEFT_MAX)
}

/// The refusal for images that cannot be used.
pub fn unusable(why: String) -> Refusal {
    Refusal::new(Class::Refused, codes::OLD_IMAGE_UNUSABLE, why)
}

/// The refusal for a VM that has no images on `node`.
pub fn none_on(node: &NodeName) -> Refusal {
    unusable(format!("{node} holds the VM's replica, but has none of the VM's old images"))
}

/// What is said of a new image.
pub fn new_image_note(target: &DiskTarget, path: &Path, why: &str) -> String {
    format!("disk {target} gets the new image {}, because {why}", path.display())
}

/// Refuses to write `bytes` of a new image into `folder`, which has `free_bytes`, if that would leave too little.
pub fn refuse_new_image(folder: &Path, free_bytes: u64, bytes: u64) -> Result<(), Refusal> {
    if free_bytes >= bytes.saturating_add(LEFT_MAX) {
        return Ok(());
    }
    let message = format!("{} has only {} free for a new image", quoted(&folder.to_string_lossy()), size(free_bytes));
    Err(Refusal::new(Class::Refused, codes::NO_ROOM, message))
}

/// The plan, or why nothing may be written.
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

    /// Refuses a plan that would not do what it is for.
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

    /// Refuses unless each file system has room for the growth of all its images.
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
    /// The images that are there, and are written.
    pub fn written(&self) -> impl Iterator<Item = &Image> {
        self.actions
            .iter()
            .filter_map(|(_, action)| if let DiskAction::Written { image, .. } = action { Some(image) } else { None })
    }

    /// The size of the leaves that differ; `None` unless the hashes of two points have shown that for each disk.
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

    /// Whether a disk gets a new image.
    pub fn has_new_images(&self) -> bool {
        self.actions.iter().any(|(_, action)| matches!(action, DiskAction::New { .. }))
    }

    /// What a dry run prints, a sentence each.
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

    /// Those of them that are about one disk.
    pub fn notes_of_disks(&self) -> Vec<String> {
        self.actions.iter().filter_map(|(target, action)| self.note(target, action)).collect()
    }

    /// What is said of the disks that a restore does not set back, although they are not excluded.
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

/// Sizes are shown in tenths, rounded down.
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
