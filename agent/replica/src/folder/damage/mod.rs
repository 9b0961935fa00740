//! Finds damage in a replica's files, and records what is known about each point and file.

pub mod overwritten;
pub mod proofs;
pub mod sweep;
pub(super) mod verify;

#[cfg(test)]
mod verify_tests;

use std::collections::BTreeSet;
use std::path::Path;

use landfall_proto::{Code, Refusal};

use self::proofs::Proofs;
use self::sweep::Sweep;
use super::core::Core;
use super::layout::Layout;
use crate::image::durable;

/// What a store knows about the integrity of its files. Methods perform blocking I/O.
#[derive(Debug)]
pub(super) struct Verifier {
    pub(super) proofs: Proofs,
    pub(super) sweep: Sweep,
    /// The point files that a VM is using as its disk images.
    pub(super) overwritten: BTreeSet<String>,
    /// Why the newest point failed verification, if this store detected the mismatch.
    pub(super) doubt: Option<String>,
}

impl Verifier {
    pub(super) fn load(layout: &Layout) -> Result<Self, Refusal> {
        let (proofs, sweep) = (Proofs::load(layout), Sweep::load(layout));
        Ok(Self { proofs, sweep, overwritten: overwritten::read_marked(layout.folder())?, doubt: None })
    }

    /// Updates the file stamps after this store has changed files. If saving fails, the files are verified again later.
    pub(super) fn record_stamps(&mut self, core: &Core) -> Result<(), Refusal> {
        self.proofs.trim(&core.manifest);
        if !self.proofs.stamp(core.layout(), &core.manifest)?.is_empty() {
            self.proofs.save_lightly(core.layout())?;
        }
        Ok(())
    }

    /// Records that this store is about to write or replace the file `name` of a point.
    pub(super) fn announce_write(&mut self, core: &Core, name: &str) -> Result<(), Refusal> {
        if !self.proofs.announce_write(name) {
            return Ok(());
        }
        match self.proofs.save_lightly(core.layout()) {
            // This must not stop the merge that frees space. Without the record, a crash only costs a verification.
            Err(refusal) if Code::of(&refusal) == Some(Code::DiskFull) => Ok(()),
            saved => saved,
        }
    }

    /// Durably renames the completed file `draft` over the chain file named `layer`.
    pub(super) fn replace_layer(&mut self, core: &Core, layer: &str, draft: &Path) -> Result<(), Refusal> {
        self.announce_write(core, layer)?;
        let _rename_guard = core.shared.lock_for_rename();
        durable::rename(draft, &core.layout().path(layer))?;
        durable::sync_folder(core.layout().folder())
    }
}
