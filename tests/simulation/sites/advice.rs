//! A simulated operator who follows Landfall's advice: the next steps and findings of `status`, and the remedies of
//! errors.

use std::collections::VecDeque;
use std::time::Duration;

use serde_json::Value;

use super::History;
use super::commands::date;
use super::terminal::Answer;
use super::world::{SITES, cap};

/// How many commands the operator tries before looking at `status` again.
const TRIES: usize = 8;
/// The number of consecutive refusals after which an impatient operator gives up.
const REFUSALS: usize = 3;
/// The words after a command that send the operator to the VM's other site.
const AT_PEER: [&str; 4] = ["there", "at that site", "at the other site,", "at the replica's site"];

/// A command that Landfall suggests for a VM.
#[derive(PartialEq)]
pub struct Advice {
    /// Where it is to be run.
    pub site: usize,
    vm: usize,
    pub command: String,
    sentence: String,
}

/// Whether a command is read-only.
pub fn only_shows(command: &str) -> bool {
    command.split(' ').any(|word| ["status", "show", "list", "doctor", "tail", "--dry-run", "locate"].contains(&word))
}

impl History {
    /// Runs advised commands for an unprotected VM until one is accepted. The site with the authoritative version is
    /// asked first, and advice that was `followed` before comes last.
    pub(super) async fn follow_advice(&mut self, since: Duration, followed: &mut Vec<Advice>) {
        let Some(vm) = self.vms().find(|vm| !self.is_protected(*vm, since)) else { return };
        let (first, _) = self.hypervisors().ledger.counts_at(vm);
        let mut all = Vec::new();
        for site in [first].into_iter().chain(self.world.sites().filter(|site| *site != first)) {
            all.extend(self.advice_of_status(site, vm).await);
        }
        all.sort_by_key(|advice| followed.iter().filter(|earlier| *earlier == advice).count());
        let mut open = VecDeque::from(all);
        for _ in 0..TRIES {
            let Some(advice) = open.pop_front() else { return };
            self.record(&format!("advised: {}", advice.sentence));
            let outcome = self.run_advised_command(&advice).await;
            let site = advice.site;
            followed.push(advice);
            let Err(remedy) = outcome else { return };
            open.extend(self.advice_in(&remedy, site, vm));
        }
    }

    /// Runs the first command that `site` advises for a VM, before faults are repaired. Returns false if there is no
    /// advice.
    pub(super) async fn follow_status(&mut self, site: usize, vm: usize) -> bool {
        let Some(advice) = self.advice_of_status(site, vm).await.into_iter().next() else { return false };
        self.follow_from(advice).await;
        true
    }

    /// Runs that advice, and then the first remedy of each error. None may discard data from which the VM could still
    /// run.
    pub(super) async fn follow_from(&mut self, mut advice: Advice) {
        for _ in 0..REFUSALS {
            let Some(host) = self.world.agents_of(advice.site).first().copied() else { return };
            self.record(&format!("advised: {}", advice.sentence));
            let gives_up = advice.command.contains("failover cancel")
                && self.phases(advice.vm, advice.site).contains(&"failed_over")
                && [self.name(advice.vm), self.id(advice.vm).to_string(), "VM".to_owned()]
                    .iter()
                    .any(|word| advice.command.split(' ').any(|one| one == word));
            assert!(
                !gives_up || self.hosts_with_outage(advice.vm, host).is_empty(),
                "the advice discards post-failover writes that a reachable host still has"
            );
            let remedy = match self.run_advised_landfall(&advice).await {
                Some(answer) => answer.remedy(),
                None => self.run_advised_command(&advice).await.err().unwrap_or_default(),
            };
            let Some(next) = self.advice_in(&remedy, advice.site, advice.vm).into_iter().next() else { return };
            advice = next;
        }
    }

    pub(super) async fn advice_of_status(&self, site: usize, vm: usize) -> Vec<Advice> {
        let Some(host) = self.world.agents_of(site).first().copied() else { return Vec::new() };
        let name = self.name(vm);
        let status = self.world.read(host, "status").await;
        let row = status["vms"].as_array().into_iter().flatten().find(|row| row["name"] == name);
        let steps = [&status["site"]["next"], &row.unwrap_or(&Value::Null)["next"]].into_iter();
        let steps = steps.filter(|next| next["need"] == "due" || next["action"] == "enable");
        let findings = status["doctor"]["findings"].as_array().into_iter().flatten();
        let findings = findings.filter(|finding| finding.to_string().contains(&name));
        let sentences = steps.map(|next| &next["sentence"]).chain(findings.map(|finding| &finding["remedy"]));
        // The first command in a sentence is the preferred one.
        sentences.filter_map(|sentence| self.advice_in(sentence.as_str()?, site, vm).into_iter().next()).collect()
    }

