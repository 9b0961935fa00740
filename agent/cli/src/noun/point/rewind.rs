//! Commands and options that use the rewind journal (`trail` in the API): `--before`, `point list`, `point create` and
//! `vm show`.

use std::time::Duration;

use clap::Args;
use hyper::Method;
use landfall_api::client::route;
use landfall_api::shapes::Utc;
use landfall_api::shapes::point::{
    HoldStatus, JournalGap, JournalQuery, JournalStatus, PointChoice, PointCreate, PointHolds, PointStatus,
};
use landfall_api::shapes::vm::{VmDetail, VmSelector};
use landfall_proto::display::{format_duration, format_size};
use landfall_proto::id::Fqdn;
use landfall_proto::message::control::{Consistency, PointState};
use landfall_proto::model::HoldReason;

use crate::amount::parse_duration;
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::{Summary, pluralize};
use crate::table::{Facts, Table, ToText, joined, json_name, or_dash};
use crate::time_argument::parse_past;

/// The maximum number of journal gaps that `point list` and `vm show` print.
const GAPS_SHOWN_MAX: usize = 3;
/// The timeout for fetching optional journal details, which may be stored at a site that is down.
const JOURNAL_FETCH_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn vm_route(vm: &VmSelector, rest: &[&str]) -> String {
    route(&[&["vms", &vm.to_string()], rest].concat())
}

/// Which point a command takes.
#[derive(Debug, Args)]
pub(crate) struct PointArgs {
    /// Recovery point number from `point list`. Default: the latest. Example: --point 41
    #[arg(long, value_name = "POINT")]
    point: Option<u64>,
    /// Use the latest point received at or before this time. Default: now. Example: --before 14:03:20
    #[arg(long, value_name = "TIME", value_parser = parse_past, conflicts_with = "point")]
    before: Option<Utc>,
}

impl PointArgs {
    /// Returns the number of the selected recovery point. For `--before`, first creates one from the rewind journal.
    pub(crate) async fn resolve(self, vm: &VmSelector, session: &mut Session<'_>) -> Result<Option<u64>, EarlyExit> {
        if self.before.is_none() {
            return Ok(self.point);
        }
        let (path, choice) = (vm_route(vm, &["points", "make"]), PointChoice { before: self.before, point: None });
        let new_point: PointStatus =
            session.request_long(Method::POST, &path, Some(&choice), None, "rewinding").await?.shape()?;
        let console = session.console();
        let summary =
            Summary::new(format!("Using recovery point {}, taken at {}.", new_point.point, new_point.taken_at));
        console.hint(summary.text(&console.style).trim_end());
        Ok(Some(new_point.point))
    }
}

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// VM name, UUID, or first 8 digits of the UUID.
    vm: VmSelector,
    /// List rewind points starting at this time, with the bytes changed by each. Default: list recovery points.
    /// Example: --from 14:00
    #[arg(long, value_name = "TIME", value_parser = parse_past)]
    from: Option<Utc>,
    /// List rewind points up to this time. Default: now. Example: --to 14:10
    #[arg(long, value_name = "TIME", value_parser = parse_past)]
    to: Option<Utc>,
}

pub(super) async fn list(ListArgs { vm, from, to }: ListArgs, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    if from.or(to).is_some() {
        let query = JournalQuery { from, to, rows: None };
        let answer = session.request(Method::POST, &vm_route(&vm, &["trail"]), Some(&query), None, "listing").await?;
        return session.print::<JournalStatus>(&answer);
    }
    let path = vm_route(&vm, &["points"]);
    // On a terminal, the reasons for keeping a point are in its row, so the points wait until those are fetched.
    let is_terminal = session.prints_tables() && session.console().style.is_terminal();
    let list_result = match is_terminal {
        true => session.fetch::<Vec<PointStatus>>(&path).await.map(Some).map_err(EarlyExit::from),
        false => session.fetch_and_print::<Vec<PointStatus>>(&path).await.map(|()| None),
    };
    let journal =
        fetch_rewind_journal(&vm, session).await.filter(|journal| list_result.is_ok() || journal.site.is_some());
    let unprinted_points = if journal.is_some() { list_result.unwrap_or_default() } else { list_result? };
    let mut point_holds = fetch_holds(&vm, session).await;
    point_holds.retain(|point| point.site.is_none() || journal.is_some());
    let (in_rows, in_own_table) = if is_terminal { (point_holds, Vec::new()) } else { (Vec::new(), point_holds) };
    let console = session.console();
    let style = &console.style;
    let mut text = unprinted_points.map(|points| format_points(&points, None, &in_rows, style)).unwrap_or_default();
    if let Some((site, journal)) = journal.as_ref().and_then(|journal| Some((journal.site.as_ref()?, journal))) {
        text.push_str(&format!("At {site}:\n{}", format_points(&journal.points, Some(site), &in_rows, style)));
    }
    text.push_str(&format_holds(&in_own_table, style));
    text.extend(journal.map(|journal| format!("\n{}", format_rewind_journal(&journal, GAPS_SHOWN_MAX, style))));
    Ok(console.write_data(text.as_bytes())?)
}

