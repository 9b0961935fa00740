//! Saves the metadata of a retired VM's snapshots and of other programs' checkpoints. libvirt deletes it with the
//! domain, although the data remains in the images. The metadata is restored when the VM returns to those images.
//!
//! ```text
//!   snapshots/VM.FAILOVER/saved             the index; deleted when the VM is a primary again
//!   snapshots/VM.FAILOVER/0001-snapshot.xml parents first; each is deleted once it is redefined
//! ```

use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::{Action, FailoverId};
use landfall_proto::refusal::quoted;
use landfall_replica::image::durable::remove;
use serde::{Deserialize, Serialize};

use super::domains::Domain;
use super::{Replicas, hook};
use crate::aside::blocking;
use crate::codes;
use crate::instant::Note;
use crate::libvirt::daemon::virsh::{ASK, CHANGE, Failure, Trouble};
use crate::libvirt::domain;
use crate::libvirt::tracking::marks::BITMAP_PREFIX;
use crate::retired;

const SNAPSHOTS_DIR: &str = "snapshots";
const INDEX_FILE: &str = "saved";
/// The maximum number of snapshot names in a note.
const MAX_LISTED_NAMES: usize = 5;

/// The index entry of a saved snapshot or checkpoint.
#[derive(Debug, Serialize, Deserialize)]
struct SavedSnapshot {
    /// `snapshot` or `checkpoint`, used as the prefix of `virsh` commands.
    kind: String,
    name: String,
    is_current: bool,
    file: String,
}

/// The directory of snapshot metadata that was saved for one VM and failover.
struct SnapshotDir {
    vm: VmId,
    failover: FailoverId,
    folder: PathBuf,
    /// The index. `None` if the VM has returned and the remaining files were not restored.
    saved: Option<Vec<SavedSnapshot>>,
}

/// Lists all directories of saved snapshot metadata. Performs blocking I/O.
fn list_snapshot_dirs(replicas: &Path) -> Vec<SnapshotDir> {
    let load_dir = |folder: PathBuf| {
        let (vm, failover) = folder.file_name()?.to_str()?.split_once('.')?;
        let (vm, failover) = (vm.parse().ok()?, FailoverId(u128::from_str_radix(failover, 16).ok()?));
        let saved = fs::read(folder.join(INDEX_FILE)).ok().and_then(|text| serde_json::from_slice(&text).ok());
        Some(SnapshotDir { vm, failover, folder, saved })
    };
    fs::read_dir(replicas.join(SNAPSHOTS_DIR))
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| load_dir(entry.path()))
        .collect()
}

/// Returns true if the two definitions have disks in common, and each of those has the same source in both.
fn has_same_images(retired: &str, current: &str) -> bool {
    let (Ok(retired), Ok(current)) = (domain::Domain::parse(retired), domain::Domain::parse(current)) else {
        return false;
    };
    let present = |old: &domain::Disk| current.disks.iter().find(|disk| disk.target == old.target);
    let source_matches: Vec<bool> =
        retired.disks.iter().filter_map(|old| Some(present(old)?.source == old.source)).collect();
    !source_matches.is_empty() && !source_matches.contains(&false)
}

/// Returns a note for each directory of saved snapshot metadata under `replicas`. Performs blocking I/O.
pub(super) fn notes(replicas: &Path) -> Vec<Note> {
    let note = |SnapshotDir { vm, folder, saved, .. }| {
        let folder = quoted(&folder.to_string_lossy());
        let (code, message, remedy) = match saved {
            Some(saved) => {
                let name_list = saved
                    .iter()
                    .take(MAX_LISTED_NAMES)
                    .map(|snapshot| format!("{} {}", snapshot.kind, quoted(&snapshot.name)));
                let more = (saved.len() > MAX_LISTED_NAMES).then(|| format!("{} more", saved.len() - MAX_LISTED_NAMES));
                let name_list = name_list.chain(more).collect::<Vec<_>>().join(", ");
                let message = format!(
                    "the VM's {name_list} can be restored only if the VM returns to its original images on this host"
                );
                let remedy = format!("use {} to return the VM to its original images", Action::SiteFailback.bare());
                (codes::SNAPSHOTS_SET_ASIDE, message, remedy)
            }
            None => (
                codes::SNAPSHOTS_LEFT_BEHIND,
                format!(
                    "snapshots or checkpoints of the VM's old images were not restored in libvirt; their XML \
                     definitions are in {folder}"
                ),
                "if the VM uses those images again, restore them with `virsh snapshot-create --redefine` and \
                 `virsh checkpoint-create --redefine`. If you do not need them, delete the directory"
                    .to_owned(),
            ),
        };
        Note { vm, code: code.to_owned(), message, remedy }
    };
    list_snapshot_dirs(replicas).into_iter().map(note).collect()
}

