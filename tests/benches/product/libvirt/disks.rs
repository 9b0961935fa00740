//! Disks of random bytes or of text, and writes to them through the VM's device.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::job::Job;
use crate::machine::{Machine, image, path};

pub const MIB: u64 = 1 << 20;
pub const GIB: u64 = 1 << 30;
/// How many blocks [`scatter`] writes.
pub const WRITES: u64 = 1000;
const BLOCK: u64 = 4096;
/// Keeps the one argument of `virsh` below the kernel's limit of 128 KiB.
const WRITES_PER_CALL: usize = 250;

/// What a disk is filled with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Data {
    Random,
    /// Every other MiB is text: words in random order, which compress to a third.
    HalfText,
}

/// As many bytes of text as there are `random` ones.
fn text(random: &[u8]) -> Vec<u8> {
    let words: Vec<&str> = include_str!("../../../../ARCHITECTURE.md").split_whitespace().collect();
    let mut text = String::with_capacity(random.len() + 100);
    for pair in random.as_chunks().0 {
        text += words[usize::from(u16::from_le_bytes(*pair)) % words.len()];
        text += " ";
        if text.len() >= random.len() {
            break;
        }
    }
    text.as_bytes()[..random.len()].to_vec()
}

/// Makes a sparse file of `bytes` with data in `ranges`. The same `seed` gives the same data.
pub fn fill(file: &Path, bytes: u64, ranges: impl IntoIterator<Item = Range<u64>>, seed: &str, data: Data) {
    let file = File::create(file).expect("a folder of the bench");
    let mut words = None;
    let mut random = blake3::Hasher::new().update(seed.as_bytes()).finalize_xof();
    for range in ranges {
        for at in range.clone().step_by(MIB as usize) {
            let mut piece = vec![0; MIB.min(range.end - at) as usize];
            random.fill(&mut piece);
            if data == Data::HalfText && at / MIB % 2 == 1 {
                // No extent is long enough to gain by the repetition.
                piece = words.get_or_insert_with(|| text(&piece)).clone();
            }
            file.write_all_at(&piece, at).expect("room for a disk");
        }
    }
    file.set_len(bytes).expect("a file system for files of this size");
}

/// Makes a qcow2 disk of `bytes` with data in `ranges`.
pub fn make(machine: &Machine<'_>, bytes: u64, ranges: impl IntoIterator<Item = Range<u64>>, data: Data) -> PathBuf {
    let (raw, disk) = (machine.folder.join("vda.raw"), machine.folder.join("vda.qcow2"));
    fill(&raw, bytes, ranges, "disk", data);
    image(&["convert", "-f", "raw", "-O", "qcow2", path(&raw), path(&disk)]);
    fs::remove_file(raw).expect("a folder of the bench");
    disk
}

/// Makes a qcow2 disk of `bytes` without holes.
pub fn make_full(machine: &Machine<'_>, bytes: u64) -> PathBuf {
    make(machine, bytes, Some(0..bytes), Data::Random)
}

/// Writes `bytes` of new data at each of `places`.
pub fn write(machine: &Machine<'_>, places: &[u64], bytes: u64, data: Data) {
    let folder = tempfile::tempdir_in(&machine.folder).expect("a folder of the bench");
    let command = |at: &u64| {
        let file = folder.path().join(at.to_string());
        fill(&file, bytes, Some(0..bytes), &format!("{bytes} at {at}"), data);
        let device = "/machine/peripheral/virtio-disk0/virtio-backend";
        let write = format!("qemu-io -d {device} \"write -q -s {} {at} {bytes}\"", file.display());
        format!("qemu-monitor-command {} --hmp '{write}';", machine.name)
    };
    for some in places.chunks(WRITES_PER_CALL) {
        machine.host.virsh(&[&some.iter().map(command).collect::<String>()]);
    }
}

/// Writes blocks that are evenly spread over a disk of `bytes`, other ones in each `turn`; returns where.
pub fn scatter(machine: &Machine<'_>, bytes: u64, turn: u64) -> Vec<u64> {
    let places: Vec<u64> = (0..WRITES).map(|number| (bytes / BLOCK / WRITES * number + turn) * BLOCK).collect();
    write(machine, &places, BLOCK, Data::Random);
    places
}

/// Flushes QEMU's caches, so that the guest's own I/O is not counted in a measurement.
pub fn flush(machine: &Machine<'_>) {
    machine.begin(&Job::of(&["vda"]));
    machine.end();
}
