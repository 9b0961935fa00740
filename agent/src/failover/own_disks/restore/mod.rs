//! `Restores` carries out `vm restore` on the VM's host. Each step ends in a commit, and restarts from its beginning
//! after a crash.
//!
//! | step | what this host does |
//! |---|---|
//! | `Preparing` | asks the other site to build the target point, and stages the changes while the VM runs |
//! | `Stopping` | shuts the VM down, and saves its final state as the *undo point* |
//! | `Fetching` | stages the remaining changes, reserves the images, and verifies the staging log against them |
//! | `Writing` | writes the images; needs the other site only if the data comes in parts (batches) |
//! | `Starting`, `Sending` | starts the VM, and sends its first recovery point |
//!
//! Like a failback, a restore fetches and writes through `HomeDisks`. `legacy` handles restores below format level 8.

mod fetching;
mod finishing;
mod images;
mod locks;
mod older;
mod parts;
mod planning;
mod preparing;
pub(super) mod record;
mod writing;

use std::sync::Arc;

use landfall_api::shapes::words::Step;
use landfall_proto::id::VmId;
use landfall_proto::internal::RunChoices;
use landfall_proto::level::Form;
use landfall_proto::message::control::Consistency;
use landfall_proto::message::rewind::Which;
use landfall_proto::model::{Command, Label, PointName, Primary, Progress, PromotionId, SiteChange};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::internal::{choices_of, committed_choices};
use landfall_vm::service::{VmReport, VmState};

use crate::codes;
use crate::decide::failover::next_task::Task;
use crate::decide::replica_host::dating::name_of;
use crate::decide::site::run::last_step;
use crate::decide::site::run::restoring::RestoreStep;
use crate::failover::hosts::LocalVms;
use crate::failover::own_disks::OwnImages;
use crate::failover::vm_tasks::VmTasks;
use crate::node::Node;
use crate::node::rewind::{self, Made};
use crate::send::schedule::demand::Taken;
use crate::send::senders::Senders;

/// A snapshot of a restore's committed state, taken at the start of a step.
pub(in crate::failover) struct Restore {
    number: u64,
    token: PromotionId,
    primary: Primary,
    progress: Progress,
    choices: RunChoices,
    /// Whether the restore started below format level 8.
    is_older: bool,
}

impl Restore {
    pub(in crate::failover) fn of(state: &State, vm: VmId) -> Option<Self> {
        let (number, run, row) = state.site.restore_of(vm)?;
        Some(Self {
            number,
            token: run.token,
            primary: state.primaries.get(&vm)?.clone(),
            progress: row.progress.clone(),
            choices: choices_of(state, run),
            is_older: committed_choices(state, run).is_none(),
        })
    }

    fn vm(&self) -> VmId {
        self.primary.vm.id
    }

    fn undo_note(&self, point: u64) -> String {
        format!("to undo the restore, run `landfall vm restore {} --point {point}`", self.vm())
    }

    fn stands(&self, state: &State) -> bool {
        let now = state.site.restore_of(self.vm());
        now.is_some_and(|(number, _, row)| (number, row.progress.step) == (self.number, self.progress.step))
    }
}

fn has_ended() -> Refusal {
    Refusal::new(Class::Refused, codes::RUN_MOVED_ON, "the restore has already finished or was cancelled")
}

/// Restores VMs of this host to an earlier recovery point.
#[derive(Clone)]
pub struct Restores {
    node: Node,
    senders: Senders,
    tasks: Arc<VmTasks>,
    local: Arc<LocalVms>,
    disks: Arc<OwnImages>,
}

