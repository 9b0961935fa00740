//! A sender's indexes on disk: one for each disk and content, named by both.
//!
//! The index of content that follows on another one is that index and a log of changes. Once only the new content is
//! wanted, the log is carried out in place:
//!
//! ```text
//!   vda-OLD.index   vda-NEW.redo      both contents are there
//!   vda-NEW.partly  vda-NEW.redo      the log is being carried out; after a crash, from its beginning
//!   vda-NEW.index                     only the new one is
//! ```

use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Root};

use super::durable::{self, fault};
use super::entry::IndexForm;
use super::index::{HashIndex, IndexWriter};
use super::index_update::{IndexUpdate, carry_out, read_log};
use super::regions::{self, REGION_BLOCKS};
use super::tree::BLOCK_BYTES;
use super::zeroes;

/// A folder of a sender's indexes, each named by its disk and the root that it describes.
#[derive(Clone, Debug)]
pub struct IndexFolder {
    folder: PathBuf,
    form: IndexForm,
}

const INDEX_SUFFIX: &str = ".index";
const LOG_SUFFIX: &str = ".redo";
const PARTLY_SUFFIX: &str = ".partly";
/// A fuzzy index has no root that names it: there is at most one for each disk.
const FUZZY_SUFFIX: &str = ".fuzzy";

impl IndexFolder {
    /// The indexes in `folder`, which is made where it is missing; what a crash left half written is removed.
    pub fn open(folder: &Path) -> Result<Self, Refusal> {
        std::fs::create_dir_all(folder).map_err(|error| fault("create", folder, &error))?;
        let this = Self { folder: folder.to_owned(), form: IndexForm::default() };
        this.remove_where(|name| name.ends_with(durable::TEMPORARY))?;
        Ok(this)
    }

    /// The same folder, whose new indexes have this `form`.
    pub fn with_form(self, form: IndexForm) -> Self {
        Self { form, ..self }
    }

    fn path(&self, target: &DiskTarget, root: &Root) -> PathBuf {
        self.named(target, root, INDEX_SUFFIX)
    }

    fn named(&self, target: &DiskTarget, root: &Root, suffix: &str) -> PathBuf {
        self.folder.join(format!("{target}-{root}{suffix}"))
    }

    /// Where an index of `target` that describes no instant is kept.
    pub fn fuzzy_path(&self, target: &DiskTarget) -> PathBuf {
        self.folder.join(format!("{target}{FUZZY_SUFFIX}"))
    }

    /// The index that describes `root` of `target`, where there is one. From now on the content before it is not wanted.
    pub fn find(&self, target: &DiskTarget, root: &Root) -> Result<Option<HashIndex>, Refusal> {
        self.redo(target, root)?;
        Ok(HashIndex::open(&self.path(target, root))?.filter(|index| index.root() == Some(*root)))
    }

    /// An index of `target` for a disk of that size, of whatever root, to guess by; `None` where there is none.
    pub fn any(&self, target: &DiskTarget, disk_bytes: u64) -> Result<Option<HashIndex>, Refusal> {
        let failed = |error| fault("list", &self.folder, &error);
        let begins = format!("{target}-");
        for entry in std::fs::read_dir(&self.folder).map_err(failed)? {
            let path = entry.map_err(failed)?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            if !name.starts_with(&begins) || !name.ends_with(INDEX_SUFFIX) {
                continue;
            }
            let fits = |index: &HashIndex| index.disk_bytes() == disk_bytes && index.node_bytes() == BLOCK_BYTES;
            if let Some(index) = HashIndex::open(&path)?.filter(fits) {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }

    /// As [`IndexFolder::find`], of a form that can be updated: an index that an earlier version wrote is written anew.
    pub fn find_to_update(&self, target: &DiskTarget, root: &Root) -> Result<Option<HashIndex>, Refusal> {
        let Some(index) = self.find(target, root)?.filter(|index| !index.has_table()) else {
            return self.find(target, root);
        };
        self.convert(target, &index)?;
        self.find(target, root)
    }

    /// Writes an `index` of the blocks of `target` anew, in this folder's form. No disk is read. Updates of it that were not
    /// carried out are given up, and so is an index that turns out to be damaged.
    pub fn convert(&self, target: &DiskTarget, index: &HashIndex) -> Result<(), Refusal> {
        let mut writer = self.begin(target, index.disk_bytes())?;
        let written = writer.push_index(index).and_then(|()| writer.finish());
        let root = written.inspect_err(|_| _ = durable::remove(&durable::temporary(&self.fuzzy_path(target))))?;
        // A log names places in the file, which are other ones from now on.
        self.remove_where(|name| {
            name.ends_with(LOG_SUFFIX) && name.rsplit_once('-').is_some_and(|(disk, _)| disk == target.as_str())
        })?;
        durable::sync_folder(&self.folder)?;
        match index.root() == Some(root) {
            true => self.keep(target, &root),
            false => durable::remove(&self.fuzzy_path(target)).and_then(|()| durable::remove(index.path())),
        }
    }

    /// Begins to note what changes on `target` against `index`.
    pub fn begin_update<'a>(&self, target: &DiskTarget, index: &'a HashIndex) -> Result<IndexUpdate<'a>, Refusal> {
        IndexUpdate::create(&self.update_path(target), index)
    }

    fn update_path(&self, target: &DiskTarget) -> PathBuf {
        durable::temporary(&self.folder.join(format!("{target}{LOG_SUFFIX}")))
    }

