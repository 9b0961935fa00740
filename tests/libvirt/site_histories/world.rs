//! The two sites of a history, and what libvirt and the agents show of their VMs.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use landfall_kit::ledger::{Content, Disks};
use landfall_kit::process::{Cluster, Node, eventually, pair_both_ways};
use serde_json::Value;

use super::file_checks::File;
use super::files;
use super::storage::Kind;
use crate::machine::{path, uuid};
use crate::site::{Host, Site, Users, outcome};
use crate::stage::{LONG, P_CAP, R_CAP, cluster_builder};

/// Each host has its own.
pub const IMAGES: &str = "/var/lib/libvirt/images";
/// The name prefix of the helper domains through which Landfall opens a volume.
pub const HELPER: &str = "landfall-helper-";
/// The size of a storage location that is not full. Only written data uses memory.
const SPACE: &str = "size=8G";

/// Sites are numbered, and the VMs start at site 0. Hosts are numbered consecutively across both sites.
pub struct World {
    pub clusters: [Cluster; 2],
    pub site: Site,
}

/// A domain that runs.
#[derive(Clone, Debug)]
pub struct Running {
    pub uuid: String,
    pub host: usize,
    /// libvirt's domain ID, which changes at each start.
    pub run: String,
    pub disks: BTreeMap<String, Image>,
}

impl Running {
    pub fn is_run(&self, other: &Self) -> bool {
        self.host == other.host && self.run == other.run
    }

    pub fn contents(&self) -> Disks {
        self.disks.iter().map(|(target, image)| (target.clone(), image.content.clone())).collect()
    }
}

#[derive(Clone, Debug)]
pub struct Image {
    pub file: PathBuf,
    pub bytes: u64,
    pub content: Content,
}

/// The phase and the pending action that each site reports for each VM, by UUID.
#[derive(Debug, Default, PartialEq)]
pub struct Phases([BTreeMap<String, (String, Option<String>)>; 2]);

impl Phases {
    /// Empty if the site is lost, or does not know the VM.
    pub fn of(&self, side: usize, vm: &str) -> &str {
        self.0[side].get(&uuid(vm)).map_or("", |(phase, _)| phase)
    }

    pub fn due(&self, side: usize, vm: &str) -> Option<&str> {
        self.0[side].get(&uuid(vm))?.1.as_deref()
    }
}

/// Returns a command's output, once the node has a quorum again.
fn asked(node: &Node, line: &str) -> Value {
    eventually(LONG, line, || node.try_cli(line.split(' ')))
}

fn between<'a>(text: &'a str, before: &str, after: &str) -> Option<&'a str> {
    Some(text.split_once(before)?.1.split_once(after)?.0)
}

impl World {
    /// A spare host belongs to neither site, and has no number.
    pub fn of(names: &[&str], has_spare: bool) -> Self {
        let site = Site::of(&[names, has_spare.then_some("s1").as_slice()].concat(), Users::Qemu);
        let testing = "interval_ms = 1500\nminute_ms = 3000";
        let clusters = [("Home", P_CAP, "p"), ("Away", R_CAP, "r")]
            .map(|(name, cap, prefix)| cluster_builder(&site, name, cap, prefix).with_testing(testing).create());
        let world = Self { clusters, site };
        for number in 0..names.len() {
            let (host, storage) = (world.host(number), world.node(number).storage_path());
            host.mount_over(&storage, &["-t", "tmpfs", "-o", SPACE, "tmpfs"]);
            fs::create_dir_all(world.within(number, Path::new(IMAGES))).unwrap();
        }
        std::thread::scope(|scope| {
            for cluster in &world.clusters {
                scope.spawn(|| cluster.start_and_form());
            }
        });
        let [home, away] = &world.clusters;
        pair_both_ways(home, away);
        world
    }

    pub fn host(&self, number: usize) -> &Host {
        &self.site.hosts()[number]
    }

    pub fn side_of(&self, host: usize) -> usize {
        usize::from(self.host(host).name().starts_with('r'))
    }

    pub fn node(&self, host: usize) -> &Node {
        self.clusters[self.side_of(host)].node(self.host(host).name())
    }

    pub fn hosts(&self) -> std::ops::Range<usize> {
        0..self.clusters.iter().map(|cluster| cluster.nodes().len()).sum()
    }

    pub fn hosts_of(&self, side: usize) -> impl Iterator<Item = usize> {
        self.hosts().filter(move |host| self.side_of(*host) == side)
    }

    /// The path by which this test reaches a file of `host`.
    pub fn within(&self, host: usize, file: &Path) -> PathBuf {
        self.host(host).root().join(file.strip_prefix("/").unwrap())
    }

    /// Returns the canonical name of a disk of `host`. All hosts of a site share a volume.
    pub fn place(&self, host: usize, file: &Path) -> File {
        let is_shared = [Kind::Block, Kind::Ceph].contains(&Kind::of(file));
        (if is_shared { self.hosts_of(self.side_of(host)).next().unwrap() } else { host }, file.to_owned())
    }

    pub fn on_ceph(&self, volume: &str) -> PathBuf {
        format!("rbd:vms/{volume}:conf={}/ceph.conf", self.site.shared("ceph").display()).into()
    }

    /// The hash of all bytes of a file or volume.
    pub fn hash(&self, host: usize, file: &Path) -> blake3::Hash {
        if Kind::of(file) != Kind::Ceph {
            return blake3::hash(&fs::read(self.within(host, file)).unwrap());
        }
        let copy = self.host(host).folder().join("hashed.raw");
        self.host(host).run("qemu-img", &["convert", path(file), path(&copy)]);
        self.hash(host, &copy)
    }

