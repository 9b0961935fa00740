//! Handles recovery point files that a VM has taken over as its disk image, for example through `blockcommit`.
//!
//! Every point whose chain includes such a file is lost. The file is the VM's only copy of its data, so while a marker
//! file names it, no file of the replica is merged, renamed, repaired or removed. All functions perform blocking I/O.

use std::collections::BTreeSet;
use std::path::Path;

use landfall_proto::{Class, Refusal};

use super::Verifier;
use super::proofs::Damage;
use crate::codes;
use crate::evidence::{Uses, refuse_used};
use crate::folder::chains::chain;
use crate::folder::core::Core;
use crate::folder::manifest::PointEntry;
use crate::image::durable::{self, fault};

const MARKER_FILE: &str = "written-by-vm";

/// Returns the files in the replica `folder` that are marked as written by a VM.
pub fn marked_in(folder: &Path) -> BTreeSet<String> {
    read_marked(folder).unwrap_or_default()
}

/// Like [`marked_in`], but fails if the marker cannot be read. Use this before changing a file of the replica.
pub(in crate::folder) fn read_marked(folder: &Path) -> Result<BTreeSet<String>, Refusal> {
    let path = folder.join(MARKER_FILE);
    let text = durable::none_if_missing("read", &path, std::fs::read_to_string(&path))?;
    Ok(text.unwrap_or_default().lines().map(str::to_owned).collect())
}

impl Verifier {
    /// Returns whole-disk damage for each disk of `point` whose chain includes an overwritten file.
    pub(in crate::folder) fn overwritten_disks(&self, core: &Core, point: &PointEntry) -> Vec<Damage> {
        let is_overwritten = |file: &str| {
            chain::chain(core.layout(), file)
                .is_ok_and(|names| names.iter().any(|name| self.overwritten.contains(name)))
        };
        let lost = point.disks.iter().filter(|disk| !self.overwritten.is_empty() && is_overwritten(&disk.file));
        lost.map(|disk| Damage { disk: disk.target.clone(), start: 0, end: disk.bytes }).collect()
    }

    /// Fails if a VM is using a replica file as its image. Call before changing the files of any point.
    pub(in crate::folder) fn ensure_not_overwritten(&self) -> Result<(), Refusal> {
        let Some(name) = self.overwritten.first() else { return Ok(()) };
        let message = format!("a VM is using the replica's file {name} as its image");
        Err(Refusal::new(Class::Refused, codes::POINT_IN_USE, message)
            .remedy("run `landfall doctor` for repair instructions"))
    }

    pub(in crate::folder) fn mark_overwritten(&mut self, core: &Core, name: &str) -> Result<(), Refusal> {
        if self.overwritten.insert(name.to_owned()) || !marked_in(core.folder()).contains(name) {
            let names: Vec<&str> = self.overwritten.iter().map(String::as_str).collect();
            durable::replace(&core.layout().path(MARKER_FILE), names.join("\n").as_bytes())?;
        }
        Ok(())
    }

    pub(in crate::folder) fn reclaim(&mut self, core: &Core, uses: &Uses) -> Result<(), Refusal> {
        let files: Vec<_> = self.overwritten.iter().map(|name| core.layout().path(name)).collect();
        files.iter().try_for_each(|file| refuse_used(file, uses, |_| true))?;
        for file in files.iter().filter(|file| file.exists()) {
            let copy = durable::temporary(file);
            durable::remove(&copy)?;
            let copied = std::fs::copy(file, &copy).and_then(|_| std::fs::File::open(&copy)?.sync_all());
            copied.map_err(|error| fault("copy", file, &error)).inspect_err(|_| _ = durable::remove(&copy))?;
            durable::set_read_only(&copy, true)?;
            durable::rename(&copy, file)?;
        }
        for point in &core.manifest.points {
            let damage = self.damage_of(core, point);
            let proof = self.proofs.of_mut(point);
            proof.suspect |= !damage.is_empty();
            proof.damage = damage;
        }
        self.proofs.save(core.layout())?;
        durable::sync_folder(core.folder())?;
        durable::remove(&core.layout().path(MARKER_FILE))?;
        self.overwritten.clear();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use landfall_proto::id::VmId;
    use landfall_proto::model::{FailoverId, PointName};

    use super::*;
    use crate::evidence::{FileUse, User};
    use crate::folder::instance::below_instances;
    use crate::folder::store::ReplicaStore;
    use crate::folder::test_primary::{Primary, VM};

    #[test]
    fn replica_fails_to_open_while_its_list_of_images_overwritten_by_a_vm_is_unreadable() {
        let (root, _primary, mut store) = crate::folder::test_primary::setup(&[200_000], 3);
        let base = store.manifest().points[0].disks[0].file.clone();
        store.mark_overwritten(&base).unwrap();
        drop(store);
        let path = root.path().join("r");
        let (marker, aside) = (path.join(MARKER_FILE), root.path().join("aside"));
        std::fs::rename(&marker, &aside).unwrap();
        // A link to itself cannot be opened, even by root.
        std::os::unix::fs::symlink(&marker, &marker).unwrap();
        let refusal = ReplicaStore::open(&path, VM).expect_err("merges would write into the VM's image");
        assert!(refusal.message.contains(MARKER_FILE), "{refusal}");

        std::fs::rename(&aside, &marker).unwrap();
        assert_eq!(ReplicaStore::open(&path, VM).unwrap().overwritten_points(), [1, 2, 3]);
    }

    #[test]
    fn base_image_written_by_a_vm_is_not_merged_while_in_use_and_its_data_is_kept() {
        let root = tempfile::tempdir().unwrap();
        let (path, id) = (root.path().join("r"), FailoverId(1));
        let mut primary = Primary::new(&root.path().join("scratch"), &[300_001], 4);
        let mut store = ReplicaStore::open(&path, VM).unwrap();
        store.set_recovery_points(3).unwrap();
        for _ in 0..3 {
            primary.write();
            primary.replicate(&mut store).unwrap();
        }
        let (oldest, newest) =
            (store.manifest().points[0].disks[0].clone(), store.manifest().newest().unwrap().clone());
        let run = store.begin_instance(id, PointName { sequence: newest.sequence, root: newest.root }, false).unwrap();
        run.make(&|_| false, &mut |_| Ok(())).unwrap();
        let base = path.join(&oldest.file);
        let is_guarded = || below_instances(&path).iter().any(|file| file.ends_with(&oldest.file));
        assert!(is_guarded());
        store.mark_overwritten(&oldest.file).unwrap();
        assert!(!is_guarded(), "the VM could not start from it");
        store.link_into_instance(id, &oldest.target, &oldest.file).unwrap();
        let image = run.image(&oldest.target, false);
        drop((run, store));

        let mut store = ReplicaStore::open(&path, VM).unwrap();
        let before = std::fs::read(&base).unwrap();
        store.retain_only_and_from(newest.sequence, u64::MAX).unwrap();
        store.set_recovery_points(0).unwrap();
        assert_eq!(store.overwritten_points(), [1, 2, 3]);
        assert!(store.damage().is_some() && std::fs::read(&base).unwrap() == before);
        let user = User::Vm(VmId(uuid::Uuid::nil()), "db".to_owned());
        assert!(store.reclaim(&Ok(vec![FileUse::named(base.clone(), &user)])).is_err());

        store.reclaim(&Ok(Vec::new())).unwrap();
        durable::set_read_only(&base, false).unwrap();
        std::fs::File::options().write(true).open(&base).unwrap().write_all_at(b"merged", 70_000).unwrap();
        assert!(std::fs::read(&image).unwrap() == before && marked_in(&path).is_empty());
    }
}
