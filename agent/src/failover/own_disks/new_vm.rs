//! Makes a recovery point into a new VM on this host, for `vm restore --as`.
//!
//! Each new image is first filled from what this host has: the point itself, or else the original's present disk, which
//! is read while its guest writes. The image is then hashed, and a restore's rounds fetch whatever differs from the
//! point. The VM is defined only once every image has the point's root hash.
//!
//! The work is tracked like an export, and commits nothing but the new VM's exemption from the protection rule.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::id::{DiskTarget, UnixMillis, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::rewind::{NewVmReport, NewVmRequest, RestoreRequest};
use landfall_proto::message::rounds::{OfferedPoint, RoundRequest};
use landfall_proto::model::{DiskSpec, Primary, Round, SiteChange};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::refuse_used;
use landfall_replica::folder::export::PinnedPoint;
use landfall_replica::home::restore::Recovering;
use landfall_replica::home::{HomeDisks, ReplicaHost, Scope};
use landfall_replica::image::durable::{self, fault};
use landfall_replica::image::file_system::hung_mounts::check_responds;
use landfall_replica::image::indirect::is_encrypted;
use landfall_replica::image::{Image, IndexFolder, Readable, Source, data_bytes, qemu, space, tree};
use landfall_store::State;
use landfall_vm::aside::wait;
use landfall_vm::launching::{MACHINE_DISK, is_disk_of_guest};
use landfall_vm::service::{NewVm, StartupImage};
use tokio::time::sleep;

use super::disk_plan::{file_stem, is_usable_folder};
use super::growth::allocated_bytes;
use super::image_mounts;
use crate::codes;
use crate::decide::failover::own_disks::required_headroom;
use crate::decide::replica_host::reserve::reserve_bytes;
use crate::failover::context::file_uses;
use crate::failover::own_disks::OwnImages;
use crate::node::replication::exports::{self, Export};
use crate::node::replication::rewind::notify_restore_step;
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::inventory::image_sizes::estimate_data_bytes;

const COMMAND: &str = "vm restore --as";
/// The size of one round's log. No data is at risk in a new image, so it is always written in parts.
const PART_BYTES: u64 = 256 << 20;
/// The pause before a broken link is tried again.
const RECONNECT_PAUSE: Duration = Duration::from_secs(10);
/// How often that is done. It outlasts half an hour without a link, since starting over can take days.
const RECONNECTS_MAX: u32 = 180;

/// Where the point's data comes from.
enum Origin {
    /// This host stores the point.
    Local(PinnedPoint),
    /// The VM's replica site stores the point, and this host has these present images of the VM.
    Remote(Box<Primary>, Vec<Image>),
}

impl Origin {
    /// Returns the original's image of `target`, if the agent can open it. Performs blocking I/O.
    fn present_image(&self, target: &DiskTarget) -> Option<&Image> {
        let Self::Remote(_, images) = self else { return None };
        let image = images.iter().find(|image| image.target == *target);
        image.filter(|image| image.path.is_absolute() && check_responds(&image.path).is_ok())
    }

    /// Opens this host's closest match for the point's disk `target`. Performs blocking I/O.
    fn open(&self, target: &DiskTarget) -> Option<Box<dyn Readable>> {
        match self {
            Self::Local(point) => point.open_unverified(target).ok(),
            Self::Remote(..) => Some(Box::new(Source::open_at_rest(self.present_image(target)?).ok()?)),
        }
    }

    /// Estimates the disk space that a copy of what `open` returns would take. Performs blocking I/O.
    fn estimate_bytes(&self, target: &DiskTarget) -> Option<u64> {
        match self.present_image(target) {
            Some(volume) if qemu::is_device(&volume.path) => Some(volume.bytes),
            Some(file) => estimate_data_bytes(file),
            None => data_bytes(&*self.open(target)?).ok(),
        }
    }
}

/// The making of one new VM. All methods perform blocking I/O.
struct Job {
    host: OwnImages,
    /// The original VM.
    vm: VmId,
    request: NewVmRequest,
    origin: Origin,
    /// The directory that is created for the new VM's files.
    folder: PathBuf,
}

