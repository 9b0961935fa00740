//! Decides whether one site could take over from another. This is the only source of readiness verdicts.

use std::collections::BTreeMap;

use landfall_api::shapes::doctor::{Level, Problem};
use landfall_api::shapes::next::Phase;
use landfall_api::shapes::run::RunState;
use landfall_api::shapes::site::{Readiness, SitePeer, SiteStatus, Verdict};
use landfall_api::shapes::vm::{Health, VmStatus};
use landfall_proto::display::format_duration;
use landfall_proto::id::{Fqdn, UnixMillis};
use landfall_proto::message::reading::Note;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_vm::launching::Starter;

use super::run_view::format_vm_count;
use super::summarize_names;
use crate::codes;

mod findings;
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
const MISSING: &[&str] = &[codes::ADAPTER_UNCONNECTED, codes::UNTRUSTED_DEFINITION, codes::FILE_MISSING];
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
    /// The status of the site and its peers.
    pub site: &'a SiteStatus,
    /// The status of every VM.
    pub vms: &'a [VmStatus],
    /// Findings for storage locations with less free space than their reserve.
    pub low_space: &'a [Problem],
    /// The problems that the VM services report.
    pub notes: &'a [Note],
    /// The obstacles that the replica sites report.
    pub peer_obstacles: &'a PeerObstacles,
    /// The current time.
    pub now: UnixMillis,
}

/// Collects the reasons why a takeover with one peer is not ready.
struct ReadinessProblems<'a> {
    peer: &'a SitePeer,
    reasons: Vec<Problem>,
}

impl ReadinessProblems<'_> {
    fn add(&mut self, level: Level, code: &str, message: String, remedy: &str) {
        let about = self.peer.cap.to_string();
        self.reasons.push(Problem::new(level, code, about, message, remedy));
    }

    /// Adds a reason that consists of `prefix` and the VMs' names, unless there are no such VMs.
    fn add_for_vms<'a>(
        &mut self,
        (level, code): (Level, &str),
        prefix: &str,
        vm_names: impl Iterator<Item = &'a String>,
        remedy: &str,
    ) {
        let names: Vec<String> = vm_names.cloned().collect();
        if !names.is_empty() {
            self.add(level, code, format!("{prefix} {}", summarize_names(&names)), remedy);
        }
    }
}

/// Returns the start of a sentence about VMs, such as "web has" or "db, web have".
fn format_names_with_verb(names: &[String]) -> String {
    format!("{} {}", summarize_names(names), if names.len() == 1 { "has" } else { "have" })
}

