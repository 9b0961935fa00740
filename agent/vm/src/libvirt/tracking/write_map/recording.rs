//! Starts, reads and stops the kernel's recording of one device. Performs blocking I/O.
//!
//! The program and its maps are pinned, so they need no process and last until the host reboots.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::bpf::{self, Map};
use super::program::{self, COARSE_SHIFT, FINE_CELLS, Fields, PAGE_SHIFT, SECTORS, SHIFT};
use crate::libvirt::tracking::device::Device;

/// Where the program and the map of devices are pinned. A program with another layout needs other file names.
const PINS: &str = "/sys/fs/bpf/landfall";
const PROGRAM_PIN: &str = "program-1";
const DEVICES_PIN: &str = "devices-1";
const TRACEPOINT: &str = "/sys/kernel/tracing/events/block/block_bio_queue";

const DEVICES_MAX: u32 = 4096;
const PAGE_BYTES: u32 = 8 << PAGE_SHIFT;
/// A fine cell has at least 2^this sectors, which is 1 MiB.
const SHIFT_MIN: u32 = 11;
/// Cells grow so that a device has at most this many, which take 32 MiB.
const FINE_CELLS_MAX: u64 = 1 << 22;
/// How long to wait for a moment in which a device has no write in flight.
const QUIET_TIMEOUT: Duration = Duration::from_secs(1);

/// A range of a device that was written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Write {
    pub bytes: Range<u64>,
    /// Exceeds every position that was read before the range's last write.
    pub position: u64,
}

/// The recording of one device. It is valid only in the boot in which it started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Recording {
    device: Device,
    /// The ID of the device's array.
    pages: u32,
    /// The sectors that the kernel had counted before.
    earlier_sectors: u64,
}

impl Recording {
    /// Starts to record `device`, which ends any earlier recording of it.
    pub(super) fn start(device: Device) -> io::Result<Self> {
        let devices = load_program()?;
        let shift = SHIFT_MIN.max(device.sectors.div_ceil(FINE_CELLS_MAX).next_power_of_two().ilog2());
        let fine_cells = device.sectors.div_ceil(1 << shift);
        let cells = fine_cells + fine_cells.div_ceil(1 << COARSE_SHIFT);
        let pages = Map::array(1 + cells.div_ceil(1 << PAGE_SHIFT) as u32, PAGE_BYTES)?;
        let mut header = [0; 3];
        (header[SHIFT], header[FINE_CELLS]) = (shift.into(), fine_cells);
        pages.set(0, header.map(u64::to_ne_bytes).as_flattened())?;
        devices.set(key(device), &pages.descriptor.as_raw_fd().to_ne_bytes())?;
        let recording = Self { device, pages: pages.id, earlier_sectors: 0 };
        let (_, earlier_sectors) = recording.count(&pages).inspect_err(|_| recording.stop())?;
        Ok(Self { earlier_sectors, ..recording })
    }

    /// Returns the number of sectors that were written so far.
    pub(super) fn position(&self) -> io::Result<u64> {
        Ok(words(&self.open()?, 0)?[SECTORS])
    }

    /// Returns what the kernel had counted at `position`.
    pub(super) fn counted_at(&self, position: u64) -> u64 {
        self.earlier_sectors.wrapping_add(position)
    }

    /// Returns the position, and every range that a program on this host has written up to it. Fails unless the kernel's
    /// own count shows that none is missing. `path` must name the device.
    pub(super) fn writes(&self, path: &Path) -> io::Result<(u64, Vec<Write>)> {
        if Device::at(path)? != self.device {
            return Err(io::Error::other("the device was replaced or resized"));
        }
        // A write that is still in the page cache has not passed the tracepoint.
        File::open(path)?.sync_all()?;
        let pages = self.open()?;
        let (recorded, unrecorded) = self.count(&pages)?;
        if unrecorded != self.earlier_sectors {
            return Err(io::Error::other("the recorded writes differ from the kernel's count"));
        }
        let (header, mut writes) = (words(&pages, 0)?, Vec::new());
        for page in 1..pages.entries {
            let cells = (u64::from(page - 1) << PAGE_SHIFT..).zip(words(&pages, page)?);
            for (cell, position) in cells.filter(|(_, position)| *position > 0) {
                let (number, cell_bytes) = match cell.checked_sub(header[FINE_CELLS]) {
                    None => (cell, 512 << header[SHIFT]),
                    Some(coarse) => (coarse, 512 << header[SHIFT] << COARSE_SHIFT),
                };
                let bytes = number * cell_bytes..self.device.bytes().min((number + 1) * cell_bytes);
                writes.push(Write { bytes, position });
            }
        }
        Ok((recorded, writes))
    }

