//! Counts a site's VMs by their protection, their place and their proof, for an overview.

use landfall_api::shapes::display::{Figure, Presence, Tallies};
use landfall_api::shapes::next::Phase;
use landfall_api::shapes::site::SiteStatus;
use landfall_api::shapes::vm::{VmProtection, VmSummary};
use landfall_proto::display::format_duration;
use landfall_store::State;

use super::real_vms;
use crate::site::run_view::format_vm_count;
use crate::vms::condition::site_name;

const PROTECTIONS: [(VmProtection, &str); 8] = [
    (VmProtection::Protected, "protected"),
    (VmProtection::Stale, "not replicating on time"),
    (VmProtection::Local, "protected at this site only"),
    (VmProtection::Elsewhere, "failed over to the other site"),
    (VmProtection::Pending, "not yet protected"),
    (VmProtection::Moving, "moving"),
    (VmProtection::Unprotected, "without a replica"),
    (VmProtection::Unknown, "unknown"),
];

/// Returns the figures of `site`, whose VMs are `vms`.
pub fn tallies(state: &State, site: &SiteStatus, vms: &[VmSummary]) -> Tallies {
    let vms = real_vms(vms);
    let presence = describe_presence(&vms, |vm| vm.condition.here);
    Tallies { presence, vms: protection(site, &vms), rpo: worst_rpo(&vms), proof: proof(state, site, &vms) }
}

/// Says what one site has of `vms`, such as "Runs 3 VMs, stores 2 replicas".
pub(super) fn describe_presence(vms: &[&VmSummary], at_site: fn(&VmSummary) -> Presence) -> String {
    let describe = |presence: Presence| {
        let count = vms.iter().filter(|vm| at_site(vm) == presence).count();
        let those = format_vm_count(count);
        (count > 0).then(|| match presence {
            Presence::Running => format!("runs {those}"),
            Presence::Off => format!("has {those} shut off"),
            Presence::Version => format!("has its own version of {those}"),
            Presence::OldCopy => format!("has the old {} of {those}", if count > 1 { "copies" } else { "copy" }),
            Presence::Replica => format!("stores {count} {}", if count > 1 { "replicas" } else { "replica" }),
            _ => format!("has {those}"),
        })
    };
    let order = [
        Presence::Running,
        Presence::Off,
        Presence::Unobserved,
        Presence::Version,
        Presence::OldCopy,
        Presence::Replica,
    ];
    let text = order.into_iter().filter_map(describe).collect::<Vec<_>>().join(", ");
    text.split_at_checked(1).map_or("No VMs or replicas".to_owned(), |(first, rest)| first.to_uppercase() + rest)
}

fn figure(value: impl Into<String>, detail: impl Into<String>) -> Figure {
    Figure { value: value.into(), at: None, detail: detail.into() }
}

fn protection(site: &SiteStatus, vms: &[&VmSummary]) -> Figure {
    let missing: usize = site.peers.iter().map(|peer| peer.unprotected.len()).sum();
    let counts = PROTECTIONS.map(|(kind, words)| (vms.iter().filter(|vm| vm.protection == kind).count(), words));
    let counts = counts.into_iter().chain([(missing, "at the other site without a replica")]);
    let parts: Vec<_> =
        counts.filter(|(count, _)| *count > 0).map(|(count, words)| format!("{count} {words}")).collect();
    figure((vms.len() + missing).to_string(), if parts.is_empty() { "None yet".to_owned() } else { parts.join(", ") })
}

fn worst_rpo(vms: &[&VmSummary]) -> Figure {
    let replicated = || vms.iter().filter(|vm| vm.condition.is_replicated);
    let Some(worst) = replicated().max_by_key(|vm| vm.condition.rpo_seconds) else {
        return figure("–", "No VM replicates between the sites");
    };
    let value = worst.condition.rpo_seconds.map_or("–".to_owned(), format_duration);
    match replicated().filter(|vm| vm.condition.rpo_seconds.is_none()).count() {
        _ if replicated().any(|vm| vm.status.age_unknown) => figure("Unknown", ""),
        0 => figure(value, format!("What VM “{}” would lose now", worst.status.name)),
        without => figure(value, format!("{} without a known recovery point", format_vm_count(without))),
    }
}

/// The site that runs the VMs does not have the drills. It learns only which VMs have booted.
fn proof(state: &State, site: &SiteStatus, vms: &[&VmSummary]) -> Figure {
    let proven: Vec<_> = vms.iter().filter_map(|vm| vm.status.proven_at).collect();
    if let Some(at) = proven.iter().max() {
        let detail = format!("{} of {} have booted in a drill", proven.len(), format_vm_count(vms.len()));
        return Figure { at: Some(*at), ..figure("", detail) };
    }
    if site.peers.iter().any(|peer| peer.received > 0) {
        return figure("Never run", "A drill proves that the VMs boot");
    }
    let sent = vms.iter().map(|vm| &vm.status).find(|vm| vm.phase == Some(Phase::Sending));
    let place = sent.and_then(|vm| vm.connection_point.as_ref()).map(|cap| site_name(state, cap));
    figure(
        "No boot proven",
        format!("Drills and their results are at {}", place.as_deref().unwrap_or("the replica site")),
    )
}
