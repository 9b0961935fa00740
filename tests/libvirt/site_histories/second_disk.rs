//! A VM's second disk, the only one that is excluded or moved. The ledger does not track it while it is excluded.
//!
//! The site that excluded the disk reattaches it whenever the VM starts there. The other site may have a substitute
//! disk.

use landfall_kit::ledger::{Arrival, Content, Disks, Permit};

pub const SECOND: &str = "vdb";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Replication {
    #[default]
    Included,
    ExcludedAt(usize),
    /// The domain that had the disk was removed, so no VM owns it.
    Orphaned,
}

#[derive(Debug, Default)]
pub struct SecondDisk {
    replication: Replication,
    /// The disk's content at each site when the VM last ran there.
    held: [Option<Content>; 2],
}

impl SecondDisk {
    pub fn is_excluded(&self) -> bool {
        self.replication != Replication::Included
    }

    /// Records that replication has restarted, without the disk if `side` has excluded it.
    pub fn exclude_at(&mut self, side: Option<usize>) {
        self.replication = side.map_or(Replication::Included, Replication::ExcludedAt);
    }

    /// Records that the VM no longer has a domain at `side`.
    pub fn orphan(&mut self, side: usize) {
        if self.replication == Replication::ExcludedAt(side) {
            self.replication = Replication::Orphaned;
        }
    }

    /// Returns the disk's expected content if `side` has excluded it.
    pub fn excluded_content_at(&self, side: usize) -> Option<&Content> {
        self.held[side].as_ref().filter(|_| self.replication == Replication::ExcludedAt(side))
    }

    /// Sets the disk's expected content at `side`.
    pub fn hold(&mut self, side: usize, content: Option<Content>) {
        self.held[side] = content;
    }

    /// Records the write `number` to the disk at `side`.
    pub fn add(&mut self, side: usize, number: usize) {
        self.held[side].get_or_insert_default().insert(number);
    }

    /// Returns the subset of the VM's `disks` that the ledger tracks.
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