/// Formats the points stored at `site` (`None` for this site), with a KEPT FOR column if any point needs it.
fn format_points(points: &[PointStatus], site: Option<&Fqdn>, point_holds: &[PointHolds], style: &Style) -> String {
    let kept_for = |point: &PointStatus| {
        let point_entry = point_holds.iter().find(|entry| entry.site.as_ref() == site && entry.point == point.point);
        let Some(entry) = point_entry.filter(|entry| has_special_retention(entry)) else { return "-".to_owned() };
        let abandoned = entry.is_abandoned.then(|| "abandoned by a failover".to_owned());
        entry.holds.iter().map(describe_hold).chain(abandoned).collect::<Vec<_>>().join("; ")
    };
    let cells: Vec<String> = points.iter().map(kept_for).collect();
    let mut table = points_table(points);
    if cells.iter().any(|cell| cell != "-") {
        table.add_column("KEPT FOR", &cells);
    }
    table.text(style)
}

/// Returns true if the point is kept for a reason other than normal retention, or if a failover has abandoned it, so
/// that the VM's disks no longer derive from it.
fn has_special_retention(point: &PointHolds) -> bool {
    let is_usual = |hold: &HoldStatus| matches!(hold.reason, HoldReason::Newest | HoldReason::RecoveryPoint);
    point.is_abandoned || !point.holds.iter().all(is_usual)
}

/// Fetches the reasons why each point is retained. Returns nothing for JSON output or if the request fails.
async fn fetch_holds(vm: &VmSelector, session: &mut Session<'_>) -> Vec<PointHolds> {
    if !session.prints_tables() {
        return Vec::new();
    }
    let response =
        tokio::time::timeout(JOURNAL_FETCH_TIMEOUT, session.fetch(&vm_route(vm, &["points", "holds"]))).await;
    response.ok().and_then(Result::ok).unwrap_or_default()
}

/// Formats a table of the points that are kept beyond normal retention, or that a failover has abandoned.
fn format_holds(point_holds: &[PointHolds], style: &Style) -> String {
    let unusual_points: Vec<_> = point_holds.iter().filter(|point| has_special_retention(point)).collect();
    if unusual_points.is_empty() {
        return String::new();
    }
    let mut table = Table::new(["POINT", "AT", "LINEAGE", "STAYS FOR"]);
    for point in unusual_points {
        let site = point.site.as_ref().map_or("this site".to_owned(), ToString::to_string);
        let lineage = if point.is_abandoned { "abandoned" } else { "own" };
        let holds: Vec<String> = point.holds.iter().map(describe_hold).collect();
        table.row([point.point.to_string(), site, lineage.to_owned(), holds.join("; ")]);
    }
    format!("\n{}", table.text(style))
}

fn describe_hold(hold: &HoldStatus) -> String {
    let words = match hold.reason {
        HoldReason::Newest => "being the latest point",
        HoldReason::RecoveryPoint => "--recovery-points",
        HoldReason::Read => "a read in progress",
        HoldReason::Chosen => "a failover that is starting",
        HoldReason::Test => "a test",
        HoldReason::Failover => "a failover",
        HoldReason::Run => "a run",
        HoldReason::Asked => "a command",
        HoldReason::Kept => "keep_days",
        HoldReason::Label => "its label",
        HoldReason::Undo => "undoing a restore",
        HoldReason::Replaced if hold.until.is_none() => "unconfirmed data after it",
        HoldReason::Replaced => "a resync or takeover after it",
        HoldReason::Branch => "a branch",
        HoldReason::Journal => "the rewind journal",
        HoldReason::Former => "a disabled replica",
        HoldReason::BeforeFailover => "an unfinished failover",
        HoldReason::Start => "a failover that started from it",
        HoldReason::Cancelled => "a cancelled failover",
        HoldReason::UnusualChange => "an unusual change after it",
        _ => "another reason",
    };
    hold.until.map_or(words.to_owned(), |until| format!("{words}, until {until}"))
}

/// Fetches the rewind journal's summary. Returns `None` for JSON output, or if the VM has no journal or labels.
async fn fetch_rewind_journal(vm: &VmSelector, session: &mut Session<'_>) -> Option<JournalStatus> {
    let path = session.prints_tables().then(|| vm_route(vm, &["trail"]))?;
    let journal: JournalStatus = tokio::time::timeout(JOURNAL_FETCH_TIMEOUT, session.fetch(&path)).await.ok()?.ok()?;
    (journal.rewind_seconds.is_some() || !journal.labels.is_empty()).then_some(journal)
}

/// Runs `vm show` and appends the summary of the rewind journal.
pub(crate) async fn show_vm(vm: &VmSelector, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    session.fetch_and_print::<VmDetail>(&vm_route(vm, &[])).await?;
    crate::noun::hops::print_for_vm(vm, session).await?;
    let Some(journal) = fetch_rewind_journal(vm, session).await else { return Ok(()) };
    let console = session.console();
    Ok(console
        .write_data(format!("\n{}", format_rewind_journal(&journal, GAPS_SHOWN_MAX, &console.style)).as_bytes())?)
}

