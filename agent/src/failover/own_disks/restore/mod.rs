//! `Restores` carries out `vm restore` on the VM's host. Each step is committed when done, and starts over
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
//! Like a failback, a restore fetches and writes through `HomeDisks`.

mod finishing;
mod first_format;
mod locks;
mod planning;
mod preparing;
pub(super) mod record;
mod recovery;
mod writing;

use std::sync::Arc;

use landfall_api::shapes::values::Step;
use landfall_proto::id::VmId;
use landfall_proto::message::control::Consistency;
use landfall_proto::message::rewind::Which;
use landfall_proto::model::{Command, FailoverId, Label, PointName, Primary, Progress, RunChoices, SiteChange};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_vm::service::{VmReport, VmState};

use crate::codes;
use crate::decide::failover::next_task::Task;
use crate::decide::failover::own_disks::overwrite_options;
use crate::decide::replica_host::arrival_times::point_name;
use crate::decide::site::run::restore::RestoreStep;
use crate::decide::site::run::terminal_step;
use crate::failover::context::{FailoverContext, VmTasks};
use crate::failover::hosts::LocalVms;
use crate::failover::own_disks::OwnImages;
use crate::node::Node;
use crate::node::replication::rewind::{self, BuiltPoint};
use crate::send::schedule::demand::RequestedPoint;
use crate::send::senders::Senders;

/// A snapshot of a restore's committed state, taken at the start of a step.
pub(in crate::failover) struct Restore {
    number: u64,
    token: FailoverId,
    primary: Primary,
    progress: Progress,
    choices: RunChoices,
}

impl Restore {
    pub(in crate::failover) fn from_state(state: &State, vm: VmId) -> Option<Self> {
        let (number, run, row) = state.runs.restore_of(vm)?;
        Some(Self {
            number,
            token: run.token,
            primary: state.vm(vm).primary()?.clone(),
            progress: row.progress.clone(),
            choices: state.runs.choices_of(run),
        })
    }

    fn vm(&self) -> VmId {
        self.primary.vm.id
    }

    fn undo_note(&self, point: u64) -> String {
        // To the undo point, an overwritten disk is another disk too.
        let overwrite = overwrite_options(&self.choices.overwrite.0);
        format!("to undo the restore, run `landfall vm restore {} --point {point}{overwrite}`", self.vm())
    }

    fn is_current(&self, state: &State) -> bool {
        let committed = state.runs.restore_of(self.vm());
        committed.is_some_and(|(number, _, row)| (number, row.progress.step) == (self.number, self.progress.step))
    }
}

