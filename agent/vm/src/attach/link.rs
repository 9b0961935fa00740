//! Keeps a VM service attached to its agent: receives settings, and sends acknowledgements and status reports.
//!
//! The agent may stop or restart at any time, so the link reconnects with a bounded backoff. The link then requests all
//! settings again, because the agent may now belong to another site, whose revision numbers are unrelated. A revision
//! is never applied in part, and revisions never decrease within one stream.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use landfall_proto::id::Revision;
use landfall_proto::{Class, Refusal};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::wire::{Change, FeedEvent, Health, STATUS_AT_LEAST, STATUS_EVERY, Status};
use crate::codes;
use crate::service::{SettingsView, VmService};

/// The initial delay before reconnecting. It is short because the agent may only be restarting.
const BACK_OFF_MIN: Duration = Duration::from_millis(100);
/// The maximum delay before reconnecting, so that a restarted agent is noticed within `node_down_after`.
const BACK_OFF_MAX: Duration = Duration::from_secs(2);

/// The stream of settings events. It ends when the agent closes it.
pub type Feed = BoxStream<'static, Result<FeedEvent, Refusal>>;

/// The VM service's interface to its agent. Implementations must apply a timeout to every call.
#[async_trait]
pub trait AgentLink: Send + Sync + 'static {
    /// Streams the settings changes after `from`. If `from` is `None`, the stream starts with all settings.
    async fn watch(&self, from: Option<Revision>) -> Result<Feed, Refusal>;

    /// Reports that the settings of `revision` are in effect on this host.
    async fn applied(&self, revision: Revision) -> Result<(), Refusal>;

    /// Reports the VM service's status.
    async fn report(&self, status: &Status) -> Result<(), Refusal>;
}

/// The link between one VM service and its agent.
pub struct Link {
    service: Arc<dyn VmService>,
    agent: Arc<dyn AgentLink>,
}

impl Link {
    /// Creates a link between `service` and `agent`.
    pub fn new(service: Arc<dyn VmService>, agent: Arc<dyn AgentLink>) -> Self {
        Self { service, agent }
    }

    /// Keeps the service attached to the agent until the future is dropped.
    pub async fn run(&self) {
        tokio::join!(self.follow_settings(), self.report_status());
    }

    async fn follow_settings(&self) {
        let mut applied: Option<SettingsView> = None;
        let mut backoff = BACK_OFF_MIN;
        let mut last_logged: Option<Refusal> = None;
        // True if an agent may have frozen VMs since the last `thaw_all`.
        let mut needs_thaw = true;
        loop {
            let previous_revision = applied.as_ref().map(|view| view.revision);
            let Err(refusal) = self.follow_stream(&mut applied, &mut needs_thaw).await;
            // Do not leave VMs frozen for an agent that is gone. An agent that was only slow retries its freeze.
            if refusal.class == Class::Unreachable && std::mem::take(&mut needs_thaw) {
                self.service.thaw_all().await;
            }
            if applied.as_ref().map(|view| view.revision) != previous_revision {
                (backoff, last_logged) = (BACK_OFF_MIN, None);
            }
            // Log each error once, not on every attempt.
            if last_logged.as_ref().is_none_or(|last| last.code != refusal.code) {
                tracing::warn!(err = %refusal, "lost the settings stream from the agent; reconnecting");
                last_logged = Some(refusal);
            }
            sleep(backoff).await;
            backoff = (backoff * 2).min(BACK_OFF_MAX);
        }
    }

    /// Applies the settings from one stream until the stream fails or ends.
    async fn follow_stream(
        &self,
        applied: &mut Option<SettingsView>,
        needs_thaw: &mut bool,
    ) -> Result<std::convert::Infallible, Refusal> {
        let mut feed = self.agent.watch(None).await?;
        *needs_thaw = true;
        let mut draft = None;
        while let Some(event) = feed.next().await {
            let is_revision_complete = match event? {
                FeedEvent::Resync(resync) => {
                    tracing::info!(from = resync.from.number(), "settings resync");
                    draft = None;
                    continue;
                }
                FeedEvent::Settings(view) => {
                    draft = Some(view);
                    true
                }
                FeedEvent::Change(change) => {
                    apply_change(draft.as_mut(), &change)?;
                    !change.more
                }
            };
            if let Some(view) = draft.as_ref().filter(|_| is_revision_complete) {
                if applied.as_ref() != Some(view) {
                    self.service.apply_settings(view).await?;
                    *applied = Some(view.clone());
                }
                // Acknowledge even if nothing changed: a restarted agent has lost the earlier acknowledgement.
                self.agent.applied(view.revision).await?;
            }
        }
        Err(Refusal::new(Class::Unreachable, codes::AGENT_UNREACHABLE, "the agent closed the settings stream")
            .remedy("no action is needed; the VM service reconnects automatically"))
    }

