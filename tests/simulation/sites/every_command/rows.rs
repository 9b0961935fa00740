//! One row for each `vm` and `point` command, and the effect that its help promises.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use landfall_kit::ledger::Disks;
use landfall_proto::model::FailoverState;
use landfall_vm::service::VmRole;

use super::DB;
use crate::hypervisor::images;
use crate::sites::History;
use crate::sites::commands::{date, time, word_after};
use crate::sites::invariants::{entries, folders, points_in, read_point};
use crate::sites::world::INTERVAL;

pub struct Row {
    pub command: &'static str,
    /// Words in capitals are placeholders.
    arguments: &'static str,
    /// The situations in which it must not be refused. `outage` stands for those of a failed-over VM.
    pub works: &'static str,
}

const fn row(command: &'static str, arguments: &'static str, works: &'static str) -> Row {
    Row { command, arguments, works }
}

/// The order matters: later rows depend on the state that earlier rows leave.
#[rustfmt::skip]
pub const ROWS: &[Row] = &[
    row("vm list", "", "all"),
    row("vm show", "db --wide", "all"),
    row("vm locate", "db", "sending receiving outage"),
    row("vm seed export", "db SEED", "sending"),
    row("vm seed import", "db CARRIED", "awaited"),
    row("point create", "db --label update", "sending outage"),
    row("vm pause", "db", "sending receiving outage"),
    row("vm resume", "db", "sending receiving outage"),
    row("vm reset-statistics", "db", "sending outage"),
    row("vm resync", "db", "sending outage"),
    row("point list", "db", "sending receiving outage"),
    row("point export", "db FOLDER --point NEWER", "receiving outage"),
    row("vm exports", "db", "sending receiving outage"),
    row("point verify", "db --point NEWER --wait", "receiving outage"),
    row("point files", "db / --point NEWER", "receiving outage"),
    row("point diff", "db OLDEST NEWER -o json", "receiving outage"),
    row("point remove", "db --point NEWER --yes", "receiving outage"),
    row("vm stop", "db", "sending outage detached unprotected"),
    row("vm start", "db", "sending outage detached unprotected"),
    row("vm move", "db --to HOST --wait", "receiving"),
    row("vm restore", "db --before TIME --yes", "sending failed_over completed"),
    row("vm acknowledge", "db", ""),
    row("vm unbar", "db --yes", ""),
    row("vm set", "db --recovery-points 0", "sending outage"),
    row("vm enable", "db --to PEER --wait", "unprotected"),
    row("vm disable", "db --wait", "sending receiving completed"),
];

/// A command that was accepted.
pub struct Typed {
    pub line: String,
    pub site: usize,
    pub at: Duration,
    pub printed: String,
    /// The database's recovery points before the command, by number.
    pub points: BTreeMap<u64, Disks>,
}

impl History {
    /// The site that keeps the replica of the database, or has kept it.
    fn replica_site(&self) -> usize {
        usize::from(self.world.state(0).is_none_or(|state| state.vm(self.id(DB)).replica().is_none()))
    }

    /// Whether the authoritative version runs at `site`.
    fn runs_db(&self, site: usize) -> bool {
        self.runs_at(DB, site) > 0 && self.hypervisors().ledger.counts_at(DB).0 == site
    }

    /// Whether `site` sends the database to the other one. A reversal does so before it makes that site the primary.
    fn sends_db(&self, site: usize) -> bool {
        let failover = self.world.state(site).and_then(|state| Some(state.vm(self.id(DB)).failover()?.state));
        self.situation(site) == Some("sending") || failover == Some(FailoverState::Reversing)
    }

    /// Returns the database's recovery points at the replica site.
    pub(super) fn points(&self) -> BTreeMap<u64, Disks> {
        let mut points = BTreeMap::new();
        for host in self.world.agents_of(self.replica_site()) {
            let folder = self.hypervisors().hosts[host].storage().join(self.id(DB).to_string());
            points.extend(points_in(&folder).iter().map(|point| (point.sequence, read_point(&folder, point).unwrap())));
        }
        points
    }

