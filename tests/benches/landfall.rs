//! `cargo bench`: measures the product next to a baseline (floor) from the same run.
//!
//! The product is the release binary, run as real agents on loopback. A floor is a plain program that does the minimum
//! work for the same guarantee. A missed target is reported, but does not fail the run.
//!
//! `cargo bench -- WORD...` measures only the parts whose names contain one of the words; `--help` names them.
//! docs/benchmark.md lists the environment variables that change sizes and rounds.

#![allow(clippy::expect_used, clippy::panic, reason = "a bench that cannot measure ends with what was missing")]

mod floor;
mod product;

// The hosts and the guest of the tests.
#[allow(dead_code, clippy::unwrap_used, reason = "the tests use more of it")]
#[path = "../libvirt"]
mod hosts {
    pub mod guest;
    pub mod job;
    pub mod machine;
    pub mod site;
    pub mod stage;
}
use hosts::{guest, job, machine, site, stage};

use landfall_kit::table::Table;

fn main() {
    floor::play_child();
    // Cargo itself adds `--bench`.
    let words: Vec<String> = std::env::args().skip(1).filter(|word| word != "--bench").collect();
    if words.iter().any(|word| word == "--help") {
        println!("the parts: {}", product::names().collect::<Vec<_>>().join(", "));
        return;
    }
    let mut table = Table::default();
    product::measure(&words, &mut table);
    println!("{table}");
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load: Vec<&str> = load.split_whitespace().take(3).collect();
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    println!("{} aims missed. {cores} cores, load average at the end {}.", table.missed(), load.join(" "));
    println!("One run of one machine: a figure compares only with its floor of the same run.");
}
