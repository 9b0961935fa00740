//! Formats the site's status and its runs (failovers, failbacks and drills) as human-readable text.

use landfall_api::shapes::failure::{ErrorBody, Failure};
use landfall_api::shapes::next::Need;
use landfall_api::shapes::run::{Goal, NodeMemory, RunCounts, RunOutcome, RunOutline, RunReport, RunState, RunStatus};
use landfall_api::shapes::site::SiteProtected;
use landfall_api::shapes::site::{GuestFiles, SiteAction, SitePeer, SiteRule, SiteStatus, UnprotectedVm, VmBoot};
use landfall_api::shapes::third_site::VmExtended;
use landfall_proto::display::{format_duration, format_size};
use landfall_proto::{Class, Refusal};

use crate::style::Style;
use crate::summary::{Summary, pluralize, vm_names};
use crate::table::{Facts, Table, ToText, joined, json_name, or_dash, printable};

pub(crate) fn to_refusal(error: &ErrorBody) -> Refusal {
    Failure { error: error.clone() }.into()
}

/// Returns the `fault` of the VM `name` as an error of the command, prefixed with that name.
pub(super) fn vm_error(name: &str, fault: &ErrorBody) -> Refusal {
    Refusal {
        class: Class::Failed,
        message: printable(&format!("{name}: {}", fault.message)),
        remedy: fault.remedy.as_deref().map(printable),
        ..to_refusal(fault)
    }
}

fn format_rule(SiteRule { to, frequency_seconds, recovery_points }: &SiteRule) -> String {
    let points = pluralize(usize::from(*recovery_points), "hourly point");
    format!("to {to}, every {} with {points}", format_duration(u32::from(*frequency_seconds).into()))
}

fn describe_unprotected(vm: &UnprotectedVm) -> String {
    match &vm.fault {
        _ if vm.is_exempt => format!("{} (exempt)", vm.name),
        Some(fault) => format!("{}: {}", vm.name, fault.with_remedy()),
        None => vm.name.clone(),
    }
}

/// Summarizes what `site protect` has done or, if `is_planned`, would do.
pub(super) fn protection_summary(sites: &SiteProtected, is_planned: bool) -> Summary {
    let will = if is_planned { "would" } else { "will" };
    let forwarding = match &sites.third_site {
        Some(far) => {
            let is_refused = |name: &&String| sites.not_extended.iter().any(|vm| vm.name == **name);
            let moved = sites.enabled.iter().map(|vm| &vm.name).filter(|name| !is_refused(name));
            let names: std::collections::BTreeSet<&String> = sites.extended.iter().chain(moved).collect();
            let vms = vm_names(names).map_or("every new VM".to_owned(), |names| format!("{names} and every new VM"));
            Some(format!("{} {will} forward {vms} to {far}.", sites.protection.to))
        }
        None => vm_names(sites.extended.iter()).map(|names| {
            format!("{names} {will} have only one replica site; the other keeps the points that it retains.")
        }),
    };
    let size = format_size(sites.enabled.iter().fold(0, |sum, vm| sum.saturating_add(vm.bytes)));
    let name_list = vm_names(sites.enabled.iter().map(|vm| &vm.name));
    let vms = name_list.map_or("Every new VM".to_owned(), |names| {
        format!("{} ({names}; {size}) and every new one", pluralize(sites.enabled.len(), "VM"))
    });
    let only_extended = sites.extended.iter().filter(|name| sites.enabled.iter().all(|vm| vm.name != **name)).count();
    let unchanged_count = (sites.replicated as usize).saturating_sub(only_extended);
    let unchanged = pluralize(unchanged_count, "VM");
    Summary::new(format!("{vms} {will} replicate {}.", format_rule(&sites.protection)))
        .and(forwarding)
        .and(
            (unchanged_count > 0)
                .then(|| format!("Unchanged: {unchanged} with a replica, whose site and options stay as they are.")),
        )
        .each("Without a replica: ", sites.unprotected.iter().map(describe_unprotected))
        .each("Not moved: ", sites.not_moved.iter().map(describe_unprotected))
        .each("Third site unchanged: ", sites.not_extended.iter().map(describe_unprotected))
        .each("Warning: ", &sites.warnings)
}

impl ToText for VmExtended {
    fn text(&self, style: &Style) -> String {
        let VmExtended { name, to, third_site, warnings, .. } = self;
        Summary::new(match third_site {
            Some(far) => format!("{to} will forward {name} to {far}, starting with the VM's next recovery point."),
            None => {
                format!("{name} replicates only to {to}. Any other site keeps the recovery points that it retains.")
            }
        })
        .each("Warning: ", warnings)
        .text(style)
    }
}

