//! The state that all parts of the libvirt service share, and the common queries and updates of a domain.

use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::{NodeName, VmId};
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Refusal};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::capture::scratch::Scratch;
use super::daemon::guard::Guard;
use super::daemon::virsh::{ASK, CHANGE, Failure, Trouble, Virsh};
use super::disks::disk_server::HelperNames;
use super::disks::image::{self, DiskImage};
use super::disks::sizes::SizeCache;
use super::domain::{Disk, Domain, Source};
use super::guests::agent_starts::AgentStarts;
use super::machine::Definitions;
use super::tracking::checkpoints;
use super::tracking::first_start::FirstStarts;
use super::tracking::last_writes::LastWrites;
use super::tracking::marks::{MARKS_NAMESPACE, MarkRecord, marks_to_xml};
use super::tracking::write_map::{MapMark, WriteMaps};
use crate::aside::aside;
use crate::codes;
use crate::vm_path::access_error;
use crate::vm_path::counter::DurableCounter;

/// The timeout for reading the image headers of one VM.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The service's shared handles and caches for this host.
#[derive(Debug)]
pub(super) struct Host {
    /// The name of this host.
    pub node: NodeName,
    /// The libvirt client.
    pub virsh: Virsh,
    /// The process that cleans up if this service dies or hangs.
    pub guard: Guard,
    /// The scratch space for data that guests overwrite during a backup job.
    pub scratch: Scratch,
    /// A counter that never repeats, even after a restart. It numbers views, sockets, bitmaps and temporary files.
    pub numbers: DurableCounter,
    /// The directory for this service's internal files.
    pub private_dir: PathBuf,
    /// The parent of libvirt's per-VM runtime directories, the only place where QEMU may create sockets.
    pub runtime_dir: PathBuf,
    /// Whether QMP commands may be sent directly to QEMU.
    pub uses_monitor: bool,
    /// The dirty bitmaps that were saved while VMs were shut down.
    pub last_writes: LastWrites,
    /// The kernel's records of the writes to volumes.
    pub write_maps: WriteMaps,
    /// The VMs whose in-memory bitmaps must be created at their next start.
    pub first_starts: FirstStarts,
    /// The startup state of each guest agent.
    pub agents: AgentStarts,
    /// The disk sizes that only QEMU can report.
    pub sizes: SizeCache,
    /// The names in use by helper domains.
    pub helper_names: HelperNames,
    /// The version of libvirt's daemon, once it has answered.
    pub version: Mutex<Option<(u32, u32)>>,
    /// The source of time.
    pub clock: Arc<dyn Clock>,
}

/// A file that is deleted on drop.
#[derive(Debug)]
pub(super) struct TempFile(pub PathBuf);

impl TempFile {
    /// Returns the path as an argument for `virsh`. It is valid UTF-8 if it is derived from the configuration file.
    pub(super) fn path(&self) -> String {
        self.0.to_string_lossy().into_owned()
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        _ = fs::remove_file(&self.0);
    }
}

/// The state of a VM, freshly queried from libvirt.
#[derive(Debug)]
pub(super) struct DomainState {
    /// The parsed domain XML.
    pub domain: Domain,
    /// Landfall's libvirt checkpoints. Empty between cycles, unless one was interrupted.
    pub checkpoints: Vec<String>,
    /// Whether the domain remains defined when it is off.
    pub persistent: bool,
    /// The state and its reason, such as `shut off (saved)`.
    pub state: String,
    /// Whether the guest agent has opened its channel.
    pub is_agent_connected: bool,
    /// The definition that is replicated with the disks.
    pub description: Definitions,
    /// Where the write maps stood just before a point-in-time view, if this state is for one.
    pub map: Option<MapMark>,
}

