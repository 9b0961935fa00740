//! Plans how to overwrite a VM's own disk images for a restore, a failback, or a move out of the replica's files.
//!
//! A dry run prints the plan. The operation recomputes it just before the first write, and writes only what it lists.

#[path = "own_disks_notes.rs"]
mod notes;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use landfall_proto::display::format_size;
use landfall_proto::id::{DiskTarget, Fqdn, NodeName};
use landfall_proto::message::data::Tip;
use landfall_proto::message::point::{Consistency, Point, PointState};
use landfall_proto::model::{Action, Goal, Overlap, PointName, Primary};
use landfall_proto::planted::{self, Bug};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::image::{Image, LEAF_BYTES};
use landfall_store::State;
use landfall_vm::service::VmReport;

use crate::codes;

/// Writes leave 1/N of a file system free, because other VMs also write to it.
const HEADROOM_DIVISOR: u64 = 50;
/// Upper limit of the free space that writes must leave. A new image always leaves this much.
pub const HEADROOM_MAX: u64 = 1 << 30;

/// Returns the recovery point of a paused VM whose sender a restore has reset to `content`. No cycle follows that would
/// create a newer one. The run records neither the point's hosts nor its consistency, so the weakest is assumed.
pub fn restored_point(state: &State, primary: &Primary, content: Tip) -> Option<Point> {
    let (vm, Tip { sequence, root }) = (primary.vm.id, content);
    let is_paused = primary.paused.is_some() || state.vm(vm).is_paused_at_peer();
    let restores = state.runs.runs_with(&primary.to).filter(|(_, run)| is_paused && run.goal == Goal::Restore);
    let mut rows = restores.filter_map(|(_, run)| run.row(vm));
    let row = rows.find(|row| row.progress.point == Some(PointName { sequence, root }))?;
    Some(Point {
        sequence,
        taken_at: row.progress.taken_at?,
        consistency: Consistency::Crash,
        bytes: 0,
        root,
        copies: Vec::new(),
        state: PointState::Listed,
        stays: true,
        verified_at: None,
        is_uncompared: Default::default(),
    })
}

/// Returns the remedy for a restore that cannot write the VM's own images.
fn failover_remedy() -> String {
    format!("start the VM at the other site with {}", Action::Unplanned.of("VM").before("TIME"))
}

/// The note in the plan of a restore that creates no undo point.
pub const NO_UNDO_NOTE: &str = "no undo point is made, so the VM loses what it has not replicated";
/// The remedy if there is no space for the replacement of a damaged image.
pub const IMAGE_DIR_REMEDY: &str = "repeat the restore with --image-dir DIR to use another directory, or with --discard-damaged to delete the \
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
pub struct TargetContent {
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
    pub wanted: Option<TargetContent>,
    /// The disk's image on this host.
    pub image: Option<Image>,
}

/// The capacity and free space of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileSystemSpace {
    /// The file system's device number.
    pub file_system: u64,
    /// The free space.
    pub free_bytes: u64,
    /// The total capacity.
    pub total_bytes: u64,
}

/// The allocation of an image that is a regular file and can therefore grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileUsage {
    /// The disk space that the file currently uses.
    pub allocated_bytes: u64,
    /// Whether a backing file or snapshot retains overwritten data.
    pub keeps_old_data: bool,
    /// The bytes that the file system retains when they are overwritten, for example after a reflink.
    pub shared_bytes: u64,
    /// The space on the file system that holds the file.
    pub space: FileSystemSpace,
}

/// The location for a new image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewImageLocation {
    /// A path that does not exist and is not referenced.
    pub path: PathBuf,
    /// The free space at that path.
    pub free_bytes: u64,
}

/// The results of inspecting a disk on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskInspection {
    /// The reason why the image must not be written, if any.
    pub write_blocker: Option<Refusal>,
    /// The image's allocation, if it is a regular file.
    pub file: Option<FileUsage>,
    /// Whether the image is encrypted.
    pub is_encrypted: bool,
    /// Where a new image for the disk would be created.
    pub new_location: Option<NewImageLocation>,
}