/// Summarizes the end of `site protect --wait`, when all `vm_count` replicated VMs have a recovery point.
pub(super) fn first_points_summary(vm_count: usize) -> Summary {
    if vm_count == 0 {
        return Summary::new("This site replicates no VM, so there is nothing to wait for.");
    }
    Summary::new(format!("Initial replication is complete for {}.", pluralize(vm_count, "VM")))
        .next("run `landfall site drill` at the other site")
}

fn format_memory(nodes: &[NodeMemory]) -> Option<String> {
    let per_host = nodes
        .iter()
        .map(|node| format!("{} {} of {}", node.node, format_size(node.needed_bytes), format_size(node.offered_bytes)));
    (!nodes.is_empty()).then(|| joined(&per_host.collect::<Vec<_>>()))
}

fn plan_table(run: &RunStatus) -> Table {
    let is_drill = run.goal == Goal::Drill;
    let mut table = Table::new([
        "ORDER",
        "VM",
        if is_drill { "POINT'S AGE" } else { "YOU LOSE" },
        "NODE",
        "MEMORY",
        "PROVEN BOOTABLE",
    ]);
    for vm in run.vms.iter().filter(|vm| vm.is_planned()) {
        let loss_text = vm.expected_loss().map(format_duration);
        let last_boot_check =
            vm.proven_at.map(|at| format!("{} ago", format_duration(run.begun_at.0.0.saturating_sub(at.0.0) / 1000)));
        table.row([
            vm.order.to_string(),
            vm.name.clone(),
            match (run.goal.has_two_halves(), loss_text) {
                (true, None) => "nothing".to_owned(),
                (true, Some(_)) => "old copy's writes".to_owned(),
                (false, None) if vm.point.is_some() => "unknown".to_owned(),
                (false, loss_text) => or_dash(loss_text),
            },
            or_dash(vm.node.as_ref()),
            or_dash(vm.memory_bytes.map(format_size)),
            last_boot_check.unwrap_or_else(|| "never".to_owned()),
        ]);
    }
    table
}

fn result_table(run: &RunStatus) -> Table {
    let mut table = Table::new(["ORDER", "VM", "NODE", "RESULT"]);
    run.vms
        .iter()
        .for_each(|vm| table.row([vm.order.to_string(), vm.name.clone(), or_dash(vm.node.as_ref()), vm.words.clone()]));
    table
}

impl ToText for RunStatus {
    fn text(&self, style: &Style) -> String {
        let is_planned = self.state == RunState::Planned;
        let RunOutline { first, mut notes } = RunOutline::of(self);
        let max_loss_seconds =
            self.vms.iter().filter(|vm| is_planned && vm.loss_if_died.is_some()).filter_map(|vm| vm.loss_seconds).max();
        notes.extend(max_loss_seconds.map(|age| {
            format!(
                "If only the link is down and the VMs are still running, you lose up to {} of changes.",
                format_duration(age)
            )
        }));
        notes.extend(format_memory(&self.memory).map(|memory| format!("Memory: {memory}.")));
        notes.extend(
            self.start_at.filter(|_| self.ended_at.is_none()).map(|at| format!("The VMs will restart at {at}.")),
        );
        // The summary of any other run gives its downtime. A run that awaits confirmation is about to be cancelled.
        let is_recovery = matches!(self.goal, Goal::Failover | Goal::Drill) && self.confirm_with.is_none();
        let recovery_time = self.recovery_seconds.filter(|_| is_recovery);
        notes.extend(recovery_time.map(|duration| format!("Recovery time: {}.", format_duration(duration))));
        let summary = Summary::new("")
            .and(notes)
            .each("Warning: ", &self.warnings)
            .each("Refused: ", self.blockers.iter().map(ErrorBody::with_remedy));
        let table = if is_planned { plan_table(self) } else { result_table(self) };
        let mut text: String = first.iter().map(|line| Summary::new(line).text(style)).collect();
        text += if first.is_empty() { "" } else { "\n" };
        text + &table.text(style) + &summary.and(self.blockers.is_empty().then_some(&self.summary)).text(style)
    }
}

