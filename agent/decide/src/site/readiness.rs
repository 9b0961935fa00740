//! Decides whether one site could take over from another. This is the only source of readiness verdicts.

use std::collections::{BTreeMap, BTreeSet};

use landfall_api::shapes::doctor::{Level, Problem};
use landfall_api::shapes::next::Phase;
use landfall_api::shapes::run::RunState;
use landfall_api::shapes::site::{Readiness, SitePeer, Verdict};
use landfall_api::shapes::vm::{ReplicationState, VmStatus};
use landfall_proto::display::format_duration;
use landfall_proto::id::Fqdn;
use landfall_proto::message::reading::Note;
use landfall_proto::model::{Action, Advice};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_vm::launching::Starter;

use super::left_off::is_long_off;
use super::next_step::for_peer;
use super::run_view::format_vm_count;
use super::summarize_names;
use crate::assessment::SiteFacts;
use crate::codes;

#[cfg(test)]
mod tests;

/// The obstacles that only the replica site can see. No others are sent to the primary site, or accepted by it.
const SHARED_CODES: [&str; 9] = [
    codes::SITE_TOO_SMALL,
    codes::ROOM_SHORT,
    codes::MISSING_HERE,
    codes::VM_CRITICAL,
    codes::DRILL_FAILED,
    codes::DRILL_OVERDUE,
    codes::FIRMWARE_STATE_LOST,
    codes::RECOVERY_KEY_NEEDED,
    codes::PARTS_UNTRIED,
];
/// The reasons that follow from a preflight check's notes and only make a takeover uncertain: the reason's code, the
/// start of its message, and the codes of the notes.
const BOOT_RISKS: [(&str, &str, &[&str]); 3] = [
    (
        codes::FIRMWARE_STATE_LOST,
        "a failover would lose the UEFI variables or the TPM state of",
        &[codes::UEFI_VARIABLES_LEFT_OUT, codes::TPM_LEFT_OUT, codes::TPM_STATE_MISSING, codes::SECRET_MISSING],
    ),
    (
        codes::RECOVERY_KEY_NEEDED,
        "after a failover, BitLocker may ask for the recovery key of",
        &[codes::RECOVERY_KEY_NEEDED, codes::TPM_LEFT_OUT, codes::TPM_STATE_MISSING, codes::SECRET_MISSING],
    ),
    (codes::PARTS_UNTRIED, "only a real failover can try the whole definition of", &[codes::PARTS_UNTRIED]),
];
/// The notes that keep a VM from starting as it is defined.
pub(crate) const MISSING: &[&str] = &[codes::ADAPTER_UNCONNECTED, codes::UNTRUSTED_DEFINITION, codes::FILE_MISSING];
/// The remedy of a reason whose details are problems of their own.
const ASK_DOCTOR: &str = "run `landfall doctor` for the cause";
/// How many characters of another site's message are shown.
const PEER_MESSAGE_MAX: usize = 300;
/// For how many days a drill proves that a VM boots. Guests and hosts change, so a quarterly drill is the minimum.
const PROOF_DAYS: u64 = 90;
const DAY_MS: u64 = 24 * 3600 * 1000;

/// The obstacles that each replica site reported, or `None` if it was asked and did not answer.
pub type PeerObstacles = BTreeMap<Fqdn, Option<Vec<Refusal>>>;

/// Returns true if `note` predicts trouble at a takeover. Hosts report such notes without being asked about the VM.
pub fn affects_verdict(note: &Note) -> bool {
    BOOT_RISKS.iter().flat_map(|(.., causes)| *causes).chain(MISSING).any(|code| *code == note.code)
}

/// Selects the reasons of `verdict` that its primary site cannot see for itself.
pub fn shared_obstacles(verdict: Readiness) -> Vec<Refusal> {
    let share = |reason: Problem| {
        let code = SHARED_CODES.into_iter().find(|code| *code == reason.code)?;
        // The local message may name paths, and the VMs of a third site.
        let message = if code == codes::ROOM_SHORT {
            "the replica storage is low on disk space".to_owned()
        } else {
            reason.message
        };
        Some(Refusal::new(Class::Refused, code, message))
    };
    verdict.reasons.into_iter().filter_map(share).collect()
}

