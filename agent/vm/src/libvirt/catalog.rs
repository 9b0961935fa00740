//! A cache of the VMs on this host, with their parsed XML and disk images.
//!
//! The catalog lists the domains every few seconds, and rereads the XML of those that are new or that an event reports
//! as changed. libvirt does not replay events: if the stream breaks, every VM is reread, and a stopped VM is assumed to
//! have run meanwhile. Every VM is also reread twice a minute, in case no events arrive at all.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::{DiskSpec, Launch, VmSpec};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::daemon::guard::Cleanup;
use super::daemon::shells::kill_group;
use super::daemon::virsh::{ASK, Trouble};
use super::disks::disk_server::destroy_orphaned_helpers;
use super::disks::image::{self, DiskImage};
use super::disks::origins::BlockCopies;
use super::domain::Domain;
use super::host::Host;
use super::replicas::hook;
use super::tracking::shutdown_events::ShutdownMonitor;
use crate::launching;
use crate::service::{Image, VmReport, VmRole, VmState};

/// The interval between two polls of libvirt's domain list.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The number of polls after which the XML of every VM is reread.
const POLLS_PER_REREAD: u64 = 6;
/// The maximum number of VMs in one `virsh` call. Linux limits an argument to 128 KiB.
const MAX_VMS_PER_CALL: usize = 256;

/// The cached state of one VM.
#[derive(Debug)]
pub(super) struct Entry {
    /// The parsed domain XML.
    pub domain: Domain,
    /// A number that changes whenever the VM starts or stops; see [`VmReport::run`].
    pub run: u64,
    /// The result of inspecting each disk's image.
    pub images: Vec<Result<DiskImage, Refusal>>,
    /// The synthetic `machine` and `boot` disks. Empty for replicas and test VMs, which are not replicated.
    machine: Vec<Image>,
    /// Cloned by each thread that reads the VM's image headers, so the reference count reveals a hung thread.
    inspection_token: Arc<()>,
}

/// The cached state of all VMs on this host.
#[derive(Debug, Default)]
pub(super) struct Catalog {
    /// Tracks whether the VMs that Landfall is shutting down stop cleanly.
    pub shutdowns: ShutdownMonitor,
    /// The block copies of the running VMs.
    pub block_copies: BlockCopies,
    vms: Mutex<BTreeMap<VmId, Arc<Entry>>>,
    /// The VMs to reread at the next poll. The value is true if the VM may have run since it was last read.
    invalid: Mutex<BTreeMap<VmId, bool>>,
    /// For each running VM, the number of a point-in-time view. Since that view, every event of the VM was seen and no
    /// block pull has run. `None` while the event stream is down.
    watched_since: Mutex<Option<BTreeMap<VmId, u64>>>,
    /// The VMs whose guests may have rebooted since the last call of `take_rebooted`.
    rebooted: Mutex<BTreeSet<VmId>>,
    /// The time at which each running guest was seen to start booting.
    boot_times: Mutex<BTreeMap<VmId, Instant>>,
    poll_lock: tokio::sync::Mutex<()>,
    wake: Notify,
    polls: watch::Sender<u64>,
    changes: watch::Sender<()>,
}

