//! Chooses how to read a disk while its VM may be running: directly if possible, otherwise in slices or from its image.

use std::sync::Arc;

use landfall_proto::model::DiskSpec;
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::{ImageFormat, LastScan};
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::service::{VmReport, VmState};
use landfall_vm::standstill::Standstill;

use super::direct_reads::{DirectDisks, DirectReadPass};
use super::slices::{DiskReader, ReadMethod};
use crate::codes;
use crate::send::source::instant::capture::{find_image, unix_nanos};
use crate::send::source::{SourceKind, SourceReader};

/// The read method for a disk, and the state of its VM when the method was chosen.
pub(crate) struct DiskSource {
    pub method: ReadMethod,
    run: u64,
    stopped: bool,
}

impl DiskSource {
    /// Returns the record for a full scan of `content` that starts now, or `None` if file metadata cannot reveal
    /// changes.
    pub fn last_scan(&self, content: &DiskReader, clock: &dyn Clock) -> Result<Option<LastScan>, Refusal> {
        let scan = |stamp| LastScan { stamp, run: self.run, stopped: self.stopped, began_nanos: unix_nanos(clock) };
        Ok(content.stamp()?.map(scan))
    }
}

impl SourceReader {
    /// Returns the VM service's latest report on the VM.
    pub(crate) fn vm_report(&self) -> Result<VmReport, Refusal> {
        let vm_gone_error = || {
            Refusal::new(
                Class::Failed,
                codes::VM_GONE,
                "the host's VM service no longer lists the VM; it may have been migrated or undefined",
            )
            .remedy("run `landfall vm list` to see which host has the VM")
        };
        self.node.vms.vm(self.primary.vm.id).ok_or_else(vm_gone_error)
    }

    /// Returns the disks that can be read directly. Only a view opened without a dirty bitmap lists them all.
    pub(crate) async fn find_direct_disks(&mut self) -> Result<DirectDisks, Refusal> {
        if self.kind == SourceKind::Points {
            return Ok(DirectDisks::default());
        }
        let is_sent = |target: &_| self.primary.vm.disks.iter().any(|disk| disk.target == *target);
        let report = self.vm_report()?;
        let mut guest_images = report.images.iter().filter(|image| is_disk_of_guest(image.target.as_str()));
        let has_running_raw_disk =
            report.state != VmState::Stopped && guest_images.any(|image| image.format == ImageFormat::Raw);
        if self.direct_disks.is_none() && has_running_raw_disk && self.node.vms.abilities().await?.reads_by_instants {
            let service = self.node.vms.service()?;
            let (standstill, instant) =
                self.busy_wait().retry_while_busy(|| Standstill::slice(service, report.vm.id)).await?;
            drop(standstill.end().await);
            self.direct_disks = Some(DirectDisks::from_instant(&instant, is_sent));
        }
        Ok(self.direct_disks.clone().unwrap_or_default())
    }

    pub(crate) async fn disk_source(&self, pass: &DirectReadPass, disk: &DiskSpec) -> Result<DiskSource, Refusal> {
        // A recovery point needs no VM report, so it can be sent even after the VM has migrated away.
        if let Some(point) = &self.point {
            let method = ReadMethod::Point(Arc::clone(&point.pinned), disk.target.clone());
            return Ok(DiskSource { method, run: Default::default(), stopped: false });
        }
        let report = self.vm_report()?;
        // The VM service writes the internal disks itself. They are plain files, and not worth a backup job.
        let method = if !is_disk_of_guest(disk.target.as_str()) && self.node.vms.defines_vms().await? {
            ReadMethod::Image(find_image(&report.images, disk)?.clone())
        } else {
            ReadMethod::for_disk(&self.node, &report, disk, self.busy_wait()).await?
        };
        let method = method.with_slice_history(&self.slice_history).or_direct(pass, disk);
        Ok(DiskSource { method, run: report.run, stopped: report.state == VmState::Stopped })
    }
}