/// Fails while `vm` itself is being restored. The replica host serves one session for a VM, and the restore needs it.
fn refuse_restoring(state: &State, vm: VmId) -> Result<(), Refusal> {
    if state.runs.restore_of(vm).is_none() && !state.vm(vm).is_being_restored() {
        return Ok(());
    }
    Err(Refusal::new(Class::Refused, codes::SITE_RUN, "a restore or failback is writing the VM's own disks")
        .remedy("repeat the command once `landfall site status` shows that it has finished, or at the replica site"))
}

impl OwnImages {
    /// Makes a recovery point of `vm` into a new VM on this host, or only checks that this is possible.
    pub(crate) async fn make_new_vm(&self, vm: VmId, request: NewVmRequest) -> Result<NewVmReport, Refusal> {
        self.check_new_vm(vm, &request).await?;
        let read_guard = self.replicas.read_guard(vm);
        let origin = if request.is_local {
            let store = self.replicas.store(&self.replicas.find_replica(vm).await?).await?;
            let point = store.lock().await.pin(Some(request.point.sequence))?;
            Origin::Local(point)
        } else {
            let state = self.node.state();
            refuse_restoring(&state, vm)?;
            let primary = state.vm(vm).primary().cloned().ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))?;
            // The present disks only save time, so a VM that has been deleted is no obstacle.
            let images = self.local.primary_report(vm).await.map(|report| report.images).unwrap_or_default();
            Origin::Remote(Box::new(primary), images)
        };
        let (host, pool) = (self.clone(), self.node.vms.service()?.image_folder().await?);
        let planning = blocking(move || {
            let folder = host.new_vm_folder(vm, &request, &origin, pool)?;
            let job = Job { host, vm, request, origin, folder };
            Ok((job.plan()?, job))
        });
        let (plan, job) = planning.await?;
        if job.request.dry_run {
            return Ok(plan);
        }
        let folder = job.folder.clone();
        let (id, notes) =
            exports::run(&self.node, vm, COMMAND, &folder, move |export| blocking(move || job.run(&export))).await?;
        drop(read_guard);
        Ok(NewVmReport { id: Some(id), notes, ..plan })
    }

    async fn check_new_vm(&self, vm: VmId, request: &NewVmRequest) -> Result<(), Refusal> {
        tree::check_disks(&Vec::from_iter(request.disks.iter().map(|(disk, _)| disk.clone())))?;
        let refused =
            |code, message: &str, remedy: &str| Err(Refusal::new(Class::Refused, code, message).remedy(remedy));
        let export = format!("run `landfall point export {vm} DIR` at the replica site to get the point's disks");
        // Not the cached abilities: the service may have been restarted after an upgrade.
        let abilities = self.node.vms.service()?.abilities().await?;
        if !abilities.defines_vms || request.disks.iter().all(|(disk, _)| disk.target.as_str() != MACHINE_DISK) {
            return refused(codes::NOT_SUPPORTED, "--as works only for libvirt VMs on a libvirt host", &export);
        }
        if !abilities.defines_new_vms {
            let message = format!("--as needs Landfall 0.8.0, but the VM service on {} is older", self.node.name);
            let remedy = "run `systemctl restart landfall-vms` on that host; running VMs are not affected";
            return refused(codes::OLDER_VERSION, &message, remedy);
        }
        let state = self.node.state();
        let is_in_point = |target: &DiskTarget| request.disks.iter().any(|(disk, _)| disk.target == *target);
        let mut images = state.vm(vm).spec().into_iter().flat_map(|spec| &spec.launch.images);
        if let Some(image) = images.find(|image| is_encrypted(Path::new(&image.path)) && is_in_point(&image.target)) {
            let message = format!("disk {} is encrypted, and the new VM's copy of it would not be", image.target);
            return refused(codes::DISK_ENCRYPTED, &message, &format!("{export}, with DIR on encrypted storage"));
        }
        if self.node.exports.progress(vm).iter().any(|other| other.command == COMMAND) {
            let remedy = format!("run `landfall vm exports {vm}` to see the progress, or add --stop to cancel it");
            return refused(codes::EXPORT_UNDER_WAY, &format!("`{COMMAND}` is still running for this VM"), &remedy);
        }
        Ok(())
    }

    /// Chooses the new VM's directory: in `--image-dir`, next to an image of the original, or in `pool`. Performs
    /// blocking I/O.
    fn new_vm_folder(
        &self,
        vm: VmId,
        request: &NewVmRequest,
        origin: &Origin,
        pool: Option<PathBuf>,
    ) -> Result<PathBuf, Refusal> {
        let guest_disks = request.disks.iter().filter(|(disk, _)| is_disk_of_guest(disk.target.as_str()));
        let images = guest_disks.filter_map(|(disk, _)| origin.present_image(&disk.target));
        let parents: Vec<PathBuf> = match &request.image_dir {
            Some(chosen) => vec![chosen.into()],
            None => images.map(|image| durable::folder_of(&image.path).to_owned()).chain(pool).collect(),
        };
        let mount_points = Vec::from_iter(image_mounts::read(&self.node.config.data_dir, vm).into_values());
        // A VM that has moved here runs from its former replica's directory, which Landfall deletes one day.
        let is_in_replica = |folder: &PathBuf| {
            let mut names = self
                .node
                .config
                .storage
                .iter()
                .filter_map(|location| folder.strip_prefix(&location.path).ok()?.iter().next()?.to_str());
            names.any(|name| name.split('.').any(|part| part.parse::<VmId>().is_ok()))
        };
        let usable = parents.iter().filter(|parent| is_usable_folder(parent, &mount_points));
        let folder = usable.map(|parent| parent.join(file_stem(&request.name))).find(|folder| !is_in_replica(folder));
        folder.ok_or_else(|| {
            let remedy = format!(
                "add --image-dir with a directory that exists on {}, on a mounted file system and outside any replica",
                self.node.name
            );
            Refusal::invalid(
                "image-dir",
                &parents.last().map(|parent| parent.to_string_lossy()).unwrap_or_default(),
                &remedy,
            )
        })
    }
}

