//! What a failover of a replica would find on this node, known on quiet days: the domain is derived from its newest
//! recovery point, and tried. Nothing is defined.

use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::id::{Root, VmId};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::Manifest;
use landfall_replica::folder::layout::{Layout, MANIFEST};
use landfall_replica::image::ImageFormat;
use tokio::time::Instant;
use uuid::Uuid;

use super::definition::tree::Element;
use super::definition::{self, Derived, Layer, Wanted};
use super::host::Host;
use super::machine_disk::{self, Machine, is_disk_of_guest};
use super::role::Role;
use super::trial::{self, Trial, Verdict};
use super::{Replicas, boot_disk, launching};
use crate::aside::blocking;
use crate::codes;
use crate::instant::Note;
use crate::launching::Starter;
use crate::libvirt::daemon::virsh::printable;
use crate::service::{MISSING_AT_REPLICA, TRIAL_FAILED, Terms, VmRole};

/// For how long a good rehearsal counts while the point's description stays: a host can lose a bridge or a secret.
const GOOD_FOR: Duration = Duration::from_secs(120);

/// The most letters of libvirt's words that are passed on.
const SAID_MAX: usize = 400;

/// A rehearsal that has found nothing to mend.
#[derive(Clone, Debug)]
pub(super) struct Rehearsed {
    folder: PathBuf,
    content: (Root, Vec<String>),
    terms: Terms,
    at: Instant,
}

/// The newest point of a replica, as far as it matters here.
struct Newest {
    /// The image of its `machine` disk.
    machine: PathBuf,
    /// The content of that, and the targets of all disks.
    content: (Root, Vec<String>),
}

impl Replicas {
    /// Whether a VM with this command can run here with all that it needs. Of a replica on this node that is known for
    /// its newest recovery point; [`Replicas::notes`] then has what a failover would change.
    pub async fn can_run(&self, vm: VmId, command: &[String], terms: &Terms) -> Result<(), Refusal> {
        if let Starter::Program(command) = Starter::of(command) {
            return Err(launching::needs_folders(command));
        }
        let known = self.rehearsed().get(&vm).cloned();
        let folder = match &known {
            Some(known) => known.folder.clone(),
            None => match self.domains.find(vm).await?.and_then(|found| found.role) {
                Some(role) if role.part == VmRole::Replica => role.folder.into(),
                _ => return Ok(()),
            },
        };
        let within = folder.clone();
        let Some(Newest { machine, content }) = blocking(move || newest(&within)).await? else { return Ok(()) };
        if known.is_some_and(|known| known.content == content && known.terms == *terms && known.at.elapsed() < GOOD_FOR)
        {
            return Ok(());
        }
        let machine = blocking(move || machine_disk::read(&machine)).await?;
        let wanted = wanted(vm, &machine, &content.1);
        let host = self.host_for(&machine, terms).await?;
        let (derived, machine) = self.derive_on(host.clone(), machine, terms, wanted.clone()).await?;
        let verdict = match derived.obstacles.is_empty() {
            true => self.try_out(&derived, host, machine, terms, wanted).await?,
            false => None,
        };
        let Derived { mut notes, missing, mut obstacles, .. } = derived;
        match &verdict {
            Some(Verdict::Fails(said)) => obstacles.push(does_not_start(vm, said)),
            Some(Verdict::Untried(why)) => notes.push(untried(vm, why)),
            Some(Verdict::Starts) | None => {}
        }
        let later = |note: Note| Note { message: format!("after a failover to this host: {}", note.message), ..note };
        // Such a note changes as soon as this node gets a network or a firmware, or loses a mount.
        let awaits_remedy = notes.iter().any(|note| {
            matches!(&*note.code, codes::ADAPTER_UNCONNECTED | codes::UEFI_VARIABLES_LEFT_OUT | codes::DISK_STAYED)
        });
        self.set_notes(vm, missing.iter().cloned().chain(notes).map(later).collect()).await?;
        let refusal = obstacles.into_iter().next().or_else(|| refusal_of(&missing));
        if refusal.is_none() && !awaits_remedy && verdict == Some(Verdict::Starts) {
            self.rehearsed().insert(vm, Rehearsed { folder, content, terms: terms.clone(), at: Instant::now() });
        } else {
            self.rehearsed().remove(&vm);
        }
        refusal.map_or(Ok(()), Err)
    }

