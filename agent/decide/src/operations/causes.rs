//! Separates root causes from the findings that follow from them, so that operators see the causes first.

use landfall_api::shapes::Utc;
use landfall_api::shapes::doctor::{Level, Problem};
use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, UnixMillis};
use landfall_proto::model::Replica;
use landfall_store::state::State;

use crate::codes;
use crate::failover::peer_vm::excerpt;

/// Returns the finding for a paired site that has been unreachable `since` the given time.
pub fn unreachable_peer_finding(state: &State, cap: &Fqdn, since: UnixMillis) -> Problem {
    let mut remedy =
        "check whether that site is down or only the link is, in which case its VMs are still running".to_owned();
    let can_fail_over = |replica: &Replica| replica.primary == *cap && !state.vm(replica.vm.id).is_failed_over();
    if state.vms.replicas.values().any(can_fail_over) {
        remedy += &format!(". If the site is down, run `landfall site failover {cap}` to start all its VMs here");
    }
    Problem::critical(
        codes::PEER_SILENT,
        cap.to_string(),
        format!("all hosts of the site have been unreachable since {}", Utc(since)),
        remedy,
    )
}

/// Returns the advice for a paired site that is up, but refuses this site.
pub fn refusing_peer_remedy(cap: &Fqdn, is_outdated: bool) -> String {
    if is_outdated {
        return Refusal::INSTALL.to_owned();
    }
    format!(
        "run `landfall peer list` at {cap}; if this site is missing there, pair the sites again, starting with `landfall \
         peer invite --authorize`"
    )
}

/// Returns the finding for a paired site that refuses this site with the error `why`.
pub fn refusing_peer_finding(cap: &Fqdn, why: &Refusal) -> Problem {
    Problem::critical(
        codes::PEER_REFUSES,
        cap.to_string(),
        format!("the site is up, but refuses this site: {}", excerpt(why)),
        refusing_peer_remedy(cap, why.code == codes::OLDER_VERSION),
    )
}

/// Returns `findings` without those that follow from another finding. VMs that may be down come first.
pub fn root_causes(state: &State, findings: &[Problem]) -> Vec<Problem> {
    let subjects_of = |code: &str| {
        findings.iter().filter(|finding| finding.code == code).map(|finding| finding.about.as_str()).collect::<Vec<_>>()
    };
    let (down_hosts, orphaned_vms) = (subjects_of(codes::NODE_DOWN), subjects_of(codes::PRIMARY_SILENT));
    let unreachable_sites =
        [codes::PEER_SILENT, codes::PEER_REFUSES, codes::THIRD_SITE_SILENT].map(subjects_of).concat();
    let waiting_vms = subjects_of(codes::BEHIND_REPLICA);
    let peers = state.peers.values().filter(|peer| unreachable_sites.contains(&peer.list.cap.as_str()));
    let unreachable_hosts: Vec<&str> = peers
        .flat_map(|peer| &peer.list.members)
        .map(|member| member.fqdn.as_str())
        .chain(down_hosts.clone())
        .collect();
    let is_consequence = |finding: &Problem| match finding.code.as_str() {
        codes::UNREACHABLE_CONTROL | codes::UNREACHABLE_DATA | codes::NO_ANSWER => {
            let ends =
                finding.line.clone().map_or_else(|| vec![finding.about.clone()], |line| vec![line.from, line.to]);
            ends.iter().any(|end| unreachable_hosts.contains(&end.as_str()))
        }
        codes::PRIMARY_REFUSES => !subjects_of(codes::PEER_REFUSES).is_empty(),
        codes::RUNS_TWICE => subjects_of(codes::CLAIMED_ELSEWHERE).contains(&finding.about.as_str()),
        codes::THIRD_SITE_SILENT => subjects_of(codes::FORWARDING_LATE).contains(&finding.about.as_str()),
        codes::NODE_DOWN => subjects_of(codes::NODE_TOO_OLD).contains(&finding.about.as_str()),
        codes::QUORUM_AT_RISK => !down_hosts.is_empty(),
        codes::POINT_LATE => orphaned_vms.iter().chain(&waiting_vms).any(|vm| *vm == finding.about),
        _ => false,
    };
    let mut causes: Vec<Problem> = findings.iter().filter(|finding| !is_consequence(finding)).cloned().collect();
    let is_outage = state.failovers().any(|vm| vm.is_failed_over());
    causes.sort_by_key(|finding| match finding.code.as_str() {
        // Without quorum, no other remedy for a failed-over VM works.
        codes::NO_QUORUM if is_outage => 0,
        codes::NODE_TOO_OLD => 0,
        codes::RUNS_TWICE | codes::CLAIMED_ELSEWHERE => 1,
        // The remedies of the other findings would start or keep older data.
        codes::FAILOVER_SUPERSEDED | codes::OUTAGE_MARKED if finding.level == Level::Critical => 1,
        // This finding's remedy starts all affected VMs with one command.
        codes::PEER_SILENT if !orphaned_vms.is_empty() => 2,
        codes::PRIMARY_SILENT | codes::SENDER_SILENT | codes::FAILED_OVER_STOPPED => 3,
        codes::HOLDER_SILENT | codes::RIGHT_UNKNOWN if is_outage => 3,
        _ => 4,
    });
    causes
}