impl Job {
    fn disks(&self) -> impl Iterator<Item = &DiskSpec> {
        self.request.disks.iter().map(|(disk, _)| disk)
    }

    fn image_path(&self, disk: &DiskSpec) -> PathBuf {
        self.folder.join(format!("{}.qcow2", disk.target))
    }

    /// Returns the directory of the indexes and the log. It also marks `folder` as this host's unfinished work.
    fn work_folder(&self) -> PathBuf {
        self.folder.join(format!("incomplete-{}", self.host.node.name))
    }

    /// Returns true if an interrupted attempt has left the directory. Fails if anything else has its name.
    fn has_leftover(&self) -> Result<bool, Refusal> {
        let exists = self.folder.symlink_metadata().is_ok();
        if !exists
            || self.work_folder().is_dir()
            || self.folder.read_dir().is_ok_and(|mut names| names.next().is_none())
        {
            return Ok(exists);
        }
        let message = format!("{} already exists on {}", quoted(&self.folder.to_string_lossy()), self.host.node.name);
        Err(Refusal::new(Class::Refused, codes::FILE_EXISTS, message)
            .field("as")
            .remedy("choose another name or another --image-dir, or move the existing directory away"))
    }

    /// Fails unless `bytes` fit without taking the space that running guests and replicas need.
    fn check_space(&self, bytes: u64) -> Result<(), Refusal> {
        let (node, balance) = (&self.host.node, space::balance(&self.folder)?);
        let is_beside = |folder: &Path| {
            check_responds(folder).is_ok()
                && space::balance(folder).is_ok_and(|other| other.file_system == balance.file_system)
        };
        let state = node.state();
        let has_replicas = state.vms.replicas.values().any(|replica| replica.is_kept_at(node.me));
        let headroom = match has_replicas && node.config.storage.iter().any(|location| is_beside(&location.path)) {
            true => reserve_bytes(&state.resolved_settings(), balance.total),
            false => required_headroom(balance.total),
        };
        let fits = space::reserve(&self.folder, "writing the new VM's images", 0)
            .and_then(|mut reservation| reservation.resize(bytes.max(1), headroom));
        fits.map_err(|why| why.remedy(format!("free disk space on {}, or choose another --image-dir", node.name)))
    }

