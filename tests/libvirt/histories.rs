//! Whatever is done to a VM and its images between two cycles, the next recovery point equals its disks. The disks are
//! read by `qemu-img`, which ignores bitmaps.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use Step::*;
use landfall_kit::process::{Cluster, eventually};
use landfall_kit::rounds;
use landfall_kit::sim::SeededRandom;
use serde_json::Value;

use crate::job::Job;
use crate::machine::{Disk, Machine, image, path, xml};
use crate::oracle::exported;
use crate::site;
use crate::site::outcome;
use crate::stage::{LONG, MAIL, clusters, enable_replication, number_after, while_paused};

/// An operation on the VM or one of its disks. A step starts or stops the VM if necessary.
#[derive(Clone, Copy, Debug)]
enum Step {
    Write,
    Zero,
    Discard,
    Start,
    Stop,
    Kill,
    Save,
    FailedSave,
    /// An external snapshot, whether the VM is running or not.
    Snapshot,
    /// The top image is discarded.
    Revert,
    InternalSnapshot,
    InternalRevert,
    InternalDelete,
    /// Uses libvirt if the VM is running, and `qemu-img` otherwise.
    Commit,
    /// The backing files are merged into the top image, also by libvirt or `qemu-img`.
    Flatten,
    Copy,
    ShallowCopy,
    Grow,
    Attach,
    Detach,
    /// The two disks exchange their images.
    Swap,
    /// A backup by another program, which creates its own bitmap.
    Backup,
    /// The top image is copied aside, and copied back over itself.
    SetAside,
    Restore,
}

#[rustfmt::skip]
const STEPS: [Step; 32] = [
    Write, Write, Write, Write, Write, Zero, Discard, Start, Stop, Stop, Kill, Save, Snapshot, Snapshot, Revert,
    InternalSnapshot, InternalSnapshot, InternalRevert, InternalRevert, InternalDelete,
    Commit, Flatten, Copy, ShallowCopy, Grow, Attach, Detach, Swap, Backup, SetAside, Restore, FailedSave,
];

/// Histories in which a bitmap exists but misses writes, or in which it must be trusted (`true`). A cycle runs after
/// each.
const KNOWN: [(&[Step], bool); 17] = [
    (&[Write, Snapshot, Write, Stop], false),
    (&[Write, Commit, Write], false),
    (&[Write, Snapshot, Discard], true),
    (&[Write, Commit, Write], true),
    (&[Write, Snapshot, Write, Flatten], false),
    (&[Snapshot], true),
    (&[Write, Snapshot, Write, Flatten, Commit], false),
    (&[SetAside, Write, Stop], true),
    (&[Restore, Start], false),
    (&[Write, Save, Start], true),
    (&[Write, InternalSnapshot, Write], true),
    (&[Write], true),
    (&[Write, InternalRevert], false),
    (&[Write], true),
    (&[Write, InternalDelete, Write], true),
    (&[Write, Attach], false),
    (&[Swap], false),
];

type Content = BTreeMap<String, blake3::Hash>;

struct History<'a> {
    machine: Machine<'a>,
    random: SeededRandom,
    files: u32,
    /// The image of `vdb` while that is detached.
    detached: Option<PathBuf>,
    /// The path of an image's copy, and the path of the original.
    aside: Option<(PathBuf, PathBuf)>,
    /// Whether the two disks have swapped their original names.
    is_swapped: bool,
    /// Every earlier point that included all disks.
    past: Vec<Past>,
}

#[derive(Clone)]
struct Past {
    point: u64,
    content: Content,
    sizes: BTreeMap<String, u64>,
    is_swapped: bool,
}

fn info(file: &Path) -> Value {
    serde_json::from_str(&image(&["info", "-U", "--output=json", path(file)])).unwrap()
}

fn backing(file: &Path) -> Option<PathBuf> {
    info(file)["full-backing-filename"].as_str().map(PathBuf::from)
}

