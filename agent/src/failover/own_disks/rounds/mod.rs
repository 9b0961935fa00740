//! Direct failback, run by `Failbacks` on the host that has the VM's original disks. As in live migration, it fetches
//! changes in *rounds* while the VM runs at the other site.
//!
//! `images` selects and reads the images, this module stages and writes each round, `definition` checks that the VM
//! still uses the images, and `arrival` starts the VM.
//!
//! The state of the disks is committed before and after each write, and is also recorded locally in the half-written
//! marker that restores use. Disks are *torn* if they match no recovery point and cannot be completed from the log.

mod arrival;
pub(super) mod definition;
mod images;

use std::sync::Arc;
use std::time::Duration;

use landfall_api::shapes::values::Step;
use landfall_proto::display::format_size;
use landfall_proto::id::VmId;
use landfall_proto::message::rounds::{OfferedPoint, RoundAnswer, RoundRequest, UNSTORED};
use landfall_proto::model::{Action, Command, FailbackStep, FailoverId, HomeContent, HomeStep, PointName, RunStep};
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::Uses;
use landfall_replica::home::restore::Recovering;
use landfall_replica::home::{HomeDisks, ReplicaHost, Scope};
use landfall_replica::image::durable::{self, fault};
use landfall_replica::image::tree;
use landfall_replica::image::unchanged::Volumes;
use landfall_store::State;
use landfall_store::state::Inbound;
use landfall_vm::service::Image;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use self::definition::ImageSelection;
use super::fetch_session::ReplicaHostSession;
use super::growth::ReservedGrowth;
use super::replica_writer::run_ended_error;
use crate::codes;
use crate::decide::failover::next_task::Task;
use crate::decide::replica_host::copies::single_copy_error;
use crate::decide::vms::verb::failback_command;
use crate::failover::own_disks::failback::Failbacks;
use crate::node::network::answers::unexpected_response_error;
use crate::node::replication::half_written::{WRITING_MARKER, is_half_written, restore_dir};
use crate::node::workers::blocking::blocking;

/// The VM is ready to shut down once a round takes less than this.
const SHORT_ROUND_LIMIT: Duration = Duration::from_secs(60);

/// Delay between rounds while the VM is running. `FINAL_ROUND_DELAY` applies once it is shutting down.
const ROUND_DELAY: Duration = Duration::from_secs(10);
const FINAL_ROUND_DELAY: Duration = Duration::from_millis(300);

/// The disk state of one VM's failback. Only the VM's current task writes the disks.
#[derive(Clone)]
pub(in crate::failover) struct FailbackDisks {
    vm: VmId,
    /// The ID of the failback's committed `Inbound` row.
    id: FailoverId,
    disks: Arc<Mutex<HomeDisks>>,
    /// The volumes of `disks`. They stay open after an error, because a released volume would have to be read again.
    volumes: Volumes,
    /// A copy of the image selection in `disks`, which a round can keep locked for hours.
    choice: Arc<Mutex<ImageSelection>>,
}

impl FailbackDisks {
    async fn with_disks<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut HomeDisks) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Refusal> {
        let disks = Arc::clone(&self.disks);
        let choice = Arc::clone(&self.choice);
        blocking(move || {
            let mut disks = disks.lock();
            let result = work(&mut disks);
            *choice.lock() = ImageSelection::from_disks(&disks);
            result
        })
        .await
    }

    fn images(&self) -> Vec<Image> {
        self.choice.lock().chosen.iter().map(|disk| disk.image.clone()).collect()
    }
}

/// The failback round in progress.
#[derive(Clone)]
struct ActiveRound {
    /// The failback's disks, which are shared by all its rounds.
    rounds: FailbackDisks,
    point: OfferedPoint,
    session: ReplicaHostSession,
    begun: Instant,
}

/// Returns the name of the file in which this host records the disks of the failback `id`.
pub(super) fn record_name(id: FailoverId) -> String {
    format!("failback-{id}.json")
}

