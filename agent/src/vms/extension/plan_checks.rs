//! Asks a VM's third site before a failover, move or failback. Its silence is only a warning, and delays little.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::extension::{ExtensionAnswer, ExtensionRequest};
use landfall_proto::id::{Fqdn, VmId};
use landfall_store::state::CascadeRole;

use super::claims::ask_afresh;
use super::{answers, ask_site};
use crate::decide::vms::claims::{self, PlanCheck, SiteView};
use crate::node::Node;

/// How long Near may take to find out whether Home answers it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks the other replica site of each of `vms` that has one, before an unplanned failover. Also returns whether
/// that site reaches Home although this site does not. Home is asked separately, as with two sites.
pub(crate) async fn ask_replica_sites(node: &Node, vms: &[VmId]) -> (BTreeMap<VmId, (Fqdn, SiteView)>, bool) {
    let state = node.state();
    let home_of = |vm: VmId| state.vm(vm).extension().map(|row| &row.cascade.home);
    let is_replica_site = |vm: &VmId| state.vm(*vm).cascade_role().is_some_and(|role| role != CascadeRole::Home);
    let ids: Vec<VmId> = vms.iter().copied().filter(is_replica_site).collect();
    let mut views = ask_afresh(node, &ids, |vm, site| home_of(vm) != Some(site)).await;
    views.retain(|(vm, _), view| view.report.is_ok() || state.vm(*vm).live_cascade().is_some());
    // All VMs of a plan have the same Home, so one answer serves.
    let at_far = views
        .iter()
        .find(|((vm, _), view)| view.report.is_ok() && state.vm(*vm).cascade_role() == Some(CascadeRole::Far));
    let is_home_heard = match at_far.and_then(|((vm, near), _)| Some((*vm, near, home_of(*vm)?))) {
        Some((vm, near, home)) => {
            let question = ask_site(node, near, ExtensionRequest::ReachesHome(vm), PROBE_TIMEOUT);
            tokio::join!(question, answers::reaches(node, home)) == (Ok(ExtensionAnswer::ReachesHome(true)), false)
        }
        None => false,
    };
    (views.into_iter().map(|((vm, other), view)| (vm, (other, view))).collect(), is_home_heard)
}

/// Checks that `vms` may move between this site and `peer`, or that `peer` may become their destination. VMs without a
/// third site get no entry.
pub(crate) async fn check_transfers(node: &Node, vms: &[VmId], peer: &Fqdn) -> Vec<(VmId, PlanCheck)> {
    let state = node.state();
    let views = ask_afresh(node, vms, |_, site| site != peer && state.peers.contains(site)).await;
    let check = |((vm, third), view): ((VmId, Fqdn), SiteView)| {
        let is_relevant = view.report.is_ok() || state.vm(vm).live_cascade().is_some();
        is_relevant.then_some((vm, claims::check_transfer(&state.vm(vm).extension()?.cascade.home, &third, &view)))
    };
    views.into_iter().filter_map(check).collect()
}
