//! The commands of a history, and what each permits.

use std::time::Duration;

use landfall_api::shapes::Utc;
use landfall_kit::ledger::{Disks, Permit};
use landfall_kit::sim::WALL_START;
use landfall_proto::id::UnixMillis;
use landfall_store::state::Phase;
use serde_json::Value;
use tokio::time::sleep;

use super::History;
use super::terminal::Answer;
use super::world::cap;
use crate::hypervisor::images;

pub struct Verb {
    /// The relative probability of choosing this command.
    weight: usize,
    /// The VM phases in which the command applies, at the site where it is run. `guest` means away from its home site.
    phases: &'static str,
    /// The command line. Words in capitals are placeholders.
    words: &'static str,
    options: &'static [&'static str],
}

pub const fn verb(weight: usize, phases: &'static str, words: &'static str, options: &'static [&'static str]) -> Verb {
    Verb { weight, phases, words, options }
}

#[rustfmt::skip]
pub const VERBS: &[Verb] = &[
    verb(10, "receiving", "site failover THERE --yes", &["--before TIME", "--force", "--except VM", "--skip-verify", "--no-wait"]),
    verb(8, "sending", "site failover HERE --yes", &["--except VM", "--no-wait", "--no-wait"]),
    verb(14, "guest", "site failback --yes", &["VM", "--with VM", "--no-wait", "--no-wait"]),
    verb(4, "away", "site failback --yes", &["--no-wait"]),
    verb(3, "guest", "site failback --to OTHER --yes", &["--no-wait"]),
    verb(3, "receiving", "site drill", &["--keep", "--before TIME", "--except VM", "--no-wait"]),
    verb(2, "failed_over", "site cancel --yes", &["--wait"]),
    verb(8, "in_run", "site cancel --yes", &["--wait"]),
    verb(1, "guest", "site adopt --yes", &[]),
    verb(1, "guest", "site protect --to OTHER --yes", &[]),
    verb(2, "unprotected", "site protect --to OTHER --yes --recovery-points 6", &["--except VM"]),
    verb(7, "sending", "vm restore VM --before TIME --yes", &["--no-wait"]),
    verb(1, "sending", "vm restore VM --point POINT --yes", &["--no-wait"]),
    verb(1, "receiving", "failover test VM --timeout 30s", &["--point POINT"]),
    verb(1, "receiving", "failover test VM --stop", &[]),
    verb(3, "sending", "failover planned VM --yes", &["--timeout 30s"]),
    verb(3, "receiving", "failover unplanned VM --yes --timeout 30s", &["--point POINT", "--before TIME", "--force"]),
    verb(2, "failed_over", "failover complete VM", &[]),
    verb(3, "failed_over leaving", "failover cancel VM --yes", &["--timeout 30s", "--force"]),
    verb(3, "failed_over", "failover reverse VM", &["--timeout 30s"]),
    verb(2, "failed_over branched", "failover resolve VM --keep here --yes", &["--timeout 30s"]),
    verb(2, "failed_over branched", "failover resolve VM --keep there --yes", &["--timeout 30s"]),
    verb(2, "sending receiving", "failover discard VM --branch BRANCH --yes", &[]),
    verb(3, "unprotected", "vm enable VM --to OTHER --recovery-points 6", &[]),
    verb(1, "sending receiving failed_over", "vm disable VM", &[]),
    verb(1, "sending receiving", "vm pause VM", &[]),
    verb(2, "sending receiving", "vm resume VM", &[]),
    verb(1, "sending", "vm resync VM", &[]),
    verb(1, "sending receiving", "vm set VM --order 1", &[]),
    verb(1, "receiving", "vm move VM --to NODE", &[]),
    verb(1, "sending failed_over", "vm stop VM", &[]),
    verb(2, "sending failed_over unprotected", "vm start VM", &[]),
    verb(1, "sending", "point create VM", &[]),
    verb(1, "receiving", "point remove VM --point POINT --yes", &[]),
];

