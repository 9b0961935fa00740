//! Finds the problems that follow from others, so that operators see each cause once, and see it first.

use std::collections::{BTreeMap, BTreeSet};

use landfall_api::shapes::doctor::{Level, Problem};
use landfall_api::shapes::next::Need;
use landfall_api::shapes::site::{SiteAction, SiteStatus, SiteStep};
use landfall_store::State;

use crate::codes;
use crate::site::readiness::MISSING;
use crate::site::summarize_names;

/// How the subject of a cause relates to that of its consequence.
#[derive(Clone, Copy)]
enum Scope {
    /// They are the same.
    Subject,
    /// The cause is about the other site that the consequence concerns.
    Peer,
    /// The cause is about a host at either end of the consequence's link, or about that host's site.
    LinkEnd,
    /// Any.
    Site,
}

const LINK_FAULTS: &[&str] = &[codes::UNREACHABLE_CONTROL, codes::UNREACHABLE_DATA, codes::NO_ANSWER];

/// Consequences, and the problems that explain them. A consequence does not alert, so its cause must if it would.
const RULES: [(&[&str], Scope, &[&str]); 11] = [
    (
        LINK_FAULTS,
        Scope::LinkEnd,
        &[codes::NODE_DOWN, codes::PEER_SILENT, codes::PEER_REFUSES, codes::THIRD_SITE_SILENT],
    ),
    (&[codes::PRIMARY_REFUSES], Scope::Site, &[codes::PEER_REFUSES]),
    (&[codes::RUNS_TWICE], Scope::Subject, &[codes::CLAIMED_ELSEWHERE]),
    (&[codes::THIRD_SITE_SILENT], Scope::Subject, &[codes::FORWARDING_LATE]),
    (&[codes::NODE_DOWN], Scope::Subject, &[codes::NODE_TOO_OLD]),
    (&[codes::QUORUM_AT_RISK], Scope::Site, &[codes::NODE_DOWN]),
    (&[codes::POINT_LATE], Scope::Subject, &[codes::PRIMARY_SILENT, codes::BEHIND_REPLICA]),
    (&[codes::POINT_LATE, codes::CYCLES_MISSED], Scope::Subject, &[codes::CANNOT_SEND]),
    (&[codes::CANNOT_SEND], Scope::Peer, &[codes::PEER_SILENT]),
    (&[codes::PEER_REMOVED, codes::REPLICATION_ENDED], Scope::Peer, &[codes::REPLICAS_UNPAIRED]),
    (MISSING, Scope::Subject, &[codes::MISSING_HERE]),
];

/// Sets the cause of each of the `problems` that another one explains, and returns the others in the order in which to
/// fix them. VMs that may be down come first.
pub fn explain(state: &State, problems: &mut [Problem]) -> Vec<Problem> {
    // VMs of different sites can have the same name.
    let subject = |problem: &Problem| match (&problem.vms[..], &problem.peer) {
        ([vm], Some(peer)) if peer.as_str() != problem.about => vm.to_string(),
        _ => problem.about.clone(),
    };
    let mut subjects = BTreeMap::<String, BTreeSet<String>>::new();
    problems.iter().for_each(|problem| _ = subjects.entry(problem.code.clone()).or_default().insert(subject(problem)));
    let site_of = |host: &str| {
        let mut lists = state.peers.values().map(|peer| &peer.list);
        lists
            .find(|list| list.members.iter().any(|member| member.fqdn.as_str() == host))
            .map(|list| list.cap.to_string())
    };
    let explains = |cause: &str, scope, problem: &Problem| {
        subjects.get(cause).is_some_and(|about| match scope {
            Scope::Subject => about.contains(&subject(problem)),
            Scope::Peer => problem.peer.as_ref().is_some_and(|peer| about.contains(peer.as_str())),
            Scope::LinkEnd => {
                problem.hosts().any(|end| about.contains(end) || site_of(end).is_some_and(|site| about.contains(&site)))
            }
            Scope::Site => true,
        })
    };
    for problem in problems.iter_mut() {
        let mut rules = RULES.iter().filter(|(consequences, ..)| consequences.contains(&problem.code.as_str()));
        let cause = rules.find_map(|(_, scope, causes)| causes.iter().find(|cause| explains(cause, *scope, problem)));
        problem.cause = cause.map(|cause| (*cause).to_owned());
    }
    let mut causes: Vec<Problem> = problems.iter().filter(|problem| problem.cause.is_none()).cloned().collect();
    let is_outage = state.failovers().any(|vm| vm.is_failed_over());
    causes.sort_by_key(|problem| match problem.code.as_str() {
        // Without quorum, no other remedy for a failed-over VM works.
        codes::NO_QUORUM if is_outage => 0,
        codes::NODE_TOO_OLD => 0,
        codes::RUNS_TWICE | codes::CLAIMED_ELSEWHERE => 1,
        // The remedies of the other problems would start or keep older data.
        codes::FAILOVER_SUPERSEDED | codes::OUTAGE_MARKED if problem.level == Level::Critical => 1,
        // This problem's remedy starts all affected VMs with one command.
        codes::PEER_SILENT if subjects.contains_key(codes::PRIMARY_SILENT) => 2,
        codes::PRIMARY_SILENT | codes::SENDER_SILENT | codes::FAILED_OVER_STOPPED => 3,
        codes::HOLDER_SILENT | codes::RIGHT_UNKNOWN if is_outage => 3,
        _ => 4,
    });
    causes
}

