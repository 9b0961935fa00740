//! Types for `site report --month`, which is computed from the stored history.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, VmId};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{MissingHost, StoredEvent};
use crate::shapes::Utc;
use crate::shapes::run::{Goal, RunState, RunStatus};

/// A calendar month, such as `2026-12`, as its first moment in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Month(pub Utc);

impl FromStr for Month {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let month = format!("{text}-01T00:00:00Z").parse::<Utc>().ok().map(Self);
        month
            .filter(|month| month.to_string() == text)
            .ok_or_else(|| Refusal::invalid("month", text, "specify a year and a month, such as 2026-12"))
    }
}

impl fmt::Display for Month {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.7}", self.0.to_string())
    }
}

/// The query parameters of `site report --month`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MonthQuery {
    /// The month, in the site's time zone.
    pub month: Month,
    /// The other site. Required if there are several.
    pub peer: Option<Fqdn>,
    /// The target for the age of each VM's newest recovery point.
    pub rpo_seconds: Option<u64>,
}

/// The response to `site report --month`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MonthReport {
    /// The month, such as `2026-12`.
    pub month: String,
    /// The time zone of the month and its days: this site's setting `time_zone`.
    pub time_zone: String,
    /// This site, whose records the report shows.
    pub site: Fqdn,
    /// The other site.
    pub peer: Fqdn,
    /// When the month began.
    pub from: Utc,
    /// When the month ended, or the present time if it has not.
    pub until: Utc,
    /// The target for the age of each VM's newest recovery point.
    pub rpo_seconds: u64,
    /// The VMs that were protected at some time in the month, sorted by name.
    pub vms: Vec<ReportedVm>,
    /// The days of the month.
    pub days: Vec<ReportedDay>,
    /// The drills, failovers, failbacks and restores that began at this site in the month, oldest first.
    pub runs: Vec<ReportedRun>,
    /// The hosts whose records are missing, in whole or in part.
    pub missing: Vec<MissingHost>,
    /// The report as a single HTML document without scripts.
    pub html: String,
}

/// One VM's month.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ReportedVm {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// The time for which the records show that the target was met.
    pub met_seconds: u64,
    /// The time for which the records show that the target was missed.
    pub missed_seconds: u64,
    /// The rest of the time for which the VM was protected.
    pub unknown_seconds: u64,
    /// The share of `met_seconds` in the sum of the three, rounded down to two decimals.
    pub met_percent: f64,
    /// The greatest recorded age of the newest recovery point, or null if nothing is recorded.
    pub worst_gap: Option<RpoGap>,
    /// When the VM last booted in a drill, up to the end of the month.
    pub proven_at: Option<Utc>,
    /// The disk space of one copy of the replica at the end of the month. Null at the site that sends the VM.
    pub stored_bytes: Option<u64>,
}

/// A wait for the next recovery point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RpoGap {
    /// The age that the newest point reached.
    pub seconds: u64,
    /// When that point was captured. For the cause `cycles`, the start of the period that contains the gap.
    pub from: Utc,
    /// When the next point arrived, or the records or the month ended. For the cause `cycles`, the end of that period.
    pub until: Utc,
    /// Why the next point was late.
    pub cause: GapCause,
}

/// Why a recovery point was late. If a gap has several causes, the last in this list is reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum GapCause {
    /// The gap is one of many cycles that were recorded together.
    Cycles,
    /// This site saw no fault.
    #[default]
    Unexplained,
    /// Changes were being read or sent.
    Transfer,
    /// Replication reported an error.
    Error,
    /// The host that sent or stored the VM was down, or was replaced by another.
    HostDown,
    /// The other site was unreachable, or refused this one.
    Unreachable,
    /// An operator had paused replication, or had removed the other site or its authorization.
    Paused,
    /// The VM no longer existed at its primary site.
    VmGone,
    /// The VM was failed over, and so was not replicated between the two sites.
    FailedOver,
}

