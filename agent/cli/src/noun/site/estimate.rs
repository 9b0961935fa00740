//! `landfall site protect --dry-run`: prints the plan and estimates the disk space and bandwidth it needs.

mod other_sites;

#[cfg(test)]
mod other_sites_tests;

use hyper::Method;
use landfall_api::client::Answer;
use landfall_api::shapes::peer::PeerStatus;
use landfall_api::shapes::site::{EstimateRequest, HostEstimate, SiteEstimate, SiteProtected};
use landfall_api::shapes::third_site::ReplicaSites;
use landfall_proto::Refusal;
use landfall_proto::display::{format_duration, format_size};
use landfall_proto::id::UnixMillis;
use landfall_proto::model::Bandwidth;
use serde::Serialize;

use self::other_sites::{Inventory, MoveGap, SecondHop};
use super::text;
use crate::amount::format_rate;
use crate::session::{EarlyExit, Session};

pub(super) const PROTECTION_PATH: &str = "/v1/site/protection";

pub(super) async fn request_protection(
    request: &ReplicaSites,
    label: &str,
    session: &mut Session<'_>,
) -> Result<Answer, EarlyExit> {
    session.request_long(Method::PUT, "/v1/site/replica-sites", Some(request), None, label).await
}

use crate::style::Style;
use crate::summary::{Summary, vm_names};
use crate::table::{Facts, Table, ToText, or_dash};

/// The command's output. In JSON, the plan's fields are at the top level.
#[derive(Serialize)]
struct DryRun {
    /// The plan, or `None` if no site is paired yet.
    #[serde(flatten)]
    plan: Option<SiteProtected>,
    /// The estimate, or `None` if the agent is too old or could not make one.
    estimate: Option<SiteEstimate>,
    /// With `--move`: the VMs that would get no new recovery points for a time.
    #[serde(skip_serializing_if = "Option::is_none")]
    move_gap: Option<MoveGap>,
    /// With `--extend-to`: the estimate for the third site.
    #[serde(skip_serializing_if = "Option::is_none")]
    second_hop: Option<SecondHop>,
}

/// Parses a bandwidth in Mbit/s, with an optional unit, and returns it in kbit/s.
pub(super) fn parse_bandwidth_kbit(text: &str) -> Result<u32, Refusal> {
    let lower = text.trim().to_ascii_lowercase();
    let number = ["mbit/s", "mbit", "mbps", "m"].iter().find_map(|unit| lower.strip_suffix(unit)).unwrap_or(&lower);
    let is_number = number.trim().chars().all(|letter| letter.is_ascii_digit() || ".,".contains(letter));
    // A comma followed by three digits could be either a decimal or a thousands separator.
    let is_ambiguous = number.trim().rsplit_once(',').is_some_and(|(_, digits)| digits.len() == 3);
    let parsed = Bandwidth::read(&number.trim().replace(',', ".")).ok().filter(|_| is_number && !is_ambiguous);
    parsed.and_then(|bandwidth| bandwidth.at(UnixMillis(0)).kbit()).ok_or_else(|| {
        Refusal::invalid("line", text, "specify the bandwidth in Mbit/s from 0.1 to 100000, such as 50 or 2.5")
    })
}

pub(super) async fn run(
    request: ReplicaSites,
    line_kbit: Option<u32>,
    session: &mut Session<'_>,
) -> Result<(), EarlyExit> {
    let is_paired = !session.fetch::<Vec<PeerStatus>>("/v1/peers").await?.is_empty();
    let plan: Option<SiteProtected> = match is_paired || request.protect.to.is_some() || request.extend_to.is_some() {
        true => Some(request_protection(&request, "checking", session).await?.shape()?),
        false => None,
    };
    let mut query = EstimateRequest {
        to: plan.as_ref().map(|plan| plan.protection.to.clone()),
        recovery_points: request.protect.recovery_points,
        except: request.protect.except,
        line_kbit,
    };
    let mut estimate = match request_estimate(&query, session).await {
        Ok(answer) => Some(answer.shape::<SiteEstimate>()?),
        // The estimate is only advisory, so print the plan alone.
        Err(_) if plan.is_some() && line_kbit.is_none() => None,
        Err(exit) => return Err(exit),
    };
    let third_site = plan.as_ref().and_then(|plan| plan.third_site.clone()).filter(|_| request.extend_to.is_some());
    let (mut move_gap, mut second_hop) = (None, None);
    if let Some((plan, first_hop)) = plan.as_ref().zip(estimate.as_mut())
        && (request.moves || third_site.is_some())
    {
        query.to = None;
        let all: SiteEstimate = request_estimate(&query, session).await?.shape()?;
        let inventory = Inventory { figures: all.vms, summaries: session.fetch("/v1/site/vms").await? };
        move_gap = inventory.add_moved_vms(plan, first_hop);
        if third_site.is_some() {
            query.to = third_site;
            let at_third_site: SiteEstimate = request_estimate(&query, session).await?.shape()?;
            second_hop = inventory.second_hop(plan, first_hop, &at_third_site, line_kbit);
        }
    }
    session.print_value(&DryRun { plan, estimate, move_gap, second_hop })
}

