//! The interface through which the agent starts, stops and reads the VMs on its host.
//!
//! The VM service is a separate process that outlives the agent. The `directory` and `libvirt` services implement
//! [`VmService`], and a program that embeds an agent may provide its own implementation. The agent never accesses a VM
//! in any other way.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use landfall_proto::id::{DiskTarget, Epoch, Fqdn, Revision, StorageName, VmId, VmName};
use landfall_proto::message::control::Consistency;
use landfall_proto::message::write_map::{MapAnswer, MapRequest, Volume};
use landfall_proto::model::{FailoverId, GuestNetwork, StepOutcome, VmSpec};
use landfall_proto::{Class, Code, Refusal};
use serde::{Deserialize, Serialize};

use crate::admission::{self, Candidate, Verdict};
use crate::instant::{Abilities, Asked, Instant, Mark, Note, View};
use crate::run_events::{HostTime, RunEvent};
use crate::site::{
    Addressed, Bars, FileUse, FilesQuestion, FoundFiles, Guest, GuestQuestion, Opening, Reservation, Resources,
};
use crate::steps::StepCall;

#[doc(inline)]
pub use crate::codes::{MIGRATED_AWAY, MISSING_AT_REPLICA, PACEMAKER, PACEMAKER_GROUP, TRIAL_FAILED};
pub use landfall_replica::image::{Image, ImageFormat};

