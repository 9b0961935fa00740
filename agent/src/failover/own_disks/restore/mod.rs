//! A restore at the node that has the VM. Each step ends in a commit, and is done again from its beginning after a crash.
//!
//! | step | what this node does |
//! |---|---|
//! | `Preparing` | has the other site make the point, and logs the differences while the VM runs |
//! | `Stopping` | shuts the VM down, and has its last state kept as the point that undoes the restore |
//! | `Fetching` | fetches what the log still lacks, bars the images, and checks both against each other |
//! | `Writing` | writes them; the other site is needed for that only if they come in `parts` |
//! | `Starting`, `Sending` | starts the VM, and sends its first point |

mod fetching;
mod images;
mod parts;
mod planning;

use landfall_api::shapes::words::Step;
use landfall_proto::feature;
use landfall_proto::id::{Root, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::control::Consistency;
use landfall_proto::message::rewind::Which;
use landfall_proto::model::{Command, DiskSpec, Label, PointName, Primary, Progress, PromotionId, SiteChange};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_vm::service::{VmReport, VmState};

use self::images::Prepared;
use crate::codes;
use crate::decide::failover::next_task::Task;
use crate::decide::keep::dating::name_of;
use crate::decide::site::run::last_step;
use crate::decide::site::run::restoring::RestoreStep;
use crate::failover::Failover;
use crate::node::rewind::{self, Made};
use crate::send::on_demand::Taken;

/// A restore as it was committed when a step began.
pub(in crate::failover) struct Restore {
    number: u64,
    token: PromotionId,
    primary: Primary,
    progress: Progress,
    /// Whether an operator has given `--in-place`.
    in_place: bool,
}

impl Restore {
    pub(in crate::failover) fn of(state: &State, vm: VmId) -> Option<Self> {
        let (number, run, row) = state.site.restore_of(vm)?;
        Some(Self {
            number,
            token: run.token,
            primary: state.primaries.get(&vm)?.clone(),
            progress: row.progress.clone(),
            in_place: run.options.force,
        })
    }

    fn vm(&self) -> VmId {
        self.primary.vm.id
    }

    fn stands(&self, state: &State) -> bool {
        let now = state.site.restore_of(self.vm());
        now.is_some_and(|(number, _, row)| (number, row.progress.step) == (self.number, self.progress.step))
    }
}

fn has_ended() -> Refusal {
    Refusal::new(Class::Refused, codes::RUN_MOVED_ON, "the restore has ended meanwhile")
}

impl Failover {
    pub(in crate::failover) async fn restore(&self, restore: &Restore) -> Result<(), Refusal> {
        let (vm, before) = (restore.vm(), &restore.progress);
        // A node that replays its log meets steps that are long done, and the VM has run since.
        self.node.proposer.commit(Command::Probe).await?;
        if !restore.stands(&self.node.state()) {
            return Ok(());
        }
        self.step(vm, Step::Preparing, None);
        let at = |step: RestoreStep| before.at(step.stored(), self.node.outside.clock.wall());
        let next = match RestoreStep::of(before.step) {
            RestoreStep::Preparing => {
                let (_, disks) = self.while_wanted(restore, self.target(restore)).await?;
                self.plan_restore(vm, &disks).await?;
                // The VM is stopped only once the other site has shown that it takes a point.
                let taken = self.while_wanted(restore, self.senders.point_now(vm, false)).await?;
                Box::pin(self.fetch_ahead(restore, taken, &disks)).await?;
                let is_owed = self.node.state().site.debts.contains(&vm);
                let stays_off = self.own_report(vm).await?.state != VmState::Running && !is_owed;
                Progress { stays_off, ..at(RestoreStep::Stopping) }
            }
            RestoreStep::Stopping => self.keep_present(restore).await.map(|()| at(RestoreStep::Fetching))?,
            RestoreStep::Fetching => {
                let prepared = self.prepared(restore).await?;
                Box::pin(self.complete_log(restore, &prepared)).await?;
                let undo = format!("`landfall vm restore {vm} --point {}` undoes this", prepared.from.sequence);
                let note = [prepared.left_alone, vec![undo]].concat().join("; ");
                Progress { note: Some(note), ..at(RestoreStep::Writing) }
            }
            RestoreStep::Writing => {
                self.write_images(vm, self.prepared(restore).await?).await?;
                at(RestoreStep::Starting)
            }
            RestoreStep::Starting => {
                self.reconcile_lock(vm).await?;
                if before.stays_off {
                    at(RestoreStep::Sending)
                } else {
                    self.start_again(vm).await?;
                    let booting = at(RestoreStep::Booting);
                    Progress { started_at: Some(booting.since), failover: Some(restore.token), ..booting }
                }
            }
            RestoreStep::Sending => {
                drop(self.while_wanted(restore, self.senders.point_now(vm, false)).await?);
                before.at(last_step(before), self.node.outside.clock.wall())
            }
            // The owner watches the guest.
            RestoreStep::Booting | RestoreStep::Booted => return Ok(()),
        };
        let change = SiteChange::Restored(Form, self.node.me, restore.number, before.step, Box::new(next));
        self.node.proposer.commit(Command::Site(Form, Box::new(change))).await.map(drop)
    }

    /// Logs the differences between the point that was just `taken` and the `wanted` disks, while the VM runs.
    async fn fetch_ahead(&self, restore: &Restore, taken: Taken, wanted: &[(DiskSpec, Root)]) -> Result<(), Refusal> {
        let vm = restore.vm();
        let Some(to) = restore.progress.point else { return Ok(()) };
        // Asking for a point keeps it for a while.
        let hold = |point| self.while_wanted(restore, self.make_point_there(&restore.primary, Some(point)));
        if let Ok(begun) = self.prepared(restore).await {
            match hold(begun.from).await {
                Ok(_) => {
                    drop(taken);
                    return self.log_ahead(restore, begun).await;
                }
                Err(why) if why.is_retryable() => return Err(why),
                Err(_) => {}
            }
        }
        let from = name_of(&taken.point);
        let report = self.own_report(vm).await?;
        let matching = self.match_disks(&restore.primary, &report, taken.content.clone(), wanted);
        let matching = self.while_wanted(restore, matching).await?;
        let plan = self.plan_matched(&matching).await?;
        let disks = matching.restored(&plan);
        let mut prepared =
            Prepared { token: restore.token, from, to, disks, left_alone: Vec::new(), ahead: Some(from), parts: None };
        if self.plan_parts(restore, &plan, &prepared, false).await?.is_some() {
            prepared = prepared.with_empty_part();
        } else if prepared.has_grown_disk() || self.node.state().level_with(&restore.primary.to) < feature::ROUNDS {
            return Ok(());
        }
        hold(from).await?;
        drop(taken);
        self.save_prepared(vm, prepared.clone()).await?;
        self.log_ahead(restore, prepared).await
    }

    /// If the log runs out of room, a restore in place turns to parts.
    async fn log_ahead(&self, restore: &Restore, prepared: Prepared) -> Result<(), Refusal> {
        match self.fetch(restore.vm(), &prepared).await {
            Err(why) if why.code == codes::NO_ROOM && restore.in_place && prepared.parts.is_none() => {
                let in_parts = prepared.with_empty_part();
                self.save_prepared(restore.vm(), in_parts.clone()).await?;
                self.fetch(restore.vm(), &in_parts).await.map(drop)
            }
            fetched => fetched.map(drop),
        }
    }

    /// Fetches what the log lacks, and checks it. If what was fetched ahead is of no use any more, all is fetched again.
    async fn complete_log(&self, restore: &Restore, prepared: &Prepared) -> Result<(), Refusal> {
        let complete = async |prepared: &Prepared| {
            // A part is fetched with its check, once the images are open.
            let fetched = if prepared.parts.is_none() { self.fetch(restore.vm(), prepared).await } else { Ok(None) };
            match fetched {
                Err(why) if why.code == codes::NO_ROOM && restore.in_place => {
                    self.check_images(restore, &self.turn_to_parts(restore.vm(), prepared).await?).await
                }
                Err(why) => Err(why),
                Ok(_) => self.check_images(restore, prepared).await,
            }
        };
        let is_outdated =
            |why: &Refusal| [codes::NOT_FOUND, codes::DISKS_CHANGED, codes::ROOT_MISMATCH].contains(&why.code.as_str());
        match complete(prepared).await {
            Err(why) if prepared.ahead.is_some() && is_outdated(&why) => {
                let anew = Prepared { ahead: None, ..prepared.clone() };
                self.save_prepared(restore.vm(), anew.clone()).await?;
                complete(&anew).await
            }
            done => done,
        }
    }

    /// Waits for the other site only until the restore is cancelled or given up: then the VM is to start again.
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

    /// The point of the plan, and no other (R16).
    async fn target(&self, restore: &Restore) -> Result<Made, Refusal> {
        self.make_point_there(&restore.primary, restore.progress.point).await
    }

    /// Has the other site make exactly the `planned` point, and keep it for a while.
    async fn make_point_there(&self, primary: &Primary, planned: Option<PointName>) -> Result<Made, Refusal> {
        let number = planned.map_or(0, |point| point.sequence);
        let ask = |asked| rewind::ask(&self.node, primary, asked);
        let (point, disks) = rewind::made(Which::Number(number), ask).await?;
        if Some(name_of(&point)) == planned && landfall_replica::image::tree::content_root_of(&disks) == point.root {
            return Ok((point, disks));
        }
        Err(crate::decide::site::way_back::other_content(number))
    }

    /// A point of the stopped VM that nothing can have been written after.
    async fn last_point(&self, restore: &Restore) -> Result<(VmReport, Taken), Refusal> {
        let vm = restore.vm();
        // A VM service may notice the last writes only after the end of their VM.
        for _ in 0..2 {
            let report = self.stopped(vm).await?;
            let taken = self.while_wanted(restore, self.senders.point_now(vm, false)).await?;
            let was_off = self.senders.sender_folder(vm).off_since(report.run).is_some();
            if (was_off || taken.point.consistency == Consistency::Off) && self.stopped(vm).await?.run == report.run {
                return Ok((report, taken));
            }
        }
        Err(Refusal::new(Class::Failed, codes::DISKS_CHANGED, "its disks may have changed since it was stopped"))
    }

    /// Stops the VM, and has the other site keep all that it wrote.
    async fn keep_present(&self, restore: &Restore) -> Result<(), Refusal> {
        let vm = restore.vm();
        self.set_lock(vm, true).await?;
        self.senders.refuse_paused(vm)?;
        self.stop_primary(vm).await?;
        let (target, wanted) = self.while_wanted(restore, self.target(restore)).await?;
        // A fault that lasts must stay in sight, or the restore would never be given up.
        if self.senders.figures(vm).is_some_and(|figures| figures.fault.is_none()) {
            self.fault(vm, Task::Restore, None);
        }
        let (report, taken) = self.last_point(restore).await?;
        let matching = self.match_disks(&restore.primary, &report, taken.content.clone(), &wanted);
        let matching = self.while_wanted(restore, matching).await?;
        let plan = self.plan_matched(&matching).await?;
        let text = format!("before the restore to point {} (run {})", target.sequence, restore.number);
        self.senders
            .label(&restore.primary, &taken, (text, true), Label::DAYS * self.node.config.testing.day_ms())
            .await?;
        let prepared = Prepared {
            token: restore.token,
            from: name_of(&taken.point),
            to: name_of(&target),
            disks: matching.restored(&plan),
            left_alone: plan.left_alone(),
            ahead: None,
            parts: None,
        };
        let earlier = self.prepared(restore).await.ok();
        match earlier.as_ref().filter(|earlier| earlier.ahead.is_some()).and_then(|earlier| prepared.after(earlier)) {
            Some(after) => self.update_prepared(vm, after).await,
            None => {
                let has_failed = earlier.is_some_and(|earlier| earlier.parts.is_some());
                let parts = self.plan_parts(restore, &plan, &prepared, has_failed).await?;
                self.save_prepared(vm, Prepared { parts, ..prepared }).await
            }
        }
    }
}
