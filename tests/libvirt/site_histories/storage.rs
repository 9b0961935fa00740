//! The kinds of storage for the user's disks. Each disk is identified by the name that `qemu-img` opens.

use std::fs;
use std::path::{Path, PathBuf};

use landfall_kit::ledger::Content;
use landfall_kit::volume::Volume;

use super::History;
use super::file_checks::Own;
use super::files::{STRIPE, blank};
use super::world::IMAGES;
use crate::clustering::{Ceph, disk, has_debian_packages};
use crate::machine::path;

const TEST: &str = "volumes in random histories";

#[derive(Clone, Copy, PartialEq)]
pub enum Kind {
    Qcow2,
    Raw,
    Block,
    Ceph,
}

impl Kind {
    pub fn of(file: &Path) -> Self {
        match path(file) {
            name if name.starts_with("rbd:") => Self::Ceph,
            name if name.starts_with("/dev/loop") => Self::Block,
            _ if file.extension().is_some_and(|ending| ending == "raw") => Self::Raw,
            _ => Self::Qcow2,
        }
    }

    fn format(self) -> &'static str {
        if self == Self::Qcow2 { "qcow2" } else { "raw" }
    }
}

#[derive(Default)]
pub struct Storage<'a> {
    /// The number of disks created so far.
    count: usize,
    volumes: Vec<Volume>,
    /// The first site's Ceph cluster, started when a disk first needs it.
    ceph: Option<Ceph<'a>>,
}

impl Storage<'_> {
    /// Returns the XML element for `file` as the disk `target`.
    pub fn element(&self, file: &Path, target: &str) -> String {
        match Kind::of(file) {
            Kind::Ceph => self.ceph.as_ref().unwrap().disk(path(file).split(['/', ':']).nth(2).unwrap(), target),
            Kind::Block => disk("block", "raw", &format!("<source dev='{}'/>", file.display()), target),
            kind => disk("file", kind.format(), &format!("<source file='{}'/>", file.display()), target),
        }
    }
}

impl History<'_> {
    /// Creates a user's disk: blank, or an overlay with the content of its base.
    pub(super) fn image(&mut self, host: usize, base: Option<&Path>) -> (PathBuf, Content) {
        self.storage.count += 1;
        let name = self.storage.count.to_string();
        let file = match base {
            Some(base) => {
                let file = format!("{IMAGES}/{name}.qcow2");
                let words = ["create", "-f", "qcow2", "-F", Kind::of(base).format(), "-b", path(base), &file];
                self.world.host(host).run("qemu-img", &words);
                file.into()
            }
            None => self.blank_disk(host, &name),
        };
        let content = self.world.read(host, &file).unwrap().content;
        self.own.insert(self.world.place(host, &file), Own { content: content.clone(), hash: None });
        (file, content)
    }

    fn blank_disk(&mut self, host: usize, name: &str) -> PathBuf {
        let world = self.world;
        let raw = world.host(host).folder().join("blank.raw");
        fs::write(&raw, blank()).unwrap();
        let kinds = [Kind::Qcow2, Kind::Qcow2, Kind::Raw, Kind::Block, Kind::Ceph];
        let kind = kinds[self.aside(kinds.len())];
        if kind == Kind::Ceph && self.is_whole && world.side_of(host) == 0 && has_debian_packages(TEST, &Ceph::PACKAGES)
        {
            let hosts = &world.site.hosts()[..world.hosts_of(0).count()];
            self.storage.ceph.get_or_insert_with(|| Ceph::start(&world.site, hosts)).volume(name, &raw, "vda");
            return world.on_ceph(name);
        }
        if [Kind::Block, Kind::Ceph].contains(&kind)
            && let Some(volume) = Volume::new(TEST, STRIPE as u64)
        {
            let device = PathBuf::from(&volume.device);
            fs::write(&device, blank()).unwrap();
            self.storage.volumes.push(volume);
            return device;
        }
        let file = format!("{IMAGES}/{name}.{}", kind.format());
        world.host(host).run("qemu-img", &["convert", "-O", kind.format(), path(&raw), &file]);
        file.into()
    }
}
