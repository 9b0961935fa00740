//! Formats alert notifications. The subject must be informative by itself, because it may be all that a phone shows.

use std::collections::BTreeSet;

use landfall_api::shapes::doctor::{Level, Problem};
use landfall_api::shapes::notice::{HeartbeatDue, Notice};
use landfall_api::shapes::site::{Readiness, Verdict};
use landfall_proto::display::format_duration;
use landfall_proto::model::notified::Notified;

use super::notice::AlertUpdate;
use crate::codes;

/// Maximum number of findings per notification, which must fit into an environment variable of a hook.
const FINDINGS_MAX: usize = 30;
/// The bytes of text for open problems. With [`RESOLVED_MAX`] and the footer, this stays below ntfy's limit of 4,096.
const OPEN_MAX: usize = 2600;
/// The bytes of text for resolved problems.
const RESOLVED_MAX: usize = 700;
/// The maximum length of a message or a remedy, in bytes, so that one problem always fits into [`OPEN_MAX`].
const SENTENCE_MAX: usize = 700;
/// The maximum length of a name, in bytes.
const NAME_MAX: usize = 130;
/// How many of the affected VMs or hosts are named.
const NAMES_MAX: usize = 3;
/// The alerts about one VM's replication, which also end if that replication is disabled.
const REPLICATION_CODES: [&str; 14] = [
    codes::AUTHORIZATION_REMOVED,
    codes::BEHIND_REPLICA,
    codes::CANNOT_SEND,
    codes::HOLDER_SILENT,
    codes::NO_SENDER,
    codes::ON_SEVERAL_NODES,
    codes::PEER_REMOVED,
    codes::POINT_DAMAGED,
    codes::POINT_LATE,
    codes::PRIMARY_SILENT,
    codes::PRIMARY_STUCK,
    codes::REPLICA_FAULT,
    codes::SENDER_SILENT,
    codes::VM_GONE,
];

/// The sender of a notification.
pub struct Origin {
    /// The cluster's name.
    pub cluster: String,
    /// The node's name.
    pub node: String,
}

/// The findings that have one cause.
struct Cause<'a> {
    /// The finding that describes the cause.
    first: &'a Problem,
    /// The distinct names of what is affected.
    affected: Vec<&'a str>,
}

impl Cause<'_> {
    /// Returns true if `first` is about one of several affected VMs or hosts, and so is only an example.
    fn is_example(&self) -> bool {
        self.affected.len() > 1 && self.affected.contains(&self.first.about.as_str())
    }

    fn headline(&self, vms: &BTreeSet<String>) -> String {
        let Problem { about, message, .. } = self.first;
        let count = self.affected.len();
        match (count, self.is_example(), self.affected.iter().all(|name| vms.contains(*name))) {
            (0 | 1, ..) => format!("{about}: {message}"),
            (_, false, _) => format!("{about} ({count} VMs): {message}"),
            (_, true, true) => format!("{count} VMs, such as {about}: {message}"),
            (_, true, false) => format!("{about} and {} more: {message}", count - 1),
        }
    }

    /// Returns at most three lines: what happened, what to do, and what is affected.
    fn paragraph(&self, vms: &BTreeSet<String>) -> String {
        let example = if self.is_example() { format!(" for {}", self.first.about) } else { String::new() };
        let mut text = format!("{}\nWhat to do{example}: {}", self.headline(vms), self.first.remedy);
        if self.affected.len() > 1 {
            let (named, others) = self.affected.split_at(self.affected.len().min(NAMES_MAX));
            let others = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
            text += &format!("\nAffected: {}{others}", named.join(", "));
        }
        text
    }
}

/// Groups `findings` by code, keeping their order. The VMs of an unreachable site are listed under that site.
fn group_by_cause(findings: &[Problem]) -> Vec<Cause<'_>> {
    let mut causes: Vec<Cause<'_>> = Vec::new();
    for finding in findings {
        let about = finding.about.as_str();
        match causes.iter_mut().find(|cause| cause.first.code == finding.code) {
            Some(cause) if cause.affected.contains(&about) => {}
            Some(cause) => cause.affected.push(about),
            None => causes.push(Cause { first: finding, affected: vec![about] }),
        }
    }
    // A single VM keeps its own paragraph, which has its data loss and its command.
    let site = causes.iter().position(|cause| cause.first.code == codes::PEER_SILENT && cause.affected.len() == 1);
    let vms = causes.iter().position(|cause| cause.first.code == codes::PRIMARY_SILENT && cause.affected.len() > 1);
    if let (Some(site), Some(vms)) = (site, vms) {
        let merged = Cause { first: causes[site].first, affected: std::mem::take(&mut causes[vms].affected) };
        causes[site.min(vms)] = merged;
        causes.remove(site.max(vms));
    }
    causes
}

