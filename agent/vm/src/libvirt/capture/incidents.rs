//! Records the VMs that QEMU paused because a backup job ran out of scratch space.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::id::VmId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::codes;
use crate::instant::Note;
use crate::libvirt::daemon::virsh::Failure;

/// The maximum number of VMs with a recorded incident.
const INCIDENTS_MAX: usize = 256;
/// How long an incident is reported: long enough to outlast a weekend.
const INCIDENT_LIFETIME: Duration = Duration::from_secs(3 * 24 * 3600);

#[derive(Debug, Default)]
pub(in crate::libvirt) struct Incidents(Mutex<BTreeMap<VmId, (Instant, Note)>>);

impl Incidents {
    /// Records that `vm` was paused. `failure` is set if it could not be resumed.
    pub(super) fn record(&self, vm: VmId, failure: Option<Failure>) {
        let (message, remedy) = match failure {
            None => (
                "the VM was paused briefly, because scratch space ran out while Landfall was reading its disks"
                    .to_owned(),
                "free up space on the file system that holds vm_service.path, or enlarge it".to_owned(),
            ),
            Some(failure) => (
                format!("the VM was paused when scratch space ran out, and cannot be resumed: {failure}"),
                format!("run `virsh resume {vm}`"),
            ),
        };
        tracing::error!(%vm, "{message}");
        let mut incidents = self.0.lock();
        if incidents.len() < INCIDENTS_MAX || incidents.contains_key(&vm) {
            let note = Note { vm, code: codes::PAUSED_FOR_ROOM.to_owned(), message, remedy };
            incidents.insert(vm, (Instant::now(), note));
        }
    }

    /// Returns a note for each recent incident.
    pub(in crate::libvirt) fn notes(&self) -> Vec<Note> {
        let mut incidents = self.0.lock();
        incidents.retain(|_, (at, _)| at.elapsed() < INCIDENT_LIFETIME);
        incidents.values().map(|(_, note)| note.clone()).collect()
    }
}
