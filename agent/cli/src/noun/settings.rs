//! `landfall settings`: shows, changes and watches the site's settings.

use std::collections::BTreeMap;

use clap::Subcommand;
use hyper::Method;
use landfall_proto::id::Revision;
use landfall_proto::{Class, Refusal};
use serde_json::Value;

use crate::amount::{MINUTE, WaitArgs};
use crate::codes;
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::Summary;
use crate::table::{Table, ToText, or_dash};
use landfall_api::shapes::settings::{RetentionLoss, RetentionPreview, Settings, SettingsRevision, SettingsSet};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Show all settings and the current revision.
    Show,
    /// Change site-wide settings. If any value is rejected, nothing is changed.
    Set {
        /// Fail if the settings have changed since this revision. Default: no check. Example: --expect 12
        #[arg(long, value_name = "REV")]
        expect: Option<u64>,
        /// Do not ask before a lower keep_days or rewind deletes points. Default: ask on a terminal.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        waiting: WaitArgs<MINUTE>,
        /// Settings to change; KEY= resets a setting to its default. Example: replication_enabled=true
        /// node_down_after=10s
        #[arg(required = true, value_name = "KEY=VALUE", value_parser = parse_assignment)]
        settings: Vec<(String, Option<String>)>,
    },
    /// List retained revisions, oldest first, with the time and author of each change.
    History,
    /// Follow changes to the settings. Prints one line of JSON for each: `change`, `settings` (the full set) or
    /// `resync`.
    Watch {
        /// Start after this revision. Default: start with all current settings. Example: --from 12
        #[arg(long, value_name = "REV")]
        from: Option<u64>,
    },
}

/// The settings whose times of day are in the site's time zone.
const LOCAL_TIME_SETTINGS: [&str; 2] = ["auto_resync", "bandwidth_limit"];

fn parse_assignment(text: &str) -> Result<(String, Option<String>), Refusal> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), (!value.is_empty()).then(|| value.to_owned()))),
        _ => Err(Refusal::invalid("settings", text, "use KEY=VALUE, or KEY= to reset a setting to its default")),
    }
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    match verb {
        Verb::Show => session.fetch_and_print::<Settings>("/v1/settings").await,
        Verb::Set { expect, yes, waiting, settings } => {
            let mut changes = BTreeMap::new();
            for (key, value) in settings {
                if changes.insert(key.clone(), value).is_some() {
                    let message = format!("{key} is given twice; specify each setting only once");
                    return Err(Refusal::new(Class::Usage, codes::GIVEN_TWICE, message).field(&key).into());
                }
            }
            if !yes {
                confirm_retention(&RetentionPreview { settings: changes.clone(), ..Default::default() }, session)
                    .await?;
            }
            let wait = waiting.limit();
            let expect = expect.map(Revision::from_number);
            let request = SettingsSet { settings: changes, expect, wait_seconds: wait };
            let label = "waiting for every host's VM service";
            let answer = session.request(Method::PATCH, "/v1/settings", Some(&request), wait, label).await?;
            session.report(&answer, |saved: Settings| {
                let changed_lines =
                    request.settings.keys().map(|key| format!("{key} = {}", format_setting(&saved, key)));
                Summary::new(format!("Saved the site's settings (revision {}):", saved.revision))
                    .each("  ", changed_lines)
            })
        }
        Verb::History => session.fetch_and_print::<Vec<SettingsRevision>>("/v1/settings/history").await,
        Verb::Watch { from } => watch(from, session).await,
    }
}

/// On a terminal, asks for confirmation if `change` deletes points.
pub(super) async fn confirm_retention(change: &RetentionPreview, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    if !session.console().can_prompt() {
        return Ok(());
    }
    let path = "/v1/site/retention-preview";
    let answer = session.request_long(Method::POST, path, Some(change), None, "counting recovery points").await?;
    let Some(warning) = answer.shape::<RetentionLoss>()?.warning else { return Ok(()) };
    Ok(session.console().confirm(&format!("{warning} Continue?"))?)
}

async fn watch(from: Option<u64>, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let path = from.map_or("/v1/settings/watch".to_owned(), |from| format!("/v1/settings/watch?from={from}"));
    let mut last_revision = from.map(|from| from.to_string());
    let mut feed = session.client().feed(&path).await?;
    let error = loop {
        match feed.next().await {
            Ok(Some(message)) => {
                session.console().write_data(format!("{}\n", message.data).as_bytes())?;
                last_revision = message.id.or(last_revision);
            }
            Ok(None) => {
                break Refusal::new(Class::Unreachable, codes::FEED_ENDED, "the agent closed the stream of settings");
            }
            Err(refusal) => break refusal,
        }
    };
    // Suggest resuming only after a lost connection. Other errors keep their own remedy.
    let remedy = last_revision.map_or("run `landfall settings watch` again".to_owned(), |last_revision| {
        format!("continue with `landfall settings watch --from {last_revision}`")
    });
    Err(if error.class == Class::Unreachable { error.remedy(remedy) } else { error }.into())
}

impl ToText for Settings {
    fn text(&self, style: &Style) -> String {
        let mut table = Table::new(["SETTING", "VALUE"]);
        for key in self.settings.keys() {
            table.row([key.clone(), format_setting(self, key)]);
        }
        format!("revision {}\n\n{}", self.revision, table.text(style))
    }
}

/// Formats the value of a setting, adding the time zone if the value contains times of day.
fn format_setting(Settings { settings, .. }: &Settings, key: &str) -> String {
    let zone = or_dash(settings.get("time_zone").map(format_value));
    let value = or_dash(settings.get(key).map(format_value));
    if LOCAL_TIME_SETTINGS.contains(&key) && value.contains(':') { format!("{value} ({zone})") } else { value }
}

/// Formats a JSON value as it is written on the command line.
fn format_value(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

impl ToText for Vec<SettingsRevision> {
    fn text(&self, style: &Style) -> String {
        let mut table = Table::new(["REVISION", "WHEN", "WHO", "SETTING", "OLD", "NEW"]);
        for revision in self {
            for change in &revision.changes {
                table.row([
                    revision.revision.to_string(),
                    revision.when.to_string(),
                    revision.who.clone(),
                    change.key.clone(),
                    or_dash(change.old.as_ref()),
                    or_dash(change.new.as_ref()),
                ]);
            }
        }
        table.text(style)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn settings_output_shows_time_zone_only_next_to_time_of_day_ranges() {
        let shown = |zone: Option<&str>, limit: &str| {
            let mut settings = BTreeMap::from([
                ("auto_resync".to_owned(), json!("18:30-06:00")),
                ("bandwidth_limit".to_owned(), json!(limit)),
                ("monitoring_start_time".to_owned(), json!("09:00")),
            ]);
            settings.extend(zone.map(|zone| ("time_zone".to_owned(), json!(zone))));
            Settings { revision: Revision::from_number(1), settings }.text(&Style::default())
        };
        let text = shown(Some("America/New_York"), "08:00-18:00=5, else=50");
        assert!(
            text.contains("18:30-06:00 (America/New_York)") && text.contains("else=50 (America/New_York)"),
            "{text}"
        );
        assert!(text.contains("09:00\n"), "{text}");
        assert!(shown(Some("UTC"), "unlimited").contains("unlimited\n"));
    }
}
