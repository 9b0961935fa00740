//! Atomic, durable storage for small files such as keys, certificates and markers.
//!
//! Names are relative to a root directory and cannot escape it. All I/O is blocking, because the files are a few
//! kilobytes and rarely written.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use landfall_proto::atomic_file::{self, AfterPowerCut, Step};
use parking_lot::Mutex;

use crate::limits;
use crate::twin::{self, COPY, FileIdentity};

/// The mode for files that only the agent may read, such as keys.
pub const SECRET: u32 = 0o600;

/// The name suffix of a file that is still being written.
const TEMP_SUFFIX: &str = ".unfinished";

/// A folder of small files.
pub trait Files: Send + Sync + fmt::Debug {
    /// Returns the content of `name`, or `None` if the file does not exist.
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>>;

    /// Atomically and durably replaces `name`, with the permissions `mode`.
    fn write(&self, name: &str, content: &[u8], mode: u32) -> io::Result<()>;

    /// Appends to `name`, which only the agent may read. Fails with `FileTooLarge`, and writes nothing, if the file
    /// would exceed [`limits::FILE_BYTES`]. A power cut can lose or tear content, unless it was appended as durable.
    fn append(&self, name: &str, content: &[u8], is_durable: bool) -> io::Result<()>;

    /// Like [`Files::read`], for a file that grows by [`Files::append`] and therefore has no backup copy.
    fn read_appended(&self, name: &str) -> io::Result<Option<Vec<u8>>>;

    /// Durably removes `name`. Returns false if it did not exist.
    fn remove(&self, name: &str) -> io::Result<bool>;

    /// Returns the sorted names of the files directly in `folder`. `""` is the root.
    fn list(&self, folder: &str) -> io::Result<Vec<String>>;
}

/// Returns true if `name` is reserved for a temporary file or a backup copy.
fn is_reserved_name(name: &str) -> bool {
    name.ends_with(TEMP_SUFFIX) || name.ends_with(COPY)
}

/// Returns the path of a file's backup copy.
fn backup_path(path: &Path) -> PathBuf {
    with_suffix(path, COPY)
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

fn read_bounded(path: &Path, bound: u64) -> io::Result<Option<(Vec<u8>, fs::Metadata)>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other?,
    };
    let (mut content, metadata) = (Vec::new(), file.metadata()?);
    file.take(bound + 1).read_to_end(&mut content)?;
    if content.len() as u64 > bound {
        let text = format!("{} is larger than {bound} bytes", path.display());
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(Some((content, metadata)))
}

fn check_size(name: &str, bytes: u64) -> io::Result<()> {
    if bytes > limits::FILE_BYTES {
        let text = format!("{name} is larger than {} bytes", limits::FILE_BYTES);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(())
}

fn validate_name(name: &str) -> io::Result<&Path> {
    let path = Path::new(name);
    let is_plain = path.components().all(|part| matches!(part, Component::Normal(_)));
    if name.is_empty() || !is_plain || name.ends_with('/') || is_reserved_name(name) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("'{}' is not a plain name", name.escape_debug()),
        ));
    }
    Ok(path)
}

/// Files on disk, below one folder.
#[derive(Clone, Debug)]
pub struct DiskFiles {
    root: PathBuf,
}

impl DiskFiles {
    /// Opens the directory `root`, creating it with mode 0700 if necessary.
    pub fn open(root: &Path) -> io::Result<Self> {
        make_folder(root)?;
        Ok(Self { root: root.to_owned() })
    }

    fn folder(&self, name: &str) -> io::Result<PathBuf> {
        if name.is_empty() { Ok(self.root.clone()) } else { Ok(self.root.join(validate_name(name)?)) }
    }
}

/// Creates `folder` and its missing parents with mode 0700, and syncs each modified directory.
fn make_folder(folder: &Path) -> io::Result<()> {
    if folder.is_dir() {
        return Ok(());
    }
    let parent = atomic_file::folder_of(folder);
    make_folder(parent)?;
    match fs::create_dir(folder) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    fs::set_permissions(folder, fs::Permissions::from_mode(0o700))?;
    File::open(parent)?.sync_all()
}

/// Replaces `path` durably. `before_rename` gets the new file's metadata before the rename.
fn replace_file(
    path: &Path,
    content: &[u8],
    mode: u32,
    before_rename: impl Fn(&fs::Metadata) -> io::Result<()>,
) -> io::Result<()> {
    let temp_path = with_suffix(path, TEMP_SUFFIX);
    atomic_file::replace([path, &temp_path], content, mode, AfterPowerCut::New, |step| match step {
        // Set the mode explicitly to override the umask.
        Step::Write => fs::set_permissions(&temp_path, fs::Permissions::from_mode(mode)),
        Step::Rename => before_rename(&fs::metadata(&temp_path)?),
        _ => Ok(()),
    })
}