impl Failbacks {
    fn inbound(&self, vm: VmId) -> Result<Inbound, Refusal> {
        self.node.state().vm(vm).inbound().copied().ok_or_else(run_ended_error)
    }

    async fn commit_home_step(&self, vm: VmId, step: HomeStep) -> Result<(), Refusal> {
        self.node.proposer.commit(failback_command(vm, FailbackStep::Home(self.node.me, step))).await.map(drop)
    }

    async fn open_failback_disks(&self, vm: VmId) -> Result<FailbackDisks, Refusal> {
        let cached = self.disks.write_states.lock().get(&vm).and_then(|write_state| write_state.rounds.clone());
        if let Some(cached) = cached.filter(|cached| self.inbound(vm).is_ok_and(|inbound| inbound.id == cached.id)) {
            return Ok(cached);
        }
        // Catch up first: a host that replays the consensus log sees failbacks that finished long ago.
        self.node.proposer.commit(Command::Probe).await?;
        let id = self.inbound(vm)?.id;
        let folder = restore_dir(&self.node, vm);
        let sender_folder = self.senders.sender_folder(vm);
        let disks = blocking(move || {
            std::fs::create_dir_all(&folder).map_err(|error| fault("create", &folder, &error))?;
            durable::sync_folder(durable::folder_of(&folder))?;
            let _guard = sender_folder.lock_blocking();
            HomeDisks::open(&folder.join(record_name(id)), sender_folder.indexes()?)
        });
        let disks = disks.await?;
        let choice = Arc::new(Mutex::new(ImageSelection::from_disks(&disks)));
        let mut failback =
            FailbackDisks { vm, id, choice, volumes: disks.volumes.clone(), disks: Arc::new(Mutex::new(disks)) };
        // A dry run may have opened the disks in the meantime.
        self.disks.update_state(vm, |write_state| match &write_state.rounds {
            Some(cached) if cached.id == id => failback = cached.clone(),
            _ => write_state.rounds = Some(failback.clone()),
        });
        Ok(failback)
    }

    /// Updates the disks of `vm` to its newest recovery point, then pauses if the round was short.
    pub(in crate::failover) async fn fetch_round(&self, vm: VmId) -> Result<(), Refusal> {
        self.tasks.set_step(vm, Step::Returning, None);
        self.complete_round(vm).await?;
        let started_at = Instant::now();
        match Box::pin(self.run_next_round(vm, started_at)).await {
            _ if !self.node.state().vm(vm).fetches_rounds() => return Ok(()),
            // The round's recovery point is gone, so the next round uses a newer one.
            Err(why) if why.code == codes::RUN_MOVED_ON => return Ok(()),
            done => done.inspect_err(|_| {
                self.disks.update_state(vm, |write_state| write_state.status.written_percent = None)
            })?,
        }
        self.tasks.set_error(vm, Task::FetchRound, None);
        let is_short = started_at.elapsed() < SHORT_ROUND_LIMIT;
        self.disks
            .update_state(vm, |write_state| write_state.status.written_percent = Some(if is_short { 100 } else { 99 }));
        let vm_runs = |state: &State| matches!(state.vm(vm).inbound_step(), Some(RunStep::Writing | RunStep::Prepared));
        if !vm_runs(&self.node.state()) {
            sleep(FINAL_ROUND_DELAY).await;
        } else if is_short {
            _ = timeout(ROUND_DELAY, self.node.consensus.watch_state().wait_for(|state| !vm_runs(state))).await;
        }
        Ok(())
    }

