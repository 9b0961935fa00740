//! Applies the limits of the site's storage locations to `doctor` and to changes of settings.

use landfall_api::shapes::doctor::Problem;
use landfall_proto::Refusal;
use landfall_proto::id::{NodeName, StorageName, VmId};
use landfall_store::State;

use crate::decide::replica_host::placement::StorageSpace;
use crate::node::Node;
use crate::node::members::member_view;

fn locations(node: &Node) -> impl Iterator<Item = (NodeName, StorageSpace)> {
    let hosts = member_view::placement_candidates(node, VmId(uuid::Uuid::nil())).into_iter();
    hosts.flat_map(|host| host.locations.into_iter().map(move |location| (host.node.clone(), location)))
}

/// Returns true if `storage` has replicas, or gets those of an authorized site.
fn is_used(state: &State, storage: &StorageName) -> bool {
    state.vms.replicas.values().any(|replica| replica.storage == *storage)
        || state.trust.authorization.values().any(|entry| entry.storage == *storage)
        || state.resolved_settings().default_storage_location.as_ref() == Some(storage)
}

/// Returns the findings and the advice about every location.
pub fn findings(node: &Node, state: &State) -> Vec<Problem> {
    let needs_rewind = |storage: &StorageName| state.site().rewind_span().is_some() && is_used(state, storage);
    let of_location = |(host, location): (NodeName, StorageSpace)| {
        location.limits.findings(&host, &location.name, needs_rewind(&location.name))
    };
    locations(node).flat_map(of_location).collect()
}

/// Fails if `state` has `rewind` set, and a location that is in use cannot have a rewind journal.
pub fn check_rewind(node: &Node, state: &State) -> Result<(), Refusal> {
    check_rewind_in(node, state, |storage| is_used(state, storage))
}

/// Fails if `state` has `rewind` set, and a location that is `selected` cannot have a rewind journal.
pub fn check_rewind_in(node: &Node, state: &State, selected: impl Fn(&StorageName) -> bool) -> Result<(), Refusal> {
    let mut affected =
        locations(node).filter(|(_, location)| state.site().rewind_span().is_some() && selected(&location.name));
    affected.try_for_each(|(host, location)| location.limits.check_rewind(&host, &location.name))
}