/// Formats the rewind journal's time span, its labels, and at most `max_gaps` of its latest gaps.
fn format_rewind_journal(journal: &JournalStatus, max_gaps: usize, style: &Style) -> String {
    let span = match (journal.first_at.zip(journal.last_at), journal.rewind_seconds) {
        (_, None) => "off; to enable it, run `landfall settings set rewind=24h` at the replica site".to_owned(),
        (None, _) => "starts with the next replication cycle".to_owned(),
        (Some((first, last)), Some(rewind)) => format!(
            "{first} to {last} ({} of {}): {} in {}",
            format_duration(last.0.0.saturating_sub(first.0.0) / 1000),
            format_duration(rewind),
            pluralize(journal.rewind_points as usize, "point"),
            format_size(journal.stored_bytes)
        ),
    };
    let gap = |gap: &JournalGap| format!("{} to {}{}", gap.from, gap.to, if gap.is_damage { ": damaged" } else { "" });
    let (earlier, latest) = journal.gaps.split_at(journal.gaps.len().saturating_sub(max_gaps));
    let earlier = (!earlier.is_empty()).then(|| format!("{} earlier ones: see `point list --from`", earlier.len()));
    let labels = journal.labels.iter();
    Facts::default()
        .fact("trail", span)
        .each("gap", earlier.into_iter().chain(latest.iter().map(gap)))
        .each("label", labels.map(|entry| format!("point {}, until {}: {}", entry.point, entry.until, entry.label)))
        .text(style)
}

impl ToText for JournalStatus {
    fn text(&self, style: &Style) -> String {
        let mut table = Table::new(["POINT", "ARRIVED", "CHANGED", "TICKS"]);
        for row in &self.rows {
            table.row([
                row.point.to_string(),
                row.at.to_string(),
                format_size(row.bytes),
                row.rewind_points.to_string(),
            ]);
        }
        let is_grouped = self.rows.iter().any(|row| row.rewind_points > 1);
        if !is_grouped {
            table.drop_last_column();
        }
        let hint = if is_grouped {
            "Each row covers several rewind points. Narrow the period with --from and --to to see each one.\n"
        } else {
            ""
        };
        format!("{}{hint}\n{}", table.text(style), format_rewind_journal(self, usize::MAX, style))
    }
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// VM name, UUID, or first 8 digits of the UUID.
    vm: VmSelector,
    /// Label to show in `point list`. Default: "on request". Example: --label "before the update"
    #[arg(long, value_name = "TEXT", default_value = "on request", hide_default_value = true)]
    label: String,
    /// How long to keep the recovery point (at most 90d). Default: 7d. Example: --keep 30d
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    keep: Option<Duration>,
}

pub(super) async fn create(
    CreateArgs { vm, label, keep }: CreateArgs,
    session: &mut Session<'_>,
) -> Result<(), EarlyExit> {
    let request = PointCreate { label, keep_seconds: keep.map(|keep| keep.as_secs()) };
    let answer =
        session.request_long(Method::POST, &vm_route(&vm, &["points"]), Some(&request), None, "sending").await?;
    session.report(&answer, |PointStatus { point, consistency, .. }| {
        let kind = match consistency {
            Consistency::Application => "The point is application-consistent.",
            Consistency::Off => "The VM was off.",
            Consistency::Crash => "The point is crash-consistent, because no guest agent froze the file systems.",
        };
        let retention = keep.map_or("a week".to_owned(), |keep| format_duration(keep.as_secs()));
        Summary::new(format!(
            "Point {point} of {vm} is stored at the other site and will be kept for {retention}. {kind}"
        ))
        .and([format!("To restore this point, run `landfall vm restore {vm} --point {point}`.")])
    })
}

impl ToText for PointStatus {
    fn text(&self, style: &Style) -> String {
        vec![self.clone()].text(style)
    }
}

/// Formats a recovery point's state, including the hosts on which it is damaged.
fn format_state(point: &PointStatus) -> String {
    match point.damaged_at.is_empty() {
        true if point.kept_at.is_some() => format!("{}, kept", json_name(&point.state)),
        true => json_name(&point.state),
        false if point.state == PointState::Damaged => format!("damaged at {}", joined(&point.damaged_at)),
        false => format!("{}, damaged at {}", json_name(&point.state), joined(&point.damaged_at)),
    }
}

/// Returns a table with one row for each point.
fn points_table(points: &[PointStatus]) -> Table {
    let mut table = Table::new(["POINT", "TAKEN", "CONSISTENCY", "CHANGED", "COPIES", "VERIFIED", "STATE", "ROOT"]);
    for point in points {
        table.row([
            point.point.to_string(),
            point.taken_at.to_string(),
            json_name(&point.consistency),
            format_size(point.bytes),
            joined(&point.copies),
            or_dash(point.verified_at),
            format_state(point),
            point.root.to_string(),
        ]);
    }
    table
}

impl ToText for Vec<PointStatus> {
    fn text(&self, style: &Style) -> String {
        points_table(self).text(style)
    }
}