impl Restores {
    pub(in crate::failover) fn new(
        node: &Node,
        senders: &Senders,
        tasks: &Arc<VmTasks>,
        local: &Arc<LocalVms>,
        disks: &Arc<OwnImages>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node: node.clone(),
            senders: senders.clone(),
            tasks: tasks.clone(),
            local: local.clone(),
            disks: disks.clone(),
        })
    }

    pub(in crate::failover) async fn restore(&self, restore: &Restore) -> Result<(), Refusal> {
        let (vm, before) = (restore.vm(), &restore.progress);
        // Catch up first: a host that replays the consensus log sees old steps, and the VM has run since.
        self.node.proposer.commit(Command::Probe).await?;
        if !restore.stands(&self.node.state()) {
            return Ok(());
        }
        self.tasks.step(vm, Step::Preparing, None);
        let at = |step: RestoreStep| before.at(step.stored(), self.node.outside.clock.wall());
        let next = match RestoreStep::of(before.step) {
            RestoreStep::Preparing => {
                if restore.is_older {
                    Box::pin(self.prepare_older(restore)).await
                } else {
                    Box::pin(self.prepare_restore(restore)).await
                }?;
                let is_owed = self.node.state().site.debts.contains(&vm);
                let stays_off = self.local.own_report(vm).await?.state != VmState::Running && !is_owed;
                Progress { stays_off, ..at(RestoreStep::Stopping) }
            }
            RestoreStep::Stopping => {
                if restore.is_older {
                    Box::pin(self.keep_present(restore)).await
                } else {
                    Box::pin(self.stop_and_record(restore)).await
                }?;
                at(RestoreStep::Fetching)
            }
            RestoreStep::Fetching => {
                let notes = if restore.is_older {
                    Box::pin(self.fetch_older(restore)).await
                } else {
                    Box::pin(self.fetch_restore(restore)).await
                }?;
                Progress { note: Some(notes.join("; ")), ..at(RestoreStep::Writing) }
            }
            RestoreStep::Writing => {
                if restore.is_older {
                    self.write_images(vm, self.prepared(restore).await?).await
                } else {
                    Box::pin(self.write_restore(self.job_of(restore).await?)).await
                }?;
                at(RestoreStep::Starting)
            }
            RestoreStep::Starting => {
                self.reconcile_lock(vm).await?;
                if before.stays_off {
                    at(RestoreStep::Sending)
                } else {
                    self.local.start_again(vm).await?;
                    let booting = at(RestoreStep::Booting);
                    Progress { started_at: Some(booting.since), failover: Some(restore.token), ..booting }
                }
            }
            RestoreStep::Sending => {
                self.protect_restored(restore).await?;
                before.at(last_step(before), self.node.outside.clock.wall())
            }
            // The leader monitors the guest's boot.
            RestoreStep::Booting | RestoreStep::Booted => return Ok(()),
        };
        let change = SiteChange::Restored(Form, self.node.me, restore.number, before.step, Box::new(next));
        self.node.proposer.commit(Command::Site(Form, Box::new(change))).await.map(drop)
    }

    /// Runs `work`, but aborts it if the restore is cancelled or abandoned, so that the VM can restart promptly.
    async fn while_wanted<T>(
        &self,
        restore: &Restore,
        work: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        self.as_long_as(|state| restore.stands(state), work).await
    }

    async fn as_long_as<T>(
        &self,
        is_wanted: impl Fn(&State) -> bool,
        work: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        let mut states = self.node.consensus.watch_state();
        let ended = async { _ = states.wait_for(|state| !is_wanted(state)).await };
        tokio::select! {
            done = work => done,
            () = ended => Err(has_ended()),
        }
    }

    /// Asks the other site for exactly the recovery point that the confirmed plan named (R16).
    async fn target(&self, restore: &Restore) -> Result<Made, Refusal> {
        self.make_point_there(&restore.primary, restore.progress.point).await
    }

    /// Asks the other site to build the `planned` recovery point and retain it for a while. Fails if the content
    /// differs.
    async fn make_point_there(&self, primary: &Primary, planned: Option<PointName>) -> Result<Made, Refusal> {
        let number = planned.map_or(0, |point| point.sequence);
        let ask = |asked| rewind::ask(&self.node, primary, asked);
        let (point, disks) = rewind::made(Which::Number(number), ask).await?;
        if Some(name_of(&point)) == planned && landfall_replica::image::tree::content_root_of(&disks) == point.root {
            return Ok((point, disks));
        }
        Err(crate::decide::site::way_back::other_content(number))
    }

    /// Shuts the VM down and returns the target recovery point.
    async fn stop_for_restore(&self, restore: &Restore) -> Result<Made, Refusal> {
        let vm = restore.vm();
        self.local.lock(vm, true).await?;
        if !restore.choices.no_undo {
            self.senders.refuse_paused(vm)?;
        }
        self.local.stop_primary(vm).await?;
        let target = self.while_wanted(restore, self.target(restore)).await?;
        // Keep a persistent sender error visible, or the restore would never be abandoned.
        if self.senders.figures(vm).is_some_and(|figures| figures.fault.is_none()) {
            self.tasks.fault(vm, Task::Restore, None);
        }
        Ok(target)
    }

    async fn label_undo_point(&self, restore: &Restore, taken: &Taken) -> Result<(), Refusal> {
        let target = restore.progress.point.map_or(0, |point| point.sequence);
        let text = format!("before the restore to point {target} (run {})", restore.number);
        self.senders.label(&restore.primary, taken, (text, true), Label::DAYS * self.node.config.testing.day_ms()).await
    }

    /// Takes a recovery point of the stopped VM, and verifies that nothing was written after it.
    async fn last_point(&self, restore: &Restore) -> Result<(VmReport, Taken), Refusal> {
        let vm = restore.vm();
        // Try twice, because the VM service may notice the final writes only after the VM has exited.
        for _ in 0..2 {
            let report = self.local.stopped(vm).await?;
            let taken = self.while_wanted(restore, self.senders.point_now(vm, false)).await?;
            let was_off = self.senders.sender_folder(vm).off_since(report.run).is_some();
            if (was_off || taken.point.consistency == Consistency::Off)
                && self.local.stopped(vm).await?.run == report.run
            {
                return Ok((report, taken));
            }
        }
        Err(Refusal::new(Class::Failed, codes::DISKS_CHANGED, "the VM's disks may have changed since it was stopped"))
    }
}
