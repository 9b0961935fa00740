//! The committed settings and their revision history.

use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::sync::Arc;

use landfall_proto::id::{Revision, UnixMillis};
use landfall_proto::model::{Answer, Outcome};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use super::{Entry, State};
use crate::codes;
use crate::limits;
use crate::settings::{self, Settings, Values};

/// One entry in the settings history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsChange {
    /// The revision that the change created.
    pub revision: Revision,
    /// The time of the change, by the proposing node's clock.
    pub at: UnixMillis,
    /// The author of the change.
    pub by: String,
    /// The effective `(old, new)` values by key. `None` means no value.
    pub changes: BTreeMap<String, (Option<String>, Option<String>)>,
}

/// The current settings. The state is cloned whenever entries are applied, so large fields are shared.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SettingsState {
    /// The values that differ from the defaults.
    pub(crate) values: Values,
    /// The typed form of `values`, cached because any command may need it.
    pub(super) resolved: Arc<Settings>,
    /// The position of the entry that last changed the settings.
    pub revision: Revision,
    /// The latest changes, oldest first.
    pub history: VecDeque<Arc<SettingsChange>>,
    /// Every change after this revision is in the history.
    pub floor: Revision,
}

impl SettingsState {
    /// Rebuilds the typed settings after `values` has changed.
    pub(super) fn refresh_resolved(&mut self) {
        self.resolved = Arc::new(Settings::resolve(&self.values));
    }
}

impl State {
    pub(super) fn change_settings(
        &mut self,
        entry: Entry,
        changes: &BTreeMap<String, Option<String>>,
        expect: Option<Revision>,
        by: &str,
    ) -> Answer {
        let current = &self.settings;
        if expect.is_some_and(|expected| expected != current.revision) && !planted::is(Bug::ExpectedRevisionIgnored) {
            let expected_revision = expect.unwrap_or_default();
            let message = format!(
                "the settings have changed and are at revision {}, not at {expected_revision}",
                current.revision
            );
            return Err(Refusal::new(Class::Refused, codes::REVISION_CONFLICT, message).field("expect").remedy(
                format!(
                    "check `landfall settings show`, then repeat the command with --expect {}",
                    current.revision.number()
                ),
            ));
        }
        let values = settings::change(&current.values, changes)?;
        let differs = |key: &String| {
            let old = settings::effective(&current.values, key);
            let new = settings::effective(&values, key);
            (old != new).then(|| (key.clone(), (old, new)))
        };
        let changed: BTreeMap<_, _> = changes.keys().filter_map(differs).collect();
        if changed.is_empty() {
            return Ok(Outcome::Set(current.revision));
        }
        let revision = Revision(entry.position);
        let by = by.chars().take(limits::ASKER).collect();
        self.settings.values = values;
        self.settings.refresh_resolved();
        self.settings.revision = revision;
        self.settings.history.push_back(Arc::new(SettingsChange { revision, at: entry.wall, by, changes: changed }));
        while self.settings.history.len() > limits::SETTINGS_HISTORY {
            if let Some(dropped) = self.settings.history.pop_front() {
                self.settings.floor = dropped.revision;
            }
        }
        self.reconcile_stops();
        Ok(Outcome::Set(revision))
    }
}