    async fn run_next_round(&self, vm: VmId, started_at: Instant) -> Result<(), Refusal> {
        let failback = self.open_failback_disks(vm).await?;
        let primary = self.node.state().vm(vm).primary().filter(|_| self.node.state().vm(vm).fetches_rounds()).cloned();
        let session = self
            .disks
            .open_session(&primary.ok_or_else(run_ended_error)?, move |state| state.vm(vm).fetches_rounds())
            .await?;
        let point = open_point(&failback, session.clone(), None).await?;
        let mut active_round = ActiveRound { rounds: failback, point, session, begun: started_at };
        let point = active_round.point.clone();
        let is_committed = self.inbound(vm)?.content == HomeContent::Written(point.round);
        let is_redefined = match self.check_definition(&active_round.rounds).await {
            // Reading another image can take hours, during which the VM must not be off.
            Err(why)
                if why.code != codes::IMAGES_REDEFINED
                    || self.node.state().vm(vm).inbound_step() >= Some(RunStep::Stopping) =>
            {
                return Err(why);
            }
            checked => checked.is_err(),
        };
        if !is_committed || is_redefined || !active_round.rounds.with_disks(move |disks| Ok(disks.has(&point))).await? {
            self.prepare_round(&active_round).await?;
            let _guard = self.log_permit.acquire().await;
            let mut remaining_bytes = None;
            while !self.stage_and_write(&mut active_round, &mut remaining_bytes).await? {}
        }
        self.publish_notes(&active_round.rounds);
        self.preflight_definition(&active_round).await
    }

    /// Stages and writes the round, or its next part (batch). Returns true if the round is complete. `remaining_bytes`
    /// carries the estimate of the data still to be fetched from one part to the next.
    async fn stage_and_write(
        &self,
        active_round: &mut ActiveRound,
        remaining_bytes: &mut Option<u64>,
    ) -> Result<bool, Refusal> {
        let vm = active_round.rounds.vm;
        // Reopen the point: the other site may have lost or gained a replica copy since the last part.
        let offered =
            open_point(&active_round.rounds, active_round.session.clone(), Some(active_round.point.round.point))
                .await?;
        if offered.round != active_round.point.round {
            return Err(Refusal::new(
                Class::Failed,
                codes::RUN_MOVED_ON,
                "the failback transfer is restarting from a newer recovery point",
            )
            .remedy("no action is needed; the failback continues automatically"));
        }
        active_round.point = offered;
        let this = self.clone();
        let mut active = active_round.clone();
        let known_bytes = *remaining_bytes;
        let staged =
            active_round.rounds.with_disks(move |disks| this.stage_round(disks, &mut active, known_bytes)).await?;
        *remaining_bytes = Some(staged.left_bytes);
        // Check again: another VM may have started to use an image while the log was fetched.
        let uses = self.hold_round_images(&active_round.rounds).await?;
        // An image that was selected after the first round also needs its old content saved as a branch.
        let is_first =
            self.inbound(vm)?.content == HomeContent::Old || !active_round.rounds.choice.lock().is_unchanged();
        let mut session = active_round.session.clone();
        let checking = active_round
            .rounds
            .with_disks(|disks| Ok((ReservedGrowth::for_images(disks.check()?)?, disks.is_round_whole())));
        let (growth, is_consistent) = checking.await?;
        if !is_consistent {
            self.ensure_in_place_allowed(active_round, staged.left_bytes, None)?;
        }
        if is_first {
            active_round.rounds.with_disks(move |disks| disks.announce_writing(&mut session)).await?;
        }
        let content = if is_consistent { HomeContent::Logged(active_round.point.round) } else { HomeContent::Torn };
        self.commit_home_step(vm, HomeStep::Holds(content)).await?;
        self.write_verified_log(&active_round.rounds, uses, growth).await.map(|()| staged.is_whole)
    }