/// Joins the `causes` that differ only in their VM, so that each is one line however many VMs it affects.
pub fn summarize(site: &SiteStatus, causes: &[Problem]) -> Vec<Problem> {
    let (mut groups, mut positions) = (Vec::<Vec<&Problem>>::new(), BTreeMap::new());
    for problem in causes {
        // One code can have several causes, which their remedies tell apart.
        let key = match problem.vms[..] {
            [vm] => {
                let is_name = |word: &&str| *word == problem.about || *word == vm.to_string();
                let words: Vec<&str> = problem.remedy.split([' ', '`']).filter(|word| !is_name(word)).collect();
                Ok((problem.level, &problem.code, &problem.peer, words))
            }
            _ => Err(groups.len()),
        };
        let position = *positions.entry(key).or_insert(groups.len());
        match groups.get_mut(position) {
            Some(group) => group.push(problem),
            None => groups.push(vec![problem]),
        }
    }
    // An unreachable site's own problem speaks for its VMs. A single VM keeps its line, which has its data loss.
    let is_site_silent =
        |vm: &Problem| causes.iter().any(|site| site.code == codes::PEER_SILENT && site.peer == vm.peer);
    groups.retain(
        |group| !matches!(group[..], [first, _, ..] if first.code == codes::PRIMARY_SILENT && is_site_silent(first)),
    );
    groups.iter().map(|group| join(site, group)).collect()
}

/// Joins all `advice` with `code` into one line. Its message names the VMs, because advice is shown without a subject.
pub fn join_advice(site: &SiteStatus, advice: &[Problem], code: &str) -> Option<Problem> {
    let group: Vec<&Problem> = advice.iter().filter(|problem| problem.code == code).collect();
    let joined = (!group.is_empty()).then(|| join(site, &group))?;
    Some(Problem { message: format!("{}: {}", joined.about, joined.message), ..joined })
}

fn join(site: &SiteStatus, group: &[&Problem]) -> Problem {
    let first = group[0];
    let mut names: Vec<String> = group.iter().map(|problem| problem.about.clone()).collect();
    let mut joined = Problem { vms: group.iter().flat_map(|problem| problem.vms.clone()).collect(), ..first.clone() };
    names.dedup();
    joined.about = summarize_names(&names);
    if group.iter().any(|other| other.message != first.message) {
        joined.message = format!("for example {}: {}", first.about, first.message);
    }
    if group.iter().any(|other| other.remedy != first.remedy) {
        // One failback settles the old copies of all VMs.
        let peer = site.peers.iter().find(|peer| Some(&peer.cap) == first.peer.as_ref());
        let step = peer.and_then(|peer| peer.next.as_ref());
        let is_failback = |step: &&SiteStep| step.action == SiteAction::Failback && step.need == Need::Due;
        match step.filter(is_failback).filter(|_| first.code == codes::BRANCHED) {
            Some(step) => (joined.remedy, joined.action) = (step.sentence.clone(), step.advice.clone()),
            None => joined.remedy = format!("for {}, and likewise for the others: {}", first.about, first.remedy),
        }
    }
    joined
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::VmId;

    use super::*;
    use crate::vms::two_sites_tests::name;

    fn of_vm(number: u128, code: &str, remedy: &str) -> Problem {
        let vm = format!("vm{number}");
        let problem = Problem::critical(code, &vm, "why", remedy.replace("VM", &vm)).with_peer(&name("home.test"));
        Problem { vms: vec![VmId(uuid::Uuid::from_u128(number))], ..problem }
    }

    fn lines(causes: &[Problem]) -> Vec<String> {
        let summary = summarize(&SiteStatus::default(), causes).into_iter();
        summary.map(|line| format!("{}: {}", line.about, line.remedy)).collect()
    }

    #[test]
    fn vms_share_a_line_only_if_their_remedies_are_alike() {
        let resync = |number| of_vm(number, codes::CANNOT_SEND, "run `landfall vm resync VM`");
        assert_eq!(
            lines(&[resync(1), of_vm(2, codes::CANNOT_SEND, "mount the disk"), resync(3)]),
            ["vm1, vm3: for vm1, and likewise for the others: run `landfall vm resync vm1`", "vm2: mount the disk"]
        );
    }

    #[test]
    fn unreachable_site_is_one_line_with_all_its_vms() {
        let site = Problem::critical(codes::PEER_SILENT, "home.test", "why", "check").with_peer(&name("home.test"));
        let [one, other] = [1, 2].map(|number| of_vm(number, codes::PRIMARY_SILENT, "start VM"));
        assert_eq!(lines(&[site, one, other]), ["home.test: check"]);
    }
}