impl Host {
    /// Queries the current state of `vm`. Fails if it has another libvirt job, which would block a backup job.
    pub(super) async fn query(&self, vm: VmId) -> Result<DomainState, Refusal> {
        let id = vm.to_string();
        let commands: [&[&str]; 6] = [
            &["domjobinfo", &id],
            &["checkpoint-list", &id, "--name"],
            &["dominfo", &id],
            &["domstate", &id, "--reason"],
            &["dumpxml", &id],
            &Definitions::dump_command(&id),
        ];
        let (answers, failure) = self.virsh.each(ASK, &commands).await?;
        // `domjobinfo` fails for a stopped VM, which is expected.
        if let Some(failure) = failure.filter(|failure| failure.trouble != Trouble::NotRunning) {
            return Err(failure.into());
        }
        let [job, checkpoints, information, state, xml, inactive_xml] = answers.as_slice() else {
            return Err(bad_response_error(vm));
        };
        let mut domain = self.parse_domain(xml).await?;
        // A restored VM has the marks from its saved state. Newer marks are only in the persistent definition.
        let defined = Domain::parse(inactive_xml).map(|defined| defined.marks).unwrap_or_default();
        domain.marks.retain(|live| defined.iter().all(|defined| defined.mark != live.mark));
        domain.marks.extend(defined);
        if let Some(kind) = output_field(job, "Job type:").filter(|kind| *kind != "None") {
            let operation = output_field(job, "Operation:").unwrap_or(kind).to_lowercase();
            let message = format!("VM {} is busy with another libvirt job ({operation})", domain.name);
            return Err(Refusal::new(Class::Failed, codes::VM_BUSY, message).field("vm").remedy(format!(
                "Landfall retries when that job has ended; run `virsh domjobinfo {id}` to see its progress"
            )));
        }
        Ok(DomainState {
            domain,
            checkpoints: checkpoints::landfall_checkpoints(checkpoints),
            persistent: output_field(information, "Persistent:") != Some("no"),
            state: state.trim().to_owned(),
            is_agent_connected: super::daemon::diagnosis::is_agent_connected(xml),
            description: Definitions::new(xml, inactive_xml, information),
            map: None,
        })
    }

    /// Fails if the VM's current disks differ from those in `expected`.
    pub(super) async fn confirm_disks(&self, expected: &Domain) -> Result<(), Refusal> {
        let current = self.parse_domain(&self.virsh.run(ASK, &["dumpxml", &expected.id.to_string()]).await?).await?;
        if current.disks == expected.disks {
            return Ok(());
        }
        let message = format!(
            "the disk configuration of VM {} changed just as Landfall started to read the disks",
            expected.name
        );
        Err(Refusal::new(Class::Failed, codes::VM_BUSY, message).field("vm").remedy("Landfall retries automatically"))
    }

    /// Parses the domain `xml`, and resolves its pool volumes to paths.
    pub(super) async fn parse_domain(&self, xml: &str) -> Result<Domain, Refusal> {
        let mut domain = Domain::parse(xml)?;
        for disk in &mut domain.disks {
            self.resolve_volume(disk).await;
        }
        Ok(domain)
    }

    /// Inspects the images of a VM's disks, refreshing any sizes that its QEMU reports.
    pub(super) async fn inspect_images(self: &Arc<Self>, domain: &Domain) -> Vec<Result<DiskImage, Refusal>> {
        self.inspect_with(domain, None, true).await
    }

    /// Returns the readable disks. Fails only if none is readable, since the others may be excluded from replication.
    pub(super) async fn readable_disks(self: &Arc<Self>, domain: &Domain) -> Result<Vec<DiskImage>, Refusal> {
        let results = self.inspect_images(domain).await;
        match results.iter().any(Result::is_ok) {
            true => Ok(results.into_iter().flatten().collect()),
            false => results.into_iter().collect(),
        }
    }

