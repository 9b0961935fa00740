//! The FUSE request handlers of the disk.

use std::ffi::OsStr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use fuser::{
    Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner,
    Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry,
    ReplyOpen, ReplyStatfs, ReplyWrite, Request, SecurityContext, SetAttr, TimeOrNow, WriteFlags,
};

use super::disk::{Disk, Node, State};
use super::pages::PAGE;

/// How long the kernel may cache names and attributes. All changes go through the kernel.
const REMEMBER: Duration = Duration::from_secs(60);

/// One mount of a disk. Its requests fail once a newer mount exists.
pub(super) struct Mounted {
    disk: Arc<Disk>,
    life: u64,
}

impl Mounted {
    /// Powers the disk on.
    pub fn new(disk: Arc<Disk>) -> Self {
        let life = disk.revive();
        Self { disk, life }
    }

    fn make(&self, folder: u64, name: &OsStr, node: Node) -> Result<FileAttr, Errno> {
        self.disk.change(self.life, |state| {
            let number = state.add(folder, name, node)?;
            state.attributes(number)
        })
    }

    fn sync(&self, number: u64) -> Result<(), Errno> {
        let delay = self.disk.lock().sync_delay;
        if !delay.is_zero() {
            std::thread::sleep(delay);
        }
        self.disk.change(self.life, |state| state.sync(number))
    }
}

fn entry(reply: ReplyEntry, result: Result<FileAttr, Errno>) {
    match result {
        Ok(attributes) => reply.entry(&REMEMBER, &attributes, Generation(0)),
        Err(fault) => reply.error(fault),
    }
}

fn attributes(reply: ReplyAttr, result: Result<FileAttr, Errno>) {
    match result {
        Ok(attributes) => reply.attr(&REMEMBER, &attributes),
        Err(fault) => reply.error(fault),
    }
}

fn empty(reply: ReplyEmpty, result: Result<(), Errno>) {
    match result {
        Ok(()) => reply.ok(),
        Err(fault) => reply.error(fault),
    }
}

fn permissions(mode: Mode) -> u16 {
    mode.bits() & 0o7777
}

