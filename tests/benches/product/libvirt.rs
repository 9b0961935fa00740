//! VMs of libvirt, on the hosts of the tests: root only, and after `./test --all` has fetched the guest.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use landfall_kit::process::{Cluster, Node, eventually, pair};
use landfall_kit::table::{Aim, Row, Unit};
use landfall_replica::image::{Export, Readable, Source};

use super::Sample;
use super::idle::mib;
use super::journal::{cycle_after, cycles};
use crate::floor::{image as made, transfer};
use crate::guest::System;
use crate::job::{Job, server};
use crate::machine::{Disk, Machine, image, path};
use crate::site::{Site, Users};
use crate::stage::{LANDFALL, P_CAP, R_CAP, node, number_after};

const LONG: Duration = Duration::from_secs(900);
const WRITES: u64 = 1000;

/// One host at each site. Dropped in this order.
struct Sites {
    p: Cluster,
    _r: Cluster,
    site: Site,
    system: System,
}

impl Sites {
    fn with_interval(seconds: i64) -> Option<Self> {
        let system = System::made("the rows of libvirt")?;
        let site = Site::of(&["p1", "r1"], Users::Root);
        let [p, r] = [(0, P_CAP), (1, R_CAP)].map(|(host, cap)| {
            let mut spec = node(&site, &site.hosts()[host]);
            spec.config.insert("testing".to_owned(), toml::toml! { interval_ms = (seconds * 1000) }.into());
            spec.environment.push(("LANDFALL_LOG".to_owned(), "warn,landfall_agent::send=debug".to_owned()));
            Cluster::of(LANDFALL, &format!("Cluster-{host}"), cap).spec(spec).start()
        });
        pair(&p, &r);
        r.first().cli(["settings", "set", "replication_enabled=true"]);
        Some(Self { p, _r: r, site, system })
    }

    fn machine(&self, name: &str) -> Machine<'_> {
        Machine::at(&self.site, &self.site.hosts()[0], name)
    }

    fn paused(&self, name: &str, size: &str) -> Machine<'_> {
        let machine = self.machine(name);
        machine.define(&[Disk::of("vda", &machine.image("vda", size))], "");
        machine.start();
        machine
    }

    fn enable(&self, vm: &str) {
        eventually(LONG, "the VM", || self.p.first().try_cli(["vm", "enable", vm, "--to", R_CAP, "--frequency", "30"]));
    }
}

/// Writes random blocks, evenly spread over a disk of `bytes`; returns where.
fn scatter(machine: &Machine<'_>, bytes: u64, count: u64, turn: u64) -> Vec<u64> {
    let (file, mut block) = (machine.folder.join("block"), [0; 4096]);
    blake3::Hasher::new().update(&turn.to_le_bytes()).finalize_xof().fill(&mut block);
    fs::write(&file, block).expect("a folder of the bench");
    let places: Vec<u64> = (0..count).map(|number| (bytes / 4096 / count * number + turn) * 4096).collect();
    let device = "/machine/peripheral/virtio-disk0/virtio-backend";
    let write = |at: &u64| {
        format!(
            "qemu-monitor-command {} --hmp 'qemu-io -d {device} \"write -q -s {} {at} 4k\"';",
            machine.name,
            file.display()
        )
    };
    places.chunks(250).for_each(|some| drop(machine.host.virsh(&[&some.iter().map(write).collect::<String>()])));
    places
}

/// A cycle of scattered writes, on thin disks of three sizes.
pub fn cycles_by_size() -> Vec<Row> {
    let Some(sites) = Sites::with_interval(30) else { return Vec::new() };
    let (p1, blocks) = (sites.p.first(), made::make(WRITES * 4096));
    let row = |gib: u64| {
        let (name, bytes) = (format!("disk-{gib}"), gib << 30);
        let machine = sites.paused(&name, &bytes.to_string());
        sites.enable(&name);
        eventually(LONG, "the first copy", || !cycles(p1, &name).is_empty());
        let (mut own, mut bare) = (Sample::default(), Sample::default());
        for turn in 0..5 {
            p1.cli(["vm", "pause", &name]);
            let places = scatter(&machine, bytes, WRITES, turn);
            let sending = Duration::from_secs_f64(WRITES as f64 / 256.0 / transfer::measure(&blocks));
            bare.time(read_at_an_instant(&machine, bytes, &places) + sending);
            let last = cycles(p1, &name).last().expect("a cycle").point;
            p1.cli(["vm", "resume", &name]);
            let cycle = cycle_after(p1, &name, last);
            assert_eq!(cycle.sent_bytes, WRITES * 4096, "a change set is what was changed");
            own.time(cycle.took);
        }
        p1.cli(["vm", "disable", &name]);
        let name =
            format!("libvirt, 1,000 scattered 4 KiB of {gib} GiB: p50 (floor: backup job, blocks read, sent, synced)");
        Row::figure(&name, Unit::Micros, own.p50()).over(bare.p50()).aim(Aim::TimesFloor(2.0))
    };
    [1, 10, 100].map(row).into()
}