fn peer_facts(peer: &SitePeer) -> Facts {
    let unreachable = peer.silent_since.map(|since| format!(", unreachable since {since}")).unwrap_or_default();
    let counts = [
        (peer.sent, "sent to it"),
        (peer.received, "received from it"),
        (peer.failed_over, "failed over to this site"),
    ];
    let counts: Vec<String> =
        counts.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}")).collect();
    let run = |run: &RunStatus| {
        let state = if run.outcome == RunOutcome::Cancelling { json_name(&run.outcome) } else { json_name(&run.state) };
        format!("{} {}: {state}", json_name(&run.goal), or_dash(run.id))
    };
    // Show the counts, because a drill can succeed without confirming that any VM booted.
    let drill = |drill: &RunStatus| {
        let RunCounts { booted, unproven, failed, .. } = RunCounts::of(&drill.vms);
        format!("{}; {booted} booted, {unproven} unproven, {failed} failed", run(drill))
    };
    let is_not_last_drill = |latest: &&RunStatus| peer.drill.as_ref().is_none_or(|drill| drill.id != latest.id);
    Facts::default()
        .fact("peer", format!("{} ({}){unreachable}", peer.cluster, peer.cap))
        .fact("VMs", joined(&counts))
        .each("no replica", vm_names(&peer.unprotected))
        .each("left off", vm_names(&peer.left_off))
        .each("quota", peer.quota.as_ref())
        .each("memory", format_memory(&peer.memory))
        .each("would not fit", vm_names(&peer.without_memory))
        .each("last drill", (peer.received > 0).then(|| peer.drill.as_ref().map_or("none".to_owned(), drill)))
        .each("drilled at", peer.drill.as_ref().map(|drill| drill.begun_at))
        .each("drill overdue", peer.drill_overdue_since.map(|since| format!("since {since}")))
        .each("last run", peer.run.as_ref().filter(is_not_last_drill).map(run))
        .each("begun at", peer.run.as_ref().filter(is_not_last_drill).map(|run| run.begun_at))
        .each("next", describe_next(peer))
}

/// Returns the next step for `peer`. During a run, the agent's advice is to run `site status`. That is the current
/// command, so the text points to the progress below instead.
fn describe_next(peer: &SitePeer) -> Option<String> {
    let next = peer.next.as_ref()?;
    let is_waiting = next.need == Need::Waiting && next.action == SiteAction::Status;
    Some(match peer.run.as_ref().filter(|run| is_waiting && run.ended_at.is_none()) {
        Some(run) if run.outcome == RunOutcome::Cancelling => format!("a {} is being cancelled", run.goal.word()),
        Some(run) => format!("a {} is under way; its progress is shown below", run.goal.word()),
        None => next.sentence.clone(),
    })
}

impl ToText for SiteStatus {
    fn text(&self, style: &Style) -> String {
        let protection = self.protection.as_ref().map(|protection| format!("every VM, {}", format_rule(protection)));
        // At a site that only stores replicas, a bare "no rule" would suggest that they are unprotected.
        let has_own_vms = !self.unprotected.is_empty() || self.peers.iter().any(|peer| peer.sent > 0);
        let no_rule = match has_own_vms {
            true => "no rule; run `landfall site protect` to replicate all VMs",
            false => "no rule; this site lists no VMs of its own",
        };
        let site_facts = Facts::default()
            .fact("protection", protection.unwrap_or_else(|| no_rule.to_owned()))
            .each("no replica", self.unprotected.iter().map(describe_unprotected));
        let peers = self.peers.iter().map(|peer| {
            let open_or_failed =
                peer.run.as_ref().filter(|run| run.ended_at.is_none() || run.state == RunState::Failed);
            format!(
                "\n{}{}",
                peer_facts(peer).text(style),
                open_or_failed.map(|run| format!("\n{}", run.text(style))).unwrap_or_default()
            )
        });
        let verdicts = self.readiness.iter().chain(&self.host_loss).map(|readiness| {
            let reasons = readiness.reasons.iter().map(|why| format!("{}; {}", why.message, why.remedy));
            Summary::new(format!("{}.", readiness.sentence)).each("  - ", reasons).text(style) + "\n"
        });
        verdicts.chain([site_facts.text(style)]).chain(peers).collect()
    }
}

impl ToText for RunReport {
    fn text(&self, style: &Style) -> String {
        match style.is_brief() {
            true => format!(
                "The report is an HTML file. To save it, run: landfall site report {0} > report-{0}.html\n",
                self.id
            ),
            false => self.html.clone(),
        }
    }
}

impl ToText for VmBoot {
    fn text(&self, style: &Style) -> String {
        let proof = self.port.map_or("its guest agent".to_owned(), |port| format!("port {port}"));
        Summary::new(format!(
            "{} has boot order {}, and is considered ready when {proof} responds.",
            self.name, self.order
        ))
        .text(style)
    }
}

impl ToText for GuestFiles {
    fn text(&self, style: &Style) -> String {
        let Some((file, size)) = self.file.as_ref().zip(self.bytes) else {
            let more = (self.left_out > 0).then(|| format!("and {} more\n", self.left_out));
            return self.lines.iter().map(|line| printable(line) + "\n").chain(more).collect();
        };
        Summary::new(format!(
            "Extracted from recovery point {} to {} on {} ({}).",
            self.point,
            file.display(),
            self.node,
            format_size(size)
        ))
        .and(&self.lines)
        .text(style)
    }
}
