//! The settings change feed. A watcher receives every change once and in order, or a notice to resync.
//!
//! Each watcher reads the history in the committed state at its own pace, so a slow watcher delays no other and needs
//! no queue. If the history no longer reaches back to its revision, it is told to resync. Because the history is part
//! of the state, the feed survives restarts and snapshot installs.

use std::collections::VecDeque;
use std::sync::Arc;

use landfall_proto::id::Revision;
use landfall_proto::planted::{self, Bug};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::state::State;

/// A change to one setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingChanged {
    /// The name of the setting.
    pub key: String,
    /// The previous effective value, if any.
    pub old: Option<String>,
    /// The new effective value, if any.
    pub new: Option<String>,
    /// The revision, which is shared by settings that changed together.
    pub revision: Revision,
}

/// An event in the feed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// A setting changed.
    Changed(SettingChanged),
    /// Changes were missed, so the caller must reread all settings. The watcher continues after `from`.
    Resync {
        /// The present revision of the settings.
        from: Revision,
    },
}

/// The error returned once the feed has ended because the agent is stopping.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the agent is stopping")]
pub struct Ended;

/// Creates watchers for settings changes.
#[derive(Clone, Debug)]
pub struct SettingsFeed {
    state: watch::Receiver<Arc<State>>,
}

impl SettingsFeed {
    /// Creates a feed that follows `state`.
    pub fn new(state: watch::Receiver<Arc<State>>) -> Self {
        Self { state }
    }

    /// Returns a watcher for every change after revision `from`.
    pub fn watch(&self, from: Revision) -> Watcher {
        let mut state = self.state.clone();
        state.mark_changed();
        Watcher { state, sent: from, ready: VecDeque::new() }
    }
}

/// One reader of the feed.
#[derive(Debug)]
pub struct Watcher {
    state: watch::Receiver<Arc<State>>,
    /// The last revision that was delivered or queued in `ready`.
    sent: Revision,
    /// The undelivered changes of one revision, at most one per setting.
    ready: VecDeque<SettingChanged>,
}

impl Watcher {
    /// Waits for the next notice. This method is cancel safe.
    pub async fn next(&mut self) -> Result<Notice, Ended> {
        loop {
            if let Some(changed) = self.ready.pop_front() {
                return Ok(Notice::Changed(changed));
            }
            let state = self.state.borrow_and_update().clone();
            if let Some(notice) = self.queue_next_revision(&state) {
                return Ok(notice);
            }
            if self.ready.is_empty() {
                self.state.changed().await.map_err(|_| Ended)?;
            }
        }
    }

    /// Drains the remaining changes of the current revision, for callers that process whole revisions.
    pub fn rest(&mut self) -> impl Iterator<Item = SettingChanged> + '_ {
        self.ready.drain(..)
    }

    /// Queues the next revision in `state`. Returns a resync notice if the history has a gap.
    fn queue_next_revision(&mut self, state: &State) -> Option<Notice> {
        let settings = &state.settings;
        let other_incarnation =
            self.sent.0.incarnation() != state.cluster.incarnation && self.sent != Revision::default();
        if (self.sent < settings.floor || other_incarnation) && !planted::is(Bug::FeedHidesGap) {
            self.sent = settings.revision;
            return Some(Notice::Resync { from: settings.revision });
        }
        let next = settings.history.partition_point(|change| change.revision <= self.sent);
        let skipped = if planted::is(Bug::FeedSkipsChanges) { settings.history.len().saturating_sub(1) } else { 0 };
        let change = settings.history.get(next.max(skipped))?;
        self.sent = change.revision;
        let revision = change.revision;
        self.ready.extend(change.changes.iter().map(|(key, (old, new))| SettingChanged {
            key: key.clone(),
            old: old.clone(),
            new: new.clone(),
            revision,
        }));
        None
    }
}

#[cfg(test)]
#[path = "feed_tests.rs"]
mod tests;
