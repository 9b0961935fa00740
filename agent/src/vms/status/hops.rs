//! Collects the status of both hops of the VMs that have a third site.

use landfall_api::shapes::third_site::VmHops;
use landfall_proto::extension::ClaimReport;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_store::State;

use crate::decide::vms::hops::{HopFacts, VIEW_AGE_MAX, assess};
use crate::vms::context::AgentContext;
use crate::vms::extension::answers::own_reports;
use crate::vms::extension::claims::recent_views;

/// Returns the hops of every VM that has a third site, sorted by name. Sends no request if there is none.
pub(crate) async fn list(context: &AgentContext) -> Vec<VmHops> {
    let vms: Vec<VmId> = context.node.state().vm_records().extensions().map(|(vm, _)| vm).collect();
    if vms.is_empty() {
        return Vec::new();
    }
    let (views, reports) = tokio::join!(Box::pin(recent_views(context)), Box::pin(own_reports(context, &vms)));
    let (state, now) = (context.node.state(), context.node.outside.clock.wall());
    let assess_vm = |report: &ClaimReport| {
        let (vm, captured_at, forwarder_error) = (report.vm, report.captured_at, report.fault.as_ref());
        assess(HopFacts { state: &state, vm, views: &views, captured_at, forwarder_error, now })
    };
    let mut all: Vec<VmHops> = reports.iter().filter_map(assess_vm).collect();
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all
}

/// Returns the hops of `vm` from the answers that this host already has, so that no failover waits for a dead site.
/// `captured_at` is the time of the newest point at this site.
pub(super) fn known(
    context: &AgentContext,
    state: &State,
    vm: VmId,
    captured_at: Option<UnixMillis>,
) -> Option<VmHops> {
    state.vm(vm).extension()?;
    let saved = context.monitor.lock().site_views.clone();
    let views = saved.filter(|(asked_at, _)| asked_at.elapsed() < VIEW_AGE_MAX).map(|(_, views)| views);
    let (views, now) = (views.unwrap_or_default(), context.node.outside.clock.wall());
    assess(HopFacts { state, vm, views: &views, captured_at, forwarder_error: None, now })
}
