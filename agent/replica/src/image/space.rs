//! Disk space accounting per file system. Writers reserve space first, so that no two rely on the same free bytes.
//!
//! Free space is queried from the kernel each time. An account adds only what the kernel cannot know: this process's
//! upcoming writes, and the reserve for the agent's state. Functions that take a path perform blocking I/O.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};

use landfall_proto::Refusal;
use parking_lot::Mutex;
use rustix::fs::StatVfs;

use super::durable::{fault, no_space};

/// Disk space reserved for the agent's state. With thousands of VMs the state is about 20 MB; the store keeps two
/// copies and periodically writes a new one alongside.
pub const STATE_BYTES: u64 = 128 << 20;

static ACCOUNTS: Mutex<BTreeMap<FileSystem, Weak<Account>>> = Mutex::new(BTreeMap::new());

/// Identifies a file system on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileSystem {
    /// The device number.
    pub device: u64,
    /// The file system ID, needed because the kernel reuses device numbers after an unmount.
    id: u64,
}

#[derive(Debug, Default)]
struct Account {
    /// Held between measuring and reserving. Releasing space skips this lock, so it never waits for a hung disk.
    reserve_lock: Mutex<()>,
    reserved: AtomicU64,
    /// The number of agents that store their state on this file system.
    agent_count: AtomicU64,
}

/// Space statistics of one file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Balance {
    /// The file system's identity.
    pub file_system: FileSystem,
    /// The total size.
    pub total: u64,
    /// The free space that the kernel reports.
    pub free: u64,
    /// The part of the free space that writers have reserved.
    pub reserved: u64,
    /// The reserve for the agent's state, or 0 if the state is on another file system.
    pub kept: u64,
}

impl Balance {
    /// Returns the number of bytes that can still be reserved.
    pub fn available(&self) -> u64 {
        self.leaving(0)
    }

    /// Returns the space that can be reserved while leaving `bytes` free. The state reserve counts toward `bytes`.
    pub fn leaving(&self, bytes: u64) -> u64 {
        self.free.saturating_sub(self.reserved).saturating_sub(self.kept.max(bytes))
    }
}

/// Returns the identity and statistics of the file system of `folder`, or of its nearest existing ancestor.
fn stat_file_system(folder: &Path) -> Result<(FileSystem, StatVfs), Refusal> {
    let result = std::fs::metadata(folder).and_then(|file| Ok((file.dev(), rustix::fs::statvfs(folder)?)));
    match (result, folder.parent()) {
        (Ok((device, stats)), _) => Ok((FileSystem { device, id: stats.f_fsid }, stats)),
        (Err(error), Some(parent)) if error.kind() == ErrorKind::NotFound => stat_file_system(parent),
        (Err(error), _) => Err(fault("inspect the file system of", folder, &error)),
    }
}

impl Account {
    fn for_folder(folder: &Path) -> Result<Arc<Self>, Refusal> {
        let (file_system, _) = stat_file_system(folder)?;
        let mut accounts = ACCOUNTS.lock();
        accounts.retain(|_, account| account.strong_count() > 0);
        let account = accounts.get(&file_system).and_then(Weak::upgrade).unwrap_or_default();
        accounts.insert(file_system, Arc::downgrade(&account));
        Ok(account)
    }

    fn balance(&self, folder: &Path) -> Result<Balance, Refusal> {
        // Load the reservations first, so that bytes written and released concurrently count twice rather than not at
        // all.
        let reserved = self.reserved.load(SeqCst);
        let (file_system, stats) = stat_file_system(folder)?;
        Ok(Balance {
            file_system,
            total: stats.f_blocks.saturating_mul(stats.f_frsize),
            free: stats.f_bavail.saturating_mul(stats.f_frsize),
            reserved,
            kept: if self.agent_count.load(SeqCst) > 0 { STATE_BYTES } else { 0 },
        })
    }
}

