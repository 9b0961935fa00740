//! Imported replicas: folders that another installation wrote, and that `storage import` has made replicas of this site.
//!
//! A folder is untrusted. It sets only the rows of its own VM, within their usual limits. What the lost site had as a
//! setting, such as its retention, is kept in the VM's [`Imported`] row instead.

mod apply;

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::{ClusterName, Epoch, Fqdn, UnixMillis, VmId};
use landfall_proto::model::{PromotionId, Replica};
use landfall_proto::replica_record::{ImportStep, MappingRule, Resumption};
use serde::{Deserialize, Serialize};

use super::{Entry, State};

/// The home site of a folder that does not record one. The top-level domain is reserved, so no site has this name.
pub const UNKNOWN_HOME: &str = "home.invalid";

/// What remains of a replica's import.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Imported {
    /// The installation that wrote the folder, if it was recorded.
    pub installation: Option<u128>,
    /// The folder's epoch at that installation.
    pub epoch: Epoch,
    /// The number of the newest imported point.
    pub newest: u64,
    /// The display name of the home site, which is used while that site is not paired.
    pub home_name: Option<ClusterName>,
    /// Whether the VM's lineage is that of its home site.
    pub is_lineage_known: bool,
    /// Whether the definition in the imported points is trusted.
    pub is_trusted: bool,
    /// Until when each imported point is retained.
    pub expiry: BTreeMap<u64, UnixMillis>,
    /// The retention of the imported rewind journal in seconds, and when that journal ends.
    journal: Option<(u64, UnixMillis)>,
    rules: Vec<MappingRule>,
    /// Set while the VM's failover waits for an operator to start it.
    awaited_start: Option<Resumption>,
    /// Whether the replica has the trust group of its home site's authorization.
    has_trust_group: bool,
}

/// Returns the import of the replica of `vm`, if it was imported.
pub fn imported(state: &State, vm: VmId) -> Option<&Imported> {
    state.site.imports.get(&vm)
}

/// Returns until when the imported point `sequence` of `vm` is retained, unless that time has passed.
pub fn imported_until(state: &State, vm: VmId, sequence: u64, now: UnixMillis) -> Option<UnixMillis> {
    imported(state, vm)?.expiry.get(&sequence).copied().filter(|until| now < *until)
}

/// Returns from what the imported failover of `vm` continues, while it waits for an operator to start the VM.
pub fn awaits_start(state: &State, vm: VmId) -> Option<Resumption> {
    imported(state, vm)?.awaited_start.filter(|_| state.stays_off(vm))
}

/// Returns the retention of the rewind journal of `vm`. An imported journal lasts for its own retention.
pub fn rewind_of(state: &State, vm: VmId, now: UnixMillis) -> Option<Duration> {
    let journal = imported(state, vm).and_then(|import| import.journal).filter(|(_, until)| now < *until);
    state.rewind_span().max(journal.map(|(seconds, _)| Duration::from_secs(seconds)))
}

/// Returns true if `vm` may have rewind points. A journal outlasts its retention until the next change set arrives.
pub fn may_have_journal(state: &State, vm: VmId) -> bool {
    state.rewind_span().is_some() || imported(state, vm).is_some_and(|import| import.journal.is_some())
}

/// Returns the subnet mapping rules for `vm`: this site's for `peer` or, if there are none, those that were imported.
pub fn mapping_rules(state: &State, vm: VmId, peer: &Fqdn) -> Vec<MappingRule> {
    let with_servers = |(from, to)| {
        let servers = state.site.rule_servers.get(&(peer.clone(), from)).cloned().unwrap_or_default();
        MappingRule { from, to, servers }
    };
    let own: Vec<MappingRule> = state.rules_for(peer).into_iter().map(with_servers).collect();
    imported(state, vm).filter(|_| own.is_empty()).map_or(own, |import| import.rules.clone())
}

/// Returns true if the definition from which `replica` starts is trusted. An imported point is not covered by the trust
/// in its home site, because a folder can name any site.
pub fn is_definition_trusted(state: &State, replica: &Replica) -> bool {
    match imported(state, replica.vm.id) {
        Some(import) if start_point(state, replica.vm.id).is_none_or(|point| point <= import.newest) => {
            import.is_trusted
        }
        _ => untrusted_sender(state, replica).is_none(),
    }
}

/// Returns an untrusted site among those that supply the definition of `replica`: its primary site and, at a third site,
/// the one that forwards it.
pub fn untrusted_sender<'a>(state: &'a State, replica: &'a Replica) -> Option<&'a Fqdn> {
    let vm = replica.vm.id;
    let row = super::extension::extension(state, vm).filter(|row| row.may_be_forwarded(start_point(state, vm)));
    [&replica.primary].into_iter().chain(row.map(|row| &row.chain.near)).find(|site| !state.is_trusted(site))
}

/// Returns the number of the point from which `vm` has started here, or else of its newest point.
fn start_point(state: &State, vm: VmId) -> Option<u64> {
    let record = state.vm(vm);
    let start = record.promotion.map(|failover| failover.point).or(record.test.map(|test| test.point));
    let newest = || state.site.dates_of(vm)?.iter().map(|(point, _)| point.sequence).max();
    start.map(|point| point.sequence).or_else(newest)
}

