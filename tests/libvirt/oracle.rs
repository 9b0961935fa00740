//! Records every state of a VM's disks, and compares recovery points with those states byte for byte.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;

use landfall_kit::process::{Cluster, eventually};

use crate::machine::{Machine, path};
use crate::stage::{LONG, MAIL};

pub const MIB: usize = 1 << 20;

/// The current disk contents, and the hashes of their states since the last checked point.
#[derive(Default)]
pub struct Oracle {
    disks: BTreeMap<String, Vec<u8>>,
    states: Vec<BTreeMap<String, blake3::Hash>>,
    checked: u64,
    writes: u8,
}

impl Oracle {
    /// Records that a disk was added or extended with zeroes. A size of 0 means that it was removed.
    pub fn resize(&mut self, disk: &str, bytes: usize) {
        self.disks.entry(disk.to_owned()).or_default().resize(bytes, 0);
        self.disks.retain(|_, content| !content.is_empty());
        self.record();
    }

    /// Records that a disk was shrunk to `bytes` and enlarged again.
    pub fn cut(&mut self, disk: &str, bytes: usize) {
        self.disks.get_mut(disk).expect("a disk")[bytes..].fill(0);
        self.record();
    }

    /// Durably writes the next block of `disk`, working backwards from the end.
    pub fn write(&mut self, machine: &Machine<'_>, disk: &str) {
        self.writes = self.writes % 255 + 1;
        let content = self.disks.get_mut(disk).expect("a disk");
        let at = content.len() - 4096 - usize::from(self.writes) * 17 * 4096 % content.len();
        machine.write(disk, self.writes, &format!("-f {at} 4096"));
        content[at..at + 4096].fill(self.writes);
        self.record();
    }

    /// Discards the last quarter of `disk`, which then reads as zeroes.
    pub fn discard(&mut self, machine: &Machine<'_>, disk: &str) {
        let content = self.disks.get_mut(disk).expect("a disk");
        let from = content.len() / 4 * 3;
        machine.io(disk, &format!("write -z -u -f {from} {}", content.len() - from));
        content[from..].fill(0);
        self.record();
    }

    /// Writes the first block of `disk` in its raw `image`, bypassing QEMU.
    pub fn write_image(&mut self, image: &str, disk: &str) {
        self.writes = self.writes % 255 + 1;
        let block = &mut self.disks.get_mut(disk).expect("a disk")[..4096];
        block.fill(self.writes);
        let mut file = fs::OpenOptions::new().write(true).open(image).expect("an image");
        file.write_all(block).and_then(|()| file.sync_all()).expect("an image");
        self.record();
    }

    /// Returns the last checked point and the current disk contents.
    pub fn present(&self) -> (u64, BTreeMap<String, Vec<u8>>) {
        (self.checked, self.disks.clone())
    }

    /// Records that the VM was restored to an earlier content.
    pub fn restored(&mut self, disks: BTreeMap<String, Vec<u8>>) {
        self.disks = disks;
        self.record();
    }

    fn record(&mut self) {
        self.states.push(self.disks.iter().map(|(disk, content)| (disk.clone(), blake3::hash(content))).collect());
    }

    /// Checks each new point until one matches the current content. No point may be older than its predecessor.
    #[track_caller]
    pub fn wait_for_matching_point(&mut self, at: &Cluster, after: &str) {
        eventually(LONG, &format!("the present content after {after}"), || {
            let points = at.first().try_cli(["point", "list", MAIL]).map_err(|failure| failure.to_string())?;
            let numbers = points.as_array().into_iter().flatten().filter_map(|point| point["point"].as_u64());
            for point in numbers.filter(|point| *point > self.checked).collect::<Vec<_>>() {
                let found = exported(at, point)?;
                let place = self.states.iter().position(|state| *state == found);
                self.states.drain(
                    ..place.unwrap_or_else(|| panic!("after {after}: point {point} matches no recorded disk state")),
                );
                self.checked = point;
            }
            if self.states.len() == 1 { Ok(()) } else { Err(format!("point {}", self.checked)) }
        });
    }
}

/// The hash of each disk in a point.
pub fn exported(at: &Cluster, point: u64) -> Result<BTreeMap<String, blake3::Hash>, String> {
    let folder = tempfile::tempdir_in(at.folder()).unwrap();
    let export = ["point", "export", MAIL, path(folder.path()), "--point", &point.to_string()];
    at.first().try_cli(export).map_err(|failure| failure.to_string())?;
    let hash =
        |disk: &str| Some((disk.to_owned(), blake3::hash(&fs::read(folder.path().join(format!("{disk}.raw"))).ok()?)));
    Ok(["vda", "vdb", "vdc"].into_iter().filter_map(hash).collect())
}