/// Returns true if the condition `name` is about the replication of a VM that is not among the replicated `vms`.
fn is_about_former_vm(name: &str, vms: &BTreeSet<String>) -> bool {
    let (code, about) = name.split_once(' ').unwrap_or_default();
    // A long name was cut at a character boundary.
    let may_be_cut = name.len() + 4 > Notified::MAX;
    REPLICATION_CODES.contains(&code) && !vms.iter().any(|vm| vm == about || (may_be_cut && vm.starts_with(about)))
}

/// Returns one line for the VMs whose alerts have ended with their replication, and one for each code among the other
/// `resolved` conditions.
fn describe_resolved(resolved: &[(String, u64)], vms: &BTreeSet<String>) -> Vec<String> {
    let mut former_vms = BTreeSet::new();
    let mut conditions = Vec::new();
    for (name, seconds) in resolved {
        let (code, about) = name.split_once(' ').unwrap_or_default();
        if is_about_former_vm(name, vms) {
            former_vms.insert(about);
        } else {
            conditions.push(((code, about), *seconds));
        }
    }
    let former_line = former_vms.first().map(|first| {
        let others = if former_vms.len() > 1 { " and others" } else { "" };
        format!("{first}{others}: no longer replicated (disabled, or renamed), so the alerts have ended")
    });
    // The conditions are sorted by name, which begins with the code. They have no total, because only some of the
    // conditions of a large alert are recorded.
    let lines = conditions.chunk_by(|a, b| a.0.0 == b.0.0).filter_map(|group| {
        let ((code, about), seconds) = group.first()?;
        let others = if group.len() > 1 { " and others" } else { "" };
        Some(format!("{about}{others}: the alert {code} is resolved after {}", format_duration(*seconds)))
    });
    former_line.into_iter().chain(lines).collect()
}

/// Returns the first `parts` that fit into `bytes`, followed by the number of the others.
fn fit(mut parts: Vec<String>, bytes: usize, noun: &str) -> Vec<String> {
    let mut used = 0;
    let fits = |part: &&String| {
        used += part.len() + 2;
        used <= bytes
    };
    let kept = parts.iter().take_while(fits).count();
    let omitted = parts.drain(kept..).count();
    parts.extend((omitted > 0).then(|| format!("And {omitted} more {noun}.")));
    parts
}

/// Returns `text` as one line of at most `bytes` bytes, plus an ellipsis if it was cut.
pub(super) fn shorten(text: &str, bytes: usize) -> String {
    let line = text[..text.floor_char_boundary(bytes)].replace(char::is_control, " ");
    if text.len() > bytes { line + "..." } else { line }
}

/// Builds the notification for an alert update. `vms` has the names of the site's replicated VMs.
pub fn alert_notice(from: &Origin, update: AlertUpdate, vms: &BTreeSet<String>) -> Notice {
    let AlertUpdate { mut open, new, resolved } = update;
    for finding in &mut open {
        finding.about = shorten(&finding.about, NAME_MAX);
        finding.message = shorten(&finding.message, SENTENCE_MAX);
        finding.remedy = shorten(&finding.remedy, SENTENCE_MAX);
    }
    let causes = group_by_cause(&open);
    let resolved = describe_resolved(&resolved, vms);
    let more = |count: usize| if count > 1 { format!(" (and {} more)", count - 1) } else { String::new() };
    let subject = match (causes.first(), resolved.first()) {
        (Some(first), _) if new > 0 => first.headline(vms) + &more(causes.len()),
        (Some(_), Some(first)) => format!("{first}; {} still open", causes.len()),
        (Some(first), None) => format!("still open: {}{}", first.headline(vms), more(causes.len())),
        (None, first) => first.cloned().unwrap_or_default() + &more(resolved.len()),
    };
    let mut parts = fit(causes.iter().map(|cause| cause.paragraph(vms)).collect(), OPEN_MAX, "open");
    parts.extend(fit(resolved, RESOLVED_MAX, "resolved"));
    let level = open.iter().map(|finding| finding.level).max().unwrap_or(Level::Ok);
    open.truncate(FINDINGS_MAX);
    Notice { level, findings: open, ..notice_with_footer(from, &subject, &parts.join("\n\n")) }
}