/// Returns the space statistics of the file system that contains `folder`.
pub fn balance(folder: &Path) -> Result<Balance, Refusal> {
    Account::for_folder(folder)?.balance(folder)
}

/// Returns the free space in `folder`, minus all reservations and the reserve for the agent's state.
pub fn available(folder: &Path) -> Result<u64, Refusal> {
    Ok(balance(folder)?.available())
}

/// Reserves `bytes` in `folder`, or fails with `disk_full`. `what` names the purpose in the error message.
pub fn reserve(folder: &Path, what: &str, bytes: u64) -> Result<Reservation, Refusal> {
    let account = Account::for_folder(folder)?;
    let mut reservation = Reservation { account, folder: folder.to_owned(), purpose: what.to_owned(), bytes: 0 };
    reservation.resize(bytes, 0)?;
    Ok(reservation)
}

/// Disk space reserved for one writer. It is released on drop.
#[derive(Debug)]
#[must_use = "dropping it releases the room"]
pub struct Reservation {
    account: Arc<Account>,
    folder: PathBuf,
    purpose: String,
    bytes: u64,
}

impl Reservation {
    /// Returns the number of bytes still reserved.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Releases `bytes` that have been written and would otherwise count twice. Call this periodically in long writes.
    pub fn written(&mut self, bytes: u64) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        self.account.reserved.fetch_sub(bytes, SeqCst);
    }

    /// Changes the reservation to `bytes`. Fails without any change unless `leaving` bytes would remain free. Performs
    /// blocking I/O.
    pub fn resize(&mut self, bytes: u64, leaving: u64) -> Result<(), Refusal> {
        let account = Arc::clone(&self.account);
        let _reserving = account.reserve_lock.lock();
        let mut balance = account.balance(&self.folder)?;
        balance.reserved -= self.bytes;
        if bytes > balance.leaving(leaving) {
            let free = balance.free.saturating_sub(balance.reserved);
            let needed = bytes.saturating_add(leaving.saturating_sub(balance.kept));
            return Err(no_space(&self.folder, &self.purpose, free, needed, balance.kept));
        }
        self.written(self.bytes.saturating_sub(bytes));
        account.reserved.fetch_add(bytes - self.bytes, SeqCst);
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.written(self.bytes);
    }
}

/// Reserves disk space in small steps, for a writer that does not know its total size in advance.
#[derive(Debug)]
pub struct Allowance {
    reservation: Reservation,
    remaining: u64,
}

impl Allowance {
    /// Minimum number of bytes to reserve at a time.
    const STEP_BYTES: u64 = 1 << 20;

    /// Creates an empty allowance for writes to `folder`. `what` names the purpose in error messages.
    pub fn new(folder: &Path, what: &str) -> Result<Self, Refusal> {
        Ok(Self { reservation: reserve(folder, what, 0)?, remaining: 0 })
    }

    /// Reserves space for the next `bytes`. All earlier bytes must have been written. Performs blocking I/O.
    pub fn take(&mut self, bytes: u64) -> Result<(), Refusal> {
        if bytes > self.remaining {
            self.reservation.resize(bytes.max(Self::STEP_BYTES), 0)?;
            self.remaining = self.reservation.bytes;
        }
        self.remaining -= bytes;
        Ok(())
    }
}

/// A guard that withholds [`STATE_BYTES`] of a file system from all writers until it is dropped.
#[derive(Debug)]
#[must_use = "dropping it releases the room"]
pub struct StateReserve(Arc<Account>);

impl StateReserve {
    /// Establishes the reserve for an agent whose state is in `folder`. Succeeds even if the space is not free.
    pub fn keep(folder: &Path) -> Result<Self, Refusal> {
        let account = Account::for_folder(folder)?;
        account.agent_count.fetch_add(1, SeqCst);
        Ok(Self(account))
    }
}

impl Drop for StateReserve {
    fn drop(&mut self) {
        self.0.agent_count.fetch_sub(1, SeqCst);
    }
}
