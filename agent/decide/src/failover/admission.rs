//! Decides whether running VMs may be stopped, based on the preflight checks of the hosts that would start them
//! (invariant R19).

use std::collections::BTreeMap;

use landfall_proto::display::format_size;
use landfall_proto::id::VmId;
use landfall_proto::message::admission::{Admission, Demand, Supply, Verdict};
use landfall_proto::message::reading::Note;
use landfall_proto::model::{Departure, DepartureState, Primary};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_vm::admission::refusal;

use crate::codes;

/// The result of reserving a host's memory for a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryGrant {
    /// The VM gets the memory that it requested.
    Whole,
    /// The VM gets normal pages instead of huge pages.
    UsualPages,
    /// The host has too little memory. Contains the available bytes.
    Short(u64),
}

/// Subtracts `demand` from `supply`. Free huge pages are not available to a VM that uses normal pages.
pub fn reserve_memory(supply: &mut Supply, demand: Demand) -> MemoryGrant {
    let huge_bytes = supply.huge_pages.iter().map(|(kib, count)| kib.saturating_mul(*count).saturating_mul(1024));
    let normal_bytes = supply.bytes.map(|bytes| huge_bytes.fold(bytes, u64::saturating_sub));
    supply.bytes = supply.bytes.map(|bytes| bytes.saturating_sub(demand.bytes));
    let mut grant = MemoryGrant::Whole;
    if let Some(kib) = demand.page_kib
        && let Some(free) = supply.huge_pages.get_mut(&kib)
    {
        if let Some(remaining_pages) = free.checked_sub((demand.bytes >> 10).div_ceil(kib.max(1))) {
            *free = remaining_pages;
            return MemoryGrant::Whole;
        }
        grant = MemoryGrant::UsualPages;
    }
    normal_bytes.filter(|normal_bytes| *normal_bytes < demand.bytes).map_or(grant, MemoryGrant::Short)
}

/// Admits a group of VMs one at a time, accounting for the memory of earlier VMs on the same host.
#[derive(Debug)]
pub struct GroupAdmission {
    overcommit: bool,
    demands_by_host: BTreeMap<String, Vec<Demand>>,
}

impl GroupAdmission {
    /// Creates an empty group. With `overcommit`, insufficient memory does not block a VM.
    pub fn new(overcommit: bool) -> Self {
        Self { overcommit, demands_by_host: BTreeMap::new() }
    }

    /// Decides whether to admit the next VM, given the preflight `verdict` of its target `host`.
    pub fn admit(&mut self, host: &str, mut verdict: Verdict) -> Admission {
        let on_host = |text: &str| format!("on {host}: {text}");
        let mut admission = Admission::default();
        admission.obstacles.extend(refusal(&verdict).map(|why| Refusal { message: on_host(&why.message), ..why }));
        // Skip the first missing item if the error already names it.
        let notes = verdict.missing.iter().skip(usize::from(verdict.obstacle.is_none())).chain(&verdict.notes);
        admission.warnings = notes.map(|note| on_host(&note.message)).collect();
        admission.pending = verdict.pending.as_ref().map(|why| preflight_pending_error(host, why));
        let earlier_demands = self.demands_by_host.entry(host.to_owned()).or_default();
        for demand in earlier_demands.iter() {
            reserve_memory(&mut verdict.supply, *demand);
        }
        earlier_demands.push(verdict.demand);
        match reserve_memory(&mut verdict.supply, verdict.demand) {
            MemoryGrant::Short(available_bytes) if !self.overcommit => {
                let message = format!(
                    "the VM needs {} of memory, but only {} is available",
                    format_size(verdict.demand.bytes),
                    format_size(available_bytes)
                );
                let remedy =
                    format!("stop other VMs on {host}, move fewer VMs, or add --overcommit to start the VM anyway");
                admission
                    .obstacles
                    .push(Refusal::new(Class::Refused, codes::NO_MEMORY, on_host(&message)).remedy(remedy));
            }
            MemoryGrant::UsualPages => {
                admission.warnings.push(on_host("other VMs use up the huge pages, so this VM gets normal pages"))
            }
            MemoryGrant::Whole | MemoryGrant::Short(_) => {}
        }
        admission
    }
}

/// Returns the VMs whose planned failover to the same site began before that of `primary`, and that may not be running
/// there yet. Later ones do not count, or two VMs would each be refused because of the other.
pub fn earlier_departures(state: &State, primary: &Primary) -> Vec<VmId> {
    let own_departure = state.vm(primary.vm.id).departure();
    let is_ahead = |vm: &VmId, departure: &Departure| {
        let is_under_way = match departure.state {
            DepartureState::Preparing | DepartureState::Released(_) => true,
            DepartureState::Departed(_) => state.vms.pending_starts.contains(vm),
            DepartureState::Recalling(_) => false,
        };
        is_under_way
            && own_departure.is_none_or(|own| departure.order < own.order)
            && state.vms.primaries.get(vm).is_some_and(|other| other.to == primary.to)
    };
    let vms = state.vms.primaries.keys().copied();
    vms.filter(|vm| state.vm(*vm).departure().is_some_and(|departure| is_ahead(vm, departure))).collect()
}

/// Returns the error that delays stopping a VM until the host or site `checker` has completed its preflight check.
pub fn preflight_pending_error(checker: &str, why: &str) -> Refusal {
    Refusal::new(
        Class::Failed,
        codes::TRIAL_PENDING,
        format!("{checker} has not completed the VM's preflight check yet: {why}"),
    )
    .remedy(format!("the VM keeps running meanwhile; if this persists, run `landfall doctor` at {checker}"))
}

