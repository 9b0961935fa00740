//! The processor time of hosts: all processes in their namespaces, also those that have ended.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use crate::site::Host;

/// The kernel's unit of processor time in /proc.
const TICK: Duration = Duration::from_millis(10);
/// A daemon that ends takes at most this much of its time with it.
const SAMPLE: Duration = Duration::from_millis(200);
/// Hosts are quiet if they use a tenth of a core or less for this long.
const QUIET: Duration = Duration::from_millis(300);
/// Hosts that never get quiet are measured nevertheless.
const QUIET_WITHIN: Duration = Duration::from_secs(30);

/// What a step has cost.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    pub time: Duration,
    /// Until the hosts were quiet again, so with the work that continues in the background.
    pub processor: Duration,
    /// The part of it that the first host has spent, with the commands of this program.
    pub at_home: Duration,
}

struct Process {
    is_vm: bool,
    parent: u32,
    own: Duration,
    /// Of the children that it has waited for.
    children: Duration,
}

impl Process {
    fn read(id: u32) -> Option<Self> {
        let stat = fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
        let (name, fields) = stat.rsplit_once(") ")?;
        let fields: Vec<&str> = fields.split(' ').collect();
        let number = |place: usize| fields.get(place)?.parse::<u32>().ok();
        Some(Self {
            is_vm: name.contains("(qemu-system"),
            parent: number(1)?,
            own: TICK * (number(11)? + number(12)?),
            children: TICK * (number(13)? + number(14)?),
        })
    }
}

/// Adds up the processor time of some hosts.
pub struct Meter {
    namespaces: Vec<PathBuf>,
    /// The last reading of each process whose time no parent on these hosts inherits.
    daemons: BTreeMap<u32, Duration>,
}

impl Meter {
    pub fn of(hosts: &[&Host]) -> Self {
        let namespaces = hosts.iter().map(|host| host.run("readlink", &["/proc/self/ns/mnt"]).into());
        Self { namespaces: namespaces.collect(), daemons: BTreeMap::new() }
    }

    fn processes(&self) -> BTreeMap<u32, Process> {
        let all = fs::read_dir("/proc").expect("/proc").flatten();
        let inside = all
            .filter(|entry| fs::read_link(entry.path().join("ns/mnt")).is_ok_and(|of| self.namespaces.contains(&of)));
        let ids = inside.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        ids.filter_map(|id| Some((id, Process::read(id)?))).collect()
    }

    /// The time so far of agent, VM service, `virsh` and libvirtd.
    pub fn without_vms(&self) -> Duration {
        self.processes().values().filter(|process| !process.is_vm).map(|process| process.own + process.children).sum()
    }

    /// The time so far of everything, with the commands that this program has run.
    fn total(&mut self) -> Duration {
        let (bench, processes) = (std::process::id(), self.processes());
        let mut total = Process::read(bench).expect("this process").children;
        for (id, process) in &processes {
            let used = process.own + process.children;
            if process.parent == bench || processes.contains_key(&process.parent) {
                total += used;
            } else {
                self.daemons.insert(*id, used);
            }
        }
        total + self.daemons.values().sum::<Duration>()
    }

    /// Waits until the hosts are quiet; the total then.
    fn quiet(&mut self) -> Duration {
        let (begun, mut before) = (Instant::now(), self.total());
        loop {
            sleep(QUIET);
            let now = self.total();
            if now.saturating_sub(before) <= QUIET / 10 || begun.elapsed() > QUIET_WITHIN {
                return now;
            }
            before = now;
        }
    }

    /// Does `work` on quiet hosts, with nothing left to write of earlier steps.
    pub fn cost(mut self, work: impl FnOnce()) -> Cost {
        rustix::fs::sync();
        let mut home = Self { namespaces: self.namespaces[..1].to_vec(), daemons: BTreeMap::new() };
        let before = self.quiet();
        let home_before = home.total();
        let time = thread::scope(|scope| {
            let (running, ended) = mpsc::channel::<()>();
            let mut meters = [&mut self, &mut home];
            scope.spawn(move || {
                while ended.recv_timeout(SAMPLE) == Err(RecvTimeoutError::Timeout) {
                    meters.iter_mut().for_each(|meter| _ = meter.total());
                }
            });
            let begun = Instant::now();
            work();
            drop(running);
            begun.elapsed()
        });
        Cost { time, processor: self.quiet().saturating_sub(before), at_home: home.total().saturating_sub(home_before) }
    }
}
