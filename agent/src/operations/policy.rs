//! Implements the `settings` commands and `peer list`.

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use landfall_proto::Refusal;
use landfall_proto::id::Revision;
use landfall_proto::model::{Command, Member, Outcome, Peer};
use landfall_proto::seam::Time;
use landfall_store::State;
use landfall_store::feed::{Notice, Watcher};
use landfall_store::settings::{self, DECLARATIONS, Declaration, Shown};
use landfall_store::state::SettingsChange;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout_at};

use crate::decide::cluster::peer_list;
use crate::decide::operations::typed_settings;
use crate::gossip::MemberStatus;
use crate::latest::Latest;
use crate::node::Node;
use crate::node::network::answers::unexpected_response_error;
use crate::node::network::rpc;
use crate::node::network::rpc::Reply;
use crate::node::network::targets::control_target;
use crate::vms::context::AgentContext;
use landfall_api::shapes::operations::{Caller, Stream};
use landfall_api::shapes::peer::{PeerMember, PeerStatus};
use landfall_api::shapes::settings::{SettingChange, Settings, SettingsEvent, SettingsRevision, SettingsSet};
use landfall_api::shapes::values::{WaitSeconds, timed_out};
use landfall_api::shapes::vm::Health;
use landfall_vm::service::SettingsView;

/// Timeout for one request that waits for a host's VM service to apply a settings revision.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);

/// Pause before retrying a host that has not applied the settings or did not answer.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Returns the effective settings as strings, the form that a VM service receives. Omits settings without a value.
fn settings_view(state: &State) -> SettingsView {
    let values = &settings::at_level(state.settings_values(), state.cluster.level);
    let value =
        |declaration: &Declaration| Some((declaration.key.to_owned(), settings::effective(values, declaration.key)?));
    SettingsView { revision: state.revision(), settings: DECLARATIONS.iter().filter_map(value).collect() }
}

/// Returns all settings.
pub fn settings_show(node: &Node) -> Settings {
    let state = node.state();
    let value = |(key, shown): (&str, Shown)| {
        let value = match shown {
            Shown::Flag(flag) => Value::Bool(flag),
            Shown::Count(count) => Value::from(count),
            Shown::Text(text) => Value::String(text),
            Shown::Nothing => Value::Null,
        };
        (key.to_owned(), value)
    };
    let settings = settings::show(&settings::at_level(state.settings_values(), state.cluster.level))
        .into_iter()
        .map(value)
        .collect();
    Settings { revision: state.revision(), settings }
}

/// Changes settings. With `wait_seconds`, waits until the VM service of every live host has applied the change, or
/// fails with the names of the hosts that have not.
pub async fn settings_set(node: &Node, request: SettingsSet, caller: Caller) -> Result<Settings, Refusal> {
    let by = format!("{caller} at {}", node.name);
    let changes = settings::zone::named(typed_settings::normalize(request.settings))?;
    if changes.contains_key("rewind") || changes.contains_key("default_storage_location") {
        // The commit reports invalid values.
        node.state()
            .with_settings(&changes)
            .map_or(Ok(()), |changed| super::storage::limits::check_rewind(node, &changed))?;
    }
    if let Some(storage) = changes.get("default_storage_location").and_then(|name| name.as_ref()?.parse().ok()) {
        super::authorization::check_storage_exists(node, &storage)
            .map_err(|why| why.field("default_storage_location"))?;
    }
    let command = Command::Set { changes, expect: request.expect, by };
    let (outcome, _) = node.proposer.commit(command).await?;
    let Outcome::Set(revision) = outcome else {
        return Err(unexpected_response_error("the site's leader"));
    };
    if let Some(wait) = request.wait_seconds {
        wait_for_all_hosts(node, revision, wait).await?;
    }
    Ok(settings_show(node))
}

/// Waits until the VM service of every live host has acknowledged `revision`. Asks each host directly, because gossip
/// may be stale.
async fn wait_for_all_hosts(node: &Node, revision: Revision, wait: WaitSeconds) -> Result<(), Refusal> {
    let deadline = Instant::now() + wait.duration();
    let state = node.state();
    let hosts = state.cluster.members.values().filter(|member| !member.witness);
    let waits = hosts.map(|member| async {
        wait_for_host(node, member, revision, deadline).await.err().map(|why| format!("{} ({why})", member.node))
    });
    let lagging_hosts: Vec<String> = join_all(waits).await.into_iter().flatten().collect();
    match lagging_hosts.is_empty() {
        true => Ok(()),
        false => Err(timed_out(
            &format!("the settings were saved as revision {revision}"),
            &format!("the VM service has not applied the settings on {}", lagging_hosts.join(", ")),
            wait,
        )),
    }
}

