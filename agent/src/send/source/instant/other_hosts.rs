//! Guards against writes by other hosts of the site, which this host's dirty bitmaps and device counters do not show.

use std::path::Path;

use landfall_proto::Refusal;
use landfall_proto::model::Goal;
use landfall_replica::image::durable;
use landfall_replica::image::indirect::{network_name, stored_in};
use landfall_vm::instant::Instant;
use landfall_vm::service::{FreezeMethod, ImageFormat};
use landfall_vm::standstill::Standstill;

use super::changes::MAX_REPORT_AGE;
use crate::decide::send::other_hosts::{Observation, OtherHosts};
use crate::node::vm_service::vm_locations;
use crate::node::workers::blocking::blocking;
use crate::send::source::SourceReader;
use crate::send::spool::Spool;

/// The file in the sender's folder with the last [`Observation`].
const OBSERVATION_FILE: &str = "observation.json";

/// Returns true if the VM is off and has a raw volume or a front on one. Other hosts write those without a trace.
fn has_untracked_raw_volume(instant: &Instant) -> bool {
    let is_volume = |path: &Path| network_name(path).is_some() || stored_in(path).starts_with("/dev");
    let has_raw = instant.originals.iter().any(|image| image.format == ImageFormat::Raw && is_volume(&image.path));
    instant.frozen.method == FreezeMethod::Off && (has_raw || instant.has_front_on_volume)
}

impl SourceReader {
    /// Returns `standstill` if the changes that `instant` reports can be trusted. Otherwise releases the view, deletes
    /// the VM's dirty bitmaps so that the next capture resyncs the disks, and returns `None`.
    pub(super) async fn check_other_hosts(
        &self,
        spool: &Spool,
        standstill: Standstill,
        instant: &Instant,
    ) -> Result<Option<Standstill>, Refusal> {
        if !self.destination.allows_other_hosts() || !has_untracked_raw_volume(instant) {
            return self.ensure_not_stale(spool, instant).await.map(|()| Some(standstill));
        }
        let current = self.observe_hosts(instant).await;
        let previous = self.load_observation().await?;
        if let Err(refusal) = self.ensure_not_stale(spool, instant).await {
            let doubtful = Observation { other_hosts: OtherHosts::Unreachable, departure: None, ..current };
            if previous != Some(doubtful) {
                self.save_observation(doubtful).await?;
            }
            return Err(refusal);
        }
        let is_stale = previous.is_some_and(|previous| current.may_have_run_unseen(&previous));
        let mut standstill = Some(standstill);
        if let Some(stale) = standstill.take_if(|_| is_stale) {
            drop(stale.end().await);
            self.node.vms.service()?.forget_marks(self.primary.vm.id).await?;
        }
        // Save the observation last, so that a crash cannot pair it with stale dirty bitmaps.
        if previous != Some(current) {
            self.save_observation(current).await?;
        }
        Ok(standstill)
    }

    async fn observe_hosts(&self, instant: &Instant) -> Observation {
        let vm = self.primary.vm.id;
        let state = self.node.state();
        let mut other_hosts = OtherHosts::Reachable;
        let mut hosts_changed_at = None;
        if state.cluster.members.values().any(|member| !member.witness && member.id != self.node.me) {
            let reports = vm_locations::recent_survey(&self.node, MAX_REPORT_AGE).await;
            hosts_changed_at = Some(vm_locations::last_change_of_hosts(&self.node));
            if reports.unreachable.iter().any(|host| *host != self.node.me) {
                other_hosts = OtherHosts::Unreachable;
            }
        }
        Observation {
            run: instant.frozen.run,
            sender_epoch: self.primary.sender_epoch,
            departure: state.vm(vm).departure().map(|departure| departure.id),
            other_hosts,
            hosts_changed_at,
        }
    }

    /// Fails if the VM is off on this host and another host may have newer data. A recovery point of the local disks
    /// would look fresh, and would displace the last trustworthy point.
    async fn ensure_not_stale(&self, spool: &Spool, instant: &Instant) -> Result<(), Refusal> {
        let vm = self.primary.vm.id;
        if instant.may_be_outdated {
            vm_locations::refuse_second_definition(&self.node, vm, MAX_REPORT_AGE).await?;
        }
        let state = self.node.state();
        // An operator has explicitly chosen these disks, by enabling replication or starting a failover or restore.
        let is_requested = state.vm(vm).is_locked()
            || state.runs.run_of(vm).is_some_and(|(run, _)| run.goal != Goal::Drill)
            || (spool.record.points.is_empty()
                && spool.record.told.iter().all(|point| point.taken_at < self.primary.created_at));
        if is_requested
            || !self.destination.allows_other_hosts()
            || !(instant.may_be_outdated || has_untracked_raw_volume(instant))
        {
            return Ok(());
        }
        vm_locations::refuse_unreachable_host(&self.node, vm, MAX_REPORT_AGE).await
    }

    async fn load_observation(&self) -> Result<Option<Observation>, Refusal> {
        let file = self.sender_folder.path.join(OBSERVATION_FILE);
        blocking(move || Ok(std::fs::read(file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()))).await
    }

    async fn save_observation(&self, observation: Observation) -> Result<(), Refusal> {
        let bytes = serde_json::to_vec(&observation).unwrap_or_default();
        self.sender_folder.run_locked(move |folder| durable::replace(&folder.path.join(OBSERVATION_FILE), &bytes)).await
    }
}