impl Replicas {
    /// Saves the snapshot and checkpoint metadata of `vm`, before it is undefined for the failover `id`.
    pub(super) async fn save_snapshots(&self, vm: VmId, id: FailoverId) -> Result<(), Refusal> {
        let (virsh, uuid) = (&self.domains.virsh, vm.to_string());
        let current = match virsh.run(ASK, &["snapshot-current", &uuid, "--name"]).await {
            Err(failure) if is_unreachable(&failure) => return Err(failure.into()),
            current => current.unwrap_or_default(),
        };
        let (mut saved, mut definitions) = (Vec::new(), Vec::new());
        for kind in ["snapshot", "checkpoint"] {
            let listed = virsh.run(ASK, &[&format!("{kind}-list"), &uuid, "--name", "--topological"]).await?;
            for name in listed
                .lines()
                .filter(|name| !name.is_empty() && (kind == "snapshot" || !name.starts_with(BITMAP_PREFIX)))
            {
                let (verb, option) = (format!("{kind}-dumpxml"), format!("--{kind}name={name}"));
                definitions.push(virsh.run(ASK, &[&verb, &uuid, &option, "--security-info"]).await?);
                let is_current = kind == "snapshot" && current.lines().next() == Some(name);
                let file = format!("{:04}-{kind}.xml", definitions.len());
                saved.push(SavedSnapshot { kind: kind.to_owned(), name: name.to_owned(), is_current, file });
            }
        }
        let folder = self.folder.join(SNAPSHOTS_DIR).join(format!("{vm}.{id}"));
        blocking(move || {
            // Keep an existing index: an interrupted `undefine` may have deleted some snapshots since.
            if saved.is_empty() || folder.join(INDEX_FILE).exists() {
                return Ok(());
            }
            for (snapshot, xml) in saved.iter().zip(&definitions) {
                hook::write_private(&folder.join(&snapshot.file), xml)?;
            }
            hook::write_private(&folder.join(INDEX_FILE), &serde_json::to_string(&saved).unwrap_or_default())
        })
        .await
    }

    /// Redefines the saved snapshots of a VM that becomes a primary, if it uses its original images again.
    pub(super) async fn restore_snapshots(&self, domain: &Domain) -> Result<(), Refusal> {
        let (replicas, vm) = (self.folder.clone(), domain.id);
        let saved_dirs = blocking(move || {
            let vm_dirs = list_snapshot_dirs(&replicas).into_iter().filter(|dir| dir.vm == vm);
            let retired = |dir: &SnapshotDir| fs::read_to_string(retired::definition_path(&replicas, vm, dir.failover));
            Ok(vm_dirs.map(|dir| (retired(&dir).unwrap_or_default(), dir)).collect::<Vec<_>>())
        });
        for (retired, SnapshotDir { folder, saved, .. }) in saved_dirs.await? {
            let Some(saved) = saved else { continue };
            let mut files_to_delete = vec![folder.join(INDEX_FILE)];
            // With different images, a revert would switch the VM back to the abandoned ones.
            if has_same_images(&retired, &domain.xml) {
                for snapshot in &saved {
                    let file = folder.join(&snapshot.file);
                    files_to_delete.extend(self.redefine(vm, snapshot, &file).await?.then_some(file));
                }
            }
            blocking(move || {
                files_to_delete.iter().try_for_each(|file| remove(file))?;
                // This fails, as intended, if unrestored files remain.
                _ = fs::remove_dir(folder);
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Redefines the snapshot or checkpoint in `file`. Returns false if libvirt rejects it.
    async fn redefine(&self, vm: VmId, saved: &SavedSnapshot, file: &Path) -> Result<bool, Refusal> {
        let (verb, uuid, file) = (format!("{}-create", saved.kind), vm.to_string(), file.to_string_lossy());
        let mut words = vec![verb.as_str(), &uuid, &file, "--redefine"];
        words.extend(saved.is_current.then_some("--current"));
        // libvirt can check the bitmaps only while the VM runs. Otherwise it does so at the next backup.
        if saved.kind == "checkpoint" && self.domains.is_running(vm).await? {
            words.push("--redefine-validate");
        }
        match self.domains.virsh.run(CHANGE, &words).await {
            Ok(_) => Ok(true),
            Err(failure) if is_unreachable(&failure) => Err(failure.into()),
            Err(failure) => {
                tracing::warn!(%vm, name = saved.name, %failure, "cannot redefine a {} of the VM in libvirt", saved.kind);
                Ok(false)
            }
        }
    }
}

fn is_unreachable(failure: &Failure) -> bool {
    matches!(failure.trouble, Trouble::NoDaemon | Trouble::Silent)
}
