//! Decides which of a VM's present disks are the excluded ones. A disk is omitted only on evidence (invariant R23).
//!
//! | The disk | Evidence |
//! |---|---|
//! | is unchanged, resized or recreated | the same name and path |
//! | has a snapshot, or was committed | the same name, and one image is a backing file of the other |
//! | was block-copied | the same name, and the VM service has seen the copy |
//! | was renamed | the same path and size |
//!
//! A name alone is no evidence. Nor is a common backing file, which may be a template.

use std::path::Path;

use landfall_proto::id::DiskTarget;
use landfall_proto::model::{DiskSpec, ExcludedDisk, Exclusions, ImageName};
use landfall_vm::disk_origin::DiskOrigin;

/// A disk that the VM has now.
#[derive(Clone, Debug)]
pub struct AttachedDisk {
    /// The disk's name and size. The size is 0 if the image cannot be inspected.
    pub spec: DiskSpec,
    /// The disk's image, if its path is known.
    pub origin: Option<DiskOrigin>,
}

fn path_hash(path: &Path) -> ImageName {
    ImageName::of(path, 0)
}

fn has_same_path(known: &ExcludedDisk, disk: &AttachedDisk) -> bool {
    disk.origin.as_ref().is_some_and(|origin| known.images.first() == Some(&path_hash(&origin.path)))
}

/// Returns true if `disk`, which has the name of the `known` disk, continues it in another image.
fn descends_from(known: &ExcludedDisk, disk: &AttachedDisk) -> bool {
    // A disk without a path cannot be replicated, so the exclusion omits nothing that could be sent.
    let Some(origin) = &disk.origin else { return true };
    let mut sources = origin.backing.iter().chain(&origin.copied_from);
    known.backing.contains(&path_hash(&origin.path)) || sources.any(|path| known.images.contains(&path_hash(path)))
}

/// Returns the identity of `disk`, which continues the `known` one.
fn identify(known: &ExcludedDisk, disk: &AttachedDisk) -> ExcludedDisk {
    let target = disk.spec.target.clone();
    let is_unreadable = disk.spec.bytes == 0 && has_same_path(known, disk);
    let Some(origin) = disk.origin.as_ref().filter(|_| !is_unreadable) else {
        return ExcludedDisk { target, ..known.clone() };
    };
    let mut backing: Vec<ImageName> = origin.backing.iter().map(|path| path_hash(path)).collect();
    let earlier = known.images.iter().copied().filter(|image| backing.contains(image));
    let images = [path_hash(&origin.path)].into_iter().chain(earlier).take(ExcludedDisk::PATHS_MAX).collect();
    // A commit usually ends in a near layer or in the base, so a long chain loses its middle.
    if backing.len() > ExcludedDisk::PATHS_MAX {
        backing.drain(ExcludedDisk::PATHS_MAX - 1..backing.len() - 1);
    }
    ExcludedDisk { target, bytes: disk.spec.bytes, images, backing }
}

