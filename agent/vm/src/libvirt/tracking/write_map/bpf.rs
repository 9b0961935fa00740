//! The few calls of `bpf(2)` that the write map needs. This is the only `unsafe` code in the product: the crates for BPF
//! load object files, which stable Rust and a C compiler cannot build.
//!
//! The numbers and layouts are those of `linux/bpf.h` and `linux/perf_event.h`. The kernel accepts a shortened structure,
//! and takes the missing fields as zero.

#![allow(unsafe_code, reason = "no crate offers these system calls without an object file")]

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::libc::{SYS_bpf, SYS_perf_event_open, c_long, syscall};

const MAP_CREATE: c_long = 0;
const MAP_LOOKUP_ELEM: c_long = 1;
const MAP_UPDATE_ELEM: c_long = 2;
const MAP_DELETE_ELEM: c_long = 3;
const PROG_LOAD: c_long = 5;
const OBJ_PIN: c_long = 6;
const OBJ_GET: c_long = 7;
const MAP_GET_FD_BY_ID: c_long = 14;
const OBJ_GET_INFO_BY_FD: c_long = 15;
const LINK_CREATE: c_long = 28;

const MAP_TYPE_ARRAY: u32 = 2;
const MAP_TYPE_HASH_OF_MAPS: u32 = 13;
/// Lets the arrays in one map of maps differ in length.
const F_INNER_MAP: u32 = 1 << 12;
const PROG_TYPE_TRACEPOINT: u32 = 5;
const ATTACH_PERF_EVENT: u32 = 41;
const PERF_TYPE_TRACEPOINT: u32 = 2;
const PERF_FLAG_FD_CLOEXEC: c_long = 8;
/// The size of every key, and of a value in a map of maps.
const WORD_BYTES: u32 = 4;

/// Returns the two fields of 32 bits in which the kernel finds the address `pointer`.
fn address<T>(pointer: *const T) -> [u32; 2] {
    let (high, low) = (((pointer.expose_provenance() as u64) >> 32) as u32, pointer.expose_provenance() as u32);
    if cfg!(target_endian = "little") { [low, high] } else { [high, low] }
}

fn number(descriptor: &OwnedFd) -> u32 {
    descriptor.as_raw_fd().cast_unsigned()
}

fn checked(result: c_long) -> io::Result<c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Runs `command`. The caller must ensure that each address in `fields` is valid for what the command does with it.
unsafe fn call(command: c_long, fields: &mut [u32]) -> io::Result<c_long> {
    // SAFETY: the kernel accesses no more of `fields` than the given size.
    checked(unsafe { syscall(SYS_bpf, command, fields.as_mut_ptr(), size_of_val(fields)) })
}

/// Like [`call`], for a command that returns a new file descriptor.
unsafe fn open(command: c_long, fields: &mut [u32]) -> io::Result<OwnedFd> {
    // SAFETY: the caller vouches for `fields`, and nothing else owns the new descriptor.
    unsafe { call(command, fields).map(|descriptor| OwnedFd::from_raw_fd(descriptor as i32)) }
}

/// Keeps a map or an attached program alive as the file `path`, which must be in a BPF file system.
pub(super) fn pin(object: &OwnedFd, path: &Path) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let [path_0, path_1] = address(path.as_ptr());
    // SAFETY: the kernel only reads the path.
    unsafe { call(OBJ_PIN, &mut [path_0, path_1, number(object)]).map(drop) }
}

/// Loads the program `code`, and runs it at the tracepoint `tracepoint_id` for as long as the result is open or pinned.
pub(super) fn attach(code: &[[u8; 8]], tracepoint_id: u64) -> io::Result<OwnedFd> {
    let ([code_0, code_1], [license_0, license_1]) = (address(code.as_ptr()), address(c"Dual MIT/GPL".as_ptr()));
    let mut fields = [PROG_TYPE_TRACEPOINT, code.len() as u32, code_0, code_1, license_0, license_1];
    // SAFETY: the kernel only reads the code and the license.
    let program = unsafe { open(PROG_LOAD, &mut fields)? };

    #[repr(C)]
    struct Event {
        kind: u32,
        size: u32,
        config: u64,
        rest: [u64; 6],
    }
    let event =
        Event { kind: PERF_TYPE_TRACEPOINT, size: size_of::<Event>() as u32, config: tracepoint_id, rest: [0; 6] };
    // The program runs on every processor, although the event names only the first.
    let (any_process, processor, no_group): (c_long, c_long, c_long) = (-1, 0, -1);
    // SAFETY: `event` has the size that it states, and nothing else owns the new descriptor.
    let event = unsafe {
        let opened =
            syscall(SYS_perf_event_open, &raw const event, any_process, processor, no_group, PERF_FLAG_FD_CLOEXEC);
        OwnedFd::from_raw_fd(checked(opened)? as i32)
    };
    // SAFETY: there are no addresses.
    unsafe { open(LINK_CREATE, &mut [number(&program), number(&event), ATTACH_PERF_EVENT]) }
}

