//! Volumes stay tracked across restarts and migrations. Whatever happens, a point is either a state of the whole disk, or is
//! listed as damaged.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use Step::*;
use landfall_kit::process::{Cluster, eventually};
use landfall_kit::sim::SeededRandom;
use landfall_kit::volume::Volume;
use landfall_kit::{rounds, say_skipped, seed};
use serde_json::Value;

use crate::machine::{Machine, path};
use crate::oracle::exported;
use crate::site;
use crate::site::{Host, Site};
use crate::stage::{LONG, MAIL, enable_replication, migrate, now, wait_until_sent_by, while_paused};
use crate::whole_site::sites;

const FAST: &str = "interval_ms = 1000\npoint_interval_ms = 0";
const MIB: u64 = 1 << 20;
/// Just above the size at which a disk is simply read again.
const BYTES: u64 = 520 * MIB;
/// Where each host has its own device for the shared volume.
const LINK: &str = "/var/lib/libvirt/volume";
/// No step of the guest writes this chunk.
const UNTOUCHED: u64 = 510 * MIB;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Discard,
    Migrate,
    FailedMigration,
    /// The host to which the VM migrates, and from which it returns, does not run Landfall's hook.
    UnrecordedVisit,
    Restart,
    Kill,
    Save,
    /// The VM stays off for some cycles.
    StayOff,
    /// The VM stops, runs on the other host, and starts here again.
    RunElsewhere,
    /// The VM starts on the other host before its suspended first copy is stopped, and the volume is written in between.
    StartBeforeStop,
    /// The kernel's program is detached while the VM runs.
    Detach,
    /// This host writes to the volume while the VM is off.
    OwnWrite,
    /// Another host overwrites the VM's last write while it is off.
    ForeignBoot,
    /// Another host writes elsewhere, which only the comparison finds.
    ForeignWrite,
}

/// Each step, and why it makes Landfall read the whole volume. Only a `cold_start` lets points continue meanwhile.
const STEPS: [(Step, Option<&str>); 14] = [
    (Migrate, None),
    (Restart, Some("cold_start")),
    (ForeignWrite, Some("tracking_lost")),
    (UnrecordedVisit, Some("tracking_lost")),
    (StartBeforeStop, Some("tracking_lost")),
    (Kill, Some("cold_start")),
    (StayOff, Some("cold_start")),
    (ForeignBoot, Some("tracking_lost")),
    (RunElsewhere, Some("tracking_lost")),
    (Save, Some("cold_start")),
    (OwnWrite, Some("tracking_lost")),
    (Discard, None),
    (FailedMigration, None),
    (Detach, Some("tracking_lost")),
];

struct History<'a> {
    site: &'a Site,
    r: Cluster,
    p: Cluster,
    machine: Machine<'a>,
    /// The first host's device, and the second's.
    volumes: [Volume; 2],
    random: SeededRandom,
    last_write: u64,
    /// The contents that the volume had when a cycle could run.
    states: Vec<blake3::Hash>,
    /// The contents of the points that were exported, by their root hashes.
    contents: BTreeMap<String, blake3::Hash>,
}

impl<'a> History<'a> {
    fn begin(test: &str, site: &'a Site, testing: &str) -> Option<Self> {
        let first = Volume::new(test, BYTES)?;
        let volumes = [first.shared(test)?, first];
        let home = &site.hosts()[0];
        if !home.root().join("sys/kernel/tracing/events/block").exists() {
            say_skipped(test, "it needs a kernel with BPF and tracing");
            return None;
        }
        site.hosts().iter().zip(&volumes).for_each(|(host, volume)| _ = host.run("ln", &["-s", &volume.device, LINK]));
        let (machine, (r, p)) = (Machine::at(site, home, MAIL), sites(site, testing));
        site.hosts().iter().for_each(load_hook);
        let disk = format!("<driver name='qemu' type='raw' cache='none' discard='unmap'/><source dev='{LINK}'/>");
        machine.define(&[], &format!("<disk type='block'>{disk}<target dev='vda' bus='virtio'/></disk>"));
        machine.start();
        let (random, states, contents) = (SeededRandom::new(seed()), Vec::new(), BTreeMap::new());
        let mut history = Self { site, r, p, machine, volumes, random, last_write: 0, states, contents };
        history.write();
        history.note_state();
        enable_replication(&history.r, &history.p);
        Some(history)
    }

    fn below(&self, bound: u64) -> u64 {
        u64::from_le_bytes(self.random.bytes()) % bound
    }

    fn write(&mut self) {
        self.last_write = MIB + self.below(500 * MIB / 4096) * 4096;
        self.machine.write("vda", 1 + self.below(255) as u8, &format!("-f {} 8k", self.last_write));
    }

    fn write_to(&self, file: &File, offset: u64) {
        file.write_all_at(&self.random.bytes::<32>(), offset).and_then(|()| file.sync_all()).unwrap();
    }

    fn note_state(&mut self) -> blake3::Hash {
        let hash = blake3::Hasher::new().update_reader(self.volumes[0].storage.reopen().unwrap()).unwrap().finalize();
        self.states.push(hash);
        hash
    }