    /// Counts the recovery points that contain a write made after `time`.
    fn points_after(&self, time: Duration) -> usize {
        self.points().values().filter(|disks| self.hypervisors().ledger.time_of(DB, disks).unwrap() > time).count()
    }

    pub(super) fn folder(&self, name: &str) -> PathBuf {
        self.world.filesystems.root.join(name)
    }

    fn host_at(&self, site: usize) -> Option<usize> {
        self.world
            .agents_of(site)
            .into_iter()
            .find(|host| self.hypervisors().hosts[*host].domains.contains_key(&self.id(DB)))
    }

    /// Sets up the state needed to observe a row's effect, and returns its command line.
    pub(super) async fn prepare(&mut self, row: &Row, site: usize) -> String {
        if let Some(host) = self.host_at(site).filter(|_| row.command == "vm show" && self.runs_db(site)) {
            self.hypervisors().attach(host, self.id(DB), "vdc");
            self.pass(2 * INTERVAL).await;
        }
        self.hypervisors().read_whole.clear();
        self.hypervisors().hosts[0].holds_shutdowns &= row.command != "vm stop";
        let points: Vec<u64> = self.points().into_keys().collect();
        let fill = |word| match word {
            "SEED" | "CARRIED" | "FOLDER" => self.folder(word).display().to_string(),
            "OLDEST" => points.first().unwrap_or(&1).to_string(),
            // Skip the newest point, which is about to be replaced.
            "NEWER" => points.iter().rev().take(2).next_back().unwrap_or(&1).to_string(),
            "HOST" => self.another_host(DB, self.replica_site()),
            "TIME" => date(self.now() - 2 * INTERVAL).to_string(),
            "PEER" => crate::sites::world::cap(1 - site),
            word => word.to_owned(),
        };
        [row.command.to_owned()]
            .into_iter()
            .chain(row.arguments.split_whitespace().map(fill))
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// Whether a command has done what its help says.
    pub(super) async fn has_effect(&mut self, command: &str, typed: &Typed) -> bool {
        let Typed { site, at, ref line, .. } = *typed;
        let db = self.id(DB);
        let flows = |history: &Self| history.points_after(at) > 0;
        match command {
            "point create" => self.points().values().any(|disks| self.hypervisors().ledger.is_as_new_as(DB, disks, at)),
            // These commands affect only this site, which is not the one that creates the points.
            "vm pause" if matches!(self.situation(site), Some("departed" | "branched")) => {
                typed.printed.contains("paused since")
            }
            "vm disable" if self.sends_db(1 - site) => {
                typed.printed.contains("will set up the replica again")
                    && self.world.state(site).is_some_and(|state| state.vm(db).replica().is_none())
            }
            "vm pause" | "vm disable" => {
                let running = self.hypervisors().running(db);
                self.pass(3 * INTERVAL).await;
                self.points_after(at + INTERVAL / 2) == 0 && self.hypervisors().running(db) == running
            }
            "vm resume" if self.hypervisors().running(db).is_empty() => !typed.printed.contains("paused since"),
            "vm resume" => self.wait_until(3 * INTERVAL, flows).await,
            "vm enable" => self.wait_until(3 * INTERVAL, |history| history.is_protected(DB, at)).await,
            "vm resync" => self.wait_until(3 * INTERVAL, flows).await && self.hypervisors().read_whole.contains(&db),
            "vm seed import" => {
                let seed = images::bytes(&self.folder("CARRIED").join("vda.raw")).unwrap();
                let storages =
                    self.world.hosts_of(site).into_iter().map(|host| self.hypervisors().hosts[host].storage());
                let mut files = storages.flat_map(|storage| folders(&storage)).flat_map(|folder| entries(&folder));
                files.any(|file| images::bytes(&file).is_ok_and(|bytes| bytes == seed))
            }
            "vm stop" => self.stays_off(site).await,
            "vm start" => self.runs_at(DB, site) == 1,
            // A site of one host can only leave the replica where it is.
            "vm move" if self.world.agents_of(site).len() == 1 => self.points() == typed.points,
            "vm move" => {
                let is_there = |history: &Self| {
                    history.host_at(site).map(|host| history.world.nodes[host].name.as_str())
                        == word_after(line, "--to")
                };
                self.wait_until(INTERVAL, is_there).await && self.hypervisors().ledger.owed_a_start().is_empty()
            }
            // The ledger checks the data with which the VM started.
            "vm restore" => self.hypervisors().ledger.counts_at(DB).1 > at && self.runs_at(DB, site) == 1,
            "vm unbar" => !self.hypervisors().hosts.iter().any(|host| host.has_reserved(db)),
            "vm set" => {
                self.pass(6 * INTERVAL).await;
                self.points_after(at) <= 1
            }
            "vm reset-statistics" => {
                self.pass(INTERVAL / 5).await;
                let shown = self.world.read(self.world.agents_of(site)[0], "vm show db").await;

                shown["statistics"]["since"]
                    .as_str()
                    .and_then(time)
                    .is_some_and(|since| since + Duration::from_secs(1) >= at)
            }
            "point remove" => {
                let number = word_after(line, "--point").unwrap().parse().unwrap();
                self.wait_until(INTERVAL, |history| !history.points().contains_key(&number)).await
            }
            _ => self.output_is_correct(command, typed),
        }
    }

    /// A VM that was stopped stays off when its host reboots, unless libvirt starts it.
    async fn stays_off(&mut self, site: usize) -> bool {
        let is_failed_over =
            |host: &usize| self.hypervisors().hosts[*host].domains[&self.id(DB)].role == VmRole::FailedOver;
        if let Some(host) = self.host_at(site).filter(is_failed_over).filter(|_| self.runs_at(DB, site) == 0) {
            self.world.power_off(&[host]).await;
            self.world.power_on(host).await;
            self.pass(2 * INTERVAL).await;
        }
        self.runs_at(DB, site) == 0
    }

    /// Checks the output of a command that changes neither the VM nor its points.
    fn output_is_correct(&self, command: &str, Typed { line, site, printed, points, at }: &Typed) -> bool {
        let point = |number: Option<&str>| points.get(&number?.parse().ok()?);
        let named = point(word_after(line, "--point"));

        let written = |folder| -> Disks {
            let files = entries(&self.folder(folder)).into_iter();
            files.filter_map(|path| images::disk(&path, path.file_stem()?.to_str()?).ok()).collect()
        };
        match command {
            "vm list" => printed.lines().any(|row| row.starts_with("db ")),
            "vm show" => printed.contains("vda") && printed.contains("vdc") == self.runs_db(*site),
            "vm locate" => {
                self.host_at(self.replica_site()).is_none_or(|host| printed.contains(&self.world.nodes[host].name))
            }
            "vm seed export" => self.hypervisors().ledger.is_as_new_as(DB, &written("SEED"), *at),
            "vm exports" => !printed.contains('%'),
            "point list" => {
                let listed: BTreeSet<u64> =
                    printed.lines().filter_map(|row| row.split_whitespace().next()?.parse().ok()).collect();
                listed.iter().eq(points.keys())
            }
            "vm acknowledge" => printed.contains("Acknowledged"),
            "point export" => named == Some(&written("FOLDER")),
            "point verify" => named.is_some() && printed.contains(": verified at"),
            "point files" => named.is_some_and(|disks| {
                let files: Vec<String> = disks.values().flatten().map(|write| format!("write-{write}.txt")).collect();
                files.iter().all(|file| printed.contains(file)) && printed.matches("write-").count() == files.len()
            }),
            "point diff" => {
                let [from, to] = [3, 4].map(|word| point(line.split(' ').nth(word)));
                (from != to) == printed.contains("\"offset\"")
            }
            _ => panic!("the effect of `{command}` is not checked"),
        }
    }
}
