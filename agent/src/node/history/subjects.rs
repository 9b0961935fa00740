//! Finds the other sites that an event concerns. They are stored with the event, because its VM, its run and the site
//! itself may be gone when someone searches for it.

use std::collections::{BTreeMap, BTreeSet};

use landfall_api::shapes::event::Event;
use landfall_proto::id::{Fqdn, VmId};
use landfall_store::State;

/// The number of remembered VMs and sites at which those that are gone are forgotten.
const REMEMBERED_MAX: usize = 65_536;

/// The VMs and sites that this agent has seen since it started. The event about a removal follows the removal, so the
/// committed state alone is not enough.
#[derive(Default)]
pub(super) struct Subjects {
    /// Each VM's name, and the other site of its replication.
    vms: BTreeMap<VmId, (String, Fqdn)>,
    /// The name of each site.
    sites: BTreeMap<Fqdn, String>,
}

impl Subjects {
    /// Adds the VMs and sites of `state`.
    pub(super) fn remember(&mut self, state: &State) {
        if self.vms.len() + self.sites.len() > REMEMBERED_MAX {
            *self = Self::default();
        }
        let replicas = state.vms.replicas.values().map(|replica| (&replica.vm, &replica.primary));
        let primaries = state.vms.primaries.values().map(|primary| (&primary.vm, &primary.to));
        self.vms.extend(replicas.chain(primaries).map(|(vm, peer)| (vm.id, (vm.name.to_string(), peer.clone()))));
        self.sites.extend(state.peers.iter().map(|(cap, peer)| (cap.clone(), peer.cluster.to_string())));
    }

    /// Returns the name of the VM that `event` is about.
    pub(super) fn vm_name(&self, event: &Event) -> Option<String> {
        self.vms.get(&event.vm?).map(|(name, _)| name.clone())
    }

    /// Returns the sites that `event` names, and those of the VMs that it names.
    pub(super) fn peers(&self, event: &Event) -> BTreeSet<Fqdn> {
        let texts = event.fields.values().chain([&event.message]);
        let words = texts.flat_map(|text| text.split(|c: char| !c.is_ascii_alphanumeric() && !".-".contains(c)));
        let words: BTreeSet<&str> = words.map(|word| word.trim_end_matches('.')).collect();
        let vms = words.iter().filter_map(|word| word.parse::<VmId>().ok()).chain(event.vm);
        let mut peers: BTreeSet<Fqdn> = vms.filter_map(|vm| self.vms.get(&vm)).map(|(_, peer)| peer.clone()).collect();
        peers.extend(self.sites.keys().filter(|cap| words.contains(cap.as_str())).cloned());

        // A request has VMs and sites as its user has typed them.
        let typed = |field: &str| event.fields.get(field).into_iter().flat_map(|list| list.split(','));
        let selectors: Vec<&str> = typed("vm").chain(typed("vms")).collect();
        let prefixes = selectors.iter().filter_map(|selector| Some(selector.split_once('/')?.0));
        for name in typed("site").chain(typed("keep")).chain(prefixes) {
            let named = self.sites.iter().filter(|(_, site)| site.eq_ignore_ascii_case(name));
            peers.extend(named.map(|(cap, _)| cap.clone()));
        }
        // VMs of several sites can share a name, so a name counts only if nothing has identified the site.
        if peers.is_empty() && !selectors.is_empty() {
            let named = self.vms.values().filter(|(name, _)| selectors.contains(&name.as_str()));
            peers.extend(named.map(|(_, peer)| peer.clone()));
        }
        peers
    }
}
