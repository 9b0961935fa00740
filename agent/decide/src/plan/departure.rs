//! Plans the departure of one VM from its primary site, in a planned failover or as part of a site's move.

use landfall_proto::message::reading::Note;
use landfall_proto::model::Action;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_vm::naming;
use landfall_vm::service::PACEMAKER_GROUP;

use super::{Blocker, Effect, PlannedVm};
use crate::codes;
use crate::failover::{paused_error, shutdown_blockers};

/// What the host that runs a VM reports. It is not asked once the VM's departure has started.
#[derive(Clone, Debug, Default)]
pub struct SourceHost {
    /// The VM service's notes about the VM.
    pub notes: Vec<Note>,
    /// The error of a disk that cannot be read.
    pub damage: Option<Refusal>,
    /// The error of a disk that is not replicated.
    pub missing_disk: Option<Refusal>,
    /// The sender's error.
    pub fault: Option<Refusal>,
}

/// Returns the `notes` about other resources that Pacemaker stops together with the VM.
pub fn group_notes(notes: &[Note]) -> impl Iterator<Item = String> {
    notes.iter().filter(|note| note.code == PACEMAKER_GROUP).map(|note| note.message.clone())
}

/// Fills in `plan`. Returns the blocker that has ended the planning, if any.
pub(super) fn plan(state: &State, host: &SourceHost, plan: &mut PlannedVm) -> Result<(), Blocker> {
    let record = state.vm(plan.vm);
    let Some(primary) = record.primary() else {
        let message = format!("this site is not the primary site of VM {}", plan.vm);
        let refusal = Refusal::new(Class::NotFound, codes::NO_PRIMARY, message).field("vm");
        return Err((Effect::Fails, refusal.remedy("run the command at the primary site")));
    };
    let (name, mut blockers) = (&primary.vm.name, Vec::new());
    if record.departure().is_some() {
        let message = format!("a planned failover of {name} was already started");
        let refusal = Refusal::new(Class::Refused, codes::FAILING_OVER, message).field("vm");
        blockers
            .push(refusal.remedy(format!("run `landfall failover status {}` to see the progress", record.argument())));
    }
    if !record.is_sent() {
        let message = format!("{name} is not being replicated now");
        let refusal = Refusal::new(Class::Refused, codes::NOT_REPLICATING, message).field("vm");
        blockers.push(refusal.remedy(format!("run `landfall vm show {}` to see the reason", record.argument())));
    }
    blockers.extend(paused_error(primary));
    if let Some(rival) = record.rival() {
        let message = format!("{} is running its own version of {name} (split brain)", rival.from);
        let remedy = format!("choose the version to keep with {} or `--keep there`", record.advise(Action::KeepHere));
        blockers.push(Refusal::new(Class::Refused, codes::BRANCHED, message).field("vm").remedy(remedy));
    }
    plan.notes.extend(naming::note(&primary.vm.launch));
    if let Some(damage) = &host.damage {
        blockers.push(damage.clone());
    } else {
        blockers.extend(host.missing_disk.clone());
        match &host.fault {
            Some(why) if [codes::TWO_DEFINITIONS, codes::OLDER_DISKS, codes::BEHIND_REPLICA].contains(&&*why.code) => {
                blockers.push(why.clone());
            }
            fault => plan.notes.extend(fault.iter().map(|why| {
                format!("the failover will not stop the VM until its replication works again: {}", why.message)
            })),
        }
        plan.notes.extend(group_notes(&host.notes));
        blockers.extend(shutdown_blockers(&primary.vm, host.notes.clone()));
    }
    plan.blockers.extend(blockers.into_iter().map(|why| (Effect::Fails, why)));
    Ok(())
}