/// Waits until the VM service of `member` has applied `revision`. Fails with the reason at `deadline`.
async fn wait_for_host(node: &Node, member: &Member, revision: Revision, deadline: Instant) -> Result<(), String> {
    if member.id == node.me {
        let mut reported = node.vms.watch();
        let done = reported.wait_for(|reported| reported.applied >= revision);
        return match timeout_at(deadline, done).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(node
                .vms
                .state()
                .problem()
                .unwrap_or_else(|| "the VM service has not acknowledged the settings".to_owned())),
        };
    }
    let ask = |remaining: Duration| async move {
        let target = control_target(&node.state(), member.id)?;
        let reply = rpc::await_settings(revision).ask(&node.calls, &target, remaining).await;
        Some(reply.map_err(|error| error.to_string()))
    };
    let gone_after = node.state().resolved_settings().node_down_after;
    let is_alive = || {
        let (view, now) = (node.view.latest(), node.outside.clock.now());
        may_be_alive(view.get(&member.id), now, node.started_at.elapsed(), gone_after)
    };
    poll_until_applied(ask, is_alive, deadline).await
}

/// Returns true if a host may still be alive, judging by its last gossip message. `gone_after` is the failure detection
/// time, so a host that was never seen counts as alive until this agent has been up that long.
fn may_be_alive(status: Option<&MemberStatus>, now: Time, uptime: Duration, gone_after: Duration) -> bool {
    match status {
        Some(status) => status.live || status.unreachable_since.is_none_or(|at| now.since(at) < gone_after),
        None => uptime < gone_after,
    }
}