async fn request_estimate(query: &EstimateRequest, session: &mut Session<'_>) -> Result<Answer, EarlyExit> {
    session.request_long(Method::POST, "/v1/site/estimate", Some(query), None, "estimating").await
}

impl ToText for DryRun {
    fn text(&self, style: &Style) -> String {
        let unpaired_summary = || {
            Summary::new(
                "No site is paired yet. To start pairing, run `landfall peer invite --authorize` at the other site.",
            )
        };
        let plan = self.plan.as_ref().map_or_else(unpaired_summary, |plan| text::protection_summary(plan, true));
        let estimate = self.estimate.iter().filter(|estimate| !estimate.vms.is_empty() || !estimate.notes.is_empty());
        let estimate: String = estimate.map(|estimate| estimate.text(style)).collect();
        let move_gap: String = self.move_gap.iter().map(|gap| gap.text(style)).collect();
        let second_hop: String = self.second_hop.iter().map(|hop| hop.text(style)).collect();
        format!("{}{estimate}{move_gap}{second_hop}", plan.text(style))
    }
}

impl ToText for MoveGap {
    fn text(&self, style: &Style) -> String {
        let time = self.seconds.map_or("until initial replication is complete".to_owned(), |time| {
            format!("for about {}", format_duration(time))
        });
        let names = vm_names(&self.vms).unwrap_or_default();
        Summary::new(format!("After the move, {names} would get no new recovery points {time}.")).text(style)
    }
}

impl ToText for SecondHop {
    fn text(&self, style: &Style) -> String {
        let SecondHop { from, to, estimate, index_bytes, spool_bytes } = self;
        let forwarder_space = format!(
            "{} of indexes in total (twice that during a failover there), and {} of spools per host, in `work_dir`",
            format_size(*index_bytes),
            format_size(*spool_bytes)
        );
        let totals = link_facts(estimate)
            .fact(
                "retention",
                format!("each day of `keep_days` at {to} adds {} per copy", format_size(estimate.daily_bytes)),
            )
            .fact("forwarding", format!("{from} needs {forwarder_space}"));
        let seeding = (estimate.first_copy_bytes > 0)
            .then(|| format!("{to} cannot be seeded from a portable disk, so all data crosses this link"));
        let shortages = shortages(estimate);
        let result = if !shortages.is_empty() {
            shortages.join("; ")
        } else if estimate.hosts.iter().any(|host| host.free_bytes.is_none()) {
            format!("the free space at {to} is not known")
        } else {
            format!("the replicas fit at {to}")
        };
        let closing =
            Summary::new(format!("Result for the second hop: {result}. The space for forwarding is not checked."));
        let notes = Summary::new("").each("Note: ", estimate.notes.iter().chain(&seeding));
        let heading = Summary::new(format!("The second hop, from {from} to {to}:")).text(style);
        let hosts = host_table(estimate).text(style);
        format!("\n{heading}{}\n{hosts}{}{}", totals.text(style), notes.text(style), closing.text(style))
    }
}

impl ToText for SiteEstimate {
    fn text(&self, style: &Style) -> String {
        let notes = Summary::new("").each("Note: ", &self.notes).text(style);
        // Totals of zero would wrongly suggest that everything fits.
        if self.vms.is_empty() {
            return format!("\nThere is no estimate, because no VM could be included.\n{notes}");
        }
        let mut vms = Table::new(["VM", "DATA", "WRITES A DAY", "OBSERVED"]);
        for vm in &self.vms {
            let source = if vm.is_measured { "of cycles" } else { "by QEMU" };
            let observed = vm.observed_seconds.map(|time| format!("{} {source}", format_duration(time)));
            vms.row([
                vm.name.clone(),
                format_size(vm.data_bytes),
                or_dash(vm.daily_bytes.map(format_size)),
                or_dash(observed),
            ]);
        }
        let (totals, hosts) = (link_facts(self), host_table(self));
        let heading = Summary::new("An estimate, without compression:").text(style);
        let verdict = Summary::new(verdict(self)).text(style);
        format!("\n{heading}{}\n{}\n{}{notes}{verdict}", vms.text(style), totals.text(style), hosts.text(style))
    }
}

