//! Completes a failback in rounds: applies the VM definition from the last round, and starts the VM if requested.
//!
//! Marker files record the progress, so that after a crash no VM is defined twice, or rolled back after it has run.

use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::values::Step;
use landfall_proto::id::VmId;
use landfall_proto::message::data::Tip;
use landfall_proto::message::rounds::UNSTORED;
use landfall_proto::model::{Goal, HomeStep, RunStep, VmSpec};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::NetworkPlaces;
use landfall_replica::home::WholeRound;
use landfall_replica::image::durable;
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::service::{Image, Registration, Startup, StartupImage, VmRole};
use landfall_vm::site::Reservation;
use tokio::time::sleep;

use super::FailbackDisks;
use crate::codes;
use crate::decide::failover::next_task::Task;
use crate::failover::context::file_uses;
use crate::failover::hosts::instances::{MIN_START_ATTEMPTS, rollback_error};
use crate::failover::hosts::network;
use crate::failover::own_disks::failback::Failbacks;
use crate::node::replication::half_written::{is_half_written, restore_dir};
use crate::node::vm_service::vm_locations;
use crate::node::workers::blocking::blocking;
use crate::send::source::marks;
use crate::send::spool::record::PointContent;

/// Name of the file that stores the chosen network configuration.
const NETWORK_FILE: &str = "network";

/// The paths of the marker files of one failback.
struct MarkerFiles {
    /// Exists once the VM has its new definition.
    defined: PathBuf,
    /// Exists if the VM was unlocked for a start and not confirmed to be off afterwards.
    may_have_run: PathBuf,
    /// Holds the reason for a proposed rollback. The proposal may have been committed even if no response arrived.
    refused: PathBuf,
}

async fn write_marker(marker: &Path, content: Vec<u8>) -> Result<(), Refusal> {
    let marker = marker.to_owned();
    blocking(move || durable::replace(&marker, &content)).await
}

impl Failbacks {
    pub(in crate::failover) async fn complete_failback(&self, vm: VmId) -> Result<(), Refusal> {
        self.tasks.set_step(vm, Step::Starting, None);
        self.commit_home_step(vm, HomeStep::Define).await?;
        let inbound = self.inbound(vm)?;
        let failback = self.open_failback_disks(vm).await?;
        let marker = |name: &str| restore_dir(&self.node, vm).join(format!("{name}-{}", inbound.token));
        let markers = MarkerFiles {
            defined: marker("defined"),
            may_have_run: marker("may-have-run"),
            refused: marker("refused"),
        };
        let last_round = failback.disks.lock().holds().cloned();
        let refused = std::fs::read(&markers.refused).ok().and_then(|why| serde_json::from_slice(&why).ok());
        let refused = match refused.filter(|_| self.node.state().vm(vm).inbound_step().is_some()) {
            None => self.define_and_start(&failback, last_round.as_ref(), &markers).await?,
            refused => refused,
        };
        let service = self.node.vms.service()?;
        if service.list_vm(vm).await?.iter().any(|report| report.role == VmRole::FailedOver) {
            self.tasks.call_service("register a VM as a primary", service.adopt(vm)).await?;
        }
        if let Some(why) = refused {
            self.node
                .events
                .record(Happening::warning(codes::GIVEN_BACK, format!("VM {vm}: {why}")).vm(vm).node(&self.node.name));
            return self.commit_home_step(vm, HomeStep::Refuse(Box::new(why))).await;
        }
        self.node.vms.wait_until_primary(vm).await;
        self.commit_home_step(vm, HomeStep::Arrive(last_round.map(|last_round| Box::new(last_round.point.vm)))).await?;
        self.disks.update_state(vm, |write_state| write_state.rounds = None);
        let mut metadata_images = failback.images();
        metadata_images.retain(|image| !is_disk_of_guest(image.target.as_str()));
        blocking(move || {
            for Image { path, .. } in metadata_images {
                durable::remove(&path)?;
                durable::remove(&path.with_file_name(NETWORK_FILE))?;
                // The directory remains if it holds a file that the VM uses.
                _ = std::fs::remove_dir(durable::folder_of(&path));
            }
            Ok(())
        })
        .await
    }

    /// Defines and starts the VM, with retries. Returns the reason if the VM must be rolled back to the other site.
    async fn define_and_start(
        &self,
        failback: &FailbackDisks,
        last_round: Option<&WholeRound>,
        markers: &MarkerFiles,
    ) -> Result<Option<Refusal>, Refusal> {
        let vm = failback.vm;
        let mut failures = 0;
        let why = loop {
            let attempt = async {
                self.define_vm(failback, last_round, markers).await?;
                self.start_at_home(failback, markers).await
            };
            let Err(why) = Box::pin(attempt).await else { return Ok(None) };
            if why.class == Class::Unreachable {
                return Err(why);
            }
            failures += 1;
            if failures == MIN_START_ATTEMPTS || why.code == codes::IMAGES_REDEFINED {
                break why;
            }
            self.tasks.set_error(vm, Task::Arrive, Some(why));
            sleep(Duration::from_millis(self.node.config.testing.minute_ms() / 8)).await;
        };
        if self.was_handed_back(vm) && !markers.may_have_run.exists() {
            let reason = rollback_error(&self.node.name, why);
            write_marker(&markers.refused, serde_json::to_vec(&reason).unwrap_or_default()).await?;
            return Ok(Some(reason));
        }
        if !markers.defined.exists() {
            return Err(why);
        }
        // From now on this is a regular VM, which an operator can repair and start.
        self.node.events.record(
            Happening::critical("vm_power", format!("VM {vm} failed to start after the failback: {why}"))
                .vm(vm)
                .node(&self.node.name),
        );
        Ok(None)
    }

