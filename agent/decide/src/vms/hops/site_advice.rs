//! Adapts the advice about a paired site to those of its VMs that have a third site.

use landfall_api::shapes::doctor::Problem;
use landfall_api::shapes::next::Need;
use landfall_api::shapes::site::{SiteAction, SiteStatus, SiteStep};
use landfall_api::shapes::third_site::{HopRole, VmHops};
use landfall_api::shapes::vm::VmStatus;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::selftest::is_selftest;
use landfall_store::State;

use super::Assessment;
use crate::codes;
use crate::site::{next_site_step, summarize_names};
use crate::vms::next_step::{Observed, third_site_step};

/// Returns the most urgent step of the VMs of `peer` whose third site changes the advice. If it does not apply to all
/// of them, its sentence names them and ends with the `usual` advice.
fn step_for_peer(
    state: &State,
    (assessments, vms): (&[Assessment], &[VmStatus]),
    (peer, peer_silent): (&Fqdn, bool),
    usual: Option<&str>,
) -> Option<SiteStep> {
    let is_of_peer = |vm: VmId| state.vm(vm).peer() == Some(peer) && !is_selftest(vm);
    let has_note = |vm: &&VmStatus| vm.health_details.iter().any(|detail| detail.code == codes::CHOICE_NEEDED);
    let unchosen: Vec<VmId> = vms.iter().filter(has_note).map(|vm| vm.uuid).collect();
    let mut steps = Vec::new();
    for Assessment { hops, .. } in assessments.iter().filter(|each| is_of_peer(each.hops.uuid)) {
        let needs_choice = unchosen.contains(&hops.uuid);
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
    let all_are = |fits: fn(&VmHops) -> bool| {
        let mut own = assessments.iter().map(|each| &each.hops).filter(|hops| is_of_peer(hops.uuid));
        peer_silent && names.len() == vm_count && own.all(fits)
    };
    let action = if all_are(|hops| hops.role == HopRole::Far && !hops.near.answers && !hops.far.claims) {
        SiteAction::Failover
    } else if step.need == Need::Waiting && all_are(|hops| hops.role == HopRole::Near && hops.near.claims) {
        SiteAction::Failback
    } else {
        SiteAction::Status
    };
    Some(SiteStep { need: step.need, action, sentence })
}

/// Replaces the next steps in `status` that a third site changes.
pub fn amend_site_steps(state: &State, assessments: &[Assessment], vms: &[VmStatus], status: &mut SiteStatus) {
    for peer in status
        .peers
        .iter_mut()
        .filter(|peer| state.vm_records().active_real_runs().all(|(_, run)| run.peer != peer.cap))
    {
        let usual = peer.next.as_ref().filter(|usual| usual.need != Need::Optional);
        let (site, sentence) = ((&peer.cap, peer.silent_since.is_some()), usual.map(|usual| usual.sentence.as_str()));
        if let Some(step) = step_for_peer(state, (assessments, vms), site, sentence) {
            peer.next = Some(step);
        }
    }
    status.next = next_site_step(state, &status.peers, &status.unprotected);
}

/// Replaces the remedy for an unreachable site in `findings` if a third site changes it.
pub fn amend_remedies(state: &State, assessments: &[Assessment], vms: &[VmStatus], findings: &mut [Problem]) {
    for finding in findings.iter_mut().filter(|finding| finding.code == codes::PEER_SILENT) {
        let Some(peer) = state.peers.keys().find(|cap| cap.as_str() == finding.about) else { continue };
        if let Some(step) = step_for_peer(state, (assessments, vms), (peer, true), Some(finding.remedy.as_str())) {
            finding.remedy = step.sentence;
        }
    }
}
