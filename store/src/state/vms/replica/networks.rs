//! Keeps primary sites off each other's networks (invariant R28).
//!
//! Unless a site's authorization names its networks, it gets those that no other site had when it first asked for
//! them. The others are *withheld*. A replica from before level 10 has none withheld, so it keeps its networks.

use std::collections::{BTreeMap, BTreeSet};

use landfall_proto::feature;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{Attachment, FailoverId, Networks, Profile, VmPlan};

use crate::state::trust::Trust;
use crate::state::vms::record::{VmEditor, VmRecord, VmRecords};

/// The networks of one primary site's VMs at this site, before any host's mapping.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SiteNetworks {
    /// The networks in the VMs' definitions.
    pub wanted: BTreeSet<String>,
    /// The networks that the VMs may join here.
    pub joined: BTreeSet<String>,
    /// Whether the site's authorization names its networks.
    pub is_configured: bool,
}

fn networks_of(profile: &Profile) -> BTreeSet<String> {
    // VLANs do not count, because an untagged adapter can receive the frames of all.
    profile.adapters.iter().map(Attachment::network_name).filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

impl<'a> VmRecord<'a> {
    fn networks(self) -> BTreeSet<String> {
        self.plan().map(|plan| networks_of(&plan.profile)).unwrap_or_default()
    }

    /// Returns the failover by which the VM has come to run here, if it does.
    fn running_failover(self) -> Option<FailoverId> {
        self.home().and(self.failover().map(|failover| failover.id).or(self.lineage()))
    }

    /// Returns the networks that the VM may join if its site is `allowed` those.
    fn networks_under(self, allowed: &Networks) -> BTreeSet<String> {
        let withheld = self.withheld_networks().filter(|_| allowed.0.is_none());
        let wanted = || self.networks().into_iter().filter(|name| withheld.is_none_or(|names| !names.contains(name)));
        allowed.local_names().unwrap_or_else(|| wanted().collect())
    }

    /// Returns the networks that the VM may still be on, because it has not been defined again since they were changed.
    fn kept_networks(self) -> impl Iterator<Item = String> {
        let current = self.earlier_networks().filter(|(failover, _)| Some(*failover) == self.running_failover());
        current.into_iter().flat_map(|(_, names)| names.iter().cloned())
    }

    /// Returns the networks that the VM must not join here, because another site has them.
    pub fn taken_networks(self) -> BTreeSet<String> {
        self.tenant().map(|site| self.vm_records().networks_taken_from(site)).unwrap_or_default()
    }
}

impl<'a> VmRecords<'a> {
    /// Returns the networks of each site whose VMs are stored or run here.
    pub fn site_networks(self) -> BTreeMap<&'a Fqdn, SiteNetworks> {
        let mut sites = BTreeMap::<&Fqdn, SiteNetworks>::new();
        for vm in self.vms.plans.keys().map(|vm| self.vm(*vm)) {
            let Some(site) = vm.tenant() else { continue };
            let (networks, allowed) = (sites.entry(site).or_default(), self.site.trust.allowance(site).networks);
            networks.joined.extend(vm.networks_under(&allowed).into_iter().chain(vm.kept_networks()));
            networks.wanted.extend(vm.networks());
            networks.is_configured = allowed.0.is_some();
        }
        sites
    }

    fn networks_taken_from(self, site: &Fqdn) -> BTreeSet<String> {
        if self.site.trust.allowance(site).networks.0.is_some() {
            return BTreeSet::new();
        }
        let mut sites = self.site_networks();
        let own = sites.remove(site).unwrap_or_default();
        // A withheld network stays so after its site has left, since several sites may be waiting for it.
        let used = sites.into_values().flat_map(|other| other.joined).chain(own.wanted);
        used.filter(|name| !own.joined.contains(name)).collect()
    }
}

impl VmEditor<'_> {
    /// Stores the `plans` of VMs of `site`, and withholds the networks in them that other sites have.
    pub(crate) fn store_peer_plans(&mut self, site: &Fqdn, plans: Vec<(VmId, VmPlan)>) {
        let wanted = plans.iter().map(|(vm, plan)| (*vm, networks_of(&plan.profile)));
        let changed: Vec<_> = wanted.filter(|(vm, networks)| *networks != self.vm(*vm).networks()).collect();
        self.withhold_networks(site, changed);
        plans.into_iter().for_each(|(vm, plan)| self.vms.plans.put(vm, plan));
    }

    /// Follows a change of the authorizations. VMs that run here keep the networks that they had `before`, and a site
    /// whose authorization no longer names its networks is treated as a newcomer.
    pub(crate) fn reassign_networks(&mut self, before: &Trust) {
        if self.site.level < feature::SEPARATE_NETWORKS {
            return;
        }
        let (mut running, mut newcomers) = (Vec::new(), BTreeMap::<Fqdn, Vec<(VmId, BTreeSet<String>)>>::new());
        for vm in self.vms.plans.keys().map(|vm| self.vm(*vm)) {
            let Some(site) = vm.tenant() else { continue };
            let (old, new) = (before.allowance(site).networks, self.site.trust.allowance(site).networks);
            if let Some(failover) = vm.running_failover().filter(|_| old != new) {
                let kept = vm.networks_under(&old).into_iter().chain(vm.kept_networks());
                running.push((vm.id, (failover, kept.collect())));
            }
            if old.0.is_some() && new.0.is_none() {
                newcomers.entry(site.clone()).or_default().push((vm.id, vm.networks()));
            }
        }
        running.into_iter().for_each(|(vm, kept)| self.vms.earlier_networks.put(vm, kept));
        for (site, vms) in newcomers {
            vms.iter().for_each(|(vm, networks)| self.vms.withheld_networks.put(*vm, networks.clone()));
            self.withhold_networks(&site, vms);
        }
    }

    fn withhold_networks(&mut self, site: &Fqdn, vms: Vec<(VmId, BTreeSet<String>)>) {
        if vms.is_empty() || self.site.level < feature::SEPARATE_NETWORKS {
            return;
        }
        let mut sites = self.vm_records().site_networks();
        let own = sites.remove(site).unwrap_or_default();
        let used: BTreeSet<String> = sites.into_values().flat_map(|other| other.joined).collect();
        for (vm, mut networks) in vms {
            networks.retain(|name| used.contains(name) && !own.joined.contains(name));
            self.vms.withheld_networks.set(vm, (!networks.is_empty()).then_some(networks));
        }
    }
}