/// The code of the note that lists the host files that are replicated with a VM.
pub const BOOT_FILES: &str = crate::codes::BOOT_FILES;
/// How long [`VmService::stop`] may take: a guest has two minutes to shut down.
pub const STOP_DEADLINE: Duration = Duration::from_secs(150);
/// The maximum duration of a freeze: enough to resync a large disk at 1 GiB/s.
pub const HOLD_MAX: Duration = Duration::from_secs(3600);
/// How often a shutdown request is repeated, because a guest that is still booting ignores the power button.
pub(crate) const SHUTDOWN_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Manages the VMs on one host. The caller applies a timeout to every call. An error means that nothing was changed.
#[async_trait]
pub trait VmService: Send + Sync + 'static {
    /// Checks that VMs can be run, read and registered on this host.
    async fn probe(&self) -> Result<(), Refusal>;

    /// Returns all VMs on this host, including replicas.
    async fn list(&self) -> Result<Vec<VmReport>, Refusal>;

    /// Returns the entries of [`VmService::list`] for `vm`: none if the VM is not on this host, and more than one if
    /// several definitions have its ID.
    async fn list_vm(&self, vm: VmId) -> Result<Vec<VmReport>, Refusal> {
        Ok(self.list().await?.into_iter().filter(|report| report.vm.id == vm).collect())
    }

    /// Returns whether `vm` is running, from evidence that does not need the hypervisor's daemon. Asked while
    /// [`VmService::list`] fails.
    async fn is_running(&self, _vm: VmId) -> Result<bool, Refusal> {
        Err(unsupported_error("tell whether a VM runs without listing it", "is_running"))
    }

    /// Stores and applies a revision of the replication settings.
    async fn apply_settings(&self, settings: &SettingsView) -> Result<(), Refusal>;

    /// Registers or updates the replica of a VM. The replica is listed with its adapters, but cannot be started.
    async fn register(&self, registration: &Registration) -> Result<(), Refusal>;

    /// Like [`VmService::register`], for a VM that a failover starts. `terms` says which parts of the VM's definition
    /// this site honors.
    async fn register_with(&self, registration: &Registration, terms: &Terms) -> Result<(), Refusal> {
        let _ = terms;
        self.register(registration).await
    }

    /// Defines an ordinary, stopped VM with the UUID `vm` from a copy of a recovery point. It shares nothing with the
    /// original, and its adapters are disconnected. Returns notes on what it lacks.
    async fn define_new_vm(&self, vm: VmId, new: &NewVm) -> Result<Vec<Note>, Refusal> {
        let _ = (vm, new);
        Err(unsupported_error("make a recovery point into a new VM", "VmService::define_new_vm"))
    }

    /// Unregisters a replica and keeps its files. Succeeds if the replica is not registered.
    async fn unregister(&self, vm: VmId) -> Result<(), Refusal>;

    /// Starts a VM. Fails if the VM is a replica or is locked.
    async fn start(&self, vm: VmId) -> Result<(), Refusal>;

    /// Blocks or unblocks all starts of a VM on this host, whoever requests them and wherever the VM's files are. The
    /// lock is durable, and also works for a VM that is not on this host. Locking does not stop a running VM. A VM that
    /// is shut down while locked starts again when unlocked.
    ///
    /// Handing a VM over to another site depends on this lock, so planned failovers require this method.
    async fn lock(&self, vm: VmId, locked: bool) -> Result<(), Refusal> {
        let _ = (vm, locked);
        Err(unsupported_error("lock a VM", "VmService::lock"))
    }

    /// Makes a failed-over VM a primary on this host, whether or not it is running. The VM keeps its images and
    /// command, and from now on starts automatically like any other. Idempotent.
    async fn adopt(&self, vm: VmId) -> Result<(), Refusal> {
        let _ = vm;
        Err(unsupported_error("make a failed-over VM a primary", "VmService::adopt"))
    }

    /// Unregisters a stopped VM that the failover `id` has moved elsewhere. Keeps its images, and saves its definition
    /// under another name. Idempotent.
    async fn retire(&self, vm: VmId, id: FailoverId) -> Result<(), Refusal> {
        let _ = (vm, id);
        Err(unsupported_error("unregister the old copy of a VM", "VmService::retire"))
    }

    /// Checks that `vm` would start on this host, before it is stopped elsewhere. Must return within ten seconds; a
    /// longer check continues as [pending](Verdict::pending()). By default, plans report the VM as unchecked.
    async fn admit(&self, vm: VmId, candidate: &Candidate) -> Result<Verdict, Refusal> {
        let mut verdict = Verdict::default();
        if candidate.freshness == admission::Freshness::Now {
            verdict
                .notes
                .push(admission::untried(vm, "the host's VM service does not support preflight checks on demand"));
        }
        Ok(verdict)
    }

    /// Sets the formats that a VM's images had when replication started, or clears them if `images` is empty. These
    /// formats override detection from headers, which a guest may have written, but not the VM's own definition.
    ///
    /// The agent repeats this call, so the formats need not be persisted. A service whose definitions always declare
    /// the format can ignore the call.
    async fn retain_formats(&self, vm: VmId, images: &[KnownImage]) -> Result<(), Refusal> {
        let _ = (vm, images);
        Ok(())
    }

    /// Stops a VM. In a service with `Abilities::defines_vms`, the VM stays off when it is unlocked, because it may be
    /// the outdated copy of a VM that now runs elsewhere.
    async fn stop(&self, vm: VmId) -> Result<(), Refusal>;

    /// Stops a VM gracefully to preserve its data: asks the guest to shut down, and gives it time to do so.
    async fn shut_down(&self, vm: VmId) -> Result<(), Refusal> {
        self.stop(vm).await
    }

    /// Creates a point-in-time view of all of a VM's disks, readable until [`VmService::thaw`] or until `hold` expires.
    ///
    /// A running VM is paused while copies are made ([`FreezeMethod::Cloned`]), or until the thaw
    /// ([`FreezeMethod::Stopped`]). The service thaws the VM after `hold`, so a dead agent never leaves a VM paused.
    async fn freeze(&self, vm: VmId, hold: Duration) -> Result<Frozen, Refusal>;

    /// Ends a freeze. The data that was read is consistent only if [`Thawed::held`] is true.
    async fn thaw(&self, freeze: FreezeId) -> Result<Thawed, Refusal>;

    /// Returns the service's optional capabilities. The agent asks once and caches the result.
    async fn abilities(&self) -> Result<Abilities, Refusal> {
        Ok(Abilities::default())
    }

    /// Like [`VmService::freeze`], but may export the disks over NBD while the VM runs, and report the changes since an
    /// earlier mark (the dirty bitmap of an earlier view). End the view with [`VmService::thaw`] or
    /// [`VmService::thaw_as`].
    ///
    /// An unknown mark is not an error: [`View::changed`](crate::instant::View::changed) is then `None`.
    async fn instant(&self, vm: VmId, hold: Duration, options: &Asked) -> Result<Instant, Refusal> {
        let _ = options;
        self.freeze(vm, hold).await.map(Instant::from)
    }

    /// Ends a point-in-time view, and tracks later writes in dirty bitmaps named `mark`, across restarts and
    /// migrations. Deletes all earlier marks except `keep`, the newest mark that the replica is known to have. Records
    /// no mark if the view became invalid.
    async fn thaw_as(&self, freeze: FreezeId, mark: Mark, keep: Option<Mark>) -> Result<Thawed, Refusal> {
        let _ = (mark, keep);
        self.thaw(freeze).await
    }

    /// Answers a question about what this host has recorded of the writes to `volume`; see [`View::write_map`].
    async fn write_map(&self, vm: VmId, volume: &Volume, request: &MapRequest) -> Result<MapAnswer, Refusal> {
        let _ = (vm, volume, request);
        Err(unsupported_error("record the writes to volumes", "VmService::write_map"))
    }

    /// Deletes all marks (dirty bitmaps) of a VM that is not replicated, and stops tracking its writes. The agent
    /// repeats this call whenever the VM has started or stopped.
    async fn forget_marks(&self, vm: VmId) -> Result<(), Refusal> {
        let _ = vm;
        Ok(())
    }

    /// Fails while a point-in-time view prevents other programs from operating on the VM. Needed only if a view can
    /// still do so after its thaw.
    async fn check_released(&self, _vm: VmId) -> Result<(), Refusal> {
        Ok(())
    }

    /// Returns the guest's disk latency, or `None` if the VM is not running on this host. Needed only for
    /// [direct](crate::instant::View::direct) views.
    async fn disk_waits(&self, _vm: VmId) -> Result<Option<crate::instant::DiskWaits>, Refusal> {
        Err(unsupported_error("report a guest's disk latency", "VmService::disk_waits"))
    }

    /// Returns the guest's write counters, for estimates. `None` if the VM is not running here or has no counters.
    async fn disk_writes(&self, _vm: VmId) -> Result<Option<crate::instant::DiskWrites>, Refusal> {
        Ok(None)
    }

    /// Returns notes about this host's VMs, for `vm show` and `doctor`.
    async fn notes(&self) -> Result<Vec<Note>, Refusal> {
        Ok(Vec::new())
    }

    /// Returns notes on what a planned failover of `vm` would lose, based on the VM's current state.
    /// [`VmService::notes`] returns the cached notes instead.
    async fn obstacles(&self, vm: VmId) -> Result<Vec<Note>, Refusal> {
        let _ = vm;
        Ok(Vec::new())
    }

    /// Returns this host's memory and CPU capacity, and the requirements of its VMs.
    async fn resources(&self) -> Result<Resources, Refusal> {
        Ok(Resources::default())
    }

    /// Queries the guest of a running VM. A service without guest access returns an empty result.
    async fn guest(&self, vm: VmId, query: &GuestQuestion) -> Result<Guest, Refusal> {
        let _ = (vm, query);
        Ok(Guest::default())
    }

    /// Returns a running guest's network configuration and how to change it, or `None` if currently unknown.
    async fn guest_network(&self, vm: VmId) -> Result<Option<GuestNetwork>, Refusal> {
        let _ = vm;
        Ok(None)
    }

    /// Assigns a guest its failover addresses for the current boot, unless the guest already has them.
    async fn give_addresses(&self, vm: VmId) -> Result<Addressed, Refusal> {
        let _ = vm;
        Ok(Addressed::Unplanned)
    }

    /// Runs one of the host's hook scripts.
    async fn run_step(&self, call: &StepCall) -> Result<StepOutcome, Refusal> {
        let _ = call;
        Err(unsupported_error("run hook scripts", "VmService::run_step"))
    }

    /// Durably blocks every VM from starting with the old images of `vm`, replacing any earlier reservation. Fails if
    /// another VM uses one of the images, or if `vm` could not run from them on this host.
    async fn reserve_images(&self, vm: VmId, reservation: &Reservation) -> Result<(), Refusal> {
        let _ = (vm, reservation);
        Err(unsupported_error("fail a VM back to its original images", "VmService::reserve_images"))
    }

    /// Exports a network or encrypted disk over NBD, because the agent cannot open such a disk itself. The VM must be
    /// off or retired. Repeated calls return the same view, unless the export was interrupted.
    async fn open_image(&self, vm: VmId, opening: &Opening) -> Result<View, Refusal> {
        let _ = (vm, opening);
        Err(unsupported_error("open a disk for the agent", "VmService::open_image"))
    }

    /// Closes the exports that [`VmService::open_image`] created for `vm`. [`VmService::thaw_all`] also closes them.
    async fn close_images(&self, vm: VmId) -> Result<(), Refusal> {
        let _ = vm;
        Ok(())
    }

    /// Switches a disk of a stopped VM to the file `image`. The previous image is left unchanged.
    async fn replace_image(&self, vm: VmId, image: &Image) -> Result<(), Refusal> {
        let message = format!("this VM service cannot replace the image of disk {} of VM {vm}", image.target);
        Err(Refusal::new(Class::Refused, crate::codes::NOT_SUPPORTED, message))
    }

    /// Returns the origins of the disks of `vm`. For a disk that is missing here, the agent uses the VM's report.
    async fn disk_origins(&self, vm: VmId) -> Result<Vec<crate::disk_origin::DiskOrigin>, Refusal> {
        let _ = vm;
        Ok(Vec::new())
    }

    /// Changes a stopped VM's generation ID, if it has one, to tell the guest that it was reverted to an earlier state.
    async fn set_generation(&self, vm: VmId, generation: uuid::Uuid) -> Result<(), Refusal> {
        let _ = (vm, generation);
        Ok(())
    }

    /// Returns this host's start blocks: the locked VMs, and the VMs whose images are reserved.
    async fn bars(&self) -> Result<Bars, Refusal> {
        Ok(Bars::default())
    }

    /// Returns every file that a VM on this host currently references, including backing files. The agent never
    /// overwrites or deletes these files, and treats all files as in use while this call fails.
    async fn file_uses(&self) -> Result<Vec<FileUse>, Refusal> {
        let vms = self.list().await?;
        crate::aside::blocking(move || crate::site::collect_file_uses(vms.iter())).await
    }

    /// Returns the directory, if any, in which to create images for a VM that has none on this host.
    async fn image_folder(&self) -> Result<Option<PathBuf>, Refusal> {
        Ok(None)
    }

    /// Lists or copies a file of a guest.
    async fn files(&self, query: &FilesQuestion) -> Result<FoundFiles, Refusal> {
        crate::guest_files::list_or_copy(query, &[]).await
    }

    /// Returns an ID that changes with each boot of this host. No VM started under an earlier ID is still running.
    fn boot_id(&self) -> String {
        HostTime::now().boot_id
    }

    /// Returns the time since this host's boot.
    fn uptime(&self) -> Duration {
        HostTime::now().uptime
    }

    /// Returns, once, the starts and stops of VMs that the hypervisor has recorded. `None` if it records none.
    async fn take_run_events(&self) -> Option<Vec<RunEvent>> {
        None
    }

    /// Ends all freezes because the agent is gone. Data that is still read from their views is inconsistent.
    async fn thaw_all(&self) {}

    /// Returns the storage locations for replicas, with their free space.
    async fn storage(&self) -> Result<Vec<StorageReport>, Refusal>;
}

