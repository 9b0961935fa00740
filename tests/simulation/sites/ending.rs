//! The end of a history: all faults are repaired, and a person does what Landfall says until each VM is protected.

use std::time::Duration;

use landfall_store::state::Phase;
use serde_json::Value;

use super::History;
use super::watching::{points_in, read_point};
use super::world::{INTERVAL, MINUTE, SITES, cap};

/// How long runs may take to end once nothing is broken: the product's longest patience, and some more.
const SETTLING: Duration = MINUTE.saturating_mul(20);
/// How often a person looks at `status` before giving up.
const LOOKS: usize = 10;

/// A command that a site suggests for a VM.
#[derive(PartialEq)]
struct Advice {
    site: usize,
    vm: usize,
    command: String,
    sentence: String,
}

/// The commands that a sentence names.
fn quoted(sentence: &Value) -> impl Iterator<Item = &str> {
    let sentence = sentence.as_str().unwrap_or_default();
    sentence.split('`').skip(1).step_by(2).chain(sentence.strip_prefix("try first: "))
}

/// Whether a command only shows something.
fn only_shows(command: &str) -> bool {
    ["status", "show", "list", "doctor", "tail", "--dry-run", "locate"]
        .iter()
        .any(|word| command.split(' ').any(|own| own == *word))
}

impl History {
    pub(super) async fn end(&mut self) {
        self.record("all faults end");
        self.repair(1, true).await;
        self.world.nodes.iter().for_each(|node| node.clock.set_wall_offset(0));
        self.pass(3 * INTERVAL).await;
        self.wait_until(SETTLING, |history| {
            history.is_at_rest() && history.hypervisors().ledger.owed_a_start().is_empty()
        })
        .await;
        let owed = self.hypervisors().ledger.owed_a_start().join(", ");
        assert!(owed.is_empty(), "{owed} is off, although no person has stopped it");
        self.check_places().await;
        // Whatever is left of old copies is tried once more, now that every host can know.
        for _ in 0..3 {
            self.start_any();
        }
        let mut followed = Vec::new();
        for _ in 0..LOOKS {
            let since = self.now();
            if self.wait_until(3 * INTERVAL, |history| history.vms().all(|vm| history.is_protected(vm, since))).await {
                self.check_places().await;
                return self.find_writes();
            }
            self.follow_advice(since, &mut followed).await;
            self.wait_until(SETTLING, Self::is_at_rest).await;
        }
        panic!("the advice does not end at a protected VM");
    }

    /// Whether `condition` has come to hold within `limit`.
    pub(super) async fn wait_until(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) -> bool {
        let until = self.now() + limit;
        while !condition(self) && self.now() < until {
            self.pass(Duration::from_secs(2)).await;
        }
        condition(self)
    }

    /// Whether no site that has an owner is in the middle of a run or of a VM's step.
    pub(super) fn is_at_rest(&self) -> bool {
        self.world.sites().filter_map(|site| self.world.state(site)).all(|state| {
            let is_moving = |vm| match state.vm(self.id(vm)).phase() {
                Phase::Leaving(departure) => departure.released().is_none(),
                Phase::FailedOver { state, .. } => state.is_over(),
                phase => phase == Phase::Returning,
            };
            state.site.active().all(|(_, run)| run.options.keep) && !self.vms().any(is_moving)
        })
    }

    /// Whether a site sends the VM, no other one runs it without sending it, and its destination has all that it wrote
    /// before `since`.
    pub(super) fn is_protected(&self, vm: usize, since: Duration) -> bool {
        let id = self.id(vm);
        let is_sent_from = |site: usize| {
            let state = self.world.state(site)?;
            let to = state.vm(id).primary.filter(|_| state.vm(id).phase() == Phase::Sending)?.to.to_string();
            let to = self.world.sites().find(|other| cap(*other) == to)?;
            let has_all = |host: usize| {
                let folder = self.hypervisors().hosts[host].storage().join(id.to_string());
                let newest = points_in(&folder).pop().and_then(|point| read_point(&folder, &point).ok());
                newest.is_some_and(|disks| self.hypervisors().ledger.is_as_new_as(vm, &disks, since))
            };
            Some(
                self.world.state(to)?.vm(id).phase() == Phase::Receiving
                    && self.world.hosts_of(to).into_iter().any(has_all),
            )
        };
        let running = self.hypervisors().running(id);
        let mut sites = self.world.sites().filter(|site| is_sent_from(*site) == Some(true));
        sites.any(|site| running.is_empty() || matches!(running[..], [host] if self.world.nodes[host].site == site))
            || (running.len() > 1 && self.is_split_on_purpose(vm))
    }

    /// Whether a person has ended the replication of a VM that had two versions, so that they are two VMs now.
    fn is_split_on_purpose(&self, vm: usize) -> bool {
        self.disabled.contains(&vm)
    }

