//! Monitors the paired sites and produces alerts for `landfall notify`. Never starts a failover.
//!
//! A peer is unreachable ("silent") if it does not answer and no host of this site has heard from it. One that refuses
//! this site is up. `landfall notify` runs outside the agent's sandbox and polls for notices. A delivery is recorded afterwards, so a crash can repeat a
//! notice but never loses one.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use landfall_api::events::Happening;
use landfall_api::shapes::doctor::{DoctorReport, Problem};
use landfall_api::shapes::notice::{
    Channel, DeliveryReport, DeliveryStatus, HeartbeatDue, INSTALL_SENDMAIL, NoticeDue, NoticePoll, Silence,
    SilenceRequest, sendmail,
};
use landfall_proto::id::Fqdn;
use landfall_proto::level::Form;
use landfall_proto::model::notified::Notified;
use landfall_proto::model::{Command, SiteChange};
use landfall_proto::selftest::is_selftest;
use landfall_proto::{Class, Refusal, feature};
use landfall_store::State;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::{clusters, doctor};
use crate::agent::Agent;
use crate::codes;
use crate::decide::operations::notice::{is_silenced, silences};
use crate::decide::operations::notice_text;
use crate::decide::operations::unreachable_peer::{self, PING_INTERVAL, UnresponsivePeer};
use crate::node::Node;
use crate::node::network::peer_contact;
use crate::node::network::peers::{self, NoAnswer};
use crate::vms::context::AgentContext;

/// Returns true if a VM is replicated to or from the site `cap`.
fn shares_vms(node: &Node, state: &State, cap: &Fqdn) -> bool {
    state.vms.replicas.values().any(|record| {
        record.primary == *cap
            && !is_selftest(record.vm.id)
            && !state.vm(record.vm.id).is_expiring(node.retention_clock.now())
    }) || state.vms.primaries.values().any(|record| record.to == *cap && !is_selftest(record.vm.id))
}

/// Tracks which peers are unreachable. Never returns.
pub async fn watch_peers(agent: Agent) {
    let mut failing_since = BTreeMap::new();
    // Tick at a fixed rate, so that the timeout of a dead peer does not delay probing the others.
    let mut ticker = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        let Ok(AgentContext { node, monitor, .. }) = &agent.context() else { continue };
        let (state, probed_at) = (node.state(), node.outside.clock.wall());
        let suspects: BTreeSet<_> = monitor.lock().unused_down.keys().cloned().collect();
        let used: BTreeSet<_> = state.peers.keys().filter(|cap| shares_vms(node, &state, cap)).cloned().collect();
        let probes =
            state.peers.values().filter(|peer| used.contains(&peer.list.cap) || suspects.contains(&peer.list.cap)).map(
                |peer| async {
                    let rejection = match peers::probe(node, peer).await.err()? {
                        NoAnswer::Rejected(why) => Some(why),
                        NoAnswer::Unreachable(_) => None,
                    };
                    // A site that refused this one was up, so its silence is timed separately.
                    let failure = (peer.list.cap.clone(), rejection.is_some());
                    let since = failing_since.get(&failure).copied().unwrap_or(probed_at);
                    let last_heard = match rejection {
                        Some(_) => None,
                        None => peer_contact::elapsed_in_cluster(node, &peer.list.cap).await,
                    };
                    let verdict = unreachable_peer::classify_peer(since, last_heard, node.outside.clock.wall());
                    Some((failure, since, verdict, rejection))
                },
            );
        let failed_probes: Vec<_> = join_all(probes).await.into_iter().flatten().collect();
        failing_since = failed_probes.iter().map(|(failure, since, ..)| (failure.clone(), *since)).collect();
        let mut monitor_state = monitor.lock();
        let previously_unreachable = std::mem::take(&mut monitor_state.unreachable);
        monitor_state.one_way.clear();
        monitor_state.refusing.clear();
        monitor_state.unused_down.retain(|cap, _| !suspects.contains(cap));
        for ((cap, _), _, verdict, rejection) in failed_probes {
            match verdict {
                // No VM depends on such a site, so its silence raises no event, and its refusal costs no wait.
                _ if !used.contains(&cap) => {
                    let since = if let UnresponsivePeer::Silent(since) = verdict { Some(since) } else { None };
                    monitor_state.unused_down.extend(rejection.is_none().then_some((cap, since)));
                }
                UnresponsivePeer::Lately => {}
                _ if rejection.is_some() => monitor_state.refusing.extend(rejection.map(|why| (cap, why))),
                UnresponsivePeer::OneWay => drop(monitor_state.one_way.insert(cap)),
                UnresponsivePeer::Silent(since) => {
                    if !previously_unreachable.contains_key(&cap) {
                        node.events.record(Happening::warning(
                            codes::PEER_SILENT,
                            format!(
                                "site {cap} is unreachable; check its hosts and the link, and run `landfall status` \
                             for the next step"
                            ),
                        ));
                    }
                    // Never make `since` earlier: the only host that received the peer's last message may be down now.
                    let since = previously_unreachable.get(&cap).map_or(since, |earlier| since.max(*earlier));
                    monitor_state.unreachable.insert(cap, since);
                }
            }
        }
    }
}