fn read_at_an_instant(machine: &Machine<'_>, bytes: u64, places: &[u64]) -> Duration {
    // What QEMU has not flushed yet is the guest's cost: neither the floor nor the product pays it.
    machine.begin(&Job::of(&["vda"]));
    machine.end();
    let (export, begun) = (Export { socket: machine.socket(), name: "vda".to_owned(), changed: None }, Instant::now());
    machine.begin(&Job::of(&["vda"]));
    let disk = Source::view(&export, bytes).expect("the job's server");
    places.iter().for_each(|at| disk.read_at(*at, &mut [0; 4096]).expect("a block"));
    machine.end();
    begun.elapsed()
}

/// The first copy of a guest that writes, and what the guest notices of replication.
pub fn guest() -> Vec<Row> {
    let Some(sites) = Sites::with_interval(3) else { return Vec::new() };
    let (machine, content) = (sites.machine("guest"), made::make(1 << 30));
    let disk = machine.folder.join("vda.qcow2");
    image(&["convert", "-t", "writeback", "-f", "raw", "-O", "qcow2", path(&content.path()), path(&disk)]);
    machine.host.run("qemu-io", &["-c", "write -z 0 8M", path(&disk)]);
    machine.boot(&sites.system, &[Disk::of("vda", &disk)], "", "");
    machine.writes_past(500);
    let longest_write = |during: &mut dyn FnMut()| {
        let said = || fs::read_to_string(machine.console()).expect("a console");
        machine.writes_past(machine.writes_past(0));
        let before = said().lines().count();
        during();
        let said = said();
        let lines = said.lines().skip(before).filter(|line| line.ends_with(" ms"));
        lines.map(|line| number_after(line, "longest")).max().expect("a guest that writes") as f64 * 1e3
    };
    let alone = longest_write(&mut || sleep(Duration::from_secs(30)));

    machine.begin(&Job::of(&["vda"]));
    let (begun, copy) = (Instant::now(), machine.folder.join("copy"));
    image(&["convert", "-t", "writeback", "-f", "raw", "-O", "qcow2", &server(&machine.socket(), "vda"), path(&copy)]);
    let floor = 1024.0 / begun.elapsed().as_secs_f64();
    machine.end();

    let mut rate = 0.0;
    let copying = longest_write(&mut || {
        sites.enable("guest");
        rate = 1024.0 / cycle_after(sites.p.first(), "guest", 0).took.as_secs_f64();
    });
    let cycling = longest_write(&mut || sleep(Duration::from_secs(30)));
    let write = |during: &str, micros| {
        Row::figure(
            &format!("libvirt, the guest's longest synchronous write in {during} (floor: 30 s alone)"),
            Unit::Micros,
            micros,
        )
        .over(alone)
    };
    let name = "libvirt, first copy of a running guest, 1 GiB (floor: qemu-img convert over NBD, synced)";
    vec![
        Row::figure(name, Unit::MibPerSecond, rate).over(floor),
        write("that copy", copying),
        write("10 cycles", cycling),
    ]
}

/// Seconds of processor time of a process, with those of the children that it has waited for.
fn cpu_with_children(id: u32) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{id}/stat")).expect("a process");
    let fields = stat.rsplit_once(") ").expect("a name").1.split(' ').skip(11).take(4);
    fields.map(|ticks| ticks.parse::<f64>().expect("a number") / 100.0).sum()
}

/// Fifty VMs on one host at the shortest interval.
pub fn full_host() -> Vec<Row> {
    let Some(sites) = Sites::with_interval(30) else { return Vec::new() };
    let p1: &Node = sites.p.first();
    let vms: Vec<Machine<'_>> = (0..50).map(|number| sites.paused(&format!("vm{number}"), "128M")).collect();
    vms.iter().for_each(|vm| sites.enable(&vm.name));
    vms.iter().for_each(|vm| _ = cycle_after(p1, &vm.name, 1));
    let missed = || {
        vms.iter().map(|vm| p1.cli(["vm", "show", &vm.name])["missed_cycles"].as_f64().expect("a sender")).sum::<f64>()
    };
    let daemon =
        fs::read_to_string(vms[0].host.folder().join("run/libvirtd.pid")).ok().and_then(|id| id.trim().parse().ok());
    let processes =
        [("the agent", p1.agent_id()), ("the VM service with virsh", p1.vm_service_id()), ("libvirtd", daemon)];
    let before = missed();
    let processes = processes.map(|(name, id)| id.map(|id| (name, id, cpu_with_children(id))).expect("a process"));
    let begun = Instant::now();
    for turn in 1..=3 {
        vms.iter().for_each(|vm| vm.try_write("vda", turn, &format!("{turn}M 1M")));
        sleep((Duration::from_secs(30) * u32::from(turn)).saturating_sub(begun.elapsed()));
    }
    let row = |what: &str, unit, value| Row::figure(&format!("libvirt, 50 VMs, 1 MiB each 30 s: {what}"), unit, value);
    let mut rows = Vec::new();
    for (name, id, cpu) in processes {
        let share = (cpu_with_children(id) - cpu) / begun.elapsed().as_secs_f64();
        rows.extend([
            row(&format!("CPU of {name}"), Unit::Percent, share * 100.0),
            row("its RSS", Unit::Mib, mib(id, "Rss:")),
        ]);
    }
    rows.push(row("missed of 150 cycles", Unit::Count, missed() - before).aim(Aim::Value(0.0)));
    rows
}
