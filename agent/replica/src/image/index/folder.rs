//! A sender's directory of hash indexes, each named after its disk and root hash.
//!
//! The index of a disk's next state is first stored as a redo log against the previous index. Once only the new state
//! is needed, the log is applied in place:
//!
//! ```text
//!   vda-OLD.index   vda-NEW.redo      both states are available
//!   vda-NEW.partly  vda-NEW.redo      the log is being applied; restarted after a crash
//!   vda-NEW.index                     only the new state is available
//! ```

use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Root};

use super::entry::IndexForm;
use super::regions::{self, REGION_BLOCKS};
use super::update::{IndexUpdate, apply_log, read_log};
use super::{HashIndex, IndexWriter};
use crate::image::durable::{self, fault};
use crate::image::tree::BLOCK_BYTES;
use crate::image::zeroes;

/// A directory of a sender's hash indexes, each named after its disk and root hash.
#[derive(Clone, Debug)]
pub struct IndexFolder {
    pub(crate) folder: PathBuf,
    form: IndexForm,
}

pub(crate) const INDEX_SUFFIX: &str = ".index";
pub(crate) const LOG_SUFFIX: &str = ".redo";
const PARTIAL_SUFFIX: &str = ".partly";
/// Suffix of a fuzzy index, which matches no single point in time. It has no root in its name, so a disk has at most
/// one.
const FUZZY_SUFFIX: &str = ".fuzzy";

impl IndexFolder {
    /// Opens `folder`, creating it if necessary, and deletes temporary files left by a crash.
    pub fn open(folder: &Path) -> Result<Self, Refusal> {
        std::fs::create_dir_all(folder).map_err(|error| fault("create", folder, &error))?;
        let this = Self { folder: folder.to_owned(), form: IndexForm::default() };
        this.remove_where(|name| name.ends_with(durable::TEMPORARY))?;
        Ok(this)
    }

    /// Sets the `form` of newly created indexes.
    pub fn with_form(self, form: IndexForm) -> Self {
        Self { form, ..self }
    }

    fn index_path(&self, target: &DiskTarget, root: &Root) -> PathBuf {
        self.path_with_suffix(target, root, INDEX_SUFFIX)
    }

    fn path_with_suffix(&self, target: &DiskTarget, root: &Root, suffix: &str) -> PathBuf {
        self.folder.join(format!("{target}-{root}{suffix}"))
    }

    /// Returns the path of the fuzzy index of `target`, which need not match any single point in time.
    pub fn fuzzy_path(&self, target: &DiskTarget) -> PathBuf {
        self.folder.join(format!("{target}{FUZZY_SUFFIX}"))
    }

    /// Opens the index of `target` with the given `root`, if any. Applies a pending redo log first, which consumes the
    /// previous index.
    pub fn find(&self, target: &DiskTarget, root: &Root) -> Result<Option<HashIndex>, Refusal> {
        self.apply_pending_log(target, root)?;
        Ok(HashIndex::open(&self.index_path(target, root))?.filter(|index| index.root() == Some(*root)))
    }

    /// Like [`IndexFolder::find`], but first converts an index whose older format does not support updates.
    pub fn find_to_update(&self, target: &DiskTarget, root: &Root) -> Result<Option<HashIndex>, Refusal> {
        let Some(index) = self.find(target, root)?.filter(|index| !index.has_table()) else {
            return self.find(target, root);
        };
        self.convert(target, &index)?;
        self.find(target, root)
    }

