//! Deletes what this host has of a self-test's VM once the committed state no longer has the VM.
//!
//! An ordinary VM's files outlast its replication (R15). A self-test's data is worthless, so its domain, replica,
//! branches, index and logs go at once. Only the original domain and image stay, because the command owns them.
//! `stale_bars` unlocks the VM when that domain is gone, since unlocking it earlier could start it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::FailoverId;
use landfall_proto::selftest::is_selftest;
use landfall_replica::folder::leftover;
use landfall_replica::image::durable;
use landfall_vm::service::{VmReport, VmRole};
use tokio::time::{Instant, timeout};

use crate::failover::cleanup::Cleanup;
use crate::failover::context::SERVICE_DEADLINE;
use crate::node::files::work_dir::SENDERS_DIR;
use crate::node::quorum::confirm;
use crate::node::replication::half_written::{WRITING_MARKER, restore_dir};
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;

/// How often the worker looks at the committed state and the VM service's list.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a VM is still looked for after its last trace. A task that was running when it ended may leave a new one.
const WATCH_PERIOD: Duration = Duration::from_secs(60);
/// How often the disks are searched for VMs that ended while this agent was down or its storage was not mounted.
const SCAN_INTERVAL: Duration = Duration::from_secs(3600);

/// The state that the worker keeps between its steps.
#[derive(Default)]
struct Watched {
    /// When each self-test VM last had rows, files or a domain.
    seen_at: BTreeMap<VmId, Instant>,
    scanned_at: Option<Instant>,
}

/// Returns the self-test VM to which a directory called `name` belongs.
fn owner_of(name: &str) -> Option<VmId> {
    let name = ["restore-", "home-", "."].iter().find_map(|prefix| name.strip_prefix(prefix)).unwrap_or(name);
    name.get(..uuid::fmt::Hyphenated::LENGTH)?.parse::<VmId>().ok().filter(|vm| is_selftest(*vm))
}

/// Returns the directories of self-test VMs in `parents`. Performs blocking I/O.
fn list_folders(parents: &[PathBuf]) -> Vec<(VmId, PathBuf)> {
    let entries = parents.iter().filter_map(|parent| std::fs::read_dir(parent).ok()).flatten().flatten();
    let owned = entries.filter_map(|entry| Some((owner_of(entry.file_name().to_str()?)?, entry.path())));
    // Never follow a link out of Landfall's directories.
    owned.filter(|(_, path)| path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir())).collect()
}

fn has_image_in(report: &VmReport, folders: &[PathBuf]) -> bool {
    report.images.iter().any(|image| folders.iter().any(|folder| image.path.starts_with(folder)))
}

impl Cleanup {
    /// Starts the worker that deletes the remains of self-tests.
    pub(in crate::failover) fn start_selftest_cleanup(&self) {
        // A self-test that is cancelled at once has rows for less than the interval.
        let wake = Wake::on_commit(CHECK_INTERVAL);
        self.node
            .start_worker("selftest-cleanup", wake, self, |this, watched| Box::pin(this.clean_up_selftests(watched)));
    }

    async fn clean_up_selftests(&self, watched: &mut Watched) {
        let mut found: Vec<VmId> = self.node.state().vm_records().selftests().collect();
        let reports = self.node.vms.vms().unwrap_or_default();
        let registered = reports.iter().filter(|report| report.role != VmRole::Primary).map(|report| report.vm.id);
        found.extend(registered.filter(|vm| is_selftest(*vm)));
        if watched.scanned_at.is_none_or(|at| at.elapsed() >= SCAN_INTERVAL) {
            watched.scanned_at = Some(Instant::now());
            let folders = self.selftest_folders().await;
            found.extend(folders.into_iter().map(|(vm, _)| vm));
        }
        watched.seen_at.extend(found.into_iter().map(|vm| (vm, Instant::now())));
        for (vm, seen_at) in &mut watched.seen_at {
            if self.node.state().vm(*vm).spec().is_some() {
                continue;
            }
            let folders = self.selftest_folders().await;
            let folders: Vec<PathBuf> = folders.into_iter().filter(|(id, _)| id == vm).map(|(_, path)| path).collect();
            if folders.is_empty() && self.node.vms.vm(*vm).is_none_or(|report| report.role == VmRole::Primary) {
                continue;
            }
            if let Err(refusal) = Box::pin(self.remove_selftest(*vm, folders)).await {
                tracing::info!(%vm, %refusal, "failed to delete the VM of a self-test; retrying");
            }
            *seen_at = Instant::now();
        }
        watched.seen_at.retain(|_, seen_at| seen_at.elapsed() < WATCH_PERIOD);
    }

