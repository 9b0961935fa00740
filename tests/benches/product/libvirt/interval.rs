//! Twenty VMs on one host at the shortest interval: first all of them write, then none.

use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use landfall_kit::process::Node;
use landfall_kit::table::{Aim, Row, Unit};

use super::processor::Meter;
use super::sites::{Sites, cycle};
use crate::machine::Machine;
use crate::product::Sample;
use crate::product::idle::mib;
use crate::product::journal::unix_time;

const VMS: u32 = 20;
const INTERVAL: Duration = Duration::from_secs(5);
/// How many intervals are watched.
const WRITING: u32 = 8;
const IDLE: u32 = 3;
/// Each VM writes twice in an interval, so that no cycle finds it unchanged.
const WRITE_EVERY: Duration = Duration::from_millis(2500);
/// Does not divide the interval, so that the samples meet every phase of it.
const SAMPLE_EVERY: Duration = Duration::from_millis(430);
/// A fifth of what an idle cycle costs with a backup job and a new `virsh` for each call.
const IDLE_CYCLE_MICROS: f64 = 74e3;

/// Missed cycles, the age of the newest point, and processor time.
pub fn rows() -> Vec<Row> {
    let Some(sites) = Sites::start(None, None) else { return Vec::new() };
    let p1 = sites.p.first();
    let vms: Vec<Machine<'_>> = (0..VMS).map(|number| sites.paused(&format!("vm{number}"), "128M")).collect();
    vms.iter().for_each(|vm| sites.enable(&vm.name, "5"));
    vms.iter().for_each(|vm| _ = cycle(p1, &vm.name, 0));
    let missed = || -> f64 {
        vms.iter().map(|vm| p1.cli(["vm", "show", &vm.name])["missed_cycles"].as_f64().expect("a sender")).sum()
    };
    let meters = [sites.home(), sites.away()].map(|host| Meter::of(&[host]));
    let used = || meters.each_ref().map(|meter| meter.without_vms().as_secs_f64());

    // All initial replications were due together, which delays the following cycles.
    write_and_watch(p1, &vms, 1, 0);
    let (missed_before, before, begun) = (missed(), used(), Instant::now());
    let ages = write_and_watch(p1, &vms, WRITING, 10);
    let (after, seconds) = (used(), begun.elapsed().as_secs_f64());
    let late = missed() - missed_before;
    let share = |site: usize| (after[site] - before[site]) / seconds * 100.0;
    let memory = mib(p1.agent_id().expect("an agent"), "Rss:");

    // The last writes are still to be sent.
    sleep(INTERVAL);
    let (missed_before, [before, _]) = (missed(), used());
    sleep(INTERVAL * IDLE);
    let idle = (used()[0] - before) / (f64::from(VMS * IDLE) - (missed() - missed_before));

    let row = |what: &str, unit, value| Row::figure(&format!("{VMS} writing VMs at 5 s: {what}"), unit, value);
    vec![
        row(&format!("missed of {} cycles", VMS * WRITING), Unit::Count, late).aim(Aim::Value(0.0)),
        row("age of the newest point, p50", Unit::Micros, ages.p50()),
        row("age of the newest point, worst", Unit::Micros, ages.quantile(1.0)),
        row("CPU of the sending host", Unit::Percent, share(0)),
        row("CPU of the receiving host", Unit::Percent, share(1)),
        row("RSS of the sender's agent", Unit::Mib, memory),
        Row::figure("an idle cycle: processor time of the sending host", Unit::Micros, idle * 1e6)
            .aim(Aim::Value(IDLE_CYCLE_MICROS)),
    ]
}

/// Writes 64 KiB to each VM again and again, from the MiB `first` on; the ages of their newest points meanwhile.
fn write_and_watch(sender: &Node, vms: &[Machine<'_>], intervals: u32, first: u32) -> Sample {
    let (begun, mut ages, mut turn) = (Instant::now(), Sample::default(), 0);
    while begun.elapsed() < INTERVAL * intervals {
        if begun.elapsed() >= WRITE_EVERY * turn {
            let device = "/machine/peripheral/virtio-disk0/virtio-backend";
            let write = format!("qemu-io -d {device} \"write -q -P {} {}M 64k\"", turn + 1, first + turn);
            let command = |vm: &Machine<'_>| format!("qemu-monitor-command {} --hmp '{write}';", vm.name);
            vms[0].host.virsh(&[&vms.iter().map(command).collect::<String>()]);
            turn += 1;
        }
        let (listed, now) = (sender.cli(["vm", "list"]), SystemTime::now());
        for vm in listed.as_array().expect("a list") {
            let instant = vm["last_point_at"].as_str().and_then(unix_time).expect("a point");
            ages.time(now.duration_since(instant).unwrap_or_default());
        }
        sleep(SAMPLE_EVERY);
    }
    ages
}