    /// Ends the recording and frees its memory, unless another has replaced it.
    pub(super) fn stop(&self) {
        if self.open().is_ok() {
            _ = pinned_devices().and_then(|devices| devices.remove(key(self.device)));
        }
    }

    fn open(&self) -> io::Result<Map> {
        match pinned_devices().and_then(|devices| devices.get(key(self.device))) {
            Ok(id) if id == self.pages.to_ne_bytes() => Map::with_id(self.pages),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Err(io::Error::other("the recording was interrupted")),
        }
    }

    /// Returns the recorded sectors, and by how many the kernel's count exceeds them.
    ///
    /// The program counts a request when it is queued, and the kernel when it is complete. A queued request is not in
    /// flight at once, so two readings without a request in flight must agree.
    fn count(&self, pages: &Map) -> io::Result<(u64, u64)> {
        let (deadline, mut previous) = (Instant::now() + QUIET_TIMEOUT, None);
        while Instant::now() < deadline {
            let recorded = words(pages, 0)?[SECTORS];
            let (is_writing, written) = (self.device.is_writing()?, self.device.written_sectors()?);
            if !is_writing && words(pages, 0)?[SECTORS] == recorded {
                let difference = written.wrapping_sub(recorded);
                if previous.replace(difference) == Some(difference) {
                    return Ok((recorded, difference));
                }
            }
            std::thread::sleep(Duration::from_micros(200));
        }
        Err(io::Error::new(io::ErrorKind::TimedOut, "the writes never paused, so they could not be counted"))
    }
}

/// Returns the device's number as the kernel has it internally.
fn key(device: Device) -> u32 {
    device.major << 20 | device.minor
}

fn words(pages: &Map, page: u32) -> io::Result<Vec<u64>> {
    Ok(pages.get(page)?.as_chunks().0.iter().copied().map(u64::from_ne_bytes).collect())
}

fn pinned_devices() -> io::Result<Map> {
    Map::pinned(&Path::new(PINS).join(DEVICES_PIN))
}

/// Loads the program unless it runs already, and returns its map of devices.
fn load_program() -> io::Result<Map> {
    let pins = Path::new(PINS);
    let explain =
        |what: String| move |error: io::Error| io::Error::new(error.kind(), format!("cannot {what}: {error}"));
    fs::create_dir_all(pins).map_err(explain(format!("create {PINS}")))?;
    // The hooks of several VMs run at once, and a second program would count each request twice.
    let lock = File::open(pins)?;
    lock.lock()?;
    if pins.join(PROGRAM_PIN).exists() {
        return pinned_devices();
    }
    let read = |name: &str| {
        fs::read_to_string(Path::new(TRACEPOINT).join(name)).map_err(explain(format!("read {TRACEPOINT}")))
    };
    let unknown_format = || io::Error::other(format!("{TRACEPOINT} has an unknown format"));
    let fields = Fields::parse(&read("format")?).ok_or_else(unknown_format)?;
    let tracepoint = read("id")?.trim().parse().map_err(|_| unknown_format())?;
    let load = || {
        let devices = Map::of_arrays(DEVICES_MAX, &Map::array(1, PAGE_BYTES)?)?;
        let program = bpf::attach(&program::assemble(fields, devices.descriptor.as_raw_fd()), tracepoint)?;
        _ = fs::remove_file(pins.join(DEVICES_PIN));
        bpf::pin(&devices.descriptor, &pins.join(DEVICES_PIN))?;
        bpf::pin(&program, &pins.join(PROGRAM_PIN)).map(|()| devices)
    };
    load().map_err(explain("load a BPF program".to_owned()))
}