/// The inputs to a disk write plan.
#[derive(Clone, Debug)]
pub struct PlanInputs {
    /// The operation to plan.
    pub purpose: Purpose,
    /// The host that writes the images.
    pub node: NodeName,
    /// The VM's disks, each with its inspection results.
    pub disks: Vec<(Disk, DiskInspection)>,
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
        content: TargetContent,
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
pub fn required_headroom(total_bytes: u64) -> u64 {
    (total_bytes / HEADROOM_DIVISOR).min(HEADROOM_MAX)
}

/// Returns the error for images that cannot be used.
pub fn unusable_image_error(why: String) -> Refusal {
    Refusal::new(Class::Refused, codes::OLD_IMAGE_UNUSABLE, why)
}

/// Fails, with an error that can be retried, while a disk of `report` is not measured. The report omits such a disk's
/// image just as it omits an unreadable one, so no decision may rest on an absent image until this passes (R23).
pub fn check_measured(report: &VmReport) -> Result<(), Refusal> {
    let unmeasured = report.fault.clone().filter(|fault| Code::of(fault) == Some(Code::NotMeasured));
    unmeasured.map_or(Ok(()), |fault| Err(Refusal { class: Class::Failed, ..fault }))
}

/// Returns the note in a failback's plan if [`check_measured`] has failed on `node`.
pub fn unmeasured_note(node: &NodeName) -> String {
    format!(
        "{node} has not read the VM's old images yet; wait a moment and repeat the command to see whether they can be \
         reused"
    )
}

/// Returns the error for a VM that has no images on `node`.
pub fn no_images_error(node: &NodeName) -> Refusal {
    unusable_image_error(format!("{node} holds the VM's replica, but has none of the VM's old images"))
}

/// Returns the plan note that announces a new image.
pub fn new_image_note(target: &DiskTarget, path: &Path, why: &str) -> String {
    format!("disk {target} gets the new image {}, because {why}", path.display())
}

/// Fails if writing a new image of `bytes` into `folder` would leave too little of its `free_bytes`.
pub fn check_new_image_space(folder: &Path, free_bytes: u64, bytes: u64) -> Result<(), Refusal> {
    if free_bytes >= bytes.saturating_add(HEADROOM_MAX) {
        return Ok(());
    }
    let message =
        format!("{} has only {} free for a new image", quoted(&folder.to_string_lossy()), format_size(free_bytes));
    Err(Refusal::new(Class::Refused, codes::NO_ROOM, message))
}

/// Returns the error for images that need `needed_bytes` on the file system of the image `file`.
pub fn growth_shortage_error(file: &Path, needed_bytes: u64, free_bytes: u64) -> Refusal {
    let message = format!(
        "the file system of {} has {} of free space, but writing the VM's images needs {}",
        quoted(&file.to_string_lossy()),
        format_size(free_bytes),
        format_size(needed_bytes)
    );
    let missing = format_size(needed_bytes.saturating_sub(free_bytes).max(1).next_multiple_of(1 << 20));
    Refusal::new(Class::Refused, codes::NO_ROOM, message).remedy(format!("free {missing} on that file system"))
}

/// Plans the action for each disk. If this fails, nothing may be written.
pub fn plan_writes(inputs: &PlanInputs) -> Result<Plan, Refusal> {
    let mut plan = Plan { purpose: inputs.purpose.clone(), node: inputs.node.clone(), actions: Vec::new() };
    for (disk, inspection) in &inputs.disks {
        let is_skipped =
            planted::is(Bug::RestoreSkipsDisk) && inputs.is_restore() && plan.overwritten_images().next().is_some();
        let action = if is_skipped { DiskAction::Unchanged } else { inputs.choose_action(disk, inspection)? };
        plan.actions.push((disk.target.clone(), action));
    }
    inputs.check_complete(&plan)?;
    inputs.check_space(&plan)?;
    Ok(plan)
}

impl FileUsage {
    /// Returns a plan warning if `content` fits into `image` only as long as its changes are close together. Each
    /// differing leaf can allocate `unit_bytes`, and the plan knows neither where the leaves are nor all the holes.
    pub fn scattering_warning(&self, image: &Image, content: TargetContent, unit_bytes: u64) -> Option<String> {
        let Change::Estimated(overlap) = content.change else { return None };
        let bytes = overlap.differing_bytes.div_ceil(LEAF_BYTES).saturating_mul(unit_bytes).min(image.bytes);
        let change = Change::Estimated(Overlap { new_bytes: bytes, differing_bytes: bytes, ..overlap });
        let growth = self.growth(image, TargetContent { change, ..content });
        let needed = growth.saturating_add(required_headroom(self.space.total_bytes));
        (unit_bytes > LEAF_BYTES && growth > 0 && needed > self.space.free_bytes).then(|| {
            format!(
                "{} grows in units of {}, so scattered changes may need up to {}, but {} are free; the restore \
                 stops before its first write if they do not fit",
                image.path.display(),
                format_size(unit_bytes),
                format_size(needed),
                format_size(self.space.free_bytes)
            )
        })
    }