    fn plan(&self) -> Result<NewVmReport, Refusal> {
        let (mut needed_bytes, mut notes) = (0_u64, Vec::new());
        for DiskSpec { target, bytes } in self.disks() {
            match self.origin.estimate_bytes(target) {
                Some(data_bytes) => needed_bytes += data_bytes.min(*bytes),
                None if is_disk_of_guest(target.as_str()) => notes.push(format!(
                    "disk {target} cannot be read on this host, so all its data is fetched and needs further space"
                )),
                None => {}
            }
        }
        let leftover_bytes: u64 = self.disks().map(|disk| allocated_bytes(&self.image_path(disk))).sum();
        self.has_leftover()?;
        self.check_space(needed_bytes.saturating_sub(leftover_bytes))?;
        Ok(NewVmReport { id: None, folder: self.folder.to_string_lossy().into_owned(), needed_bytes, notes })
    }

    /// Writes the images and defines the VM. Returns its UUID, and notes on its definition.
    fn run(&self, export: &Export) -> Result<(VmId, Vec<String>), Refusal> {
        let (node, folder) = (&self.host.node, &self.folder);
        let images = self.disks().map(|disk| StartupImage { target: disk.target.clone(), path: self.image_path(disk) });
        let new_vm = NewVm { name: self.request.name.clone(), images: images.collect() };
        if self.has_leftover()? {
            let uses = wait(file_uses(node, self.vm));
            new_vm.images.iter().try_for_each(|image| refuse_used(&image.path, &uses, |_| true))?;
            remove_folder(folder)?;
        }
        fs::DirBuilder::new().mode(0o700).create(folder).map_err(|error| fault("create", folder, &error))?;
        let id = VmId(uuid::Builder::from_random_bytes(node.outside.random.u128().to_le_bytes()).into_uuid());
        let prepared = self.write_images(export).and_then(|()| {
            export.check_not_aborted()?;
            wait(node.proposer.commit_change(SiteChange::Exempt(id)))?;
            // From here on a guest may write to the images, so no later attempt may take them for a leftover.
            remove_folder(&self.work_folder())?;
            folder.ancestors().take(2).try_for_each(durable::sync_folder)
        });
        prepared.inspect_err(|_| _ = remove_folder(folder))?;
        let notes = wait(node.vms.service()?.define_new_vm(id, &new_vm)).map_err(|why| {
            if why.class != Class::Unreachable {
                _ = remove_folder(folder);
                return why;
            }
            let (host, folder) = (&node.name, quoted(&folder.to_string_lossy()));
            why.remedy(format!(
                "unless `virsh dominfo {id}` finds the VM on {host}, delete {folder} and repeat the command"
            ))
        })?;
        // The service has unpacked the disks that held the definition and the boot files.
        for image in new_vm.images.iter().filter(|image| !is_disk_of_guest(image.target.as_str())) {
            _ = durable::remove(&image.path);
        }
        Ok((id, notes.into_iter().map(|note| format!("{}; {}", note.message, note.remedy)).collect()))
    }

