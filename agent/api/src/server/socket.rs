//! The agent's Unix socket. Only root, the agent's user and an optional group can connect, and no two agents share it.
//!
//! A lock file next to the socket shows whether its agent is alive, so that only a stale socket is ever replaced. The
//! file mode is set between `bind` and `listen`, so nobody can connect before it applies.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, connect, listen, socket_with};
use tokio::net::UnixListener;

use super::limits::LISTEN_BACKLOG;
use crate::codes;

/// The agent's listening socket. Dropping it removes the socket file.
#[derive(Debug)]
pub struct LocalSocket {
    pub(super) listener: UnixListener,
    /// Whether the socket is shared with a group. If so, only the file mode controls access.
    pub(super) is_shared: bool,
    path: PathBuf,
    /// The device and inode of the socket file, so that `drop` never removes another process's socket.
    identity: (u64, u64),
    /// The lock file, held for the socket's lifetime. The kernel releases the lock if the process dies.
    _lock: File,
}

impl LocalSocket {
    /// Listens on `path`, creating its directory with mode 0700 if needed. Must be called within a tokio runtime.
    ///
    /// Fails with `socket_in_use` if another agent uses `path`, or with `not_a_socket` if it is another kind of file.
    pub fn bind(path: &Path) -> Result<Self, Refusal> {
        let address = SocketAddrUnix::new(path).map_err(|_| {
            let path_text = path.display().to_string();
            Refusal::invalid("socket", &path_text, "use a path of at most 107 bytes, the limit of the kernel")
        })?;
        if let Some(folder) = path.parent() {
            let create_result = DirBuilder::new().recursive(true).mode(0o700).create(folder);
            create_result.map_err(|error| socket_error("create the directory for", path, &error))?;
        }
        let lock = acquire_lock(path)?;
        remove_stale_socket(path, &address)?;
        let socket = new_socket().map_err(|error| socket_error("make", path, &error.into()))?;
        bind(&socket, &address).map_err(|error| socket_error("bind", path, &error.into()))?;
        fs::set_permissions(path, Permissions::from_mode(0o600))
            .map_err(|error| socket_error("protect", path, &error))?;
        listen(&socket, LISTEN_BACKLOG).map_err(|error| socket_error("listen on", path, &error.into()))?;
        let file = fs::symlink_metadata(path).map_err(|error| socket_error("inspect", path, &error))?;
        let listener = UnixListener::from_std(socket.into()).map_err(|error| socket_error("serve", path, &error))?;
        Ok(Self { listener, path: path.to_owned(), identity: (file.dev(), file.ino()), _lock: lock, is_shared: false })
    }

    /// Gives the group `name` access to the socket. Does nothing if the group does not exist.
    pub fn share_with(&mut self, name: &str) -> Result<(), Refusal> {
        // Parse the file directly, because a statically linked program cannot use the C library's lookups.
        let groups = fs::read_to_string("/etc/group").unwrap_or_default();
        let parse_gid = |line: &str| line.strip_prefix(name)?.strip_prefix(':')?.split(':').nth(1)?.parse().ok();
        let Some(group) = groups.lines().find_map(parse_gid) else { return Ok(()) };
        std::os::unix::fs::chown(&self.path, None, Some(group))
            .and_then(|()| fs::set_permissions(&self.path, Permissions::from_mode(0o660)))
            .map_err(|error| socket_error("share", &self.path, &error))?;
        self.is_shared = true;
        Ok(())
    }

    /// Returns the path of the socket.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for LocalSocket {
    fn drop(&mut self) {
        let is_own_socket =
            fs::symlink_metadata(&self.path).is_ok_and(|file| (file.dev(), file.ino()) == self.identity);
        if is_own_socket && let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(socket = %self.path.display(), err = %error, "failed to remove the agent's socket file");
        }
    }
}

fn new_socket() -> Result<rustix::fd::OwnedFd, Errno> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)
}

/// Locks `<path>.lock`, which makes this agent the owner of the socket.
fn acquire_lock(path: &Path) -> Result<File, Refusal> {
    let mut lock_path = path.as_os_str().to_owned();
    lock_path.push(".lock");
    let lock_path = PathBuf::from(lock_path);
    let open_result = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(&lock_path);
    let file = open_result.map_err(|error| socket_error("open the lock file for", path, &error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(in_use_error(path)),
        Err(TryLockError::Error(error)) => Err(socket_error("lock", path, &error)),
    }
}

/// Removes the socket file of a dead agent. Holding the lock rules out another agent, but not another program, so this
/// first checks that nothing accepts connections.
fn remove_stale_socket(path: &Path, address: &SocketAddrUnix) -> Result<(), Refusal> {
    let file = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(socket_error("inspect", path, &error)),
        Ok(file) => file,
    };
    if !file.file_type().is_socket() {
        let message = format!("{} exists and is not a socket", quoted(&path.display().to_string()));
        return Err(Refusal::new(Class::Refused, codes::NOT_A_SOCKET, message)
            .field("socket")
            .remedy("move the file away, or set a different `socket` in the configuration file"));
    }
    let probe = new_socket().map_err(|error| socket_error("probe", path, &error.into()))?;
    match connect(&probe, address) {
        Err(Errno::CONNREFUSED | Errno::NOENT) => {}
        // A full backlog (EAGAIN) also means that a process is listening.
        Ok(()) | Err(Errno::AGAIN) => return Err(in_use_error(path)),
        Err(error) => return Err(socket_error("probe", path, &error.into())),
    }
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(socket_error("replace", path, &error)),
        _ => Ok(()),
    }
}

fn in_use_error(path: &Path) -> Refusal {
    let message = format!("the socket {} is in use by a running agent", quoted(&path.display().to_string()));
    Refusal::new(Class::Refused, codes::SOCKET_IN_USE, message)
        .field("socket")
        .remedy("stop that agent, or set a different `socket` in the configuration file")
}

fn socket_error(action: &str, path: &Path, error: &io::Error) -> Refusal {
    let message = format!("cannot {action} the socket {}: {error}", quoted(&path.display().to_string()));
    Refusal::new(Class::Failed, codes::SOCKET_FAILED, message)
        .field("socket")
        .remedy("make its directory writable for the agent, or set a different `socket` in the configuration file")
}
