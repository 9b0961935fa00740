//! Implements the `authorization` commands, which control the sites that may replicate here and their storage.

use landfall_api::events::Happening;
use landfall_api::shapes::Caller;
use landfall_api::shapes::authorization::{
    Authorization, AuthorizationChange, AuthorizationRemoved, AuthorizationStatus,
};
use landfall_api::shapes::settings::SettingsSet;
use landfall_api::shapes::vm::NamedVm;
use landfall_proto::display::format_size;
use landfall_proto::id::{Fqdn, PrimaryPattern, StorageName};
use landfall_proto::model::{Allowance, AuthorizationEntry, Command, Networks, Outcome, Proposal};
use landfall_proto::{Refusal, feature};
use landfall_store::State;

use crate::decide::operations::storage_name::{self, HostStorage, UnknownStorage};
use crate::latest::Latest;
use crate::node::Node;
use crate::node::quorum::no_quorum::no_quorum_error;
use crate::site::report::free_space;
use crate::vms::context::AgentContext;

/// Returns the authorization entries, ordered by primary site.
pub async fn list(context: &AgentContext) -> Vec<AuthorizationStatus> {
    let usage = free_space::quota_use(context).await;
    let state = context.node.state();
    let status = |entry: &AuthorizationEntry| {
        let covered = usage.iter().filter(|(cap, _)| state.trust.matching_entry(cap) == Some(entry));
        let quota_use = covered.map(|(_, usage)| usage).max_by_key(|usage| usage.used_bytes).cloned();
        AuthorizationStatus { quota_use, ..entry_status(&state, entry.clone().into()) }
    };
    state.trust.authorization.values().map(status).collect()
}

fn entry_status(state: &State, entry: Authorization) -> AuthorizationStatus {
    let (trusted, Allowance { quota, networks }) = state.trust.present_terms(&entry.primary);
    let shares_networks = networks == Networks::all();
    let networks = networks.0.filter(|_| !shares_networks);
    AuthorizationStatus { entry, trusted, quota_bytes: quota.0, quota_use: None, networks, shares_networks }
}

/// Adds an entry, or replaces the entry for the same primary site. Fails if no host has the storage location.
pub async fn add(node: &Node, entry: Authorization) -> Result<AuthorizationStatus, Refusal> {
    check_storage(node, &entry.storage)?;
    let (outcome, _) = node.proposer.commit(Command::Authorize(entry.clone().into())).await?;
    let status = entry_status(&node.state(), entry);
    record_authorized(node, &status, &outcome);
    Ok(status)
}

/// Enables incoming replication, and authorizes the site named `cap` unless an existing authorization entry covers it.
/// Idempotent, like pairing.
pub async fn allow_peer(node: &Node, cap: &Fqdn, caller: Caller) -> Result<(), Refusal> {
    let state = node.state();
    if !state.peers.contains(cap) {
        return Err(Refusal::not_found("peer", cap.as_str()).remedy("run `landfall peer list` to see the paired sites"));
    }
    if let Some(entry) = state.site().missing_entry(cap)? {
        add(node, entry.into()).await?;
    }
    let settings = [("replication_enabled".to_owned(), Some("true".to_owned()))].into();
    super::policy::settings_set(node, SettingsSet { settings, ..SettingsSet::default() }, caller).await.map(drop)
}

/// Changes the trust or limits of a primary site, creating its entry if necessary.
pub async fn change(
    node: &Node,
    primary: PrimaryPattern,
    mut update: AuthorizationChange,
) -> Result<AuthorizationStatus, Refusal> {
    let state = node.state();
    // Check only a new storage location, so that trust can be withdrawn even if the old location is gone.
    if update.storage.is_some() || !state.trust.authorization.contains(&primary) {
        check_storage(node, update.storage.as_ref().unwrap_or(&state.site().present_entry(&primary)?.storage))?;
    }
    // Below that level, no network is withheld from a site whose entry names none.
    if update.networks == Some(Networks(None)) && state.cluster.level >= feature::SEPARATE_NETWORKS {
        update.networks = Some(Networks::all());
    }
    let (outcome, _) = node.proposer.commit(Command::Amend(primary.clone(), Box::new(update.into()))).await?;
    let state = node.state();
    let status = entry_status(&state, state.site().present_entry(&primary)?.into());
    record_authorized(node, &status, &outcome);
    Ok(status)
}

/// Fails if no host has the storage location, or the site's settings cannot work there.
pub fn check_storage(node: &Node, storage: &StorageName) -> Result<(), Refusal> {
    super::storage::limits::check_rewind_in(node, &node.state(), |name| name == storage)?;
    check_storage_exists(node, storage)
}

/// Fails if all hosts have reported their storage locations, and none has `storage`.
pub fn check_storage_exists(node: &Node, storage: &StorageName) -> Result<(), Refusal> {
    let alternatives = storage_name::alternatives_if_unknown(storage, &storage_hosts(node, &node.state()));
    alternatives.map_or(Ok(()), |available| Err(storage_name::unknown_storage_error(storage, &available)))
}

