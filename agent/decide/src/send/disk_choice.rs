//! Decides whether an operator has chosen the sending host's disks of a VM, although they may be outdated.

use landfall_proto::model::Primary;
use landfall_store::State;

/// Returns true if an operator has requested a resync since the host in `sending` became the VM's sender.
///
/// The automatic resync after a split brain does not count. That choice is between sites, not between hosts.
pub fn is_resync_ordered(state: &State, sending: &Primary) -> bool {
    let vm = sending.vm.id;
    // A failed-over VM has no automatic resyncs.
    let ordered = if state.vm(vm).primary().is_some() { state.vm(vm).ordered_resync() } else { sending.resync };
    ordered > Some(sending.sender_epoch.0)
}

#[cfg(test)]
mod tests {
    use landfall_proto::model::Action;

    use landfall_proto::model::Command;

    use super::*;
    use crate::vms::two_sites_tests::{Sites, VM, commit};

    #[test]
    fn automatic_resync_after_split_brain_is_not_an_operator_request() {
        let [mut home, _] = Sites::new().after(1, Action::Unplanned).after(0, Action::KeepHere).states;
        home.cluster.level = landfall_proto::level::Level::OLDEST_LIVE;
        let primary = home.vm(VM).primary().unwrap();
        assert!(primary.resync > Some(primary.sender_epoch.0), "no automatic resync was requested");
        assert!(!is_resync_ordered(&home, primary));

        commit(&mut home, Command::Resync(VM)).unwrap();
        assert!(is_resync_ordered(&home, home.vm(VM).primary().unwrap()));
    }
}