    /// Has the host try the domain that was `derived` for `wanted`. `None` while its verdict is still to come.
    async fn try_out(
        &self,
        derived: &Derived,
        host: Host,
        machine: Machine,
        terms: &Terms,
        wanted: Wanted,
    ) -> Result<Option<Verdict>, Refusal> {
        let disks: Vec<PathBuf> = (0..wanted.disks.len()).map(|number| self.trials.disk(number)).collect();
        let layers = disks.iter().map(|path| vec![Layer { path: path.clone(), format: ImageFormat::Raw }]);
        let wanted = Wanted {
            name: trial::NAME.to_owned(),
            id: trial::id(),
            role: Role { part: VmRole::Test, ..wanted.role },
            disks: wanted.disks.into_keys().zip(layers).collect(),
            direct_io: false,
            variables: self.trials.variables(),
            files: Default::default(),
            ..wanted
        };
        let (test, machine) = self.derive_on(host.clone(), machine, terms, wanted).await?;
        let domain = definition::trial::trial(Element::domain(&test.xml)?, &Element::domain(&derived.xml)?, &host);
        let variables = machine.variables.filter(|_| test.keeps_variables);
        Ok(self.trials.verdict(Trial { xml: domain.to_string(), disks, variables }, &host).await)
    }
}

fn does_not_start(vm: VmId, said: &str) -> Refusal {
    let said = printable(said, SAID_MAX);
    Refusal::new(
        Class::Refused,
        TRIAL_FAILED,
        format!("this host has tried the VM's definition, and it does not start: {said}"),
    )
    .field("vm")
    .remedy(format!(
        "install on this host what that error names, or change the definition at the VM's site: `virsh edit {vm}`"
    ))
}

fn untried(vm: VmId, why: &str) -> Note {
    let why = printable(why, SAID_MAX);
    Note {
        vm,
        code: codes::NOT_TRIED.to_owned(),
        message: format!("it is not known whether the VM starts, because this host could not try it: {why}"),
        remedy: format!("repair that; or test the VM yourself: `landfall failover test {vm}`"),
    }
}

fn refusal_of(missing: &[Note]) -> Option<Refusal> {
    let (first, others) = missing.split_first()?;
    let more =
        if others.is_empty() { String::new() } else { format!(", and {} more things are missing", others.len()) };
    let message = format!("{}{more}: only an unplanned failover starts the VM without that", first.message);
    Some(Refusal::new(Class::Refused, MISSING_AT_REPLICA, message).field("vm").remedy(first.remedy.clone()))
}

/// The newest point of the replica in `folder`; `None` if there is none, or none with a `machine` disk. Blocks.
fn newest(folder: &Path) -> Result<Option<Newest>, Refusal> {
    let layout = Layout::new(folder);
    let Some(manifest) = Manifest::load(&layout.path(MANIFEST))? else { return Ok(None) };
    let target = machine_disk::TARGET.parse()?;
    Ok(manifest.newest().and_then(|point| {
        let machine = point.disk(&target)?;
        let disks = point.disks.iter().map(|disk| disk.target.to_string()).collect();
        Some(Newest { machine: layout.path(&machine.file), content: (machine.root, disks) })
    }))
}

/// What a failover would want. No file is made for it, so the paths are made up.
fn wanted(vm: VmId, machine: &Machine, targets: &[String]) -> Wanted {
    let path = |name: &str| Path::new("/").join(name);
    let disks = targets.iter().filter(|target| is_disk_of_guest(target));
    let large = boot_disk::NAMES.into_iter().filter(|_| targets.iter().any(|target| target == boot_disk::TARGET));
    Wanted {
        name: vm.to_string(),
        id: vm,
        role: Role { part: VmRole::FailedOver, folder: String::new(), autostart: false },
        disks: disks.map(|name| (name.clone(), vec![Layer { path: path(name), format: ImageFormat::Qcow2 }])).collect(),
        direct_io: true,
        variables: path("variables"),
        files: machine
            .files
            .keys()
            .map(String::as_str)
            .chain(large)
            .map(|name| (name.to_owned(), path(name)))
            .collect(),
        seed: None,
        addresses: Default::default(),
        generation: Uuid::nil(),
    }
}
