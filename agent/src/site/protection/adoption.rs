//! Implements `site adopt`, which makes this site the home of VMs whose home site is permanently lost.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::run::{AdoptedVm, SiteAdopt, SiteAdopted};
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{Action, HistoryStep};
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use crate::codes;
use crate::decide::failover::peer_vm::{PeerVmState, excerpt};
use crate::decide::vms::verb::history_command;
use crate::node::{Node, network::peers, network::rpc};
use crate::site::ask_peer;
use crate::site::commands::resolve_all;
use crate::site::names::{confirm_site, join_caps, names_site};
use crate::vms::actions::lost_instances::ensure_instance_intact;
use crate::vms::context::AgentContext;
use crate::vms::requests::join_bounded;

/// Timeout for checking whether the old home site is still reachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Makes this site the home of the VMs that came from another site.
pub async fn adopt(context: &AgentContext, request: SiteAdopt) -> Result<SiteAdopted, Refusal> {
    let (node, state) = (&context.node, context.node.state());
    let from = pick_home_site(&state, request.site.as_deref())?;
    let except = resolve_all(node, &request.except, Some(&from)).await?;
    let vms: Vec<VmId> = state
        .vm_records()
        .guests()
        .filter(|(vm, home)| **home == from && !except.contains(vm))
        .map(|(vm, _)| vm)
        .collect();
    state.vm_records().refuse_run(&from, landfall_proto::model::Goal::Drill)?;
    vms.iter().try_for_each(|vm| state.check_history(*vm, &HistoryStep::Adopt))?;
    if let Some(vm) = vms.iter().find(|vm| state.vm(**vm).is_failed_over()) {
        check_home_is_lost(node, &from, *vm, request.name.is_some()).await?;
    }
    join_bounded(vms.iter().map(|vm| ensure_instance_intact(context, &state, *vm)).collect())
        .await
        .into_iter()
        .collect::<Result<(), _>>()?;
    if !request.dry_run {
        confirm_site(&state, &from, request.name.as_deref(), request.yes)?;
        let commits = vms.iter().map(|vm| node.proposer.commit(history_command(*vm, HistoryStep::Adopt)));
        join_bounded(commits.collect()).await.into_iter().try_for_each(|result| result.map(drop))?;
        node.events.record(Happening::info(
            "site_adopted",
            format!("this site adopted the VMs of {from} and is now their home site"),
        ));
    }
    let to_adopted = |vm: VmId| {
        let record = state.vm(vm);
        let replicates_to = record.primary().map(|primary| primary.to.clone());
        Some(AdoptedVm { uuid: vm, name: record.spec()?.name.to_string(), replicates_to })
    };
    Ok(SiteAdopted { vms: vms.into_iter().filter_map(to_adopted).collect(), from })
}

/// Fails if `home` answers a question about the failed-over `vm`. A site that refuses the question is up too, but may
/// have been rebuilt without the VMs, so a confirmation by name (`is_named`) gets past it.
async fn check_home_is_lost(node: &Node, home: &Fqdn, vm: VmId, is_named: bool) -> Result<(), Refusal> {
    let answers_error = |message: String| Refusal::new(Class::Refused, codes::OTHER_SITE_ANSWERS, message);
    match peers::query_vm_state(node, home, vm).await {
        PeerVmState::Unreachable => Ok(()),
        PeerVmState::Refused(_) if is_named => Ok(()),
        PeerVmState::Refused(why) => {
            let message = format!(
                "the VMs' home site {home} is up, but refuses this site ({}), so the VMs may be running there too",
                excerpt(&why)
            );
            Err(answers_error(message).field("name").remedy(format!(
                "run `landfall vm list` at {home}, and shut down its copies of these VMs, if it has any; then repeat \
                 this command with --name {home}, which --yes does not replace here"
            )))
        }
        // A site that cannot answer at all, as without a quorum, must not block the adoption.
        PeerVmState::Unknown if ask_peer(node, home, &rpc::runs(vm), PROBE_TIMEOUT).await.is_err() => Ok(()),
        PeerVmState::Running | PeerVmState::Off | PeerVmState::Unknown | PeerVmState::Undetermined(_) => {
            let message = format!(
                "cannot adopt the VMs because their home site {home} is reachable and still has their original disks"
            );
            Err(answers_error(message).remedy(format!(
                "run {} to move the VMs back. To keep them here, first run {} for each VM",
                Action::SiteFailback.bare(),
                Action::Reverse.bare()
            )))
        }
    }
}

/// Returns the home site that matches `named` or, without a name, the only other home site of VMs running here.
fn pick_home_site(state: &State, named: Option<&str>) -> Result<Fqdn, Refusal> {
    let homes: BTreeSet<&Fqdn> = state.vm_records().guests().map(|(_, home)| home).collect();
    let mut matching = homes.iter().filter(|home| named.is_none_or(|named| names_site(state, named, home)));
    match (matching.next(), matching.next()) {
        (Some(only), None) => Ok((*only).clone()),
        _ if homes.is_empty() => Err(Refusal::new(
            Class::NotFound,
            codes::NOTHING_TO_ADOPT,
            "there is nothing to adopt because no VM of another site is running here",
        )
        .remedy(format!("first run {} to start the lost site's VMs here", Action::SiteFailover.of("SITE")))),
        _ => Err(Refusal::invalid(
            "site",
            named.unwrap_or_default(),
            &format!("specify the VMs' home site: {}", join_caps(homes.into_iter())),
        )),
    }
}
