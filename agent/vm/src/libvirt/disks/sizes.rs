//! Caches the disk sizes that only QEMU knows: of network and encrypted disks, and of a running VM's raw disks.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::image::indirect::is_indirect;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::disk_server::Helper;
use super::image::{self, DiskImage};
use crate::libvirt::daemon::virsh::ASK;
use crate::libvirt::domain::{Disk, Domain};
use crate::libvirt::host::{Host, output_field};
use crate::libvirt::machine::Definitions;
use crate::service::ImageFormat;

/// The delay before retrying a disk that could not be opened.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// The maximum number of cached sizes.
const MAX_CACHED_SIZES: usize = 16_384;

/// The result of a measurement, and the time at which to retry it.
type Measurement = (Result<u64, Refusal>, Option<Instant>);

#[derive(Debug, Default)]
pub(in crate::libvirt) struct SizeCache {
    measured: Mutex<BTreeMap<PathBuf, Measurement>>,
    /// For each raw disk, the libvirt domain ID of its running VM and the size that QEMU reported.
    running: Mutex<BTreeMap<PathBuf, (u32, u64)>>,
    /// Limits measurements to one helper domain at a time, since a host can have many stopped VMs.
    helper_lock: tokio::sync::Mutex<()>,
}

impl SizeCache {
    pub(in crate::libvirt) fn record(&self, path: &Path, bytes: u64) {
        self.put(path, Ok(bytes), None);
    }

    fn put(&self, path: &Path, size: Result<u64, Refusal>, retry_at: Option<Instant>) {
        let mut cached = self.measured.lock();
        if cached.len() >= MAX_CACHED_SIZES {
            cached.pop_first();
        }
        cached.insert(path.to_owned(), (size, retry_at));
    }
}

impl Host {
    /// Returns the size of a network or encrypted `disk`, or `None` for any other disk. With `refresh`, a running QEMU
    /// is queried even if the size is cached.
    pub(in crate::libvirt) async fn qemu_only_disk_size(
        self: &Arc<Self>,
        domain: &Domain,
        disk: &Disk,
        refresh: bool,
    ) -> Option<Result<u64, Refusal>> {
        let path = image::path(disk).ok().filter(|path| is_indirect(path))?;
        if let Err(refusal) = image::check_qemu_only_disk(disk, self.uses_monitor) {
            return Some(Err(refusal));
        }
        let (vm, cached) = (domain.id.to_string(), self.sizes.measured.lock().get(&path).cloned());
        let not_measured = || {
            let message = format!("disk {} has not been opened yet, so its size is unknown", quoted(&disk.target));
            Refusal::new(Class::Failed, Code::NotMeasured.word(), message)
                .field(&format!("disk.{}", disk.target))
                .remedy("try again in a moment")
        };
        if domain.run.is_some() {
            let cached = cached.and_then(|(size, _)| size.ok());
            if let Some(bytes) = cached.filter(|_| !refresh) {
                return Some(Ok(bytes));
            }
            let answer = self.virsh.run(ASK, &["domblkinfo", &vm, &disk.target]).await.unwrap_or_default();
            let bytes = output_field(&answer, "Capacity:").and_then(|bytes| bytes.parse().ok()).or(cached);
            bytes.iter().for_each(|bytes| self.sizes.record(&path, *bytes));
            return Some(bytes.ok_or_else(not_measured));
        }
        let (size, retry_at) = cached.unwrap_or_else(|| (Err(not_measured()), Some(Instant::now())));
        if retry_at.is_some_and(|retry_at| retry_at <= Instant::now()) {
            self.sizes.put(&path, size.clone(), None);
            tokio::spawn(self.clone().measure_with_helper(vm, disk.target.clone(), path));
        }
        Some(size)
    }

    /// Limits a raw disk to the size that its guest sees. An enlarged volume counts only after `virsh blockresize`.
    pub(in crate::libvirt) async fn limit_to_guest_size(&self, domain: &Domain, disk: &mut DiskImage) {
        let image = &mut disk.image;
        let is_raw = image.format == ImageFormat::Raw && !is_indirect(&image.path) && !disk.read_only;
        let Some(run) = domain.run.filter(|_| is_raw) else { return };
        let cached = self
            .sizes
            .running
            .lock()
            .get(&image.path)
            .filter(|(cached_run, _)| *cached_run == run)
            .map(|(_, bytes)| *bytes);
        if cached == Some(image.bytes) {
            return;
        }
        let command = ["domblkinfo", &domain.id.to_string(), image.target.as_str()];
        let answers = self.virsh.each_undiagnosed(ASK, &[&command]).await.map(|(answers, _)| answers.concat());
        let reported =
            output_field(&answers.unwrap_or_default(), "Capacity:").and_then(|bytes| bytes.parse::<u64>().ok());
        let Some(bytes) = reported.filter(|bytes| *bytes > 0).or(cached) else { return };
        let mut running = self.sizes.running.lock();
        if running.len() >= MAX_CACHED_SIZES {
            running.pop_first();
        }
        running.insert(image.path.clone(), (run, bytes));
        image.bytes = image.bytes.min(bytes);
    }

    async fn measure_with_helper(self: Arc<Self>, vm: String, target: String, path: PathBuf) {
        let _helper_guard = self.sizes.helper_lock.lock().await;
        let started = async {
            let definition = self.virsh.run(ASK, &Definitions::dump_command(&vm)).await?;
            Helper::start(&self, &definition, &target, false).await
        };
        match started.await {
            Ok(helper) => helper.destroy().await,
            Err(why) => {
                self.sizes.put(&path, Err(why.field(&format!("disk.{target}"))), Some(Instant::now() + RETRY_DELAY))
            }
        }
    }
}
