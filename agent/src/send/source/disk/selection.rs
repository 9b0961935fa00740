//! Chooses how to read a disk while its VM may be running: directly if possible, otherwise in slices or from its image.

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

/// The read method for a disk, and the state of its VM when the method was chosen.
pub(crate) struct DiskSource {
    pub origin: Origin,
    run: u64,
    stopped: bool,
}

impl DiskSource {
    /// Returns the record for a full scan of `content` that starts now, or `None` if file metadata cannot reveal
    /// changes.
    pub fn last_scan(&self, content: &Reading, clock: &dyn Clock) -> Result<Option<LastScan>, Refusal> {
        let scan = |stamp| LastScan { stamp, run: self.run, stopped: self.stopped, began_nanos: nanos(clock) };
        Ok(content.stamp()?.map(scan))
    }
}

impl SourceReader {
    /// Returns the VM service's latest report on the VM.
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

    /// Returns the disks that can be read directly. Only a view that is requested without a mark lists all of them.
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
        // A recovery point needs no VM report, so it can be sent even after the VM has migrated away.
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
