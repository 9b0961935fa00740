//! The effect of replication on a guest that writes continuously.

use std::thread::sleep;
use std::time::{Duration, Instant};

use landfall_kit::table::{Row, Unit};

use super::comparison::longest_write;
use super::sites::{Sites, cycle};
use crate::machine::{Disk, Machine};
use crate::product::journal::cycles;
use crate::product::{Sample, setting};

const VM: &str = "db";
/// A little more than the frequency, so that each round has a cycle.
const ROUND: Duration = Duration::from_secs(31);

/// How the guest writes.
#[derive(Clone, Copy)]
pub enum Load {
    /// With a pause after each write.
    Light,
    /// Without pauses.
    Busy,
}

#[derive(Default)]
struct Writes {
    per_second: Sample,
    longest: Sample,
}

fn watch(machine: &Machine<'_>, rounds: usize) -> Writes {
    let mut writes = Writes::default();
    let next_report = || machine.writes_past(machine.writes_past(0));
    for _ in 0..rounds {
        let before = next_report();
        let begun = Instant::now();
        writes.longest.add(longest_write(machine, || sleep(ROUND)));
        writes.per_second.add((next_report() - before) as f64 / begun.elapsed().as_secs_f64());
    }
    writes
}

/// The medians at a frequency of 30 s, with those of the unprotected guest as the floor.
pub fn rows(load: Load) -> Vec<Row> {
    let Some(sites) = Sites::start(None, None) else { return Vec::new() };
    let (guest, kernel_arguments, rounds) = match load {
        Load::Light => ("a guest", "", 3_usize),
        Load::Busy => ("a busy guest", "WRITER_BUSY=1", 1),
    };
    let rounds = setting("LANDFALL_ROUNDS", rounds).max(1);
    let machine = sites.machine(VM);
    machine.boot(&sites.system, &[Disk::of("vda", &machine.image("vda", "1G"))], "", kernel_arguments);
    let alone = watch(&machine, rounds);
    sites.enable(VM, "30");
    cycle(sites.p.first(), VM, 0);
    let protected = watch(&machine, rounds);
    assert!(cycles(sites.p.first(), VM).len() > rounds, "each round has had a cycle");
    vec![
        Row::figure(
            &format!("{guest}'s synchronous writes, protected at 30 s (floor: unprotected)"),
            Unit::PerSecond,
            protected.per_second.p50(),
        )
        .over(alone.per_second.p50()),
        Row::figure(
            &format!("{guest}'s longest write in 30 s (floor: unprotected)"),
            Unit::Micros,
            protected.longest.p50(),
        )
        .over(alone.longest.p50()),
    ]
}