fn unsupported_error(action: &str, method: &str) -> Refusal {
    Refusal::new(Class::Refused, Code::NotSupported.word(), format!("this VM service cannot {action}"))
        .remedy(format!("use a VM service that implements {method}"))
}

/// The replication settings at one revision, as sent to a VM service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SettingsView {
    /// The revision.
    pub revision: Revision,
    /// Every setting, defaults included, in the text form of `settings show`.
    pub settings: BTreeMap<String, String>,
}

/// A replica to be registered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// The VM.
    pub vm: VmSpec,
    /// The site that sends the VM.
    pub primary: Fqdn,
    /// The epoch, which numbers the assignments of the replica to a host, in which this host received the replica.
    pub epoch: Epoch,
    /// The directory of the replica's disks on this host.
    pub folder: PathBuf,
    /// How a failover starts the VM. `None` for a replica that only receives changes.
    #[serde(default)]
    pub run: Option<Startup>,
}

/// The VM that a failover starts. It never starts automatically, only through [`VmService::start`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Startup {
    /// Whether this is a test failover: a separate VM next to the replica, whose adapters must stay disconnected.
    pub test: bool,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The images, ordered by target. Only this VM writes to them.
    pub images: Vec<StartupImage>,
    /// The absolute path of a cloud-init NoCloud image with the guest's addresses, to attach as a separate read-only
    /// disk. `None` if the guest keeps its addresses.
    #[serde(default)]
    pub seed: Option<PathBuf>,
}

