//! The rewind journal: its cost per cycle, the time to start its worst rewind point, and the time to list a long one.

use std::fs;
use std::time::{Duration, Instant};

use landfall_kit::process::{Node, as_soon_as};
use landfall_kit::table::{Aim, Row, Unit};

use super::disks::{self, GIB, scatter};
use super::sites::{LONG, Sites, cycle, wait_for};
use crate::product::Sample;
use crate::product::idle::mib;
use crate::product::journal::cycles;
use crate::stage::R_CAP;

const VM: &str = "mail";
const TURNS: u64 = 15;
/// The cycles of an hour at 5 s.
const HOUR: u64 = 720;
const PIECE: u64 = 64 << 10;

/// Applies the same changes to three VMs: with a rewind journal, with older points, and with neither.
pub fn of_a_cycle() -> Vec<Row> {
    let [Some(with), Some(without)] = [(); 2].map(|()| Sites::start(None, None)) else { return Vec::new() };
    with.r.first().cli(["settings", "set", "rewind=24h"]);
    let mut vms =
        [(&with, "trail", "4"), (&without, "points", "4"), (&without, "bare", "0")].map(|(sites, vm, points)| {
            let (machine, p1) = (sites.paused(vm, "1G"), sites.p.first());
            let words = ["vm", "enable", vm, "--to", R_CAP, "--frequency", "900", "--recovery-points", points];
            as_soon_as(LONG, "the VM", || p1.try_cli(words));
            cycle(p1, vm, 0);
            (sites, machine, Sample::default())
        });
    for turn in 0..TURNS {
        for (sites, machine, sample) in &mut vms {
            sample.time(sites.change(machine, || drop(scatter(machine, GIB, turn))).1.took);
        }
    }
    let [journal, points, bare] = vms.map(|(_, _, sample)| sample.p50());
    let row = |floor| {
        Row::figure(&format!("1,000 scattered 4 KiB with a trail: p50 (floor: {floor})"), Unit::Micros, journal)
    };
    vec![row("with older points").over(points).aim(Aim::TimesFloor(1.05)), row("without them").over(bare)]
}

/// An hour's cycles in quick succession, which change each byte of 1 GiB.
pub fn of_an_hour() -> Vec<Row> {
    let Some(sites) = Sites::every(Some(Duration::from_millis(200)), None) else { return Vec::new() };
    let (p1, r1, machine) = (sites.p.first(), sites.r.first(), sites.paused(VM, "1G"));
    r1.cli(["settings", "set", "rewind=24h"]);
    sites.enable(VM, "5");
    for turn in 0..HOUR {
        cycle(p1, VM, turn as usize);
        disks::write(
            &machine,
            &Vec::from_iter((turn * PIECE..GIB).step_by((HOUR * PIECE) as usize)),
            PIECE,
            disks::Data::Random,
        );
    }
    // The newest point is listed anyhow. An earlier one with the same content needs every log.
    let done = cycles(p1, VM).len();
    let [worst, _] = [1, 3].map(|later| cycle(p1, VM, done + later).point.to_string());
    r1.pause_replica(VM, p1);
    let time = sites.cost(|| wait_for(r1, &["failover", "test", VM, "--point", &worst])).time;
    wait_for(r1, &["failover", "test", VM, "--stop"]);
    let name = format!("the last of {worst} ticks that changed 1 GiB: `failover test --wait`");
    let test = Row::figure(&name, Unit::Micros, time.as_secs_f64() * 1e6).aim(Aim::Value(15e6));
    [test].into_iter().chain([24, 240].into_iter().flat_map(|hours| listed(r1, hours * HOUR))).collect()
}

/// Lists a journal with this many `points`. Real records are repeated, since creating that many would take ten days.
fn listed(host: &Node, points: u64) -> [Row; 2] {
    const RECORD_BYTES: usize = 96;
    let shown = host.cli(["vm", "show", VM]);
    let folder = host.storage_path().join(shown["uuid"].as_str().expect("a UUID"));
    let file = folder.join(format!("{:020}.ticks", 1));
    let records = fs::read(&file).expect("a leg").into_iter().cycle().take(points as usize * RECORD_BYTES);
    fs::write(file, Vec::from_iter(records)).expect("a folder of the bench");
    let mut times = Sample::default();
    for _ in 0..TURNS {
        let begun = Instant::now();
        assert_eq!(host.cli(["point", "list", VM, "--from", "1d"])["ticks"], points);
        times.time(begun.elapsed());
    }
    let memory = mib(host.agent_id().expect("an agent"), "Rss:");
    [
        Row::figure(&format!("{points} ticks: `point list --from`, p50"), Unit::Micros, times.p50())
            .aim(Aim::Value(1e6)),
        Row::figure(&format!("{points} ticks: RSS of the holder's agent"), Unit::Mib, memory),
    ]
}
