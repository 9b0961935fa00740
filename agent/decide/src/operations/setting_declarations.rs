//! Describes the settings for forms, so that a client does not repeat their defaults and limits.

use landfall_api::shapes::settings::SettingDeclaration;
use landfall_store::settings::{DECLARATIONS, Declaration, Kind};

/// The settings whose numbers have a unit.
const UNITS: [(&str, &str); 5] = [
    ("application_points", "hours"),
    ("bandwidth_limit", "Mbit/s"),
    ("failover_reserve", "GiB"),
    ("keep_days", "days"),
    ("scrub_rate", "MiB/s"),
];

/// Describes all settings, in display order.
pub fn describe_all() -> Vec<SettingDeclaration> {
    DECLARATIONS.iter().map(describe).collect()
}

fn describe(declaration: &Declaration) -> SettingDeclaration {
    let mut described = SettingDeclaration {
        key: declaration.key.to_owned(),
        default: declaration.default.map(str::to_owned),
        unit: UNITS.into_iter().find(|(key, _)| *key == declaration.key).map(|(_, unit)| unit.to_owned()),
        allowed: declaration.kind.allowed(),
        description: declaration.prose.to_owned(),
        ..SettingDeclaration::default()
    };
    if let Kind::Choice { allowed, .. } = declaration.kind {
        described.choices = allowed.iter().map(|word| (*word).to_owned()).collect();
    }
    described
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn description_of_every_setting_with_a_unit_of_measure_names_that_unit() {
        let all = describe_all();
        for (key, unit) in UNITS {
            let setting = all.iter().find(|setting| setting.key == key).unwrap();
            assert_eq!(setting.unit.as_deref(), Some(unit));
            assert!(setting.description.contains(unit), "{key}");
        }
    }
}
