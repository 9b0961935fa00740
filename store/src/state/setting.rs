//! The committed settings and their revision history.

use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::sync::Arc;

use landfall_proto::id::{Revision, UnixMillis};
use landfall_proto::level::Level;
use landfall_proto::model::{Answer, Outcome};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal, feature};
use serde::{Deserialize, Serialize};

use super::{Entry, State};
use crate::codes;
use crate::limits;
use crate::settings::{self, FORMER_DEFAULTS, KEEP_DAYS, Settings, Values};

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
    /// The values that were set.
    pub(crate) values: Values,
    /// The typed form of `values`, cached because any command may need it.
    resolved: Resolved,
    /// The position of the entry that last changed the settings.
    pub revision: Revision,
    /// The latest changes, oldest first.
    pub history: VecDeque<Arc<SettingsChange>>,
    /// Every change after this revision is in the history.
    pub floor: Revision,
}

/// The typed settings with the current defaults, and with those of the levels below [`feature::SAFE_DEFAULTS`].
#[derive(Clone, Debug, PartialEq, Eq)]
struct Resolved {
    current: Arc<Settings>,
    former: Arc<Settings>,
}

impl Resolved {
    fn new(values: &Values) -> Self {
        let at = |level| Arc::new(Settings::resolve(&settings::at_level(values, level)));
        Self { current: at(feature::SAFE_DEFAULTS), former: at(Level::FIRST) }
    }
}

impl Default for Resolved {
    fn default() -> Self {
        Self::new(&Values::new())
    }
}

impl SettingsState {
    /// Rebuilds the typed settings after `values` has changed.
    pub(super) fn refresh_resolved(&mut self) {
        self.resolved = Resolved::new(&self.values);
    }

    /// Stores `values` as a new revision.
    fn revise(&mut self, values: Values, change: SettingsChange) {
        self.values = values;
        self.refresh_resolved();
        self.revision = change.revision;
        self.history.push_back(Arc::new(change));
        while self.history.len() > limits::SETTINGS_HISTORY {
            if let Some(dropped) = self.history.pop_front() {
                self.floor = dropped.revision;
            }
        }
    }
}

impl State {
    /// Returns the typed settings, with defaults filled in.
    pub fn resolved_settings(&self) -> Arc<Settings> {
        let Resolved { current, former } = &self.settings.resolved;
        Arc::clone(if self.level >= feature::SAFE_DEFAULTS { current } else { former })
    }

    /// Returns a copy of the state with `changes` applied to the settings, for a preview.
    pub fn with_settings(&self, changes: &BTreeMap<String, Option<String>>) -> Result<Self, Refusal> {
        let mut changed = self.clone();
        changed.settings.values = settings::change(&self.settings.values, changes, self.level)?;
        changed.settings.refresh_resolved();
        Ok(changed)
    }

    /// Returns true if daily points are kept although nobody has set `keep_days`.
    pub fn has_default_retention(&self) -> bool {
        self.level >= feature::SAFE_DEFAULTS && !self.settings.values.contains_key(KEEP_DAYS)
    }

    /// Applies the defaults of [`feature::SAFE_DEFAULTS`] to an existing site, as a revision that watchers see.
    ///
    /// A value that equaled its default was not stored, so only the history shows that somebody has chosen it.
    pub(super) fn adopt_safe_defaults(&mut self, entry: Entry) {
        let (mut values, mut changes) = (self.settings.values.clone(), BTreeMap::new());
        for (key, former) in FORMER_DEFAULTS.into_iter().filter(|(key, _)| !self.settings.values.contains_key(*key)) {
            if self.settings.history.iter().any(|change| change.changes.contains_key(key)) {
                values.insert(key.to_owned(), former.to_owned());
            } else {
                changes.insert(key.to_owned(), (Some(former.to_owned()), settings::effective(&values, key)));
            }
        }
        if changes.is_empty() {
            self.settings.values = values;
            return self.settings.refresh_resolved();
        }
        let (revision, by) = (Revision(entry.position), "the upgrade to 0.8.0".to_owned());
        self.settings.revise(values, SettingsChange { revision, at: entry.wall, by, changes });
    }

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
        let values = settings::change(&current.values, changes, self.level)?;
        let differs = |key: &String| {
            let [old, new] = [&current.values, &values]
                .map(|values| settings::effective(&settings::at_level(values, self.level), key));
            // Setting `keep_days` to its default is a change too: the points no longer yield to low disk space.
            let is_pinned = key == KEEP_DAYS && current.values.get(key) != values.get(key);
            (old != new || is_pinned).then(|| (key.clone(), (old, new)))
        };
        let changed: BTreeMap<_, _> = changes.keys().filter_map(differs).collect();
        if changed.is_empty() {
            return Ok(Outcome::Set(current.revision));
        }
        let revision = Revision(entry.position);
        let by = by.chars().take(limits::ASKER).collect();
        self.settings.revise(values, SettingsChange { revision, at: entry.wall, by, changes: changed });
        self.reconcile_stops();
        Ok(Outcome::Set(revision))
    }
}