fn size(file: &Path) -> u64 {
    info(file)["virtual-size"].as_u64().unwrap()
}

fn try_image(arguments: &[&str]) -> Result<String, String> {
    outcome(Command::new("qemu-img").args(arguments))
}

impl History<'_> {
    fn below(&self, bound: u64) -> u64 {
        u64::from_le_bytes(self.random.bytes()) % bound
    }

    fn virsh(&self, verb: &str, more: &[&str]) -> Result<String, String> {
        self.machine.host.try_virsh(&[&[verb, MAIL], more].concat())
    }

    fn runs(&self) -> bool {
        self.virsh("domid", &[]).unwrap() != "-"
    }

    fn disks(&self) -> BTreeMap<String, PathBuf> {
        let listed = self.virsh("domblklist", &[]).unwrap();
        let rows = listed.lines().filter_map(|line| line.trim().split_once(' '));
        rows.map(|(target, file)| (target.to_owned(), file.trim().into())).collect()
    }

    fn file(&mut self) -> PathBuf {
        self.files += 1;
        self.machine.folder.join(format!("{}.qcow2", self.files))
    }

    /// Makes sure that the VM runs. A restored VM reactivates its images only when it is resumed.
    fn up(&self) {
        if !self.runs() {
            self.machine.start();
        }
        if self.virsh("domstate", &["--reason"]).unwrap() != "paused (user)" {
            self.virsh("resume", &[]).and_then(|_| self.virsh("suspend", &[])).unwrap();
        }
    }

    /// Makes sure that the VM is off, so that its images can be changed.
    fn down(&self) {
        if self.runs() {
            self.virsh("destroy", &["--graceful"]).unwrap();
        }
        self.virsh("managedsave-remove", &[]).unwrap();
    }

    /// Redefines the VM with these images and keeps its metadata, as `virsh edit` would.
    fn define(&self, disks: &BTreeMap<String, PathBuf>) -> Result<String, String> {
        let before = self.virsh("dumpxml", &["--inactive"]).unwrap_or_default();
        let kept =
            before.find("<metadata>").zip(before.find("</metadata>")).map_or("", |(from, to)| &before[from..to + 11]);
        let disks: Vec<Disk<'_>> = disks.iter().map(|(target, file)| Disk::of(target, file)).collect();
        let xml = xml(MAIL, &disks, "").replace("type='qcow2'", "type='qcow2' discard='unmap'");
        let file = self.machine.file("domain.xml", &xml.replace("<memory", &format!("{kept}<memory")));
        self.machine.host.try_virsh(&["define", path(&file)])
    }

    /// Replaces a disk's image with one of the same size, because a disk that shrinks is not replicated.
    fn replace(&self, target: &str, file: PathBuf) -> Result<String, String> {
        let mut disks = self.disks();
        let before = disks.insert(target.to_owned(), file).unwrap();
        if size(&before) == size(&disks[target]) { self.define(&disks) } else { Err("another size".to_owned()) }
    }

    /// libvirt reverts to the images that the VM had at the snapshot. Images that are smaller are not kept.
    fn revert_internally(&self) -> Result<String, String> {
        let before = self.disks();
        // In practice, nobody reverts within seconds of taking a snapshot.
        let hinders = |top: &PathBuf| info(top)["snapshots"].is_array() && self.machine.stores_our_bitmap(top);
        if self.runs() {
            eventually(LONG, "the bitmaps to give way", || !before.values().any(hinders));
        }
        let reverted = self.virsh("snapshot-revert", &["--current", "--force"]);
        if self.disks().iter().any(|(target, file)| before.get(target).is_some_and(|top| size(file) < size(top))) {
            self.down();
            self.define(&before).unwrap();
        }
        reverted
    }

    fn io(&self, target: &str, command: &str) -> Result<String, String> {
        let device = format!("/machine/peripheral/virtio-disk{}/virtio-backend", u8::from(target == "vdb"));
        let [command, flush] = [command, "flush"].map(|command| format!("qemu-io -d {device} \"{command}\""));
        self.virsh("qemu-monitor-command", &["--hmp", &command])?;
        self.virsh("qemu-monitor-command", &["--hmp", &flush])
    }

    /// Runs a step. Returns an error if libvirt or QEMU refuses it, or if it is not applicable now.
    fn take(&mut self, step: Step, target: &str) -> Result<String, String> {
        match step {
            Write | Zero | Discard | Kill | Save | FailedSave | Copy | ShallowCopy | Backup => self.up(),
            Stop | Revert | Detach | Swap | SetAside | Restore => self.down(),
            Start => {}
            _ if self.runs() => self.up(),
            _ => self.down(),
        }
        let (top, new) = (self.disks()[target].clone(), self.file());
        let place = format!("{} {}", self.below(size(&top) / 4096 - 64) * 4096, (1 + self.below(64)) * 4096);
        match step {
            Write => self.io(target, &format!("write -P {} {place}", 1 + self.below(255))),
            Zero => self.io(target, &format!("write -z -u {place}")),
            Discard => self.io(target, &format!("discard {place}")),
            Start => self.virsh("start", &["--paused"]),
            Stop => Ok(String::new()),
            Kill => {
                self.machine.host.kill_qemu(MAIL);
                Ok(String::new())
            }
            Save => self.virsh("managedsave", &[]),
            FailedSave => {
                self.machine.fail_save();
                Ok(String::new())
            }
            InternalSnapshot => self.virsh("snapshot-create-as", &[&format!("s{}", self.files)]),
            InternalRevert => self.revert_internally(),
            InternalDelete => self.virsh("snapshot-delete", &["--current"]),
            Backup => {
                let name = format!("theirs-{}", self.files);
                self.machine.try_begin(&Job::of(&[target]).mark(&name))?;
                self.machine.end();
                self.virsh("checkpoint-delete", &[&name, "--metadata"])
            }
            Grow if self.runs() => self.virsh("blockresize", &[target, &format!("{}B", size(&top) + (1 << 18))]),
            Grow => try_image(&["resize", path(&top), "+256k"]),
            _ => self.change_images(step, target, top, new),
        }
    }

    fn change_images(&mut self, step: Step, target: &str, top: PathBuf, new: PathBuf) -> Result<String, String> {
        let (mut disks, base) = (self.disks(), backing(&top).ok_or("no backing file"));
        let copy =
            [target, "--dest", path(&new), "--format", "qcow2", "--transient-job", "--wait", "--pivot", "--shallow"];
        match step {
            Snapshot => {
                let spec = |disk: &String| match disk == target {
                    true => format!("--diskspec={disk},file={}", new.display()),
                    false => format!("--diskspec={disk},snapshot=no"),
                };
                let specs: Vec<String> = disks.keys().map(spec).collect();
                let words = ["--disk-only", "--no-metadata"].into_iter().chain(specs.iter().map(String::as_str));
                self.virsh("snapshot-create-as", &words.collect::<Vec<_>>())
            }
            Revert => self.replace(target, base?),
            Commit if self.runs() => self.virsh("blockcommit", &[target, "--active", "--shallow", "--pivot", "--wait"]),
            Commit => try_image(&["commit", path(&top)]).and_then(|_| self.replace(target, base?)),
            Flatten if self.runs() => match backing(&base?) {
                Some(lowest) => self.virsh("blockpull", &[target, "--wait", "--base", path(&lowest)]),
                None => self.virsh("blockpull", &[target, "--wait"]),
            },
            Flatten => {
                try_image(&["convert", "--bitmaps", "-O", "qcow2", path(&top), path(&new)])?;
                fs::rename(new, &top).unwrap();
                self.replace(target, top)
            }
            Copy => self.virsh("blockcopy", &copy[..8]),
            ShallowCopy => self.virsh("blockcopy", &copy),
            Attach if !disks.contains_key("vdb") => {
                let file = self.detached.take().unwrap_or_else(|| self.machine.image("vdb", &size(&top).to_string()));
                let more = [path(&file), "vdb", "--subdriver", "qcow2", "--persistent"];
                self.virsh("attach-disk", &more)
            }
            Detach if disks.contains_key("vdb") => {
                self.detached = disks.remove("vdb");
                self.define(&disks)
            }
            Swap if disks.len() == 2 && size(&disks["vda"]) == size(&disks["vdb"]) => {
                self.is_swapped = !self.is_swapped;
                self.define(&disks.keys().cloned().zip(disks.values().rev().cloned()).collect())
            }
            SetAside => {
                fs::copy(&top, &new).unwrap();
                self.aside = Some((new, top));
                Ok(String::new())
            }
            Restore => {
                let fits = |(copy, of): &mut (PathBuf, PathBuf)| {
                    disks.values().any(|top| top == of) && size(copy) == size(of) && backing(copy) == backing(of)
                };
                let (copy, of) = self.aside.take_if(fits).ok_or("no copy")?;
                fs::copy(copy, of).map(|_| String::new()).map_err(|error| error.to_string())
            }
            _ => Err("not with these disks".to_owned()),
        }
    }

    fn content(&self) -> Content {
        let raw = self.machine.folder.join("content.raw");
        let is_active = self.virsh("domstate", &["--reason"]).unwrap() == "paused (user)";
        let hash = |(target, file): (String, PathBuf)| {
            // QEMU caches the tables of the pulled data in memory.
            if is_active {
                self.io(&target, "flush").unwrap();
            }
            image(&["convert", "-U", "-f", "qcow2", "-O", "raw", path(&file), path(&raw)]);
            (target, blake3::hash(&fs::read(&raw).unwrap()))
        };
        self.disks().into_iter().map(hash).collect()
    }

    /// Runs `steps` between two cycles, and checks each later point until one includes all disks.
    fn between_cycles(&mut self, (r, p): (&Cluster, &Cluster), steps: impl FnOnce(&mut Self)) {
        let points = || -> Vec<u64> {
            let listed = r.first().cli(["point", "list", MAIL]);
            listed.as_array().unwrap().iter().filter_map(|point| point["point"].as_u64()).collect()
        };
        let (before, mut checked) = while_paused(p.first(), || {
            let before = self.content();
            steps(self);
            (before, points().into_iter().max().unwrap())
        });
        let (now, in_flight) = (self.content(), checked + 1);
        eventually(LONG, "a point with all disks", || {
            let shown = || p.first().cli(["vm", "show", MAIL])["health_details"].to_string();
            let point = points().into_iter().find(|point| *point > checked).ok_or_else(shown)?;
            let found = exported(r, point)?;
            checked = point;
            if point == in_flight && found == before {
                return Err("a point from before".to_owned());
            }
            for (disk, hash) in &found {
                assert_eq!(Some(hash), now.get(disk), "{disk} of point {point} differs from the VM's disk");
            }
            if found == now { Ok(()) } else { Err(format!("point {point} lacks a disk")) }
        });
        self.past.push(Past { point: checked, content: now, sizes: self.sizes(), is_swapped: self.is_swapped });
    }

    /// A restore never writes to an image that is another image's backing file.
    fn remove_unused_images(&self) {
        let chain = |top: PathBuf| std::iter::successors(Some(top), |file| backing(file));
        let used: Vec<PathBuf> = self.disks().into_values().flat_map(chain).collect();
        let all = (1..=self.files).map(|number| self.machine.folder.join(format!("{number}.qcow2")));
        all.filter(|file| !used.contains(file)).for_each(|file| _ = fs::remove_file(file));
    }

    fn sizes(&self) -> BTreeMap<String, u64> {
        self.disks().into_iter().map(|(target, file)| (target, size(&file))).collect()
    }

    /// Restores any earlier point; most are rewind points by now. Returns true if it did. A refusal changes nothing.
    fn rewind(&mut self, (r, p): (&Cluster, &Cluster)) -> bool {
        let Past { point, content: then, sizes, is_swapped } =
            self.past[self.below(self.past.len() as u64) as usize].clone();
        // Each added disk starts a journal segment, and the number of segments is limited.
        let Ok(found) = exported(r, point).inspect_err(|why| assert!(why.contains("not_found"), "{why}")) else {
            return false;
        };
        assert_eq!(found, then, "tick {point}");
        // The VM has no guest OS to handle a shutdown request.
        self.down();
        let (before, images) = (self.content(), self.disks());
        let answer = p.first().call_within(LONG, ["vm", "restore", MAIL, "--point", &point.to_string(), "--yes"]);
        println!("  back to {point}: {}{}", answer.stdout, answer.stderr);
        if answer.code != Some(0) {
            assert_eq!((answer.code, self.content()), (Some(3), before));
            return false;
        }
        for ((disk, hash), bytes) in self.content().iter().zip(self.sizes().values()) {
            // A renamed disk keeps its identity, but a disk that was detached counts as a new one.
            let former = if (disk == "vda") == (is_swapped == self.is_swapped) { "vda" } else { "vdb" };
            let has_grown = sizes.get(former).is_some_and(|then| then < bytes);
            match answer.stdout.contains(&format!("disk {disk} was added after")) {
                true => assert_eq!(*hash, before[disk], "{disk} was to stay as it is"),
                false => assert!(has_grown || Some(hash) == then.get(former), "{disk} is not as in {point}"),
            }
        }
        let undo = number_after(&answer.stdout, "--point");
        assert_eq!((exported(r, undo), self.disks()), (Ok(before), images));
        self.between_cycles((r, p), |history| _ = history.take(Write, "vda"));
        _ = r.first().try_cli(["point", "remove", MAIL, "--point", &undo.to_string(), "--yes"]);
        true
    }
}

