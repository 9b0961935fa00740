//! What runs VMs on a node, seen from the agent.
//!
//! The VM service is a process apart from the agent and outlives it. [`VmService`] is what one must be able to do; the
//! `directory` service implements it over folders and child processes, and a program that embeds an agent may bring its
//! own. The agent never starts, stops or reads a VM in any other way.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use landfall_proto::id::{DiskTarget, Epoch, Fqdn, Revision, StorageName, VmId};
use landfall_proto::model::{GuestNetwork, PromotionId, StepOutcome, VmSpec};
use landfall_proto::{Class, Code, Refusal};
pub use landfall_replica::image::{Image, ImageFormat};
use serde::{Deserialize, Serialize};

use crate::admission::{self, Candidate, Verdict};
#[doc(inline)]
pub use crate::codes::{MIGRATED_AWAY, MISSING_AT_REPLICA, PACEMAKER, PACEMAKER_GROUP, TRIAL_FAILED};
pub use crate::faults::{fault_beside_untracked, fault_without};
pub use crate::frozen::{FreezeId, FreezeMethod, Frozen, Thawed};
use crate::instant::{Abilities, Asked, Instant, Mark, Note, View};
use crate::site::{
    Addressed, Bars, FileUse, FilesQuestion, FoundFiles, Guest, GuestQuestion, Opening, Reservation, Resources,
};
use crate::steps::StepCall;
pub use crate::terms::Terms;

/// The code of the note that names the files of its host that travel with a VM.
pub const BOOT_FILES: &str = crate::codes::BOOT_FILES;
/// How long [`VmService::stop`] may take: a guest has two minutes to shut down.
pub const STOP_DEADLINE: Duration = Duration::from_secs(150);
/// The longest that an instant can be asked for: a full comparison of a large disk, read at 1 GiB/s.
pub const HOLD_MAX: Duration = Duration::from_secs(3600);
/// How often a guest is asked to shut down: one that is still starting does not notice its power button.
pub(crate) const ASK_AGAIN: Duration = Duration::from_secs(10);

