//! Asks for the networks of primary sites whose VMs would meet on one network of this site.

use std::collections::BTreeMap;

use landfall_api::shapes::doctor::Problem;
use landfall_proto::display::shell_word;
use landfall_proto::id::Fqdn;
use landfall_store::State;
use landfall_store::state::SiteNetworks;

use super::summarize_names;
use crate::codes;

/// Returns a problem for each site that has no networks of its own, and wants one that another site wants or has.
pub fn findings(state: &State) -> Vec<Problem> {
    let sites = state.vm_records().site_networks();
    sites.iter().filter(|(_, own)| !own.is_configured).filter_map(|(site, own)| finding(site, own, &sites)).collect()
}

/// The problem names no other site, because it can appear in a report for `site` (invariant R27).
fn finding(site: &Fqdn, own: &SiteNetworks, sites: &BTreeMap<&Fqdn, SiteNetworks>) -> Option<Problem> {
    let others = || sites.iter().filter(|(other, _)| **other != site).map(|(_, networks)| networks);
    let joined_where = |fits: fn(&SiteNetworks, &String) -> bool| {
        Vec::from_iter(own.joined.iter().filter(|name| others().any(|other| fits(other, name))).cloned())
    };
    let withheld = Vec::from_iter(own.wanted.difference(&own.joined).cloned());
    let shared = joined_where(|other, name| other.joined.contains(name));
    let common = joined_where(|other, name| other.wanted.contains(name));
    let (names, consequence) = if !withheld.is_empty() {
        (withheld, "which another site had first, so their adapters would stay disconnected in a failover")
    } else if !shared.is_empty() {
        (shared, "which they would share with another site's VMs after a failover")
    } else {
        (common, "as another site's do, and would join this site's own network of that name in a failover")
    };
    let mapping = Vec::from_iter(own.wanted.iter().map(|name| format!("{name}=NETWORK"))).join(",");
    let remedy = format!(
        "give the site its own networks with `landfall authorization add {site} --networks {}`; to allow it any \
         network, even another site's, use `--networks any`",
        shell_word(&mapping)
    );
    let message = format!("the site's VMs use {}, {consequence}", summarize_names(&names));
    (!names.is_empty()).then(|| Problem::warning(codes::NETWORKS_NOT_SET, site, message, remedy).with_peer(site))
}
