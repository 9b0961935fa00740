//! How long the everyday commands and API routes take with few and with many VMs, also while the other site is down.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use landfall_kit::process::{Node, eventually};
use landfall_kit::table::{Aim, Row, Unit};

use super::sites::{LONG, Sites};
use crate::machine::{Disk, path, uuid, xml};
use crate::product::Sample;
use crate::stage::{P_CAP, R_CAP};

/// The default numbers of VMs.
const SIZES: &str = "10,500";
/// The aim for every call.
const AIM: Duration = Duration::from_secs(2);
/// When a call is abandoned.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How often a call is timed, unless it misses the aim.
const RUNS: usize = 3;
/// The VM that the calls for one VM name. It is paused.
const VM: &str = "vm-000";

/// The calls that are timed at both sites. Those that begin with a slash are the routes of the web interface.
const AT_BOTH_SITES: &[&str] = &[
    "status",
    "doctor",
    "check",
    "vm list",
    "vm show VM",
    "failover status VM",
    "site status",
    "site report --month MONTH",
    "storage list",
    "event list",
    "node list",
    "peer list",
    "settings show",
    "/metrics",
    "/v1/cluster",
    "/v1/site",
    "/v1/site/vms",
    "/v1/site/runs",
    "/v1/site/storage",
    "/v1/site/deliveries",
    "/v1/settings/history",
    "/v1/vms/VM/history",
    "/v1/vms/VM/branches",
];
const AT_PRIMARY_SITE: &[&str] = &["site protect --dry-run"];
const AT_REPLICA_SITE: &[&str] = &[
    "point list VM",
    "site drill --dry-run",
    "failover test VM --dry-run",
    "/v1/vms/VM/network",
    "/v1/vms/VM/points/holds",
    "/v1/vms/VM/trail",
];
/// The calls at the primary site that need the replica site.
const WITH_REPLICA_SITE: &[&str] =
    &["site failover HOME --dry-run", "failover planned VM --dry-run", "vm restore VM --point 1 --dry-run"];
/// The calls at the replica site that are refused while the primary site is up.
const WITHOUT_PRIMARY_SITE: &[&str] = &["site failover HOME --dry-run", "failover unplanned VM --dry-run"];

struct Timing {
    name: String,
    micros: f64,
    failure: Option<String>,
}

/// One row for each call and size. The floor is the same call at the first size, so the ratio shows its growth.
pub fn rows() -> Vec<Row> {
    let sizes = std::env::var("LANDFALL_EVERYDAY_VMS").unwrap_or_else(|_| SIZES.to_owned());
    let (mut rows, mut first) = (Vec::new(), Vec::<Timing>::new());
    for count in sizes.split(',') {
        let Some(sites) = Sites::start(None, None) else { break };
        add_vms(&sites, count.parse().expect("numbers with commas in LANDFALL_EVERYDAY_VMS"));
        let timings = time_all(&sites);
        for (at, Timing { name, micros, failure }) in timings.iter().enumerate() {
            let name = format!("{count} VMs, {name}");
            let row = Row::figure(&name, Unit::Micros, *micros).aim(Aim::Value(AIM.as_secs_f64() * 1e6));
            rows.push(first.get(at).map(|floor| floor.micros).into_iter().fold(row, Row::over));
            if failure.is_some() {
                rows.push(Row::figure(&format!("{name}: failures"), Unit::Count, 1.0).aim(Aim::Value(0.0)));
            }
        }
        if first.is_empty() {
            first = timings;
        }
    }
    rows
}