    /// Finds disk space for the log and fetches it. `known_bytes` is the amount remaining after the previous part, if
    /// there was one. Performs blocking I/O.
    fn stage_round(
        &self,
        disks: &mut HomeDisks,
        active_round: &mut ActiveRound,
        known_bytes: Option<u64>,
    ) -> Result<StagedChanges, Refusal> {
        let vm = active_round.rounds.vm;
        let mut bytes =
            known_bytes.map_or_else(|| disks.estimate(&active_round.point, &mut active_round.session), Ok)?;
        if disks.open_round().is_none_or(|open| open.round != active_round.point.round) {
            disks.drop_round()?;
            let location = match known_bytes {
                Some(_) => self.disks.best_log_location(&active_round.rounds.images())?,
                None => {
                    self.disks.round_log_location(disks, &active_round.point, &mut active_round.session, &mut bytes)?
                }
            };
            // A VM with torn disks has priority, so it does not wait for other VMs' logs.
            if bytes > location.bytes && self.has_log_of_other_vm(vm) && self.inbound(vm)?.content != HomeContent::Torn
            {
                let message = "the failback is waiting for disk space, and continues once another VM's staged data has \
                     been written";
                return Err(Refusal::new(Class::Unreachable, codes::NO_ROOM, message));
            }
            // Thin images on the same file system may grow by as much as the log's size.
            let is_tight =
                bytes > location.bytes / 2 && self.ensure_in_place_allowed(active_round, bytes, None).is_ok();
            let scope = if bytes <= location.bytes && !is_tight {
                Scope::Whole
            } else {
                self.ensure_in_place_allowed(active_round, bytes, Some(&location))?;
                if known_bytes.is_none() {
                    ReservedGrowth::for_images(disks.expected_growth(&active_round.point, &mut active_round.session)?)?;
                }
                Scope::Part(location.part_bytes())
            };
            disks.begin_round(active_round.point.clone(), scope, self.disks.reset_log(vm, &location)?)?;
        }
        let mut logged_bytes = 0;
        let is_whole = self.disks.fill_round_log(vm, disks, &mut active_round.session.clone(), &mut |length| {
            logged_bytes = length;
            self.disks.update_state(vm, |state| state.status.copied_bytes.0 = state.fetched_bytes + length);
            self.report_progress(active_round, length, bytes)
        })?;
        // An interrupted log is resumed, so it must not be counted yet.
        self.disks.update_state(vm, |state| state.fetched_bytes += logged_bytes);
        Ok(StagedChanges { is_whole, left_bytes: bytes.saturating_sub(logged_bytes) })
    }

    /// Returns true if an interrupted transfer left a log for another VM, which will resume automatically. Performs
    /// blocking I/O.
    fn has_log_of_other_vm(&self, vm: VmId) -> bool {
        let state = self.node.state();
        let is_logging =
            |other: &VmId| *other != vm && state.vm(*other).fetches_rounds() && self.disks.log_path(*other).exists();
        state.vms.inbound.keys().any(is_logging)
    }

    /// Fails unless an operator has allowed in-place writes and the other site has all copies of the replica.
    fn ensure_in_place_allowed(
        &self,
        active_round: &ActiveRound,
        bytes: u64,
        location: Option<&super::staging_log::LogLocation>,
    ) -> Result<(), Refusal> {
        let inbound = self.inbound(active_round.rounds.vm)?;
        // If the disks are already torn, writing in place adds no risk.
        if inbound.content == HomeContent::Torn {
            return Ok(());
        }
        if !active_round.point.may_tear && !self.node.state().runs.in_place.contains(&inbound.token) {
            let available_note = location.map(|location| {
                format!(", but has at most {} available in {}", format_size(location.bytes), location.folder.display())
            });
            let message = format!(
                "{} needs {} of disk space to stage the changes for the failback{}",
                self.node.name,
                format_size(bytes),
                available_note.unwrap_or_default()
            );
            let is_live = location.is_none() && active_round.point.round.point.sequence == UNSTORED;
            let message = if is_live {
                "the site running the VM has no disk space for a recovery point, and the VM's disks changed \
                 while they were being read"
                    .to_owned()
            } else {
                message
            };
            return Err(Refusal::new(Class::Refused, codes::NO_ROOM, message).remedy(format!(
                "free up disk space in a storage location or `work_dir` on that host; or run {} to overwrite the home \
                 disks directly, which leaves them unusable until the failback finishes",
                Action::SiteFailback.bare().in_place()
            )));
        }
        if active_round.point.has_all_copies { Ok(()) } else { Err(single_copy_error()) }
    }

