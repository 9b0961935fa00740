//! Normalizes settings as typed by users before they are committed, because every version must apply them identically.

use std::collections::BTreeMap;

use landfall_api::duration;
use landfall_store::settings::{DECLARATIONS, Kind};

const DAY_SECONDS: u64 = 24 * 3600;

/// Rewrites the durations in `changes` in the form that every version parses. Invalid values are left for the commit to
/// reject.
pub fn normalize(mut changes: BTreeMap<String, Option<String>>) -> BTreeMap<String, Option<String>> {
    if let Some(rewind) = changes.get_mut("rewind") {
        rewind.take_if(|text| text.trim().eq_ignore_ascii_case("off"));
    }
    if let Some(heartbeat) = changes.get_mut("heartbeat") {
        heartbeat.take_if(|text| text.trim().eq_ignore_ascii_case("off"));
    }
    for declaration in DECLARATIONS {
        let Some(Some(text)) = changes.get_mut(declaration.key) else { continue };
        let Some(length) = duration::parse(text) else { continue };
        let seconds = length.as_secs();
        match declaration.kind {
            Kind::Span { least, most } if (least..=most).contains(&length) => *text = format!("{seconds}s"),
            _ if declaration.key == "keep_days" && seconds % DAY_SECONDS == 0 => {
                *text = (seconds / DAY_SECONDS).to_string()
            }
            _ => {}
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_off_clears_the_point_in_time_rewind_setting() {
        assert_eq!(normalize([("rewind".to_owned(), Some("Off".to_owned()))].into())["rewind"], None);
    }

    #[test]
    fn only_duration_settings_are_normalized() {
        for (key, typed, committed) in [
            ("point_interval", "1h 30 min", "5400s"),
            ("keep_days", "35d", "35"),
            ("keep_days", "5 weeks", "35"),
            ("keep_days", "36h", "36h"),
            ("monitoring_interval", "30m", "30m"),
            ("default_storage_location", "1d", "1d"),
        ] {
            let changes = normalize([(key.to_owned(), Some(typed.to_owned()))].into());
            assert_eq!(changes[key].as_deref(), Some(committed), "{key}={typed}");
        }
    }
}