/// An array or a map of maps, with keys of 32 bits.
#[derive(Debug)]
pub(super) struct Map {
    pub descriptor: OwnedFd,
    /// The number by which the kernel knows the map. It is not reused soon.
    pub id: u32,
    pub entries: u32,
    value_bytes: usize,
}

impl Map {
    /// Creates an array of zeroes.
    pub(super) fn array(entries: u32, value_bytes: u32) -> io::Result<Self> {
        // SAFETY: there are no addresses.
        Self::of(unsafe { open(MAP_CREATE, &mut [MAP_TYPE_ARRAY, WORD_BYTES, value_bytes, entries, F_INNER_MAP])? })
    }

    /// Creates a map for up to `entries` arrays whose values have the size of those in `like`. A value is written as a
    /// file descriptor, and read as an ID.
    pub(super) fn of_arrays(entries: u32, like: &Self) -> io::Result<Self> {
        let mut fields = [MAP_TYPE_HASH_OF_MAPS, WORD_BYTES, WORD_BYTES, entries, 0, number(&like.descriptor)];
        // SAFETY: there are no addresses.
        Self::of(unsafe { open(MAP_CREATE, &mut fields)? })
    }

    pub(super) fn pinned(path: &Path) -> io::Result<Self> {
        let path = CString::new(path.as_os_str().as_bytes())?;
        // SAFETY: the kernel only reads the path.
        Self::of(unsafe { open(OBJ_GET, &mut address(path.as_ptr()))? })
    }

    pub(super) fn with_id(id: u32) -> io::Result<Self> {
        // SAFETY: there are no addresses.
        Self::of(unsafe { open(MAP_GET_FD_BY_ID, &mut [id])? })
    }

    /// Asks the kernel for the sizes on which the safety of [`Map::element`] rests.
    fn of(descriptor: OwnedFd) -> io::Result<Self> {
        let mut info = [0u32; 5];
        let [info_0, info_1] = address(info.as_mut_ptr());
        // SAFETY: the kernel writes no more to `info` than the given size.
        unsafe { call(OBJ_GET_INFO_BY_FD, &mut [number(&descriptor), size_of_val(&info) as u32, info_0, info_1])? };
        match info {
            [MAP_TYPE_ARRAY | MAP_TYPE_HASH_OF_MAPS, id, WORD_BYTES, value_bytes, entries] => {
                Ok(Self { descriptor, id, entries, value_bytes: value_bytes as usize })
            }
            _ => Err(io::Error::other("the BPF map is not one of Landfall's")),
        }
    }

    /// Returns the value of `key`.
    pub(super) fn get(&self, key: u32) -> io::Result<Vec<u8>> {
        self.element(MAP_LOOKUP_ELEM, key, Vec::new())
    }

    /// Sets `key` to `value`, padded with zeroes.
    pub(super) fn set(&self, key: u32, value: &[u8]) -> io::Result<()> {
        self.element(MAP_UPDATE_ELEM, key, value.to_vec()).map(drop)
    }

    pub(super) fn remove(&self, key: u32) -> io::Result<()> {
        let [key_0, key_1] = address(&raw const key);
        // SAFETY: the kernel only reads the key, which has the map's size.
        unsafe { call(MAP_DELETE_ELEM, &mut [number(&self.descriptor), 0, key_0, key_1]).map(drop) }
    }

    fn element(&self, command: c_long, key: u32, mut value: Vec<u8>) -> io::Result<Vec<u8>> {
        value.resize(self.value_bytes, 0);
        let ([key_0, key_1], [value_0, value_1]) = (address(&raw const key), address(value.as_mut_ptr()));
        // SAFETY: the key and the value have the map's sizes.
        unsafe { call(command, &mut [number(&self.descriptor), 0, key_0, key_1, value_0, value_1])? };
        Ok(value)
    }
}
