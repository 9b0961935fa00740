//! Keeps senders from filling the data folder, which also holds the agent's own state.

use std::path::Path;

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;
use landfall_proto::model::DiskSpec;
use landfall_replica::image::space::Reservation;
use landfall_replica::image::{ChangeSetReader, HashIndex, IndexForm, Readable, data_bytes, durable, space};

use super::folder::SenderFolder;
use crate::decide::send::rounds::part_bytes;

/// A worst-case estimate is good enough if the available disk space is at least this many times larger.
const AMPLE_SPACE_FACTOR: u64 = 8;

/// The name of the spool file in a sender's folder.
pub const SPOOL_FILE: &str = "spool";
pub(super) const NEXT_SPOOL_FILE: &str = "spool.next";

/// The bytes of disk data described by one byte of a block index.
pub(crate) const DATA_PER_INDEX_BYTE: u64 = 128;

/// Reserves disk space for one part (batch) of a VM whose disks total `vm_bytes`. For `new_bytes`, see
/// [`part_bytes`]. Performs blocking I/O.
pub(crate) fn reserve_part(folder: &Path, vm_bytes: u64, new_bytes: u64) -> Result<Reservation, Refusal> {
    space::reserve(folder, "a change set", part_bytes(space::available(folder)?, vm_bytes, new_bytes))
}

impl SenderFolder {
    /// Reserves disk space for a new index of `content`. Only allocated data needs hashes, but measuring it is slow, so
    /// that is done only if space is tight. Performs blocking I/O.
    pub(crate) fn reserve_full_index(
        &self,
        target: &DiskTarget,
        content: &dyn Readable,
    ) -> Result<Reservation, Refusal> {
        let bytes = content.bytes();
        let has_ample_space =
            IndexForm::Leaves.bytes(bytes, bytes) <= space::available(&self.path)? / AMPLE_SPACE_FACTOR;
        reserve(
            &self.path,
            target,
            IndexForm::Leaves.bytes(bytes, if has_ample_space { bytes } else { data_bytes(content)? }),
        )
    }

    /// Fails if there is not enough disk space for `index` to grow until it covers `content`. The bytes that the caller
    /// has already `reserved` count as available.
    pub(crate) fn check_index_growth(
        &self,
        target: &DiskTarget,
        index: &HashIndex,
        content: &dyn Readable,
        reserved: u64,
    ) -> Result<(), Refusal> {
        let stored_bytes = index.stored_bytes()?;
        let needed = |data| index.form().bytes(content.bytes(), data).saturating_sub(stored_bytes);
        let balance = space::balance(&self.path)?;
        let available = balance.available() + reserved;
        if needed(content.bytes()) <= available {
            return Ok(());
        }
        match needed(data_bytes(content)?) {
            needed if needed <= available => Ok(()),
            needed => {
                Err(durable::no_space(&self.path, &index_name(target), available + balance.kept, needed, balance.kept))
            }
        }
    }

    /// Reserves disk space for an all-zero index of `disk`.
    pub(crate) fn reserve_empty_index(&self, disk: &DiskSpec) -> Result<Reservation, Refusal> {
        reserve(&self.path, &disk.target, IndexForm::Leaves.bytes(disk.bytes, 0))
    }

    /// Reserves disk space for the hashes of `bytes` bytes of the disk `target`.
    pub(crate) fn reserve_index(&self, target: &DiskTarget, bytes: u64) -> Result<Reservation, Refusal> {
        reserve(&self.path, target, IndexForm::Leaves.bytes(bytes, bytes))
    }
}

fn reserve(folder: &Path, target: &DiskTarget, needed: u64) -> Result<Reservation, Refusal> {
    space::reserve(folder, &index_name(target), needed)
}

fn index_name(target: &DiskTarget) -> String {
    format!("the index of disk '{target}'")
}

/// Deletes the incomplete spools under `senders`. If disk space is still short, also deletes complete spools, whose
/// changes are then captured again. Performs blocking I/O.
pub fn clear_spools(senders: &Path) -> Result<(), Refusal> {
    let list_error = |error| durable::fault("list", senders, &error);
    let entries = match std::fs::read_dir(senders) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(list_error)?,
    };
    let mut complete = Vec::new();
    for entry in entries {
        let spool = entry.map_err(list_error)?.path().join(SPOOL_FILE);
        durable::remove(&spool.with_file_name(NEXT_SPOOL_FILE))?;
        let is_sealed = ChangeSetReader::open(&spool).is_ok_and(|reader| reader.change_set().is_some());
        if is_sealed {
            complete.push(spool);
        } else {
            durable::remove(&spool)?;
        }
    }
    for spool in complete {
        if durable::free_bytes(senders)? >= space::STATE_BYTES {
            break;
        }
        tracing::warn!(spool = %spool.display(), "discarding a queued change set because the disk is full; the changes will be read again");
        durable::remove(&spool)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::{Root, UnixMillis};
    use landfall_proto::message::control::Consistency;
    use landfall_proto::message::data::{ChangeSet, Tip};
    use landfall_replica::image::ChangeSetWriter;

    use super::*;

    #[test]
    fn startup_deletes_incomplete_files_of_buffered_disk_changes_and_keeps_complete_ones() {
        let folder = tempfile::tempdir().unwrap();
        let spool = |vm: &str| folder.path().join(vm).join(SPOOL_FILE);
        for vm in ["torn", "rubbish", "complete"] {
            std::fs::create_dir(folder.path().join(vm)).unwrap();
        }
        let tip = Tip { sequence: 1, root: Root([1; 32]) };
        let (taken_at, consistency) = (UnixMillis(1), Consistency::Crash);
        let set = ChangeSet {
            base: None,
            tip,
            disks: Vec::new(),
            taken_at,
            consistency,
            stays: false,
            resume_at: 0,
            descent: Default::default(),
            comparison: Default::default(),
        };
        drop(ChangeSetWriter::create(&spool("torn"), None).unwrap());
        std::fs::write(spool("rubbish"), b"rubbish").unwrap();
        ChangeSetWriter::create(&spool("complete"), None).unwrap().seal(Some(&set)).unwrap();
        clear_spools(folder.path()).unwrap();
        assert_eq!(["torn", "rubbish", "complete"].map(|vm| spool(vm).exists()), [false, false, true]);
        clear_spools(&folder.path().join("nowhere")).unwrap();
    }

    #[test]
    fn index_that_does_not_fit_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        assert!(SenderFolder::new(folder.path().into()).reserve_index(&"vda".parse().unwrap(), u64::MAX / 2).is_err());
        drop(SenderFolder::new(folder.path().into()).reserve_index(&"vda".parse().unwrap(), 1 << 20).unwrap());
    }
}