/// The commands for histories that focus on a long outage.
#[rustfmt::skip]
pub const VERBS_OF_OUTAGES: &[Verb] = &[
    verb(12, "receiving", "site failover THERE --yes", &["--before TIME", "--no-wait"]),
    verb(1, "sending", "failover planned VM --yes", &[]),
    verb(10, "failed_over", "site failover --lost-host LOST --yes", &["--no-wait", "--except VM"]),
    verb(2, "failed_over", "failover unplanned VM --lost-host LOST --yes", &["--timeout 30s"]),
    verb(5, "failed_over", "vm move VM --to NODE --restart", &["--timeout 30s"]),
    verb(2, "failed_over", "node drain NODE --restart", &["--timeout 30s"]),
    verb(2, "failed_over", "node restore NODE", &[]),
    verb(5, "failed_over", "vm restore VM --before TIME --yes", &["--no-wait"]),
    verb(2, "failed_over", "failover complete VM", &[]),
    verb(3, "failed_over", "failover cancel VM --yes", &["--timeout 30s", "--force"]),
    verb(1, "failed_over", "site drill", &["--no-wait"]),
    verb(1, "failed_over", "point create VM", &[]),
    verb(1, "failed_over", "point remove VM --point POINT --yes", &[]),
    verb(3, "guest", "site failback --yes", &["--no-wait"]),
];

/// The commands for histories that focus on overwriting the VMs' own disks.
#[rustfmt::skip]
pub const VERBS_OF_DISKS: &[Verb] = &[
    verb(14, "sending failed_over", "vm restore VM --before PAST --yes", &["--no-wait"]),
    verb(2, "sending failed_over", "vm restore VM --before TIME --yes --no-wait", &[]),
    verb(3, "receiving", "site failover THERE --yes --before TIME", &[]),
    verb(2, "sending", "site failover HERE --yes", &["--no-wait", "--no-wait"]),
    verb(1, "sending", "failover planned VM --yes", &[]),
    verb(10, "guest", "site failback --yes", &["--no-wait"]),
    verb(8, "in_run", "site cancel --yes", &[]),
    verb(2, "leaving", "failover cancel VM --yes", &[]),
    verb(2, "guest away", "vm disable VM", &[]),
    verb(8, "unprotected", "vm enable VM --to OTHER --recovery-points 6", &[]),
];

/// Converts simulated time to a date.
pub fn date(time: Duration) -> Utc {
    Utc(UnixMillis(WALL_START.0 + time.as_millis() as u64))
}

/// Converts a date to simulated time.
pub fn time(date: &str) -> Option<Duration> {
    let date: Utc = serde_json::from_value(Value::from(date)).ok()?;
    Some(Duration::from_millis(date.0.0.saturating_sub(WALL_START.0)))
}

pub fn word_after<'a>(line: &'a str, option: &str) -> Option<&'a str> {
    line.split(' ').skip_while(|word| *word != option).nth(1)
}

