//! What the service works with on its host, and what it asks of a VM.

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

use super::daemon::guard::Guard;
use super::daemon::virsh::{ASK, CHANGE, Failure, Trouble, Virsh};
use super::disks::disk_server::HelperNames;
use super::disks::image::{self, DiskImage};
use super::disks::sizes::Sizes;
use super::domain::{Disk, Domain, Source};
use super::guests::agent_starts::AgentStarts;
use super::machine::Description;
use super::reading::scratch::Scratch;
use super::tracking::checkpoints;
use super::tracking::first_start::Unstarted;
use super::tracking::last_writes::LastWrites;
use super::tracking::marks::{MARKS, Recorded, written};
use crate::aside::aside;
use crate::codes;
use crate::vm_path::numbers::Numbers;
use crate::vm_path::unreadable;

/// How long the images of a VM may take to answer before that is a fault.
const INSPECT_SLOW: Duration = Duration::from_secs(5);

/// The host.
#[derive(Debug)]
pub(super) struct Host {
    /// Its node.
    pub node: NodeName,
    /// The way to libvirt.
    pub virsh: Virsh,
    /// What ends things where this process cannot.
    pub guard: Guard,
    /// The room for what guests overwrite.
    pub scratch: Scratch,
    /// Numbers that are never used twice.
    pub numbers: Numbers,
    /// The folder of this service's own files.
    pub private: PathBuf,
    /// Where libvirt keeps the folder of each running VM. QEMU may have sockets there and nowhere else.
    pub domains: PathBuf,
    /// Whether commands may go to a VM's QEMU past libvirt.
    pub uses_monitor: bool,
    /// What VMs have written last before they were shut down.
    pub last_writes: LastWrites,
    /// The VMs whose next start begins their bitmaps.
    pub unstarted: Unstarted,
    /// The guest agents that have yet to start.
    pub agents: AgentStarts,
    /// The sizes of indirect disks.
    pub sizes: Sizes,
    /// The names that helpers have.
    pub helper_names: HelperNames,
    /// The version of libvirt's daemon, once it has answered.
    pub version: Mutex<Option<(u32, u32)>>,
    /// Time.
    pub clock: Arc<dyn Clock>,
}

/// A file with XML for one call of `virsh`, which reads no other way.
pub(super) struct XmlFile(PathBuf);

impl XmlFile {
    /// Its path, which begins at the VM path and is UTF-8 as the node's file is.
    pub(super) fn path(&self) -> String {
        self.0.to_string_lossy().into_owned()
    }
}

impl Drop for XmlFile {
    fn drop(&mut self) {
        _ = fs::remove_file(&self.0);
    }
}

/// A VM as it is just now.
#[derive(Debug)]
pub(super) struct DomainState {
    /// What its XML says.
    pub domain: Domain,
    /// The checkpoints that are Landfall's: none, unless something has broken off.
    pub checkpoints: Vec<String>,
    /// Whether libvirt keeps the VM when it is off.
    pub persistent: bool,
    /// Its state and the reason, such as `shut off (saved)`.
    pub state: String,
    /// Whether its guest's agent has opened its channel.
    pub is_agent_connected: bool,
    /// What travels with its disks.
    pub description: Description,
}

impl Host {
    /// Asks what `vm` is. Refused while it has a job of somebody else's: ours would have to wait for it.
    pub(super) async fn query(&self, vm: VmId) -> Result<DomainState, Refusal> {
        let id = vm.to_string();
        let questions: [&[&str]; 6] = [
            &["domjobinfo", &id],
            &["checkpoint-list", &id, "--name"],
            &["dominfo", &id],
            &["domstate", &id, "--reason"],
            &["dumpxml", &id],
            &Description::question(&id),
        ];
        let (answers, failure) = self.virsh.each(ASK, &questions).await?;
        // A VM that is off has no jobs, which is an error to `virsh`.
        if let Some(failure) = failure.filter(|failure| failure.trouble != Trouble::NotRunning) {
            return Err(failure.into());
        }
        let [job, checkpoints, information, state, xml, described] = answers.as_slice() else {
            return Err(unclear(vm));
        };
        let mut domain = self.domain(xml).await?;
        // A VM that was restored runs with the marks that it was saved with. Those set meanwhile are in its definition.
        let defined = Domain::parse(described).map(|defined| defined.marks).unwrap_or_default();
        domain.marks.retain(|live| defined.iter().all(|defined| defined.mark != live.mark));
        domain.marks.extend(defined);
        if let Some(kind) = field(job, "Job type:").filter(|kind| *kind != "None") {
            let operation = field(job, "Operation:").unwrap_or(kind).to_lowercase();
            let message = format!("VM {} is busy with another libvirt job ({operation})", domain.name);
            return Err(Refusal::new(Class::Failed, codes::VM_BUSY, message).field("vm").remedy(format!(
                "Landfall retries when that job has ended; run `virsh domjobinfo {id}` to see its progress"
            )));
        }
        Ok(DomainState {
            domain,
            checkpoints: checkpoints::ours(checkpoints),
            persistent: field(information, "Persistent:") != Some("no"),
            state: state.trim().to_owned(),
            is_agent_connected: super::daemon::diagnosis::is_agent_connected(xml),
            description: Description::of(xml, described, information),
        })
    }

    /// Refuses if the VM has other disks by now than when it was `seen`.
    pub(super) async fn confirm_disks(&self, seen: &Domain) -> Result<(), Refusal> {
        let now = self.domain(&self.virsh.run(ASK, &["dumpxml", &seen.id.to_string()]).await?).await?;
        if now.disks == seen.disks {
            return Ok(());
        }
        let message =
            format!("the disk configuration of VM {} changed just as Landfall started to read the disks", seen.name);
        Err(Refusal::new(Class::Failed, codes::VM_BUSY, message).field("vm").remedy("Landfall retries automatically"))
    }

