//! The durable record of what a self-test creates, and the lock that allows one self-test at a time.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use landfall_proto::id::VmId;
use landfall_proto::selftest::selftest_id;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::durable::{self, fault};
use serde::{Deserialize, Serialize};

use crate::codes;

/// What a self-test creates. The UUID and the volume's name derive from `number`, so that even a damaged record cannot
/// name a real VM or its disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub number: u32,
    pub place: Place,
}

/// Where the volume is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Place {
    /// A directory, which needs no storage driver.
    Directory(PathBuf),
    /// A libvirt storage pool.
    Pool(String),
}

impl Record {
    pub(super) fn vm(&self) -> VmId {
        selftest_id(self.number)
    }

    /// Returns the name of both the VM and its volume.
    pub(super) fn name(&self) -> String {
        format!("landfall-selftest-{:08x}", self.number)
    }
}

/// The self-test's directory, locked for as long as this value exists.
#[derive(Debug)]
pub(super) struct StateDir {
    folder: PathBuf,
    _lock: File,
}

impl StateDir {
    /// Creates and locks the directory within `data_dir`.
    pub(super) fn lock(data_dir: &Path) -> Result<Self, Refusal> {
        let folder = data_dir.join("selftest");
        let failed = |error: std::io::Error| match error.kind() {
            ErrorKind::PermissionDenied => fault("use", &folder, &error).remedy("run the self-test as root"),
            _ => fault("use", &folder, &error),
        };
        match DirBuilder::new().mode(0o700).create(&folder) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(failed(error)),
            _ => durable::sync_folder(data_dir)?,
        }
        let lock = File::open(&folder).map_err(failed)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::Error(error)) => return Err(failed(error)),
            Err(TryLockError::WouldBlock) => {
                let message = "another self-test is running on this host";
                return Err(Refusal::new(Class::Refused, codes::SELFTEST_LOCKED, message)
                    .remedy("wait for it to finish, or stop it with Ctrl-C"));
            }
        }
        Ok(Self { folder, _lock: lock })
    }

    pub(super) fn record_file(&self) -> PathBuf {
        self.folder.join("record.json")
    }

    /// Returns the file through which data passes to and from `virsh` and `qemu-img`.
    pub(super) fn scratch_file(&self) -> PathBuf {
        self.folder.join("scratch")
    }

    pub(super) fn load(&self) -> Result<Option<Record>, Refusal> {
        let file = self.record_file();
        let bytes = match fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| fault("read", &file, &error))?,
        };
        serde_json::from_slice(&bytes).map(Some).map_err(|error| {
            Refusal::new(Class::Failed, codes::INVALID_FILE, format!("{} is damaged: {error}", file.display()))
                .remedy("remove any VM and volume whose name starts with landfall-selftest-, then delete this file")
        })
    }

    pub(super) fn save(&self, record: &Record) -> Result<(), Refusal> {
        let file = self.record_file();
        let bytes = serde_json::to_vec(record).map_err(|error| fault("write", &file, &error.into()))?;
        durable::replace(&file, &bytes)
    }

    /// Deletes the record, once everything that it names is gone.
    pub(super) fn clear(&self) -> Result<(), Refusal> {
        durable::remove(&self.scratch_file())?;
        durable::remove(&self.record_file())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selftest_state_file_persists_after_its_directory_lock_is_released() {
        let data_dir = tempfile::tempdir().unwrap();
        let record = Record { number: 7, place: Place::Pool("vms".to_owned()) };
        let state = StateDir::lock(data_dir.path()).unwrap();
        state.save(&record).unwrap();
        assert_eq!(StateDir::lock(data_dir.path()).unwrap_err().code, codes::SELFTEST_LOCKED);
        drop(state);
        // A process that another test forks holds the lock until it executes its program.
        let limit = std::time::Duration::from_secs(20);
        let state = landfall_kit::process::eventually(limit, "the lock", || StateDir::lock(data_dir.path()).ok());
        assert_eq!(state.load().unwrap(), Some(record));
        state.clear().unwrap();
        assert_eq!(state.load().unwrap(), None);
    }
}
