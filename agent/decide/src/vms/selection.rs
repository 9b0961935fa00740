//! Decides which site or VM a command names, as in `Acme` or `Acme/db`, and which site a VM belongs to.

use std::collections::{BTreeMap, BTreeSet};

use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use super::condition::known_site_name;
use crate::codes;

/// The maximum number of VMs listed in the error for an ambiguous name. `vm list` shows all of them.
const CHOICES_MAX: usize = 8;

fn is_same_name(text: &str, name: &str) -> bool {
    text.trim().trim_end_matches('.').eq_ignore_ascii_case(name)
}

/// Returns true if `text` is the name of the site `cap`, or its client access point (CAP), the name that other sites
/// connect to.
pub fn names_site(state: &State, text: &str, cap: &Fqdn) -> bool {
    is_same_name(text, cap.as_str())
        || known_site_name(state, cap).is_some_and(|name| is_same_name(text, name.as_str()))
}

/// Returns the site that `text` names unambiguously: this one, a paired one, or one whose replicas are here.
pub fn find_site<'a>(state: &'a State, text: &str) -> Option<&'a Fqdn> {
    let sites = || state.vm_records().known_sites().into_iter().chain(state.cap());
    // A match by CAP takes precedence, because a peer can choose any name for itself.
    let by_cap = sites().find(|cap| is_same_name(text, cap.as_str()));
    let by_name: Vec<&Fqdn> = sites().filter(|cap| names_site(state, text, cap)).collect();
    by_cap.or(by_name.first().copied().filter(|_| by_name.len() == 1))
}

/// Returns the name of the site `cap` if that selects it, and otherwise the CAP.
fn site_argument(state: &State, cap: &Fqdn) -> String {
    let name = known_site_name(state, cap).filter(|name| find_site(state, name.as_str()) == Some(cap));
    name.map_or_else(|| cap.to_string(), ToString::to_string)
}

/// Returns the site that `vm` belongs to, wherever it runs now.
pub fn owner(state: &State, vm: VmId) -> Option<&Fqdn> {
    let record = state.vm(vm);
    let sender = record.replica().filter(|_| !record.is_home()).map(|replica| &replica.primary);
    record.home().or(sender).or(state.cap())
}

/// Like [`owner`], for the VM of a replica's folder. The state says nothing about one that is no longer replicated.
pub fn replica_owner(state: &State, vm: VmId) -> Option<&Fqdn> {
    state.vm(vm).spec().and(owner(state, vm))
}

/// Returns true if `vm` belongs to `site`, or replicates to or from it, also by way of a third site.
pub fn involves(state: &State, vm: VmId, site: &Fqdn) -> bool {
    let is_in_cascade = state.vm(vm).extension().is_some_and(|row| row.cascade.sites().contains(&site));
    owner(state, vm) == Some(site) || state.vm(vm).peer() == Some(site) || is_in_cascade
}

/// Returns the names that a list shows for the `owners` of its VMs: none for a single owner, or for a pair of sites.
pub fn listed_names<'a>(state: &State, owners: impl Iterator<Item = &'a Fqdn>) -> BTreeMap<Fqdn, String> {
    let owners: BTreeSet<&Fqdn> = owners.collect();
    if owners.len() < 2 || state.vm_records().known_sites().len() < 2 {
        return BTreeMap::new();
    }
    owners.into_iter().map(|cap| (cap.clone(), site_argument(state, cap))).collect()
}

/// Fails if a command that names no site could mean more than one of `sites`.
pub fn refuse_several<'a>(sites: impl Iterator<Item = &'a Fqdn>) -> Result<(), Refusal> {
    let sites: BTreeSet<&str> = sites.map(Fqdn::as_str).collect();
    if sites.len() < 2 {
        return Ok(());
    }
    let message = format!("this command could apply to {} sites, and does not say to which", sites.len());
    let remedy = format!("specify the other site with --peer: {}", Vec::from_iter(sites).join(", "));
    Err(Refusal::new(Class::Usage, codes::AMBIGUOUS_PEER, message).field("peer").remedy(remedy))
}

/// A VM that a command may name.
#[derive(Clone, Copy, Debug)]
pub struct Candidate<'a> {
    /// The VM's UUID.
    pub id: VmId,
    /// One of the VM's names.
    pub name: &'a str,
    /// The site that the VM belongs to, if that is known.
    pub site: Option<&'a Fqdn>,
}