impl Catalog {
    /// Returns the cached state of `vm`.
    pub(super) fn get(&self, vm: VmId) -> Result<Arc<Entry>, Refusal> {
        self.vms.lock().get(&vm).cloned().ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))
    }

    /// Returns the cached state of every VM.
    pub(super) fn all(&self) -> Vec<Arc<Entry>> {
        self.vms.lock().values().cloned().collect()
    }

    /// Waits until the poll interval has passed or an event requests a poll.
    pub(super) async fn wait_until_due(&self) {
        _ = tokio::time::timeout(POLL_INTERVAL, self.wake.notified()).await;
    }

    /// Subscribes to the count of completed polls.
    pub(super) fn polls(&self) -> watch::Receiver<u64> {
        self.polls.subscribe()
    }

    /// Returns a receiver that is notified after each poll that has reread a VM.
    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Lists libvirt's domains, and rereads those that are new or have changed.
    pub(super) async fn poll(&self, host: &Arc<Host>) -> Result<(), Refusal> {
        let _poll_guard = self.poll_lock.lock().await;
        let (lists, failure) = host.virsh.each(ASK, &[&["list", "--all", "--uuid"], &["list", "--uuid"]]).await?;
        if let Some(failure) = failure {
            return Err(failure.into());
        }
        let ids = |list: Option<&String>| -> BTreeSet<VmId> {
            list.into_iter().flat_map(|list| list.split_whitespace()).filter_map(|id| id.parse().ok()).collect()
        };
        let running = ids(lists.get(1));
        destroy_orphaned_helpers(host, &running);
        let mut defined_vms = ids(lists.first());
        defined_vms.retain(|vm| *vm != hook::PROBE_VM && !hook::is_helper(*vm));
        host.prune_selftest_files(defined_vms.clone()).await;
        let invalid = std::mem::take(&mut *self.invalid.lock());
        let old_entries = self.vms.lock().clone();
        let rereads_all = self.polls.borrow().is_multiple_of(POLLS_PER_REREAD);
        let changed = |vm: &VmId| {
            rereads_all
                || invalid.contains_key(vm)
                || old_entries.get(vm).is_none_or(|entry| entry.domain.run.is_some() != running.contains(vm))
        };
        let changed: Vec<VmId> = defined_vms.iter().copied().filter(changed).collect();
        // If the read fails, keep the VMs flagged for the next poll.
        let restore = |_: &Refusal| invalid.iter().for_each(|(vm, has_run)| self.flag_for_reread(*vm, *has_run));
        let mut reread_domains = read_domains(host, &changed).await.inspect_err(restore)?;
        let refreshes = defined_vms.iter().filter_map(|vm| {
            let entry = old_entries.get(vm);
            let domain = reread_domains.remove(vm).or_else(|| entry.map(|entry| entry.domain.clone()))?;
            let may_have_run = invalid.get(vm).is_some_and(|flag| *flag);
            // A VM found by the first poll may have booted months ago.
            if *self.polls.borrow() > 0 && entry.and_then(|entry| entry.domain.run) != domain.run {
                self.boot_times.lock().insert(*vm, Instant::now());
            }
            Some(refresh_entry(host, entry.cloned(), domain, may_have_run))
        });
        let entries = join_all(refreshes).await;
        let vms = entries.into_iter().map(|entry| entry.map(|entry| (entry.domain.id, Arc::new(entry))));
        self.watched_since.lock().iter_mut().for_each(|watched| watched.retain(|vm, _| running.contains(vm)));
        self.boot_times.lock().retain(|vm, _| running.contains(vm));
        *self.vms.lock() = vms.collect::<Result<_, Refusal>>()?;
        self.polls.send_modify(|polls| *polls += 1);
        self.changes.send_if_modified(|()| !changed.is_empty());
        Ok(())
    }

    /// Handles one line of `virsh event`. Returns the VM if the event reports an I/O error on one of its disks.
    fn handle_event(&self, line: &str) -> Option<VmId> {
        let (kind, rest) = line.strip_prefix("event '")?.split_once("' for domain '")?;
        let matches_name = |entry: &&Arc<Entry>| {
            // Some events end right after the domain name.
            rest.strip_prefix(entry.domain.name.as_str())
                .is_some_and(|rest| rest.starts_with("': ") || rest == "':" || rest == "'")
        };
        let entry = self.vms.lock().values().find(matches_name).cloned();
        if let Some(entry) = &entry {
            let details = rest[entry.domain.name.len()..].trim_start_matches(['\'', ':', ' ']);
            self.shutdowns.handle_event(entry.domain.id, kind, details);
            self.block_copies.handle_event(&entry.domain, kind, details);
        }
        let mentions = |words: &[&str]| words.iter().any(|word| rest.contains(word));
        // Record the start, in case the VM stops again before the next poll.
        let has_started = kind == "lifecycle" && mentions(&["': Started"]);
        let is_change = match kind {
            "lifecycle" => has_started || mentions(&["': Defined", "': Undefined", "': Stopped", "': Crashed"]),
            "device-added" | "device-removed" | "disk-change" => true,
            "block-job" => mentions(&[" completed"]) && !mentions(&["': Backup"]),
            // Every cycle rewrites the tracking marks, but the catalog only needs to know whether any exist.
            "metadata-change" => {
                !mentions(&[super::tracking::marks::MARKS_NAMESPACE])
                    || entry.as_ref().is_some_and(|entry| entry.domain.marks.is_empty())
            }
            _ => false,
        };
        let breaks_watch = match kind {
            "lifecycle" => mentions(&["': Started", "': Stopped"]),
            "block-job" => mentions(&["': Block Pull"]),
            _ => false,
        };
        if let (true, Some(entry), Some(watched)) = (breaks_watch, &entry, self.watched_since.lock().as_mut()) {
            watched.remove(&entry.domain.id);
        }
        if let Some(entry) = entry.as_ref().filter(|_| kind == "reboot") {
            self.boot_times.lock().insert(entry.domain.id, Instant::now());
            self.rebooted.lock().insert(entry.domain.id);
            self.wake.notify_one();
        }
        if is_change {
            if let Some(entry) = &entry {
                self.flag_for_reread(entry.domain.id, has_started);
            }
            self.wake.notify_one();
        }
        // An internal snapshot has no event of its own, but pauses its VM for a moment.
        if kind == "lifecycle" && mentions(&["': Resumed"]) {
            self.wake.notify_one();
        }
        let is_io_error = kind == "io-error" || (kind == "lifecycle" && mentions(&["': Suspended I/O Error"]));
        entry.filter(|_| is_io_error).map(|entry| entry.domain.id)
    }

    /// Follows libvirt's events forever, and reconnects when the daemon restarts. Calls `on_io_error` for each VM that
    /// reports an I/O error, which usually pauses it.
    pub(super) async fn listen(&self, host: &Host, on_io_error: impl Fn(VmId)) {
        loop {
            if let Ok(mut child) = host.virsh.event_command().stdout(Stdio::piped()).stderr(Stdio::null()).spawn()
                && let Some(output) = child.stdout.take()
            {
                // `virsh event` would outlive this process, so register it for cleanup.
                let cleanup = Cleanup::Server(child.id().unwrap_or_default().cast_signed(), "--loop".to_owned());
                _ = host.guard.arm(&cleanup);
                // Events may have been missed, so the next poll rereads every VM.
                self.all().iter().for_each(|entry| self.flag_for_reread(entry.domain.id, true));
                self.rebooted.lock().extend(self.all().iter().map(|entry| entry.domain.id));
                self.wake.notify_one();
                *self.watched_since.lock() = Some(BTreeMap::new());
                self.shutdowns.forget_all();
                let mut lines = BufReader::new(output).lines();
                while let Ok(Some(line)) = lines.next_line().await {
                    self.handle_event(&line).into_iter().for_each(&on_io_error);
                }
                *self.watched_since.lock() = None;
                self.shutdowns.forget_all();
                self.block_copies.forget_all();
                kill_group(&child);
                _ = child.wait().await;
                host.guard.disarm(&cleanup);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the number of the oldest view since which every event of `vm` was seen, or `None` while the event stream
    /// is down. If there is no such view yet, records and returns `view_number`.
    pub(super) fn watch(&self, vm: VmId, view_number: u64) -> Option<u64> {
        self.watched_since.lock().as_mut().map(|watched| *watched.entry(vm).or_insert(view_number))
    }

    /// Returns the VMs whose guests may have rebooted since the last call.
    pub(super) fn take_rebooted(&self) -> BTreeSet<VmId> {
        std::mem::take(&mut self.rebooted.lock())
    }

    /// Returns the time since the guest of `vm` started to boot, if the boot was observed.
    pub(super) fn since_boot(&self, vm: VmId) -> Option<Duration> {
        self.boot_times.lock().get(&vm).map(Instant::elapsed)
    }

    /// Waits until `vm` is off.
    pub(super) async fn wait_until_off(&self, vm: VmId) {
        _ = self.polls().wait_for(|_| !self.get(vm).is_ok_and(|entry| entry.domain.run.is_some())).await;
    }

    /// Makes the next poll reread `vm`.
    pub(super) fn invalidate(&self, vm: VmId) {
        self.flag_for_reread(vm, false);
    }

    fn flag_for_reread(&self, vm: VmId, may_have_run: bool) {
        *self.invalid.lock().entry(vm).or_default() |= may_have_run;
    }
}

/// Reads and parses the XML of `vms`. Skips VMs that have disappeared or cannot be parsed.
async fn read_domains(host: &Host, vms: &[VmId]) -> Result<BTreeMap<VmId, Domain>, Refusal> {
    let mut domains = BTreeMap::new();
    for batch in vms.chunks(MAX_VMS_PER_CALL) {
        let ids: Vec<String> = batch.iter().map(ToString::to_string).collect();
        let commands: Vec<[&str; 2]> = ids.iter().map(|id| ["dumpxml", id.as_str()]).collect();
        let commands: Vec<&[&str]> = commands.iter().map(<[&str; 2]>::as_slice).collect();
        let (answers, _) = host.virsh.each_undiagnosed(ASK, &commands).await?;
        for (command, mut xml) in commands.into_iter().zip(answers) {
            if xml.trim().is_empty() {
                xml = match host.virsh.run(ASK, command).await {
                    Err(failure) if failure.trouble == Trouble::NoDomain => continue,
                    again => again?,
                };
            }
            match host.parse_domain(&xml).await {
                Ok(domain) => _ = domains.insert(domain.id, domain),
                Err(refusal) => tracing::error!(%refusal, "skipping a VM whose libvirt definition cannot be read"),
            }
        }
    }
    Ok(domains)
}

async fn refresh_entry(
    host: &Arc<Host>,
    old_entry: Option<Arc<Entry>>,
    domain: Domain,
    may_have_run: bool,
) -> Result<Entry, Refusal> {
    let run = match &old_entry {
        // A start event can arrive after the poll that already showed the VM as running.
        Some(entry) if entry.domain.run == domain.run && (domain.run.is_some() || !may_have_run) => entry.run,
        _ => host.numbers.next()?,
    };
    let inspection_token = old_entry.as_ref().map_or_else(Arc::default, |entry| entry.inspection_token.clone());
    let images = match &old_entry {
        // A replica's XML deliberately names nonexistent disks, so that it cannot be started.
        _ if domain.role == VmRole::Replica => Vec::new(),
        // The old entry and this call hold two references. A third is a hung inspection, so do not start another.
        Some(entry) if Arc::strong_count(&inspection_token) > 2 => entry.images.clone(),
        _ => host.inspect_with(&domain, Some(inspection_token.clone()), true).await,
    };
    let mut machine = match domain.role {
        VmRole::Primary | VmRole::FailedOver => host.machine_disks(domain.id)?,
        VmRole::Replica | VmRole::Test => Vec::new(),
    };
    // Each cycle rewrites the `machine` disk, but size queries need the file before the first cycle.
    if machine.iter().any(|machine| !machine.path.exists()) {
        match host.write_current_machine(domain.id).await {
            Ok(written) => machine = written,
            Err(refusal) => {
                tracing::warn!(vm = %domain.name, %refusal, "cannot save a VM's definition for replication")
            }
        }
    }
    Ok(Entry { domain, run, images, machine, inspection_token })
}

impl Entry {
    /// Builds the VM's report for the agent.
    pub(super) fn report(&self) -> Result<VmReport, Refusal> {
        let Self { domain, run, images, machine, .. } = self;
        let disk_images = images.iter().flatten().map(|disk| &disk.image);
        let mut images: Vec<Image> = disk_images.chain(machine).cloned().collect();
        images.sort_by(|a, b| a.target.cmp(&b.target));
        let spec = |target: &String| {
            let target = target.parse().ok()?;
            let bytes = images.iter().find(|image| image.target == target).map_or(0, |image| image.bytes);
            Some(DiskSpec { target, bytes })
        };
        let mut disks: Vec<DiskSpec> = domain.disks.iter().filter_map(|disk| spec(&disk.target)).collect();
        disks.extend(machine.iter().map(|machine| DiskSpec { target: machine.target.clone(), bytes: machine.bytes }));
        disks.sort_by(|a, b| a.target.cmp(&b.target));
        let paths = images.iter().map(|image| (image.target.clone(), image.path.to_string_lossy().into_owned()));
        let launch = if machine.is_empty() { Launch::default() } else { launching::launch(paths) };
        let (name, adapters) = (domain.vm_name()?, domain.adapters.clone());
        let vm = VmSpec { id: domain.id, name, disks, adapters, launch };
        let state = if domain.run.is_some() { VmState::Running } else { VmState::Stopped };
        let fault = if domain.role == VmRole::Replica { None } else { image::replication_error(domain, &self.images) };
        Ok(VmReport { vm, role: domain.role, state, run: *run, stopped_only: false, images, fault })
    }
}