/// A VM to be defined from a copy of a recovery point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewVm {
    /// The VM's name, which must be free on this host.
    pub name: VmName,
    /// Standalone images of all the point's disks, in a directory that belongs to this VM alone.
    pub images: Vec<StartupImage>,
}

/// One disk of a [`Startup`] or a [`NewVm`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartupImage {
    /// The disk.
    pub target: DiskTarget,
    /// The absolute path of the image.
    pub path: PathBuf,
}

/// The format that a disk's image had when replication started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownImage {
    /// The disk.
    pub target: DiskTarget,
    /// The image format.
    pub format: ImageFormat,
    /// The disk's currently replicated size.
    pub bytes: u64,
}

/// The role of a VM on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum VmRole {
    /// The original VM, which may run on this host.
    Primary,
    /// A replica, which cannot be started.
    Replica,
    /// The VM of a test failover.
    Test,
    /// A replica that has been failed over.
    FailedOver,
}

/// The power state of a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum VmState {
    /// The VM's process is running, or is briefly frozen.
    Running,
    /// The VM has no process.
    Stopped,
}

/// The state of a VM as reported by the service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmReport {
    /// The VM's identity, disks and adapters.
    pub vm: VmSpec,
    /// The VM's role on this host.
    pub role: VmRole,
    /// Whether the VM is running.
    pub state: VmState,
    /// A number that changes whenever the VM may have run or the service was not watching. While the number is
    /// unchanged and the VM is stopped, no process known to the service has written to the disks.
    pub run: u64,
    /// Whether the images may be read only while the VM is stopped, because another program may write to them.
    pub stopped_only: bool,
    /// The images, in the order of the VM's disks.
    pub images: Vec<Image>,
    /// The error that prevents replication, such as a missing or truncated image.
    pub fault: Option<Refusal>,
}