    /// Creates the images. Succeeds only if each has the root hash of its disk in the point.
    fn write_images(&self, export: &Export) -> Result<(), Refusal> {
        let (node, work) = (&self.host.node, self.work_folder());
        let mut disks = HomeDisks::open(&work.join("disks.json"), IndexFolder::open(&work.join("indexes"))?)?;
        if let Origin::Remote(primary, _) = &self.origin {
            self.pin(primary)?;
        }
        export.begin(self.disks().map(|disk| disk.bytes).sum(), &self.folder)?;
        let mut done = 0;
        for disk in self.disks() {
            disks.add_new(disk, self.image_path(disk), COMMAND.to_owned())?;
            // Copying and hashing each count as half of the disk.
            if let Some(content) = self.origin.open(&disk.target) {
                disks.prefill(&disk.target, &*content, &mut |offset| {
                    export.report_progress(done + offset / 2).and_then(|()| self.check_space(0))
                })?;
            }
            let mut report = |offset: u64| export.report_progress(done + disk.bytes.midpoint(offset));
            disks.read(&disk.target, node.outside.clock.as_ref(), &mut report)?;
            done += disk.bytes;
        }
        let Origin::Remote(primary, _) = &self.origin else {
            let differing = self.request.disks.iter().find(|(disk, root)| disks.content(&disk.target) != Some(*root));
            return differing.map_or(Ok(()), |(disk, _)| Err(self.mismatch_error(&disk.target)));
        };
        for _ in 0..RECONNECTS_MAX {
            match self.fetch(primary, &mut disks, export, done) {
                Err(why) if why.class == Class::Unreachable => export.check_not_aborted()?,
                // A restore of the VM itself ends the session.
                Err(why) => return refuse_restoring(&node.state(), self.vm).and(Err(why)),
                Ok(()) => return Ok(()),
            }
            wait(async { sleep(RECONNECT_PAUSE).await });
        }
        self.fetch(primary, &mut disks, export, done)
    }

    fn mismatch_error(&self, target: &DiskTarget) -> Refusal {
        let (vm, point) = (self.vm, self.request.point.sequence);
        Refusal::new(Class::Failed, codes::DAMAGED, format!("the copy of disk {target} does not match point {point}"))
            .remedy(format!("run `landfall point verify {vm} --point {point}`, or choose another recovery point"))
    }

    /// Pins the point at the replica site for a week, so that a killed agent leaves no lasting pin.
    fn pin(&self, primary: &Primary) -> Result<(), Refusal> {
        let (node, point) = (&self.host.node, self.request.point);
        refuse_restoring(&node.state(), self.vm)?;
        wait(notify_restore_step(node, primary, RestoreRequest::PinSource(Form, point, true)))
    }

    /// Fetches and writes what the images still lack, in one session. `done` is the progress before the first session.
    fn fetch(&self, primary: &Primary, disks: &mut HomeDisks, export: &Export, mut done: u64) -> Result<(), Refusal> {
        let (node, vm, name) = (&self.host.node, self.vm, self.request.point);
        self.pin(primary)?;
        let mut session = wait(self.host.open_session(primary, move |state| refuse_restoring(state, vm).is_ok()))?;
        let names = self.disks().map(|disk| (disk.target.clone(), disk.target.clone())).collect();
        session.ask_one(RoundRequest::OpenTarget(name, names))?;
        let point = OfferedPoint {
            round: Round { point: name, taken_at: UnixMillis::default() },
            disks: self.request.disks.clone(),
            vm: primary.vm.clone(),
            was_off: false,
            has_all_copies: false,
            may_tear: false,
        };
        let total = |growth: Vec<(Image, u64)>| growth.iter().map(|(_, bytes)| bytes).sum::<u64>();
        let differing_bytes = disks.estimate(&point, &mut session)?;
        self.check_space(total(disks.expected_growth(&point, &mut session)?) + differing_bytes.min(PART_BYTES))?;
        export.begin(done + differing_bytes, &self.folder)?;
        while disks.holds().is_none() {
            if disks.open_round().is_none() {
                disks.begin_round(
                    point.clone(),
                    Scope::Part(PART_BYTES),
                    self.work_folder().join("differences.log"),
                )?;
            }
            disks.fetch(&mut session, &mut |length| export.report_progress(done + length))?;
            self.check_space(total(disks.check()?))?;
            // No VM refers to the images yet.
            disks.write(&Ok(Vec::new()), &|_| ())?;
            done += PART_BYTES;
        }
        _ = wait(notify_restore_step(node, primary, RestoreRequest::PinSource(Form, name, false)));
        Ok(())
    }
}

fn remove_folder(folder: &Path) -> Result<(), Refusal> {
    fs::remove_dir_all(folder).map_err(|error| fault("remove", folder, &error))
}
