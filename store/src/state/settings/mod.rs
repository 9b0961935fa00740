//! The committed settings and their revision history.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use landfall_proto::id::{Position, Revision, UnixMillis};
use landfall_proto::level::Level;
use landfall_proto::model::{Answer, Outcome};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal, feature};
use serde::{Deserialize, Serialize};

use crate::settings::{FORMER_DEFAULTS, KEEP_DAYS, Settings, Values};
use crate::state::cluster::Entry;
use crate::state::part::{Rows, part};
use crate::{codes, limits, settings};

part! {
    /// The current settings. The state is cloned whenever entries are applied, so large fields are shared.
    pub struct SettingsState {
        /// The values that were set.
        pub(crate) values: Values = 2,
        /// The typed form of `values`, cached because any command may need it.
        resolved: Resolved,
        /// The position of the entry that last changed the settings.
        pub revision: Revision,
        /// The latest changes, oldest first.
        pub history: VecDeque<Arc<SettingsChange>> = 3,
        /// Every change after this revision is in the history.
        pub floor: Revision,
    }
}

impl Rows for Values {
    type Row = (String, String);

    fn rows(&self) -> impl Iterator<Item = impl Serialize> {
        self.iter()
    }

    fn load(&mut self, row: (String, String)) {
        self.extend([row]);
    }
}

impl Rows for VecDeque<Arc<SettingsChange>> {
    type Row = SettingsChange;

    fn rows(&self) -> impl Iterator<Item = impl Serialize> {
        self.iter().map(Arc::as_ref)
    }

    fn load(&mut self, row: SettingsChange) {
        self.push_back(Arc::new(row));
    }
}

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
    pub(crate) fn refresh_resolved(&mut self) {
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

    /// Applies the defaults of [`feature::SAFE_DEFAULTS`] to a site that reaches it, as a revision that watchers see.
    ///
    /// A value that equaled its default was not stored, so only the history shows that somebody has chosen it.
    pub(crate) fn adopt_safe_defaults(&mut self, entry: Entry, from: Level, to: Level) {
        // A new site rises from the first level, and has never used the former defaults.
        if from == Level::FIRST || from >= feature::SAFE_DEFAULTS || to < feature::SAFE_DEFAULTS {
            return;
        }
        let (mut values, mut changes) = (self.values.clone(), BTreeMap::new());
        for (key, former) in FORMER_DEFAULTS.into_iter().filter(|(key, _)| !self.values.contains_key(*key)) {
            if self.history.iter().any(|change| change.changes.contains_key(key)) {
                values.insert(key.to_owned(), former.to_owned());
            } else {
                changes.insert(key.to_owned(), (Some(former.to_owned()), settings::effective(&values, key)));
            }
        }
        if changes.is_empty() {
            self.values = values;
            return self.refresh_resolved();
        }
        let (revision, by) = (Revision(entry.position), "the upgrade to 0.8.0".to_owned());
        self.revise(values, SettingsChange { revision, at: entry.wall, by, changes });
    }

    pub(crate) fn change_settings(
        &mut self,
        entry: Entry,
        level: Level,
        changes: &BTreeMap<String, Option<String>>,
        expect: Option<Revision>,
        by: &str,
    ) -> Answer {
        let current = &*self;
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
        let values = settings::change(&current.values, changes, level)?;
        let differs = |key: &String| {
            let [old, new] =
                [&current.values, &values].map(|values| settings::effective(&settings::at_level(values, level), key));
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
        self.revise(values, SettingsChange { revision, at: entry.wall, by, changes: changed });

        Ok(Outcome::Set(revision))
    }

    /// Returns the typed settings, with the defaults of `level` filled in.
    pub(crate) fn resolved(&self, level: Level) -> &Arc<Settings> {
        if level >= feature::SAFE_DEFAULTS { &self.resolved.current } else { &self.resolved.former }
    }

    /// Applies `changes` without a new revision, for a preview.
    pub(crate) fn preview(&mut self, level: Level, changes: &BTreeMap<String, Option<String>>) -> Result<(), Refusal> {
        self.values = settings::change(&self.values, changes, level)?;
        self.refresh_resolved();
        Ok(())
    }

    /// Begins a new history at `now`, which supersedes every revision of a lost commit.
    pub(crate) fn recover(&mut self, now: Position) {
        (self.revision, self.floor) = (Revision(now), Revision(now));
        self.history.clear();
    }
}

#[cfg(test)]
mod revision_tests;
