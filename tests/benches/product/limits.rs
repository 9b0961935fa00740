//! How closely the traffic matches the bandwidth limit.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use landfall_kit::process::{Node, as_soon_as};
use landfall_kit::table::{Aim, Row, Unit};

use super::stage::{LONG, R_CAP, Stage, found, put};
use crate::floor::image::{self, Image};

/// The limit, in Mbit/s and in bytes per second.
const LIMIT: (&str, f64) = ("40", 5e6);
/// The size of a disk of random data: more than the limit lets through during the measurement.
const BYTES: u64 = 192 << 20;
/// What is measured, and how often: the worst counts.
const WINDOW: Duration = Duration::from_secs(10);
const WINDOWS: usize = 3;
/// By then, initial replication has reached its steady rate.
const BEGUN: u64 = 4 << 20;
/// Per cent.
const AIM: f64 = 5.0;

/// Initial replication under a VM's limit, and under the limit of a site with two sending hosts.
pub fn rows(stage: &Stage) -> Vec<Row> {
    let source = image::make(BYTES);
    let [p1, p2] = ["p1", "p2"].map(|name| stage.p.node(name));
    let row = |whose: &str, off| {
        let name = format!("limit of 40 Mbit/s {whose}: what the line carries is off by, worst of 3 times 10 s");
        Row::figure(&name, Unit::Percent, off).aim(Aim::Value(AIM))
    };
    let own = off_by(stage, &source, &[p2], &["--limit", LIMIT.0]);
    p1.cli(["settings", "set", &format!("bandwidth_limit={}", LIMIT.0), "--wait"]);
    let shared = off_by(stage, &source, &[p1, p2], &[]);
    p1.cli(["settings", "set", "bandwidth_limit=unlimited", "--wait"]);
    vec![row("for a VM", own), row("for a cluster, 2 nodes send", shared)]
}

/// The deviation from the limit, in percent, while each of `nodes` runs the initial replication of a VM.
fn off_by(stage: &Stage, source: &Image, nodes: &[&Node], limit: &[&str]) -> f64 {
    let vm = |node: &Node| format!("limited-{}-{}", nodes.len(), node.name());
    for node in nodes {
        let name = vm(node);
        put(node, &name, |disk| fs::copy(source.path(), disk).map(drop));
        found(node, &name);
        node.cli(["vm", "enable", &name, "--to", R_CAP].iter().chain(limit).copied().collect::<Vec<_>>());
    }
    for node in nodes {
        as_soon_as(LONG, "the first copy to be on its way", || {
            let shown = node.try_cli(["vm", "show", &vm(node)]).map_err(|failure| failure.to_string())?;
            if shown["wire_bytes"].as_u64() >= Some(BEGUN) { Ok(()) } else { Err(shown.to_string()) }
        });
    }
    let off = (0..WINDOWS).map(|_| 100.0 * (rate() / LIMIT.1 - 1.0).abs()).fold(0.0, f64::max);
    nodes.iter().for_each(|node| stage.disable(node, &vm(node)));
    off
}

/// The loopback traffic in bytes per second, including headers and unrelated packets.
fn rate() -> f64 {
    let (begun, before) = (Instant::now(), carried());
    sleep(WINDOW);
    (carried() - before) as f64 / begun.elapsed().as_secs_f64()
}

/// The bytes that loopback has received so far: the first column.
fn carried() -> u64 {
    let table = fs::read_to_string("/proc/net/dev").expect("the interfaces' counters");
    let line = table.lines().find_map(|line| line.trim().strip_prefix("lo:")).expect("loopback");
    line.split_whitespace().next().and_then(|bytes| bytes.parse().ok()).expect("a number")
}
