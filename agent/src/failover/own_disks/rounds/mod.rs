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

use landfall_api::shapes::words::Step;
use landfall_proto::id::VmId;
use landfall_proto::internal::UNSTORED;
use landfall_proto::message::rounds::{OfferedPoint, RoundAnswer, RoundRequest};
use landfall_proto::model::{Command, FailbackStep, HomeContent, HomeStep, PointName, PromotionId, RunStep};
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::Uses;
use landfall_replica::home::{Holder, HomeDisks, Scope};
use landfall_replica::image::durable::{self, fault};
use landfall_replica::image::tree;
use landfall_replica::image::unchanged::Volumes;
use landfall_replica::internal::Recovering;
use landfall_store::State;
use landfall_store::state::Inbound;
use landfall_vm::service::Image;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use self::definition::Choice;
use super::growth::Growth;
use super::line::Line;
use super::writing::run_ended;
use crate::codes;
use crate::decide::failover::next_task::Task;
use crate::decide::replica_host::copies::single_copy;
use crate::decide::replica_host::share::size;
use crate::decide::vms::verb::failback_command;
use crate::failover::own_disks::failback::Failbacks;
use crate::node::answers::mismatched;
use crate::node::blocking::blocking;
use crate::node::half_written::{WRITING, folder_of, is_half_written};

/// The VM is ready to shut down once a round takes less than this.
const SHORT: Duration = Duration::from_secs(60);

/// Delay between rounds while the VM is running. `FINAL_ROUND_DELAY` applies once it is shutting down.
const PAUSE: Duration = Duration::from_secs(10);
const LAST_PAUSE: Duration = Duration::from_millis(300);

/// The disk state of one VM's failback. Only the VM's current task writes the disks.
#[derive(Clone)]
pub(in crate::failover) struct Rounds {
    vm: VmId,
    /// The ID of the failback's committed `Inbound` row.
    id: PromotionId,
    disks: Arc<Mutex<HomeDisks>>,
    /// The volumes of `disks`. They stay open after an error, because a released volume would have to be read again.
    volumes: Volumes,
    /// A copy of the image selection in `disks`, which a round can keep locked for hours.
    choice: Arc<Mutex<Choice>>,
}

