//! Decides which VMs are known to boot without the CPU features that a host lacks.
//!
//! A drill names the lost features in the VM's proof of boot. The proof then holds on every host that lacks the same
//! features, and stops holding if they change. That includes the host of the second copy, where no drill runs.

use std::collections::{BTreeMap, BTreeSet};

use landfall_proto::id::VmId;
use landfall_proto::message::reading::Note;
use landfall_proto::model::{Goal, RunVm, SiteRun};

use crate::codes;

/// Returns the end of the proof of boot for each VM that loses CPU features according to `notes`.
pub fn proof_endings(notes: &[Note]) -> BTreeMap<VmId, String> {
    let mut endings = BTreeMap::<VmId, String>::new();
    for note in notes.iter().filter(|note| note.code == codes::CPU_FEATURES) {
        // A note lists the features after its last colon.
        let features = note.message.rsplit(": ").next().unwrap_or_default();
        let ending = endings.entry(note.vm).or_insert_with(|| ", without the CPU features".to_owned());
        ending.extend([" ", features]);
    }
    endings
}

/// Returns the VMs that have passed a drill among `runs` with exactly the loss that `notes` predict.
pub fn proven_vms<'a>(runs: impl Iterator<Item = &'a SiteRun>, notes: &[Note]) -> BTreeSet<VmId> {
    let endings = proof_endings(notes);
    if endings.is_empty() {
        return BTreeSet::new();
    }
    let is_proven = |row: &&RunVm| {
        let proof = row.progress.proof.as_ref().filter(|_| row.progress.fault.is_none());
        proof.zip(endings.get(&row.vm)).is_some_and(|((_, proof), ending)| proof.ends_with(ending.as_str()))
    };
    let drills = runs.filter(|run| run.goal == Goal::Drill && run.fault.is_none());
    drills.flat_map(|run| &run.vms).filter(is_proven).map(|row| row.vm).collect()
}
