//! A disk that comes home and has no usable image there gets a new, standalone one: beside the old one, or in libvirt's
//! default pool. The plan of a failback and the failback itself both ask here.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use landfall_proto::id::DiskTarget;
use landfall_proto::model::{DiskSpec, VmSpec};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::{USE_UNKNOWN, Uses};
use landfall_replica::folder::old_images::{refuse_unfit, with_neighbours};
use landfall_replica::image::indirect::{is_encrypted, stored_in};
use landfall_replica::image::unchanged::Volumes;
use landfall_replica::image::{Image, durable};
use landfall_vm::launching::is_disk_of_guest;

use crate::decide::keep::share::size;
use crate::failover::Failover;
use crate::failover::running::ending::uses_of_others;
use crate::node::blocking::blocking;

/// What a new image leaves free of its file system: other VMs run from there.
const ROOM_LEFT: u64 = 1 << 30;
/// The most letters of a VM's name in the name of a file.
const NAME_MAX: usize = 60;

/// Why the old image of each of these disks must not be overwritten, as reading it has shown.
pub(in crate::failover) type Objections = BTreeMap<DiskTarget, String>;

/// A disk that gets a new image.
pub(in crate::failover) struct Renewal {
    pub(in crate::failover) disk: DiskSpec,
    pub(in crate::failover) path: PathBuf,
    pub(in crate::failover) why: String,
}

/// What is said of a new image.
pub(in crate::failover) fn said(target: &DiskTarget, path: &Path, why: &str) -> String {
    format!("its disk {target} gets the new image {}, because {why}", path.display())
}

/// Refuses if writing `bytes` into `folder` would leave too little there. Blocks.
pub(super) fn check_room(folder: &Path, bytes: u64) -> Result<(), Refusal> {
    let free = durable::free_bytes(folder)?;
    if free >= bytes.saturating_add(ROOM_LEFT) {
        return Ok(());
    }
    let message = format!("{} has only {} free for a new image", quoted(&folder.to_string_lossy()), size(free));
    Err(Refusal::new(Class::Refused, "no_room", message))
}

/// A path in `folder` that no file has and no definition names. Another site has chosen the VM's name. Blocks.
fn free_path(folder: &Path, vm: &VmSpec, target: &DiskTarget, uses: &Uses) -> PathBuf {
    let plain = |letter: char| if letter.is_ascii_alphanumeric() || letter == '-' { letter } else { '_' };
    let name: String = vm.name.as_str().trim_start_matches('-').chars().map(plain).take(NAME_MAX).collect();
    let is_taken = |path: &Path| path.symlink_metadata().is_ok() || uses.iter().flatten().any(|one| one.path == path);
    let mut path = folder.join(format!("{name}-{target}.qcow2"));
    for number in 2.. {
        if !is_taken(&path) {
            break;
        }
        path = folder.join(format!("{name}-{target}-{number}.qcow2"));
    }
    path
}

/// Why `disk` cannot return to its image among `old`, if it cannot. Blocks.
fn objection(disk: &DiskSpec, old: &[Image], uses: &Uses, volumes: &mut Volumes) -> Result<Option<String>, Refusal> {
    let Some(image) = old.iter().find(|image| image.target == disk.target) else {
        return Ok(Some("it has none on this host".to_owned()));
    };
    match refuse_unfit(std::slice::from_ref(image), std::slice::from_ref(disk), uses, volumes) {
        Err(why) if why.code == USE_UNKNOWN || why.class != Class::Refused => Err(why),
        found => Ok(found.err().map(|why| why.message)),
    }
}

impl Failover {
    /// Those of the `disks` of `vm` that need a new image although it has the `old` ones.
    pub(super) async fn renewals(
        &self,
        vm: &VmSpec,
        old: Vec<Image>,
        mut volumes: Volumes,
        mut disks: Vec<DiskSpec>,
        mut objections: Objections,
    ) -> Result<(Vec<Renewal>, Volumes), Refusal> {
        // A command names its disks itself.
        let defines_vms = self.node.vms.defines_vms().await?;
        disks.retain(|disk| defines_vms && is_disk_of_guest(disk.target.as_str()));
        if disks.is_empty() {
            return Ok((Vec::new(), volumes));
        }
        let (uses, pool) = tokio::join!(uses_of_others(&self.node, vm.id), self.node.vms.service()?.image_folder());
        objections.extend(self.unbarrable(old.clone()).await?);
        let held = self.node.state().replicas.get(&vm.id).and_then(|replica| replica.allocated.0);
        let vm = vm.clone();
        blocking(move || {
            let (uses, mut found) = (with_neighbours(uses, &old), Vec::new());
            for disk in disks {
                let known = objections.get(&disk.target).cloned();
                let Some(why) = known.or(objection(&disk, &old, &uses, &mut volumes)?) else { continue };
                let own_first = old.iter().filter(|image| image.target == disk.target).chain(&old);
                let beside = own_first.map(|image| durable::folder_of(stored_in(&image.path)).to_owned());
                let mut folders = beside
                    .chain(pool.clone()?)
                    .filter(|folder| folder.is_absolute() && folder.is_dir() && !folder.starts_with("/dev"));
                let nowhere =
                    || Refusal::new(Class::Refused, "no_pool", format!("{why}, and the pool `default` is no folder"));
                let folder = folders.next().ok_or_else(nowhere)?;
                check_room(&folder, held.unwrap_or(0).min(disk.bytes))?;
                let was_encrypted = old.iter().any(|image| image.target == disk.target && is_encrypted(&image.path));
                let why = if was_encrypted { format!("{why}; the new one is not encrypted") } else { why };
                found.push(Renewal { path: free_path(&folder, &vm, &disk.target, &uses), disk, why });
            }
            Ok((found, volumes))
        })
        .await
    }
}
