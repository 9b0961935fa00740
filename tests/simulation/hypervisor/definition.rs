//! A VM's definition and its two stored forms: the `machine` disk, and the XML that is saved when the VM leaves a host.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use landfall_kit::ledger::Disks;
use landfall_proto::id::VmId;
use landfall_replica::image::{Image, ImageFormat};
use landfall_vm::launching::MACHINE_DISK;

use super::images::{self, DISK_BYTES};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Definition {
    pub id: VmId,
    pub name: String,
    /// The image of each target.
    pub disks: BTreeMap<String, PathBuf>,
    /// Whether the VM starts when its host boots, provided that it is a primary there.
    pub autostart: bool,
}

fn between<'a>(text: &'a str, before: &str, after: &str) -> Option<&'a str> {
    Some(text.split_once(before)?.1.split_once(after)?.0)
}

impl Definition {
    pub fn has(&self, path: &Path) -> bool {
        self.disks.values().any(|own| own == path)
    }

    pub fn read(&self) -> Result<Disks, String> {
        self.disks.iter().map(|(target, path)| images::disk(path, target)).collect()
    }

    pub fn xml(&self) -> String {
        let disk = |(target, path): (&String, &PathBuf)| {
            format!(
                "<disk type='file' device='disk'><source file='{}'/><target dev='{target}'/></disk>",
                path.display()
            )
        };
        let Self { id, name, autostart, .. } = self;
        let disks: Vec<String> = self.disks.iter().map(disk).collect();
        let disks = disks.concat();
        format!(
            "<domain autostart='{autostart}'><name>{name}</name><uuid>{id}</uuid><devices>{disks}</devices></domain>"
        )
    }

    pub fn from_xml(xml: &str) -> Option<Self> {
        let disk = |disk| Some((between(disk, "dev='", "'")?.to_owned(), between(disk, "file='", "'")?.into()));
        Some(Self {
            id: between(xml, "<uuid>", "<")?.parse().ok()?,
            name: between(xml, "<name>", "<")?.to_owned(),
            disks: xml.split("<disk ").skip(1).map(disk).collect::<Option<_>>()?,
            autostart: between(xml, "autostart='", "'")? == "true",
        })
    }

    /// Returns the `machine` disk in `folder`, and rewrites it if the definition has changed.
    pub fn machine_disk(&self, folder: &Path) -> Image {
        let (path, mut bytes) = (folder.join(format!("{}.{MACHINE_DISK}", self.id)), self.xml().into_bytes());
        let written = folder.join(format!("{}.written", self.id));
        if !fs::read(&written).is_ok_and(|known| known == bytes) {
            fs::write(written, &bytes).unwrap();
            bytes.resize(DISK_BYTES as usize, 0);
            fs::write(&path, bytes).unwrap();
        }
        Image { target: MACHINE_DISK.parse().unwrap(), path, format: ImageFormat::Raw, bytes: DISK_BYTES }
    }

    pub fn from_machine_disk(path: &Path) -> Option<Self> {
        Self::from_xml(&String::from_utf8_lossy(&images::bytes(path).ok()?[..4096]))
    }
}
