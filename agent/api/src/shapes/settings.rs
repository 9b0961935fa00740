//! Types for the site-wide replication settings, which are versioned by revision, and for the preview of a lower
//! retention.

use std::collections::BTreeMap;

use landfall_proto::Refusal;
use landfall_proto::id::Revision;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::vm::RecoveryPoints;
use crate::shapes::{Utc, WaitSeconds};

/// A snapshot of all settings that have a value, as text. Sent to VM services and at the start of a watch.
pub use landfall_vm::service::SettingsView;

/// All settings, including defaults. The response to `settings show` and `settings set`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Settings {
    /// The revision.
    pub revision: Revision,
    /// The values by key, as booleans, numbers or strings. Null means unset with no default.
    pub settings: BTreeMap<String, Value>,
}

/// The description of one setting.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SettingDeclaration {
    /// The setting's name.
    pub key: String,
    /// The default value as text, or null if the setting is unset by default.
    pub default: Option<String>,
    /// The unit of a number, such as `GiB`. Null for a plain count, and for a duration, whose value includes its unit.
    pub unit: Option<String>,
    /// A description of the accepted values.
    pub allowed: String,
    /// The accepted values if the setting is a choice among words, and otherwise empty.
    pub choices: Vec<String>,
    /// What the setting does.
    pub description: String,
}

/// The request of `settings set`, which changes settings atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SettingsSet {
    /// The new values by key. Null resets a setting to its default. JSON booleans and numbers are converted to text.
    #[serde(deserialize_with = "deserialize_as_text")]
    #[cfg_attr(feature = "schema", schemars(with = "BTreeMap<String, Value>"))]
    pub settings: BTreeMap<String, Option<String>>,
    /// The expected current revision. The request fails if the settings have changed since.
    #[serde(default)]
    pub expect: Option<Revision>,
    /// How long to wait for the VM service of every live host to apply the new revision.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

fn deserialize_as_text<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, Option<String>>, D::Error> {
    let to_text = |(key, value): (String, Value)| match value {
        Value::Null => Ok((key, None)),
        Value::String(text) => Ok((key, Some(text))),
        Value::Bool(flag) => Ok((key, Some(flag.to_string()))),
        Value::Number(number) => Ok((key, Some(number.to_string()))),
        other => {
            let remedy = "specify a string, a number, true, false, or null for the default";
            Err(D::Error::custom(Refusal::invalid(&key, &other.to_string(), remedy)))
        }
    };
    BTreeMap::<String, Value>::deserialize(deserializer)?.into_iter().map(to_text).collect()
}

/// A change to one setting. A null value means unset with no default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SettingChange {
    /// The setting's name.
    pub key: String,
    /// The previous value.
    pub old: Option<String>,
    /// The new value.
    pub new: Option<String>,
}

/// One revision in `settings history`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SettingsRevision {
    /// The revision.
    pub revision: Revision,
    /// The new values of the settings that changed.
    pub settings: BTreeMap<String, Option<String>>,
    /// The changed settings, with both old and new values.
    pub changes: Vec<SettingChange>,
    /// The user and host that requested the change.
    pub who: String,
    /// When the leader proposed the change.
    pub when: Utc,
}

impl SettingsRevision {
    /// Creates a history entry from its `changes`.
    pub fn new(revision: Revision, changes: Vec<SettingChange>, who: String, when: Utc) -> Self {
        let settings = changes.iter().map(|change| (change.key.clone(), change.new.clone())).collect();
        Self { revision, settings, changes, who, when }
    }
}

/// One event of `settings watch`.
///
/// A watcher that supplies a revision receives each later change exactly once, in order. Otherwise, the stream starts
/// with a `settings` snapshot. If the revision is too old or from another incarnation, or the watcher reads too slowly,
/// it receives `resync` followed by a new snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum SettingsEvent {
    /// One setting changed.
    Change {
        /// The setting's name.
        key: String,
        /// The previous value.
        old: Option<String>,
        /// The new value.
        new: Option<String>,
        /// The revision that made the change.
        revision: Revision,
        /// Whether more changes of this revision follow. A revision is complete when this is false, and a watcher must
        /// resume from its last complete revision.
        more: bool,
    },
    /// A snapshot of all settings at one revision.
    Settings(SettingsView),
    /// The watcher has missed changes and must discard its state.
    Resync {
        /// The revision of the `settings` event that follows, or an earlier one.
        from: Revision,
    },
}

impl SettingsEvent {
    /// Converts the changes of one revision into events.
    pub fn of_revision(revision: Revision, changes: Vec<SettingChange>) -> impl Iterator<Item = Self> {
        let count = changes.len();
        let event = move |(index, SettingChange { key, old, new }): (usize, SettingChange)| Self::Change {
            key,
            old,
            new,
            revision,
            more: index + 1 < count,
        };
        changes.into_iter().enumerate().map(event)
    }

    /// Returns the event's name: `change`, `settings` or `resync`.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Change { .. } => "change",
            Self::Settings(_) => "settings",
            Self::Resync { .. } => "resync",
        }
    }

    /// Returns the revision that this event completes, or `None` if more events are needed.
    pub const fn completes(&self) -> Option<Revision> {
        match self {
            Self::Change { revision, more: false, .. } => Some(*revision),
            Self::Settings(view) => Some(view.revision),
            Self::Change { .. } | Self::Resync { .. } => None,
        }
    }
}

/// A change of retention that has not been made yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct RetentionPreview {
    /// New values of settings, as text. Null resets a setting to its default.
    pub settings: BTreeMap<String, Option<String>>,
    /// The VM, by name or UUID, to which `recovery_points` applies.
    pub vm: Option<String>,
    /// The VM's new number of older recovery points.
    pub recovery_points: Option<RecoveryPoints>,
}

/// What a change of retention would delete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RetentionLoss {
    /// The number of recovery points.
    pub points: u64,
    /// The number of rewind points.
    pub rewind_points: u64,
    /// The names of the VMs that lose points.
    pub vms: Vec<String>,
    /// The names of the VMs that may lose points, but whose replica host does not answer.
    pub uncounted: Vec<String>,
    /// The text that an operator should confirm. Null if nothing is deleted.
    pub warning: Option<String>,
}
