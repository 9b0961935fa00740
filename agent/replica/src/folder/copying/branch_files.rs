//! Copies a replica's branches to another folder of the same host. All functions perform blocking I/O.
//!
//! Branches have no hashes, so each file is read back and compared. Their overlays name backing files by relative
//! paths, which remain valid.

use std::fs::{self, File, FileTimes};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use landfall_proto::Refusal;

use crate::folder::branches::branch::{branch_folder, list_branches};
use crate::folder::branches::instance::{list_files, remove_folder};
use crate::image::durable::{self, fault};
use crate::image::file_system::holes;

/// The bytes that one call copies or compares, in memory.
const CHUNK_BYTES: u64 = 4 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
struct BranchFile {
    /// The path relative to the replica's folder.
    name: PathBuf,
    bytes: u64,
    modified: SystemTime,
}

/// A copy of all branches of a replica, in progress.
#[derive(Debug)]
pub(super) struct BranchCopy {
    from: PathBuf,
    to: PathBuf,
    files: Vec<BranchFile>,
    /// The number of files that are copied and compared.
    done: usize,
    /// The position in the next file.
    offset: u64,
    is_comparing: bool,
}

impl BranchCopy {
    /// Prepares to copy the branches in the folder `from`, and deletes earlier copies in `to`.
    pub(super) fn plan(from: &Path, to: &Path) -> Result<Self, Refusal> {
        list_branches(to)?.into_iter().try_for_each(|id| remove_folder(&branch_folder(to, id)))?;
        let files = list_branch_files(from)?;
        Ok(Self { from: from.to_owned(), to: to.to_owned(), files, done: 0, offset: 0, is_comparing: false })
    }

    /// Returns true if no branch has changed since the copy was planned.
    pub(super) fn is_current(&self) -> Result<bool, Refusal> {
        Ok(list_branch_files(&self.from)? == self.files)
    }

    /// Copies or compares one chunk and returns the bytes written, or `None` if nothing remains.
    pub(super) fn copy_some(&mut self) -> Result<Option<u64>, Refusal> {
        let Some(file) = self.files.get(self.done).cloned() else { return Ok(None) };
        let Some(source) = durable::open_if_there(&self.from.join(&file.name))? else {
            // The branch was discarded. `is_current` then fails, and the next pass plans again.
            self.done = self.files.len();
            return Ok(None);
        };
        let path = self.to.join(&file.name);
        self.copy_chunk(&file, &source, &path).map(Some).map_err(|error| fault("copy a branch to", &path, &error))
    }

    fn copy_chunk(&mut self, file: &BranchFile, source: &File, path: &Path) -> io::Result<u64> {
        fs::create_dir_all(durable::folder_of(path))?;
        let copy = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        let Some(data) = holes::next_data(source, self.offset)?.filter(|data| data.start < file.bytes) else {
            if self.is_comparing {
                self.done += 1;
            } else {
                self.sync(file, &copy, path)?;
            }
            self.is_comparing = !self.is_comparing;
            self.offset = 0;
            return Ok(0);
        };
        let length = (data.end.min(file.bytes) - data.start).min(CHUNK_BYTES);
        let mut chunk = vec![0; length as usize];
        source.read_exact_at(&mut chunk, data.start)?;
        self.offset = data.start + length;
        if !self.is_comparing {
            return holes::write_sparse(&copy, &chunk, data.start).map(|()| length);
        }
        let mut written = vec![0; chunk.len()];
        copy.read_exact_at(&mut written, data.start)?;
        if written == chunk { Ok(0) } else { Err(io::Error::other("it differs from the original")) }
    }

    fn sync(&self, file: &BranchFile, copy: &File, path: &Path) -> io::Result<()> {
        copy.set_len(file.bytes)?;
        // A branch expires only if its images are not newer than its expiry file.
        // Some FUSE file systems set the two times only together.
        copy.set_times(FileTimes::new().set_accessed(file.modified).set_modified(file.modified))?;
        copy.sync_all()?;
        durable::uncache_if_large(copy);
        let mut folders = path.ancestors().skip(1).take_while(|folder| *folder != self.to);
        folders.try_for_each(|folder| File::open(folder)?.sync_all())
    }
}

fn list_branch_files(replica: &Path) -> Result<Vec<BranchFile>, Refusal> {
    let mut files = Vec::new();
    for id in list_branches(replica)? {
        for path in list_files(&branch_folder(replica, id))? {
            let inspect = |error: io::Error| fault("inspect", &path, &error);
            let metadata = fs::metadata(&path).map_err(inspect)?;
            let name = path.strip_prefix(replica).map_err(io::Error::other).map_err(inspect)?.to_owned();
            files.push(BranchFile { name, bytes: metadata.len(), modified: metadata.modified().map_err(inspect)? });
        }
    }
    files.sort_by(|first, second| first.name.cmp(&second.name));
    Ok(files)
}
