//! What a failover of a replica would find on this node, known on quiet days: the domain is derived from its newest
//! recovery point, and nothing is defined.

use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::id::{Root, VmId};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::Manifest;
use landfall_replica::folder::layout::{Layout, MANIFEST};
use landfall_replica::image::ImageFormat;
use tokio::time::Instant;
use uuid::Uuid;

use super::definition::{Derived, Layer, Wanted};
use super::machine_disk::{self, Machine, is_disk_of_guest};
use super::role::Role;
use super::{Replicas, boot_disk, launching};
use crate::aside::blocking;
use crate::instant::Note;
use crate::launching::Starter;
use crate::service::{MISSING_AT_REPLICA, Terms, VmRole};

/// For how long a good rehearsal counts while the point's description stays: a host can lose a bridge or a secret.
const GOOD_FOR: Duration = Duration::from_secs(120);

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
        let (Derived { notes, missing, obstacles, .. }, _) = self.derive(machine, terms, wanted).await?;
        let later = |note: Note| Note { message: format!("after a failover to this node: {}", note.message), ..note };
        // Such a note must go as soon as the operator has given this node the network or the firmware.
        let awaits_remedy =
            notes.iter().any(|note| matches!(&*note.code, "adapter_unconnected" | "uefi_variables_left_out"));
        self.set_notes(vm, missing.iter().cloned().chain(notes).map(later).collect()).await?;
        let refusal = obstacles.into_iter().next().or_else(|| refusal_of(&missing));
        if refusal.is_none() && !awaits_remedy {
            self.rehearsed().insert(vm, Rehearsed { folder, content, terms: terms.clone(), at: Instant::now() });
        } else {
            self.rehearsed().remove(&vm);
        }
        refusal.map_or(Ok(()), Err)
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