    fn other_host(&self) -> &'a Host {
        self.site.hosts()[..2].iter().find(|other| other.name() != self.machine.host.name()).unwrap()
    }

    fn migrate(&mut self) {
        let to = self.other_host();
        migrate(self.machine.host, to);
        self.machine.host = to;
        self.activate();
    }

    /// A VM that arrives paused opens its disks for writing only when it is resumed.
    fn activate(&self) {
        ["resume", "suspend"].into_iter().for_each(|verb| _ = self.machine.host.virsh(&[verb, MAIL]));
    }

    fn restart(&mut self, while_off: impl FnOnce(&mut Self)) {
        self.machine.host.virsh(&["destroy", MAIL, "--graceful"]);
        while_off(self);
        self.machine.start();
    }

    /// Runs `step` while replication is paused.
    fn take(&mut self, step: Step) {
        let host = self.machine.host;
        match step {
            Discard => self.machine.io("vda", &format!("write -z -u -f {} 200M", self.below(300) * MIB)),
            Migrate => self.migrate(),
            FailedMigration => self.machine.fail_migration(self.other_host()),
            UnrecordedVisit => {
                let maps = self.site.vm_service_path(self.other_host()).join(".landfall/replicas/write-maps");
                self.migrate();
                self.write();
                self.migrate();
                fs::remove_dir_all(maps).unwrap();
            }
            Restart => self.restart(|_| ()),
            Kill => {
                host.kill_qemu(MAIL);
                self.machine.start();
            }
            Save => {
                host.virsh(&["managedsave", MAIL]);
                self.machine.start();
                self.activate();
            }
            StayOff => self.restart(|history| {
                history.resume_and_check();
                history.p.first().cli(["vm", "pause", MAIL, "--wait"]);
            }),
            RunElsewhere => {
                let (other, offset) = (self.other_host(), self.below(500) * MIB);
                self.machine.stay_on(other, |there| there.write("vda", 9, &format!("-f {offset} 4k")));
            }
            StartBeforeStop => {
                self.write_to(self.volumes[0].storage.as_file(), UNTOUCHED);
                let definition = self.machine.file("moved.xml", &host.virsh(&["dumpxml", "--inactive", MAIL]));
                self.machine.host = self.other_host();
                self.machine.host.virsh(&["define", path(&definition)]);
                self.machine.start();
                host.virsh(&["destroy", MAIL, "--graceful"]);
                host.virsh(&["undefine", MAIL]);
            }
            Detach => {
                host.run("rm", &["-r", "/sys/fs/bpf/landfall"]);
                self.write();
                self.migrate();
            }
            OwnWrite => self.restart(|history| {
                let device = File::options().write(true).open(host.root().join(&LINK[1..]).read_link().unwrap());
                history.write_to(&device.unwrap(), UNTOUCHED);
            }),
            ForeignBoot | ForeignWrite => self.restart(|history| {
                let offset = if step == ForeignBoot { history.last_write } else { UNTOUCHED };
                history.write_to(history.volumes[0].storage.as_file(), offset);
            }),
        }
    }

    fn points(&self) -> Vec<Value> {
        self.r.first().cli(["point", "list", MAIL]).as_array().unwrap().clone()
    }

    /// Waits until the newest point is confirmed and equals the volume, and checks all points. Returns how many are damaged.
    fn resume_and_check(&mut self) -> usize {
        let (present, before) = (self.note_state(), self.points().last().unwrap()["point"].as_u64());
        self.p.first().cli(["vm", "resume", MAIL]);
        let points = eventually(LONG, "a confirmed point with the volume's content", || {
            let points = self.points();
            for point in &points {
                let root = point["root"].to_string();
                if !self.contents.contains_key(&root) && point["state"] != "damaged" {
                    self.contents.insert(root, exported(&self.r, point["point"].as_u64().unwrap())?["vda"]);
                }
            }
            let newest = points.last().unwrap();
            let is_current =
                newest["point"].as_u64() > before && self.contents.get(&newest["root"].to_string()) == Some(&present);
            let plan = self.r.first().call(["failover", "unplanned", MAIL, "--force", "--dry-run"]).to_string();
            if is_current && !plan.contains("confirmed") { Ok(points) } else { Err(format!("{newest}\n{plan}")) }
        });
        let (damaged, intact): (Vec<_>, Vec<_>) = points.iter().partition(|point| point["state"] == "damaged");
        for point in intact {
            assert!(
                self.states.contains(&self.contents[&point["root"].to_string()]),
                "{point} was never on the volume"
            );
        }
        damaged.iter().filter(|point| point["point"].as_u64() > before).count()
    }

    fn run(&mut self, step: Step, expected: Option<&str>) {
        println!("seed {}: {step:?}", seed());
        self.p.first().cli(["vm", "pause", MAIL, "--wait"]);
        let (began, before) = (now(), self.points().last().unwrap()["point"].as_u64());
        self.write();
        self.take(step);
        self.write();
        wait_until_sent_by(self.p.first(), self.machine.host.name());
        let damaged = self.resume_and_check();
        let read_whole = self.p.first().cli(["vm", "show", MAIL])["reading"]["read_whole"].clone();
        let reason = read_whole["code"].as_str().filter(|_| read_whole["at"].as_str() >= Some(&began));
        assert!(reason == expected, "{step:?}: {read_whole}");
        assert!(damaged == 0 || step == ForeignWrite, "{step:?} has led to a wrong point");
        assert!(damaged > 0 || step != ForeignWrite, "no point was taken before the comparison had ended");
        if step == Restart {
            self.check_plans_name_uncompared_point(before);
        }
    }

    /// The guest could have overwritten a foreign write after that point, and so hidden it from the comparison.
    fn check_plans_name_uncompared_point(&self, before: Option<u64>) {
        let mut numbers = self.points().into_iter().map(|point| point["point"].as_u64());
        let first = numbers.find(|point| *point > before).flatten().unwrap().to_string();
        let drill = self.r.first().call(["failover", "test", MAIL, "--point", &first, "--dry-run"]);
        let restore = self.p.first().call(["vm", "restore", MAIL, "--point", &first, "--dry-run"]);
        for plan in [drill.to_string(), restore.to_string()] {
            assert!(plan.split_whitespace().collect::<Vec<_>>().join(" ").contains("had been compared"), "{plan}");
        }
    }
}