/// The free space and health of a storage location.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StorageReport {
    /// The location's name in the configuration file.
    pub name: StorageName,
    /// The storage directory.
    pub path: PathBuf,
    /// The number of bytes available to an unprivileged process.
    pub free_bytes: u64,
    /// The error that currently prevents writes, if any.
    pub fault: Option<String>,
}

/// The ID of a freeze.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FreezeId(pub u64);

/// How a point-in-time view is preserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FreezeMethod {
    /// The VM keeps running, and reflink copies (`FICLONE`) or a backup job preserve the view.
    Cloned,
    /// The VM is paused until it is thawed.
    Stopped,
    /// The VM was off and is kept off.
    Off,
}

/// A point-in-time view of a VM's disks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frozen {
    /// The ID to pass to [`VmService::thaw`].
    pub freeze: FreezeId,
    /// How the view is preserved.
    pub method: FreezeMethod,
    /// The consistency level of the resulting recovery point.
    pub consistency: Consistency,
    /// The images or clones to read, in the order of the VM's disks.
    pub images: Vec<Image>,
    /// The value of [`VmReport::run`] at the time of the freeze.
    pub run: u64,
}

/// How a freeze ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Thawed {
    /// Whether the view stayed valid until the thaw. False if the freeze expired or the VM was changed.
    pub held: bool,
    /// How long the VM was paused, in microseconds.
    pub stood_still_micros: u64,
}