/// Returns the amounts that cross the link, and how long that takes.
fn link_facts(estimate: &SiteEstimate) -> Facts {
    let speed = |kbit: u64| format_rate(kbit, 8).unwrap_or_default();
    let first_copy = match (estimate.line_kbit, estimate.first_copy_seconds) {
        (Some(bandwidth), Some(time)) => format!("about {} at {}", format_duration(time), speed(bandwidth)),
        (Some(bandwidth), None) => format!("would never finish at {}", speed(bandwidth)),
        (None, _) => "add --bandwidth MBIT to estimate the duration".to_owned(),
    };
    Facts::default()
        .fact("data", format_size(estimate.data_bytes))
        .fact(
            "writes a day",
            format!("{}, which needs {} on average", format_size(estimate.daily_bytes), speed(estimate.needed_kbit)),
        )
        .each(
            "daily points",
            (estimate.kept_bytes > 0).then(|| {
                format!("up to {} per copy for keep_days={}", format_size(estimate.kept_bytes), estimate.keep_days)
            }),
        )
        .each(
            "first copy",
            (estimate.first_copy_bytes > 0)
                .then(|| format!("{}; {first_copy}", format_size(estimate.first_copy_bytes))),
        )
}

fn host_table(estimate: &SiteEstimate) -> Table {
    let mut hosts = Table::new(["ROOM ON", "NEEDED", "+ DAY OF REWIND", "+ WEEK OF OUTAGE", "FREE"]);
    estimate.hosts.iter().for_each(|host| hosts.row(host_row(host)));
    hosts
}

/// Describes each lack of disk space or bandwidth.
fn shortages(estimate: &SiteEstimate) -> Vec<String> {
    let shortage = |host: &HostEstimate| {
        let missing_bytes =
            host.needed_bytes.checked_sub(host.free_bytes?).filter(|missing_bytes| *missing_bytes > 0)?;
        Some(format!("{} needs {} more disk space", host.node.as_ref()?, format_size(missing_bytes)))
    };
    let mut shortages: Vec<String> = estimate.hosts.iter().filter_map(shortage).collect();
    if estimate.line_kbit.is_some_and(|kbit| kbit <= estimate.needed_kbit) {
        shortages.push("the VMs write more than the link can carry".to_owned());
    }
    shortages
}

/// Returns the closing line, which says whether disk space and bandwidth are sufficient.
fn verdict(estimate: &SiteEstimate) -> String {
    let shortages = shortages(estimate);
    if !shortages.is_empty() {
        format!("Result: {}.", shortages.join("; "))
    } else if estimate.hosts.iter().any(|host| host.free_bytes.is_none()) {
        "Result: replication fits at this site. The free space at the other site is not known.".to_owned()
    } else {
        "Result: replication fits.".to_owned()
    }
}

fn host_row(host: &HostEstimate) -> [String; 5] {
    let name = match (&host.node, host.is_here) {
        (Some(node), true) => format!("{node}, here"),
        (Some(node), false) => format!("{node}, there"),
        (None, _) => "a host with all replicas".to_owned(),
    };
    let rewind = (!host.is_here).then(|| format_size(host.rewind_day_bytes));
    [
        name,
        format_size(host.needed_bytes),
        or_dash(rewind),
        format_size(host.outage_week_bytes),
        or_dash(host.free_bytes.map(format_size)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capacity_estimate_without_vms_prints_warnings_but_no_zero_totals() {
        let mut estimate = SiteEstimate::default();
        estimate.notes.push("p1 does not answer".to_owned());
        let text = estimate.text(&Style::default());
        assert!(text.contains("p1 does not answer") && !text.contains("0 B"), "{text}");
    }

    #[test]
    fn capacity_estimate_reports_disk_space_and_bandwidth_shortages() {
        let result = |free_bytes, line_kbit| {
            let host = HostEstimate {
                is_here: false,
                node: Some("r1".parse().unwrap()),
                needed_bytes: 3 << 30,
                rewind_day_bytes: 0,
                outage_week_bytes: 0,
                free_bytes,
            };
            verdict(&SiteEstimate { hosts: vec![host], needed_kbit: 1000, line_kbit, ..SiteEstimate::default() })
        };
        assert_eq!(result(Some(3 << 30), Some(1001)), "Result: replication fits.");
        assert_eq!(
            result(Some(1 << 30), Some(1000)),
            "Result: r1 needs 2.0 GiB more disk space; the VMs write more than the link can carry."
        );
        assert!(result(None, None).ends_with("The free space at the other site is not known."));
    }

    #[test]
    fn bandwidth_is_parsed_in_common_notations() {
        assert_eq!(
            ["50", "50M", " 50 Mbit/s", "2,5", "2.5mbps"].map(|text| parse_bandwidth_kbit(text).ok()),
            [50_000, 50_000, 50_000, 2500, 2500].map(Some)
        );
        for wrong in ["", "0", "unlimited", "1G", "50MB", "1,000", "08:00-18:00=5"] {
            assert!(parse_bandwidth_kbit(wrong).is_err(), "{wrong}");
        }
    }
}