    async fn report_status(&self) {
        let mut ticks = interval(STATUS_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut was_reachable = true;
        let mut last_sent: Option<(Instant, Status)> = None;
        loop {
            ticks.tick().await;
            let status = self.collect_status().await;
            if last_sent
                .as_ref()
                .is_some_and(|(at, last_sent)| at.elapsed() < STATUS_AT_LEAST && is_same_status(last_sent, &status))
            {
                continue;
            }
            let result = self.agent.report(&status).await;
            last_sent = result.is_ok().then(|| (Instant::now(), status));
            match &result {
                Err(refusal) if was_reachable => {
                    tracing::warn!(err = %refusal, "cannot report status to the agent; retrying")
                }
                Ok(()) if !was_reachable => tracing::info!("status reports reach the agent again"),
                _ => {}
            }
            was_reachable = result.is_ok();
        }
    }

    async fn collect_status(&self) -> Status {
        let (probe, vms, storage) = tokio::join!(self.service.probe(), self.service.list(), self.service.storage());
        let reason = probe.as_ref().err().or(vms.as_ref().err()).or(storage.as_ref().err()).map(Refusal::to_string);
        let state = if reason.is_some() { Health::Degraded } else { Health::Running };
        Status {
            state,
            reason,
            vms: vms.unwrap_or_default(),
            storage: storage.unwrap_or_default(),
            pid: std::process::id(),
        }
    }
}

/// Returns true if two reports are equal apart from free disk space, which fluctuates constantly.
fn is_same_status(left: &Status, right: &Status) -> bool {
    let faults = |status: &Status| -> Vec<_> {
        status.storage.iter().map(|location| (location.name.clone(), location.fault.clone())).collect()
    };
    left.state == right.state && left.reason == right.reason && left.vms == right.vms && faults(left) == faults(right)
}

/// Applies one change to `draft`, the settings received so far. Fails if the change's revision or old value does not
/// match the draft.
fn apply_change(draft: Option<&mut SettingsView>, change: &Change) -> Result<(), Refusal> {
    let mismatch_error = |why: String| {
        Refusal::new(
            Class::Failed,
            codes::SETTINGS_MISFIT,
            format!("cannot apply the change to setting {}: {why}", change.key),
        )
        .remedy("no action is needed: all settings are requested again automatically")
    };
    let Some(view) = draft else {
        return Err(mismatch_error("the initial settings have not been received".to_owned()));
    };
    if change.revision < view.revision {
        return Err(mismatch_error(format!("revision {} after {}", change.revision, view.revision)));
    }
    let current = view.settings.get(&change.key);
    if change.old.is_some() && current != change.old.as_ref() {
        return Err(mismatch_error(format!("the old value is {current:?} here and {:?} at the agent", change.old)));
    }
    let Some(new) = &change.new else { return Err(mismatch_error("the new value is missing".to_owned())) };
    view.settings.insert(change.key.clone(), new.clone());
    view.revision = change.revision;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::StorageReport;

    #[test]
    fn status_comparison_ignores_free_space_but_not_storage_faults() {
        let status = |free_bytes, fault: Option<&str>| {
            let (name, path, fault) = ("vms".parse().unwrap(), "/vms".into(), fault.map(str::to_owned));
            let storage = vec![StorageReport { name, path, free_bytes, fault }];
            Status { state: Health::Running, reason: None, vms: Vec::new(), storage, pid: 7 }
        };
        assert!(is_same_status(&status(1 << 30, None), &status(1 << 29, None)));
        assert!(!is_same_status(&status(1 << 30, None), &status(1 << 30, Some("read-only"))));
    }
}
