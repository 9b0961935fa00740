//! Invariants for the files of a history.
//!
//! - The user's images change only by their VM, its failback or its restore.
//! - Bases and images of deleted VMs keep their hash.
//! - Each write that the ledger names is in a disk, a listed point or a branch.

use std::collections::BTreeMap;
use std::path::PathBuf;

use landfall_kit::ledger::Content;
use landfall_kit::process::eventually;

use super::files::kept_images;
use super::world::IMAGES;
use super::{History, PATIENCE};

/// A host, and a path there.
pub type File = (usize, PathBuf);

/// An image that the user created.
#[derive(Default)]
pub struct Own {
    pub content: Content,
    /// Its hash, once it must no longer be written.
    pub hash: Option<blake3::Hash>,
}

impl History<'_> {
    /// Returns the images of the running VMs, with their contents.
    fn open_images(&self) -> BTreeMap<File, Content> {
        let copies = self.vms.iter().flat_map(|vm| vm.running.iter().flatten());
        let images = copies.flat_map(|copy| copy.disks.values().map(move |image| (copy.host, image)));
        images.map(|(host, image)| (self.world.place(host, &image.file), image.content.clone())).collect()
    }

    pub(super) fn check_own_images(&mut self) {
        let open = self.open_images();
        // An image that a failback creates counts as the user's from then on.
        for file in open.keys().filter(|(_, file)| file.starts_with(IMAGES)) {
            self.own.entry(file.clone()).or_default();
        }
        for ((host, file), own) in &mut self.own {
            if let Some(hash) = own.hash {
                let now = self.world.hash(*host, file);
                assert_eq!(now, hash, "{} was written, and is a base or belongs to no VM", file.display());
            } else if let Some(now) = open.get(&(*host, file.clone())) {
                own.content.clone_from(now);
            } else {
                let side = self.world.side_of(*host);
                let is_excluded = self.vms.iter().any(|vm| vm.second.excluded_content_at(side) == Some(&own.content));
                let may_change = self.is_homecoming && (own.content.is_empty() || !is_excluded);
                let now = self.world.read(*host, file).map(|image| image.content);
                let is_same = now.as_ref() == Ok(&own.content);
                assert!(may_change || is_same, "{} had {:?}, and has {now:?}", file.display(), own.content);
                own.content = now.unwrap_or_default();
            }
        }
    }

    pub(super) fn find_writes(&mut self) {
        let mut missing = self.ledger.writes_to_keep();
        for found in self.open_images().values().chain(self.own.values().map(|own| &own.content)) {
            missing.retain(|number| !found.contains(number));
        }
        // An image may be renamed or merged during the search.
        eventually(PATIENCE, "each write to be in a disk, a point or a branch", || {
            self.find_in_storages(&mut missing);
            if missing.is_empty() { Ok(()) } else { Err(format!("the writes {missing:?} are lost")) }
        });
    }

    /// Removes from `missing` the writes that the storage locations contain.
    fn find_in_storages(&mut self, missing: &mut Content) {
        let mut kept = self.kept_on(self.world.hosts());
        kept.sort_by_key(|file| !self.useful_images.contains(file));
        self.useful_images.clear();
        for (host, file) in kept {
            let before = missing.len();
            if before > 0
                && let Ok(image) = self.world.read(host, &file)
            {
                missing.retain(|number| !image.content.contains(number));
            }
            self.useful_images.extend((missing.len() < before).then_some((host, file)));
        }
    }

    fn kept_on(&self, hosts: impl Iterator<Item = usize>) -> Vec<File> {
        hosts.flat_map(|host| kept_images(self.world, host).into_iter().map(move |file| (host, file))).collect()
    }

    /// Returns all writes that are stored in a file at `side`.
    fn stored_at(&self, side: usize) -> Content {
        let own = self.own.iter().filter(|((host, _), _)| self.world.side_of(*host) == side);
        let kept = self.kept_on(self.world.hosts_of(side));
        let kept = kept.iter().filter_map(|(host, file)| self.world.read(*host, file).ok());
        own.flat_map(|(_, own)| own.content.clone()).chain(kept.flat_map(|image| image.content)).collect()
    }

    /// Destroys all data at the lost `side`. The writes stored at the other site must still be found afterwards.
    pub(super) fn destroy_site_data(&mut self, side: usize) {
        let only_there = &self.stored_at(side) - &self.stored_at(1 - side);
        self.ledger.destroyed(&only_there);
        self.world.hosts_of(side).for_each(|host| self.world.wipe(host));
        self.own.retain(|(host, _), _| self.world.side_of(*host) != side);
        self.vms.iter_mut().for_each(|vm| vm.vanish(side));
    }
}