    /// Starts recording the changes to `target` relative to `index`.
    pub fn begin_update<'a>(&self, target: &DiskTarget, index: &'a HashIndex) -> Result<IndexUpdate<'a>, Refusal> {
        IndexUpdate::create(&self.update_path(target), index)
    }

    fn update_path(&self, target: &DiskTarget) -> PathBuf {
        durable::temporary(&self.folder.join(format!("{target}{LOG_SUFFIX}")))
    }

    /// Persists `update` and returns the new root hash of `target`. The previous index remains until the new index is
    /// requested, except that a fuzzy index is updated immediately.
    pub fn keep_update(&self, target: &DiskTarget, update: IndexUpdate<'_>) -> Result<Root, Refusal> {
        let (old_root, fuzzy, log) = (update.index().root(), self.fuzzy_path(target), self.update_path(target));
        let is_fuzzy = update.index().path() == fuzzy;
        let root = update.finish()?;
        if is_fuzzy {
            if apply_log(&log, &fuzzy)?.is_some() {
                self.keep(target, &root)?;
            }
            durable::remove(&log)?;
        } else if old_root == Some(root) {
            durable::remove(&log)?;
        } else {
            let file = std::fs::File::open(&log).map_err(|error| fault("open", &log, &error))?;
            durable::sync(&file, &log)?;
            durable::rename(&log, &self.path_with_suffix(target, &root, LOG_SUFFIX))?;
            durable::sync_folder(&self.folder)?;
        }
        Ok(root)
    }

    /// Applies the pending redo log, if any, that turns the previous index into the index for `root`.
    fn apply_pending_log(&self, target: &DiskTarget, root: &Root) -> Result<(), Refusal> {
        let log = self.path_with_suffix(target, root, LOG_SUFFIX);
        let Some(roots) = read_log(&log)? else { return Ok(()) };
        let (index, partial) = (self.index_path(target, root), self.path_with_suffix(target, root, PARTIAL_SUFFIX));
        if !index.exists() {
            let previous = self.index_path(target, &roots.from);
            if previous.exists() {
                durable::rename(&previous, &partial)?;
                // Make the rename durable first: the index must never be modified under its old name.
                durable::sync_folder(&self.folder)?;
            }
            if apply_log(&log, &partial)?.is_none() {
                return Ok(());
            }
            durable::rename(&partial, &index)?;
            durable::sync_folder(&self.folder)?;
        }
        durable::remove(&log)
    }

    /// Starts writing a new index of `target`. [`IndexFolder::keep`] gives the index its final name.
    pub fn begin(&self, target: &DiskTarget, disk_bytes: u64) -> Result<IndexWriter, Refusal> {
        IndexWriter::for_sender(&self.fuzzy_path(target), disk_bytes, self.form)
    }

    /// Stores an index that describes `target` as all zeroes, and returns its root hash.
    pub fn keep_zeroes(&self, target: &DiskTarget, disk_bytes: u64) -> Result<Root, Refusal> {
        let mut writer = self.begin(target, disk_bytes)?;
        let full_regions = regions::count(disk_bytes);
        (0..full_regions).try_for_each(|number| writer.push_hole(zeroes::region(number)))?;
        for block in full_regions * REGION_BLOCKS..disk_bytes.div_ceil(BLOCK_BYTES) {
            writer.push(zeroes::node(disk_bytes, BLOCK_BYTES, block))?;
        }
        let root = writer.finish()?;
        self.keep(target, &root).map(|()| root)
    }

    /// Renames the most recently finished index of `target` to its final name, which includes `root`.
    pub fn keep(&self, target: &DiskTarget, root: &Root) -> Result<(), Refusal> {
        durable::rename(&self.fuzzy_path(target), &self.index_path(target, root))?;
        durable::sync_folder(&self.folder)
    }

    /// Copies the index for `root` from `other`, if it exists and has this folder's form.
    pub(crate) fn copy_from(&self, other: &Self, target: &DiskTarget, root: &Root) -> Result<(), Refusal> {
        let Some(index) = other.find(target, root)?.filter(|index| index.form() == self.form) else { return Ok(()) };
        let to = self.folder.join(index.path().file_name().unwrap_or_default());
        let _reservation = crate::image::space::reserve(&self.folder, "an index", index.stored_bytes()?)?;
        crate::image::file_system::holes::copy_sparse(index.path(), &durable::temporary(&to))?;
        durable::rename(&durable::temporary(&to), &to)?;
        durable::sync_folder(&self.folder)
    }

    /// Moves the index for `root`, if it exists, to `other`, which must be on the same file system.
    pub(crate) fn move_to(&self, other: &Self, target: &DiskTarget, root: &Root) -> Result<(), Refusal> {
        let Some(index) = self.find(target, root)? else { return Ok(()) };
        durable::rename(index.path(), &other.folder.join(index.path().file_name().unwrap_or_default()))?;
        durable::sync_folder(&other.folder)
    }

    /// Deletes all indexes and redo logs that are not in `wanted`, except fuzzy indexes.
    pub fn retain(&self, wanted: &[(DiskTarget, Root)]) -> Result<(), Refusal> {
        wanted.iter().try_for_each(|(target, root)| self.apply_pending_log(target, root))?;
        let names: Vec<String> = wanted.iter().map(|(target, root)| format!("{target}-{root}")).collect();
        self.remove_where(|name| {
            let stem = [INDEX_SUFFIX, LOG_SUFFIX, PARTIAL_SUFFIX].iter().find_map(|suffix| name.strip_suffix(suffix));
            stem.is_some_and(|stem| !names.iter().any(|wanted| wanted == stem))
        })
    }

    pub(crate) fn remove_where(&self, unwanted: impl Fn(&str) -> bool) -> Result<(), Refusal> {
        let list_error = |error| fault("list", &self.folder, &error);
        for entry in std::fs::read_dir(&self.folder).map_err(list_error)? {
            let entry = entry.map_err(list_error)?;
            if entry.file_name().to_str().is_some_and(&unwanted) {
                durable::remove(&entry.path())?;
            }
        }
        Ok(())
    }
}

impl IndexFolder {
    /// Rewrites a block `index` of `target` in this folder's form, without reading the disk. Discards pending redo
    /// logs, and deletes the index if it turns out to be damaged.
    pub fn convert(&self, target: &DiskTarget, index: &HashIndex) -> Result<(), Refusal> {
        let mut writer = self.begin(target, index.disk_bytes())?;
        let written = writer.push_index(index).and_then(|()| writer.finish());
        let root = written.inspect_err(|_| _ = durable::remove(&durable::temporary(&self.fuzzy_path(target))))?;
        // Redo logs refer to file offsets, which the conversion invalidates.
        self.remove_where(|name| {
            name.ends_with(LOG_SUFFIX) && name.rsplit_once('-').is_some_and(|(disk, _)| disk == target.as_str())
        })?;
        durable::sync_folder(&self.folder)?;
        match index.root() == Some(root) {
            true => self.keep(target, &root),
            false => durable::remove(&self.fuzzy_path(target)).and_then(|()| durable::remove(index.path())),
        }
    }
}