/// Returns the problems of this host's installation.
pub(super) fn findings(context: &AgentContext) -> Vec<Problem> {
    let host = context.node.name.as_str();
    let mut findings = Vec::from_iter(context.monitor.lock().deliveries.findings(host));
    if context.node.state().resolved_settings().notify_mail.is_some() && sendmail().is_none() {
        let message = "notify_mail is set, but this host cannot send mail";
        findings.push(Problem::warning(codes::NO_SENDMAIL, host, message, INSTALL_SENDMAIL));
    }
    if std::fs::read_link("/proc/self/exe").is_ok_and(|program| program.to_string_lossy().ends_with(" (deleted)")) {
        let message = "the Landfall binary was replaced, but the agent is running the old one";
        let remedy = "run `systemctl restart landfall-vms landfall`; running VMs are not affected";
        findings.push(Problem::warning(codes::PROGRAM_REPLACED, host, message, remedy));
    }
    findings
}

/// Adds advice to `report` if the site's alerts have no recipient. Advice does not change the report's level.
pub(super) fn with_recipient_advice(context: &AgentContext, mut report: DoctorReport) -> DoctorReport {
    let AgentContext { node, monitor, .. } = context;
    let has_mail = node.state().resolved_settings().notify_mail.is_some();
    let now = node.outside.clock.wall();
    report.advice.extend(monitor.lock().deliveries.recipient_advice(node.name.as_str(), has_mail, now));
    report
}

/// Returns the state of this host's channels.
pub(super) fn delivery_status(context: &AgentContext) -> DeliveryStatus {
    DeliveryStatus { failing: context.monitor.lock().deliveries.failing() }
}

/// Records the notifier's deliveries, and returns the heartbeat that it should deliver now, if any. Only the leader
/// sends heartbeats, so that they also stop when the site loses its quorum.
pub(super) async fn record_deliveries(context: &AgentContext, report: DeliveryReport) -> Result<HeartbeatDue, Refusal> {
    let AgentContext { node, monitor, .. } = context;
    let now = node.outside.clock.wall();
    let has_mail = node.state().resolved_settings().notify_mail.is_some() || monitor.lock().deliveries.mails_root(now);
    let interval =
        node.state().resolved_settings().heartbeat.filter(|_| report.hook && node.owner.active_term().is_some());
    for attempt in &report.attempts {
        let event = monitor.lock().deliveries.record(attempt, now);
        if let Some(event) = event {
            node.events.record(event);
        }
    }
    if report.test {
        return Ok(HeartbeatDue::default());
    }
    let channels = [(Channel::Mail, has_mail), (Channel::Hook, report.hook), (Channel::Heartbeat, interval.is_some())];
    for (channel, _) in channels.into_iter().filter(|(_, is_used)| !is_used) {
        monitor.lock().deliveries.forget(channel);
    }
    let is_due = interval.is_some_and(|interval| monitor.lock().deliveries.take_heartbeat(interval, now));
    if !is_due {
        return Ok(HeartbeatDue::default());
    }
    let origin =
        notice_text::Origin { cluster: clusters::status(node)?.cluster.to_string(), node: node.name.to_string() };
    Ok(notice_text::heartbeat(&origin, &Box::pin(doctor::site_status(context)).await?.readiness))
}