/// Controls which parts of another site's VM definition are honored on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Terms {
    /// The site that sends the VM.
    pub primary: Option<Fqdn>,
    /// Whether the sending site may refer to paths, programs and devices of this host.
    pub trusted: bool,
    /// The networks of this host that the sending site's VMs may join.
    pub networks: landfall_proto::model::Networks,
    /// The networks that other sites have, before this host's mapping. The VM may join none of them.
    pub taken_networks: BTreeSet<String>,
    /// The VM's definition from before its failover, if this is the VM's original site.
    pub retired: Option<String>,
    /// Whether the VM failed over from this host, so that the devices in `retired` exist here.
    pub left_from_here: bool,
    /// If this is the VM's original site, the ID of the failover that moved the VM away, as 32 hex digits.
    pub left_by: Option<String>,
    /// The disks whose original images on this host already contain the recovery point. The VM uses these images, so
    /// the failover supplies none for these disks.
    pub own_disks: Vec<DiskTarget>,
    /// Whether each adapter of a test VM gets a [cable](crate::cable). An adapter without a cable is disconnected.
    pub in_drill: bool,
    /// The loopback port on which the service listens for each adapter's cable.
    #[serde(skip)]
    pub(crate) cable_ports: BTreeMap<String, u16>,
    /// In a reservation of images: whether another host overwrites them, and this host only blocks their use.
    pub for_other_node: bool,
    /// In a reservation of images: whether they are the VM's current images on this host, which a restore overwrites.
    pub in_place: bool,
    /// Whether Pacemaker managed the VM here. Set by the service, not by the agent.
    #[serde(skip)]
    pub(crate) was_pacemakers: bool,
    /// Whether another VM may use the file of UEFI variables in `retired`. Set by the service.
    #[serde(skip)]
    pub(crate) are_variables_taken: bool,
    /// This host's USB devices as `vendor:product`, once the service has enumerated them.
    #[serde(skip)]
    pub(crate) usb_products: Option<Vec<String>>,
}

/// The suffix after a disk's name in an error's field, if the only problem is that the replica would be unencrypted.
pub(crate) const ENCRYPTION_SUFFIX: &str = ".encryption";

/// Returns a VM's [`fault`](VmReport::fault), unless it concerns only `excluded` disks. The error's
/// field lists the affected disks, such as `disk.vda, disk.vdb`.
pub fn fault_without(fault: Option<Refusal>, excluded: &[DiskTarget]) -> Option<Refusal> {
    fault_beside_encrypted(fault, excluded, None)
}

/// Like [`fault_without`], but also ignores the error that a disk's replica would be unencrypted, if that disk belongs
/// to `decrypted`.
pub fn fault_beside_encrypted(
    fault: Option<Refusal>,
    excluded: &[DiskTarget],
    decrypted: Option<&VmSpec>,
) -> Option<Refusal> {
    let is_waived = |field: &str| {
        let Some(disk) = field.strip_prefix("disk.") else { return false };
        let encrypted_disk = disk.strip_suffix(ENCRYPTION_SUFFIX);
        let mut accepted = decrypted.iter().flat_map(|vm| &vm.disks);
        excluded.iter().any(|target| target.as_str() == encrypted_disk.unwrap_or(disk))
            || accepted.any(|accepted| Some(accepted.target.as_str()) == encrypted_disk)
    };
    fault.filter(|fault| !fault.field.as_ref().is_some_and(|fields| fields.split(", ").all(is_waived)))
}

/// Returns true if `fault` names `disk`.
pub fn concerns(fault: &Refusal, disk: &DiskTarget) -> bool {
    let mut disks =
        fault.field.iter().flat_map(|fields| fields.split(", ")).filter_map(|field| field.strip_prefix("disk."));
    disks.any(|name| name.strip_suffix(ENCRYPTION_SUFFIX).unwrap_or(name) == disk.as_str())
}

/// Like [`fault_without`], but also ignores the error about a large disk without change tracking, which is read in full
/// for each recovery point.
pub fn fault_beside_untracked(fault: Option<Refusal>, excluded: &[DiskTarget]) -> Option<Refusal> {
    fault_without(fault, excluded).filter(|fault| Code::of(fault) != Some(Code::UntrackedDisk))
}

/// Filters the error of a VM that is already being replicated with the disks in `sent`. Ignores the error about disks
/// without change tracking, because slow recovery points are better than none. Only newly added encrypted disks still
/// need the operator's consent.
pub fn fault_of_sent(fault: Option<Refusal>, excluded: &[DiskTarget], sent: &VmSpec) -> Option<Refusal> {
    fault_beside_untracked(fault_beside_encrypted(fault, excluded, Some(sent)), excluded)
}