    /// The VM that `xml` describes, with the paths of its disks.
    pub(super) async fn domain(&self, xml: &str) -> Result<Domain, Refusal> {
        let mut domain = Domain::parse(xml)?;
        for disk in &mut domain.disks {
            self.locate(disk).await;
        }
        Ok(domain)
    }

    /// Looks at the images of a VM's disks as they are now.
    pub(super) async fn images(self: &Arc<Self>, domain: &Domain) -> Vec<Result<DiskImage, Refusal>> {
        self.look(domain, None).await
    }

    /// The disks that can be read. Another one may be a disk that is not replicated, so only the lack of all is refused.
    pub(super) async fn readable(self: &Arc<Self>, domain: &Domain) -> Result<Vec<DiskImage>, Refusal> {
        let looked = self.images(domain).await;
        match looked.iter().any(Result::is_ok) {
            true => Ok(looked.into_iter().flatten().collect()),
            false => looked.into_iter().collect(),
        }
    }

    /// As [`Host::images`]. A poll gives what is `held` as long as that takes, also if nobody waits any more, and asks no QEMU twice.
    pub(super) async fn look(
        self: &Arc<Self>,
        domain: &Domain,
        held: Option<Arc<()>>,
    ) -> Vec<Result<DiskImage, Refusal>> {
        let version = *self.version.lock();
        let checked = |disk: DiskImage| match domain.run {
            Some(_) => image::refuse_long_chain(&disk, version).map(|()| disk),
            None => Ok(disk),
        };
        self.inspect(domain, held).await.into_iter().map(|disk| disk.and_then(checked)).collect()
    }

    /// As [`Host::look`], with the disks that must get no job.
    pub(super) async fn inspect(
        self: &Arc<Self>,
        domain: &Domain,
        held: Option<Arc<()>>,
    ) -> Vec<Result<DiskImage, Refusal>> {
        let mut disks = Vec::new();
        for disk in &domain.disks {
            disks.push((disk.clone(), self.size(domain, disk, held.is_none()).await));
        }
        let (uses_monitor, marks) = (self.uses_monitor, domain.marks.clone());
        let inspect = move || -> Vec<Result<DiskImage, Refusal>> {
            let look = |(disk, size): (Disk, Option<Result<u64, Refusal>>)| match size {
                Some(bytes) => image::indirect(&disk, bytes?),
                None => Ok(image::inspect(&disk, &image::path(&disk)?)?.with_monitor(uses_monitor, &marks)),
            };
            let found = disks.into_iter().map(look).collect();
            drop(held);
            found
        };
        match timeout(INSPECT_SLOW, aside(inspect)).await {
            Ok(Ok(mut found)) => {
                for disk in found.iter_mut().flatten() {
                    self.size_as_in_use(domain, disk).await;
                }
                found
            }
            Ok(Err(_)) | Err(_) => {
                let message = format!("the disk images of VM {} are not responding", domain.name);
                let refusal = Refusal::new(Class::Failed, codes::IMAGE_UNUSABLE, message).field("disk");
                vec![Err(refusal.remedy("check the storage that holds the images"))]
            }
        }
    }

    /// Writes `text` into a file that goes with the answer.
    pub(super) async fn xml_file(&self, text: String) -> Result<XmlFile, Refusal> {
        let file = XmlFile(self.private.join(format!("{}.xml", self.numbers.next()?)));
        let path = file.0.clone();
        // A VM's description has the passwords of its display.
        let write = move || {
            fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?.write_all(text.as_bytes())
        };
        let written = aside(write).await.unwrap_or_else(|_| Err(std::io::Error::other("the write was interrupted")));
        written.map_err(|error| unreadable(&file.path(), &error))?;
        Ok(file)
    }

    /// Defines the domain that `xml` describes.
    pub(super) async fn define(&self, xml: String) -> Result<(), Refusal> {
        let file = self.xml_file(xml).await?;
        Ok(self.virsh.run(CHANGE, &["define", &file.path()]).await.map(drop)?)
    }

    /// Asks libvirt for the path of a disk that its XML names by pool and volume.
    async fn locate(&self, disk: &mut Disk) {
        if let Source::Volume { pool, volume } = &disk.source
            && let Ok(path) = self.virsh.run(ASK, &["vol-path", "--pool", pool, "--vol", volume]).await
        {
            disk.source = Source::File(path.trim().into());
        }
    }

    /// Has `marks` remembered with the VM.
    pub(super) async fn write_marks(
        &self,
        vm: VmId,
        persistent: bool,
        runs: bool,
        marks: &[Recorded],
    ) -> Result<(), Failure> {
        let (id, text) = (vm.to_string(), written(marks));
        let mut command = vec!["metadata", &id, "--uri", MARKS];
        match marks {
            [] => command.push("--remove"),
            _ => command.extend(["--key", "landfall-marks", "--set", &text]),
        }
        command.extend(runs.then_some("--live"));
        command.extend(persistent.then_some("--config"));
        self.virsh.run(CHANGE, &command).await.map(drop)
    }
}

/// What `virsh` prints behind `name`.
pub(super) fn field<'a>(answer: &'a str, name: &str) -> Option<&'a str> {
    answer.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

fn unclear(vm: VmId) -> Refusal {
    Refusal::new(Class::Failed, codes::LIBVIRT, format!("libvirt returned an unexpected response for VM {vm}"))
        .remedy("check the output of `virsh dominfo VM`")
}