/// Starts, replaces or ends a silence, and returns those that are in force.
pub(super) async fn silence(context: &AgentContext, request: SilenceRequest) -> Result<Vec<Silence>, Refusal> {
    let node = &context.node;
    if node.state().cluster.level < feature::SILENCE {
        let message = "--silence needs Landfall 0.8.0 on every host of this site";
        return Err(Refusal::new(Class::Refused, codes::OLDER_VERSION, message)
            .remedy("upgrade the older hosts; run `landfall node list` to see the versions"));
    }
    node.proposer.commit_change(SiteChange::Silence(Form, request.peer, request.seconds)).await?;
    Ok(silences(&node.state(), node.retention_clock.now()))
}

/// Returns the names of the VMs that this site sends or receives.
fn vm_names(context: &AgentContext) -> BTreeSet<String> {
    let state = context.node.state();
    let current = state.vms.replicas.values().filter(|replica| !state.vm(replica.vm.id).ended_at().is_some());
    let received = current.map(|replica| replica.vm.name.to_string());
    received.chain(state.vms.primaries.values().map(|primary| primary.vm.name.to_string())).collect()
}

/// Records the previous delivery, and returns the notice that this host should deliver now, if any.
pub(super) async fn poll_notice(context: &AgentContext, request: NoticePoll) -> Result<NoticeDue, Refusal> {
    let AgentContext { node, monitor, .. } = context;
    let (settings, cluster) = (node.state().resolved_settings(), clusters::status(node)?);
    let again_seconds = (settings.notify_after.as_secs() / 10).clamp(1, 30);
    let mails_root = settings.notify_mail.is_none() && !request.hook && request.sendmail;
    let mail = settings.notify_mail.clone().or_else(|| mails_root.then(|| "root".to_owned()));
    let mut due = NoticeDue { notice: None, mail, again_seconds, test: None };
    let origin = notice_text::Origin { cluster: cluster.cluster.to_string(), node: node.name.to_string() };
    if request.test {
        monitor.lock().deliveries.is_test_queued |= request.queue;
        return Ok(NoticeDue { notice: Some(notice_text::test_notice(&origin)), ..due });
    }
    due.test = std::mem::take(&mut monitor.lock().deliveries.is_test_queued).then(|| notice_text::test_notice(&origin));
    monitor.lock().deliveries.record_root_mail(mails_root, node.outside.clock.wall());
    if request.hook {
        monitor.lock().deliveries.record_hook(node.outside.clock.wall());
    }
    let (is_leader, committed) = (node.owner.active_term().is_some(), node.state().cluster.notified.clone());
    let (site_notified, has_leaderless_alert) = {
        let mut alerts = monitor.lock();
        alerts.site_alerts.record_delivery(request.delivered, &committed);
        alerts.leaderless_alert.record_delivery(request.delivered, &Notified::default());
        (alerts.site_alerts.notified.clone(), alerts.leaderless_alert.has_conditions())
    };
    if is_leader && site_notified != *committed {
        let message = format!("a notification was sent; {} alerts are active", site_notified.conditions.len());
        match node.proposer.commit(Command::Notified(site_notified)).await {
            Ok(_) => node.events.record(Happening::info("notified", message)),
            Err(refusal) => {
                tracing::debug!(%refusal, "could not record that the last alert was sent, so a new leader may send it again")
            }
        }
    }
    if !is_leader {
        monitor.lock().site_alerts.reset_timers();
    }
    let should_notify = is_leader || has_leaderless_alert || !cluster.quorate || cluster.owner.is_none();
    if !should_notify || (due.mail.is_none() && !request.hook) {
        return Ok(due);
    }
    let report = doctor::run_alert_checks(context).await?;
    let (now, after) = (node.outside.clock.wall(), settings.notify_after);
    let is_leaderless = |finding: &Problem| matches!(finding.code.as_str(), codes::NO_QUORUM | codes::NO_OWNER);
    let (leaderless_causes, causes): (Vec<_>, Vec<_>) = {
        let silences = silences(&node.state(), node.retention_clock.now());
        report.causes.into_iter().filter(|cause| !is_silenced(cause, &silences)).partition(is_leaderless)
    };
    let mut alerts = monitor.lock();
    let news = alerts.leaderless_alert.check(&leaderless_causes, &leaderless_causes, after, now);
    let news = news.or_else(|| is_leader.then(|| alerts.site_alerts.check(&report.findings, &causes, after, now))?);
    drop(alerts);
    due.notice = news.map(|news| notice_text::alert_notice(&origin, news, &vm_names(context)));
    Ok(due)
}