impl ReadinessInputs<'_> {
    /// Returns one verdict for each direction in which VMs replicate.
    pub fn verdicts(&self) -> Vec<Readiness> {
        let both_directions = |peer| [true, false].into_iter().filter_map(move |receives| self.verdict(peer, receives));
        self.site.peers.iter().flat_map(both_directions).collect()
    }

    /// Returns whether the data of failed-over VMs would survive the loss of a host, or `None` if there are no such
    /// VMs.
    pub fn host_loss_verdict(&self) -> Option<Readiness> {
        let vms: Vec<&VmStatus> = self.vms.iter().filter(|vm| self.state.vm(vm.uuid).is_failed_over()).collect();
        let replicas = || vms.iter().filter_map(|vm| self.state.vm(vm.uuid).replica());
        let interval = replicas().map(|replica| u32::from(replica.frequency)).max()?;
        let here = self.state.cap()?;
        let reason = |code: &str, problem: &str| {
            let is_noted = |vm: &VmStatus| self.notes.iter().any(|note| note.vm == vm.uuid && note.code == code);
            let is_affected =
                |vm: &&&VmStatus| is_noted(vm) || vm.health_details.iter().any(|detail| detail.code == code);
            let names: Vec<String> = vms.iter().filter(is_affected).map(|vm| vm.name.clone()).collect();
            (!names.is_empty()).then(|| {
                Problem::critical(
                    code,
                    here.to_string(),
                    format!("{} {problem}", format_names_with_verb(&names)),
                    "run `landfall doctor` for the cause",
                )
            })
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
        self.vms.iter().filter(is_relevant).collect()
    }

    fn verdict(&self, peer: &SitePeer, receives: bool) -> Option<Readiness> {
        let vms = self.vms_in_direction(peer, receives);
        vms.first()?;
        let mut problems = ReadinessProblems { peer, reasons: Vec::new() };
        if receives {
            self.check_trust(&mut problems, &vms);
        }
        self.check_replication(&mut problems, &vms, receives);
        if receives {
            self.check_local_resources(&mut problems, &vms);
        } else {
            self.add_peer_obstacles(&mut problems);
        }
        self.check_drills(&mut problems, &vms, receives);
        let mut reasons = problems.reasons;
        reasons.sort_by_key(|reason| std::cmp::Reverse(reason.level));
        let (here, name) = (self.state.cap()?.clone(), &peer.cluster);
        let (verdict, sentence) = match (reasons.first().map(|worst| worst.level), receives) {
            (None, true) => (Verdict::Ready, format!("This site could take over from {name} now")),
            (None, false) => (Verdict::Ready, format!("{name} could take over from this site now")),
            (Some(Level::Critical), true) => {
                (Verdict::NotReady, format!("This site could not take over all of {name}"))
            }
            (Some(Level::Critical), false) => {
                (Verdict::NotReady, format!("{name} could not take over all of this site"))
            }
            (_, true) => (Verdict::Unproven, format!("This site could take over from {name}, but that is not proven")),
            (_, false) => (Verdict::Unproven, format!("{name} could take over from this site, but that is not proven")),
        };
        let (from, to) = if receives { (peer.cap.clone(), here) } else { (here, peer.cap.clone()) };
        Some(Readiness { from, to, verdict, sentence, reasons })
    }

    fn check_replication(&self, problems: &mut ReadinessProblems<'_>, vms: &[&VmStatus], receives: bool) {
        let (peer, local_unprotected) = (problems.peer, self.site.unprotected.iter().filter(|vm| !vm.is_exempt));
        // The count is missing until the peer has sent it.
        let peer_unprotected =
            self.state.peers.unexempt.get(&peer.cap).map_or(peer.unprotected.len(), |count| *count as usize);
        let (count, site) =
            if receives { (peer_unprotected, peer.cluster.as_str()) } else { (local_unprotected.count(), "this site") };
        if count > 0 {
            let remedy =
                format!("run `landfall site protect` at {site}, or `vm disable` for each VM that needs no replica");
            problems.add(
                Level::Critical,
                codes::VM_UNPROTECTED,
                format!("there is no replica of {} of {site}", format_vm_count(count)),
                &remedy,
            );
        }
        let names = |predicate: fn(&VmStatus) -> bool| vms.iter().filter(move |vm| predicate(vm)).map(|vm| &vm.name);
        let doctor = "run `landfall doctor` for the cause";
        let has_no_point = |vm: &VmStatus| !vm.has_usable_point() || vm.phase == Some(Phase::Returning);
        problems.add_for_vms(
            (Level::Critical, codes::NO_POINT),
            "there is no recovery point of",
            names(has_no_point),
            doctor,
        );
        let is_late = |vm: &VmStatus| vm.health_details.iter().any(|detail| detail.code == codes::POINT_LATE);
        problems.add_for_vms(
            (Level::Critical, codes::POINT_LATE),
            "replication is behind schedule for",
            names(is_late),
            doctor,
        );
        // That site is up, and sends nothing here.
        let is_refused = |vm: &VmStatus| vm.health_details.iter().any(|detail| detail.code == codes::PRIMARY_REFUSES);
        problems.add_for_vms(
            (Level::Critical, codes::PRIMARY_REFUSES),
            "the primary site refuses this site's requests about",
            names(is_refused),
            doctor,
        );
        problems.add_for_vms(
            (Level::Critical, codes::VM_CRITICAL),
            "a critical error affects",
            names(is_broken),
            doctor,
        );
    }

    /// Adds a reason if hosts refuse VMs whose start commands come from an untrusted site.
    fn check_trust(&self, problems: &mut ReadinessProblems<'_>, vms: &[&VmStatus]) {
        let untrusted_site = |vm: &VmStatus| {
            let replica = self.state.vm(vm.uuid).replica()?;
            let is_refused = matches!(Starter::of(&replica.vm.launch.command), Starter::Program(_))
                && vm.health_details.iter().any(|detail| detail.code == codes::REPLICA_FAULT)
                && !self.state.vm_records().is_definition_trusted(replica);
            self.state.vm_records().untrusted_sender(replica).filter(|_| is_refused)
        };
        let Some(site) = vms.iter().find_map(|vm| untrusted_site(vm)) else { return };
        problems.add_for_vms(
            (Level::Critical, codes::NOT_TRUSTED),
            &format!("{site} is not trusted to run the start commands of"),
            vms.iter().filter(|vm| untrusted_site(vm) == Some(site)).map(|vm| &vm.name),
            &format!(
                "if its administrators may have root access here, run `landfall authorization add {site} --trusted`"
            ),
        );
    }

    fn add_peer_obstacles(&self, problems: &mut ReadinessProblems<'_>) {
        let peer = problems.peer;
        let Some(answer) = self.peer_obstacles.get(&peer.cap) else { return };
        let remedy = format!("run `landfall doctor` at {} for the details", peer.cluster);
        let Some(obstacles) = answer else {
            return problems.add(Level::Warning, codes::NO_ANSWER, format!("{} did not answer", peer.cluster), &remedy);
        };
        for code in SHARED_CODES {
            let is_new = problems.reasons.iter().all(|reason| reason.code != code);
            let Some(obstacle) = obstacles.iter().find(|obstacle| is_new && obstacle.code == code) else { continue };
            let is_risk = code == codes::DRILL_OVERDUE || BOOT_RISKS.iter().any(|(risk, ..)| *risk == code);
            let level = if is_risk { Level::Warning } else { Level::Critical };
            let message = obstacle.message.chars().filter(|letter| !letter.is_control()).take(PEER_MESSAGE_MAX);
            problems.add(level, code, message.collect(), &remedy);
        }
    }

    fn check_local_resources(&self, problems: &mut ReadinessProblems<'_>, vms: &[&VmStatus]) {
        let short = problems.peer.without_memory.iter();
        problems.add_for_vms(
            (Level::Critical, codes::SITE_TOO_SMALL),
            "there is not enough memory to start",
            short,
            "add memory or a host",
        );
        if let Some(short) = self.low_space.first() {
            problems.add(Level::Critical, codes::ROOM_SHORT, short.message.clone(), &short.remedy);
        }
        let names_with = |codes: &'static [&str]| {
            let is_affected =
                move |vm: &&&VmStatus| self.notes.iter().any(|note| note.vm == vm.uuid && codes.contains(&&*note.code));
            vms.iter().filter(is_affected).map(|vm| &vm.name)
        };
        problems.add_for_vms(
            (Level::Critical, codes::MISSING_HERE),
            "a network, device or file is missing for",
            names_with(MISSING),
            "run `landfall doctor` to see which one",
        );
        for (code, prefix, causes) in BOOT_RISKS {
            problems.add_for_vms(
                (Level::Warning, code),
                prefix,
                names_with(causes),
                "run `landfall doctor` for the cause",
            );
        }
    }

    fn check_drills(&self, problems: &mut ReadinessProblems<'_>, vms: &[&VmStatus], receives: bool) {
        let peer = problems.peer;
        let remedy =
            format!("run `landfall site drill` at {}", if receives { "this site" } else { peer.cluster.as_str() });
        let drill = peer.drill.as_ref().filter(|drill| receives && drill.state == RunState::Failed);
        let failed =
            drill.iter().flat_map(|drill| super::failed_drill_vms(drill, |id| vms.iter().any(|vm| vm.uuid == id)));
        let failed: Vec<String> = failed.collect();
        problems.add_for_vms(
            (Level::Critical, codes::DRILL_FAILED),
            "the last drill failed for",
            failed.iter(),
            "run `landfall site report` for the cause",
        );
        // Drills do not boot VMs that are off.
        let is_running =
            |vm: &VmStatus| self.state.vm(vm.uuid).plan().is_none_or(|plan| plan.profile.off_since.is_none());
        let is_proven =
            |vm: &VmStatus| vm.proven_at.is_some_and(|at| self.now.0.saturating_sub(at.0.0) <= PROOF_DAYS * DAY_MS);
        let unproven = || vms.iter().filter(|vm| !is_proven(vm) && is_running(vm));
        let prefix = match unproven().any(|vm| vm.proven_at.is_some()) {
            true => format!("no drill in the last {PROOF_DAYS} days has booted"),
            false => "no drill has booted".to_owned(),
        };
        problems.add_for_vms((Level::Warning, codes::VM_UNPROVEN), &prefix, unproven().map(|vm| &vm.name), &remedy);
        if peer.drill_overdue_since.is_some() && receives {
            problems.add(Level::Warning, codes::DRILL_OVERDUE, "a scheduled drill has not run".to_owned(), &remedy);
        }
    }
}

/// Returns true if a critical error affects `vm`. An unreachable or unpaired primary site does not count, since that is
/// when a takeover is needed.
fn is_broken(vm: &VmStatus) -> bool {
    let critical = vm.health_details.iter().filter(|detail| detail.severity == Health::Critical);
    critical
        .map(|detail| detail.code.as_str())
        .any(|code| ![codes::PRIMARY_SILENT, codes::PEER_REMOVED].contains(&code))
}