impl History {
    /// The words of [`Verb::phases`] that fit a VM at a site.
    pub(super) fn phases(&self, vm: usize, site: usize) -> Vec<&'static str> {
        let Some(state) = self.world.state(site) else { return Vec::new() };
        let (id, hosts) = (self.id(vm), self.world.hosts_of(site));
        let is_here = hosts.iter().any(|host| self.hypervisors().hosts[*host].domains.contains_key(&id));
        let phase = match state.vm(id).phase() {
            Phase::Branched { .. } | Phase::RightUnknown => "branched",
            Phase::Leaving(_) => "leaving",
            Phase::FailedOver { .. } => "failed_over",
            Phase::Sending => "sending",
            Phase::Receiving | Phase::Returning => "receiving",
            Phase::Detached | Phase::Unprotected if is_here => "unprotected",
            Phase::Detached | Phase::Unprotected => "",
        };
        let is_away = state.vm(id).is_home() && ["branched", "leaving", "receiving"].contains(&phase);
        let more =
            [("guest", state.vm(id).home().is_some()), ("away", is_away), ("in_run", state.runs.run_of(id).is_some())];
        more.into_iter().filter(|(_, fits)| *fits).map(|(word, _)| word).chain([phase]).collect()
    }

    /// Runs a random command. Returns false if it does not apply now. One command in ten ignores the VM's phase.
    pub(super) async fn command(&mut self, verbs: &[Verb]) -> bool {
        let verb = self.random.one_of(verbs.iter().flat_map(|verb| vec![verb; verb.weight])).unwrap();
        let is_blind = self.random.one_in(10);
        let fits = |(vm, site): &(usize, usize)| {
            is_blind || self.phases(*vm, *site).into_iter().any(|phase| verb.phases.split(' ').any(|one| one == phase))
        };
        let places = self.vms().flat_map(|vm| self.world.sites().map(move |site| (vm, site)));
        let Some((vm, site)) = self.random.one_of(places.filter(fits)) else { return false };
        let Some(host) = self.random.one_of(self.world.agents_of(site)) else { return false };
        let mut options: Vec<&str> = verb.options.iter().filter(|_| self.random.one_in(4)).copied().collect();
        options.dedup();
        if options.contains(&"--point POINT") {
            options.retain(|option| *option != "--before TIME");
        }
        let mut words = Vec::new();
        for word in [verb.words].into_iter().chain(options).flat_map(|words| words.split(' ')) {
            let Some(word) = self.filled(word, vm, host).await else { return false };
            words.push(word);
        }
        let is_unplanned =
            verb.words.starts_with("site failover THERE") || verb.words.starts_with("failover unplanned");
        if let Some(there) = self.peer(vm, site).filter(|_| is_unplanned && !self.random.one_in(4)) {
            self.lose(there).await;
        } else if verb.words.starts_with("site failback") && !self.random.one_in(5) {
            self.repair_some(verb.words.contains("--to")).await;
        }
        if let Some(lost) = self.host_named_lost(&words.join(" ")).filter(|_| !self.random.one_in(8)) {
            self.lose_host(lost).await;
        }
        let is_disturbed = self.random.one_in(3);
        self.run_command(host, &words.join(" "), is_disturbed).await;
        true
    }

    fn host_named_lost(&self, line: &str) -> Option<usize> {
        self.world.nodes.iter().position(|node| Some(node.name.as_str()) == word_after(line, "--lost-host"))
    }

    /// Reads the plan of a `--lost-host` command, as an operator would before confirming it.
    async fn read_announced_losses(&mut self, host: usize, line: &str) {
        let asked_at = self.now();
        let plan = self.world.read(host, &format!("{line} --dry-run")).await;
        for row in plan["vms"].as_array().into_iter().flatten() {
            let vm = self.vms().find(|vm| row["name"] == self.name(*vm));
            let as_of = row["loss_seconds"].as_u64().map(|loss| asked_at.saturating_sub(Duration::from_secs(loss)));
            // An unknown loss promises nothing.
            let as_of = as_of.or(row["point"].is_u64().then_some(Duration::ZERO));
            self.watch.announced.extend(vm.zip(as_of));
        }
    }

    /// Returns the other site of a VM's replication, according to `site`.
    pub(super) fn peer(&self, vm: usize, site: usize) -> Option<usize> {
        let state = self.world.state(site)?;
        let peer = state.vm(self.id(vm)).peer()?.to_string();
        self.world.sites().find(|other| cap(*other) == peer)
    }

    /// Returns the value of the placeholder `word`, or `None` if it has none now.
    async fn filled(&self, word: &str, vm: usize, host: usize) -> Option<String> {
        let (name, site) = (self.name(vm), self.world.nodes[host].site);
        Some(match word {
            "VM" => name,
            "HERE" => cap(site),
            "THERE" => cap(self.peer(vm, site)?),
            "OTHER" => cap(self.random.one_of(self.world.peers_of(site))?),
            "NODE" => self.world.nodes[self.random.one_of(self.world.hosts_of(site))?].name.clone(),
            "LOST" => {
                let state = self.world.state(site)?;
                let replica_host = &state.cluster.members.get(&state.vm(self.id(vm)).failover()?.host)?.node;
                Some(replica_host.to_string()).filter(|replica_host| *replica_host != self.world.nodes[host].name)?
            }
            "TIME" => date(Duration::from_secs(self.now().as_secs().saturating_sub(3 + self.random.below(50) as u64)))
                .to_string(),
            "PAST" => date(Duration::from_secs(self.random.below(self.now().as_secs() as usize) as u64)).to_string(),
            "POINT" => {
                self.random.one_of(self.world.read(host, &format!("point list {name}")).await.as_array()?)?["point"]
                    .to_string()
            }
            "BRANCH" => {
                let status = self.world.read(host, &format!("failover status {name}")).await;
                self.random.one_of(status["branches"].as_array()?)?.as_str()?.to_owned()
            }
            word => word.to_owned(),
        })
    }

    /// Runs a command, with a concurrent fault if `is_disturbed`. It may be refused or fail: only the ledger decides
    /// correctness.
    pub(super) async fn run_command(&mut self, host: usize, line: &str, is_disturbed: bool) -> Answer {
        let named = self
            .vms()
            .find(|vm| line.split(' ').any(|word| word == self.name(*vm) || word == self.id(*vm).to_string()));
        if let Some((vm, branch)) = named.zip(word_after(line, "--branch")) {
            let disks = self.export(host, vm, branch).await;
            self.hypervisors().ledger.discard(vm, &disks);
        }
        if let Some(lost) = self.host_named_lost(line) {
            // An operator makes sure that an unreachable host is off, as the command asks.
            if [lost, host].iter().any(|one| !self.hypervisors().has_answered(*one)) && lost != host {
                self.lose_host(lost).await;
            }
            self.read_announced_losses(host, line).await;
        }
        self.prepare_recovery(host, line).await;
        self.read_plan(host, line, named).await;
        self.record(&format!("{}$ landfall {line}", self.world.nodes[host].name));
        let permits = self.permits(self.world.nodes[host].site, line, named);
        let expected = self.expect_starts(host, line, named, &permits);
        permits.iter().for_each(|(vm, permit)| self.hypervisors().ledger.permit(*vm, *permit));
        if permits.iter().any(|(_, permit)| matches!(permit, Permit::Failover { .. })) {
            self.failovers_typed_at.push(self.now());
        }
        let stopping = named.filter(|_| line.starts_with("vm stop")).map(|vm| self.id(vm));
        self.hypervisors().stopping = stopping;
        let call = self.world.call(host, line);
        let meanwhile = async {
            if is_disturbed {
                sleep(Duration::from_millis(self.random.below(8000) as u64)).await;
                Box::pin(self.disturb()).await;
            }
        };
        let (answer, ()) = tokio::join!(Box::pin(call), meanwhile);
        self.hypervisors().stopping = None;
        self.record(&format!("  exit {:?} {}", answer.code, answer.error()));
        assert!(!answer.stderr.contains("Usage:"), "{answer:?}");
        permits
            .iter()
            .filter(|_| answer.is_refused())
            .for_each(|(vm, permit)| self.hypervisors().ledger.revoke(*vm, *permit));
        if let Some(vm) =
            named.filter(|_| line.starts_with("vm restore") && answer.code == Some(0)).map(|vm| self.id(vm))
            && let Some(row) = answer.stdout.lines().rfind(|row| row.ends_with("stays off"))
            && let Some(host) = self.world.nodes.iter().position(|node| row.split(' ').any(|word| word == node.name))
        {
            self.hypervisors().restored(host, vm);
        }
        self.renew_choice(host, line, &answer, &permits);
        self.conclude(host, line, named, &answer, expected);
        self.disabled.extend(named.filter(|_| line.starts_with("vm disable") && !answer.is_refused()));
        self.typed_at = self.now();
        answer
    }

    /// Grants the `permits` of a choice against the site of `host` again. A failover whose start was under way when the
    /// command was entered has cancelled them, although the command has then stopped that VM too. The choice also holds
    /// if the operator has stopped waiting for the command.
    fn renew_choice(&self, host: usize, line: &str, answer: &Answer, permits: &[(usize, Permit)]) {
        let site = self.world.nodes[host].site;
        let has_lost = line.starts_with("site resolve")
            && matches!(answer.code, None | Some(0))
            && word_after(line, "--keep") != Some(&cap(site));
        for (vm, permit) in permits.iter().filter(|(vm, _)| has_lost && self.runs_at(*vm, site) == 0) {
            let mut all = self.hypervisors();
            if all.ledger.counts_at(*vm).0 == site {
                all.ledger.permit(*vm, *permit);
            }
        }
    }

    /// Returns the rollbacks that a command permits for each VM.
    fn permits(&self, site: usize, line: &str, named: Option<usize>) -> Vec<(usize, Permit)> {
        let (is, before) = (|beginning: &str| line.starts_with(beginning), word_after(line, "--before").and_then(time));
        let is_own_site = line.split(' ').nth(2).is_some_and(|word| cap(site).starts_with(&word.to_lowercase()));
        let is_recovered = named
            .zip(self.world.state(site))
            .is_some_and(|(vm, state)| state.vm(self.id(vm)).unknown_right().is_some_and(|mark| mark.lost_instance));
        let (vms, permit) = match line {
            _ if is_recovered && line.contains("--keep here") => {
                return Vec::from_iter(named.map(|vm| (vm, Permit::Restart { site })));
            }
            _ if line.contains("--lost-host") => (self.vms().collect(), Permit::Restart { site }),
            _ if is("site failover") && !is_own_site => {
                (self.vms().filter(|vm| named != Some(*vm)).collect(), Permit::Failover { site, before })
            }
            _ if is("site resolve") => {
                // Keeping the authoritative version selects no old copy.
                let kept = self.world.sites().find(|kept| word_after(line, "--keep") == Some(&cap(*kept)));
                // A failover that has not started its VM yet loses too.
                let is_failed_over = |vm: usize| self.phases(vm, site).contains(&"failed_over") && kept != Some(site);
                let is_changed =
                    |vm: &usize| is_failed_over(*vm) || kept != Some(self.hypervisors().ledger.counts_at(*vm).0);
                let is_selected = |vm: &usize| named.is_none_or(|named| (named == *vm) != line.contains("--except"));
                (self.vms().filter(|vm| is_changed(vm) && is_selected(vm)).collect(), Permit::Return)
            }
            _ if is("site cancel") => (self.vms().collect(), Permit::Return),
            _ if is("failover unplanned") => (Vec::from_iter(named), Permit::Failover { site, before }),
            _ if is("vm restore") => (Vec::from_iter(named), Permit::Restore { before }),
            _ if is("failover cancel") || is("failover resolve") || is("vm disable") => {
                (Vec::from_iter(named), Permit::Return)
            }
            _ => return Vec::new(),
        };
        let is_concerned = |vm: &usize| {
            // Keeping the authoritative version selects no old copy.
            let counts_here = self.hypervisors().ledger.counts_at(*vm).0 == site;
            !line.contains(if counts_here { "--keep here" } else { "--keep there" })
        };
        // A committed restore starts its VM itself, so a plain failover gets no permit for that VM.
        let is_being_restored = |vm: &usize| {
            permit == Permit::Failover { site, before: None }
                && self.world.state(site).is_some_and(|state| state.vm(self.id(*vm)).rewinds_to().is_some())
        };
        vms.into_iter().filter(|vm| is_concerned(vm) && !is_being_restored(vm)).map(|vm| (vm, permit)).collect()
    }

    /// Exports a branch and returns its disks, or none if the export fails.
    async fn export(&self, host: usize, vm: usize, branch: &str) -> Disks {
        let folder = self.world.filesystems.root.join(format!("export-{}", self.now().as_millis()));
        self.world.call(host, &format!("point export {} {} --branch {branch}", self.name(vm), folder.display())).await;
        let files = std::fs::read_dir(&folder).into_iter().flatten().map(|file| file.unwrap().path());
        let disk = |path: std::path::PathBuf| images::disk(&path, path.file_stem()?.to_str()?).ok();
        files.filter_map(disk).collect()
    }
}