/// Builds a heartbeat, which has the worst verdict of all `directions` of replication.
pub fn heartbeat(from: &Origin, directions: &[Readiness]) -> HeartbeatDue {
    let rate = |direction: &Readiness| match direction.verdict {
        Verdict::Ready => (Level::Ok, "ready"),
        Verdict::Unproven => (Level::Ok, "unproven"),
        Verdict::NotReady => (Level::Warning, "not_ready"),
    };
    // At the same level, `unproven` sorts after `ready`.
    let worst = directions.iter().map(rate).max();
    let lines = directions.iter().map(|entry| format!("{} to {}: {}", entry.from, entry.to, rate(entry).1));
    let text = fit(lines.collect(), OPEN_MAX, "directions").join("\n");
    let (level, verdict) = worst.unwrap_or((Level::Ok, "nothing is replicated"));
    let notice = notice_with_footer(from, &format!("heartbeat: {verdict}"), worst.map_or(verdict, |_| text.as_str()));
    HeartbeatDue { notice: Some(Notice { level, ..notice }), verdict: worst.map(|_| verdict.to_owned()) }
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

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(code: &str, about: &str, message: &str) -> Problem {
        Problem::critical(code, about, message, message.to_uppercase())
    }

    fn notice(open: Vec<Problem>, resolved: Vec<(String, u64)>) -> Notice {
        let vms = (0..500).map(|vm| format!("vm{vm}")).collect();
        let origin = Origin { cluster: "R".into(), node: "r1".into() };
        alert_notice(&origin, AlertUpdate { new: open.len(), open, resolved }, &vms)
    }

    fn each_vm(code: &str) -> Vec<Problem> {
        (0..500).map(|vm| finding(code, &format!("vm{vm}"), "late")).collect()
    }

    #[test]
    fn lost_site_with_500_vms_is_reported_as_one_cause_in_three_lines() {
        let open = [vec![finding(codes::PEER_SILENT, "home", "gone")], each_vm(codes::PRIMARY_SILENT)].concat();
        let Notice { subject, text, .. } = notice(open, Vec::new());
        assert_eq!(subject, "[R] home (500 VMs): gone");
        let start = "home (500 VMs): gone\nWhat to do: GONE\nAffected: vm0, vm1, vm2 and 497 more\n\nSent by";
        assert!(text.starts_with(start), "{text}");
    }

    #[test]
    fn many_vms_with_one_problem_do_not_hide_another_problem() {
        let open = [each_vm(codes::POINT_LATE), vec![finding(codes::NODE_DOWN, "r2", "down")]].concat();
        let Notice { subject, text, .. } = notice(open, Vec::new());
        assert_eq!(subject, "[R] 500 VMs, such as vm0: late (and 1 more)");
        assert!(text.contains("What to do for vm0: LATE\n") && text.contains("r2: down\n"), "{text}");
    }

    #[test]
    fn notification_with_many_long_problems_stays_within_size_limits() {
        let long = "ü".repeat(5000);
        let open = (0..200).map(|n| finding(&format!("code{}", n % 40), &format!("{n}{long}"), &long)).collect();
        let notice = notice(open, (0..200).map(|n| (format!("code{n} vm{n}"), 60)).collect());
        assert!(notice.text.len() < 3600 && notice.text.contains("What to do"), "{}", notice.text);
        assert!(notice.findings.iter().map(|one| one.message.len() + one.remedy.len()).sum::<usize>() < 64_000);
    }

    #[test]
    fn an_alert_that_ends_because_its_vm_is_no_longer_replicated_is_not_called_resolved() {
        let resolved = ["no_sender db", "no_sender vm1", "node_down r2"].map(|name| (name.to_owned(), 39));
        let Notice { subject, text, .. } = notice(Vec::new(), resolved.to_vec());
        assert!(subject.starts_with("[R] db: no longer replicated"), "{subject}");
        assert!(!text.contains("db: the alert") && text.contains("vm1: the alert no_sender is resolved"), "{text}");
        assert!(text.contains("r2: the alert node_down is resolved after 39s"), "{text}");
    }
}