/// Where Linux has the id of this boot.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// A VM service. Every call is bounded in time by its caller; a refusal means that nothing was changed.
#[async_trait]
pub trait VmService: Send + Sync + 'static {
    /// Whether VMs can be run, read and registered here; the refusal says why not.
    async fn probe(&self) -> Result<(), Refusal>;

    /// Every VM that is here, replicas included.
    async fn list(&self) -> Result<Vec<VmReport>, Refusal>;

    /// Takes over the replication settings at `revision`, durably.
    async fn apply_settings(&self, settings: &SettingsView) -> Result<(), Refusal>;

    /// Registers the replica of a VM: present, with its adapters, not startable. Repeating it updates it.
    async fn register(&self, registration: &Registration) -> Result<(), Refusal>;

    /// [`VmService::register`] for what a failover starts, on the terms of this site.
    async fn register_with(&self, registration: &Registration, terms: &Terms) -> Result<(), Refusal> {
        let _ = terms;
        self.register(registration).await
    }

    /// Forgets a replica that was registered here; its files stay. No error where there is none.
    async fn unregister(&self, vm: VmId) -> Result<(), Refusal>;

    /// Starts a VM; refused for a replica, and for one that is locked.
    async fn start(&self, vm: VmId) -> Result<(), Refusal>;

    /// Keeps a VM from being started here, whoever asks and wherever its files come from, or gives it free again. It is
    /// durable, and taken for VMs that are not here, too. One that runs is not stopped by it. One that is shut down while it
    /// is locked starts again when it is given free.
    ///
    /// What hands the right to run a VM to another cluster stands on this: a service without it takes part in no
    /// planned failover.
    async fn lock(&self, vm: VmId, locked: bool) -> Result<(), Refusal> {
        let _ = (vm, locked);
        Err(not_supported("lock a VM", "VmService::lock"))
    }

    /// Makes a VM that a failover runs here one of this node's own, whether it runs or not: its images and its command
    /// stay, and from now on it is started by being found, like any. Repeating it is harmless.
    async fn adopt(&self, vm: VmId) -> Result<(), Refusal> {
        let _ = vm;
        Err(not_supported("make a failed-over VM a primary", "VmService::adopt"))
    }

    /// Forgets a VM of this node that is off, because it runs elsewhere since the promotion `id`. Its images stay, and
    /// its description under another name. Repeating it is harmless.
    async fn retire(&self, vm: VmId, id: PromotionId) -> Result<(), Refusal> {
        let _ = (vm, id);
        Err(not_supported("unregister the old copy of a VM", "VmService::retire"))
    }

    /// Whether the program of `command` can be started for `vm` on this node, where a path that is relative leads from
    /// the VM's folder. The VM need not be here. The refusal names the program and what to do about it.
    ///
    /// A service that cannot tell says yes.
    async fn can_run(&self, vm: VmId, command: &[String]) -> Result<(), Refusal> {
        let _ = (vm, command);
        Ok(())
    }

    /// [`VmService::can_run`] on the terms of this site.
    async fn can_run_with(&self, vm: VmId, command: &[String], terms: &Terms) -> Result<(), Refusal> {
        let _ = terms;
        self.can_run(vm, command).await
    }

    /// Tries whether `vm` would start on this host, before it is stopped elsewhere. Answers within ten seconds: a trial that
    /// takes longer goes on, and is [pending](Verdict::pending()). Without this, plans say that the VM was not tried.
    async fn admit(&self, vm: VmId, candidate: &Candidate) -> Result<Verdict, Refusal> {
        admission::without_trial(self, vm, candidate).await
    }

    /// Takes over what the images of a replicated VM were when their replication began; an empty list ends that. An image
    /// of it that comes here is read by this, and not by what it begins with, which its guest may have written. What the
    /// VM's own description says counts more.
    ///
    /// It need not outlive this service: the agent repeats it. A service whose descriptions always name the format has
    /// nothing to do.
    async fn retain_formats(&self, vm: VmId, images: &[KnownImage]) -> Result<(), Refusal> {
        let _ = (vm, images);
        Ok(())
    }

    /// Stops a VM. In a service that `defines_vms` it stays off when its lock goes: it may be an old copy.
    async fn stop(&self, vm: VmId) -> Result<(), Refusal>;

    /// Stops a VM whose data is still wanted: its guest is asked to shut down, and gets the time for it.
    async fn shut_down(&self, vm: VmId) -> Result<(), Refusal> {
        self.stop(vm).await
    }

    /// Brings all disks of a VM to one instant, readable until [`VmService::thaw`] or for `hold`, whichever is first.
    ///
    /// A running VM stands still only as long as the method needs: while copies are made ([`FreezeMethod::Cloned`]) or
    /// until it is thawed ([`FreezeMethod::Stopped`]). Past `hold` the service thaws by itself, so that a dead agent
    /// never stops a VM for good.
    async fn freeze(&self, vm: VmId, hold: Duration) -> Result<Frozen, Refusal>;

    /// Ends a freeze. What was read is one instant only if [`Thawed::held`].
    async fn thaw(&self, freeze: FreezeId) -> Result<Thawed, Refusal>;

    /// What this service can do beside the calls that every one has. Asked once, when it attaches.
    async fn abilities(&self) -> Result<Abilities, Refusal> {
        Ok(Abilities::default())
    }

    /// [`VmService::freeze`] for a VM whose disks may be read from a server instead of files: all disks at one instant,
    /// while the VM runs, and what was written since an earlier one. Ended by [`VmService::thaw`] or
    /// [`VmService::thaw_as`].
    ///
    /// A mark that is no longer known is not a failure: [`View::changed`](crate::instant::View::changed) is `None` then.
    async fn instant(&self, vm: VmId, hold: Duration, asked: &Asked) -> Result<Instant, Refusal> {
        let _ = asked;
        self.freeze(vm, hold).await.map(Instant::from)
    }

    /// Ends an instant and records it as `mark`: what is written from then on can be asked for, also after restarts and
    /// on the node to which the VM moves. Of all earlier marks only `keep` stays, the newest one that the other side has
    /// for certain. An instant that did not hold is not recorded.
    async fn thaw_as(&self, freeze: FreezeId, mark: Mark, keep: Option<Mark>) -> Result<Thawed, Refusal> {
        let _ = (mark, keep);
        self.thaw(freeze).await
    }

    /// Forgets all marks of a VM that is not replicated, and stops tracking its writes. The agent repeats it whenever the
    /// VM was started or stopped.
    async fn forget_marks(&self, vm: VmId) -> Result<(), Refusal> {
        let _ = vm;
        Ok(())
    }

    /// Refuses while an instant of `vm` keeps other programs from working on it. A service needs this only if that can
    /// outlast the thaw.
    async fn check_released(&self, _vm: VmId) -> Result<(), Refusal> {
        Ok(())
    }

    /// `None` if the VM does not run here. A service needs this only if its views are [direct](crate::instant::View::direct).
    async fn disk_waits(&self, _vm: VmId) -> Result<Option<crate::instant::DiskWaits>, Refusal> {
        Err(not_supported("report a guest's disk latency", "VmService::disk_waits"))
    }

    /// For estimates. `None` if the VM does not run here, or if this service does not count.
    async fn disk_writes(&self, _vm: VmId) -> Result<Option<crate::instant::DiskWrites>, Refusal> {
        Ok(None)
    }

    /// What people should know of the VMs here, for `vm show` and `doctor`.
    async fn notes(&self) -> Result<Vec<Note>, Refusal> {
        Ok(Vec::new())
    }

    /// The notes on what a planned failover of `vm` would lose, by its state at this moment. [`VmService::notes`] has them
    /// as they were last seen.
    async fn obstacles(&self, vm: VmId) -> Result<Vec<Note>, Refusal> {
        let _ = vm;
        Ok(Vec::new())
    }

    /// What this host has, and what its VMs take of it.
    async fn resources(&self) -> Result<Resources, Refusal> {
        Ok(Resources::default())
    }

    /// Asks the guest of a running VM. A service that cannot finds nothing.
    async fn guest(&self, vm: VmId, asked: &GuestQuestion) -> Result<Guest, Refusal> {
        let _ = (vm, asked);
        Ok(Guest::default())
    }

    /// What the guest of a running VM has, and how that can be changed; `None` if this service cannot tell just now.
    async fn guest_network(&self, vm: VmId) -> Result<Option<GuestNetwork>, Refusal> {
        let _ = vm;
        Ok(None)
    }

    /// Gives a guest the addresses of its failover for this boot, unless it has them.
    async fn give_addresses(&self, vm: VmId) -> Result<Addressed, Refusal> {
        let _ = vm;
        Ok(Addressed::Unplanned)
    }

    /// Runs one of the node's steps.
    async fn run_step(&self, call: &StepCall) -> Result<StepOutcome, Refusal> {
        let _ = call;
        Err(not_supported("run hook scripts", "VmService::run_step"))
    }

    /// Keeps every VM from starting with the old images of `vm`, durably, in place of those that were reserved before.
    /// Refused if another VM uses one, or if `vm` could not run from them here.
    async fn reserve_images(&self, vm: VmId, reservation: &Reservation) -> Result<(), Refusal> {
        let _ = (vm, reservation);
        Err(not_supported("fail a VM back to its original images", "VmService::reserve_images"))
    }

    /// Serves an [indirect](landfall_replica::image::indirect) disk of a VM that is off or has left. As long as that has had
    /// no gap, repeating it gives the same view.
    async fn open_image(&self, vm: VmId, opening: &Opening) -> Result<View, Refusal> {
        let _ = (vm, opening);
        Err(not_supported("open a disk for the agent", "VmService::open_image"))
    }

    /// Ends what [`VmService::open_image`] has begun for `vm`. So does [`VmService::thaw_all`].
    async fn close_images(&self, vm: VmId) -> Result<(), Refusal> {
        let _ = vm;
        Ok(())
    }

    /// Gives a disk of a VM that is off this `image` file instead of its own, which stays as it is.
    async fn replace_image(&self, vm: VmId, image: &Image) -> Result<(), Refusal> {
        let message = format!("this VM service cannot replace the image of disk {} of VM {vm}", image.target);
        Err(Refusal::new(Class::Refused, crate::codes::NOT_SUPPORTED, message))
    }

    /// Gives a VM that is off another generation ID, if it has one: its guest is to learn that it was set back in time.
    async fn set_generation(&self, vm: VmId, generation: uuid::Uuid) -> Result<(), Refusal> {
        let _ = (vm, generation);
        Ok(())
    }

    /// The VMs that are locked here, and those whose images are reserved.
    async fn bars(&self) -> Result<Bars, Refusal> {
        Ok(Bars::default())
    }

    /// Every file that a VM here names at this moment, with all below it. No such file is overwritten or deleted, and
    /// none at all while this is refused.
    async fn file_uses(&self) -> Result<Vec<FileUse>, Refusal> {
        let vms = self.list().await?;
        crate::aside::blocking(move || crate::site::uses_of(vms.iter())).await
    }

    /// The folder for a new image of a VM that has none on this host, if there is one.
    async fn image_folder(&self) -> Result<Option<PathBuf>, Refusal> {
        Ok(None)
    }

    /// Lists or copies a file of a guest.
    async fn files(&self, asked: &FilesQuestion) -> Result<FoundFiles, Refusal> {
        crate::guest_files::read(asked).await
    }

    /// A text that changes with each boot of this host. No VM that an earlier boot has started still runs.
    fn boot_id(&self) -> String {
        std::fs::read_to_string(BOOT_ID).unwrap_or_default().trim().to_owned()
    }

    /// Ends every freeze: the agent that asked for them is gone. What it reads through one is no instant any more.
    async fn thaw_all(&self) {}

    /// The storage locations for replicas, with their room.
    async fn storage(&self) -> Result<Vec<StorageReport>, Refusal>;
}