/// Adjusts `verdict` for a VM that only moves to another host. `current_notes` has the notes from its current host.
///
/// Problems that the VM already has are ignored. Losing a network or UEFI boot entries blocks the move, because no plan
/// would warn about it.
pub fn adjust_for_host_move(verdict: &mut Verdict, current_notes: &[Note]) {
    let is_new = |note: &Note| current_notes.iter().all(|known| known.message != note.message);
    verdict.missing.retain(is_new);
    // Always keep the UEFI note: the boot entries may have been repaired since they were first lost.
    verdict.notes.retain(|note| is_new(note) || note.code == codes::UEFI_VARIABLES_LEFT_OUT);
    let blocks_move =
        |note: &mut Note| [codes::ADAPTER_UNCONNECTED, codes::UEFI_VARIABLES_LEFT_OUT].contains(&&*note.code);
    verdict.missing.extend(verdict.notes.extract_if(.., blocks_move));
    verdict.notes.extend(current_notes.iter().filter(|note| note.code == codes::SNAPSHOTS_END_WITH_MOVE).cloned());
}

/// Returns true if `fault` means that a host does not admit a VM. Retrying does not help.
pub fn is_admission_error(fault: &Refusal) -> bool {
    const CODES: [&str; 10] = [
        codes::CONSENT_NEEDED,
        codes::MISSING_AT_REPLICA,
        codes::NO_EMULATOR,
        codes::NO_HYPERVISOR,
        codes::NO_MEMORY,
        codes::NO_TPM,
        codes::NO_UEFI,
        codes::OTHER_VM_SERVICE,
        codes::PROGRAM_MISSING,
        codes::TRIAL_FAILED,
    ];
    CODES.contains(&fault.code.as_str())
}

/// Returns the warnings to show in a plan, in addition to its blockers.
pub fn warnings(admission: &Admission) -> Vec<String> {
    let pending_warnings =
        admission.pending.iter().map(|why| format!("{}; the VM is stopped only after that check passes", why.message));
    pending_warnings.chain(admission.warnings.iter().cloned()).collect()
}

/// Returns the warnings for an unplanned failover. Admission cannot block it, so obstacles become warnings.
pub fn unplanned_failover_warnings(admission: Admission) -> Vec<String> {
    admission.obstacles.into_iter().map(|why| why.message).chain(admission.warnings).collect()
}

/// Fails unless the VM may be stopped now.
pub fn require_admitted(admission: Admission) -> Result<(), Refusal> {
    admission.obstacles.into_iter().next().or(admission.pending).map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn code(together: &mut GroupAdmission, host: &str, verdict: &Verdict) -> String {
        require_admitted(together.admit(host, verdict.clone())).err().map(|why| why.code).unwrap_or_default()
    }

    #[test]
    fn vms_starting_on_one_host_must_fit_its_memory_together_unless_overcommit_is_allowed() {
        let mut verdict = Verdict::default();
        verdict.demand.bytes = 6 * GIB;
        verdict.supply.bytes = Some(10 * GIB);
        for (overcommit, last) in [(false, "no_memory"), (true, "")] {
            let mut together = GroupAdmission::new(overcommit);
            assert_eq!(["r1", "r2", "r1"].map(|host| code(&mut together, host, &verdict)), ["", "", last]);
        }
    }

    #[test]
    fn huge_pages_are_counted_once_and_only_for_vms_that_use_them() {
        let mut supply = Supply { bytes: Some(11 * GIB), huge_pages: [(GIB >> 10, 6)].into() };
        assert_eq!(
            reserve_memory(&mut supply.clone(), Demand { bytes: 6 * GIB, page_kib: None }),
            MemoryGrant::Short(5 * GIB)
        );
        let demands = [Demand { bytes: 4 * GIB, page_kib: Some(GIB >> 10) }; 3];
        assert_eq!(
            demands.map(|one| reserve_memory(&mut supply, one)),
            [MemoryGrant::Whole, MemoryGrant::UsualPages, MemoryGrant::Short(GIB)]
        );
    }

    #[test]
    fn pending_preflight_check_blocks_vm_start_but_unsupported_one_only_warns() {
        let mut together = GroupAdmission::new(true);
        assert_eq!(code(&mut together, "r1", &Verdict::pending("busy")), "trial_pending");
        let mut verdict = Verdict::default();
        verdict.notes.push(landfall_vm::admission::untried(Note::HOST, "old"));
        let admission = together.admit("r1", verdict);
        assert!(
            warnings(&admission)[0].contains("could not run the preflight check")
                && require_admitted(admission).is_ok()
        );
    }

    #[test]
    fn moving_vm_to_another_host_is_allowed_with_warning_that_snapshots_will_be_lost() {
        let code = codes::SNAPSHOTS_END_WITH_MOVE.to_owned();
        let note = Note { vm: Note::HOST, code, message: "snapshots end".to_owned(), remedy: String::new() };
        let mut verdict = Verdict::default();
        adjust_for_host_move(&mut verdict, &[note]);
        let admission = GroupAdmission::new(false).admit("r2", verdict);
        assert!(warnings(&admission)[0].contains("snapshots end") && require_admitted(admission).is_ok());
    }

    #[test]
    fn vm_may_move_to_a_host_missing_a_network_only_if_current_host_also_lacks_it() {
        let lacks = |network: &str| Note {
            vm: Note::HOST,
            code: codes::ADAPTER_UNCONNECTED.to_owned(),
            message: network.to_owned(),
            remedy: String::new(),
        };
        for (present, expected) in [("office", ""), ("lab", "missing_at_replica")] {
            let mut verdict = Verdict::default();
            verdict.notes.push(lacks("office"));
            adjust_for_host_move(&mut verdict, &[lacks(present)]);
            assert_eq!(code(&mut GroupAdmission::new(false), "r2", &verdict), expected);
        }
    }
}
