//! At every quiet moment of a history, the views of each site agree with each other and with the ledger, and no
//! action that they advise is refused.
//!
//! A view takes some seconds to learn of a change. Only what it still says after [`SETTLING`] counts.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_api::shapes::Operations;
use landfall_api::shapes::display::{Presence, Tone};
use landfall_api::shapes::doctor::{DoctorReport, Level};
use landfall_api::shapes::next::{Need, Phase};
use landfall_api::shapes::site::{SiteOperations, SiteStatus, Verdict};
use landfall_api::shapes::vm::{VmProtection, VmSummary};
use landfall_proto::model::{Action, Advice};

use super::world::{INTERVAL, SITES, cap};
use super::{History, run_history};
use crate::seeds::each_seed;

/// Longer than a site needs to notice a lost host, a silent peer or a late point.
const SETTLING: Duration = INTERVAL.saturating_mul(5);
/// The random steps of a history. Each is followed by a wait for quiet.
const STEPS: usize = 6;

/// What one host says about its site.
struct Views {
    site: SiteStatus,
    vms: Vec<VmSummary>,
    doctor: DoctorReport,
}

impl Views {
    /// Returns each way in which the views contradict each other.
    fn contradictions(&self) -> Vec<String> {
        let mut wrong = Vec::new();
        for vm in &self.vms {
            let is_found = |code: &String| {
                self.doctor.findings.iter().any(|found| found.code == *code && found.vms.contains(&vm.status.uuid))
            };
            let problems = vm.status.health_details.iter().filter(|problem| problem.level != Level::Ok);
            let missing = problems.map(|problem| &problem.code).filter(|code| !is_found(code));
            wrong.extend(missing.map(|code| format!("doctor lacks {code} of {}", vm.status.name)));
        }
        if self.doctor.level == Level::Critical
            && self.site.headlines.iter().chain(&self.doctor.headlines).all(|one| one.tone >= Tone::Info)
        {
            wrong.push("the headlines are calm, but doctor finds a critical problem".to_owned());
        }
        if self.doctor.summary.is_empty() != self.doctor.findings.is_empty() {
            wrong.push("doctor has findings, but no cause".to_owned());
        }
        for verdict in self.site.readiness.iter().filter(|verdict| verdict.verdict == Verdict::NotReady) {
            let is_pending = self.vms.iter().any(|vm| vm.protection == VmProtection::Pending);
            if self.doctor.level == Level::Ok && !is_pending {
                wrong.push(format!("doctor finds nothing, although {}", verdict.sentence));
            }
        }
        wrong
    }

    /// Returns the actions that the operator is told to take now.
    fn advice(&self) -> impl Iterator<Item = Advice> {
        let steps = self.site.peers.iter().flat_map(|peer| &peer.next).filter(|step| step.need == Need::Due);
        let problems = self.doctor.summary.iter().map(|problem| &problem.action);
        steps.map(|step| &step.advice).chain(problems).flatten().cloned()
    }
}

impl History {
    /// Returns a host that is in touch with its site, if that has a quorum. Otherwise the only advice is to restore it.
    fn host_to_ask(&self, site: usize) -> Option<usize> {
        self.world.state(site)?;
        self.world.agents_of(site).into_iter().find(|host| self.hypervisors().has_answered(*host))
    }

    async fn views_of(&self, site: usize) -> Option<Views> {
        let host = self.host_to_ask(site)?;
        let agent = &self.world.nodes[host].life.as_ref()?.agent;
        let (site, vms, doctor) =
            tokio::try_join!(agent.site_overview(), agent.vm_summaries(), agent.doctor(None)).ok()?;
        Some(Views { site, vms, doctor })
    }