impl Files for DiskFiles {
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let path = self.root.join(validate_name(name)?);
        let Some((content, metadata)) = read_bounded(&path, limits::FILE_BYTES)? else { return Ok(None) };
        let Some(identity) = FileIdentity::from_metadata(&metadata) else { return Ok(Some(content)) };
        let mode = metadata.permissions().mode() & 0o7777;
        // Treat an unreadable backup as missing, and trust the file.
        let copy = read_bounded(&backup_path(&path), 2 * limits::FILE_BYTES).ok().flatten();
        match copy.and_then(|(copy, _)| twin::decode(copy, identity)) {
            Some(copy) if copy == content => Ok(Some(content)),
            Some(copy) => {
                tracing::warn!(file = %path.display(), "the file was damaged and has been restored: check the disk");
                self.write(name, &copy, mode)?;
                Ok(Some(copy))
            }
            None => {
                let copied = replace_file(&backup_path(&path), &twin::encode(identity, &content), mode, |_| Ok(()));
                if let Err(error) = copied {
                    tracing::debug!(file = %path.display(), %error, "the file has no copy yet");
                }
                Ok(Some(content))
            }
        }
    }

    fn write(&self, name: &str, content: &[u8], mode: u32) -> io::Result<()> {
        check_size(name, content.len() as u64)?;
        let path = self.root.join(validate_name(name)?);
        make_folder(path.parent().unwrap_or(&self.root))?;
        // Write the backup before the rename. It identifies the new inode, so it cannot match the old file.
        replace_file(&path, content, mode, |metadata| match FileIdentity::from_metadata(metadata) {
            Some(identity) => replace_file(&backup_path(&path), &twin::encode(identity, content), mode, |_| Ok(())),
            None => Ok(()),
        })
    }

    fn append(&self, name: &str, content: &[u8], is_durable: bool) -> io::Result<()> {
        let path = self.root.join(validate_name(name)?);
        let folder = path.parent().unwrap_or(&self.root);
        make_folder(folder)?;
        let mut file = File::options().append(true).create(true).mode(SECRET).open(&path)?;
        check_size(name, file.metadata()?.len() + content.len() as u64)?;
        file.write_all(content)?;
        if is_durable {
            file.sync_data()?;
            File::open(folder)?.sync_all()?;
        }
        Ok(())
    }

    fn read_appended(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        Ok(read_bounded(&self.root.join(validate_name(name)?), limits::FILE_BYTES)?.map(|(content, _)| content))
    }

    fn remove(&self, name: &str) -> io::Result<bool> {
        let path = self.root.join(validate_name(name)?);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            other => other?,
        }
        // A copy without its file is ignored.
        drop(fs::remove_file(backup_path(&path)));
        File::open(path.parent().unwrap_or(&self.root))?.sync_all()?;
        Ok(true)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(self.folder(folder)?) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            other => other?,
        };
        let mut names = Vec::new();
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if entry.file_type()?.is_file() && !is_reserved_name(&name) {
                names.push(name);
            }
            if names.len() > limits::FILES_LISTED {
                let text = format!("'{folder}' has more than {} files", limits::FILES_LISTED);
                return Err(io::Error::other(text));
            }
        }
        names.sort();
        Ok(names)
    }
}

/// Files in memory: every write is durable immediately. Clones are handles on the same files.
#[derive(Clone, Debug, Default)]
pub struct MemoryFiles {
    files: Arc<Mutex<BTreeMap<String, Vec<u8>>>>,
}

impl MemoryFiles {
    /// Creates an empty set of files.
    pub fn new() -> Self {
        Self::default()
    }
}

