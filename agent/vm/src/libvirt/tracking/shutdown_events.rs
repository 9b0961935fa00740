//! Decides from libvirt's events whether the bitmap that tracked a VM's shutdown has recorded every write.
//!
//! That requires that the guest stopped before its QEMU, and that the VM has stayed off. It also requires that no migration
//! began, which includes a save and a memory dump: QEMU then stores the bitmap as complete and stops recording, even if the
//! migration fails and the guest continues. If an event may have been missed, the bitmap is not trusted.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::id::VmId;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long an event may lag behind the domain list that shows its effect.
const EVENT_TIMEOUT: Duration = Duration::from_secs(3);

/// The progress of a shutdown whose events have all been as expected so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// No event has shown yet that `virsh event` is subscribed.
    Unconfirmed,
    Runs,
    GuestEnded,
    Stopped,
}

/// The shutdowns being monitored. A VM is removed as soon as its shutdown is known not to be orderly.
#[derive(Debug, Default)]
pub(in crate::libvirt) struct ShutdownMonitor(watch::Sender<BTreeMap<VmId, Stage>>);

impl ShutdownMonitor {
    /// Starts to watch `vm`. The caller must then change its metadata, so that the event confirms the subscription.
    pub(in crate::libvirt) fn watch(&self, vm: VmId) {
        self.0.send_modify(|stages| _ = stages.insert(vm, Stage::Unconfirmed));
    }

    pub(in crate::libvirt) fn forget(&self, vm: VmId) {
        self.0.send_modify(|stages| _ = stages.remove(&vm));
    }

    /// Treats all monitored shutdowns as not orderly, because events may have been missed.
    pub(in crate::libvirt) fn forget_all(&self) {
        self.0.send_modify(BTreeMap::clear);
    }

    /// Advances the state of `vm` for a libvirt event with this `kind` and `detail` text.
    pub(in crate::libvirt) fn handle_event(&self, vm: VmId, kind: &str, detail: &str) {
        self.0.send_if_modified(|stages| {
            let Some(stage) = stages.remove(&vm) else { return false };
            let next = match (stage, kind, detail.split(' ').next().unwrap_or_default()) {
                (_, "migration-iteration", _) | (Stage::Unconfirmed, "lifecycle", "Stopped") => None,
                (Stage::Unconfirmed, "metadata-change", _) => Some(Stage::Runs),
                (Stage::Runs, "lifecycle", "Shutdown") => Some(Stage::GuestEnded),
                (Stage::GuestEnded, "lifecycle", "Stopped") => Some(Stage::Stopped),
                (Stage::Runs, "lifecycle", "Stopped") | (_, "lifecycle", "Started") => None,
                (Stage::GuestEnded, "lifecycle", "Resumed") | (Stage::GuestEnded, "reboot", _) => None,
                _ => Some(stage),
            };
            stages.extend(next.map(|next| (vm, next)));
            true
        });
    }

    /// Returns true if the guest of `vm` shut down before its QEMU exited, and the VM has stayed off since.
    pub(super) async fn was_orderly(&self, vm: VmId) -> bool {
        let mut stages = self.0.subscribe();
        let decided = stages.wait_for(|stages| stages.get(&vm).is_none_or(|stage| *stage == Stage::Stopped));
        timeout(EVENT_TIMEOUT, decided).await.is_ok_and(|stages| stages.is_ok_and(|stages| stages.contains_key(&vm)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn shutdown_is_orderly_only_if_guest_stops_before_qemu_and_stays_off() {
        let vm: VmId = "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c001".parse().unwrap();
        let [ended, stopped, started] =
            ["Shutdown Finished", "Stopped Shutdown", "Started Booted"].map(|says| ("lifecycle", says));
        let subscribed = ("metadata-change", "type element");
        for (events, is_orderly) in [
            (vec![subscribed, ended, stopped], true),
            (vec![subscribed, ("lifecycle", "Resumed Unpaused"), ended, stopped], true),
            (vec![ended, stopped], false),
            (vec![subscribed, ("migration-iteration", "iteration: '1'"), subscribed, ended, stopped], false),
            (vec![subscribed, ended, ("reboot", ""), stopped], false),
            (vec![subscribed, stopped], false),
            (vec![subscribed, ended], false),
            (vec![subscribed, ended, stopped, started, ended, stopped], false),
        ] {
            let endings = ShutdownMonitor::default();
            endings.watch(vm);
            events.iter().for_each(|(kind, says)| endings.handle_event(vm, kind, says));
            assert_eq!(endings.was_orderly(vm).await, is_orderly, "{events:?}");
        }
    }
}
