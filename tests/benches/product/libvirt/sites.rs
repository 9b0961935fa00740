//! Two sites of one host each, and the steps of a VM's replication between them.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_kit::process::{Cluster, Node, as_soon_as, pair_and_enable};
use landfall_vm::bars::BLOCKED_MESSAGE;

use super::disks::flush;
use super::processor::{Cost, Meter};
use crate::guest::System;
use crate::machine::{Disk, Machine, path, uuid, xml};
use crate::product::journal::{Cycle, cycles};
use crate::site::{Host, Site, Users};
use crate::stage::{LANDFALL, P_CAP, R_CAP, node};

/// For a step that reads a large disk on a machine with other work.
pub const LONG: Duration = Duration::from_secs(3600);
/// For a step that reads no disk.
const SHORT: Duration = Duration::from_secs(120);

/// One host at each site. Dropped in this order.
pub struct Sites {
    pub p: Cluster,
    pub r: Cluster,
    pub site: Site,
    pub system: System,
}

impl Sites {
    /// `seconds` replaces the frequency of every VM. Each node starts with a copy of the table of `zeroes`.
    pub fn start(seconds: Option<u64>, zeroes: Option<&Path>) -> Option<Self> {
        Self::every(seconds.map(Duration::from_secs), zeroes)
    }

    /// Likewise, at any `interval`.
    pub fn every(interval: Option<Duration>, zeroes: Option<&Path>) -> Option<Self> {
        let system = System::made("the rows of libvirt")?;
        let site = Site::of(&["p1", "r1"], Users::Qemu);
        let [p, r] = [(0, P_CAP), (1, R_CAP)].map(|(host, cap)| {
            let mut spec = node(&site, &site.hosts()[host]);
            let testing = interval.map(|interval| toml::toml! { interval_ms = (interval.as_millis() as i64) });
            spec.config.insert("testing".to_owned(), testing.unwrap_or_default().into());
            spec.environment.push(("LANDFALL_LOG".to_owned(), "warn,landfall_agent::send=debug".to_owned()));
            let program = std::env::var("LANDFALL_MEASURED").unwrap_or_else(|_| LANDFALL.to_owned());
            let cluster = Cluster::of(program, &format!("Cluster-{host}"), cap).spec(spec).create();
            if let Some(zeroes) = zeroes {
                fs::copy(zeroes, cluster.first().data_dir().join("zeroes")).expect("a folder of the bench");
            }
            cluster.start_and_form();
            cluster
        });
        site.hosts().iter().for_each(load_hook);
        pair_and_enable(&p, &r);
        Some(Self { p, r, site, system })
    }

    pub fn home(&self) -> &Host {
        &self.site.hosts()[0]
    }

    pub fn away(&self) -> &Host {
        &self.site.hosts()[1]
    }

    /// What `work` costs at both sites.
    pub fn cost(&self, work: impl FnOnce()) -> Cost {
        Meter::of(&[self.home(), self.away()]).cost(work)
    }