    /// Like [`Host::inspect_images`], but uses cached sizes if there is a `token`. The catalog passes one, and the I/O
    /// thread holds it until it ends, so that the catalog can detect a hung inspection.
    ///
    /// With `checks_depth`, a disk whose backing chain is too long for a backup job is an error.
    pub(super) async fn inspect_with(
        self: &Arc<Self>,
        domain: &Domain,
        token: Option<Arc<()>>,
        checks_depth: bool,
    ) -> Vec<Result<DiskImage, Refusal>> {
        let version = *self.version.lock();
        let graphs = domain.run.filter(|_| checks_depth).map(|_| domain.graphs.clone()).unwrap_or_default();
        let check = move |disk: &DiskImage| {
            graphs.get(disk.image.target.as_str()).map_or(Ok(()), |graph| graph.check_depth_for_job(disk, version))
        };
        let mut disks = Vec::new();
        for disk in &domain.disks {
            disks.push((disk.clone(), self.qemu_only_disk_size(domain, disk, token.is_none()).await));
        }
        let (uses_monitor, marks) = (self.uses_monitor, domain.marks.clone());
        let inspect = move || -> Vec<Result<DiskImage, Refusal>> {
            let inspect_disk = |(disk, size): (Disk, Option<Result<u64, Refusal>>)| match size {
                Some(bytes) => image::describe_qemu_only_disk(&disk, bytes?),
                None => Ok(image::inspect(&disk, &image::path(&disk)?)?.choose_tracking(uses_monitor, &marks)),
            };
            let checked = |disk: DiskImage| check(&disk).map(|()| disk);
            let images = disks.into_iter().map(inspect_disk).map(|disk| disk.and_then(checked)).collect();
            drop(token);
            images
        };
        match timeout(INSPECT_TIMEOUT, aside(inspect)).await {
            Ok(Ok(mut images)) => {
                for disk in images.iter_mut().flatten() {
                    self.limit_to_guest_size(domain, disk).await;
                }
                images
            }
            Ok(Err(_)) | Err(_) => {
                let message = format!("the disk images of VM {} are not responding", domain.name);
                let refusal = Refusal::new(Class::Failed, codes::IMAGE_UNUSABLE, message).field("disk");
                vec![Err(refusal.remedy("check the storage that holds the images"))]
            }
        }
    }

    /// Writes `text` to a temporary file, which is deleted when the result is dropped.
    pub(super) async fn xml_file(&self, text: String) -> Result<TempFile, Refusal> {
        let file = TempFile(self.private_dir.join(format!("{}.xml", self.numbers.next()?)));
        let path = file.0.clone();
        // Use mode 0600, because a definition can contain display passwords.
        let write = move || {
            fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?.write_all(text.as_bytes())
        };
        let written = aside(write).await.unwrap_or_else(|_| Err(std::io::Error::other("the write was interrupted")));
        written.map_err(|error| access_error(&file.path(), &error))?;
        Ok(file)
    }

    /// Defines the domain that `xml` describes.
    pub(super) async fn define(&self, xml: String) -> Result<(), Refusal> {
        let file = self.xml_file(xml).await?;
        Ok(self.virsh.run(CHANGE, &["define", &file.path()]).await.map(drop)?)
    }

    /// Resolves a disk that is specified by pool and volume to its path.
    async fn resolve_volume(&self, disk: &mut Disk) {
        if let Source::Volume { pool, volume } = &disk.source
            && let Ok(path) = self.virsh.run(ASK, &["vol-path", "--pool", pool, "--vol", volume]).await
        {
            disk.source = Source::File(path.trim().into());
        }
    }

    /// Stores the change tracking `marks` in the VM's metadata.
    pub(super) async fn write_marks(
        &self,
        vm: VmId,
        persistent: bool,
        is_running: bool,
        marks: &[MarkRecord],
    ) -> Result<(), Failure> {
        let (id, text) = (vm.to_string(), marks_to_xml(marks));
        let mut command = vec!["metadata", &id, "--uri", MARKS_NAMESPACE];
        match marks {
            [] => command.push("--remove"),
            _ => command.extend(["--key", "landfall-marks", "--set", &text]),
        }
        command.extend(is_running.then_some("--live"));
        command.extend(persistent.then_some("--config"));
        self.virsh.run(CHANGE, &command).await.map(drop)
    }
}

/// Returns the value after the label `name` in the output of `virsh`.
pub(super) fn output_field<'a>(answer: &'a str, name: &str) -> Option<&'a str> {
    answer.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

fn bad_response_error(vm: VmId) -> Refusal {
    Refusal::new(Class::Failed, codes::LIBVIRT, format!("libvirt returned an unexpected response for VM {vm}"))
        .remedy("check the output of `virsh dominfo VM`")
}