    async fn selftest_folders(&self) -> Vec<(VmId, PathBuf)> {
        let config = &self.node.config;
        let mut parents = vec![config.data_dir.clone(), config.data_dir.join(SENDERS_DIR)];
        parents.extend(config.storage.iter().map(|location| location.path.clone()));
        blocking(move || Ok(list_folders(&parents))).await.unwrap_or_default()
    }

    /// Removes the domain and the `folders` of `vm`. Returns early if that is not possible yet.
    async fn remove_selftest(&self, vm: VmId, folders: Vec<PathBuf>) -> Result<(), Refusal> {
        // A host that has just started may not have applied the VM's rows yet.
        if !confirm::is_current(&self.node).await || self.node.state().vm(vm).spec().is_some() {
            return Ok(());
        }
        // Do this before taking the task slot, whose holder may be waiting for the guest to shut down.
        self.remove_selftest_domain(vm, &folders).await?;
        let Ok(_slot) = timeout(SERVICE_DEADLINE, self.tasks.acquire(vm)).await else { return Ok(()) };
        // That holder may have registered the VM again, and a test failover runs under another UUID.
        let reports = self.node.vms.service()?.list().await?;
        if reports.iter().any(|report| has_image_in(report, &folders)) || self.node.state().vm(vm).spec().is_some() {
            return Ok(());
        }
        let marker = restore_dir(&self.node, vm).join(WRITING_MARKER);
        blocking(move || durable::remove(&marker)).await?;
        // This also finds a log that is stored outside `folders`.
        self.restores.clear_restore(vm).await?;
        self.replicas.close(vm).await;
        let sender_folder = self.senders.sender_folder(vm);
        blocking(move || {
            let _guard = sender_folder.lock_blocking();
            folders.iter().try_for_each(|folder| leftover::remove(folder).map(drop))
        })
        .await
    }

    /// Stops and removes the domain of `vm`, unless it is the original one.
    async fn remove_selftest_domain(&self, vm: VmId, folders: &[PathBuf]) -> Result<(), Refusal> {
        let service = self.node.vms.service()?;
        for report in service.list_vm(vm).await? {
            if report.role != VmRole::Primary {
                // A service that defines VMs powers the VM off when it unregisters it.
                if report.role == VmRole::FailedOver && !self.node.vms.defines_vms().await? {
                    self.failed_over.stop_vm(service.as_ref(), vm).await?;
                }
                self.tasks.call_service("unregister a VM", service.unregister(vm)).await?;
            } else if has_image_in(&report, folders) {
                // A reversal has made the failed-over VM an ordinary VM of this host.
                self.failed_over.stop_vm(service.as_ref(), vm).await?;
                let id = FailoverId(self.node.outside.random.u128());
                self.tasks.call_service("archive a VM's definition", service.retire(vm, id)).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::selftest::selftest_id;

    use super::*;

    #[test]
    fn selftest_cleanup_lists_only_selftest_vm_directories_and_skips_symlinks() {
        let root = tempfile::tempdir().unwrap();
        let vm = selftest_id(1);
        let real = VmId(uuid::Uuid::from_u128(1));
        let names = |vm: VmId| {
            [
                format!("{vm}"),
                format!("{vm}.1"),
                format!(".{vm}.import"),
                format!("restore-{vm}"),
                format!("home-{vm}-1"),
            ]
        };
        for name in names(vm).into_iter().chain(names(real)) {
            std::fs::create_dir(root.path().join(name)).unwrap();
        }
        let link = root.path().join(selftest_id(2).to_string());
        std::os::unix::fs::symlink(root.path().join(real.to_string()), link).unwrap();
        let owners: Vec<VmId> = list_folders(&[root.path().to_owned()]).into_iter().map(|(vm, _)| vm).collect();
        assert_eq!(owners, [vm; 5]);
    }
}
