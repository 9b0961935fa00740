//! Keeps primary sites off each other's networks (invariant R28).
//!
//! Unless a site's authorization names its networks, it gets those that no other site had when it first asked for
//! them. The others are *withheld*. A replica from before level 10 has none withheld, so it keeps its networks.

use std::collections::{BTreeMap, BTreeSet};

use landfall_proto::feature;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{Attachment, Profile, VmPlan};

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
    /// Returns the other site that the VM belongs to, whether this site stores or runs it.
    fn tenant(self) -> Option<&'a Fqdn> {
        let sender = self.replica().map(|replica| &replica.primary);
        sender.or_else(|| self.home()).filter(|_| !self.is_home() && !self.is_selftest())
    }

    fn networks(self) -> BTreeSet<String> {
        self.plan().map(|plan| networks_of(&plan.profile)).unwrap_or_default()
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
            let (networks, wanted) = (sites.entry(site).or_default(), vm.networks());
            networks.joined.extend(wanted.difference(vm.withheld_networks().unwrap_or(&BTreeSet::new())).cloned());
            networks.wanted.extend(wanted);
        }
        for (site, networks) in &mut sites {
            let allowed = self.site.trust.allowance(site).networks;
            networks.is_configured = allowed.0.is_some();
            if networks.is_configured {
                networks.joined = allowed.local_names().unwrap_or_else(|| networks.wanted.clone());
            }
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

    /// Treats as newcomers the sites whose authorization named their networks `before`, and no longer does.
    pub(crate) fn reassign_networks(&mut self, before: &Trust) {
        let is_named = |trust: &Trust, site: &Fqdn| trust.allowance(site).networks.0.is_some();
        let mut sites = BTreeMap::<Fqdn, Vec<(VmId, BTreeSet<String>)>>::new();
        for vm in self.vms.plans.keys().map(|vm| self.vm(*vm)) {
            if let Some(site) = vm.tenant().filter(|site| is_named(before, site) && !is_named(self.site.trust, site)) {
                sites.entry(site.clone()).or_default().push((vm.id, vm.networks()));
            }
        }
        sites.into_iter().for_each(|(site, vms)| self.withhold_from_newcomer(&site, vms));
    }

    fn withhold_from_newcomer(&mut self, site: &Fqdn, vms: Vec<(VmId, BTreeSet<String>)>) {
        if self.site.level >= feature::SEPARATE_NETWORKS {
            vms.iter().for_each(|(vm, networks)| self.vms.withheld_networks.put(*vm, networks.clone()));
            self.withhold_networks(site, vms);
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
