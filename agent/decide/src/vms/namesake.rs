//! Notices a *namesake*: another VM with the same name at a VM's primary site, as when a host was reinstalled and the
//! VM was defined again with a new UUID. A failover of the old UUID would then start an outdated copy of a running VM.
//!
//! Two hosts may also have unrelated VMs of one name. A name is not an identity (invariant R23), so a site failover
//! skips the old UUID only if it is also missing or late.

use landfall_api::shapes::doctor::Problem;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{Action, Replica, VmSpec};
use landfall_store::State;
use landfall_store::state::{Phase, VmRecord};

use super::reason::Verdict;
use crate::codes;

/// What this site knows about a VM's namesake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Namesake {
    /// It has this UUID, and its replication was enabled later.
    Replicated(VmId),
    /// It has this UUID, is defined at this site, and is not replicated.
    Unreplicated(VmId),
    /// The primary site lists the name among its unreplicated VMs. That list has no UUIDs.
    Reported,
}

/// Returns the namesake of `vm` according to the committed state, unless the VM is in a failover.
pub fn find(state: &State, vm: &VmRecord<'_>) -> Option<Namesake> {
    let name = &vm.spec()?.name;
    let newest_after = |since: UnixMillis, others: Vec<(UnixMillis, &VmSpec)>| {
        let newer = others.into_iter().filter(|(at, other)| *at > since && state.vm(other.id).gone_since().is_none());
        newer.max_by_key(|(at, _)| *at).map(|(_, other)| Namesake::Replicated(other.id))
    };
    match vm.phase() {
        Phase::Sending => {
            let others = state.vms.primaries.values().filter(|other| other.vm.name == *name);
            newest_after(vm.primary()?.created_at, others.map(|other| (other.created_at, &other.vm)).collect())
        }
        Phase::Receiving => {
            let replica = vm.replica()?;
            let others = state.vms.replicas.values().filter(|other| other.vm.name == *name);
            let others = others.filter(|other| other.primary == replica.primary);
            // Once its replication is disabled, the VM itself is on that list.
            let is_reported = !state.vm(vm.id).ended_at().is_some()
                && state.peers.unprotected.get(&replica.primary).is_some_and(|names| names.contains(name));
            newest_after(replica.created_at, others.map(|other| (other.created_at, &other.vm)).collect())
                .or(is_reported.then_some(Namesake::Reported))
        }
        _ => None,
    }
}

/// Returns the names of the primary site and the replica site of `vm`.
fn site_names(state: &State, vm: &VmRecord<'_>) -> (String, String) {
    let [here, peer] = [state.cap(), vm.peer()].map(|site| site.map(ToString::to_string).unwrap_or_default());
    if vm.primary().is_some() { (here, peer) } else { (peer, here) }
}

fn describe(namesake: Namesake, primary_site: &str) -> String {
    match namesake {
        Namesake::Replicated(id) => format!("{primary_site} has a newer VM with the same name and the UUID {id}"),
        Namesake::Unreplicated(id) => {
            format!("{primary_site} has an unreplicated VM with the same name and the UUID {id}")
        }
        Namesake::Reported => format!("{primary_site} has an unreplicated VM with the same name"),
    }
}

/// Describes the namesake of `replica`, unless that is known to have appeared after `time`.
pub(crate) fn describe_at(state: &State, replica: &Replica, time: UnixMillis) -> Option<String> {
    let namesake = find(state, &state.vm(replica.vm.id))?;
    let is_later = matches!(namesake, Namesake::Replicated(id) if state.vm(id).replica()?.created_at > time);
    (!is_later).then(|| describe(namesake, replica.primary.as_str()))
}

/// Returns what to do about `vm`, which seems to be down. The commands use UUIDs, because the name is ambiguous.
pub(super) fn advice(state: &State, vm: &VmRecord<'_>, namesake: Namesake) -> String {
    let (primary_site, replica_site) = site_names(state, vm);
    let disable = format!("`landfall vm disable {}` at each site that lists the old UUID", vm.id);
    let steps = match namesake {
        Namesake::Replicated(_) => format!("wait until it has a recovery point, then run {disable}"),
        Namesake::Unreplicated(id) => {
            format!("run `landfall vm enable {id} --to {replica_site} --wait`, then {disable}")
        }
        Namesake::Reported => format!(
            "find its UUID with `landfall vm list` at {primary_site}, and run `landfall vm enable UUID --to \
             {replica_site}` there"
        ),
    };
    format!(
        "if the VM with the same name at {primary_site} has replaced this one, {steps}; only if it has not, and this \
         VM is down, run {} at {replica_site}",
        Action::Unplanned.of(vm.id).wait()
    )
}