impl Files for MemoryFiles {
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        validate_name(name)?;
        Ok(self.files.lock().get(name).cloned())
    }

    fn write(&self, name: &str, content: &[u8], _mode: u32) -> io::Result<()> {
        validate_name(name)?;
        self.files.lock().insert(name.to_owned(), content.to_owned());
        Ok(())
    }

    fn append(&self, name: &str, content: &[u8], _is_durable: bool) -> io::Result<()> {
        validate_name(name)?;
        let mut files = self.files.lock();
        let file = files.entry(name.to_owned()).or_default();
        check_size(name, (file.len() + content.len()) as u64)?;
        file.extend_from_slice(content);
        Ok(())
    }

    fn read_appended(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.read(name)
    }

    fn remove(&self, name: &str) -> io::Result<bool> {
        validate_name(name)?;
        Ok(self.files.lock().remove(name).is_some())
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        let prefix = if folder.is_empty() { String::new() } else { format!("{}/", validate_name(folder)?.display()) };
        let files = self.files.lock();
        let relative_names = files.keys().filter_map(|name| name.strip_prefix(&prefix));
        Ok(relative_names.filter(|rest| !rest.contains('/')).map(str::to_owned).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on_disk_and_in_memory(test: impl Fn(&dyn Files)) {
        let folder = tempfile::tempdir().unwrap();
        test(&DiskFiles::open(&folder.path().join("a/b")).unwrap());
        test(&MemoryFiles::new());
    }

    #[test]
    fn written_files_can_be_read_listed_and_removed() {
        on_disk_and_in_memory(|files| {
            assert_eq!(files.read("node.key").unwrap(), None);
            files.write("node.key", b"one", SECRET).unwrap();
            files.write("node.key", b"two", SECRET).unwrap();
            files.write("certificates/node.der", b"three", 0o644).unwrap();
            assert_eq!(files.read("node.key").unwrap(), Some(b"two".to_vec()));
            assert_eq!(files.list("").unwrap(), ["node.key"]);
            assert_eq!(files.list("certificates").unwrap(), ["node.der"]);
            assert_eq!(files.list("nowhere").unwrap(), [""; 0]);
            assert!(files.remove("node.key").unwrap());
            assert!(!files.remove("node.key").unwrap());
        });
    }

    #[test]
    fn appended_file_grows_only_to_the_size_limit() {
        on_disk_and_in_memory(|files| {
            files.append("logs/one", b"a", false).unwrap();
            assert_eq!(files.read_appended("logs/one").unwrap().unwrap(), b"a");
            files.append("logs/one", b"b", true).unwrap();
            let error = files.append("logs/one", &vec![0; limits::FILE_BYTES as usize - 1], false).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
            assert_eq!(files.read_appended("logs/one").unwrap().unwrap(), b"ab");
        });
    }

    #[test]
    fn file_names_that_allow_path_traversal_are_rejected() {
        on_disk_and_in_memory(|files| {
            for bad in ["", "..", "../x", "/etc/passwd", "a/../../x", "a/", "./a"] {
                assert!(files.write(bad, b"", 0o644).is_err(), "{bad:?}");
                assert!(files.read(bad).is_err(), "{bad:?}");
            }
        });
    }

    /// Overwrites or truncates the file in place, like a failing disk.
    fn damage(path: &Path, content: &[u8]) {
        fs::write(path, content).unwrap();
    }

    #[test]
    fn corrupt_file_is_restored_from_backup_but_replaced_file_is_kept() {
        let folder = tempfile::tempdir().unwrap();
        let files = DiskFiles::open(folder.path()).unwrap();
        let path = folder.path().join("node.key");
        if FileIdentity::from_metadata(&fs::metadata(folder.path()).unwrap()).is_none() {
            println!("SKIPPED: this file system does not say when a file was made");
            return;
        }
        files.write("node.key", b"0123456789", SECRET).unwrap();
        for damaged in [&b"01234x6789"[..], b"0123", b""] {
            damage(&path, damaged);
            for _ in 0..2 {
                assert_eq!(files.read("node.key").unwrap().unwrap(), b"0123456789", "{damaged:?}");
                assert_eq!(fs::read(&path).unwrap(), b"0123456789");
            }
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        }
        damage(&backup_path(&path), b"rubbish");
        assert_eq!(files.read("node.key").unwrap().unwrap(), b"0123456789");
        damage(&path, b"gone");
        assert_eq!(files.read("node.key").unwrap().unwrap(), b"0123456789", "the copy was made anew");

        // Replace the file like a version that keeps no backups. Do it twice, so that an inode number may be reused.
        for other in [&b"other"[..], b"another"] {
            fs::write(folder.path().join("new"), other).unwrap();
            fs::rename(folder.path().join("new"), &path).unwrap();
            assert_eq!(files.read("node.key").unwrap().unwrap(), other);
            damage(&path, b"");
            assert_eq!(files.read("node.key").unwrap().unwrap(), other);
        }
        fs::remove_file(&path).unwrap();
        assert_eq!(files.read("node.key").unwrap(), None, "somebody has removed it");
        assert_eq!(files.list("").unwrap(), [""; 0]);
    }

    #[test]
    fn secret_file_has_mode_0600_despite_leftover_temporary_file() {
        let folder = tempfile::tempdir().unwrap();
        let files = DiskFiles::open(folder.path()).unwrap();
        fs::write(folder.path().join("k.unfinished"), b"half").unwrap();
        files.write("k", b"secret", SECRET).unwrap();
        let mode = fs::metadata(folder.path().join("k")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(files.list("").unwrap(), ["k"]);
    }
}