/// Returns the exclusions of a VM that has the `attached` disks. `names` are the excluded names so far. One that has no
/// identity in `before` belongs to the disk that has it now.
pub fn follow(names: &[DiskTarget], before: &Exclusions, attached: &[AttachedDisk]) -> Exclusions {
    let named = |name: &DiskTarget| attached.iter().find(|disk| disk.spec.target == *name);
    let mut after = Exclusions { disks: Vec::new(), reused: before.reused.clone() };
    let mut detached = Vec::new();
    for name in names {
        let recorded = before.disks.iter().find(|known| known.target == *name);
        let unseen = ExcludedDisk { target: name.clone(), bytes: 0, images: Vec::new(), backing: Vec::new() };
        let known = recorded.unwrap_or(&unseen);
        let is_renamed = |disk: &&AttachedDisk| {
            has_same_path(known, disk) && (disk.spec.bytes == known.bytes || disk.spec.bytes == 0 || known.bytes == 0)
        };
        let found = named(name)
            .filter(|disk| recorded.is_none() || has_same_path(known, disk))
            .or_else(|| attached.iter().find(is_renamed))
            .or_else(|| named(name).filter(|disk| descends_from(known, disk)));
        match found {
            Some(disk) => after.disks.push(identify(known, disk)),
            None if named(name).is_none() => detached.push(known.clone()),
            None => {}
        }
        after.reused.push(name.clone());
    }
    // A detached disk keeps its exclusion until another disk takes its name.
    after.disks.extend(detached);
    after.disks.sort_by(|one, other| one.target.cmp(&other.target));
    after.disks.dedup_by(|one, other| one.target == other.target);
    after.reused.retain(|name| named(name).is_some() && after.disks.iter().all(|disk| disk.target != *name));
    after.reused.sort();
    after.reused.dedup();
    after
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `NAME SIZE PATH [BACKING...]`. A path that starts with `<` is the source of a block copy.
    fn disk(line: &str) -> AttachedDisk {
        let words: Vec<&str> = line.split(' ').collect();
        let spec = DiskSpec { target: words[0].parse().unwrap(), bytes: words[1].parse().unwrap() };
        let mut origin = DiskOrigin::new(spec.target.clone(), words[2].into());
        for word in &words[3..] {
            match word.strip_prefix('<') {
                Some(source) => origin.copied_from.push(source.into()),
                None => origin.backing.push(word.into()),
            }
        }
        AttachedDisk { spec, origin: Some(origin) }
    }

    /// Excludes vdb, and takes the VM through `states`. Returns the excluded and the reused names.
    fn after(states: &[&[&str]]) -> (String, String) {
        let mut names: Vec<DiskTarget> = vec!["vdb".parse().unwrap()];
        let mut exclusions = Exclusions::default();
        for state in states {
            let attached: Vec<AttachedDisk> = state.iter().map(|line| disk(line)).collect();
            exclusions = follow(&names, &exclusions, &attached);
            names = exclusions.disks.iter().map(|disk| disk.target.clone()).collect();
            assert_eq!(follow(&names, &exclusions, &attached), exclusions, "{state:?} is committed for ever");
        }
        let text = |names: &[DiskTarget]| names.iter().map(DiskTarget::as_str).collect::<Vec<_>>().join(" ");
        (text(&names), text(&exclusions.reused))
    }

    #[test]
    fn disk_stays_excluded_from_replication_after_resize_snapshot_copy_or_rename() {
        let first: &[&str] = &["vdb 8 swap"];
        for (states, name) in [
            (&[first, &["vdb 0 swap"], &["vdb 16 swap"]][..], "vdb"),
            (&[first, &["vdb 8 snap swap"], &["vdb 8 swap"]], "vdb"),
            (&[first, &["vdb 8 snap swap"], &["vdb 8 reverted swap"]], "vdb"),
            (&[&["vdb 8 top a b c d e f g h i base"], &["vdb 8 base"]], "vdb"),
            (&[first, &["vdb 8 copy <swap"], &["vdb 8 copy"]], "vdb"),
            (&[first, &["vdc 8 swap"]], "vdc"),
            (&[first, &[], &["sda 8 swap"]], "sda"),
        ] {
            assert_eq!(after(states), (name.to_owned(), String::new()), "{states:?}");
        }
    }

    #[test]
    fn new_disk_reusing_excluded_name_is_replicated_and_reported() {
        let first: &[&str] = &["vdb 8 swap template"];
        for (states, excluded) in [
            (&[first, &["vdb 8 data"]][..], ""),
            (&[first, &[], &["vdb 8 data"]], ""),
            (&[first, &["vdb 8 data template"]], ""),
            (&[first, &["vdb 8 data <other"]], ""),
            (&[&[], &["vdb 8 data"]], ""),
            (&[first, &["vdb 8 data", "vdc 8 swap template"]], "vdc"),
        ] {
            assert_eq!(after(states), (excluded.to_owned(), "vdb".to_owned()), "{states:?}");
        }
    }

    #[test]
    fn a_new_disk_at_the_path_of_a_detached_one_is_not_excluded() {
        assert_eq!(after(&[&["vdb 8 image"], &["vdc 64 image"]]), ("vdb".to_owned(), String::new()));
    }
}
