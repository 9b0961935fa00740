//! Cluster-wide settings. Validation, help text and documentation all derive from [`declaration`].
//!
//! The committed state stores values as canonical text, and omits those that equal their default, except for
//! `keep_days`. [`Settings`] is the typed form, which is always valid.

pub mod declaration;
mod page;
mod resolved;
mod schedule;
pub mod value;
pub mod zone;

use std::collections::BTreeMap;

use landfall_proto::level::Level;
use landfall_proto::{Class, Refusal, feature, refusal::quoted};
use serde::Serialize;

use crate::codes;
use crate::limits;
pub use declaration::{DECLARATIONS, Declaration, Kind};
pub use page::page;
pub use resolved::{Authentication, Compression, Placement, Settings};
pub use schedule::Schedule;
pub use value::{AutoResync, TimeOfDay};
pub use zone::{Zone, Zoned};

/// Committed values by key: canonical text, absent where the default applies.
pub type Values = BTreeMap<String, String>;

/// The setting whose default differs from an equal value that was set: only the default yields to low disk space.
pub const KEEP_DAYS: &str = "keep_days";

/// The defaults below [`feature::SAFE_DEFAULTS`]. Older hosts assume them, and old log entries were applied with them.
pub(crate) const FORMER_DEFAULTS: [(&str, &str); 2] = [("auto_resync", "18:30-06:00"), (KEEP_DAYS, "0")];

/// Returns `values` plus the defaults that a site at `level` has in place of the declared ones.
pub fn at_level(values: &Values, level: Level) -> Values {
    let former = FORMER_DEFAULTS.into_iter().filter(|_| level < feature::SAFE_DEFAULTS);
    former.map(|(key, value)| (key.to_owned(), value.to_owned())).chain(values.clone()).collect()
}

/// A setting's value in JSON output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Shown {
    /// A boolean.
    Flag(bool),
    /// A number.
    Count(u64),
    /// Any other value, in the syntax used to set it.
    Text(String),
    /// Not set, and no default.
    Nothing,
}

/// Returns the declaration of `key`. The error for an unknown key suggests the closest match.
pub fn declaration_of(key: &str) -> Result<&'static Declaration, Refusal> {
    DECLARATIONS.iter().find(|declaration| declaration.key == key).ok_or_else(|| {
        let nearest = DECLARATIONS.iter().min_by_key(|declaration| edit_distance(key, declaration.key));
        let remedy = nearest.map_or(String::new(), |nearest| format!("did you mean {}?", nearest.key));
        Refusal::new(Class::Usage, codes::UNKNOWN_SETTING, format!("there is no setting {}", quoted(key)))
            .field("key")
            .remedy(format!("{remedy} Run `landfall settings show` to list all settings"))
    })
}

/// Checks `text` as a value of `key` and returns its canonical form.
pub fn validate(key: &str, text: &str) -> Result<String, Refusal> {
    let declaration = declaration_of(key)?;
    if text.chars().count() > limits::SETTING_VALUE {
        return Err(declaration.invalid_value_error(text));
    }
    declaration.kind.canonicalize(text).map_err(|why| match why {
        value::ValueError::NotAllowed => declaration.invalid_value_error(text),
        value::ValueError::Because(remedy) => Refusal::invalid(key, text, remedy),
        value::ValueError::Unsupported(remedy) => {
            Refusal::new(Class::Refused, codes::NOT_SUPPORTED, format!("{key}: {} is not supported", quoted(text)))
                .field(key)
                .remedy(remedy)
        }
    })
}

/// Returns the committed value of `key`, or else its default, if any.
pub fn effective(values: &Values, key: &str) -> Option<String> {
    let default = || DECLARATIONS.iter().find(|declaration| declaration.key == key)?.default.map(str::to_owned);
    values.get(key).cloned().or_else(default)
}

/// Returns the effective value of every setting, typed for JSON.
pub fn show(values: &Values) -> BTreeMap<&'static str, Shown> {
    let shown = |declaration: &Declaration| {
        let Some(text) = effective(values, declaration.key) else { return Shown::Nothing };
        match declaration.kind {
            Kind::Flag => Shown::Flag(text == "true"),
            Kind::Count { .. } => text.parse().map_or(Shown::Text(text), Shown::Count),
            _ => Shown::Text(text),
        }
    };
    DECLARATIONS.iter().map(|declaration| (declaration.key, shown(declaration))).collect()
}

/// Returns help text with one line per setting: its name, allowed values and default.
pub fn help() -> String {
    let line = |declaration: &Declaration| {
        let default = declaration.default.map_or_else(|| "not set".to_owned(), |default| format!("default {default}"));
        format!("  {:<27} {} ({default})\n", declaration.key, declaration.kind.allowed())
    };
    format!("Settings:\n{}", DECLARATIONS.iter().map(line).collect::<String>())
}

