//! Items for Landfall's other crates. They are not part of the public API, and can change in any release.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::internal::selftest_id;
use landfall_replica::image::durable::fault;

use crate::codes;
use crate::instant::Note;
use crate::retired::REPLICAS_FOLDER;
use crate::vm_path::owner::PRIVATE_FOLDER;

/// The error message of the hook that blocks starts, which also identifies its rejections.
pub const BLOCKED_MESSAGE: &str = "another site has the right to run this VM";
/// The directory of start block files, within the replica directory.
pub(crate) const LOCKS_DIR: &str = "locked";

pub(crate) fn locks_folder(vm_path: &Path) -> PathBuf {
    vm_path.join(PRIVATE_FOLDER).join(REPLICAS_FOLDER).join(LOCKS_DIR)
}

/// Returns true if the service at `vm_path` blocks the start of `vm`, or reserves its images. Performs blocking I/O.
pub fn has_bar(vm_path: &Path, vm: VmId) -> Result<bool, Refusal> {
    let folder = locks_folder(vm_path);
    let prefix = vm.to_string();
    match fs::read_dir(&folder) {
        Ok(files) => Ok(files.flatten().any(|file| file.file_name().to_string_lossy().starts_with(&prefix))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(fault("list", &folder, &error)),
    }
}

/// Deletes what the service at `vm_path` keeps about the self-test VM `number`, such as its archived definitions. The
/// service keeps such files of a deleted VM, but each self-test has a new UUID. Performs blocking I/O.
pub fn remove_selftest_files(vm_path: &Path, number: u32) -> Result<(), Refusal> {
    let prefix = selftest_id(number).to_string();
    let mut folders = vec![vm_path.join(PRIVATE_FOLDER)];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let path = entry.path();
            let is_folder = entry.file_type().is_ok_and(|kind| kind.is_dir());
            if !entry.file_name().to_string_lossy().starts_with(&prefix) {
                folders.extend(is_folder.then_some(path));
                continue;
            }
            match if is_folder { fs::remove_dir_all(&path) } else { fs::remove_file(&path) } {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(fault("remove", &path, &error)),
                _ => {}
            }
        }
    }
    Ok(())
}

/// Returns the targets of the disks in a libvirt `definition` that QEMU encrypts.
pub fn encrypted_disks(definition: &str) -> Vec<String> {
    crate::retired::definition_disks(definition)
        .into_iter()
        .filter(|disk| disk.encrypted)
        .map(|disk| disk.target)
        .collect()
}

/// Merges the `notes` about lost CPU features into one for the host if they concern several VMs. A different
/// CPU affects most VMs for good, and a finding for each would hide the other findings.
pub fn merge_cpu_notes(notes: Vec<Note>) -> Vec<Note> {
    let (lost, mut merged): (Vec<Note>, Vec<Note>) =
        notes.into_iter().partition(|note| note.code == codes::CPU_FEATURES);
    let vms = lost.iter().map(|note| note.vm).collect::<BTreeSet<_>>().len();
    match lost.first().filter(|_| vms > 1).cloned() {
        Some(Note { vm, code, message, remedy }) => merged.push(Note {
            vm: Note::HOST,
            code,
            message: format!("this host lacks CPU features of {vms} VMs. For example, VM {vm}, {message}"),
            remedy: format!("run `landfall vm show VM` to see what each VM loses. For this example, {remedy}"),
        }),
        None => merged.extend(lost),
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_feature_warnings_of_several_vms_merge_into_one_host_warning() {
        let note = |vm: u128, code: &str| Note {
            vm: VmId(uuid::Uuid::from_u128(vm)),
            code: code.to_owned(),
            message: String::new(),
            remedy: String::new(),
        };
        let mut notes = vec![note(1, codes::HUGE_PAGES), note(1, codes::CPU_FEATURES)];
        assert_eq!(merge_cpu_notes(notes.clone()), notes);
        notes.push(note(2, codes::CPU_FEATURES));
        let merged = merge_cpu_notes(notes.clone());
        assert_eq!(merged.iter().map(|note| note.vm).collect::<Vec<_>>(), [notes[0].vm, Note::HOST]);
        assert!(merged[1].message.contains("2 VMs"));
    }
}