/// Finds the VM that `selector` names. If several have the name, the command's `peer` decides. `describe` identifies
/// a VM in the error, if even `SITE/NAME` would not.
pub fn select(
    state: &State,
    selector: &VmSelector,
    vms: &[Candidate<'_>],
    peer: Option<&Fqdn>,
    describe: impl Fn(VmId) -> String,
) -> Result<VmId, Refusal> {
    let text = selector.to_string();
    let parts = text.split_once('/').filter(|(_, name)| !name.is_empty() && vms.iter().all(|vm| vm.name != text));
    let name = parts.map_or(text.as_str(), |(_, name)| name);
    // The site of a former replica may no longer be known, so any CAP is accepted.
    let site = parts.and_then(|(site, _)| find_site(state, site).cloned().or_else(|| site.parse::<Fqdn>().ok()));
    let in_scope = || vms.iter().filter(|vm| parts.is_none() || (site.is_some() && vm.site == site.as_ref()));
    let refusal = match name.parse::<VmSelector>()?.resolve(in_scope().map(|vm| (vm.id, vm.name))) {
        Ok(vm) => return Ok(vm),
        Err(refusal) if refusal.code == codes::AMBIGUOUS_NAME => refusal,
        Err(refusal) => return Err(Refusal { message: Refusal::not_found("vm", &text).message, ..refusal }),
    };
    let namesakes: BTreeMap<VmId, &Candidate<'_>> =
        in_scope().filter(|vm| vm.name == name).map(|vm| (vm.id, vm)).collect();
    let mut of_peer =
        namesakes.values().filter(|vm| peer.is_some_and(|site| vm.site == Some(site) || involves(state, vm.id, site)));
    if let (Some(only), None) = (of_peer.next(), of_peer.next()) {
        return Ok(only.id);
    }
    let is_unique = |site: &&Fqdn| namesakes.values().filter(|vm| vm.site == Some(*site)).count() == 1;
    let choices = namesakes.values().take(CHOICES_MAX).map(|vm| match vm.site.filter(is_unique) {
        Some(site) => format!("{}/{name}", site_argument(state, site)),
        None => describe(vm.id),
    });
    Err(refusal.remedy(format!("specify the VM with its site, or by its UUID: {}", Vec::from_iter(choices).join("; "))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vms::two_sites_tests::{founded, name, pair};

    fn hub() -> State {
        let mut state = founded("hub");
        pair(&mut state, &founded("acme"));
        pair(&mut state, &founded("bakery"));
        state
    }

    fn id(number: u128) -> VmId {
        VmId(uuid::Uuid::from_u128(number))
    }

    #[test]
    fn site_or_peer_chooses_among_vms_of_the_same_name() {
        let (state, [acme, bakery]) = (hub(), ["acme.test", "bakery.test"].map(name::<Fqdn>));
        let vms = [(1, "db", &acme), (2, "db", &bakery), (3, "web", &acme), (4, "acme/web", &bakery)];
        let vms = vms.map(|(number, name, site)| Candidate { id: id(number), name, site: Some(site) });
        let find = |text: &str, peer| select(&state, &name(text), &vms, peer, |vm| vm.to_string());
        assert_eq!(find("ACME/db", None), Ok(id(1)));
        assert_eq!(find("Bakery.Test/db", None), Ok(id(2)));
        assert_eq!(find("db", Some(&bakery)), Ok(id(2)));
        assert_eq!(find("acme/db", Some(&bakery)), Ok(id(1)));
        assert_eq!(find("acme/web", None), Ok(id(4)), "a VM's own name comes first");
        assert!(find("db", None).unwrap_err().remedy.unwrap().ends_with(": acme/db; bakery/db"));
        for absent in ["bakery/web", "nobody/db", "hub/db", "acme/", "/db"] {
            let refusal = find(absent, None).unwrap_err();
            assert!(refusal.class == Class::NotFound && refusal.message.contains(absent), "{refusal}");
        }
    }

    #[test]
    fn lists_name_sites_only_if_there_are_several_beyond_a_pair() {
        let [own, acme] = ["hub.test", "acme.test"].map(name::<Fqdn>);
        assert_eq!(listed_names(&hub(), [&own, &acme].into_iter())[&acme], "acme");
        assert!(listed_names(&hub(), [&acme, &acme].into_iter()).is_empty());
        let mut paired = founded("hub");
        pair(&mut paired, &founded("acme"));
        assert!(listed_names(&paired, [&own, &acme].into_iter()).is_empty());
    }
}