/// Returns `values` with `changes` applied at `level`. Fails if any change is invalid or the result is inconsistent.
pub fn change(values: &Values, changes: &BTreeMap<String, Option<String>>, level: Level) -> Result<Values, Refusal> {
    if changes.is_empty() || changes.len() > limits::SETTINGS_CHANGES {
        return Err(Refusal::invalid("key", &changes.len().to_string(), "give one or more KEY=VALUE"));
    }
    let (mut new_values, defaults) = (values.clone(), at_level(&Values::new(), level));
    for (key, text) in changes {
        declaration_of(key)?;
        let omitted = effective(&defaults, key).filter(|_| key != KEEP_DAYS || level < feature::SAFE_DEFAULTS);
        let canonical = text.as_deref().map(|text| validate(key, text)).transpose()?;
        match canonical.filter(|text| Some(text) != omitted.as_ref()) {
            Some(text) => drop(new_values.insert(key.clone(), text)),
            None => drop(new_values.remove(key)),
        }
    }
    let settings = Settings::resolve(&new_values);
    if settings.allowed_from_any_server && settings.default_storage_location.is_none() {
        return Err(Refusal::new(
            Class::Usage,
            codes::INCOMPLETE,
            "allowed_from_any_server: 'true' needs a default_storage_location, which is not set",
        )
        .field("default_storage_location")
        .remedy("set both in one command: allowed_from_any_server=true default_storage_location=NAME"));
    }
    Ok(new_values)
}

/// Returns the Levenshtein distance between two strings.
fn edit_distance(left: &str, right: &str) -> usize {
    let right: Vec<char> = right.chars().collect();
    let mut row: Vec<usize> = (0..=right.len()).collect();
    for (i, l) in left.chars().take(limits::SETTING_VALUE).enumerate() {
        let mut corner = row[0];
        row[0] = i + 1;
        for (j, r) in right.iter().enumerate() {
            let replaced = corner + usize::from(l != *r);
            corner = row[j + 1];
            row[j + 1] = replaced.min(row[j] + 1).min(corner + 1);
        }
    }
    row[right.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(pairs: &[(&str, &str)]) -> Result<Values, Refusal> {
        let changes = pairs.iter().map(|(key, value)| ((*key).to_owned(), Some((*value).to_owned()))).collect();
        change(&Values::new(), &changes, Level::OWN)
    }

    #[test]
    fn every_default_is_valid_and_canonical() {
        for declaration in DECLARATIONS {
            if let Some(default) = declaration.default {
                assert_eq!(validate(declaration.key, default).unwrap(), default, "{}", declaration.key);
            }
        }
    }

    #[test]
    fn invalid_setting_error_reports_field_value_and_valid_values() {
        let bad = [
            ("replication_enabled", "maybe", "true or false"),
            ("monitoring_interval", "30m", "1h"),
            ("monitoring_interval", "8d", "7d"),
            ("monitoring_start_time", "24:00", "09:00"),
            ("maximum_active_transfers", "0", "1"),
            ("maximum_active_transfers", "-1", "1024"),
            ("apply_disk_limit", "261", "260"),
            ("node_down_after", "1s", "2s"),
            ("default_storage_location", "/srv/replicas", "storage"),
            ("placement", "spread", "random"),
            ("auto_resync", "18:30", "18:30-06:00"),
            ("auto_resync", "06:00-06:00", "always, never"),
            ("auto_resync", "18:30-24:00", "time zone"),
            ("time_zone", "half past nine", "Europe/Berlin"),
        ];
        for (key, value, hint) in bad {
            let refusal = set(&[(key, value)]).unwrap_err();
            assert_eq!(refusal.field.as_deref(), Some(key));
            assert!(refusal.message.contains(value), "{refusal}");
            assert!(refusal.remedy.unwrap().contains(hint), "{key}={value}");
        }
    }

    #[test]
    fn kerberos_is_rejected_with_hint_to_use_certificates() {
        let refusal = set(&[("authentication", "kerberos")]).unwrap_err();
        assert_eq!((refusal.class, refusal.code.as_str()), (Class::Refused, "not_supported"));
        assert!(refusal.to_string().contains("certificates"), "{refusal}");
    }

    #[test]
    fn unknown_setting_error_suggests_closest_key() {
        let refusal = set(&[("replication_enable", "true")]).unwrap_err();
        assert_eq!(refusal.code, "unknown_setting");
        assert!(refusal.remedy.unwrap().contains("replication_enabled"));
    }

    #[test]
    fn accepting_replication_from_any_server_requires_default_storage_location() {
        assert_eq!(set(&[("allowed_from_any_server", "true")]).unwrap_err().code, "incomplete");
        let both = [("allowed_from_any_server", "true"), ("default_storage_location", "default")];
        let values = set(&both).unwrap();
        let unset = BTreeMap::from([("default_storage_location".to_owned(), None)]);
        assert_eq!(change(&values, &unset, Level::OWN).unwrap_err().code, "incomplete");
    }

    #[test]
    fn values_are_stored_normalized_and_defaults_are_omitted() {
        let values = set(&[("monitoring_interval", "7200s"), ("node_down_after", "5s")]).unwrap();
        assert_eq!(values, Values::from([("monitoring_interval".to_owned(), "2h".to_owned())]));
        assert_eq!(effective(&values, "node_down_after").as_deref(), Some("5s"));
        assert_eq!(effective(&values, "default_storage_location"), None);
    }

    #[test]
    fn settings_are_shown_as_typed_json_values() {
        let shown = show(&Values::new());
        assert_eq!(shown["replication_enabled"], Shown::Flag(false));
        assert_eq!(shown["maximum_active_transfers"], Shown::Count(3));
        assert_eq!(shown["monitoring_interval"], Shown::Text("12h".to_owned()));
        assert_eq!(shown["default_storage_location"], Shown::Nothing);
        assert_eq!(shown.len(), DECLARATIONS.len());
    }
}