    /// The commands in a `sentence` that `site` has printed. The words after a command may name another site.
    pub(super) fn advice_in(&self, sentence: &str, site: usize, vm: usize) -> Vec<Advice> {
        let quoted = sentence.split('`').skip(1).step_by(2).chain(sentence.strip_prefix("try first: "));
        let advice = |command: &str| {
            let is_followed_by = |words: &str| sentence.contains(&format!("{command}` {words}"));
            let there = self
                .peer(vm, site)
                .filter(|_| AT_PEER.into_iter().any(is_followed_by) || sentence.starts_with("at that site:"));
            let is_named = |other: &usize| {
                [cap(*other), SITES[*other].to_owned()].iter().any(|name| is_followed_by(&format!("at {name}")))
            };
            let site = there.or(self.world.sites().find(is_named)).unwrap_or(site);
            Advice { site, vm, command: command.to_owned(), sentence: sentence.to_owned() }
        };
        quoted.filter(|command| command.contains(' ') && !only_shows(command)).map(advice).collect()
    }

    /// Runs an advised command. If it is refused, returns the remedy as the error.
    async fn run_advised_command(&mut self, advice: &Advice) -> Result<(), String> {
        if !advice.command.starts_with("landfall ") {
            return self.run_advised_virsh(advice);
        }
        let answer = self.run_advised_landfall(advice).await.ok_or("")?;
        if answer.is_refused() { Err(answer.remedy()) } else { Ok(()) }
    }

    /// Returns `None` if the advice is not a Landfall command, or if its site is down.
    pub(super) async fn run_advised_landfall(&mut self, advice: &Advice) -> Option<Answer> {
        let command = advice.command.strip_prefix("landfall ")?;
        let host = *self.world.agents_of(advice.site).first()?;
        let peer =
            cap(self.peer(advice.vm, advice.site).or(self.random.one_of(self.world.peers_of(advice.site))).unwrap());
        let fill = |word| match word {
            "VM" => self.name(advice.vm),
            "HOST" => self.another_host(advice.vm, advice.site),
            "DIR" => self.world.filesystems.root.join("advised").display().to_string(),
            // The command line reads the real clock.
            "+7d" => date(self.now() + Duration::from_secs(6 * 86_400)).to_string(),
            "SITE" | "CAP" => peer.clone(),
            word => word.to_owned(),
        };
        let mut line = command.split(' ').map(fill).collect::<Vec<_>>().join(" ");
        loop {
            let answer = self.run_command(host, &line, false).await;
            let remedy = answer.remedy();
            // The operator answers the question, and names a site if asked to.
            let is_asked_for = |option: &&str| answer.is_refused() && remedy.contains(option) && !line.contains(option);
            match ["--yes", "--peer", "--to"].into_iter().find(is_asked_for).filter(|_| !remedy.contains('`')) {
                Some("--yes") => line += " --yes",
                Some(option) => line += &format!(" {option} {peer}"),
                None => return Some(answer),
            }
        }
    }

    /// Returns the name of a host that has no definition of the VM, preferably one with its second copy.
    pub(super) fn another_host(&self, vm: usize, site: usize) -> String {
        let all = self.hypervisors();
        let hosts = self.world.agents_of(site).into_iter().map(|host| &all.hosts[host]);
        let id = self.id(vm);
        hosts
            .min_by_key(|host| (host.domains.contains_key(&id), !host.storage().join(id.to_string()).exists()))
            .unwrap()
            .name
            .clone()
    }

    /// Runs a virsh command on the host that the advice names, or else on one that has the VM.
    pub(super) fn run_advised_virsh(&self, Advice { site, vm, command, sentence }: &Advice) -> Result<(), String> {
        // The refusal of a site-wide command may be about another VM.
        let vm = self.vms().find(|named| command.ends_with(&self.id(*named).to_string())).unwrap_or(*vm);
        let (id, hosts) = (self.id(vm), self.world.hosts_of(*site));
        let named = hosts.iter().find(|host| sentence.contains(&format!(" {}", self.world.nodes[**host].name)));
        let host = *named
            .or(hosts.iter().find(|host| self.hypervisors().hosts[**host].domains.contains_key(&id)))
            .ok_or("")?;
        if !self.hypervisors().hosts[host].is_on {
            return Err(String::new());
        }
        self.record(&format!("{}$ {command}", self.world.nodes[host].name));
        match command.split(' ').nth(1) {
            Some("start") => self.hypervisors().start(host, id),
            Some("destroy") => {
                self.hypervisors().destroy(host, id);
                Ok(())
            }
            Some("undefine") => self.hypervisors().undefine(host, id),
            _ => Err(String::new()),
        }
    }
}
