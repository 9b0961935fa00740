//! The contents of a history's disks, and the images in replica storage that count as preserving them.
//!
//! Each write has a number, and a block on the disk that no other write has. So a disk's content is a set of numbers.

use std::fs;
use std::path::{Path, PathBuf};

use landfall_kit::ledger::{Content, Disks};
use landfall_kit::process::Node;
use landfall_replica::folder::Manifest;

use super::world::World;
use crate::machine::{path, uuid};

pub const BLOCK: usize = 4096;
/// A disk consists of stripes, each of which has a block for every number. It grows by one stripe.
pub const STRIPE: usize = 512 * BLOCK;

/// A guest for the first block: it sleeps until the power button is pressed, and then switches its machine off.
#[rustfmt::skip]
const GUEST: [u8; 43] = [
    // The port of the power management, from the PCI configuration of the PIIX4.
    0x66, 0xb8, 0x40, 0x0b, 0x00, 0x80, 0xba, 0xf8, 0x0c, 0x66, 0xef, 0xb2, 0xfc, 0xed, 0x24, 0xc0, 0x89, 0xc2,
    // Enables the button.
    0x42, 0x42, 0xb8, 0x00, 0x01, 0xef, 0x4a, 0x4a,
    // Halts until its status is set.
    0xfb, 0xf4, 0xed, 0xf6, 0xc4, 0x01, 0x74, 0xf8,
    // Enters the sleep state "off".
    0x83, 0xc2, 0x04, 0xb8, 0x00, 0x20, 0xef, 0xeb, 0xfe,
];

/// Returns a blank raw disk.
pub fn blank() -> Vec<u8> {
    let mut disk = vec![0; STRIPE];
    disk[..GUEST.len()].copy_from_slice(&GUEST);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    disk
}

/// The byte that the write `number` fills its block with.
pub fn pattern(number: usize) -> u8 {
    (number % 255 + 1) as u8
}

/// Returns the writes in a raw image, or an error if it contains other data.
pub fn decode(raw: &Path) -> Result<Content, String> {
    let disk = fs::read(raw).map_err(|error| error.to_string())?;
    if disk.get(..BLOCK) != Some(&blank()[..BLOCK]) {
        return Err("its first block is damaged".to_owned());
    }
    let written = disk.chunks(BLOCK).enumerate().skip(1).filter(|(_, block)| **block != [0; BLOCK]);
    let write = |(at, block): (usize, &[u8])| {
        let number = at % (STRIPE / BLOCK);
        if block == [pattern(number); BLOCK] {
            Ok(number)
        } else {
            Err(format!("block {at} has content that was never written"))
        }
    };
    written.map(write).collect()
}

/// Returns the disks of `vm` that `point export` writes with these `options`, or its error message.
pub(super) fn exported(node: &Node, vm: &str, options: &[&str]) -> Result<Disks, String> {
    let folder = tempfile::tempdir().unwrap();
    let answer = node.call([&["point", "export", &uuid(vm), path(folder.path())], options].concat());
    if answer.code != Some(0) {
        return Err(answer.stderr);
    }
    let mut disks = Disks::new();
    for file in fs::read_dir(folder.path()).unwrap().map(|file| file.unwrap().path()) {
        let target = file.file_stem().unwrap().to_str().unwrap();
        if target.starts_with("vd") {
            disks.insert(target.to_owned(), decode(&file)?);
        }
    }
    Ok(disks)
}

/// The images of runs, branches and listed points in the storage of `host`, by that host's paths.
pub(super) fn kept_images(world: &World, host: usize) -> Vec<PathBuf> {
    let (mut runs, mut points, mut folders) = (Vec::new(), Vec::new(), vec![world.node(host).storage_path()]);
    while let Some(folder) = folders.pop() {
        let manifest = Manifest::load(&world.within(host, &folder).join("manifest")).ok().flatten();
        let listed = manifest.iter().flat_map(|manifest| &manifest.points).flat_map(|point| &point.disks);
        points.extend(listed.filter(|disk| disk.file.starts_with("vd")).map(|disk| folder.join(&disk.file)));
        for entry in fs::read_dir(world.within(host, &folder)).into_iter().flatten().flatten() {
            let name = entry.file_name().into_string().unwrap();
            // A file whose name starts with a dot is being created or removed.
            if entry.path().is_dir() && !name.starts_with('.') {
                folders.push(folder.join(name));
            } else if folder.ends_with("images") && name.starts_with("vd") {
                runs.push(folder.join(name));
            }
        }
    }
    [runs, points].concat()
}