fn not_supported(what: &str, call: &str) -> Refusal {
    Refusal::new(Class::Refused, Code::NotSupported.word(), format!("this VM service cannot {what}"))
        .remedy(format!("use a VM service that implements {call}"))
}

/// The replication settings at one revision, as a VM service gets them.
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
    /// Whose replica it is.
    pub primary: Fqdn,
    /// The assignment under which this node holds it.
    pub epoch: Epoch,
    /// The folder of its disks on this node.
    pub folder: PathBuf,
    /// What makes it startable: a failover. `None` for a replica that only receives.
    #[serde(default)]
    pub run: Option<Startup>,
}

// The names under which these were released.
#[doc(hidden)]
pub use self::{Startup as Run, StartupImage as RunImage};

/// What a failover starts. Nothing of it is started by being found: only [`VmService::start`] does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Startup {
    /// Whether it is a test: a VM of its own beside the replica, whose adapters are not to be connected.
    pub test: bool,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// Its images, which it alone writes, ordered by target.
    pub images: Vec<StartupImage>,
    /// A cloud-init NoCloud image that tells the guest its addresses, absolute: to be attached as a disk of its own,
    /// read-only. `None` where the guest keeps what it has.
    #[serde(default)]
    pub seed: Option<PathBuf>,
}

/// One disk of a [`Startup`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartupImage {
    /// The disk.
    pub target: DiskTarget,
    /// Its file, absolute.
    pub path: PathBuf,
}