    fn growth(&self, image: &Image, content: TargetContent) -> u64 {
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

impl PlanInputs {
    fn is_restore(&self) -> bool {
        matches!(self.purpose, Purpose::Restore(_))
    }

    fn choose_action(&self, disk: &Disk, inspection: &DiskInspection) -> Result<DiskAction, Refusal> {
        if disk.is_excluded {
            return Ok(DiskAction::Excluded);
        }
        let Some(content) = disk.wanted else { return Ok(DiskAction::NotWanted) };
        let may_get_new = self.purpose == Purpose::Homecoming;
        match (&disk.image, &inspection.write_blocker) {
            (None, _) if may_get_new => {
                self.new_image(content, inspection, "the disk has no readable old image on this host")
            }
            (None, _) => Ok(DiskAction::Gone),
            (Some(_), _) if content.change == Change::None => Ok(DiskAction::Unchanged),
            (Some(_), Some(objection)) if self.is_restore() && objection.code == codes::DISK_DAMAGED => {
                self.new_image(content, inspection, &objection.message).map_err(|why| why.remedy(IMAGE_DIR_REMEDY))
            }
            (Some(_), Some(objection)) if may_get_new => self.new_image(content, inspection, &objection.message),
            (Some(_), Some(objection)) if self.is_restore() && objection.remedy.is_none() => Err(objection
                .clone()
                .remedy(format!("fix the problem and repeat the restore, or {}", failover_remedy()))),
            (Some(_), Some(objection)) => Err(objection.clone()),
            (Some(image), None) if self.is_restore() && content.bytes > image.bytes => {
                let why = format!(
                    "disk {} had {} bytes at that recovery point, and is smaller now",
                    disk.target, content.bytes
                );
                Err(unusable_image_error(why).remedy("enlarge the disk to at least that size, then repeat the restore"))
            }
            (Some(image), None) => {
                let growth = inspection.file.map_or(0, |file| file.growth(image, content));
                Ok(DiskAction::Written { image: image.clone(), content, growth })
            }
        }
    }

    fn new_image(&self, content: TargetContent, checks: &DiskInspection, why: &str) -> Result<DiskAction, Refusal> {
        let Some(NewImageLocation { path, free_bytes }) = checks.new_location.clone() else {
            let message = format!("{why}, and libvirt's pool `default` is not a directory or is not mounted");
            return Err(Refusal::new(Class::Refused, codes::NO_POOL, message));
        };
        check_new_image_space(
            path.parent().unwrap_or(&path),
            free_bytes,
            self.data_bytes.unwrap_or(0).min(content.bytes),
        )?;
        let why = if checks.is_encrypted { format!("{why}; the new image is not encrypted") } else { why.to_owned() };
        Ok(DiskAction::New { path, bytes: content.bytes, why })
    }

    /// Fails if missing or added disks keep the plan from achieving its purpose.
    fn check_complete(&self, plan: &Plan) -> Result<(), Refusal> {
        let targets_where = |predicate: fn(&DiskAction) -> bool| {
            plan.actions
                .iter()
                .filter(|(_, action)| predicate(action))
                .map(|(target, _)| target.as_str())
                .collect::<Vec<_>>()
        };
        let gone = targets_where(|action| *action == DiskAction::Gone);
        let has_usable_disk = !targets_where(|action| {
            matches!(action, DiskAction::Written { .. } | DiskAction::New { .. } | DiskAction::Unchanged)
        })
        .is_empty();
        let has_other_disks = !gone.is_empty() || !targets_where(|action| *action == DiskAction::NotWanted).is_empty();
        match self.purpose {
            Purpose::Restore(_) if !has_usable_disk && !gone.is_empty() => {
                let message = format!(
                    "the VM no longer has any of that recovery point's disks ({}), so nothing would be restored",
                    gone.join(", ")
                );
                let replaced = gone.iter().filter(|target| plan.is_replaced(target));
                let flags = overwrite_options(replaced);
                let remedy = match flags.is_empty() {
                    true => failover_remedy(),
                    false => format!(
                        "to restore into the other disks that now have those names, repeat `landfall vm restore` \
                         with{flags}; or {}",
                        failover_remedy()
                    ),
                };
                Err(Refusal::new(Class::Refused, codes::DISKS_CHANGED, message).remedy(remedy))
            }
            Purpose::Homecoming | Purpose::HomecomingOfCommand if !has_usable_disk => Err(no_images_error(&self.node)),
            Purpose::HomecomingOfCommand if has_other_disks => {
                Err(unusable_image_error("the VM's set of disks has changed since it left this site".to_owned()))
            }
            _ => Ok(()),
        }
    }

    /// Fails unless each file system has space for the combined growth of its images.
    fn check_space(&self, plan: &Plan) -> Result<(), Refusal> {
        let growing = plan.actions.iter().zip(&self.disks).filter_map(|((_, action), (_, inspection))| match action {
            DiskAction::Written { image, growth: growth @ 1.., .. } => Some((image, *growth, inspection.file?.space)),
            _ => None,
        });
        let mut needed = BTreeMap::<u64, u64>::new();
        for (_, growth, space) in growing.clone() {
            let sum = needed.entry(space.file_system).or_insert(required_headroom(space.total_bytes));
            *sum = sum.saturating_add(growth);
        }
        let Some((image, _, space)) =
            growing.into_iter().find(|(.., space)| needed[&space.file_system] > space.free_bytes)
        else {
            return Ok(());
        };
        let message = format!(
            "the {} needs up to {} on the file system of {}, which has {} free",
            if self.is_restore() { "restore" } else { "failback" },
            format_size(needed[&space.file_system]),
            quoted(&image.path.to_string_lossy()),
            format_size(space.free_bytes)
        );
        Err(Refusal::new(Class::Refused, codes::NO_ROOM, message).remedy(format!(
            "free at least {} there or delete snapshots and copies of the image, then repeat the restore; or {}",
            format_size(needed[&space.file_system] - space.free_bytes),
            failover_remedy()
        )))
    }
}

impl Plan {
    /// Returns true if `target` names one disk in the recovery point, and another in the VM.
    fn is_replaced(&self, target: &str) -> bool {
        let has = |wanted| self.actions.iter().any(|(other, action)| other.as_str() == target && *action == wanted);
        has(DiskAction::Gone) && has(DiskAction::NotWanted)
    }

    /// Returns the existing images that will be overwritten.
    pub fn overwritten_images(&self) -> impl Iterator<Item = &Image> {
        self.actions
            .iter()
            .filter_map(|(_, action)| if let DiskAction::Written { image, .. } = action { Some(image) } else { None })
    }

    /// Returns the total size of the regions whose hashes differ, or `None` if any overwritten disk has no such
    /// estimate.
    pub fn differing_bytes(&self) -> Option<u64> {
        let disk_bytes = |(_, action): &(DiskTarget, DiskAction)| match action {
            DiskAction::Written { content: TargetContent { change: Change::Estimated(overlap), .. }, .. } => {
                Some(overlap.differing_bytes)
            }
            DiskAction::Written { .. } => None,
            _ => Some(0),
        };
        self.actions.iter().map(disk_bytes).sum()
    }

    /// Returns true if any disk gets a new image.
    pub fn has_new_images(&self) -> bool {
        self.actions.iter().any(|(_, action)| matches!(action, DiskAction::New { .. }))
    }
}

/// Returns the options with which `vm restore` overwrites `disks`, each after a space.
pub fn overwrite_options(disks: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    disks.into_iter().map(|disk| format!(" --overwrite {disk}")).collect()
}

#[cfg(test)]
#[path = "own_disks_tests.rs"]
mod tests;
