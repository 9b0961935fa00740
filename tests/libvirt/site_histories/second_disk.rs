//! A VM's second disk, the only one that is excluded or moved. While it is excluded the ledger does not get it.
//!
//! The site that has excluded it gives it back whenever the VM starts there. The other site may have a stand-in.

use landfall_kit::ledger::{Arrival, Content, Disks, Permit};

pub const SECOND: &str = "vdb";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Replication {
    #[default]
    Included,
    ExcludedAt(usize),
    /// The domain that had it is gone, and with that its claim to the disk.
    Orphaned,
}

#[derive(Debug, Default)]
pub struct SecondDisk {
    replication: Replication,
    /// What it held at each site when the VM last ran there.
    held: [Option<Content>; 2],
}

impl SecondDisk {
    pub fn is_excluded(&self) -> bool {
        self.replication != Replication::Included
    }

    /// The replication has begun anew: without the disk if `side` has excluded it.
    pub fn exclude_at(&mut self, side: Option<usize>) {
        self.replication = side.map_or(Replication::Included, Replication::ExcludedAt);
    }

    /// The VM has no domain at `side` any more.
    pub fn orphan(&mut self, side: usize) {
        if self.replication == Replication::ExcludedAt(side) {
            self.replication = Replication::Orphaned;
        }
    }

    /// What the disk holds, if `side` has excluded it.
    pub fn owed_at(&self, side: usize) -> Option<&Content> {
        self.held[side].as_ref().filter(|_| self.replication == Replication::ExcludedAt(side))
    }

    /// What the VM's version at `side` has on it from now on.
    pub fn hold(&mut self, side: usize, content: Option<Content>) {
        self.held[side] = content;
    }

    /// The VM has made the write `number` on it at `side`.
    pub fn add(&mut self, side: usize, number: usize) {
        self.held[side].get_or_insert_default().insert(number);
    }

    /// Those of the VM's `disks` that the ledger gets.
    pub fn replicated(&self, mut disks: Disks) -> Disks {
        disks.retain(|target, _| !self.is_excluded() || target != SECOND);
        disks
    }

    /// Adds the disk to the ledger's `disks` of `side`, or takes it out.
    pub fn adjust(&self, side: usize, disks: &mut Disks) {
        if self.is_excluded() {
            disks.remove(SECOND);
        } else if let Some(content) = &self.held[side] {
            disks.entry(SECOND.to_owned()).or_insert_with(|| content.clone());
        }
    }

    /// Checks the `disks` of a VM that runs at `side` against its writes there. It has an `arrival` if it has just
    /// started.
    pub fn check(&mut self, side: usize, disks: &Disks, arrival: Option<&Arrival>) -> Result<(), String> {
        let found = disks.get(SECOND).cloned();
        let is_from_other_site =
            matches!(arrival, Some(Arrival::Moved | Arrival::SetBack { by: Permit::Failover { .. }, .. }));
        let is_free = is_from_other_site && self.replication != Replication::ExcludedAt(side);
        if self.is_excluded() && !is_free && found != self.held[side] {
            return Err(format!("its excluded disk has {found:?} instead of {:?}", self.held[side]));
        }
        self.held[side] = found;
        Ok(())
    }
}