fn record_authorized(node: &Node, status: &AuthorizationStatus, outcome: &Outcome) {
    let AuthorizationStatus { entry, trusted, quota_bytes, networks, .. } = status;
    let quota = quota_bytes.map(|bytes| format!(", up to {} per host", format_size(bytes))).unwrap_or_default();
    let networks =
        networks.as_ref().map(|names| format!(", with the networks {:?}", Vec::from_iter(names))).unwrap_or_default();
    let trust = if *trusted { ", and its VM definitions are trusted" } else { "" };
    let message = format!("{} may replicate into '{}'{quota}{networks}{trust}", entry.primary, entry.storage);
    let event = match outcome {
        // The new entry replaced an entry of another trust group.
        Outcome::Stopped(vms) if !vms.is_empty() => {
            let message = format!(
                "{message}; replication stopped for {} VMs of another trust group; run `landfall vm list` to see which",
                vms.len()
            );
            Happening::warning("authorization_added", message)
        }
        _ => Happening::info("authorization_added", message),
    };
    node.events.record(event.with("primary", &entry.primary));
}

/// Returns the VMs that would stop replicating without the entry for `primary`. Removes it from a copy of the state.
pub fn preview_removal(node: &Node, primary: PrimaryPattern) -> Result<AuthorizationRemoved, Refusal> {
    let before = node.state();
    let term = before.cluster.leadership.map(|leader| leader.term).ok_or_else(no_quorum_error)?;
    let mut after = (*before).clone();
    let command = Command::Deauthorize(primary.clone());
    let proposal = Proposal { request: None, at: node.outside.clock.wall(), term: Some(term), command };
    after.apply(before.applied, &proposal)?;
    Ok(AuthorizationRemoved { primary, stopped: newly_stopped(&before, &after) })
}

/// Returns the VMs whose replication is active in `before` and stopped in `after`.
fn newly_stopped(before: &State, after: &State) -> Vec<NamedVm> {
    let was_active = |vm| before.vms.replicas.get(vm).is_some_and(|replica| replica.stopped.is_none());
    let stopped = after.vms.replicas.iter().filter(|(vm, replica)| replica.stopped.is_some() && was_active(*vm));
    stopped.map(|(vm, replica)| NamedVm { uuid: *vm, name: replica.vm.name.to_string() }).collect()
}

/// Removes an entry, and returns the VMs that stopped replicating as a result.
pub async fn remove(node: &Node, primary: PrimaryPattern) -> Result<AuthorizationRemoved, Refusal> {
    let before = node.state();
    let (outcome, _) = node.proposer.commit(Command::Deauthorize(primary.clone())).await?;
    let vms = if let Outcome::Stopped(vms) = outcome { vms } else { Vec::new() };
    let stopped: Vec<NamedVm> = vms
        .into_iter()
        .filter_map(|vm| before.vm(vm).replica())
        .map(|replica| NamedVm { uuid: replica.vm.id, name: replica.vm.name.to_string() })
        .collect();
    let message = format!(
        "{primary} may no longer replicate to this site; replication stopped for {} VMs; if this was not intended, \
         see `landfall authorization add --help`",
        stopped.len()
    );
    node.events.record(Happening::warning("authorization_removed", message).with("primary", &primary));
    Ok(AuthorizationRemoved { primary, stopped })
}

/// Returns the non-witness hosts and their storage locations, from gossip or this host's configuration file.
fn storage_hosts(node: &Node, state: &State) -> Vec<HostStorage> {
    let view = node.view.latest();
    let storage = |member| {
        if member == node.me {
            return Some(node.config.storage.iter().map(|location| location.name.clone()).collect());
        }
        let facts = view.get(&member)?.facts.as_ref()?;
        // Every host has a location, so an empty list means that its VM service has not reported yet.
        let has_reported = !facts.storage.is_empty();
        has_reported.then(|| facts.storage.iter().map(|location| location.name.clone()).collect())
    };
    let hosts = state.cluster.members.values().filter(|member| !member.witness);
    hosts.map(|member| HostStorage { node: member.node.clone(), storage: storage(member.id) }).collect()
}

/// Returns the authorization entries and the default storage setting whose storage location no host has.
pub fn unknown_storage(node: &Node, state: &State) -> Vec<UnknownStorage> {
    let hosts = storage_hosts(node, state);
    let settings = state.resolved_settings();
    let entries = state.trust.authorization.values().map(|entry| (entry.primary.to_string(), entry.storage.clone()));
    // The default location only applies if `allowed_from_any_server` is set.
    let setting = settings.default_storage_location.clone().filter(|_| settings.allowed_from_any_server);
    let setting = setting.map(|name| ("default_storage_location".to_owned(), name));
    let references = entries.chain(setting);
    references
        .filter_map(|(referenced_by, name)| {
            Some(UnknownStorage {
                available: storage_name::alternatives_if_unknown(&name, &hosts)?,
                referenced_by,
                name,
            })
        })
        .collect()
}
