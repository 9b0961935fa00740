//! The VM service's side of admission: the preflight check that a VM would start on this host, which must pass before
//! the VM is stopped elsewhere (invariant R19 in ARCHITECTURE.md).

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use landfall_proto::id::VmId;
pub use landfall_proto::message::admission::{Demand, Freshness, Supply, Verdict};
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use crate::codes;
use crate::instant::Note;
use crate::service::Terms;

/// A VM that this host may have to start. The VM need not be registered here: a host that stores only the second copy
/// of a replica never registers it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Candidate {
    /// The program that starts the VM, and its arguments.
    pub command: Vec<String>,
    /// This site's conditions for running the VM.
    pub terms: Terms,
    /// The directory of the VM's replica on this host.
    pub folder: PathBuf,
    /// How recent the result of the preflight check must be.
    pub freshness: Freshness,
    /// The definition to check instead of the newest recovery point's, for a VM that fails back without a replica.
    #[serde(default)]
    pub fetched: Option<FetchedDefinition>,
    /// How long ago the command began to check its VMs. What the service has read about its host since then is
    /// current enough for all of them.
    #[serde(default, skip_serializing_if = "Duration::is_zero")]
    pub command_age: Duration,
}

/// A VM's definition, fetched from the other site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchedDefinition {
    /// The image of the `machine` disk, which contains the definition.
    pub machine: PathBuf,
    /// The root hash of the `machine` disk.
    pub root: landfall_proto::id::Root,
    /// The targets of all of the VM's disks.
    pub targets: Vec<String>,
}

impl Candidate {
    /// Creates a candidate without a fetched definition.
    pub fn new(command: Vec<String>, terms: Terms, folder: PathBuf, freshness: Freshness) -> Self {
        Self { command, terms, folder, freshness, fetched: None, command_age: Duration::ZERO }
    }
}

/// Returns the note that this host could not run the preflight check for `vm`.
pub fn untried(vm: VmId, why: &str) -> Note {
    Note {
        vm,
        code: codes::NOT_TRIED.to_owned(),
        message: format!(
            "it is not known whether the VM would start, because this host could not run the preflight check ({why})"
        ),
        remedy: format!("fix that error, or run `landfall failover test {vm}` to test the VM yourself"),
    }
}

/// Returns the error, if any, that forbids stopping a running VM to start it on the host that gave `verdict`.
pub fn refusal(verdict: &Verdict) -> Option<Refusal> {
    verdict.obstacle.clone().or_else(|| {
        let (first, others) = verdict.missing.split_first()?;
        let more = if others.is_empty() { String::new() } else { format!(" (and {} more missing)", others.len()) };
        let message =
            format!("{}{more}. Until this is fixed, only an unplanned failover can start the VM", first.message);
        Some(Refusal::new(Class::Refused, codes::MISSING_AT_REPLICA, message).field("vm").remedy(first.remedy.clone()))
    })
}

/// Returns the notes of `verdict`, worded as predictions for `vm show` and `doctor`.
pub fn forecast(verdict: &Verdict) -> Vec<Note> {
    let as_prediction =
        |note: &Note| Note { message: format!("after a failover to this host: {}", note.message), ..note.clone() };
    verdict.missing.iter().chain(&verdict.notes).map(as_prediction).collect()
}

/// Returns true if `note` reports that a VM loses a device or feature that its guest may depend on.
pub fn is_loss(note: &Note) -> bool {
    const LOSSES: [&str; 9] = [
        codes::ADAPTER_UNCONNECTED,
        codes::CHANGE_LEFT_OUT,
        codes::CPU_FEATURES,
        codes::CPU_MODEL,
        codes::DEVICE_LEFT_OUT,
        codes::HUGE_PAGES,
        codes::MEMORY_UNLOCKED,
        codes::TPM_LEFT_OUT,
        codes::UEFI_VARIABLES_LEFT_OUT,
    ];
    LOSSES.contains(&note.code.as_str())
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
