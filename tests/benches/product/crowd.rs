//! Many small VMs that one node replicates to one other.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use landfall_kit::process::{Cluster, Node, as_soon_as, pair};
use landfall_kit::table::{Aim, Row, Unit};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha12Rng;
use serde_json::Value;

use super::Sample;
use super::idle::{cpu_seconds, mib};
use super::stage::{LANDFALL, found, put};

/// The default number of VMs.
const VMS: usize = 100;
/// The disk of each, all of it content.
const BYTES: usize = 1 << 20;
/// The interval of each, and how long they are watched.
const INTERVAL: Duration = Duration::from_secs(300);
/// The timeout for all initial replications on a busy machine.
const COPIED: Duration = Duration::from_secs(1800);
/// How often `vm list` is timed.
const LISTED: usize = 11;
const R_CAP: &str = "r-crowd-cap.contoso.test";

/// Two clusters of one node each: points that are late, processor time, memory, and how long a list takes.
pub fn rows() -> Vec<Row> {
    let count = std::env::var("LANDFALL_SMALL_VMS").ok().and_then(|count| count.parse().ok()).unwrap_or(VMS);
    let r = Cluster::of(LANDFALL, "Cluster-R", R_CAP).node("r1").start();
    let p = Cluster::of(LANDFALL, "Cluster-P", "p-crowd-cap.contoso.test").node("p1").start();
    pair(&p, &r);
    r.first().cli(["settings", "set", "replication_enabled=true", "--wait"]);
    let (sender, receiver) = (p.first(), r.first());
    let names: Vec<String> = (0..count).map(|number| format!("small-{number:04}")).collect();
    for (number, name) in names.iter().enumerate() {
        let mut content = vec![0; BYTES];
        ChaCha12Rng::seed_from_u64(number as u64).fill_bytes(&mut content);
        put(sender, name, |disk| fs::write(disk, &content));
    }
    names.iter().for_each(|name| found(sender, name));
    let begun = Instant::now();
    for name in &names {
        sender.cli(["vm", "enable", name, "--to", R_CAP, "--frequency", "300"]);
    }
    as_soon_as(COPIED, "a first point of each VM", || match count - with_points_younger_than(sender, u64::MAX) {
        0 => Ok(()),
        left => Err(format!("{left} have none")),
    });
    let copied = begun.elapsed();

    let processes = [sender.agent_id(), receiver.agent_id(), sender.vm_service_id(), receiver.vm_service_id()];
    let processes = processes.map(|id| id.expect("a process that runs"));
    let (watched, before) = (Instant::now(), processes.map(cpu_seconds));
    sleep(INTERVAL);
    let seconds = watched.elapsed().as_secs_f64();
    let shares: Vec<f64> = (0..4).map(|at| (cpu_seconds(processes[at]) - before[at]) / seconds * 100.0).collect();
    // A point is taken each interval, and one that is as old as an interval and a half was missed.
    let late = count - with_points_younger_than(sender, INTERVAL.as_secs() * 3 / 2);
    let mut listed = Sample::default();
    for _ in 0..LISTED {
        let begun = Instant::now();
        sender.cli(["vm", "list"]);
        listed.time(begun.elapsed());
    }
    let row = |what: &str, unit, value| {
        Row::figure(&format!("{count} small VMs, one node to one other: {what}"), unit, value)
    };
    vec![
        row("until each has a point", Unit::Micros, copied.as_secs_f64() * 1e6),
        row("without a point in time, each 300 s", Unit::Count, late as f64).aim(Aim::Value(0.0)),
        row("CPU of the sender's agent", Unit::Percent, shares[0]),
        row("CPU of the receiver's agent", Unit::Percent, shares[1]),
        row("CPU of a VM service, the larger", Unit::Percent, shares[2].max(shares[3])),
        row("RSS of the sender's agent", Unit::Mib, mib(processes[0], "Rss:")),
        row("RSS of the receiver's agent", Unit::Mib, mib(processes[1], "Rss:")),
        row("`vm list`", Unit::Micros, listed.p50()),
    ]
}

/// How many VMs have a point that is at most the given number of seconds old.
fn with_points_younger_than(node: &Node, seconds: u64) -> usize {
    let Value::Array(vms) = node.cli(["vm", "list"]) else { panic!("a list") };
    vms.iter().filter(|vm| vm["lag_seconds"].as_u64().is_some_and(|lag| lag <= seconds)).count()
}