    /// Returns each statement of `views` that the ledger refutes. A protected VM's replica has its writes until `since`.
    fn falsehoods(&self, site: usize, views: &Views, since: Duration) -> Vec<String> {
        let mut wrong = Vec::new();
        let has_drilled = self.hypervisors().steps.iter().any(|step| step.contains("site drill"));
        for vm in self.vms() {
            let Some(shown) = views.vms.iter().find(|shown| shown.status.uuid == self.id(vm)) else { continue };
            let runs_here =
                self.hypervisors().running(self.id(vm)).iter().any(|host| self.world.nodes[*host].site == site);
            let is_sent = shown.status.phase == Some(Phase::Sending) && shown.protection == VmProtection::Protected;
            // The ledger's notion needs the committed state of both sites.
            let can_tell = self.world.sites().all(|site| self.world.state(site).is_some());
            let statements = [
                ("runs here", shown.condition.here == Presence::Running, runs_here),
                ("is off here", shown.condition.here == Presence::Off, !runs_here),
                ("is protected", is_sent && can_tell, self.is_protected(vm, since)),
                ("has booted in a drill", shown.status.proven_at.is_some(), has_drilled),
            ];
            let untrue = statements.into_iter().filter(|(_, is_said, is_true)| *is_said && !is_true);
            wrong.extend(untrue.map(|(what, ..)| format!("it is not true that {} {what}", self.name(vm))));
            let is_left_off = views
                .site
                .peers
                .iter()
                .any(|peer| peer.silent_since.is_none() && peer.left_off.contains(&self.name(vm)));
            if is_left_off && !self.hypervisors().running(self.id(vm)).is_empty() {
                wrong.push(format!("{} is not left off", self.name(vm)));
            }
        }
        wrong
    }

    /// Returns the error of `advice` in a dry run, which applies the real command to a copy of the committed state.
    async fn refusal_of(&self, site: usize, advice: &Advice) -> Option<String> {
        let named = self.world.sites().find(|other| advice.site.as_ref().is_some_and(|at| at.as_str() == cap(*other)));
        let site = named.unwrap_or(site);
        let host = self.host_to_ask(site)?;
        // This one has no dry run.
        (advice.action != Action::Resume).then_some(())?;
        let command = advice.command.strip_prefix("landfall ")?.replace(" --wait", "");
        let answer = self.world.call(host, &format!("{command} --dry-run -o json")).await;
        let plan: serde_json::Value = serde_json::from_str(&answer.stdout).unwrap_or_default();
        let blocker = plan["blockers"][0]["code"].as_str().map(str::to_owned);
        let code = blocker.or_else(|| answer.failure()["code"].as_str().map(str::to_owned))?;
        Some(format!("the advised `{command}` is refused at {} with {code}", SITES[site]))
    }

    async fn wrong_statements(&self, since: Duration) -> BTreeSet<String> {
        let mut wrong = BTreeSet::new();
        for site in self.world.sites() {
            let Some(views) = Box::pin(self.views_of(site)).await else { continue };
            let mut found = [views.contradictions(), self.falsehoods(site, &views, since)].concat();
            for advice in BTreeSet::from_iter(views.advice()) {
                found.extend(Box::pin(self.refusal_of(site, &advice)).await);
            }
            wrong.extend(found.into_iter().map(|what| format!("{}: {what}", SITES[site])));
        }
        wrong
    }

    /// Like `is_idle`, but also counts the run of a site that has lost its quorum.
    fn is_quiet(&self) -> bool {
        let members = self.world.nodes.iter().filter_map(|node| node.life.as_ref()?.agent.membership());
        let mut states = members.map(|member| member.control.node.state());
        self.is_idle() && states.all(|state| state.runs.active().all(|(_, run)| run.options.keep))
    }

    /// Checks the views of all sites, unless an operation is under way.
    pub(super) async fn check_views(&mut self) {
        if !self.wait_until(SETTLING, Self::is_quiet).await {
            return;
        }
        let since = self.now().saturating_sub(SETTLING);
        let first = self.wrong_statements(since).await;
        if !first.is_empty() {
            self.pass(SETTLING).await;
            let second = self.wrong_statements(since).await;
            let lasting: Vec<&String> = first.intersection(&second).collect();
            assert!(lasting.is_empty() || !self.is_quiet(), "{lasting:#?}");
        }
    }
}

async fn history_with_views(seed: u64) -> String {
    run_history(History::drawn(seed), async |history| {
        for _ in 0..STEPS {
            history.step(History::random_event).await;
            Box::pin(history.check_views()).await;
        }
    })
    .await
}

#[test]
fn views_agree_with_each_other_and_with_the_ledger() {
    each_seed("sites::views::views_agree_with_each_other_and_with_the_ledger", 2, history_with_views);
}

#[test]
fn views_agree_with_each_other_and_with_the_ledger_in_further_histories() {
    each_seed("sites::views::views_agree_with_each_other_and_with_the_ledger_in_further_histories", 12, |seed| {
        history_with_views(seed + 2)
    });
}
