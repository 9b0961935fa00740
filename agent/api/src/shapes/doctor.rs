//! Types for `doctor`, which reports problems with this host, its site and its peers, along with remedies.

use std::fmt::Display;

use landfall_proto::calls::routes::Route;
use landfall_proto::id::NodeName;
use serde::{Deserialize, Serialize};

use crate::shapes::Utc;

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// Nothing is wrong.
    Ok,
    /// Needs attention soon: something will stop working with time or after the next failure.
    Warning,
    /// Needs attention now: something is not working.
    Critical,
}

/// A problem found by a health check.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
#[serde(into = "ShownFinding")]
pub struct Finding {
    /// The severity of the problem.
    pub level: Level,
    /// A stable identifier for the kind of problem.
    pub code: String,
    /// The affected host, site or VM.
    pub about: String,
    /// A description of the problem.
    pub message: String,
    /// How to fix the problem.
    pub remedy: String,
}

impl Finding {
    /// Returns the link between two hosts that this finding is about, if any.
    pub fn line(&self) -> Option<Line> {
        self.about.split_once(Line::ARROW).map(|(from, to)| Line { from: from.to_owned(), to: to.to_owned() })
    }
}

/// A network link from one host to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Line {
    /// The host that opens the connection.
    pub from: String,
    /// The host that accepts the connection.
    pub to: String,
}

impl Line {
    const ARROW: &str = " -> ";

    /// Formats the `about` field of a finding about the link between two hosts.
    pub fn about(from: impl Display, to: impl Display) -> String {
        format!("{from}{}{to}", Self::ARROW)
    }
}

/// A problem found by a health check.
#[derive(Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(rename = "Finding"))]
struct ShownFinding {
    /// The severity of the problem.
    level: Level,
    /// A stable identifier for the kind of problem, listed in docs/codes.md.
    code: String,
    /// The affected host, site or VM.
    about: String,
    /// The two hosts, if the finding is about a network link.
    #[serde(skip_serializing_if = "Option::is_none")]
    line: Option<Line>,
    /// A description of the problem.
    message: String,
    /// How to fix the problem.
    remedy: String,
}

impl From<Finding> for ShownFinding {
    fn from(finding: Finding) -> Self {
        let line = finding.line();
        let Finding { level, code, about, message, remedy } = finding;
        Self { level, code, about, line, message, remedy }
    }
}

/// The response to `doctor`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DoctorReport {
    /// The host that ran the checks. Reachability is reported from its point of view.
    pub node: NodeName,
    /// When the checks ran.
    pub at: Utc,
    /// The severity of the worst finding.
    pub level: Level,
    /// The number of checks that ran.
    pub checks: u32,
    /// All findings, most severe first.
    pub findings: Vec<Finding>,
    /// The root causes among the findings, in the order in which to fix them.
    #[serde(default)]
    pub causes: Vec<Finding>,
    /// Links that work, but not over UDP at the listed address. These are not errors.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<RouteInUse>,
    /// Advice about things that would be missing after a failover. Does not affect `level`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub advice: Vec<Finding>,
}

/// How one node reaches a port of another.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RouteInUse {
    /// The host that opens the connection.
    pub from: String,
    /// The host that accepts the connection.
    pub to: String,
    /// The kind of port: `control` or `data`.
    pub port: String,
    /// The route in use: `outside`, `heard` or `tcp`.
    pub route: Route,
}

impl DoctorReport {
    /// Returns the findings to display: the root causes, or all findings if there are none.
    pub fn shown(&self) -> &[Finding] {
        if self.causes.is_empty() { &self.findings } else { &self.causes }
    }
}