/// `LANDFALL_SEED` chooses another random history.
#[test]
fn next_recovery_point_matches_disks_after_any_sequence_of_vm_and_image_operations() {
    let Some(site) = site("after any history the next point equals the disks", &["p1", "r1"]) else { return };
    let seed = landfall_kit::seed();
    let (machine, (r, p)) = (Machine::at(&site, &site.hosts()[0], MAIL), clusters(&site));
    let mut history = History {
        machine,
        random: SeededRandom::new(seed),
        files: 0,
        detached: None,
        aside: None,
        is_swapped: false,
        past: Vec::new(),
    };
    history.define(&[("vda".to_owned(), history.machine.image("vda", "4M"))].into()).unwrap();
    history.up();
    history.io("vda", "write -P 1 0 4M").unwrap();
    r.first().cli(["settings", "set", "rewind=24h"]);
    enable_replication(&r, &p);
    let read_whole = || p.first().cli(["vm", "show", MAIL])["reading"]["read_whole"].clone();
    for (steps, is_tracked) in KNOWN {
        println!("{steps:?}");
        let before = read_whole();
        history
            .between_cycles((&r, &p), |history| steps.iter().for_each(|step| _ = history.take(*step, "vda").unwrap()));
        assert!(!is_tracked || read_whole() == before, "change tracking was lost during {steps:?}");
    }
    history.remove_unused_images();
    assert!(history.rewind((&r, &p)));
    for round in 0..rounds(3, 100) {
        println!("seed {seed}, round {round}");
        history.between_cycles((&r, &p), |history| {
            for _ in 0..=history.below(6) {
                let (step, disks) = (STEPS[history.below(STEPS.len() as u64) as usize], history.disks());
                let target = disks.keys().nth(history.below(disks.len() as u64) as usize).unwrap();
                println!("  {step:?} {target}: {:?}", history.take(step, target).map(drop));
            }
        });
        if history.below(3) == 0 {
            history.rewind((&r, &p));
        }
    }
}
