//! The ledger: the service's persistent state. It records each VM's processes and desired state, the VMs that are
//! blocked from starting, and a counter for unique numbers.

pub(super) mod disks;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::{Class, Refusal};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::disks::DiskFormats;
use super::owner::PRIVATE_FOLDER;
use super::parse_cache::ParseCache;
use super::process_group::Session;
use super::{durable, folders};
use crate::codes;
use crate::service::VmRole;
use crate::vm_path::state_file_error;

/// The maximum size of the ledger file: enough for 4,096 VMs of a few hundred bytes each, with a margin.
const LEDGER_BYTES_MAX: u64 = 8 << 20;
/// The maximum number of locked VMs, which equals the number of VMs that a site can replicate.
const LOCKED_VMS_MAX: usize = 8192;
/// How many unique numbers one write of the ledger reserves.
const NUMBER_BATCH_SIZE: u64 = 1 << 16;

/// Whether a VM should run when the service finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum DesiredState {
    /// The VM should be started, if it has a command.
    Start,
    /// The VM was stopped on request, and stays stopped.
    Stopped,
    /// The VM's process has exited. The VM is started automatically only after the host reboots.
    Ended,
    /// The VM was started.
    Running,
}

/// The persistent state of one VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    /// The VM's directory.
    pub folder: PathBuf,
    /// Whether the VM should run.
    pub wish: DesiredState,
    /// The token that identifies the VM's processes. Saved before they start.
    pub token: Option<String>,
    /// The Unix session of the VM's processes.
    pub session: Option<Session>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Content {
    version: u32,
    boot: String,
    next: u64,
    vms: BTreeMap<VmId, Entry>,
    /// The VMs that are blocked from starting, including VMs that are not on this host.
    #[serde(default)]
    locked: BTreeSet<VmId>,
}

const VERSION: u32 = 1;

/// The persistent state of a `directory` service. Every change is on disk before the call returns.
#[derive(Debug)]
pub(super) struct Ledger {
    file: PathBuf,
    content: Mutex<(Content, u64)>,
    /// The recorded image formats.
    pub disks: DiskFormats,
}

/// Returns the Unix sessions of the VMs that the service at `path` started during the boot `boot`. Changes nothing.
pub(super) fn read_sessions(path: &Path, boot: &str) -> Vec<Session> {
    let bytes =
        durable::read(&path.join(PRIVATE_FOLDER).join("vms.json"), LEDGER_BYTES_MAX).ok().flatten().unwrap_or_default();
    let content = serde_json::from_slice::<Content>(&bytes).ok().filter(|content| content.boot == boot);
    content.into_iter().flat_map(|content| content.vms.into_values()).filter_map(|entry| entry.session).collect()
}

/// Returns entries that keep the primary VMs under `path` off until they are started on request.
fn stopped_entries(path: &Path) -> Result<BTreeMap<VmId, Entry>, Refusal> {
    let found = folders::read_all(path, &BTreeSet::new(), &ParseCache::default())?;
    let primaries = found.into_iter().filter(|(_, vm)| vm.file.role == VmRole::Primary);
    let stopped = |folder: PathBuf| Entry { folder, wish: DesiredState::Stopped, token: None, session: None };
    Ok(primaries.filter_map(|(folder, vm)| Some((vm.file.id?, stopped(folder)))).collect())
}

impl Ledger {
    /// Opens the ledger under `path`. `boot` is the host's current boot ID, and `wall` the current time. An invalid or
    /// deleted ledger is replaced by one in which every VM stays off, because each may have been locked.
    pub(super) fn open(path: &Path, boot: &str, wall: UnixMillis) -> Result<Self, Refusal> {
        let file = path.join(PRIVATE_FOLDER).join("vms.json");
        let bytes = durable::read(&file, LEDGER_BYTES_MAX).map_err(|error| state_file_error(&file, &error))?;
        let parse_result = bytes.map(|bytes| serde_json::from_slice::<Content>(&bytes));
        let mut content = match parse_result {
            Some(Ok(content)) if content.version == VERSION => content,
            Some(_) => {
                let aside = file.with_extension("json.unreadable");
                tracing::error!(file = %file.display(), aside = %aside.display(), "the VM state file is damaged, so no VM starts automatically; check that a VM is not running at another site, then run `landfall vm start VM`");
                // A copy, because after a crash a missing ledger could be taken for a new installation.
                std::fs::copy(&file, &aside).map_err(|error| state_file_error(&file, &error))?;
                Content { vms: stopped_entries(path)?, ..Content::new(boot, wall) }
            }
            None if file.with_file_name(disks::FILE_NAME).exists() => {
                tracing::error!(file = %file.display(), "the VM state file was deleted, so no VM starts automatically; check that a VM is not running at another site, then run `landfall vm start VM`");
                Content { vms: stopped_entries(path)?, ..Content::new(boot, wall) }
            }
            None => Content::new(boot, wall),
        };
        if content.boot != boot {
            content.boot = boot.to_owned();
            for entry in content.vms.values_mut() {
                entry.session = None;
                entry.token = None;
                if entry.wish != DesiredState::Stopped {
                    entry.wish = DesiredState::Start;
                }
            }
        }
        // Skip any unused numbers that were reserved before the restart.
        let first_number = content.next;
        content.next = first_number + NUMBER_BATCH_SIZE;
        let disks = DiskFormats::open(&file)?;
        let ledger = Self { file, content: Mutex::new((content, first_number)), disks };
        ledger.save(&ledger.content.lock().0)?;
        Ok(ledger)
    }

