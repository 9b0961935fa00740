//! `site protect`: the rule that every VM is replicated, also those that come later.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use landfall_api::events::Happening;
use landfall_api::shapes::site::{SiteProtect, SiteProtected, SiteRule, UnprotectedVm};
use landfall_api::shapes::vm::VmEnable;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::{Frequency, Protection, SiteChange};
use landfall_vm::libvirt::replicas::machine_disk::is_disk_of_guest;
use tokio::time::{Instant, sleep};

use super::commands::{resolve_all, the_peer};
use super::{RUNS_SINCE, commit, minutes};
use crate::node::Node;
use crate::node::levels::{check_frequency, known_everywhere};
use crate::node::vm_side::TEST_VM;
use crate::vms::actions::{reaching, relationships};
use crate::vms::parts::Parts;
use crate::vms::status::census::census;

/// Half a day of hourly points, unless the operator says otherwise.
const POINTS: u8 = 12;
/// The minutes after which a new VM is enabled: by then it is installed, or gone again.
const NEW_MINUTES: u64 = 10;
/// How many VMs are enabled at a time.
const AT_ONCE: usize = 8;

pub(super) fn shown(rule: &Protection) -> SiteRule {
    SiteRule { to: rule.to.clone(), frequency_seconds: rule.frequency, recovery_points: rule.recovery_points }
}

/// The VMs of the nodes that answer which have no replica, by name.
pub(super) async fn unprotected(node: &Node) -> Vec<UnprotectedVm> {
    let (census, state) = (census(node).await, node.state());
    let own = census.local.into_values().map(|(_, local)| local).filter(|local| state.vm(local.vm.id).peer().is_none());
    let mut vms: Vec<UnprotectedVm> = own
        .filter(|local| local.fault.as_ref().is_none_or(|fault| fault.code != TEST_VM))
        .map(|local| UnprotectedVm {
            uuid: local.vm.id,
            name: local.vm.name.to_string(),
            bytes: local
                .vm
                .disks
                .iter()
                .filter(|disk| is_disk_of_guest(disk.target.as_str()))
                .fold(0, |sum, disk| sum.saturating_add(disk.bytes)),
            is_exempt: state.site.exempt.contains(&local.vm.id),
            fault: local
                .fault
                .filter(|fault| landfall_proto::Code::of(fault) != Some(landfall_proto::Code::NotMeasured))
                .map(Into::into),
        })
        .collect();
    vms.sort_by(|a, b| (&a.name, a.uuid).cmp(&(&b.name, b.uuid)));
    vms
}

/// Commits the rule, and enables the VMs that exist.
pub async fn protect(parts: &Parts, request: SiteProtect) -> Result<SiteProtected, Refusal> {
    let (node, state) = (&parts.node, parts.node.state());
    known_everywhere(node, "`site protect`", RUNS_SINCE)?;
    let before = state.site.protection.as_ref();
    let named = request.to.as_ref().or(before.map(|rule| &rule.to));
    let rule = Protection {
        to: the_peer(&state, named, "to", |cap| state.primaries.values().any(|primary| primary.to == *cap))?,
        frequency: request.frequency_seconds.or(before.map(|rule| rule.frequency)).unwrap_or(Frequency::FiveMinutes),
        recovery_points: request
            .recovery_points
            .map(|points| points.get())
            .or(before.map(|rule| rule.recovery_points))
            .unwrap_or(POINTS),
    };
    check_frequency(node, &rule.to, rule.frequency)?;
    let (except, mut vms) = (resolve_all(node, &request.except).await?, unprotected(node).await);
    vms.iter_mut().for_each(|vm| vm.is_exempt |= except.contains(&vm.uuid));
    if !request.dry_run {
        for vm in except {
            commit(node, SiteChange::Exempt(vm)).await?;
        }
        commit(node, SiteChange::Protect(Some(rule.clone()))).await?;
        let mut due: Vec<_> = vms.iter_mut().filter(|vm| !vm.is_exempt && vm.fault.is_none()).collect();
        for some in due.chunks_mut(AT_ONCE) {
            let done = join_all(some.iter().map(|vm| enable(parts, &rule, vm.uuid))).await;
            some.iter_mut().zip(done).for_each(|(vm, done)| vm.fault = done.err().map(Into::into));
        }
    }
    let (enabled, unprotected) = vms.into_iter().partition(|vm| !vm.is_exempt && vm.fault.is_none());
    let no_way_home =
        state.permit(&rule.to).err().map(|why| format!("after a failover the VMs could not come home: {why}"));
    let (protection, replicated) = (shown(&rule), state.primaries.len() as u32);
    Ok(SiteProtected { protection, enabled, replicated, unprotected, warnings: no_way_home.into_iter().collect() })
}

async fn enable(parts: &Parts, rule: &Protection, vm: VmId) -> Result<(), Refusal> {
    let request = VmEnable {
        to: rule.to.clone(),
        frequency_seconds: rule.frequency,
        recovery_points: u64::from(rule.recovery_points).try_into()?,
        start_at: None,
        limit: None,
        exclude: Vec::new(),
        take_over: false,
        untracked: false,
        wait_seconds: None,
    };
    reaching::check_data_ports(parts, &vm.into(), &rule.to).await?;
    Box::pin(relationships::enable(parts, &vm.into(), request)).await.map(drop)
}

/// Enables new VMs under the rule, while this node is the owner. One that is refused is tried again as if it were new.
pub(super) async fn protect_new_vms(parts: &Parts) {
    let (node, mut seen) = (&parts.node, BTreeMap::new());
    loop {
        drop(node.consensus.watch_state().wait_for(|state| state.site.protection.is_some()).await);
        node.owning().await;
        let vms = unprotected(node).await;
        seen.retain(|vm, _| vms.iter().any(|found| found.uuid == *vm));
        for vm in vms.iter().filter(|vm| vm.fault.is_none()) {
            let (state, since) = (node.state(), seen.entry(vm.uuid).or_insert_with(Instant::now));
            let rule = state.site.protection.as_ref().filter(|_| state.site.protects(vm.uuid));
            let Some(rule) = rule.filter(|_| since.elapsed() >= minutes(node, NEW_MINUTES)) else { continue };
            *since = Instant::now();
            if let Err(refusal) = enable(parts, rule, vm.uuid).await {
                node.events.record(
                    Happening::warning("vm_unprotected", format!("{} gets no replica: {refusal}", vm.name)).vm(vm.uuid),
                );
            }
        }
        sleep(minutes(node, 1)).await;
    }
}