/// Returns the other sites that this one knows: its peers, and the unpaired sites whose replicas it has.
pub fn known_sites(state: &State) -> Vec<&Fqdn> {
    let homes = state.replicas.values().map(|replica| &replica.primary);
    let mut sites: Vec<&Fqdn> = state.peers.keys().chain(homes).collect();
    sites.sort();
    sites.dedup();
    sites
}

/// Returns the display name of the other site `cap`, if it is known.
pub fn site_name<'a>(state: &'a State, cap: &Fqdn) -> Option<&'a ClusterName> {
    let is_from_site = |vm: &VmId| state.replicas.get(vm).is_some_and(|replica| replica.primary == *cap);
    let mut imports = state.site.imports.iter().filter(|(vm, _)| is_from_site(vm));
    state.peers.get(cap).map(|peer| &peer.cluster).or_else(|| imports.find_map(|(_, import)| import.home_name.as_ref()))
}

/// Returns true if the replica of `vm` has data on a host of this site, or is in use, so that no import may replace it.
pub fn is_live(state: &State, vm: VmId) -> bool {
    let has_data = |replica: &Replica| replica.in_sync.iter().any(|host| state.members.contains(host));
    state.replicas.get(&vm).is_some_and(has_data) || state.vm(vm).is_in_failover()
}

impl State {
    pub(super) fn apply_import_step(&mut self, entry: Entry, vm: VmId, step: &ImportStep) -> Result<(), Refusal> {
        let not_imported = || Refusal::not_found("imported replica", &vm.to_string()).field("vm");
        match step {
            ImportStep::Import(import) => {
                // Work on a copy, so that a folder which fails a check halfway changes nothing.
                let mut next = self.clone();
                next.import_folder(entry, vm, import)?;
                *self = next;
            }
            ImportStep::Trust => self.site.imports.edit(&vm).ok_or_else(not_imported)?.is_trusted = true,
            ImportStep::Home(home) => self.name_home(vm, home),
            ImportStep::Confirm(home, lineage) => self.confirm_lineage(vm, home, *lineage),
        }
        self.reconcile_stops();
        Ok(())
    }

    fn name_home(&mut self, vm: VmId, home: &Fqdn) {
        let is_unknown = self.replicas.get(&vm).is_some_and(|replica| replica.primary.as_str() == UNKNOWN_HOME);
        if is_unknown && self.cap() != Some(home) {
            self.replicas.edit(&vm).into_iter().for_each(|replica| replica.primary = home.clone());
            self.site.imports.edit(&vm).into_iter().for_each(|import| import.home_name = None);
        }
    }

    fn confirm_lineage(&mut self, vm: VmId, home: &Fqdn, lineage: Option<PromotionId>) {
        self.name_home(vm, home);
        let is_home = self.replicas.get(&vm).is_some_and(|replica| replica.primary == *home);
        let Some(import) = self.site.imports.edit(&vm).filter(|import| is_home && !import.is_lineage_known) else {
            return;
        };
        import.is_lineage_known = true;
        self.lineages.set(vm, lineage);
        self.promotions.edit(&vm).into_iter().for_each(|failover| failover.parent = lineage);
    }

    /// Gives imported replicas the trust group of their home site, once that site is authorized here.
    pub(super) fn assign_imported_trust_groups(&mut self) {
        let waiting = self.site.imports.iter().filter(|(_, import)| !import.has_trust_group);
        let group_of = |vm: VmId| Some((vm, self.permit(&self.replicas.get(&vm)?.primary).ok()?.trust_group));
        for (vm, group) in waiting.filter_map(|(vm, _)| group_of(*vm)).collect::<Vec<_>>() {
            self.site.imports.edit(&vm).into_iter().for_each(|import| import.has_trust_group = true);
            self.replicas.edit(&vm).into_iter().for_each(|replica| replica.trust_group = group.clone());
        }
    }

    /// Lets the imported failover of `vm` start its VM, if it has been waiting for that.
    pub(super) fn release_imported_start(&mut self, vm: VmId) {
        if awaits_start(self, vm).is_some() {
            self.edit_failed_over(vm).into_iter().for_each(|record| record.stays_off = false);
            self.site.restarts.edit(&vm).into_iter().for_each(|running| running.stays_off = false);
        }
        self.site.imports.edit(&vm).into_iter().for_each(|import| import.awaited_start = None);
    }

    /// Returns true if `vm` has imported points or rewind points that are still retained.
    pub(super) fn has_imported_history(&self, vm: VmId, now: UnixMillis) -> bool {
        let is_retained = |import: &Imported| {
            import.expiry.values().copied().chain(import.journal.map(|(_, until)| until)).any(|until| now < until)
        };
        imported(self, vm).is_some_and(is_retained)
    }
}

#[cfg(test)]
#[path = "imports_tests.rs"]
mod tests;