    /// Returns a number that this ledger has never returned before.
    pub(super) fn next_number(&self) -> Result<u64, Refusal> {
        let (content, next_unused) = &mut *self.content.lock();
        if *next_unused == content.next {
            content.next += NUMBER_BATCH_SIZE;
            if let Err(refusal) = self.save(content) {
                content.next -= NUMBER_BATCH_SIZE;
                return Err(refusal);
            }
        }
        *next_unused += 1;
        Ok(*next_unused - 1)
    }

    /// Returns the entry of `vm`.
    pub(super) fn get(&self, vm: VmId) -> Option<Entry> {
        self.content.lock().0.vms.get(&vm).cloned()
    }

    /// Returns all entries.
    pub(super) fn entries(&self) -> BTreeMap<VmId, Entry> {
        self.content.lock().0.vms.clone()
    }

    /// Saves or removes the entry of `vm`. An entry with a token means that the VM is about to run, so this also pins
    /// its image formats: they are no longer detected from headers that the guest could write.
    pub(super) fn set(&self, vm: VmId, entry: Option<Entry>) -> Result<(), Refusal> {
        if entry.as_ref().is_some_and(|entry| entry.token.is_some()) {
            self.disks.pin_formats(vm)?;
        }
        let (content, _) = &mut *self.content.lock();
        if content.vms.get(&vm) == entry.as_ref() {
            return Ok(());
        }
        let old_entry = match entry {
            Some(entry) => content.vms.insert(vm, entry),
            None => content.vms.remove(&vm),
        };
        let save_result = self.save(content);
        if save_result.is_err() {
            match old_entry {
                Some(old_entry) => content.vms.insert(vm, old_entry),
                None => content.vms.remove(&vm),
            };
        }
        save_result
    }

    /// Returns true if `vm` is blocked from starting.
    pub(super) fn is_locked(&self, vm: VmId) -> bool {
        self.content.lock().0.locked.contains(&vm)
    }

    /// Returns the VMs that are blocked from starting.
    pub(super) fn locked_vms(&self) -> Vec<VmId> {
        self.content.lock().0.locked.iter().copied().collect()
    }

    /// Locks `vm`, so that it cannot be started, or unlocks it.
    pub(super) fn set_locked(&self, vm: VmId, lock: bool) -> Result<(), Refusal> {
        let (content, _) = &mut *self.content.lock();
        if content.locked.contains(&vm) == lock {
            return Ok(());
        }
        if lock && content.locked.len() >= LOCKED_VMS_MAX {
            return Err(Refusal::new(
                Class::Failed,
                codes::TOO_MANY,
                format!("{LOCKED_VMS_MAX} VMs are already blocked from starting, which is the limit"),
            ));
        }
        let change = |content: &mut Content, lock: bool| match lock {
            true => content.locked.insert(vm),
            false => content.locked.remove(&vm),
        };
        change(content, lock);
        let save_result = self.save(content);
        if save_result.is_err() {
            change(content, !lock);
        }
        save_result
    }

    fn save(&self, content: &Content) -> Result<(), Refusal> {
        let bytes = serde_json::to_vec_pretty(content).map_err(|error| state_file_error(&self.file, &error))?;
        durable::replace(&self.file, &bytes).map_err(|error| state_file_error(&self.file, &error))
    }
}

impl Content {
    /// Creates an empty ledger. Numbers start at the wall-clock time, to avoid repeating those of a lost ledger.
    fn new(boot: &str, wall: UnixMillis) -> Self {
        Self {
            version: VERSION,
            boot: boot.to_owned(),
            next: wall.0.max(1),
            vms: BTreeMap::new(),
            locked: BTreeSet::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(path: &Path, boot: &str) -> Ledger {
        std::fs::create_dir_all(path.join(PRIVATE_FOLDER)).unwrap();
        Ledger::open(path, boot, UnixMillis(1000)).unwrap()
    }

    #[test]
    fn persistent_counter_increases_across_restarts_and_starts_over_if_state_file_is_corrupt() {
        let path = tempfile::tempdir().unwrap();
        let first = open(path.path(), "b").next_number().unwrap();
        let second = open(path.path(), "b").next_number().unwrap();
        assert!(second > first);
        let ledger = open(path.path(), "b");
        let mut last = second;
        for _ in 0..NUMBER_BATCH_SIZE + 3 {
            let number = ledger.next_number().unwrap();
            assert!(number > last);
            last = number;
        }
        drop(ledger);
        assert!(open(path.path(), "b").next_number().unwrap() > last);
        std::fs::write(path.path().join(PRIVATE_FOLDER).join("vms.json"), b"{").unwrap();
        assert_eq!(open(path.path(), "b").next_number().unwrap(), 1000);
        assert!(path.path().join(PRIVATE_FOLDER).join("vms.json.unreadable").exists());
    }

    #[test]
    fn host_reboot_starts_all_vms_except_explicitly_stopped_ones() {
        let path = tempfile::tempdir().unwrap();
        let entry = |wish| Entry {
            folder: "/v".into(),
            wish,
            token: Some("t".into()),
            session: Some(Session { pid: 5, start: 6 }),
        };
        let ids: Vec<VmId> = (1..4).map(|n| VmId(uuid::Uuid::from_u128(n))).collect();
        let ledger = open(path.path(), "b");
        for (id, wish) in ids.iter().zip([DesiredState::Running, DesiredState::Ended, DesiredState::Stopped]) {
            ledger.set(*id, Some(entry(wish))).unwrap();
        }
        let same = open(path.path(), "b");
        assert_eq!(same.get(ids[0]), Some(entry(DesiredState::Running)));
        let other = open(path.path(), "c");
        let wishes: Vec<DesiredState> = other.entries().values().map(|entry| entry.wish).collect();
        assert_eq!(wishes, [DesiredState::Start, DesiredState::Start, DesiredState::Stopped]);
        assert!(other.entries().values().all(|entry| entry.session.is_none()));
    }
}