impl Rounds {
    async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut HomeDisks) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Refusal> {
        let disks = Arc::clone(&self.disks);
        let choice = Arc::clone(&self.choice);
        blocking(move || {
            let mut disks = disks.lock();
            let result = work(&mut disks);
            *choice.lock() = Choice::of(&disks);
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
struct Fetch {
    rounds: Rounds,
    point: OfferedPoint,
    line: Line,
    begun: Instant,
}

impl Failbacks {
    fn inbound(&self, vm: VmId) -> Result<Inbound, Refusal> {
        self.node.state().site.inbound.get(&vm).copied().ok_or_else(run_ended)
    }

    async fn commit_home(&self, vm: VmId, step: HomeStep) -> Result<(), Refusal> {
        self.node.proposer.commit(failback_command(vm, FailbackStep::Home(self.node.me, step))).await.map(drop)
    }

    async fn rounds_of(&self, vm: VmId) -> Result<Rounds, Refusal> {
        let known = self.disks.homecomings.lock().get(&vm).and_then(|home| home.rounds.clone());
        if let Some(known) = known.filter(|known| self.inbound(vm).is_ok_and(|inbound| inbound.id == known.id)) {
            return Ok(known);
        }
        // Catch up first: a host that replays the consensus log sees failbacks that finished long ago.
        self.node.proposer.commit(Command::Probe).await?;
        let id = self.inbound(vm)?.id;
        let folder = folder_of(&self.node, vm);
        let sender_folder = self.senders.sender_folder(vm);
        let disks = blocking(move || {
            std::fs::create_dir_all(&folder).map_err(|error| fault("create", &folder, &error))?;
            durable::sync_folder(durable::folder_of(&folder))?;
            let _turn = sender_folder.enter();
            HomeDisks::open(&folder.join(format!("failback-{id}.json")), sender_folder.indexes()?)
        });
        let disks = disks.await?;
        let choice = Arc::new(Mutex::new(Choice::of(&disks)));
        let mut rounds = Rounds { vm, id, choice, volumes: disks.volumes.clone(), disks: Arc::new(Mutex::new(disks)) };
        // A dry run may have opened the disks in the meantime.
        self.disks.change_home(vm, |home| match &home.rounds {
            Some(known) if known.id == id => rounds = known.clone(),
            _ => home.rounds = Some(rounds.clone()),
        });
        Ok(rounds)
    }

    /// Updates the disks of `vm` to its newest recovery point, then pauses if the round was short.
    pub(in crate::failover) async fn fetch_round(&self, vm: VmId) -> Result<(), Refusal> {
        self.tasks.step(vm, Step::Returning, None);
        self.complete_round(vm).await?;
        let begun = Instant::now();
        match Box::pin(self.next_round(vm, begun)).await {
            _ if !self.node.state().fetches_rounds(vm) => return Ok(()),
            // The round's recovery point is gone, so the next round uses a newer one.
            Err(why) if why.code == codes::RUN_MOVED_ON => return Ok(()),
            done => done.inspect_err(|_| self.disks.change_home(vm, |home| home.signs.written_percent = None))?,
        }
        self.tasks.fault(vm, Task::FetchRound, None);
        let is_short = begun.elapsed() < SHORT;
        self.disks.change_home(vm, |home| home.signs.written_percent = Some(if is_short { 100 } else { 99 }));
        let vm_runs = |state: &State| matches!(state.inbound_step(vm), Some(RunStep::Writing | RunStep::Prepared));
        if !vm_runs(&self.node.state()) {
            sleep(LAST_PAUSE).await;
        } else if is_short {
            _ = timeout(PAUSE, self.node.consensus.watch_state().wait_for(|state| !vm_runs(state))).await;
        }
        Ok(())
    }

    async fn next_round(&self, vm: VmId, begun: Instant) -> Result<(), Refusal> {
        let rounds = self.rounds_of(vm).await?;
        let primary = self.node.state().primaries.get(&vm).filter(|_| self.node.state().fetches_rounds(vm)).cloned();
        let line = self.disks.open_line(&primary.ok_or_else(run_ended)?, move |state| state.fetches_rounds(vm)).await?;
        let point = open_point(&rounds, line.clone(), None).await?;
        let mut fetch = Fetch { rounds, point, line, begun };
        let point = fetch.point.clone();
        let is_committed = self.inbound(vm)?.content == HomeContent::Written(point.round);
        let is_redefined = match self.check_definition(&fetch.rounds).await {
            // Reading another image can take hours, during which the VM must not be off.
            Err(why)
                if why.code != codes::IMAGES_REDEFINED
                    || self.node.state().inbound_step(vm) >= Some(RunStep::Stopping) =>
            {
                return Err(why);
            }
            checked => checked.is_err(),
        };
        if !is_committed || is_redefined || !fetch.rounds.with(move |disks| Ok(disks.has(&point))).await? {
            self.prepare_round(&fetch).await?;
            let _turn = self.log_turn.acquire().await;
            let mut left_bytes = None;
            while !self.write_log(&mut fetch, &mut left_bytes).await? {}
        }
        self.show_notes(&fetch.rounds);
        self.try_definition(&fetch).await
    }

    /// Stages and writes the round, or its next part (batch). Returns true if the round is complete.
    async fn write_log(&self, fetch: &mut Fetch, left_bytes: &mut Option<u64>) -> Result<bool, Refusal> {
        let vm = fetch.rounds.vm;
        // Reopen the point: the other site may have lost or gained a replica copy since the last part.
        let offered = open_point(&fetch.rounds, fetch.line.clone(), Some(fetch.point.round.point)).await?;
        if offered.round != fetch.point.round {
            return Err(Refusal::new(
                Class::Failed,
                codes::RUN_MOVED_ON,
                "the failback transfer is restarting from a newer recovery point",
            ));
        }
        fetch.point = offered;
        let this = self.clone();
        let mut own = fetch.clone();
        let known = *left_bytes;
        let logged = fetch.rounds.with(move |disks| this.log_round(disks, &mut own, known)).await?;
        *left_bytes = Some(logged.left_bytes);
        // Check again: another VM may have started to use an image while the log was fetched.
        let uses = self.hold_rounds(&fetch.rounds).await?;
        // An image that was selected after the first round also needs its old content saved as a branch.
        let is_first = self.inbound(vm)?.content == HomeContent::Old || !fetch.rounds.choice.lock().is_written();
        let mut line = fetch.line.clone();
        let checking = fetch.rounds.with(|disks| Ok((Growth::of_images(disks.check()?)?, disks.is_round_whole())));
        let (growth, is_instant) = checking.await?;
        if !is_instant {
            self.refuse_tearing(fetch, logged.left_bytes, None)?;
        }
        if is_first {
            fetch.rounds.with(move |disks| disks.announce_writing(&mut line)).await?;
        }
        let content = if is_instant { HomeContent::Logged(fetch.point.round) } else { HomeContent::Torn };
        self.commit_home(vm, HomeStep::Holds(content)).await?;
        self.write_checked(&fetch.rounds, uses, growth).await.map(|()| logged.is_whole)
    }

    /// Finds disk space for the log and fetches it. `known_bytes` is the amount remaining after the previous part, if
    /// there was one. Performs blocking I/O.
    fn log_round(&self, disks: &mut HomeDisks, fetch: &mut Fetch, known_bytes: Option<u64>) -> Result<Logged, Refusal> {
        let vm = fetch.rounds.vm;
        let mut bytes = known_bytes.map_or_else(|| disks.estimate(&fetch.point, &mut fetch.line), Ok)?;
        if disks.open_round().is_none_or(|open| open.round != fetch.point.round) {
            disks.drop_round()?;
            let place = match known_bytes {
                Some(_) => self.disks.roomiest(&fetch.rounds.images())?,
                None => self.disks.place_round(disks, &fetch.point, &mut fetch.line, &mut bytes)?,
            };
            // A VM with torn disks has priority, so it does not wait for other VMs' logs.
            if bytes > place.bytes && self.has_other_log(vm) && self.inbound(vm)?.content != HomeContent::Torn {
                let message = "the failback is waiting for disk space, and continues once another VM's staged data has \
                     been written";
                return Err(Refusal::new(Class::Unreachable, codes::NO_ROOM, message));
            }
            // Thin images on the same file system may grow by as much as the log's size.
            let is_tight = bytes > place.bytes / 2 && self.refuse_tearing(fetch, bytes, None).is_ok();
            let scope = if bytes <= place.bytes && !is_tight {
                Scope::Whole
            } else {
                self.refuse_tearing(fetch, bytes, Some(&place))?;
                if known_bytes.is_none() {
                    Growth::of_images(disks.certain_growth(&fetch.point, &mut fetch.line)?)?;
                }
                Scope::Part(place.part_bytes())
            };
            disks.begin_round(fetch.point.clone(), scope, self.disks.place_log(vm, &place)?)?;
        }
        let mut logged_bytes = 0;
        let fetched = self.disks.fill_round(vm, disks, &mut fetch.line.clone(), &mut |length| {
            logged_bytes = length;
            self.show_round(fetch, length, bytes)
        });
        Ok(Logged { is_whole: fetched?, left_bytes: bytes.saturating_sub(logged_bytes) })
    }

    /// Returns true if an interrupted transfer left a log for another VM, which will resume automatically. Performs
    /// blocking I/O.
    fn has_other_log(&self, vm: VmId) -> bool {
        let state = self.node.state();
        let is_logging =
            |other: &VmId| *other != vm && state.fetches_rounds(*other) && self.disks.restore_log(*other).exists();
        state.site.inbound.keys().any(is_logging)
    }

    /// Fails unless an operator has allowed in-place writes and the other site has all copies of the replica.
    fn refuse_tearing(&self, fetch: &Fetch, bytes: u64, place: Option<&super::log::LogPlace>) -> Result<(), Refusal> {
        let inbound = self.inbound(fetch.rounds.vm)?;
        // If the disks are already torn, writing in place adds no risk.
        if inbound.content == HomeContent::Torn {
            return Ok(());
        }
        if !fetch.point.may_tear && !self.node.state().site.in_place.contains(&inbound.token) {
            let found = place.map(|place| {
                format!(", but has at most {} available in {}", size(place.bytes), place.folder.display())
            });
            let message = format!(
                "{} needs {} of disk space to stage the changes for the failback{}",
                self.node.name,
                size(bytes),
                found.unwrap_or_default()
            );
            let is_live = place.is_none() && fetch.point.round.point.sequence == UNSTORED;
            let message = if is_live {
                "the site running the VM has no disk space for a recovery point, and the VM's disks changed \
                 while they were being read"
                    .to_owned()
            } else {
                message
            };
            return Err(Refusal::new(Class::Refused, codes::NO_ROOM, message).remedy(
                "free up disk space in a storage location or `work_dir` on that host; or run `landfall site \
                 failback --in-place` to overwrite the home disks directly, which leaves them unusable until the \
                 failback finishes",
            ));
        }
        if fetch.point.has_all_copies { Ok(()) } else { Err(single_copy()) }
    }

    /// Reports that `done` of `total` bytes are processed. Fails once the failback has stopped fetching rounds.
    fn show_round(&self, fetch: &Fetch, done: u64, all: u64) -> Result<(), Refusal> {
        let vm = fetch.rounds.vm;
        let percent = Some((done / (all / 100).max(1)).min(99) as u8);
        self.tasks.fault(vm, Task::FetchRound, None);
        self.disks.change_home(vm, |home| {
            if home.signs.written_percent != Some(100) || fetch.begun.elapsed() >= SHORT {
                home.signs.written_percent = percent;
            }
        });
        if self.node.state().fetches_rounds(vm) { Ok(()) } else { Err(run_ended()) }
    }

    /// Finishes writing a staged round or part after an interruption. Does not need the other site.
    pub(in crate::failover) async fn complete_round(&self, vm: VmId) -> Result<(), Refusal> {
        let rounds = self.rounds_of(vm).await?;
        let is_checked = rounds.disks.lock().is_checked();
        if is_checked {
            // Catch up first: a proposal may have been committed even though no response arrived.
            self.node.proposer.commit(Command::Probe).await?;
        }
        let content = self.inbound(vm)?.content;
        let has_begun = is_checked && (content == HomeContent::Torn || is_half_written(&self.node, vm));
        if !has_begun && !matches!(content, HomeContent::Logged(_)) {
            return Ok(());
        }
        self.tasks.step(vm, Step::Returning, None);
        let uses = match self.hold_rounds(&rounds).await {
            Ok(uses) => uses,
            Err(why) => return Err(self.explain_blocked_round(&rounds, why).await),
        };
        self.write_checked(&rounds, uses, Growth::default()).await
    }

    async fn write_checked(&self, rounds: &Rounds, uses: Uses, growth: Growth) -> Result<(), Refusal> {
        let mark = folder_of(&self.node, rounds.vm).join(WRITING);
        let logged =
            Some(self.inbound(rounds.vm)?.content).filter(|content| !content.is_whole()).and_then(HomeContent::round);
        let growth = Mutex::new(growth);
        let written = rounds.with(move |disks| {
            durable::replace(&mark, b"")?;
            disks.write(&uses, &|_| growth.lock().release_written())?;
            let whole = disks.holds().map(|whole| whole.point.round).filter(|round| Some(*round) == logged);
            if whole.is_some() {
                durable::remove(&mark)?;
                durable::sync_folder(durable::folder_of(&mark))?;
            }
            Ok(whole)
        });
        match written.await? {
            Some(round) => self.commit_home(rounds.vm, HomeStep::Holds(HomeContent::Written(round))).await,
            // This host has lost the record of its log, so only the other site can complete the disks.
            None if logged.is_some() => self.commit_home(rounds.vm, HomeStep::Holds(HomeContent::Torn)).await,
            None => Ok(()),
        }
    }
}

/// The result of fetching changes into the staging log.
struct Logged {
    /// Whether the log holds all remaining changes.
    is_whole: bool,
    /// The approximate amount of changed data that is not in the log.
    left_bytes: u64,
}

/// Opens the `wanted` recovery point, or else that of the open round. Falls back to the newest point if it is gone.
async fn open_point(rounds: &Rounds, mut line: Line, wanted: Option<PointName>) -> Result<OfferedPoint, Refusal> {
    let vm = rounds.vm;
    let opening = rounds.with(move |disks| {
        match line.ask_one(RoundRequest::Open(wanted.or(disks.open_round().map(|open| open.round.point))))? {
            RoundAnswer::Point(point)
                if point.vm.id == vm && tree::content_root_of(&point.disks) == point.round.point.root =>
            {
                tree::check_disks(&images::specs(&point)).map(|()| *point)
            }
            _ => Err(mismatched("the replica host")),
        }
    });
    opening.await
}