/// Defines `count` VMs with tiny disks, starts every tenth paused, and replicates all of them.
fn add_vms(sites: &Sites, count: usize) {
    let (begun, p1) = (Instant::now(), sites.p.first());
    let empty = sites.machine("empty").image("vda", "1M");
    let define = |number: usize| {
        let machine = sites.machine(&format!("vm-{number:03}"));
        let disk = machine.folder.join("vda.qcow2");
        fs::copy(&empty, &disk).expect("a folder of the bench");
        let domain = machine.file("domain.xml", &xml(&machine.name, &[Disk::of("vda", &disk)], ""));
        let start = if number.is_multiple_of(10) { format!("start {} --paused;", machine.name) } else { String::new() };
        format!("define {}; {start}", path(&domain))
    };
    // Starting virsh takes longer than defining a VM.
    for commands in (0..count).map(define).collect::<Vec<String>>().chunks(50) {
        sites.home().virsh(&[commands.concat().trim_end_matches([';', ' '])]);
    }
    assert_eq!(sites.home().domains(&["--state-paused", "--name"]).len(), count.div_ceil(10));
    let listed = |has_point: bool| {
        let vms = p1.try_cli(["vm", "list"]).unwrap_or_default();
        vms.as_array().into_iter().flatten().filter(|vm| vm["last_point_at"].is_string() || !has_point).count()
    };
    eventually(LONG, "the VMs to be listed", || listed(false) >= count);
    // A busy host may refuse some VMs at first.
    eventually(LONG, "the VMs to be protected", || {
        let answer = p1.call_within(LONG, ["site", "protect", "--to", R_CAP, "--frequency", "900", "--yes"]);
        if answer.code == Some(0) { Ok(()) } else { Err(answer) }
    });
    eprintln!("{count} VMs are protected after {:.0?}", begun.elapsed());
    while listed(true) < count {
        assert!(begun.elapsed() < LONG, "only {} VMs have a recovery point", listed(true));
        // Frequent lists would slow the replication down.
        std::thread::sleep(AIM);
    }
    eprintln!("{count} VMs have a recovery point after {:.0?}", begun.elapsed());
}

fn time_all(sites: &Sites) -> Vec<Timing> {
    let (p1, r1) = (sites.p.first(), sites.r.first());
    let mut timings = time_at(p1, "primary site", &[AT_PRIMARY_SITE, WITH_REPLICA_SITE]);
    timings.extend(time_at(r1, "replica site", &[AT_REPLICA_SITE]));
    r1.kill_agent();
    wait_until_alone(p1);
    timings.extend(time_at(p1, "primary site alone", &[AT_PRIMARY_SITE]));
    p1.kill_agent();
    r1.start_and_wait();
    wait_until_alone(r1);
    timings.extend(time_at(r1, "replica site alone", &[AT_REPLICA_SITE, WITHOUT_PRIMARY_SITE]));
    timings
}

fn wait_until_alone(node: &Node) {
    eventually(LONG, "the other site to count as unreachable", || {
        node.try_cli(["peer", "list"]).is_ok_and(|peers| peers[0]["silent_since"].is_string())
    });
}

/// Times the calls for both sites and the `further` ones. Prints each result at once, with the reason for a failure.
fn time_at(node: &Node, place: &str, further: &[&[&str]]) -> Vec<Timing> {
    let month = crate::stage::now()[.."2000-01".len()].to_owned();
    let time = |call: &str| {
        let (mut sample, mut failure) = (Sample::default(), None);
        for _ in 0..RUNS {
            let begun = Instant::now();
            failure = match call.starts_with('/') {
                true => get(node, &call.replace("VM", &uuid(VM))).err().map(|error| error.to_string()),
                false => run(node, &call.replace("VM", VM).replace("HOME", P_CAP).replace("MONTH", &month)).err(),
            };
            sample.time(begun.elapsed());
            if failure.is_some() || begun.elapsed() > AIM {
                break;
            }
        }
        let (name, micros) = (format!("{place}: {call}"), sample.p50());
        eprintln!("{name}: {:.2} s {}", micros / 1e6, failure.as_deref().unwrap_or_default());
        Timing { name, micros, failure }
    };
    AT_BOTH_SITES.iter().copied().chain(further.concat()).map(time).collect()
}

/// Runs a command. One that reports problems or blockers has not failed, but a plan with unfinished checks has.
fn run(node: &Node, line: &str) -> Result<(), String> {
    let answer = node.call_within(TIMEOUT, line.split(' '));
    match answer.code {
        None => Err("timed out".to_owned()),
        Some(code) if code != 0 && answer.stdout.is_empty() => Err(format!("exit {code}: {}", answer.stderr.trim())),
        _ if ["did not respond in time", "timed out with no answer"]
            .iter()
            .any(|text| answer.stdout.contains(text)) =>
        {
            Err("a check timed out".to_owned())
        }
        _ => Ok(()),
    }
}

fn get(node: &Node, route: &str) -> io::Result<()> {
    let (mut socket, mut response) = (UnixStream::connect(node.socket())?, Vec::new());
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.write_all(format!("GET {route} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").as_bytes())?;
    socket.read_to_end(&mut response)?;
    if response.starts_with(b"HTTP/1.1 200") {
        return Ok(());
    }
    Err(io::Error::other(String::from_utf8_lossy(&response).lines().last().unwrap_or("no response").to_owned()))
}
