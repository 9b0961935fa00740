//! VMs that write random data and know the expected content of their disks.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use landfall_kit::volume::Volume;
use landfall_replica::folder::Manifest;

use crate::machine::{Disk, Machine, image, path, uuid};

pub struct Guest<'a> {
    pub machine: Machine<'a>,
    disks: BTreeMap<&'static str, Vec<u8>>,
    writes: u64,
}

impl<'a> Guest<'a> {
    /// Starts `machine` with `mibs` MiB of data: on `volume`, or else in an image.
    pub fn start(machine: Machine<'a>, mibs: u64, volume: Option<&Volume>) -> Self {
        let mut guest = Self { machine, disks: BTreeMap::new(), writes: 0 };
        let file = guest.full_image("vda", mibs);
        match volume {
            Some(Volume { device, .. }) => {
                image(&["convert", "-n", "-t", "none", "-O", "raw", path(&file), device]);
                let source = format!("<driver name='qemu' type='raw' cache='none'/><source dev='{device}'/>");
                guest
                    .machine
                    .define(&[], &format!("<disk type='block'>{source}<target dev='vda' bus='virtio'/></disk>"));
            }
            None => guest.machine.define(&[Disk::of("vda", &file)], ""),
        }
        guest.machine.start();
        guest
    }

    /// Returns new random data, which is also written to the file `noise`.
    fn noise(&mut self, mibs: u64) -> Vec<u8> {
        self.writes += 1;
        let mut noise = vec![0; (mibs << 20) as usize];
        blake3::Hasher::new().update(&self.writes.to_le_bytes()).finalize_xof().fill(&mut noise);
        fs::write(self.machine.folder.join("noise"), &noise).unwrap();
        noise
    }

    fn full_image(&mut self, target: &'static str, mibs: u64) -> PathBuf {
        let noise = self.noise(mibs);
        self.disks.insert(target, noise);
        let file = self.machine.folder.join(format!("{target}.qcow2"));
        image(&["convert", "-f", "raw", "-O", "qcow2", path(&self.machine.folder.join("noise")), path(&file)]);
        file
    }

    /// Overwrites the start of the first disk.
    pub fn write(&mut self, mibs: u64) {
        let noise = self.noise(mibs);
        self.disks.get_mut("vda").unwrap()[..noise.len()].copy_from_slice(&noise);
        self.machine.io("vda", &format!("write -s {} 0 {mibs}M", path(&self.machine.folder.join("noise"))));
    }

    /// Attaches a second disk, which is full of data.
    pub fn attach(&mut self, mibs: u64) {
        let file = self.full_image("vdb", mibs);
        self.virsh(&["attach-disk", &self.machine.name, path(&file), "vdb", "--subdriver", "qcow2", "--persistent"]);
    }

    /// Enlarges the disk `target`.
    pub fn grow(&mut self, target: &str, mibs: u64) {
        self.disks.get_mut(target).unwrap().resize((mibs << 20) as usize, 0);
        self.virsh(&["blockresize", &self.machine.name, target, &format!("{mibs}M")]);
    }

    /// libvirt refuses these while the job of a cycle is open.
    fn virsh(&self, command: &[&str]) {
        landfall_kit::process::eventually(crate::stage::LONG, command[0], || self.machine.host.try_virsh(command));
    }

    /// Returns a predicate that checks whether the newest point in `storage` has the current content.
    pub fn arrival(&self, storage: &Path) -> impl Fn() -> bool + use<> {
        let wanted: Vec<_> = self.disks.values().map(|data| blake3::hash(data)).collect();
        let manifest = storage.join(uuid(&self.machine.name)).join("manifest");
        move || {
            let newest = Manifest::load(&manifest).unwrap().and_then(|mut manifest| manifest.points.pop());
            newest.is_some_and(|point| wanted.iter().all(|hash| point.disks.iter().any(|disk| *hash == disk.root.0)))
        }
    }

    /// Whether `folder` has an export of the present content.
    pub fn is_exported_in(&self, folder: &Path) -> bool {
        self.disks.iter().all(|(target, data)| fs::read(folder.join(format!("{target}.raw"))).unwrap() == *data)
    }
}
