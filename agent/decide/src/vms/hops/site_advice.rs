//! Adapts the advice about a paired site to those of its VMs that have a third site.

use landfall_api::shapes::next::Need;
use landfall_api::shapes::site::{SiteAction, SiteStep};
use landfall_api::shapes::third_site::{HopRole, VmHops};
use landfall_api::shapes::vm::VmSummary;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::Action;
use landfall_proto::selftest::is_selftest;
use landfall_store::State;

use crate::codes;
use crate::site::summarize_names;
use crate::vms::next_step::{Observed, third_site_step};

/// Returns the most urgent step of the VMs of `peer` whose third site changes the advice. If it does not apply to all
/// of them, its sentence names them and ends with the `usual` advice.
pub fn step_for_peer(
    state: &State,
    vms: &[VmSummary],
    peer: &Fqdn,
    peer_silent: bool,
    usual: Option<&str>,
) -> Option<SiteStep> {
    let is_of_peer = |vm: VmId| state.vm(vm).peer() == Some(peer) && !is_selftest(vm);
    let extended = || vms.iter().filter(|vm| is_of_peer(vm.status.uuid)).filter_map(|vm| Some((vm, vm.hops.as_ref()?)));
    let mut steps = Vec::new();
    for (vm, hops) in extended() {
        let needs_choice = vm.status.has_problem(codes::CHOICE_NEEDED);
        let seen = Observed { peer_silent, needs_choice, hops: Some(hops.clone()), ..Observed::default() };
        steps.extend(third_site_step(state, &state.vm(hops.uuid), &seen).map(|step| (&hops.name, step)));
    }
    let (_, step) = steps.iter().min_by_key(|(_, step)| step.need != Need::Due)?;
    let alike = steps.iter().filter(|(_, other)| other.sentence == step.sentence);
    let names: Vec<String> = alike.map(|(name, _)| (*name).clone()).collect();
    let vm_count = state.vms.primaries.keys().chain(state.vms.replicas.keys()).filter(|vm| is_of_peer(**vm)).count();
    let others = usual.filter(|_| steps.len() < vm_count).map(|usual| format!(". For the other VMs, {usual}"));
    let sentence = match names.len() < vm_count {
        true => format!("{}: {}{}", summarize_names(&names), step.sentence, others.unwrap_or_default()),
        false => step.sentence.clone(),
    };
    // An action stands for one command at this site, which must suit all VMs.
    let all_are =
        |fits: fn(&VmHops) -> bool| peer_silent && names.len() == vm_count && extended().all(|(_, hops)| fits(hops));
    let action = if all_are(|hops| hops.role == HopRole::Far && !hops.near.answers && !hops.far.claims) {
        SiteAction::Failover
    } else if step.need == Need::Waiting && all_are(|hops| hops.role == HopRole::Near && hops.near.claims) {
        SiteAction::Failback
    } else {
        SiteAction::Status
    };
    let advice = (action == SiteAction::Failover).then(|| Action::SiteFailover.of(peer));
    Some(SiteStep { need: step.need, action, sentence, advice })
}