    pub fn machine(&self, name: &str) -> Machine<'_> {
        Machine::at(&self.site, self.home(), name)
    }

    /// A paused VM with an empty disk.
    pub fn paused(&self, name: &str, size: &str) -> Machine<'_> {
        self.paused_with(name, |machine| machine.image("vda", size))
    }

    /// A paused VM with the disk that `make` returns.
    pub fn paused_with(&self, name: &str, make: impl FnOnce(&Machine<'_>) -> PathBuf) -> Machine<'_> {
        let machine = self.machine(name);
        machine.define(&[Disk::of("vda", &make(&machine))], "");
        machine.start();
        machine
    }

    pub fn enable(&self, vm: &str, frequency: &str) {
        let words = ["vm", "enable", vm, "--to", R_CAP, "--frequency", frequency];
        as_soon_as(SHORT, "the VM", || self.p.first().try_cli(words));
    }

    /// `vm enable --wait`, at a frequency that puts no cycle into the steps after it.
    pub fn first_copy(&self, vm: &str) -> (Cost, Cycle) {
        let p1 = self.p.first();
        as_soon_as(SHORT, "the VM to run", || {
            p1.try_cli(["vm", "show", vm]).is_ok_and(|vm| vm["vm_state"] != "stopped")
        });
        let cost = self.cost(|| wait_for(p1, &["vm", "enable", vm, "--to", R_CAP, "--frequency", "900"]));
        (cost, cycle(p1, vm, 0))
    }

    /// One cycle of what `write` changes while the replication is paused. Its time is that of the sender's log.
    pub fn change(&self, machine: &Machine<'_>, write: impl FnOnce()) -> (Cost, Cycle) {
        self.change_unflushed(machine, || {
            write();
            flush(machine);
        })
    }

    /// The same for a change that leaves nothing in QEMU's caches.
    pub fn change_unflushed(&self, machine: &Machine<'_>, write: impl FnOnce()) -> (Cost, Cycle) {
        let (p1, vm) = (self.p.first(), machine.name.as_str());
        p1.cli(["vm", "pause", vm]);
        as_soon_as(SHORT, "the sender to pause", || p1.cli(["vm", "show", vm])["activity"] == "paused");
        as_soon_as(SHORT, "its job to end", || machine.host.virsh(&["domjobinfo", vm]).contains("None"));
        write();
        let number = cycles(p1, vm).len();
        let cost = self.cost(|| {
            p1.cli(["vm", "resume", vm]);
            cycle(p1, vm, number);
        });
        let cycle = cycle(p1, vm, number);
        (Cost { time: cycle.took, ..cost }, cycle)
    }

    /// Kills the first site's agent, VM service and QEMU, and fails over until the VM runs at the second.
    pub fn fail_over(&self, vm: &str) -> Cost {
        self.p.first().lose();
        self.home().kill_qemu(vm);
        let cost = self.cost(|| wait_for(self.r.first(), &["failover", "unplanned", vm, "--yes"]));
        assert_eq!(self.away().virsh(&["domstate", vm]), "running");
        cost
    }
}

/// Reloads libvirt once the VM service has installed its hook, and asserts that the hook blocks a start. Without the
/// hook, the VM service would keep starting QEMU to test it, at the expense of every measurement.
fn load_hook(host: &Host) {
    const NAME: &str = "hook-check";
    let hook = host.folder().join("etc/hooks/qemu.d/landfall");
    let script = as_soon_as(SHORT, "the hook to be installed", || fs::read_to_string(&hook).ok());
    let locks = script.lines().find_map(|line| line.strip_prefix("locks='")?.strip_suffix('\''));
    let lock = Path::new(locks.expect("the hook's lock folder")).join(uuid(NAME));
    let domain = host.folder().join("hook-check.xml");
    fs::write(&domain, xml(NAME, &[], "")).expect("a folder of the bench");
    host.reload_daemon();
    as_soon_as(SHORT, "the hook to block a start", || {
        // The agent may remove the lock of a VM that it does not know.
        fs::write(&lock, "").expect("a folder of the bench");
        match host.try_virsh(&["create", path(&domain), "--paused", "--autodestroy"]) {
            Err(error) if error.contains(BLOCKED_MESSAGE) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    fs::remove_file(lock).ok();
}

/// Runs a command with `--wait`.
pub fn wait_for(node: &Node, words: &[&str]) {
    let limit = format!("{}s", LONG.as_secs());
    let answer = node.call_within(LONG, words.iter().copied().chain(["--wait", "--timeout", &limit]));
    assert_eq!(answer.code, Some(0), "{answer}");
}

/// Waits for the cycle of `vm` that has this `number` in the log of `node`, from 0.
pub fn cycle(node: &Node, vm: &str, number: usize) -> Cycle {
    as_soon_as(LONG, &format!("a point of {vm}"), || cycles(node, vm).get(number).copied())
}
