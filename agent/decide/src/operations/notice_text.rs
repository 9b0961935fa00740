//! Formats alert notifications. The subject must be informative by itself, because it may be all that a phone shows.

use landfall_api::shapes::doctor::Level;
use landfall_api::shapes::notice::Notice;

use super::causes::format_seconds;
use super::notice::AlertUpdate;

/// Maximum number of findings per notification, which must fit into an environment variable of a hook.
const FINDINGS_MAX: usize = 30;

/// The sender of a notification.
pub struct Origin {
    /// The cluster's name.
    pub cluster: String,
    /// The node's name.
    pub node: String,
}

/// Builds the notification for an alert update.
pub fn alert_notice(from: &Origin, update: AlertUpdate) -> Notice {
    let AlertUpdate { mut open, new, resolved } = update;
    let describe_resolved = |(name, seconds): &(String, u64)| {
        let (code, about) = name.split_once(' ').unwrap_or_default();
        format!("{about}: the alert {code} is resolved after {}", format_seconds(*seconds))
    };
    let more = |count: usize| if count > 1 { format!(" (and {} more)", count - 1) } else { String::new() };
    let subject = match (open.first(), resolved.first()) {
        (Some(first), _) if new > 0 => format!("{}: {}{}", first.about, first.message, more(open.len())),
        (Some(_), Some(first)) => format!("{}; {} still open", describe_resolved(first), open.len()),
        (Some(first), None) => format!("still open: {}: {}{}", first.about, first.message, more(open.len())),
        (None, first) => first.map(describe_resolved).unwrap_or_default() + &more(resolved.len()),
    };
    let level = open.iter().map(|finding| finding.level).max().unwrap_or(Level::Ok);
    let omitted_count = open.drain(open.len().min(FINDINGS_MAX)..).count();
    let mut parts: Vec<String> = open
        .iter()
        .map(|finding| format!("{}: {}\nWhat to do: {}", finding.about, finding.message, finding.remedy))
        .collect();
    parts.extend((omitted_count > 0).then(|| format!("And {omitted_count} more.")));
    parts.extend(resolved.iter().map(describe_resolved));
    Notice { level, findings: open, ..notice_with_footer(from, &subject, &parts.join("\n\n")) }
}

/// Builds the notification for `landfall notify --test`.
pub fn test_notice(from: &Origin) -> Notice {
    notice_with_footer(
        from,
        &format!("test notification from {}", from.node),
        "This is a test of Landfall's notifications. No action is needed.",
    )
}

fn notice_with_footer(Origin { cluster, node }: &Origin, subject: &str, text: &str) -> Notice {
    let text = format!(
        "{text}\n\nSent by host {node} of {cluster}. Run `landfall doctor` on that host to see the current \
             state.\n"
    );
    Notice { level: Level::Ok, subject: format!("[{cluster}] {subject}"), text, findings: Vec::new() }
}
