//! Implements `site adopt`, which makes this site the home of VMs whose home site is permanently lost.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::adoption::{AdoptedVm, SiteAdopt, SiteAdopted};
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::HistoryStep;
use landfall_proto::{Class, Refusal, feature};
use landfall_store::State;

use crate::codes;
use crate::decide::vms::verb::command_of;
use crate::node::levels::known_everywhere;
use crate::node::question;
use crate::site::ask_peer;
use crate::site::commands::{confirm, is_site, listed, resolve_all};
use crate::site::run::batching::in_turns;
use crate::vms::actions::lost_runs::require_run;
use crate::vms::context::AgentContext;

/// Timeout for checking whether the old home site is still reachable.
const DEADLINE: Duration = Duration::from_secs(3);

/// Makes this site the home of the VMs that came from another site.
pub async fn adopt(context: &AgentContext, request: SiteAdopt) -> Result<SiteAdopted, Refusal> {
    let (node, state) = (&context.node, context.node.state());
    known_everywhere(node, "`site adopt`", feature::HISTORY)?;
    let from = the_home(&state, request.site.as_deref())?;
    let except = resolve_all(node, &request.except).await?;
    let vms: Vec<VmId> =
        state.guests().filter(|(vm, home)| **home == from && !except.contains(vm)).map(|(vm, _)| vm).collect();
    state.refuse_run(&from, landfall_proto::model::Goal::Drill)?;
    vms.iter().try_for_each(|vm| state.check_history(*vm, &HistoryStep::Adopt))?;
    if let Some(vm) = vms.iter().find(|vm| state.vm(**vm).is_failed_over())
        && ask_peer(node, &from, &question::runs(*vm), DEADLINE).await.is_ok()
    {
        let remedy = "run `landfall site failback` to move the VMs back. To keep them here, first run `landfall failover \
             reverse` for each VM";
        return Err(Refusal::new(
            Class::Refused,
            codes::OTHER_SITE_ANSWERS,
            format!(
                "cannot adopt the VMs because their home site {from} is reachable and still has their original disks"
            ),
        )
        .remedy(remedy));
    }
    in_turns(vms.iter().map(|vm| require_run(context, &state, *vm)).collect())
        .await
        .into_iter()
        .collect::<Result<(), _>>()?;
    if !request.dry_run {
        confirm(&state, &from, request.name.as_deref(), request.yes)?;
        let commits = vms.iter().map(|vm| node.proposer.commit(command_of(*vm, HistoryStep::Adopt)));
        in_turns(commits.collect()).await.into_iter().try_for_each(|done| done.map(drop))?;
        node.events.record(Happening::info(
            "site_adopted",
            format!("this site adopted the VMs of {from} and is now their home site"),
        ));
    }
    let shown = |vm: VmId| {
        let record = state.vm(vm);
        let replicates_to = record.primary.map(|primary| primary.to.clone());
        Some(AdoptedVm { uuid: vm, name: record.spec()?.name.to_string(), replicates_to })
    };
    Ok(SiteAdopted { vms: vms.into_iter().filter_map(shown).collect(), from })
}

/// Returns the home site that matches `named` or, without a name, the only other home site of VMs running here.
fn the_home(state: &State, named: Option<&str>) -> Result<Fqdn, Refusal> {
    let homes: BTreeSet<&Fqdn> = state.guests().map(|(_, home)| home).collect();
    let mut meant = homes.iter().filter(|home| named.is_none_or(|named| is_site(state, named, home)));
    match (meant.next(), meant.next()) {
        (Some(only), None) => Ok((*only).clone()),
        _ if homes.is_empty() => Err(Refusal::new(
            Class::NotFound,
            codes::NOTHING_TO_ADOPT,
            "there is nothing to adopt because no VM of another site is running here",
        )
        .remedy("first run `landfall site failover SITE` to start the lost site's VMs here")),
        _ => Err(Refusal::invalid(
            "site",
            named.unwrap_or_default(),
            &format!("specify the VMs' home site: {}", listed(homes.into_iter())),
        )),
    }
}
