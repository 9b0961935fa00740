//! What Landfall uses on a host at each site, without VMs and with many idle ones: memory, CPU, writes and traffic.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use landfall_kit::process::{Cluster, Node};
use landfall_kit::table::{Aim, Row, Unit};

use super::processor::Meter;
use super::sites::{Sites, cycle};
use crate::product::idle::{cpu_seconds, mib, processes, written_bytes};
use crate::product::setting;
use crate::site::Host;
use crate::stage::LANDFALL;

/// The default number of VMs.
const VMS: usize = 50;
/// The default replication interval, in seconds. VMs are watched for one interval, so that each has one cycle.
const INTERVAL_SECONDS: u64 = 300;
/// How long hosts without VMs are watched: a multiple of the periods of their background work.
const WATCHED_EMPTY: Duration = Duration::from_secs(120);
/// How long the hosts are left alone before they are watched.
const SETTLED: Duration = Duration::from_secs(30);
/// The aim for the daily writes of a host without VMs.
const EMPTY_MIB_PER_DAY: f64 = 100.0;
const SECONDS_PER_DAY: f64 = 86_400.0;
const MIB: f64 = 1024.0 * 1024.0;

/// The counters of one host. Each pair is for the agent and the VM service.
struct Counters {
    at: Instant,
    cpu_seconds: [f64; 2],
    /// The CPU time of everything but the VMs, which includes libvirtd and `virsh`.
    host_cpu: Duration,
    written_bytes: [u64; 2],
    traffic_bytes: u64,
}

impl Counters {
    fn read(host: &Host, node: &Node) -> Self {
        let ids = processes(node);
        Self {
            host_cpu: Meter::of(&[host]).without_vms(),
            at: Instant::now(),
            cpu_seconds: ids.map(cpu_seconds),
            written_bytes: ids.map(written_bytes),
            traffic_bytes: traffic_bytes(ids[0]),
        }
    }
}

/// The bytes in both directions on the uplink of a process's host, with all headers. Only the other site is behind it.
fn traffic_bytes(id: u32) -> u64 {
    let text = fs::read_to_string(format!("/proc/{id}/net/dev")).expect("a process that runs");
    let line = text.lines().find_map(|line| line.trim_start().strip_prefix("up0:")).expect("the host's uplink");
    // Eight counters for each direction, of which the bytes come first.
    line.split_whitespace().step_by(8).map(|bytes| bytes.parse::<u64>().expect("a number")).sum()
}

/// A site of two hosts and a witness, and then two paired sites of one host each, all without VMs.
pub fn without_vms() -> Vec<Row> {
    let mut rows = with_witness();
    if let Some(sites) = Sites::start(None, None) {
        rows.extend(watch(&sites, "no VMs", WATCHED_EMPTY, Some(Aim::Value(EMPTY_MIB_PER_DAY))));
    }
    rows
}

/// The writes of each member of an idle site. They come from the Raft log and the probes, so libvirt is not needed.
fn with_witness() -> Vec<Row> {
    let site = Cluster::named(LANDFALL, "Idle").node("h1").node("h2").witness("witness").start();
    let written = |node: &Node| node.agent_id().into_iter().chain(node.vm_service_id()).map(written_bytes).sum::<u64>();
    sleep(SETTLED);
    let (begun, before) = (Instant::now(), Vec::from_iter(site.nodes().iter().map(written)));
    sleep(WATCHED_EMPTY);
    let row = |(node, before): (&Node, u64)| {
        let name = format!("no VMs, two hosts and a witness: daily writes of {}", node.name());
        let mib = daily_mib(written(node).saturating_sub(before), begun.elapsed().as_secs_f64());
        Row::figure(&name, Unit::Mib, mib).aim(Aim::Value(EMPTY_MIB_PER_DAY))
    };
    site.nodes().iter().zip(before).map(row).collect()
}

fn daily_mib(bytes: u64, seconds: f64) -> f64 {
    bytes as f64 / MIB / seconds * SECONDS_PER_DAY
}

/// One host replicates many paused VMs to the other.
pub fn with_vms() -> Vec<Row> {
    let Some(sites) = Sites::start(None, None) else { return Vec::new() };
    let count = setting("LANDFALL_FOOTPRINT_VMS", VMS);
    let interval = setting("LANDFALL_FOOTPRINT_INTERVAL", INTERVAL_SECONDS);
    let names: Vec<String> = (0..count).map(|number| format!("idle-{number:03}")).collect();
    for name in &names {
        sites.paused(name, "1G");
    }
    for name in &names {
        sites.enable(name, &interval.to_string());
    }
    for name in &names {
        cycle(sites.p.first(), name, 0);
    }
    watch(&sites, &format!("{count} idle VMs every {interval} s"), Duration::from_secs(interval), None)
}

fn watch(sites: &Sites, case: &str, time: Duration, writes_aim: Option<Aim>) -> Vec<Row> {
    let hosts = [("primary host", sites.home(), sites.p.first()), ("replica host", sites.away(), sites.r.first())];
    let read = || hosts.map(|(_, host, node)| Counters::read(host, node));
    sleep(SETTLED);
    let before = read();
    sleep(time);
    let after = read();
    let mut rows = Vec::new();
    for (((role, _, node), before), after) in hosts.into_iter().zip(before).zip(after) {
        let seconds = after.at.duration_since(before.at).as_secs_f64();
        let row = |what: &str, unit, value| Row::figure(&format!("{case}, {role}: {what}"), unit, value);
        let percent = |used: f64| used / seconds * 100.0;
        let daily_mib = |bytes: u64| daily_mib(bytes, seconds);
        let written = [0, 1].map(|at| after.written_bytes[at].saturating_sub(before.written_bytes[at]));
        for (at, (process, id)) in ["agent", "VM service"].into_iter().zip(processes(node)).enumerate() {
            let cpu = after.cpu_seconds[at] - before.cpu_seconds[at];
            rows.push(row(&format!("RSS of the {process}"), Unit::Mib, mib(id, "Rss:")));
            rows.push(row(&format!("CPU of the {process}"), Unit::Percent, percent(cpu)));
            rows.push(row(&format!("daily writes of the {process}"), Unit::Mib, daily_mib(written[at])));
        }
        let host_cpu = after.host_cpu.saturating_sub(before.host_cpu).as_secs_f64();
        rows.push(row("CPU of both, with libvirt", Unit::Percent, percent(host_cpu)));
        let writes = row("daily writes of both", Unit::Mib, daily_mib(written[0] + written[1]));
        rows.push(writes_aim.into_iter().fold(writes, Row::aim));
        let traffic = after.traffic_bytes - before.traffic_bytes;
        rows.push(row("daily traffic between the sites", Unit::Mib, daily_mib(traffic)));
    }
    rows
}