    /// Returns true if `vm` arrives through a regular failback, so the other site can restart it if the start fails.
    pub(super) fn was_handed_back(&self, vm: VmId) -> bool {
        self.node.state().runs.run_of(vm).is_some_and(|(run, _)| run.goal == Goal::Failback)
    }

    async fn define_vm(
        &self,
        failback: &FailbackDisks,
        last_round: Option<&WholeRound>,
        markers: &MarkerFiles,
    ) -> Result<(), Refusal> {
        let vm = failback.vm;
        if markers.defined.exists() {
            return Ok(());
        }
        self.check_before_start(failback).await?;
        let uses = file_uses(&self.node, vm).await;
        let point = last_round.map(|last_round| last_round.point.clone());
        let relationship = self.node.state().vm(vm).primary().map(|primary| primary.created_at).unwrap_or_default();
        let sender_folder = self.senders.sender_folder(vm);
        let close_disks = failback.with_disks(move |disks| {
            disks.drop_round()?;
            disks.remove_unused(&uses)?;
            let content = point
                .as_ref()
                .filter(|point| point.round.point.sequence != UNSTORED && disks.has(point))
                .map(|point| PointContent {
                    tip: Tip { sequence: point.round.point.sequence, root: point.round.point.root },
                    disks: point.disks.iter().map(|(disk, root)| (disk.target.clone(), *root)).collect(),
                });
            disks.volumes.release();
            let root = content.as_ref().map(|content| content.tip.root);
            if point.is_some() { sender_folder.reset_to(relationship, content).map(|()| root) } else { Ok(None) }
        });
        let known_root = close_disks.await?;
        if let Some(last_round) = last_round
            && !self.local.is_running_now(vm).await?
        {
            self.replace_definition(failback, last_round).await?;
            self.disks.release_images(vm).await?;
            // Without change tracking, the first replication cycle reads the disks in full.
            if let Some(root) = known_root
                && let Err(refusal) = marks::track_from_root(&self.node, vm, root, || true).await
            {
                tracing::info!(%vm, %refusal, "could not start change tracking after the failback; the first replication cycle will read \
                     the VM's disks in full");
            }
        }
        write_marker(&markers.defined, Vec::new()).await
    }

    /// Archives the old definition, and derives the new one from it and from the fetched definition (R14).
    async fn replace_definition(&self, failback: &FailbackDisks, last_round: &WholeRound) -> Result<(), Refusal> {
        let FailbackDisks { vm, id, .. } = *failback;
        let service = self.node.vms.service()?;
        let state = self.node.state();
        let replica = state.as_replica(last_round.point.vm.clone(), self.node.me)?;
        let folder = self.metadata_folder(failback, &replica)?;
        let places = NetworkPlaces { network: folder.join(NETWORK_FILE), seed: folder.join("seed.img") };
        let planned = replica.clone();
        let network = blocking(move || network::load_or_create(&state, &planned, id, &places)).await?;
        self.tasks.call_service("archive a VM's definition", service.retire(vm, id)).await?;
        let mut terms = self.terms_at_home(failback, &replica).await?;
        let (old, new): (Vec<_>, Vec<_>) = last_round.disks.iter().partition(|disk| disk.new_because.is_none());
        terms.own_disks = old.iter().map(|disk| disk.image.target.clone()).collect();
        // Reserving the images also removes the old definition's dirty bitmaps.
        let images = old.iter().map(|disk| disk.image.clone()).collect();
        service.reserve_images(vm, &Reservation { images, terms: terms.clone() }).await?;
        let images = new
            .iter()
            .map(|disk| StartupImage { target: disk.image.target.clone(), path: disk.image.path.clone() })
            .collect();
        let run = Startup { test: false, command: replica.vm.launch.command.clone(), images, seed: network.seed };
        let registration = Registration {
            vm: VmSpec {
                disks: super::images::disk_specs(&last_round.point),
                adapters: network.adapters,
                ..replica.vm
            },
            primary: replica.primary,
            epoch: replica.epoch,
            folder,
            run: Some(run),
        };
        self.tasks.call_service("register a VM", service.register_with(&registration, &terms)).await
    }

    async fn start_at_home(&self, failback: &FailbackDisks, markers: &MarkerFiles) -> Result<(), Refusal> {
        let vm = failback.vm;
        let mut states = self.node.consensus.watch_state();
        drop(states.wait_for(|state| state.vm(vm).inbound_step() != Some(RunStep::Released)).await);
        let state = self.node.state();
        let should_start = state
            .runs
            .run_of(vm)
            .is_some_and(|(_, row)| row.progress.step == RunStep::Starting && !row.progress.stays_off);
        if !should_start || state.vm(vm).is_right_in_doubt() || is_half_written(&self.node, vm) {
            return Ok(());
        }
        vm_locations::refuse_running_elsewhere(&self.node, vm, Duration::ZERO).await?;
        self.disks.release_images(vm).await?;
        let never_ran = !markers.may_have_run.exists();
        if never_ran {
            self.check_before_start(failback).await?;
        }
        write_marker(&markers.may_have_run, Vec::new()).await?;
        self.local.lock(vm, false).await?;
        let Err(why) = self.tasks.call_service("start a VM", self.node.vms.service()?.start(vm)).await else {
            self.node.vms.wait_for_power_state(vm, true).await;
            return Ok(());
        };
        self.local.lock(vm, true).await?;
        if never_ran && why.class != Class::Unreachable && !self.local.is_running_now(vm).await? {
            let marker = markers.may_have_run.clone();
            blocking(move || durable::remove(&marker)).await?;
        }
        Err(why)
    }
}