/// One day of all VMs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ReportedDay {
    /// When the day begins.
    pub from: Utc,
    /// The greatest recorded age of any VM's newest recovery point, or null if nothing is recorded.
    pub worst_seconds: Option<u64>,
    /// Whether any VM has unknown time.
    pub has_unknown: bool,
}

/// A run in a month's report. It has no free text, which could name a third site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ReportedRun {
    /// The run's number at this site, or 0 for a `failover` command, which has none.
    pub id: u64,
    /// The kind of run.
    pub goal: Goal,
    /// The state of the run.
    pub state: RunState,
    /// The other site.
    pub peer: Fqdn,
    /// When the run started.
    pub begun_at: Utc,
    /// Who started the run.
    pub by: String,
    /// The run's kind and number, such as `Planned failover 3`.
    pub title: String,
    /// How many VMs have which result, such as `12 VMs: 11 booted, 1 failed`.
    pub tally: String,
}

impl ReportedRun {
    /// Summarizes a run with the site `peer`.
    pub fn new(run: RunStatus, peer: Fqdn) -> Self {
        let RunStatus { id, goal, state, begun_at, by, title, tally, .. } = run;
        Self { id: id.unwrap_or_default(), goal, state, peer, begun_at, by, title, tally }
    }

    /// Returns the fields of the event `run_ended`, except `run`, which has the number.
    pub fn to_fields(&self) -> BTreeMap<String, String> {
        let value = json!(self);
        let fields = value.as_object().into_iter().flatten();
        fields.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned()))).collect()
    }

    /// Describes a request that has begun the test or failover of a single VM. Returns `None` for any other event.
    pub fn from_request(stored: &StoredEvent) -> Option<Self> {
        let field = |name: &str| stored.event.fields.get(name).map(String::as_str);
        let (goal, title) = match (field("operation")?, field("action")?, field("outcome")?) {
            ("failover", "test", "succeeded") => (Goal::Drill, "Test failover"),
            ("failover", "planned", "succeeded") => (Goal::Move, "Planned failover"),
            ("failover", "unplanned", "succeeded") => (Goal::Failover, "Unplanned failover"),
            _ => return None,
        };
        // The VM's name alone can stand for several sites, whose reports must not show each other's VMs.
        let peer = stored.peers.first().filter(|_| stored.peers.len() == 1)?.clone();
        let (begun_at, by, state) = (stored.event.at, field("user")?.to_owned(), RunState::Succeeded);
        let title = format!("{title} of {}", stored.vm_name.as_deref().or(field("vm"))?);
        Some(Self { id: 0, goal, state, peer, begun_at, by, title, tally: "1 VM".to_owned() })
    }

    /// Reads the run from the fields of an event. Returns `None` for any event but the end of a real run.
    pub fn from_fields(fields: &BTreeMap<String, String>) -> Option<Self> {
        let mut value = json!(fields);
        value["id"] = fields.get("run")?.parse::<u64>().ok()?.into();
        serde_json::from_value(value).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shapes::samples;

    #[test]
    fn month_is_accepted_only_as_year_and_month() {
        assert_eq!("2026-12".parse::<Month>().unwrap().0.to_string(), "2026-12-01T00:00:00.000Z");
        for text in ["", "2026", "2026-13", "2026-1", "12-2026", "2026-12-01", "1969-12", "+002026-12"] {
            assert_eq!(text.parse::<Month>().unwrap_err().field.as_deref(), Some("month"), "{text}");
        }
    }

    #[test]
    fn run_is_read_back_from_the_fields_of_its_event() {
        let run = ReportedRun::new(samples::run_status(), samples::run_status().from);
        let number = BTreeMap::from([("run".to_owned(), run.id.to_string())]);
        assert_eq!(ReportedRun::from_fields(&number), None);
        assert_eq!(ReportedRun::from_fields(&run.to_fields().into_iter().chain(number).collect()), Some(run));
    }
}