/// What a disk's image was when its replication began.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownImage {
    /// The disk.
    pub target: DiskTarget,
    /// Its image's format.
    pub format: ImageFormat,
    /// The disk's size as it is replicated now.
    pub bytes: u64,
}

/// Which part a VM plays on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum VmRole {
    /// It may run here.
    Primary,
    /// It is a copy: not startable.
    Replica,
    /// It is the VM of a test failover.
    Test,
    /// It is a replica that is failed over.
    FailedOver,
}

/// What a VM is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum VmState {
    /// Its process runs (a short freeze included).
    Running,
    /// It has no process.
    Stopped,
}

/// A VM as the service finds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmReport {
    /// What it is.
    pub vm: VmSpec,
    /// Its part.
    pub role: VmRole,
    /// Whether it runs.
    pub state: VmState,
    /// A number that changes whenever the VM may have run or this service was not watching: while it stays the same
    /// and the state is stopped, nobody that this service knows has written the disks.
    pub run: u64,
    /// Whether images may be read only while the VM is stopped, because somebody else may be writing them.
    pub stopped_only: bool,
    /// Its images, in the order of the VM's disks.
    pub images: Vec<Image>,
    /// Why it cannot be replicated, where it cannot (a missing or truncated image).
    pub fault: Option<Refusal>,
}

/// The code of [`VmReport::fault`] of a VM whose images have not been checked yet.
#[deprecated(note = "renamed to landfall_proto::Code::NotMeasured")]
pub const NOT_MEASURED: &str = Code::NotMeasured.word();

/// Room at a storage location.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StorageReport {
    /// Its name in the node's file.
    pub name: StorageName,
    /// Its folder.
    pub path: PathBuf,
    /// Bytes free for a process without privileges.
    pub free_bytes: u64,
    /// Why nothing can be stored there just now.
    pub fault: Option<String>,
}