fn restore_ended_error() -> Refusal {
    Refusal::new(Class::Refused, codes::RUN_MOVED_ON, "the restore has already finished or was cancelled")
        .remedy("run `landfall site report` to see its result")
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
        context: &FailoverContext,
        local: Arc<LocalVms>,
        disks: Arc<OwnImages>,
    ) -> Arc<Self> {
        let FailoverContext { node, senders, tasks, .. } = context.clone();
        Arc::new(Self { node, senders, tasks, local, disks })
    }

    pub(in crate::failover) async fn run_next_step(&self, restore: &Restore) -> Result<(), Refusal> {
        let (vm, progress) = (restore.vm(), &restore.progress);
        // Catch up first: a host that replays the consensus log sees old steps, and the VM has run since.
        self.node.proposer.commit(Command::Probe).await?;
        if !restore.is_current(&self.node.state()) {
            return Ok(());
        }
        self.tasks.set_step(vm, Step::Preparing, None);
        Box::pin(self.plan_again_if_first_format(restore)).await?;
        let progress_at = |step: RestoreStep| progress.at(step.to_stored(), self.node.outside.clock.wall());
        let next = match RestoreStep::from_stored(progress.step) {
            RestoreStep::Preparing => {
                Box::pin(self.prepare_restore(restore)).await?;
                let has_pending_start = self.node.state().vm(vm).pending_start().is_some();
                let stays_off = self.local.primary_report(vm).await?.state != VmState::Running && !has_pending_start;
                Progress { stays_off, ..progress_at(RestoreStep::Stopping) }
            }
            RestoreStep::Stopping => {
                Box::pin(self.stop_and_record(restore)).await?;
                progress_at(RestoreStep::Fetching)
            }
            RestoreStep::Fetching => {
                let notes = Box::pin(self.fetch_restore(restore)).await?;
                Progress { note: Some(notes.join("; ")), ..progress_at(RestoreStep::Writing) }
            }
            RestoreStep::Writing => {
                self.write_saved_plan(vm, Some(restore.token)).await?;
                progress_at(RestoreStep::Starting)
            }
            RestoreStep::Starting => {
                self.reconcile_lock(vm).await?;
                if progress.stays_off {
                    progress_at(RestoreStep::Sending)
                } else {
                    self.local.restart_vm(vm).await?;
                    let booting = progress_at(RestoreStep::Booting);
                    Progress { started_at: Some(booting.since), failover: Some(restore.token), ..booting }
                }
            }
            RestoreStep::Sending => {
                let pause = self.resume_protection(restore).await?;
                let ended = progress.at(terminal_step(progress), self.node.outside.clock.wall());
                Progress { obstacle: pause.map(|pause| (pause, ended.since)), ..ended }
            }
            // The leader monitors the guest's boot.
            RestoreStep::Booting | RestoreStep::Booted => return Ok(()),
        };
        let change = SiteChange::Restored {
            host: self.node.me,
            run: restore.number,
            from: progress.step,
            progress: Box::new(next),
        };
        self.node.proposer.commit_change(change).await
    }

    /// Runs `work`, but aborts it if the restore is cancelled or abandoned, so that the VM can restart promptly.
    async fn until_cancelled<T>(
        &self,
        restore: &Restore,
        work: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        self.run_while(|state| restore.is_current(state), work).await
    }

    async fn run_while<T>(
        &self,
        is_wanted: impl Fn(&State) -> bool,
        work: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        let mut states = self.node.consensus.watch_state();
        let ended = async { _ = states.wait_for(|state| !is_wanted(state)).await };
        tokio::select! {
            done = work => done,
            () = ended => Err(restore_ended_error()),
        }
    }

    /// Asks the other site for exactly the recovery point that the confirmed plan named (R16).
    async fn request_target(&self, restore: &Restore) -> Result<BuiltPoint, Refusal> {
        self.request_point(&restore.primary, restore.progress.point).await
    }

    /// Asks the other site to build the `planned` recovery point and retain it for a while. Fails if the content
    /// differs.
    async fn request_point(&self, primary: &Primary, planned: Option<PointName>) -> Result<BuiltPoint, Refusal> {
        let number = planned.map_or(0, |point| point.sequence);
        let ask = |request| rewind::ask_replica_site(&self.node, primary, request);
        let (point, disks) = rewind::build_point(Which::Number(number), ask).await?;
        if Some(point_name(&point)) == planned && landfall_replica::image::tree::content_root_of(&disks) == point.root {
            return Ok((point, disks));
        }
        Err(crate::decide::site::restore_source::changed_content_error(number))
    }

    /// Shuts the VM down and returns the target recovery point.
    async fn stop_for_restore(&self, restore: &Restore) -> Result<BuiltPoint, Refusal> {
        let vm = restore.vm();
        self.local.lock(vm, true).await?;
        if !restore.choices.no_undo {
            self.senders.ensure_not_paused(vm)?;
        }
        self.local.stop_primary(vm).await?;
        let target = self.until_cancelled(restore, self.request_target(restore)).await?;
        // Keep a persistent sender error visible, or the restore would never be abandoned.
        if self.senders.peer_sender_status(vm).is_some_and(|status| status.fault.is_none()) {
            self.tasks.set_error(vm, Task::Restore, None);
        }
        Ok(target)
    }

    async fn label_undo_point(&self, restore: &Restore, undo_point: &RequestedPoint) -> Result<(), Refusal> {
        let target = restore.progress.point.map_or(0, |point| point.sequence);
        let text = format!("before the restore to point {target} (run {})", restore.number);
        self.senders
            .label_point(&restore.primary, undo_point, (text, true), Label::DAYS * self.node.config.testing.day_ms())
            .await
    }

    /// Takes a recovery point of the stopped VM, and verifies that nothing was written after it.
    async fn take_final_point(&self, restore: &Restore) -> Result<(VmReport, RequestedPoint), Refusal> {
        let vm = restore.vm();
        // Try twice, because the VM service may notice the final writes only after the VM has exited.
        for _ in 0..2 {
            let report = self.local.wait_until_stopped(vm).await?;
            let undo_point = self.until_cancelled(restore, self.senders.create_point(vm, false)).await?;
            let was_off = self.senders.sender_folder(vm).off_since(report.run).is_some();
            if (was_off || undo_point.point.consistency == Consistency::Off)
                && self.local.wait_until_stopped(vm).await?.run == report.run
            {
                return Ok((report, undo_point));
            }
        }
        Err(Refusal::new(Class::Failed, codes::DISKS_CHANGED, "the VM's disks may have changed since it was stopped")
            .remedy("make sure that nothing starts the VM or writes to its disks during the restore"))
    }
}
