//! The disks of simulated guests: tiny real images, raw or qcow2. A guest fills its disk block by block, and each block
//! contains the number of its write. A block in the middle never changes and holds the disk's serial number, like a
//! file system's UUID. The rest repeats that number. For busy guests it is random data ("noise") instead, which is
//! replaced every few writes.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::FutureExt;
use imago::qcow2::Qcow2;
use imago::{FormatAccess, FormatDriverBuilder, PermissiveImplicitOpenGate};
use landfall_kit::ledger::Content;
use landfall_kit::sim::WALL_START;
use landfall_replica::image::{Image, ImageFormat, Readable, Source, qcow2};

/// Small enough to be read without extra threads.
pub const DISK_BYTES: u64 = 128 << 10;
const BLOCK: usize = 128;
const SERIAL_AT: usize = DISK_BYTES as usize / 2;
const NOISE_AT: usize = SERIAL_AT + (8 << 10);

/// The number of writes after which a busy guest replaces its noise. Set this before creating the first disk.
pub static NOISE_EVERY: OnceLock<usize> = OnceLock::new();

/// Maps `offset` to a position in the image. A busy guest's halves are swapped, so that its noise fills a batch that
/// ends mid-disk.
fn place(offset: usize) -> usize {
    if NOISE_EVERY.get().is_some() { offset ^ SERIAL_AT } else { offset }
}

/// Returns the second half of the disk `serial` after the given number of `writes`.
fn second_half(serial: [u8; 8], writes: usize) -> Vec<u8> {
    let mut half = serial.repeat(SERIAL_AT / 8);
    if let Some(every) = NOISE_EVERY.get() {
        let mut noise = blake3::Hasher::new().update(&serial).update(&(writes / every).to_le_bytes()).finalize_xof();
        noise.fill(&mut half[NOISE_AT - SERIAL_AT..]);
    }
    half
}
/// The write number for data outside any VM's history: writes of a test failover, or a torn read.
pub const FOREIGN: usize = u32::MAX as usize;

pub fn image(target: &str, path: PathBuf) -> Image {
    let format = if qcow2::is_qcow2(&path).unwrap_or(false) { ImageFormat::Qcow2 } else { ImageFormat::Raw };
    Image { target: target.parse().unwrap(), path, format, bytes: DISK_BYTES }
}

/// Makes a raw image without writes.
pub fn create(path: &Path, serial: u64, now: Duration) {
    let half = second_half(serial.to_le_bytes(), 0);
    let file = File::create_new(path).unwrap();
    file.set_len(DISK_BYTES).unwrap();
    file.write_all_at(&half, place(SERIAL_AT) as u64).unwrap();
    date(path, now);
}

/// Returns the ledger's name for the disk in an image that is attached as `target`.
pub fn name(path: &Path, target: &str) -> Result<String, String> {
    let serial = u64::from_le_bytes(*bytes(path)?[place(SERIAL_AT)..].first_chunk().unwrap());
    Ok(format!("{serial:04}@{target}"))
}

/// Returns the disk's name in the ledger, and its writes.
pub fn disk(path: &Path, target: &str) -> Result<(String, Content), String> {
    Ok((name(path, target)?, read(path)?))
}

pub fn bytes(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = vec![0; DISK_BYTES as usize];
    let read = Source::open(&image("vda", path.to_owned())).and_then(|source| source.read_at(0, &mut bytes));
    read.map(|()| bytes).map_err(|refusal| refusal.message)
}

fn block(number: usize) -> Vec<u8> {
    (number as u32).to_le_bytes().repeat(BLOCK / 4)
}

/// Returns the writes in an image, or an error if no guest could have produced its content.
pub fn read(path: &Path) -> Result<Content, String> {
    let (bytes, mut content) = (bytes(path)?, Content::new());
    let [bytes, serial] = [0, SERIAL_AT].map(|half| &bytes[place(half)..][..SERIAL_AT]);
    for found in bytes.chunks(BLOCK) {
        let number = u32::from_le_bytes([found[0], found[1], found[2], found[3]]) as usize;
        if number <= content.last().copied().unwrap_or(0) || found != block(number) {
            break;
        }
        content.insert(number);
    }
    let rest = &bytes[content.len() * BLOCK..];
    if rest == vec![0; rest.len()] && serial == second_half(*serial.first_chunk().unwrap(), content.len()) {
        return Ok(content);
    }
    Err(format!("nobody wrote what {} has after its block {}", path.display(), content.len()))
}

/// Whether a disk with `content` has space for another write.
pub fn has_space(content: &Content) -> bool {
    (content.len() + 1) * BLOCK < SERIAL_AT
}

/// Stores the write `number` in the block `index`.
pub fn write(path: &Path, index: usize, number: usize, now: Duration) {
    if NOISE_EVERY.get().is_some_and(|every| (index + 1).is_multiple_of(*every)) {
        let serial = *bytes(path).unwrap()[place(SERIAL_AT)..].first_chunk().unwrap();
        write_at(path, place(SERIAL_AT) as u64, &second_half(serial, index + 1));
    }
    write_at(path, place(index * BLOCK) as u64, &block(number));
    date(path, now);
}

fn write_at(path: &Path, offset: u64, block: &[u8]) {
    if qcow2::is_qcow2(path).unwrap() {
        let written = async {
            let builder = Qcow2::<imago::file::File>::builder_path(path).write(true);
            let image = FormatAccess::new(builder.open(PermissiveImplicitOpenGate::default()).await?);
            image.write(block, offset).await?;
            image.flush().await
        };
        // The library does its IO within the poll.
        Box::pin(tokio::task::unconstrained(written)).now_or_never().unwrap().unwrap();
    } else {
        File::options().write(true).open(path).unwrap().write_all_at(block, offset).unwrap();
    }
}

/// Copies a disk into a raw image.
pub fn copy(from: &Path, to: &Path, now: Duration) -> Result<(), String> {
    fs::write(to, bytes(from)?).map_err(|error| error.to_string())?;
    date(to, now);
    Ok(())
}

/// Replaces the image at `path` with a raw one that has `bytes`.
pub fn overwrite(path: &Path, bytes: &[u8], now: Duration) {
    fs::write(path, bytes).unwrap();
    date(path, now);
}

/// Sets the modification time, from which the agent learns when the guest last wrote.
fn date(path: &Path, now: Duration) {
    let time = UNIX_EPOCH + Duration::from_millis(WALL_START.0) + now;
    File::open(path).unwrap().set_modified(time).unwrap();
}