    /// Keeps the index of what `target` has after an update, and returns its root. The index before it stays as well
    /// until the new one is asked for; one that describes no instant becomes the new one.
    pub fn keep_update(&self, target: &DiskTarget, update: IndexUpdate<'_>) -> Result<Root, Refusal> {
        let (before, fuzzy, log) = (update.index().root(), self.fuzzy_path(target), self.update_path(target));
        let is_fuzzy = update.index().path() == fuzzy;
        let root = update.finish()?;
        if is_fuzzy {
            if carry_out(&log, &fuzzy)?.is_some() {
                self.keep(target, &root)?;
            }
            durable::remove(&log)?;
        } else if before == Some(root) {
            durable::remove(&log)?;
        } else {
            let file = std::fs::File::open(&log).map_err(|error| fault("open", &log, &error))?;
            durable::sync(&file, &log)?;
            durable::rename(&log, &self.named(target, &root, LOG_SUFFIX))?;
            durable::sync_folder(&self.folder)?;
        }
        Ok(root)
    }

    /// Makes the index of `root` out of the one before it, where that is still to be done.
    fn redo(&self, target: &DiskTarget, root: &Root) -> Result<(), Refusal> {
        let log = self.named(target, root, LOG_SUFFIX);
        let Some(step) = read_log(&log)? else { return Ok(()) };
        let (index, partly) = (self.path(target, root), self.named(target, root, PARTLY_SUFFIX));
        if !index.exists() {
            let before = self.path(target, &step.from);
            if before.exists() {
                durable::rename(&before, &partly)?;
                // Under its old name nothing of it may be overwritten.
                durable::sync_folder(&self.folder)?;
            }
            if carry_out(&log, &partly)?.is_none() {
                return Ok(());
            }
            durable::rename(&partly, &index)?;
            durable::sync_folder(&self.folder)?;
        }
        durable::remove(&log)
    }

    /// Begins an index of `target`, to be given its name by [`IndexFolder::keep`].
    pub fn begin(&self, target: &DiskTarget, disk_bytes: u64) -> Result<IndexWriter, Refusal> {
        IndexWriter::of_sender(&self.fuzzy_path(target), disk_bytes, self.form)
    }

    /// Keeps an index of `target` as a disk of zeroes, and returns its root.
    pub fn keep_zeroes(&self, target: &DiskTarget, disk_bytes: u64) -> Result<Root, Refusal> {
        let mut writer = self.begin(target, disk_bytes)?;
        let whole = regions::count(disk_bytes);
        (0..whole).try_for_each(|number| writer.push_hole(zeroes::region(number)))?;
        for block in whole * REGION_BLOCKS..disk_bytes.div_ceil(BLOCK_BYTES) {
            writer.push(zeroes::node(disk_bytes, BLOCK_BYTES, block))?;
        }
        let root = writer.finish()?;
        self.keep(target, &root).map(|()| root)
    }

    /// Names the index of `target` that was finished last after the root that it describes.
    pub fn keep(&self, target: &DiskTarget, root: &Root) -> Result<(), Refusal> {
        durable::rename(&self.fuzzy_path(target), &self.path(target, root))?;
        durable::sync_folder(&self.folder)
    }

    /// Copies the index of `root` from `other`, if that has one of this folder's form.
    pub(crate) fn copy_from(&self, other: &Self, target: &DiskTarget, root: &Root) -> Result<(), Refusal> {
        let Some(index) = other.find(target, root)?.filter(|index| index.form() == self.form) else { return Ok(()) };
        let to = self.folder.join(index.path().file_name().unwrap_or_default());
        let _room = super::room::reserve(&self.folder, "an index", index.stored_bytes()?)?;
        super::holes::copy(index.path(), &durable::temporary(&to))?;
        durable::rename(&durable::temporary(&to), &to)?;
        durable::sync_folder(&self.folder)
    }

    /// Moves the index of `root` to `other`, on the same file system, if there is one.
    pub(crate) fn move_to(&self, other: &Self, target: &DiskTarget, root: &Root) -> Result<(), Refusal> {
        let Some(index) = self.find(target, root)? else { return Ok(()) };
        durable::rename(index.path(), &other.folder.join(index.path().file_name().unwrap_or_default()))?;
        durable::sync_folder(&other.folder)
    }

    /// Removes every named index that is not one of `wanted`.
    pub fn retain(&self, wanted: &[(DiskTarget, Root)]) -> Result<(), Refusal> {
        wanted.iter().try_for_each(|(target, root)| self.redo(target, root))?;
        let names: Vec<String> = wanted.iter().map(|(target, root)| format!("{target}-{root}")).collect();
        self.remove_where(|name| {
            let stem = [INDEX_SUFFIX, LOG_SUFFIX, PARTLY_SUFFIX].iter().find_map(|suffix| name.strip_suffix(suffix));
            stem.is_some_and(|stem| !names.iter().any(|wanted| wanted == stem))
        })
    }

    fn remove_where(&self, unwanted: impl Fn(&str) -> bool) -> Result<(), Refusal> {
        let failed = |error| fault("list", &self.folder, &error);
        for entry in std::fs::read_dir(&self.folder).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            if entry.file_name().to_str().is_some_and(&unwanted) {
                durable::remove(&entry.path())?;
            }
        }
        Ok(())
    }
}
