//! Prevents a failback from storing an encrypted disk unencrypted, unless an operator at the home site allows it.

use std::path::Path;

use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::model::{Action, Consent};
use landfall_proto::{Class, Refusal};
use landfall_replica::image::indirect::is_encrypted;
use landfall_store::State;

use super::image_selection::excluded_disks;
use crate::codes;
use crate::decide::site::run::move_in::runs_from_replica_note;

/// Returns the replicated disks that were encrypted when `vm` left this site, its home. The images need not exist.
pub(super) fn encrypted_disks(state: &State, vm: VmId) -> Vec<DiskTarget> {
    let mut disks: Vec<DiskTarget> = match state.vm(vm).primary() {
        Some(primary) => primary
            .vm
            .launch
            .images
            .iter()
            .filter(|image| is_encrypted(Path::new(&image.path)))
            .map(|image| image.target.clone())
            .collect(),
        None => state
            .vm(vm)
            .home_definition()
            .into_iter()
            .flat_map(|home| landfall_vm::retired::encrypted_disks(&home.xml))
            .filter_map(|target| target.parse().ok())
            .collect(),
    };
    disks.retain(|disk| state.vm(vm).is_home() && !excluded_disks(state, vm).contains(disk));
    disks
}

/// Fails unless an operator has agreed to store `disk` unencrypted. `reason` says why encryption would be lost.
pub(super) fn check_plaintext_disk(state: &State, vm: VmId, disk: &DiskTarget, reason: &str) -> Result<(), Refusal> {
    if state.vm(vm).has_consent(Consent::Unencrypted) {
        return Ok(());
    }
    let message = format!("disk {disk} would lose its encryption, because {reason}");
    Err(Refusal::new(Class::Refused, codes::CONSENT_NEEDED, message).remedy(format!(
        "give the disk a usable encrypted image at the home site and repeat the command; or, to store the disk \
         unencrypted, run {}",
        state.vm(vm).advise_here(Action::Allow).unencrypted()
    )))
}

/// Fails if `vm` has an encrypted disk and no consent to run from its replica's files, which are never encrypted.
pub(super) fn check_plaintext_vm(state: &State, vm: VmId, reason: &str) -> Result<(), Refusal> {
    encrypted_disks(state, vm).first().map_or(Ok(()), |disk| check_plaintext_disk(state, vm, disk, reason))
}

/// Returns the note that `vm` runs from its replica's files because of `why`. Fails if a required consent is missing.
pub(super) fn fall_back_to_replica(state: &State, vm: VmId, why: Refusal) -> Result<String, Refusal> {
    if why.code == codes::CONSENT_NEEDED {
        return Err(why);
    }
    check_plaintext_vm(state, vm, &why.message).map(|()| runs_from_replica_note(&why))
}