/// Calls `ask` until the host confirms the settings or `deadline` passes. Also succeeds if the host is no longer a
/// member (`ask` returns `None`), or is both unreachable and considered dead.
async fn poll_until_applied<F: Future<Output = Option<Result<Reply<()>, String>>>>(
    ask: impl Fn(Duration) -> F,
    is_alive: impl Fn() -> bool,
    deadline: Instant,
) -> Result<(), String> {
    let mut why = "the host does not answer".to_owned();
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now()).min(REQUEST_TIMEOUT);
        if remaining.is_zero() {
            return Err(why);
        }
        match ask(remaining).await {
            None | Some(Ok(Ok(()))) => return Ok(()),
            Some(Ok(Err(refusal))) => why = refusal.message,
            Some(Err(_)) if !is_alive() => return Ok(()),
            Some(Err(error)) => why = error,
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Returns the retained settings revisions, oldest first.
pub fn settings_history(node: &Node) -> Vec<SettingsRevision> {
    let state = node.state();
    let revision = |change: &SettingsChange| {
        let changes = change.changes.iter().map(|(key, (old, new))| SettingChange {
            key: key.clone(),
            old: old.clone(),
            new: new.clone(),
        });
        SettingsRevision::new(change.revision, changes.collect(), change.by.clone(), change.at.into())
    };
    state.settings.history.iter().map(|change| revision(change)).collect()
}

/// Streams the settings changes since revision `from`. Without `from`, the stream starts with a snapshot.
pub fn settings_watch(node: &Node, from: Option<Revision>) -> Stream<SettingsEvent> {
    let state = node.state();
    let snapshot = from.is_none().then(|| SettingsEvent::Settings(settings_view(&state)));
    let watcher = node.consensus.settings_feed().watch(from.unwrap_or(state.revision()));
    let batches = stream::unfold((node.clone(), watcher), |(node, mut watcher)| async move {
        let events = next_events(&node, &mut watcher).await?;
        Some((stream::iter(events), (node, watcher)))
    });
    stream::iter(snapshot).chain(batches.flatten()).map(Ok).boxed()
}

/// Waits for the changes of the next revision, or for a resync. Returns `None` once the feed has ended.
async fn next_events(node: &Node, watcher: &mut Watcher) -> Option<Vec<SettingsEvent>> {
    Some(match watcher.next().await.ok()? {
        Notice::Changed(changed) => {
            let revision = changed.revision;
            let changes = std::iter::once(changed).chain(watcher.rest());
            let changes = changes.map(|change| SettingChange { key: change.key, old: change.old, new: change.new });
            SettingsEvent::of_revision(revision, changes.collect()).collect()
        }
        Notice::Resync { from } => {
            vec![SettingsEvent::Resync { from }, SettingsEvent::Settings(settings_view(&node.state()))]
        }
    })
}

/// Returns the status of all paired sites, ordered by DNS name.
pub fn peer_list(AgentContext { node, monitor, .. }: &AgentContext) -> Vec<PeerStatus> {
    let status = |peer: &Peer| {
        let mut status = peer_status(node, peer);
        if let Some(since) = monitor.unreachable_since(&peer.list.cap) {
            (status.health, status.silent_since) = (Health::Critical, Some(since.into()));
            status.health_reasons.push(
                crate::decide::operations::unreachable_peer::unreachable_peer_finding(
                    &node.state(),
                    &peer.list.cap,
                    since,
                )
                .message,
            );
        }
        if let Some(why) = monitor.refusal_of(&peer.list.cap) {
            status.health = Health::Critical;
            let finding = crate::decide::operations::unreachable_peer::refusing_peer_finding(&peer.list.cap, &why);
            status.health_reasons.push(finding.message);
        }
        status
    };
    node.state().peers.values().map(status).collect()
}

pub(super) fn peer_status(node: &Node, peer: &Peer) -> PeerStatus {
    let refusal = peer_list::expired_error(peer, node.outside.clock.wall());
    PeerStatus {
        cap: peer.list.cap.clone(),
        cluster: peer.cluster.clone(),
        health: if refusal.is_some() { Health::Warning } else { Health::Normal },
        health_reasons: refusal.into_iter().map(|refusal| refusal.message).collect(),
        ca_key: landfall_proto::authority::ca_fingerprint(peer.line.newest()).into(),
        position: peer.list.position,
        confirmed_at: peer.confirmed_at.into(),
        silent_since: None,
        members: peer
            .list
            .members
            .iter()
            .map(|member| PeerMember {
                node: member.node.clone(),
                address: member.control,
                outside: member.outside.0.address.clone(),
                tcp_port: member.outside.0.tcp_port,
                witness: member.witness,
                fqdn: Some(member.fqdn.clone()),
            })
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const WAIT: Duration = Duration::from_secs(1);

    /// What a wait says of a node that fails every call and is considered live for the first `live` of them.
    async fn fails_every_call(live: u32) -> (Result<(), String>, u32) {
        let calls = Cell::new(0);
        let ask = |left: Duration| {
            calls.set(calls.get() + 1);
            async move {
                sleep(left.min(Duration::from_millis(1))).await;
                Some(Err("no answer".to_owned()))
            }
        };
        let applied = poll_until_applied(ask, || calls.get() <= live, Instant::now() + WAIT).await;
        (applied, calls.get())
    }

    #[test]
    fn newly_started_agent_does_not_consider_unseen_hosts_dead() {
        let (at, gone_after) = (|millis| Time::default().after(Duration::from_millis(millis)), Duration::from_secs(5));
        let heard = |live, since: Option<u64>| MemberStatus {
            live,
            unreachable_since: since.map(at),
            is_stopping: false,
            facts: None,
        };
        let live = |seen: Option<MemberStatus>, up_for| {
            may_be_alive(seen.as_ref(), at(60_000), Duration::from_secs(up_for), gone_after)
        };
        assert!(live(None, 3) && !live(None, 60), "never heard");
        // One message was received, which gossip does not count as live yet.
        assert!(live(Some(heard(false, Some(58_000))), 3));
        assert!(!live(Some(heard(false, Some(55_000))), 60), "silent for long enough");
        assert!(live(Some(heard(true, Some(55_000))), 60) && live(Some(heard(true, None)), 60));
    }

    #[tokio::test]
    async fn waiting_for_live_host_fails_if_every_call_to_it_fails() {
        let (applied, calls) = fails_every_call(u32::MAX).await;
        assert_eq!(applied, Err("no answer".to_owned()));
        assert!(calls > 3, "it was asked to the end: {calls}");
    }

    #[tokio::test]
    async fn host_that_gossip_considers_dead_is_not_waited_for() {
        assert_eq!(fails_every_call(0).await, (Ok(()), 1));
        assert_eq!(fails_every_call(4).await, (Ok(()), 5), "a dead host is waited for until gossip says so");
    }

    #[tokio::test]
    async fn host_that_has_not_applied_a_change_is_polled_again_until_it_leaves_the_cluster() {
        let calls = Cell::new(0);
        let ask = |_: Duration| {
            calls.set(calls.get() + 1);
            let refusal = Refusal::new(landfall_proto::Class::Failed, "not_applied", "not yet");
            std::future::ready((calls.get() < 3).then_some(Ok(Err(refusal))))
        };
        assert_eq!(poll_until_applied(ask, || true, Instant::now() + WAIT).await, Ok(()));
        assert_eq!(calls.get(), 3);
    }
}
