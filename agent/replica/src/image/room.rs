//! One account of room for each file system. Writers reserve from it before they write, so no two count on the same bytes.
//!
//! What is free is asked of the kernel each time. The account adds only what the kernel cannot know: what this process is
//! about to write, and what is kept for the agent's state. Everything that takes a path blocks.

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

use super::durable::{fault, no_room};

/// What is kept for the agent's state. That of a cluster with thousands of VMs has some 20 MB; the store has it twice, and
/// writes it anew beside itself now and then.
pub const STATE_BYTES: u64 = 128 << 20;

static ACCOUNTS: Mutex<BTreeMap<FileSystem, Weak<Account>>> = Mutex::new(BTreeMap::new());

/// Tells the file systems of one host apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileSystem {
    /// Its device number.
    pub device: u64,
    /// The kernel gives the device number of an unmounted file system to the next one.
    id: u64,
}

#[derive(Debug, Default)]
struct Account {
    /// Held from measuring to reserving. Releasing does without it, so it never waits for a disk that hangs.
    reserving: Mutex<()>,
    reserved: AtomicU64,
    /// How many agents have their state here.
    states: AtomicU64,
}

/// The figures of one file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Balance {
    /// Which one it is.
    pub file_system: FileSystem,
    /// Its size.
    pub total: u64,
    /// What is free now.
    pub free: u64,
    /// What writers have reserved of that.
    pub reserved: u64,
    /// What is kept for the agent's state; 0 if that lies elsewhere.
    pub kept: u64,
}

impl Balance {
    /// What can still be reserved.
    pub fn available(&self) -> u64 {
        self.leaving(0)
    }

    /// The same, for a writer that leaves `bytes` free. The state's room counts as a part of those.
    pub fn leaving(&self, bytes: u64) -> u64 {
        self.free.saturating_sub(self.reserved).saturating_sub(self.kept.max(bytes))
    }
}

/// A folder that is not made yet will be on the file system of its parent.
fn inspect(folder: &Path) -> Result<(FileSystem, StatVfs), Refusal> {
    let found = std::fs::metadata(folder).and_then(|file| Ok((file.dev(), rustix::fs::statvfs(folder)?)));
    match (found, folder.parent()) {
        (Ok((device, figures)), _) => Ok((FileSystem { device, id: figures.f_fsid }, figures)),
        (Err(error), Some(parent)) if error.kind() == ErrorKind::NotFound => inspect(parent),
        (Err(error), _) => Err(fault("inspect the file system of", folder, &error)),
    }
}

impl Account {
    fn of(folder: &Path) -> Result<Arc<Self>, Refusal> {
        let (file_system, _) = inspect(folder)?;
        let mut accounts = ACCOUNTS.lock();
        accounts.retain(|_, account| account.strong_count() > 0);
        let account = accounts.get(&file_system).and_then(Weak::upgrade).unwrap_or_default();
        accounts.insert(file_system, Arc::downgrade(&account));
        Ok(account)
    }

    fn balance(&self, folder: &Path) -> Result<Balance, Refusal> {
        // In this order, bytes that are written and released meanwhile count twice rather than not at all.
        let reserved = self.reserved.load(SeqCst);
        let (file_system, figures) = inspect(folder)?;
        Ok(Balance {
            file_system,
            total: figures.f_blocks.saturating_mul(figures.f_frsize),
            free: figures.f_bavail.saturating_mul(figures.f_frsize),
            reserved,
            kept: if self.states.load(SeqCst) > 0 { STATE_BYTES } else { 0 },
        })
    }
}

/// The figures of the file system of `folder`.
pub fn balance(folder: &Path) -> Result<Balance, Refusal> {
    Account::of(folder)?.balance(folder)
}

/// The size of the largest file that `folder` can have, such as 16 TiB on ext4. lseek(2) refuses to go beyond it.
pub fn largest_file(folder: &Path) -> Result<u64, Refusal> {
    let file = tempfile::tempfile_in(folder).map_err(|error| fault("create a file in", folder, &error))?;
    let fits = |bytes: &u64| rustix::fs::seek(&file, rustix::fs::SeekFrom::Start(*bytes)).is_ok();
    Ok((0..63).rev().fold(0, |known, bit| Some(known | (1 << bit)).filter(fits).unwrap_or(known)))
}

/// What is free in `folder`, less all reservations and what is kept for the agent's state.
pub fn available(folder: &Path) -> Result<u64, Refusal> {
    Ok(balance(folder)?.available())
}

/// Reserves `bytes` in `folder`, or refuses with `disk_full`. The refusal says that `what` needs them.
pub fn reserve(folder: &Path, what: &str, bytes: u64) -> Result<Reservation, Refusal> {
    let account = Account::of(folder)?;
    let mut reservation = Reservation { account, folder: folder.to_owned(), what: what.to_owned(), bytes: 0 };
    reservation.resize(bytes, 0)?;
    Ok(reservation)
}

/// Room that no other writer gets, until this is dropped.
#[derive(Debug)]
#[must_use = "dropping it releases the room"]
pub struct Reservation {
    account: Arc<Account>,
    folder: PathBuf,
    what: String,
    bytes: u64,
}

impl Reservation {
    /// What is still reserved.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Releases `bytes` that are written by now, and so would count twice. A long writer calls this as it goes.
    pub fn written(&mut self, bytes: u64) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        self.account.reserved.fetch_sub(bytes, SeqCst);
    }

    /// Reserves `bytes` instead of what it has, if they are there now and `leaving` bytes stay free beside them.
    /// A refusal changes nothing. Blocks.
    pub fn resize(&mut self, bytes: u64, leaving: u64) -> Result<(), Refusal> {
        let account = Arc::clone(&self.account);
        let _reserving = account.reserving.lock();
        let mut balance = account.balance(&self.folder)?;
        balance.reserved -= self.bytes;
        if bytes > balance.leaving(leaving) {
            let free = balance.free.saturating_sub(balance.reserved);
            let needed = bytes.saturating_add(leaving.saturating_sub(balance.kept));
            return Err(no_room(&self.folder, &self.what, free, needed, balance.kept));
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

/// The room of a writer that does not know how much it will write. It reserves a little ahead.
#[derive(Debug)]
pub struct Allowance {
    reservation: Reservation,
    left: u64,
}

impl Allowance {
    /// What is reserved at a time.
    const STEP: u64 = 1 << 20;

    /// For `what`, which is written into `folder`.
    pub fn new(folder: &Path, what: &str) -> Result<Self, Refusal> {
        Ok(Self { reservation: reserve(folder, what, 0)?, left: 0 })
    }

    /// Takes room for the next `bytes`. All earlier ones are written by now. Blocks.
    pub fn take(&mut self, bytes: u64) -> Result<(), Refusal> {
        if bytes > self.left {
            self.reservation.resize(bytes.max(Self::STEP), 0)?;
            self.left = self.reservation.bytes;
        }
        self.left -= bytes;
        Ok(())
    }
}

/// Keeps [`STATE_BYTES`] of a file system from all writers, until this is dropped.
#[derive(Debug)]
#[must_use = "dropping it releases the room"]
pub struct StateRoom(Arc<Account>);

impl StateRoom {
    /// For the agent whose state is in `folder`. The room need not be free.
    pub fn keep(folder: &Path) -> Result<Self, Refusal> {
        let account = Account::of(folder)?;
        account.states.fetch_add(1, SeqCst);
        Ok(Self(account))
    }
}

impl Drop for StateRoom {
    fn drop(&mut self) {
        self.0.states.fetch_sub(1, SeqCst);
    }
}