/// Adds the warning about a `namesake` to the `verdict` of a VM that seems to be down.
pub(super) fn with_warning(state: &State, vm: &VmRecord<'_>, namesake: Option<Namesake>, verdict: Verdict) -> Verdict {
    let Some(namesake) = namesake else { return verdict };
    let fact = describe(namesake, &site_names(state, vm).0);
    let message = format!("{fact}, so a failover may start an outdated copy of a running VM");
    let problem = Problem::warning(codes::VM_NAMESAKE, vm.id, message, advice(state, vm, namesake));
    verdict.with([problem.try_first("landfall vm list")])
}

/// Returns the warning for the plan of an unplanned failover of `vm`, if the VM has a namesake.
pub fn failover_warning(state: &State, vm: VmId) -> Option<String> {
    let record = state.vm(vm);
    let namesake = find(state, &record)?;
    let (site, _) = site_names(state, &record);
    let hint = match namesake {
        Namesake::Replicated(id) => format!("{} starts only the newer VM", Action::Unplanned.of(id)),
        _ => format!("check with `landfall vm list` at {site} that the other VM is not running"),
    };
    Some(format!(
        "{} ({vm}) may be an outdated copy, because {}; {hint}",
        record.spec()?.name,
        describe(namesake, &site)
    ))
}

#[cfg(test)]
mod tests {
    use landfall_api::shapes::vm::ReplicationState;
    use landfall_proto::id::Position;
    use landfall_proto::model::{Command, Found, Proposal, SiteChange};

    use super::*;
    use crate::site::deleted_vm_error;
    use crate::vms::next_step::Observed;
    use crate::vms::two_sites_tests::{Sites, VM, commit, name};
    use crate::vms::view::{Reports, View, build_view};

    const NEW: VmId = VmId(uuid::Uuid::from_u128(8));

    fn view(state: &State, vm: VmId, seen: Observed) -> View {
        let healthy = Verdict::new(ReplicationState::Replicating, []);
        build_view(state, &state.vm(vm), &Reports { seen, ..Reports::default() }, healthy)
    }

    fn down() -> Observed {
        Observed { may_be_down: true, ..Observed::default() }
    }

    fn warns(view: &View) -> bool {
        view.verdict.details.iter().any(|detail| detail.code == codes::VM_NAMESAKE)
    }

    #[test]
    fn only_older_of_two_same_named_replicas_warns_before_failover() {
        let [_, mut away] = Sites::new().states;
        let old = away.vm(VM).replica().unwrap().clone();
        let command = Command::Place {
            vm: Box::new(VmSpec { id: NEW, ..old.vm }),
            primary: old.primary,
            host: Found::FOUNDER,
            frequency: old.frequency,
            recovery_points: 0,
            instead_of: None,
            lineage: None,
            allocated: Default::default(),
        };
        let position = Position::new(away.cluster.incarnation, (away.applied.number() & 0xffff) + 1);
        let proposal = Proposal { request: None, at: UnixMillis(2), term: away.term(), command };
        away.apply(position, &proposal).unwrap();

        assert!(failover_warning(&away, VM).unwrap().contains(&format!("failover unplanned {NEW}")));
        assert_eq!(failover_warning(&away, NEW), None);
        let is_skipped = |vm, time, is_late| {
            deleted_vm_error(&away, away.vm(vm).replica().unwrap(), UnixMillis(time), u64::MAX, is_late).is_some()
        };
        assert!(is_skipped(VM, 2, true) && !is_skipped(NEW, 2, true));
        assert!(!is_skipped(VM, 2, false), "both VMs may be in use");
        assert!(!is_skipped(VM, 1, true), "the newer VM did not exist yet");
        assert!(!warns(&view(&away, VM, Observed::default())), "both VMs may be in use");
        let shown = view(&away, VM, down());
        assert!(warns(&shown));
        let next = shown.next.unwrap();
        assert!(next.action.is_none() && next.alternatives.contains(&Action::Unplanned), "{next:?}");
        assert!(next.sentence.contains(&format!("vm disable {VM}")), "{next:?}");
    }

    #[test]
    fn unreplicated_vm_with_same_name_does_not_suppress_failover_advice() {
        let [_, mut away] = Sites::new().states;
        let report = SiteChange::Unprotected(name("home.test"), vec![name("web")]);
        commit(&mut away, Command::Site(Box::new(report))).unwrap();
        assert_eq!(view(&away, VM, down()).next.unwrap().action, None);

        let reports = Reports { seen: down(), silent_since: Some(UnixMillis(1)), ..Reports::default() };
        let healthy = Verdict::new(ReplicationState::Replicating, []);
        let shown = build_view(&away, &away.vm(VM), &reports, healthy);
        assert!(warns(&shown));
        assert_eq!(shown.next.unwrap().action, Some(Action::Unplanned));
    }
}
