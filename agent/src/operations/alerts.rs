//! Monitors the paired sites and produces alerts for `landfall notify`. Never starts a failover.
//!
//! A peer is unreachable ("silent") if it does not answer and no host of this site has heard from it. `landfall notify`
//! runs outside the agent's sandbox and polls for notices. Delivery is committed afterwards, so a crash can repeat a
//! notice but never loses one.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use landfall_api::events::Happening;
use landfall_api::shapes::doctor::{Finding, Level};
use landfall_api::shapes::notice::{INSTALL_SENDMAIL, NoticeDue, NoticePoll, sendmail};
use landfall_proto::Refusal;
use landfall_proto::level::Form;
use landfall_proto::model::Command;
use landfall_proto::model::notified::Notified;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::{clusters, doctor};
use crate::agent::Agent;
use crate::codes;
use crate::decide::operations::silence::{self, ASK_EVERY, Unanswered};
use crate::decide::operations::{causes, notice_text};
use crate::node::peers::first_answer;
use crate::node::{heard, question};
use crate::vms::context::AgentContext;

/// Tracks which peers are unreachable. Never returns.
pub async fn watch_peers(agent: Agent) {
    let mut failing = BTreeMap::new();
    // Tick at a fixed rate, so that the timeout of a dead peer does not delay probing the others.
    let mut rounds = interval_at(Instant::now() + ASK_EVERY, ASK_EVERY);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        let Ok(AgentContext { node, watch, .. }) = &agent.context() else { continue };
        let (state, asked_at) = (node.state(), node.outside.clock.wall());
        let in_use = |cap| {
            state.replicas.values().any(|one| one.primary == cap) || state.primaries.values().any(|one| one.to == cap)
        };
        let asked = state.peers.values().filter(|peer| in_use(peer.list.cap.clone())).map(|peer| async {
            first_answer(node, peer, &question::clock()).await.err()?;
            let cap = &peer.list.cap;
            let (since, heard) = (failing.get(cap).copied().unwrap_or(asked_at), heard::anywhere(node, cap).await);
            Some((cap.clone(), since, silence::judge(since, heard, node.outside.clock.wall())))
        });
        let failed: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
        failing = failed.iter().map(|(cap, since, _)| (cap.clone(), *since)).collect();
        let mut watched = watch.lock();
        let before = std::mem::take(&mut watched.silent);
        watched.one_way.clear();
        for (cap, _, verdict) in failed {
            match verdict {
                Unanswered::Lately => {}
                Unanswered::OneWay => drop(watched.one_way.insert(cap)),
                Unanswered::Silent(since) => {
                    if !before.contains_key(&cap) {
                        node.events.record(Happening::warning(
                            codes::PEER_SILENT,
                            format!(
                                "site {cap} is unreachable; check its hosts and the link, and run `landfall status` \
                             for the next step"
                            ),
                        ));
                    }
                    // Never move the time back: the only host that received the peer's last message may be down now.
                    let since = before.get(&cap).map_or(since, |known| since.max(*known));
                    watched.silent.insert(cap, since);
                }
            }
        }
    }
}

/// Returns the `doctor` findings about unreachable peers and this host's installation.
pub(super) fn findings(context: &AgentContext) -> Vec<Finding> {
    let state = context.node.state();
    let mut found: Vec<Finding> =
        context.watch.lock().silent.iter().map(|(cap, since)| causes::silent_peer(&state, cap, *since)).collect();
    let mut warn = |code: &str, message: &str, remedy: &str| {
        let about = context.node.name.to_string();
        found.push(Finding {
            level: Level::Warning,
            code: code.into(),
            about,
            message: message.into(),
            remedy: remedy.into(),
        });
    };
    if context.node.state().resolved_settings().notify_mail.is_some() && sendmail().is_none() {
        warn(codes::NO_SENDMAIL, "notify_mail is set, but this host cannot send mail", INSTALL_SENDMAIL);
    }
    if std::fs::read_link("/proc/self/exe").is_ok_and(|program| program.to_string_lossy().ends_with(" (deleted)")) {
        let remedy = "run `systemctl restart landfall-vms landfall`; running VMs are not affected";
        warn(codes::PROGRAM_REPLACED, "the Landfall binary was replaced, but the agent is running the old one", remedy);
    }
    found
}

/// Records the previous delivery, and returns the notice that this host should deliver now, if any.
pub(super) async fn poll(context: &AgentContext, asked: NoticePoll) -> Result<NoticeDue, Refusal> {
    let AgentContext { node, watch, .. } = context;
    let (settings, cluster) = (node.state().resolved_settings(), clusters::status(node)?);
    let again_seconds = (settings.notify_after.as_secs() / 10).clamp(1, 30);
    let mut due = NoticeDue { notice: None, mail: settings.notify_mail.clone(), again_seconds };
    let from = notice_text::Origin { cluster: cluster.cluster.to_string(), node: node.name.to_string() };
    if asked.test {
        return Ok(NoticeDue { notice: Some(notice_text::trial(&from)), ..due });
    }
    let (owns, committed) = (node.owner.acting().is_some(), node.state().notified.clone());
    let (site, has_reported_alone) = {
        let mut watched = watch.lock();
        watched.site.conclude(asked.delivered, &committed);
        watched.alone.conclude(asked.delivered, &Notified::default());
        (watched.site.notified.clone(), watched.alone.is_concerned())
    };
    if owns && site != *committed {
        let message = format!("a notification was sent; {} alerts are active", site.conditions.len());
        match node.proposer.commit(Command::Notified(Form, site)).await {
            Ok(_) => node.events.record(Happening::info("notified", message)),
            Err(refusal) => {
                tracing::debug!(%refusal, "could not record that the last alert was sent, so a new leader may send it again")
            }
        }
    }
    if !owns {
        watch.lock().site.forget_sightings();
    }
    let speaks = owns || has_reported_alone || !cluster.quorate || cluster.owner.is_none();
    if !speaks || (due.mail.is_none() && !asked.hook) {
        return Ok(due);
    }
    let report = doctor::examine(context, None).await?;
    let (now, after) = (node.outside.clock.wall(), settings.notify_after);
    let is_ownerless = |finding: &Finding| matches!(finding.code.as_str(), codes::NO_QUORUM | codes::NO_OWNER);
    let (ownerless, causes): (Vec<_>, Vec<_>) = report.causes.into_iter().partition(is_ownerless);
    let mut watched = watch.lock();
    let news = watched.alone.check(&ownerless, &ownerless, after, now);
    let news = news.or_else(|| owns.then(|| watched.site.check(&report.findings, &causes, after, now))?);
    due.notice = news.map(|news| notice_text::of(&from, news));
    Ok(due)
}