    /// `status` names the host of each VM that runs.
    async fn check_places(&mut self) {
        for (vm, site) in self.vms().flat_map(|vm| self.world.sites().map(move |site| (vm, site))).collect::<Vec<_>>() {
            let running = self.hypervisors().running(self.id(vm));
            for host in running.into_iter().filter(|host| self.world.nodes[*host].site == site) {
                let (name, node) = (self.name(vm), Value::from(self.world.nodes[host].name.clone()));
                let status = self.world.read(self.world.hosts_of(site)[0], "status").await;
                let row = status["vms"].as_array().into_iter().flatten().find(|row| row["name"] == name).cloned();
                let row = row.unwrap_or_default();
                let place = if row["phase"] == "failed_over" || row["phase"] == "reversing" {
                    "replica_host"
                } else {
                    "primary_host"
                };
                let findings = status["doctor"]["findings"].as_array().into_iter().flatten().map(Value::to_string);
                let is_named = findings
                    .into_iter()
                    .any(|one| one.contains(&name) && one.contains(node.as_str().unwrap()) && one.contains(" runs "));
                let is_told = row[place] == node || is_named || !self.hypervisors().hosts[host].runs(self.id(vm));
                assert!(is_told, "status at {} does not say that {name} runs on {node}: {row}", SITES[site]);
            }
        }
    }

    /// Types the first advice of `status` that is accepted, beginning at the site whose VM counts. Advice that was
    /// `followed` before comes last.
    async fn follow_advice(&mut self, since: Duration, followed: &mut Vec<Advice>) {
        let Some(vm) = self.vms().find(|vm| !self.is_protected(*vm, since)) else { return };
        let (first, _) = self.hypervisors().ledger.counts_at(vm);
        let mut all = Vec::new();
        for site in [first].into_iter().chain(self.world.sites().filter(|site| *site != first)) {
            all.extend(self.advice_at(site, vm).await);
        }
        all.sort_by_key(|advice| followed.iter().filter(|earlier| *earlier == advice).count());
        for advice in all {
            self.record(&format!("{} advises: {}", SITES[advice.site], advice.sentence));
            let is_accepted = self.obey(&advice).await;
            followed.push(advice);
            if is_accepted {
                return;
            }
        }
    }

    /// What `status` at `site` says to do about a VM.
    async fn advice_at(&self, site: usize, vm: usize) -> Vec<Advice> {
        let (name, status) = (self.name(vm), self.world.read(self.world.hosts_of(site)[0], "status").await);
        let row = status["vms"].as_array().into_iter().flatten().find(|row| row["name"] == name);
        let steps = [&status["site"]["next"], &row.unwrap_or(&Value::Null)["next"]].into_iter();
        let steps =
            steps.filter(|next| (next["need"] == "due" || next["action"] == "enable") && next["site"] != "there");
        let findings = status["doctor"]["findings"].as_array().into_iter().flatten();
        let findings = findings.filter(|finding| finding.to_string().contains(&name));
        let sentences = steps.map(|next| &next["sentence"]).chain(findings.map(|finding| &finding["remedy"]));
        let advice = |sentence: &Value| {
            let command = quoted(sentence).find(|command| !only_shows(command))?.to_owned();
            Some(Advice { site, vm, command, sentence: sentence.as_str()?.to_owned() })
        };
        sentences.filter_map(advice).collect()
    }

    /// Whether the command was accepted. A command of virsh is typed on the host that the sentence names.
    async fn obey(&mut self, Advice { site, vm, command, sentence }: &Advice) -> bool {
        let (vm, id) = (*vm, self.id(*vm));
        let there = self.peer(vm, *site).filter(|_| sentence.contains(&format!("{command}` there")));
        let named = self.world.sites().find(|other| sentence.contains(&format!("{command}` at {}", cap(*other))));
        let site = there.or(named).unwrap_or(*site);
        let host = self.world.hosts_of(site)[0];
        if let Some(verb) = command.strip_prefix("virsh ").and_then(|rest| rest.split(' ').next()) {
            let named =
                self.world.hosts_of(site).into_iter().find(|host| sentence.contains(&self.world.nodes[*host].name));
            let host = named.unwrap_or(host);
            self.record(&format!("{}$ {command}", self.world.nodes[host].name));
            let mut hypervisors = self.hypervisors();
            return match verb {
                "start" => hypervisors.start(host, id).is_ok(),
                "undefine" => hypervisors.undefine(host, id).is_ok(),
                "shutdown" | "destroy" => {
                    hypervisors.hosts[host].runs(id).then(|| hypervisors.destroy(host, id)).is_some()
                }
                _ => false,
            };
        }
        if !command.starts_with("landfall ") {
            return false;
        }
        let peer = cap(self.one_of(self.world.peers_of(site)).unwrap());
        let fill = |word| match word {
            "VM" => self.name(vm),
            "SITE" | "CAP" => peer.clone(),
            word => word.to_owned(),
        };
        let mut line = command.split(' ').skip(1).map(fill).collect::<Vec<_>>().join(" ");
        let mut answer = self.type_at(host, &line, false).await;
        // A person answers the question, and names a site if asked to.
        for _ in 0..2 {
            match answer.error() {
                error if error.starts_with("not_confirmed") => line += " --yes",
                error if answer.is_refused() && error.contains("--to") && !line.contains("--to") => {
                    line += &format!(" --to {peer}")
                }
                _ => break,
            }
            answer = self.type_at(host, &line, false).await;
        }
        !answer.is_refused()
    }
}
