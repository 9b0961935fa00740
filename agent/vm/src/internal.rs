//! Items for Landfall's other crates. They are not part of the public API, and can change in any release.

use std::collections::BTreeSet;

use crate::codes;
use crate::instant::Note;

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
    use landfall_proto::id::VmId;

    use super::*;

    #[test]
    fn cpu_features_that_several_vms_lose_are_one_note_for_the_host() {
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