impl Filesystem for Mounted {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let found = self.disk.look(self.life, |state| {
            let number = state.find(parent.0, name)?;
            state.attributes(number)
        });
        entry(reply, found);
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        attributes(reply, self.disk.look(self.life, |state| state.attributes(ino.0)));
    }

    fn setattr(&self, _: &Request, ino: INodeNo, changes: SetAttr, _: Option<FileHandle>, _: bool, reply: ReplyAttr) {
        let SetAttr { mode, uid, gid, size, mtime, .. } = changes;
        let set = self.disk.change(self.life, |state| {
            if let Some(bytes) = size {
                state.resize(ino.0, bytes)?;
            }
            let node = state.node(ino.0)?;
            node.mode = mode.map_or(node.mode, permissions);
            node.owner = (uid.unwrap_or(node.owner.0), gid.unwrap_or(node.owner.1));
            match mtime {
                Some(TimeOrNow::SpecificTime(time)) => node.changed = time,
                Some(TimeOrNow::Now) => node.changed = SystemTime::now(),
                None => {}
            }
            state.attributes(ino.0)
        });
        attributes(reply, set);
    }

    fn mknod(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        _: Mode,
        _: u32,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        if !matches!(kind, FileType::RegularFile | FileType::Socket | FileType::NamedPipe) {
            return reply.error(Errno::EPERM);
        }
        entry(reply, self.make(parent.0, name, Node::new(kind, permissions(mode), (owner.uid, owner.gid))));
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let node = Node::new(FileType::Directory, permissions(mode), (owner.uid, owner.gid));
        entry(reply, self.make(parent.0, name, node));
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        empty(reply, self.disk.change(self.life, |state| state.remove(parent.0, name, false)));
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        empty(reply, self.disk.change(self.life, |state| state.remove(parent.0, name, true)));
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let renamed = self.disk.change(self.life, |state| {
            let file = state.find(parent.0, name)?;
            match state.names.find(newparent.0, newname) {
                _ if !(flags - RenameFlags::RENAME_NOREPLACE).is_empty() => return Err(Errno::EINVAL),
                Some(_) if flags.contains(RenameFlags::RENAME_NOREPLACE) => return Err(Errno::EEXIST),
                Some(other) if other == file => return Ok(()),
                Some(other) => match state.names.list(other) {
                    Some(names) if !names.is_empty() => return Err(Errno::ENOTEMPTY),
                    _ => {}
                },
                None => {}
            }
            state.names.rename(parent.0, name, newparent.0, newname, file);
            Ok(())
        });
        empty(reply, renamed);
    }

    fn link(&self, _: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let linked = self.disk.change(self.life, |state| {
            if state.names.find(newparent.0, newname).is_some() {
                return Err(Errno::EEXIST);
            }
            state.names.put(newparent.0, newname, ino.0);
            state.attributes(ino.0)
        });
        entry(reply, linked);
    }

    fn open(&self, _: &Request, ino: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        match self.disk.look(self.life, |state| state.opened(ino.0)) {
            Ok(()) => reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE),
            Err(fault) => reply.error(fault),
        }
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        _: OpenFlags,
        _: bool,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let node = Node::new(FileType::RegularFile, permissions(mode), (owner.uid, owner.gid));
        let made = self.make(parent.0, name, node).and_then(|attributes| {
            self.disk.look(self.life, |state| state.opened(attributes.ino.0))?;
            Ok(attributes)
        });
        match made {
            Ok(attributes) => {
                reply.created(&REMEMBER, &attributes, Generation(0), FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE);
            }
            Err(fault) => reply.error(fault),
        }
    }

    fn release(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        // Ignore files that were opened through an older mount.
        let closed = |state: &mut State| {
            state.closed(ino.0);
            Ok(())
        };
        self.disk.look(self.life, closed).ok();
        reply.ok();
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.disk.look(self.life, |state| Ok(state.node(ino.0)?.contents.read(offset, size as usize))) {
            Ok(data) => reply.data(&data),
            Err(fault) => reply.error(fault),
        }
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.disk.change(self.life, |state| state.write(ino.0, offset, data)) {
            Ok(()) => reply.written(data.len() as u32),
            Err(fault) => reply.error(fault),
        }
    }

    /// Closing a file saves nothing.
    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        // "Not implemented", so the kernel never asks again. Otherwise a killed process that serves its own disk would
        // wait forever for its own reply when its files are closed.
        reply.error(Errno::ENOSYS);
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        empty(reply, self.sync(ino.0));
    }

    fn fsyncdir(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        empty(reply, self.sync(ino.0));
    }

    fn readdir(&self, _: &Request, ino: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let listed = self.disk.look(self.life, |state| {
            let names = state.names.list(ino.0).ok_or(Errno::ENOTDIR)?;
            let dots = [".", ".."].map(|name| (name.into(), ino.0, FileType::Directory));
            let kind = |number: &u64| state.nodes.get(number).map_or(FileType::RegularFile, |node| node.kind);
            let named = names.iter().map(|(name, number)| (name.clone(), *number, kind(number)));
            Ok(dots.into_iter().chain(named).collect::<Vec<_>>())
        });
        match listed {
            Ok(entries) => {
                for (index, (name, number, kind)) in entries.into_iter().enumerate().skip(offset as usize) {
                    if reply.add(INodeNo(number), index as u64 + 1, kind, name) {
                        break;
                    }
                }
                reply.ok();
            }
            Err(fault) => reply.error(fault),
        }
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        match self.disk.look(self.life, |state| Ok(state.page_counts())) {
            Ok((all, free)) => reply.statfs(all, free, free, 1 << 20, 1 << 20, PAGE as u32, 255, PAGE as u32),
            Err(fault) => reply.error(fault),
        }
    }

    fn fallocate(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let zeroing = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_ZERO_RANGE;
        let done = self.disk.change(self.life, |state| {
            if !(zeroing | FallocateFlags::FALLOC_FL_KEEP_SIZE).contains(mode) {
                return Err(Errno::EOPNOTSUPP);
            }
            let contents = &mut state.node(ino.0)?.contents;
            if mode.intersects(zeroing) {
                contents.zero(offset, length);
            }
            if !mode.contains(FallocateFlags::FALLOC_FL_KEEP_SIZE) && contents.bytes() < offset + length {
                contents.resize(offset + length);
            }
            Ok(())
        });
        empty(reply, done);
    }
}
