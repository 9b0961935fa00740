//! Moves a directory to another file system, leaving a symlink at its path, or moves it back. Performs blocking I/O.
//!
//! The copy is created as `PATH.new`. Then `PATH` is renamed to `PATH.old`, and `PATH.new` to `PATH`. After a crash, a
//! missing `PATH` is restored from `PATH.old`, and any leftovers are deleted.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;

use super::holes;
use crate::image::durable::{self, fault, folder_of};
use crate::image::links::identity;
use crate::image::space::Allowance;

/// A directory and the location where its content should be stored.
#[derive(Debug)]
pub struct Relocation {
    path: PathBuf,
    target: Option<PathBuf>,
    name: String,
}

fn entry_exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

impl Relocation {
    /// Plans to store the content of `path` in `parent/name`, or at `path` itself if `parent` is `None`.
    ///
    /// A symlink to a directory with another name was made by an administrator. It is replaced only if `parent` is
    /// given, and its target is never deleted.
    pub fn new(path: PathBuf, parent: Option<&Path>, name: String) -> Self {
        Self { path, target: parent.map(|parent| parent.join(&name)), name }
    }

    /// Returns true if the directory is at the desired location and no leftovers remain.
    pub fn is_done(&self) -> bool {
        self.is_in_place() && !["new", "old"].iter().any(|suffix| entry_exists(&self.path.with_extension(suffix)))
    }

    fn is_in_place(&self) -> bool {
        match &self.target {
            Some(target) => identity(target).is_some_and(|target| identity(&self.path) == Some(target)),
            None => self.managed_link_target(&self.path).is_none(),
        }
    }

    fn managed_link_target(&self, link: &Path) -> Option<PathBuf> {
        fs::read_link(link).ok().filter(|folder| folder.ends_with(&self.name))
    }

    /// Moves the directory, which must not be in use. If copying fails, the original remains in place.
    pub fn run(&self) -> Result<(), Refusal> {
        self.remove_leftovers()?;
        if self.is_in_place() {
            return Ok(());
        }
        if let Some(target) = self.target.as_ref().filter(|_| self.managed_link_target(&self.path) == self.target) {
            // The target's file system is not mounted. Recreating the directory would fill the underlying file system.
            return Err(fault("open", target, &std::io::ErrorKind::NotFound.into()));
        }
        let moved = self.copy_and_switch();
        moved.and(self.remove_leftovers())
    }

    fn copy_and_switch(&self) -> Result<(), Refusal> {
        let new = self.path.with_extension("new");
        if let Some(target) = &self.target {
            rename_orphan(target)?;
            durable::step("link")
                .and_then(|()| symlink(target, &new))
                .map_err(|error| fault("create", &new, &error))?;
            durable::sync_folder(folder_of(&new))?;
        }
        let copy = self.target.as_ref().unwrap_or(&new);
        copy_folder(&self.path, copy, &mut Allowance::new(folder_of(copy), "the directory being moved")?)?;
        durable::sync_folder(folder_of(copy))?;
        if entry_exists(&self.path) {
            durable::rename(&self.path, &self.path.with_extension("old"))?;
        }
        durable::rename(&new, &self.path)
    }

    /// Deletes the `.new` and `.old` leftovers, after restoring `path` if a crash left it missing.
    fn remove_leftovers(&self) -> Result<(), Refusal> {
        let old = self.path.with_extension("old");
        if entry_exists(&old) && !entry_exists(&self.path) {
            durable::rename(&old, &self.path)?;
        }
        durable::sync_folder(folder_of(&self.path))?;
        for leftover in [self.path.with_extension("new"), old] {
            for path in self.managed_link_target(&leftover).iter().chain([&leftover]).filter(|path| entry_exists(path))
            {
                let removed = durable::step("remove folder").and_then(|()| fs::remove_dir_all(path));
                removed.map_err(|error| fault("remove", path, &error))?;
            }
        }
        Ok(())
    }
}

/// Renames an orphaned `folder` out of the way, such as one left behind when the host left a site.
fn rename_orphan(folder: &Path) -> Result<(), Refusal> {
    let mut names = (1..u32::MAX).map(|number| folder.with_extension(format!("left-{number}")));
    match names.find(|name| !entry_exists(name)) {
        Some(name) if entry_exists(folder) => durable::rename(folder, &name),
        _ => Ok(()),
    }
}

/// Copies a directory recursively. A missing source produces an empty directory.
fn copy_folder(from: &Path, to: &Path, allowance: &mut Allowance) -> Result<(), Refusal> {
    // Restrict access, because spools contain guest data.
    DirBuilder::new().mode(0o700).create(to).map_err(|error| fault("create", to, &error))?;
    let list_error = |error| fault("list", from, &error);
    if from.try_exists().map_err(list_error)? {
        for entry in fs::read_dir(from).map_err(list_error)? {
            let entry = entry.map_err(list_error)?;
            let (original, copy) = (entry.path(), to.join(entry.file_name()));
            match original.is_dir() {
                true => copy_folder(&original, &copy, allowance)?,
                // The index of a thin disk is mostly holes.
                false => holes::copy_sparse_with(&original, &copy, |bytes| allowance.take(bytes))?,
            }
        }
    }
    durable::sync_folder(to)
}
