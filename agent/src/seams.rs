//! The agent's interfaces to its environment, gathered in one place so that simulations can replace them.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_proto::id::NodeName;
use landfall_proto::seam::Outside;
use landfall_proto::{Class, Refusal};
use landfall_store::durable_sled::{DurableSled, OpenError};
use landfall_store::files::{DiskFiles, Files};
use landfall_store::kv::Kv;
use landfall_store::twin::COPY;

use crate::cap_address::host::{Hosts, MachineHosts};
use crate::cluster::membership::enrolment;
use crate::codes;
#[doc(inline)]
pub use crate::node::files::storage::Storage;
use crate::send::spool::disk_space::clear_spools;

/// The replaceable environment of one agent: clock, network, storage and network interfaces.
#[derive(Clone)]
pub struct Seams {
    /// The clock, random source, sockets and cryptography provider.
    pub outside: Outside,
    /// Storage for the agent's own state. Replicas and images are always real files, since QEMU and users read them.
    pub storage: Arc<dyn Storage>,
    /// Access to the network interfaces, for assigning the site's floating IP address.
    pub hosts: Arc<dyn Hosts>,
}

impl Seams {
    /// Returns the implementations for a real machine.
    pub fn machine() -> Self {
        Self { outside: Outside::machine(), storage: Arc::new(DiskStorage), hosts: Arc::new(MachineHosts) }
    }
}

/// Storage on the local file system.
struct DiskStorage;

impl Storage for DiskStorage {
    fn has_store(&self, folder: &Path) -> bool {
        DurableSled::is_in(folder)
    }

    fn store(&self, folder: &Path, owner: &NodeName) -> Result<Arc<dyn Kv>, Refusal> {
        let senders = folder.with_file_name(enrolment::SENDERS_FOLDER);
        let free_disk_space = || {
            if let Err(refusal) = clear_spools(&senders) {
                tracing::warn!(%refusal, "unfinished change sets could not be removed");
            }
        };
        let store = DurableSled::open_after(folder, owner, free_disk_space).map_err(|error| {
            match (&error, error.refusal()) {
                (OpenError::Damaged { .. }, refusal) => enrolment::with_rejoin_remedy(refusal, owner),
                (_, refusal) => refusal,
            }
        })?;
        Ok(Arc::new(store))
    }

    fn files(&self, folder: &Path) -> Result<Arc<dyn Files>, Refusal> {
        let files = DiskFiles::open(folder).map_err(|error| {
            let message = format!("data_dir: {} cannot be used: {error}", folder.display());
            Refusal::new(Class::Failed, codes::DATA_FOLDER, message)
                .field("data_dir")
                .remedy("make data_dir a directory that the agent's user can write to")
        })?;
        Ok(Arc::new(files))
    }

    fn set_aside(&self, folder: &Path, names: &[&str], aside: &str) -> Result<PathBuf, Refusal> {
        let to = folder.join(aside);
        let copies: Vec<String> = names.iter().map(|name| format!("{name}{COPY}")).collect();
        let entries: Vec<&str> = names.iter().copied().chain(copies.iter().map(String::as_str)).collect();
        move_into(folder, &entries, &to).map_err(|error| {
            let message = format!("{} cannot be moved into {}: {error}", names.join(", "), to.display());
            Refusal::new(Class::Failed, codes::DATA_FOLDER, message)
                .field("data_dir")
                .remedy("repair the file system, then stop the agent and move the remaining files by hand")
        })?;
        Ok(to)
    }
}

fn move_into(folder: &Path, names: &[&str], to: &Path) -> io::Result<()> {
    for name in names {
        if !folder.join(name).try_exists()? {
            continue;
        }
        if !to.is_dir() {
            fs::create_dir(to)?;
        }
        fs::rename(folder.join(name), to.join(name))?;
        File::open(to)?.sync_all()?;
        File::open(folder)?.sync_all()?;
    }
    Ok(())
}