/// libvirt looks for hooks only when it starts or reloads.
fn load_hook(host: &Host) {
    eventually(LONG, "the hook", || host.folder().join("etc/hooks/qemu.d/landfall").exists());
    host.restart_daemon();
}

fn run_history(test: &str, steps: impl FnOnce(&History<'_>) -> Vec<(Step, Option<&'static str>)>) {
    let Some(site) = site(test, &["p1", "p2", "r1"]) else { return };
    let Some(mut history) = History::begin(test, &site, FAST) else { return };
    steps(&history).into_iter().for_each(|(step, expected)| history.run(step, expected));
}

#[test]
fn volume_is_not_resynced_after_a_migration_or_a_restart_unless_another_host_has_written_it() {
    run_history("a volume keeps its tracking", |_| STEPS[..3].to_vec());
}

/// Runs each other step once, then random steps chosen by `LANDFALL_SEED`.
#[test]
fn every_point_of_a_volume_is_right_or_marked_as_damaged_in_any_history() {
    run_history("any history of a volume", |history| {
        let drawn = (0..rounds(6, 60)).map(|_| STEPS[history.below(STEPS.len() as u64) as usize]);
        STEPS[3..].iter().copied().chain(drawn).collect()
    });
}

#[test]
fn comparison_follows_a_migration_and_holds_up_a_planned_failover() {
    let test = "a comparison that has not ended";
    let Some(site) = site(test, &["p1", "p2", "r1"]) else { return };
    let Some(mut history) = History::begin(test, &site, &format!("{FAST}\nhold_comparison = true")) else { return };
    history.p.first().cli(["vm", "pause", MAIL, "--wait"]);
    let confirmed = history.points().last().unwrap()["point"].as_u64().unwrap();
    history.take(ForeignWrite);
    history.write();
    history.p.first().cli(["vm", "resume", MAIL]);
    let names_confirmed_point = |history: &History<'_>| {
        history.r.first().wait_for_new_points(LONG, MAIL);
        let plan = history.r.first().call(["failover", "unplanned", MAIL, "--force", "--dry-run"]).to_string();
        assert!(
            plan.split_whitespace().collect::<Vec<_>>().join(" ").contains(&format!("--point {confirmed}")),
            "{plan}"
        );
    };
    names_confirmed_point(&history);
    let (from, to) = (history.machine.host, history.other_host());
    while_paused(history.p.first(), || migrate(from, to));
    history.machine.host = to;
    history.activate();
    wait_until_sent_by(history.p.first(), to.name());
    names_confirmed_point(&history);

    let present = history.note_state();
    history.p.first().cli(["failover", "planned", MAIL, "--yes"]);
    let is_waiting = |status: &Value| status.to_string().contains("has not been shut down yet");
    history.p.first().wait_for(LONG, "the failover to wait", ["failover", "status", MAIL], is_waiting);
    assert_eq!(to.virsh(&["domstate", MAIL]), "paused");
    eventually(LONG, "the stop", || to.try_virsh(&["destroy", MAIL, "--graceful"]));
    let away = &site.hosts()[2];
    eventually(LONG, "the VM to run there", || away.try_virsh(&["suspend", MAIL]));
    let listed = away.virsh(&["domblklist", MAIL]);
    let (image, raw) = (listed.split_whitespace().last().unwrap(), history.machine.folder.join("there.raw"));
    away.run("qemu-img", &["convert", "-U", "-O", "raw", image, path(&raw)]);
    assert_eq!(blake3::Hasher::new().update_reader(File::open(raw).unwrap()).unwrap().finalize(), present);
    assert!(history.points().iter().any(|point| point["state"] == "damaged"), "the unconfirmed points look intact");
}