/// The inputs to the readiness verdicts.
#[derive(Clone, Copy, Debug)]
pub struct ReadinessInputs<'a> {
    /// The committed state.
    pub state: &'a State,
    /// The facts about the site.
    pub facts: &'a SiteFacts,
    /// The problems that have been found so far, which may explain a reason.
    pub problems: &'a [Problem],
}

/// Completes the message of `reason` with the VMs' `names`. Returns `None` if there are no such VMs.
fn for_vms<'a>(reason: Problem, names: impl Iterator<Item = &'a String>) -> Option<Problem> {
    let names: Vec<String> = names.cloned().collect();
    let message = format!("{} {}", reason.message, summarize_names(&names));
    (!names.is_empty()).then_some(Problem { message, ..reason })
}

/// Returns the start of a sentence about VMs, such as "web has" or "db, web have".
fn format_names_with_verb(names: &[String]) -> String {
    format!("{} {}", summarize_names(names), if names.len() == 1 { "has" } else { "have" })
}

impl ReadinessInputs<'_> {
    fn vms(&self) -> impl Iterator<Item = &VmStatus> {
        self.facts.vms.iter().map(|vm| &vm.status)
    }

    /// Returns true if a host has noted one of `codes` about `vm`.
    fn is_noted(&self, vm: &VmStatus, codes: &[&str]) -> bool {
        self.facts.notes.iter().any(|(_, note)| note.vm == vm.uuid && codes.contains(&note.code.as_str()))
    }

    /// Returns the first of `codes` that is among the known problems.
    fn known(&self, codes: &[&'static str]) -> Option<&'static str> {
        codes.iter().copied().find(|code| self.problems.iter().any(|problem| problem.code == *code))
    }

    /// Returns a warning for each reason for `not_ready` that has no known cause, so that it reaches `check` and the
    /// alerts.
    pub fn findings(&self, verdicts: &[Readiness]) -> Vec<Problem> {
        let mut findings = Vec::new();
        // This site's unprotected VMs and free space are the same obstacle for every peer.
        let mut reported = BTreeSet::new();
        for verdict in verdicts {
            let mut peers = self.facts.site.peers.iter();
            let Some(peer) = peers.find(|peer| peer.cap == verdict.from || peer.cap == verdict.to) else { continue };
            let receives = peer.cap == verdict.from;
            let vms = self.vms_in_direction(peer, receives);
            // The VMs are only old disks, or were left behind when the other VMs of a lost site were started here.
            let is_failed_over = vms.iter().all(|vm| vm.phase == Some(Phase::Returning))
                || (peer.failed_over > 0 && peer.silent_since.is_some());
            if is_failed_over {
                continue;
            }
            let local_code = if receives { codes::ROOM_SHORT } else { codes::VM_UNPROTECTED };
            let mut is_news = |reason: &Problem| {
                reason.level == Level::Critical
                    && reason.cause.is_none()
                    && (reason.code != local_code || reported.insert(local_code))
            };
            for reason in verdict.reasons.iter().filter(|reason| is_news(reason)) {
                // The notes say what is missing, but do not alert. Their findings replace them in the summary.
                let is_detail = |note: &&Problem| {
                    MISSING.contains(&note.code.as_str()) && vms.iter().any(|vm| note.vms.contains(&vm.uuid))
                };
                let details: Vec<&Problem> = match receives && reason.code == codes::MISSING_HERE {
                    true => self.problems.iter().filter(is_detail).collect(),
                    false => vec![reason],
                };
                findings.extend(details.into_iter().map(|detail| Problem {
                    level: Level::Warning,
                    code: reason.code.clone(),
                    message: format!("{}: {}", verdict.sentence, detail.message),
                    ..detail.clone()
                }));
            }
        }
        findings
    }

    /// Returns one verdict for each direction in which VMs replicate.
    pub fn verdicts(&self) -> Vec<Readiness> {
        let both_directions = |peer| [true, false].into_iter().filter_map(move |receives| self.verdict(peer, receives));
        self.facts.site.peers.iter().flat_map(both_directions).collect()
    }

    /// Returns whether the data of failed-over VMs would survive the loss of a host, or `None` if there are no such
    /// VMs.
    pub fn host_loss_verdict(&self) -> Option<Readiness> {
        let vms: Vec<&VmStatus> = self.vms().filter(|vm| self.state.vm(vm.uuid).is_failed_over()).collect();
        let replicas = || vms.iter().filter_map(|vm| self.state.vm(vm.uuid).replica());
        let interval = replicas().map(|replica| u32::from(replica.frequency)).max()?;
        let here = self.state.cap()?;
        let reason = |code: &str, problem: &str| {
            let is_affected = |vm: &&&VmStatus| self.is_noted(vm, &[code]) || vm.has_problem(code);
            let names: Vec<String> = vms.iter().filter(is_affected).map(|vm| vm.name.clone()).collect();
            let message = format!("{} {problem}", format_names_with_verb(&names));
            (!names.is_empty()).then(|| Problem::critical(code, here, message, ASK_DOCTOR))
        };
        let reasons = [
            reason(codes::HOLDER_SILENT, "an unreachable host"),
            reason(codes::SINGLE_COPY, "data on only one host"),
            reason(codes::POINTS_STOPPED, "stopped getting complete recovery points"),
        ];
        let reasons: Vec<Problem> = reasons.into_iter().flatten().collect();
        let without_point = vms.iter().filter(|vm| !self.state.vm(vm.uuid).makes_own_points());
        let without_point: Vec<String> = without_point.map(|vm| vm.name.clone()).collect();
        let single_copy = replicas().filter(|replica| replica.in_sync.len() == 1);
        let single_copy: Vec<String> = single_copy.map(|replica| replica.vm.name.to_string()).collect();
        let total_loss = match vms.iter().all(|vm| self.state.vm(vm.uuid).forwarding_target().is_some()) {
            true => "so losing a host would lose the writes that have not been forwarded to the third site",
            false => "so losing a host would lose all writes since the failover",
        };
        let (verdict, sentence) = if !reasons.is_empty() {
            (Verdict::NotReady, "Failed-over VMs are not protected against the loss of a host".to_owned())
        } else if !without_point.is_empty() {
            let subject = format_names_with_verb(&without_point);
            let sentence =
                format!("{subject} no recovery point since the failover. The first follows once a VM has booted");
            (Verdict::NotReady, sentence)
        } else if !single_copy.is_empty() {
            (Verdict::NotReady, format!("{} no second copy, {total_loss}", format_names_with_verb(&single_copy)))
        } else {
            let cost = format_duration(interval.into());
            (Verdict::Ready, format!("The loss of a host would cost about {cost} of the failed-over VMs' writes"))
        };
        Some(Readiness { from: here.clone(), to: here.clone(), verdict, sentence, reasons })
    }

    /// Returns the VMs that replicate from `peer` if `receives`, and otherwise those that replicate to it.
    fn vms_in_direction(&self, peer: &SitePeer, receives: bool) -> Vec<&VmStatus> {
        let phases: &[Phase] = if receives { &[Phase::Receiving, Phase::Returning] } else { &[Phase::Sending] };
        let is_relevant = |vm: &&VmStatus| {
            let is_disabled = self.state.vm(vm.uuid).ended_at().is_some();
            vm.connection_point.as_ref() == Some(&peer.cap)
                && vm.phase.is_some_and(|phase| phases.contains(&phase))
                && !is_disabled
        };
        self.vms().filter(is_relevant).collect()
    }

    fn verdict(&self, peer: &SitePeer, receives: bool) -> Option<Readiness> {
        let vms = self.vms_in_direction(peer, receives);
        vms.first()?;
        let mut reasons = Vec::new();
        if receives {
            reasons.extend(self.check_trust(peer, &vms));
        }
        self.check_replication(peer, &vms, receives, &mut reasons);
        if receives {
            self.check_local_resources(peer, &vms, &mut reasons);
        } else {
            self.add_peer_obstacles(peer, &vms, &mut reasons);
        }
        self.check_drills(peer, &vms, receives, &mut reasons);
        let mut reasons: Vec<Problem> = reasons.into_iter().map(|reason| reason.with_peer(&peer.cap)).collect();
        reasons.sort_by_key(|reason| std::cmp::Reverse(reason.level));
        let (here, name) = (self.state.cap()?.clone(), &peer.cluster);
        let (taker, giver) = if receives { ("This site", name.as_str()) } else { (name.as_str(), "this site") };
        let (verdict, sentence) = match reasons.first().map(|worst| worst.level) {
            None => (Verdict::Ready, format!("{taker} could take over from {giver} now")),
            Some(Level::Critical) => (Verdict::NotReady, format!("{taker} could not take over all of {giver}")),
            Some(_) => (Verdict::Unproven, format!("{taker} could take over from {giver}, but that is not proven")),
        };
        let (from, to) = if receives { (peer.cap.clone(), here) } else { (here, peer.cap.clone()) };
        Some(Readiness { from, to, verdict, sentence, reasons })
    }

    fn check_replication(&self, peer: &SitePeer, vms: &[&VmStatus], receives: bool, reasons: &mut Vec<Problem>) {
        let (cap, local_unprotected) = (&peer.cap, self.facts.site.unprotected.iter().filter(|vm| !vm.is_exempt));
        // The count is missing until the peer has sent it.
        let peer_unprotected =
            self.state.peers.unexempt.get(cap).map_or(peer.unprotected.len(), |count| *count as usize);
        let (count, site) =
            if receives { (peer_unprotected, peer.cluster.as_str()) } else { (local_unprotected.count(), "this site") };
        if count > 0 && (receives || !self.state.vm_records().is_only_tenant(cap)) {
            let remedy =
                format!("run `landfall site protect` at {site}, or `vm disable` for each VM that needs no replica");
            let message = format!("there is no replica of {} of {site}", format_vm_count(count));
            let protect = if receives { Action::SiteProtect.bare().at(cap) } else { Action::SiteProtect.bare() };
            let cause = (!receives && self.facts.site.protection.is_some()).then_some(codes::VM_UNPROTECTED);
            let reason = Problem::critical(codes::VM_UNPROTECTED, cap, message, remedy);
            reasons.push(reason.caused_by(cause).fixed_by(protect));
        }
        // During a restore, no sender reports the VM's points, but the restore itself is reading one.
        let has_point = |vm: &VmStatus| vm.has_usable_point() || vm.has_problem(codes::RESTORING);
        let without_point = vms.iter().filter(|vm| !has_point(vm) || vm.phase == Some(Phase::Returning));
        let (explained, stuck): (Vec<&VmStatus>, Vec<_>) =
            without_point.partition(|vm| cause_of_missing_point(vm).is_some());
        for (vms, remedy) in [(stuck, "run `landfall vm show VM` for the cause"), (explained, ASK_DOCTOR)] {
            let cause = vms.first().and_then(|vm| cause_of_missing_point(vm));
            let reason = Problem::critical(codes::NO_POINT, cap, "there is no recovery point of", remedy);
            reasons.extend(for_vms(reason.caused_by(cause), vms.iter().map(|vm| &vm.name)));
        }
        for (code, prefix) in [
            (codes::POINT_LATE, "replication is behind schedule for"),
            (codes::PRIMARY_REFUSES, "the primary site refuses this site's requests about"),
        ] {
            let names = vms.iter().filter(|vm| vm.has_problem(code)).map(|vm| &vm.name);
            reasons.extend(for_vms(Problem::critical(code, cap, prefix, ASK_DOCTOR).caused_by(code), names));
        }
        let broken = vms.iter().filter(|vm| critical_error(vm).is_some()).map(|vm| &vm.name);
        let reason = Problem::critical(codes::VM_CRITICAL, cap, "a critical error affects", ASK_DOCTOR);
        reasons.extend(for_vms(reason.caused_by(vms.iter().find_map(|vm| critical_error(vm))), broken));
    }

    /// Returns a reason if hosts refuse VMs whose start commands come from an untrusted site.
    fn check_trust(&self, peer: &SitePeer, vms: &[&VmStatus]) -> Option<Problem> {
        let untrusted_site = |vm: &VmStatus| {
            let replica = self.state.vm(vm.uuid).replica()?;
            let is_refused = matches!(Starter::of(&replica.vm.launch.command), Starter::Program(_))
                && vm.has_problem(codes::REPLICA_FAULT)
                && !self.state.vm_records().is_definition_trusted(replica);
            self.state.vm_records().untrusted_sender(replica).filter(|_| is_refused)
        };
        let site = vms.iter().find_map(|vm| untrusted_site(vm))?;
        let prefix = format!("{site} is not trusted to run the start commands of");
        let remedy = format!(
            "if its administrators may have root access here, run `landfall authorization add {site} --trusted`"
        );
        let reason = Problem::critical(codes::NOT_TRUSTED, &peer.cap, prefix, remedy).caused_by(codes::REPLICA_FAULT);
        for_vms(reason, vms.iter().filter(|vm| untrusted_site(vm) == Some(site)).map(|vm| &vm.name))
    }

    fn add_peer_obstacles(&self, peer: &SitePeer, vms: &[&VmStatus], reasons: &mut Vec<Problem>) {
        let Some(answer) = self.facts.peer_obstacles.get(&peer.cap) else { return };
        let remedy = format!("run `landfall doctor` at {} for the details", peer.cluster);
        let Some(obstacles) = answer else {
            let message = format!("{} did not answer", peer.cluster);
            reasons.push(Problem::warning(codes::NO_ANSWER, &peer.cap, message, remedy));
            return;
        };
        for code in SHARED_CODES {
            let is_new = reasons.iter().all(|reason| reason.code != code);
            let Some(obstacle) = obstacles.iter().find(|obstacle| is_new && obstacle.code == code) else { continue };
            let is_risk = code == codes::DRILL_OVERDUE || BOOT_RISKS.iter().any(|(risk, ..)| *risk == code);
            let level = if is_risk { Level::Warning } else { Level::Critical };
            let message = obstacle.message.chars().filter(|letter| !letter.is_control()).take(PEER_MESSAGE_MAX);
            let is_late = || vms.iter().any(|vm| vm.has_problem(codes::POINT_LATE)).then_some(codes::POINT_LATE);
            let cause = match code {
                codes::VM_CRITICAL => is_late(),
                codes::ROOM_SHORT => self.known(&[codes::PAUSED_FOR_ROOM]),
                _ => None,
            };
            reasons.push(Problem::new(level, code, &peer.cap, message.collect::<String>(), &remedy).caused_by(cause));
        }
    }

    fn check_local_resources(&self, peer: &SitePeer, vms: &[&VmStatus], reasons: &mut Vec<Problem>) {
        let (cap, prefix) = (&peer.cap, "there is not enough memory to start");
        let reason = Problem::critical(codes::SITE_TOO_SMALL, cap, prefix, "add memory or a host");
        reasons.extend(for_vms(reason.caused_by(codes::SITE_TOO_SMALL), peer.without_memory.iter()));
        if let Some(short) = self.facts.low_space.first() {
            let cause = self.known(&[codes::STORAGE_LOW, codes::STORAGE_FULL, codes::FAILOVER_ROOM_LOW]);
            reasons.push(Problem::critical(codes::ROOM_SHORT, cap, &short.message, &short.remedy).caused_by(cause));
        }
        let names_with =
            |codes: &'static [&str]| vms.iter().filter(move |vm| self.is_noted(vm, codes)).map(|vm| &vm.name);
        let remedy = "add what is missing; `landfall doctor` names it for each VM";
        let reason = Problem::critical(codes::MISSING_HERE, cap, "a network, device or file is missing for", remedy);
        reasons.extend(for_vms(reason, names_with(MISSING)));
        for (code, prefix, causes) in BOOT_RISKS {
            reasons.extend(for_vms(Problem::warning(code, cap, prefix, ASK_DOCTOR), names_with(causes)));
        }
    }

    fn check_drills(&self, peer: &SitePeer, vms: &[&VmStatus], receives: bool, reasons: &mut Vec<Problem>) {
        let cap = &peer.cap;
        let option = if receives && self.state.peers.len() > 1 { format!(" --peer {cap}") } else { String::new() };
        let place = if receives { "this site" } else { peer.cluster.as_str() };
        let remedy = format!("run `landfall site drill{option}` at {place}");
        let drill = peer.drill.as_ref().filter(|drill| receives && drill.state == RunState::Failed);
        let failed =
            drill.iter().flat_map(|drill| super::failed_drill_vms(drill, |id| vms.iter().any(|vm| vm.uuid == id)));
        let failed: Vec<String> = failed.collect();
        let report = format!("run `landfall site report{option}` for the cause");
        let reason = Problem::critical(codes::DRILL_FAILED, cap, "the last drill failed for", report);
        reasons.extend(for_vms(reason.caused_by(codes::DRILL_FAILED), failed.iter()));
        let is_in_use = |vm: &VmStatus| !is_long_off(self.state.vm(vm.uuid), self.facts.now, self.facts.day_ms);
        let is_proven = |vm: &VmStatus| {
            vm.proven_at.is_some_and(|at| self.facts.now.0.saturating_sub(at.0.0) <= PROOF_DAYS * DAY_MS)
        };
        let unproven = || vms.iter().filter(|vm| !is_proven(vm) && is_in_use(vm));
        let prefix = match unproven().any(|vm| vm.proven_at.is_some()) {
            true => format!("no drill in the last {PROOF_DAYS} days has booted"),
            false => "no drill has booted".to_owned(),
        };
        let drill = match receives {
            true => for_peer(self.state, Action::SiteDrill, cap),
            false => self.state.cap().into_iter().fold(Action::SiteDrill.bare(), Advice::peer).at(cap),
        };
        let reason = Problem::warning(codes::VM_UNPROVEN, cap, prefix, &remedy).fixed_by(drill.clone());
        reasons.extend(for_vms(reason, unproven().map(|vm| &vm.name)));
        if peer.drill_overdue_since.is_some() && receives {
            let reason = Problem::warning(codes::DRILL_OVERDUE, cap, "a scheduled drill has not run", remedy);
            reasons.push(reason.fixed_by(drill));
        }
    }
}

/// Returns the code of a critical error of `vm`. An unreachable or unpaired primary site does not count, since that is
/// when a takeover is needed.
fn critical_error(vm: &VmStatus) -> Option<&str> {
    let critical = vm.health_details.iter().filter(|problem| problem.level == Level::Critical);
    critical
        .map(|problem| problem.code.as_str())
        .find(|code| ![codes::PRIMARY_SILENT, codes::PEER_REMOVED].contains(code))
}

/// Returns the code of the problem that explains why `vm` has no recovery point, if one does.
fn cause_of_missing_point(vm: &VmStatus) -> Option<&str> {
    use ReplicationState::{InitialReplication, ReadyForInitialReplication, Resynchronizing, Seeding};
    let is_under_way = vm.phase == Some(Phase::Returning)
        || matches!(vm.state, ReadyForInitialReplication | InitialReplication | Resynchronizing | Seeding);
    let error = vm.health_details.iter().find(|problem| problem.level == Level::Critical);
    error.map(|problem| problem.code.as_str()).or(is_under_way.then_some(codes::INITIAL_COPY_INCOMPLETE))
}
