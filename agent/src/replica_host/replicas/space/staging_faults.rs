//! Tracks replicas that cannot store incoming changes because of a disk error, and reports them until the disk
//! recovers.
//!
//! The sender's next change set shows whether the disk has recovered. If none arrives (the primary is paused or down),
//! a probe file is written and synced in the replica's folder.

use std::io::Write;
use std::path::Path;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::Replica;
use landfall_replica::image::durable::{self, fault};
use landfall_replica::image::space;

use super::Space;
use crate::node::workers::blocking::blocking;

/// The size of the probe file: about one change set of an idle VM.
const PROBE_BYTES: usize = 1 << 20;

/// The name of the temporary probe file. Opening a replica deletes it like any other incomplete file.
const PROBE_FILE: &str = "room";

/// The time without an attempt by the sender before the disk is probed, in multiples of `node_down_after`. By then the
/// leader has reassigned the replica if another node can take it.
const PROBE_DELAY_FACTOR: u32 = 2;

impl Space {
    /// Records the result of staging a change set. A disk error is reported until staging succeeds.
    pub fn record_staging(&self, vm: VmId, refusal: Option<&Refusal>) {
        let now = self.node.outside.clock.now();
        match refusal {
            Some(refusal) if durable::is_fault(refusal) => {
                self.stores.statistics.staging_errors.lock().insert(vm, (now, refusal.clone()));
            }
            // Other errors say nothing about this node's disk.
            Some(_) => {}
            None => {
                self.stores.statistics.staging_errors.lock().remove(&vm);
            }
        }
    }

    /// Probes whether staging works again for a replica that no sender has tried for a while.
    pub(crate) async fn probe_if_due(&self, replica: &Replica) {
        let vm = replica.vm.id;
        let Some((failed_at, _)) = self.stores.statistics.staging_errors.lock().get(&vm).cloned() else { return };
        let delay = self.node.state().resolved_settings().node_down_after * PROBE_DELAY_FACTOR;
        if self.node.outside.clock.now().since(failed_at) < delay {
            return;
        }
        let Ok(folder) = self.stores.folder(&replica.storage, vm) else { return };
        let this = self.clone();
        let result = blocking(move || this.check_shortage(vm).and_then(|()| write_probe(&folder))).await;
        self.record_staging(vm, result.as_ref().err());
    }
}

fn write_probe(folder: &Path) -> Result<(), Refusal> {
    let _reservation = space::reserve(folder, "a change set", PROBE_BYTES as u64)?;
    let path = durable::temporary(&folder.join(PROBE_FILE));
    let mut file = durable::create(&path)?;
    let written = file.write_all(&vec![0xa5; PROBE_BYTES]).map_err(|error| fault("write", &path, &error));
    let synced = written.and_then(|()| durable::sync(&file, &path));
    let removed = durable::remove(&path);
    synced.and(removed)
}
