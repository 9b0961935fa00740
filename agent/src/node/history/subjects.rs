//! Finds the other sites that an event concerns. They are stored with the event, because its VM, its run and the site
//! itself may be gone when someone searches for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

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
    /// The state that was remembered last. Its tables share their unchanged rows with the next one.
    previous: Arc<State>,
}

impl Subjects {
    /// Adds the VMs and sites of `state` that have changed since the previous call.
    pub(super) fn remember(&mut self, state: &Arc<State>) {
        if self.vms.len() + self.sites.len() > REMEMBERED_MAX {
            *self = Self::default();
        }
        let previous = std::mem::replace(&mut self.previous, Arc::clone(state));
        let replicas = state.vms.replicas.changed_since(&previous.vms.replicas);
        for vm in replicas.into_iter().chain(state.vms.primaries.changed_since(&previous.vms.primaries)) {
            let subject = state.vm(vm).spec().zip(state.vm(vm).peer());
            self.vms.extend(subject.map(|(spec, peer)| (vm, (spec.name.to_string(), peer.clone()))));
        }
        for (cap, peer) in state.peers.iter() {
            if self.sites.get(cap).is_none_or(|name| name != peer.cluster.as_str()) {
                self.sites.insert(cap.clone(), peer.cluster.to_string());
            }
        }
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