    /// Removes all domains, images and Landfall state from a lost host.
    pub fn wipe(&self, number: usize) {
        let host = self.host(number);
        let node = self.node(number);
        for domain in &host.domains(&["--all", "--uuid"]) {
            host.virsh(&["undefine", domain, "--checkpoints-metadata"]);
        }
        let vms = self.site.vm_service_path(host);
        for folder in [node.data_dir(), node.storage_path(), vms, IMAGES.into()] {
            host.run("find", &[path(&folder), "-mindepth", "1", "-delete"]);
        }
    }

    /// Returns the top image that a disk's XML element names.
    fn source(&self, disk: &str) -> Option<PathBuf> {
        let source = between(disk, "<source", ">")?;
        let local = between(source, " file='", "'").or_else(|| between(source, " dev='", "'"));
        local.map(PathBuf::from).or_else(|| Some(self.on_ceph(between(source, " name='vms/", "'")?)))
    }

    /// Reads an image of `host` with `qemu-img`.
    pub fn read(&self, host: usize, file: &Path) -> Result<Image, String> {
        let raw = self.host(host).folder().join("read.raw");
        outcome(self.host(host).command("qemu-img").args(["convert", "-U", "-O", "raw"]).arg(file).arg(&raw))?;
        let content = files::decode(&raw).map_err(|why| format!("{}: {why}", file.display()))?;
        Ok(Image { file: file.to_owned(), bytes: raw.metadata().unwrap().len(), content })
    }

    /// Returns every running domain with the contents of its disks.
    pub fn running(&self) -> Result<Vec<Running>, String> {
        let mut all = Vec::new();
        for host in self.hosts() {
            for uuid in &self.host(host).try_domains(&["--uuid"])? {
                let xml = self.host(host).try_virsh(&["dumpxml", uuid])?;
                if xml.contains(&format!("<name>{HELPER}")) {
                    continue;
                }
                let run = between(&xml, " id='", "'").ok_or("it has just ended")?.to_owned();
                let mut disks = BTreeMap::new();
                for disk in xml.split("<disk ").skip(1).filter(|disk| disk.contains("device='disk'")) {
                    let found = between(disk, "<target dev='", "'").zip(self.source(disk));
                    let (target, file) = found.ok_or(disk)?;
                    disks.insert(target.to_owned(), self.read(host, &file)?);
                }
                all.push(Running { uuid: uuid.to_owned(), host, run, disks });
            }
        }
        // Otherwise a VM that has moved in the meantime would appear to run on two hosts.
        for copy in &all {
            if self.host(copy.host).try_virsh(&["domid", &copy.uuid])? != copy.run {
                return Err(format!("{} has just ended", copy.uuid));
            }
        }
        Ok(all)
    }

    pub fn phases(&self, up: [bool; 2]) -> Phases {
        let row = |vm: &Value| {
            let (text, next) = (|value: &Value| value.as_str().map(str::to_owned), &vm["next"]);
            let due = text(&next["action"]).filter(|_| next["need"] == "due" && next["site"] == "here");
            (text(&vm["uuid"]).unwrap(), (text(&vm["phase"]).unwrap(), due))
        };
        Phases([0, 1].map(|side| {
            let listed = if up[side] { asked(self.clusters[side].first(), "vm list") } else { Value::Null };
            listed.as_array().into_iter().flatten().map(row).collect()
        }))
    }

    /// Returns true if no operation is in progress at the sites that are `up`.
    pub fn is_at_rest(&self, up: [bool; 2]) -> bool {
        let has_run = |side: usize| {
            let last = self.clusters[side].first().try_cli(["site", "status", "last"]);
            last.is_ok_and(|run| run["state"] == "running")
        };
        let is_changing = |(phase, _): &(String, _)| ["leaving", "cancelling", "reversing"].contains(&phase.as_str());
        !(0..2).any(|side| up[side] && has_run(side))
            && !self.phases(up).0.iter().flat_map(BTreeMap::values).any(is_changing)
    }

    /// Fills the storage of `host`, or frees it again.
    pub fn fill(&self, host: usize, is_full: bool) {
        let storage = self.node(host).storage_path();
        // The kernel refuses a size below what is used, which may have grown meanwhile.
        eventually(LONG, "the storage to take its size", || {
            let used = self.host(host).run("df", &["-k", "--output=used", path(&storage)]);
            let full = format!("size={}k", used.split_whitespace().last().unwrap().parse::<u64>().unwrap() + 4);
            let options = format!("remount,{}", if is_full { &full } else { SPACE });
            outcome(self.host(host).command("mount").args(["-o", &options, path(&storage)]))
        });
    }

    /// Returns the first panic of each agent that panicked. The end of a log may show only the consequences.
    pub fn panics(&self) -> Vec<String> {
        let first = |host| {
            let log = self.node(host).log();
            let lines = log.lines().skip_while(|line| !line.contains(" panicked at "));
            lines.take(20).map(str::to_owned).reduce(|text, line| text + "\n" + &line)
        };
        self.hosts().filter_map(first).collect()
    }

    /// The images in all storages, for a failure's report.
    pub fn listing(&self) -> String {
        let of = |host| {
            outcome(self.host(host).command("find").arg(self.node(host).storage_path()).args(["-name", "vd*.qcow2"]))
        };
        self.hosts().map(|host| of(host).unwrap_or_else(|said| said) + "\n").collect()
    }
}
