//! `doctor`: what is wrong with this node, its cluster and its peers, and what to do about it.

use std::fmt::Display;

use landfall_proto::id::NodeName;
use landfall_proto::routes::Route;
use serde::{Deserialize, Serialize};

use crate::shapes::Utc;

/// How bad a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// Nothing is wrong.
    Ok,
    /// An operator should check this soon: it works, but it will fail soon or after the next loss.
    Warning,
    /// An operator should check this now: something does not work.
    Critical,
}

/// One thing that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
#[serde(into = "ShownFinding")]
pub struct Finding {
    /// How bad it is.
    pub level: Level,
    /// What it is, one word that stays the same.
    pub code: String,
    /// The node, cluster or VM that it is about.
    pub about: String,
    /// A sentence.
    pub message: String,
    /// What to do.
    pub remedy: String,
}

impl Finding {
    /// The line between two nodes that it is about, if it is about one.
    pub fn line(&self) -> Option<Line> {
        self.about.split_once(Line::ARROW).map(|(from, to)| Line { from: from.to_owned(), to: to.to_owned() })
    }
}

/// The way from one node to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Line {
    /// The node that dials.
    pub from: String,
    /// The node that is dialled.
    pub to: String,
}

impl Line {
    const ARROW: &str = " -> ";

    /// What a finding about the line between these has as `about`.
    pub fn about(from: impl Display, to: impl Display) -> String {
        format!("{from}{}{to}", Self::ARROW)
    }
}

/// One thing that is wrong.
#[derive(Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(rename = "Finding"))]
struct ShownFinding {
    /// How bad it is.
    level: Level,
    /// One word that stays the same; docs/codes.md has them all.
    code: String,
    /// The node, site or VM that it is about.
    about: String,
    /// The two ends, if it is about a line.
    #[serde(skip_serializing_if = "Option::is_none")]
    line: Option<Line>,
    /// A sentence.
    message: String,
    /// What to do.
    remedy: String,
}

impl From<Finding> for ShownFinding {
    fn from(finding: Finding) -> Self {
        let line = finding.line();
        let Finding { level, code, about, message, remedy } = finding;
        Self { level, code, about, line, message, remedy }
    }
}

/// `doctor`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DoctorReport {
    /// The node that looked: reachability is as seen from it.
    pub node: NodeName,
    /// When it looked.
    pub at: Utc,
    /// The worst finding's.
    pub level: Level,
    /// How many things were looked at.
    pub checks: u32,
    /// What is wrong, the worst first.
    pub findings: Vec<Finding>,
    /// The same without those that only follow from another one, in the order in which to act.
    #[serde(default)]
    pub causes: Vec<Finding>,
    /// The lines that work in another way than over UDP at the listed address. That is no fault.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<RouteInUse>,
    /// What will be missing after a failover. It does not count towards `level`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub advice: Vec<Finding>,
}

/// How one node reaches a port of another.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RouteInUse {
    /// The node that dials.
    pub from: String,
    /// The node that is dialled.
    pub to: String,
    /// `control` or `data`.
    pub port: String,
    /// `outside`, `heard` or `tcp`.
    pub route: Route,
}

impl DoctorReport {
    /// What people are shown: the causes, which an older agent does not name.
    pub fn shown(&self) -> &[Finding] {
        if self.causes.is_empty() { &self.findings } else { &self.causes }
    }
}