    /// Reports that `done` of `total` bytes are processed. Fails once the failback has stopped fetching rounds.
    fn report_progress(&self, active_round: &ActiveRound, done: u64, total: u64) -> Result<(), Refusal> {
        let vm = active_round.rounds.vm;
        let percent = Some((done / (total / 100).max(1)).min(99) as u8);
        self.tasks.set_error(vm, Task::FetchRound, None);
        self.disks.update_state(vm, |write_state| {
            if write_state.status.written_percent != Some(100) || active_round.begun.elapsed() >= SHORT_ROUND_LIMIT {
                write_state.status.written_percent = percent;
            }
        });
        if self.node.state().vm(vm).fetches_rounds() { Ok(()) } else { Err(run_ended_error()) }
    }

    /// Finishes writing a staged round or part after an interruption. Does not need the other site.
    pub(in crate::failover) async fn complete_round(&self, vm: VmId) -> Result<(), Refusal> {
        let failback = self.open_failback_disks(vm).await?;
        let is_checked = failback.disks.lock().is_checked();
        if is_checked {
            // Catch up first: a proposal may have been committed even though no response arrived.
            self.node.proposer.commit(Command::Probe).await?;
        }
        let content = self.inbound(vm)?.content;
        let has_begun = is_checked && (content == HomeContent::Torn || is_half_written(&self.node, vm));
        if !has_begun && !matches!(content, HomeContent::Logged(_)) {
            return Ok(());
        }
        self.tasks.set_step(vm, Step::Returning, None);
        let uses = match self.hold_round_images(&failback).await {
            Ok(uses) => uses,
            Err(why) => return Err(self.explain_blocked_round(&failback, why).await),
        };
        self.write_verified_log(&failback, uses, ReservedGrowth::default()).await
    }

    async fn write_verified_log(
        &self,
        failback: &FailbackDisks,
        uses: Uses,
        growth: ReservedGrowth,
    ) -> Result<(), Refusal> {
        let marker = restore_dir(&self.node, failback.vm).join(WRITING_MARKER);
        let logged_round =
            Some(self.inbound(failback.vm)?.content).filter(|content| !content.is_whole()).and_then(HomeContent::round);
        let (growth, images, vm) = (Mutex::new(growth), Arc::clone(&self.disks), failback.vm);
        let written = failback.with_disks(move |disks| {
            durable::replace(&marker, b"")?;
            images.write_log(vm, disks, &uses, |_| growth.lock().release_written())?;
            let complete =
                disks.holds().map(|complete| complete.point.round).filter(|round| Some(*round) == logged_round);
            if complete.is_some() {
                durable::remove(&marker)?;
                durable::sync_folder(durable::folder_of(&marker))?;
            }
            Ok(complete)
        });
        match written.await? {
            Some(round) => self.commit_home_step(failback.vm, HomeStep::Holds(HomeContent::Written(round))).await,
            // This host has lost the record of its log, so only the other site can complete the disks.
            None if logged_round.is_some() => {
                self.commit_home_step(failback.vm, HomeStep::Holds(HomeContent::Torn)).await
            }
            None => Ok(()),
        }
    }
}

/// The result of fetching changes into the staging log.
struct StagedChanges {
    /// Whether the log holds all remaining changes.
    is_whole: bool,
    /// The approximate amount of changed data that is not in the log.
    left_bytes: u64,
}

/// Opens the `wanted` recovery point, or else that of the open round. Falls back to the newest point if it is gone.
async fn open_point(
    failback: &FailbackDisks,
    mut session: ReplicaHostSession,
    wanted: Option<PointName>,
) -> Result<OfferedPoint, Refusal> {
    let vm = failback.vm;
    let opening = failback.with_disks(move |disks| {
        match session.ask_one(RoundRequest::Open(wanted.or(disks.open_round().map(|open| open.round.point))))? {
            RoundAnswer::Point(point)
                if point.vm.id == vm && tree::content_root_of(&point.disks) == point.round.point.root =>
            {
                tree::check_disks(&images::disk_specs(&point)).map(|()| *point)
            }
            _ => Err(unexpected_response_error("the replica host")),
        }
    });
    opening.await
}
