//! Chooses how a disk is read beside its VM: directly if that is offered, or else in slices or from its image.

use std::sync::Arc;

use landfall_proto::model::DiskSpec;
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::{ImageFormat, LastScan};
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::service::{VmReport, VmState};
use landfall_vm::standstill::Standstill;

use super::direct_reads::{Offered, Pass};
use super::slices::{Origin, Reading};
use crate::codes;
use crate::send::source::instant::capture::nanos;
use crate::send::source::{SourceKind, SourceReader};

/// Where a disk is read, and how its VM was found.
pub(crate) struct DiskSource {
    pub origin: Origin,
    run: u64,
    stopped: bool,
}

impl DiskSource {
    /// What to remember of a whole reading of `content` that is about to begin, if its file reveals changes.
    pub fn last_scan(&self, content: &Reading, clock: &dyn Clock) -> Result<Option<LastScan>, Refusal> {
        let scan = |stamp| LastScan { stamp, run: self.run, stopped: self.stopped, began_nanos: nanos(clock) };
        Ok(content.stamp()?.map(scan))
    }
}

impl SourceReader {
    /// The VM as its service has last reported it.
    pub(crate) fn report(&self) -> Result<VmReport, Refusal> {
        let gone = || {
            Refusal::new(
                Class::Failed,
                codes::VM_GONE,
                "the host's VM service no longer lists the VM; it may have been migrated or undefined",
            )
        };
        self.node.vms.vm(self.primary.vm.id).ok_or_else(gone)
    }

    /// The disks that can be read directly. Only an instant without a mark to start from offers all of them.
    pub(crate) async fn offered(&mut self) -> Result<Offered, Refusal> {
        if self.kind == SourceKind::Points {
            return Ok(Offered::default());
        }
        let is_sent = |target: &_| self.primary.vm.disks.iter().any(|disk| disk.target == *target);
        let report = self.report()?;
        let mut guests = report.images.iter().filter(|image| is_disk_of_guest(image.target.as_str()));
        let may_have_some = report.state != VmState::Stopped && guests.any(|image| image.format == ImageFormat::Raw);
        if self.offered.is_none() && may_have_some && self.node.vms.abilities().await?.reads_by_instants {
            let service = self.node.vms.service()?;
            let (standstill, instant) =
                self.busy_wait().until_free(|| Standstill::slice(service, report.vm.id)).await?;
            drop(standstill.end().await);
            self.offered = Some(Offered::at(&instant, is_sent));
        }
        Ok(self.offered.clone().unwrap_or_default())
    }

    pub(crate) async fn disk_source(&self, pass: &Pass, disk: &DiskSpec) -> Result<DiskSource, Refusal> {
        // A point can be sent also if somebody has migrated its VM away.
        if let Some(point) = &self.point {
            let origin = Origin::Point(Arc::clone(point), disk.target.clone());
            return Ok(DiskSource { origin, run: Default::default(), stopped: false });
        }
        let report = self.report()?;
        let origin = Origin::of(&self.node, &report, disk, self.busy_wait()).await?;
        let origin = origin.within(&self.sharing).or_direct(pass, disk);
        Ok(DiskSource { origin, run: report.run, stopped: report.state == VmState::Stopped })
    }
}
