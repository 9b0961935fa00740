//! Raw disks, whose writes QEMU records in its memory, beside qcow2 images with the same writes.

use std::thread::sleep;
use std::time::{Duration, Instant};

use landfall_kit::process::as_soon_as;
use landfall_kit::table::{Aim, Row, Unit};

use super::disks::{self, GIB, WRITES, scatter};
use super::processor::Meter;
use super::sites::{Sites, cycle, wait_for};
use crate::machine::{Disk, Machine, image, path};
use crate::product::{Sample, setting};
use crate::stage::{LONG, allow_return};

const LARGE_GIB: u64 = 100;
const TURNS: u64 = 3;
const IDLE_VMS: u32 = 10;
const IDLE_CYCLES: u32 = 4;
const INTERVAL: Duration = Duration::from_secs(5);

fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}

/// A paused VM whose disk of `bytes` in this `format` has `data` bytes at its beginning.
fn paused<'a>(sites: &'a Sites, name: &str, format: &str, bytes: u64, data: u64) -> Machine<'a> {
    let machine = sites.machine(name);
    let (made, file) = (disks::make(&machine, bytes, Some(0..data), disks::Data::Random), machine.folder.join("disk"));
    image(&["convert", "-O", format, path(&made), path(&file)]);
    machine.define(&[Disk { format, ..Disk::of("vda", &file) }], "");
    machine.start();
    machine
}

/// The rows of raw disks.
pub fn rows() -> Vec<Row> {
    let Some(sites) = Sites::start(None, None) else { return Vec::new() };
    allow_return(&sites.p);
    let gib = setting("LANDFALL_VOLUME_GIB", LARGE_GIB).max(1);
    let [raw, stored] = ["raw", "qcow2"].map(|format| paused(&sites, format, format, gib * GIB, 0));
    let [own, floor] = [&raw, &stored].map(|machine| {
        sites.first_copy(&machine.name);
        let turn = |turn| {
            let (_, cycle) = sites.change(machine, || drop(scatter(machine, gib * GIB, turn)));
            assert_eq!(cycle.sent_bytes, WRITES * 4096, "a change set is what was changed");
            micros(cycle.took)
        };
        Sample((0..TURNS).map(turn).collect()).p50()
    });
    let scattered =
        Row::figure(&format!("1,000 scattered 4 KiB of {gib} GiB, raw: p50 (floor: qcow2)"), Unit::Micros, own);
    let small = paused(&sites, "small", "raw", GIB, GIB);
    sites.first_copy("small");
    let beside = super::backup::on_raw_disk(&sites, &small);
    let compared = after_cold_start(&sites, &small);
    let [large, small] = [&raw, &small].map(|machine| time_off(&sites, machine));
    let off =
        Row::figure(&format!("time off in a planned failover, {gib} GiB raw (floor: 1 GiB)"), Unit::Micros, large);
    drop(sites);
    let idle =
        Row::figure("an idle cycle, raw: processor time of the sending host (floor: qcow2)", Unit::Micros, idle("raw"));
    let rows = [
        scattered.over(floor).aim(Aim::TimesFloor(1.0)),
        idle.over(self::idle("qcow2")).aim(Aim::Value(15e3)),
        compared,
        off.over(small).aim(Aim::TimesFloor(1.2)),
    ];
    rows.into_iter().chain(beside).collect()
}

fn after_cold_start(sites: &Sites, machine: &Machine<'_>) -> Row {
    let (mut own, mut floor) = (Sample::default(), Sample::default());
    for _ in 0..TURNS {
        let (_, cycle) = sites.change(machine, || {
            machine.host.virsh(&["destroy", &machine.name, "--graceful"]);
            let (begun, nowhere) = (Instant::now(), format!("driver=null-co,size={GIB}"));
            image(&["convert", "-n", "-f", "raw", path(&machine.folder.join("disk")), "--target-image-opts", &nowhere]);
            floor.time(begun.elapsed());
            machine.start();
        });
        own.time(cycle.took);
    }
    let name = "comparison of 1 GiB after a cold start: p50 (floor: qemu-img convert to nowhere)";
    Row::figure(name, Unit::Micros, own.p50()).over(floor.p50()).aim(Aim::TimesFloor(1.0))
}

/// The time from QEMU's exit until the VM runs at the other site. There is no guest, so the benchmark stops the VM.
fn time_off(sites: &Sites, machine: &Machine<'_>) -> f64 {
    let vm = machine.name.as_str();
    std::thread::scope(|scope| {
        scope.spawn(|| wait_for(sites.p.first(), &["failover", "planned", vm, "--yes"]));
        as_soon_as(LONG, "the VM to be asked", || machine.host.virsh(&["domstate", vm]) == "running");
        machine.host.virsh(&["destroy", vm, "--graceful"]);
        let begun = Instant::now();
        as_soon_as(LONG, "the VM to run", || {
            sites.away().try_virsh(&["domstate", vm]).is_ok_and(|state| state == "running")
        });
        let took = micros(begun.elapsed());
        sites.away().virsh(&["suspend", vm]);
        took
    })
}

fn idle(format: &str) -> f64 {
    let sites = Sites::start(None, None).expect("the sites of before");
    let vms: Vec<_> =
        (0..IDLE_VMS).map(|number| paused(&sites, &format!("vm{number}"), format, 128 << 20, 0)).collect();
    vms.iter().for_each(|vm| sites.enable(&vm.name, "5"));
    vms.iter().for_each(|vm| _ = cycle(sites.p.first(), &vm.name, 2));
    let meter = Meter::of(&[sites.home()]);
    let before = meter.without_vms();
    sleep(INTERVAL * IDLE_CYCLES);
    micros(meter.without_vms() - before) / f64::from(IDLE_VMS * IDLE_CYCLES)
}
