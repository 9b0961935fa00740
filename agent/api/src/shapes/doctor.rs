//! Types for `doctor`, which reports problems with this host, its site and its peers, along with remedies.

use std::fmt::{self, Display, Formatter};

use landfall_proto::calls::routes::Route;
use landfall_proto::id::{Fqdn, NodeName, VmId};
use landfall_proto::model::Advice;
use serde::{Deserialize, Serialize};

use crate::shapes::Utc;
use crate::shapes::display::Headline;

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

/// Something that is wrong with a VM, a host or a site. Health, verdicts, `doctor` and alerts all show problems.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Finding"))]
pub struct Problem {
    /// The severity of the problem.
    pub level: Level,
    /// A stable identifier for the kind of problem, listed in docs/codes.md.
    pub code: String,
    /// The name of the affected host, site or VM.
    pub about: String,
    /// The two hosts, if the problem is about a network link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub line: Option<Line>,
    /// A description of the problem.
    pub message: String,
    /// How to fix the problem.
    pub remedy: String,
    /// The command of `remedy` that fixes the problem, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub action: Option<Advice>,
    /// For the problem of a VM: the command to try first. Only the VM's own status shows it.
    #[serde(skip)]
    pub command: String,
    /// The affected VMs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vms: Vec<VmId>,
    /// The other site that the problem concerns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<Fqdn>,
    /// The code of another problem that explains this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
}

impl Problem {
    /// Creates a problem without an action or a cause.
    pub fn new(
        level: Level,
        code: impl Into<String>,
        about: impl Display,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        let (code, about, message, remedy) = (code.into(), about.to_string(), message.into(), remedy.into());
        let (line, action, command, vms, peer, cause) = Default::default();
        Self { level, code, about, line, message, remedy, action, command, vms, peer, cause }
    }

    /// Creates a problem that needs attention soon.
    pub fn warning(code: &str, about: impl Display, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::new(Level::Warning, code, about, message, remedy)
    }

    /// Creates a problem that needs attention now.
    pub fn critical(code: &str, about: impl Display, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::new(Level::Critical, code, about, message, remedy)
    }

    /// Sets the command that fixes the problem.
    #[must_use]
    pub fn fixed_by(self, action: impl Into<Option<Advice>>) -> Self {
        Self { action: action.into(), ..self }
    }

    /// Sets the command to try first for the problem of a VM.
    #[must_use]
    pub fn try_first(self, command: impl Into<String>) -> Self {
        Self { command: command.into(), ..self }
    }

    /// Names the problem that explains this one. `doctor` and the alerts then report only that one.
    #[must_use]
    pub fn caused_by<'a>(self, code: impl Into<Option<&'a str>>) -> Self {
        let code: Option<&str> = code.into();
        Self { cause: code.map(str::to_owned), ..self }
    }

    /// Sets the other site that the problem concerns.
    #[must_use]
    pub fn with_peer(self, peer: &Fqdn) -> Self {
        Self { peer: Some(peer.clone()), ..self }
    }

    /// Returns the remedy, unless `command` is all that is known.
    pub fn known_remedy(&self) -> Option<&str> {
        Some(self.remedy.as_str()).filter(|remedy| !remedy.is_empty())
    }

    /// Returns both ends of the problem's link, or else its subject.
    pub fn hosts(&self) -> impl Iterator<Item = &str> {
        let ends = self.line.as_ref().map_or([&self.about; 2], |line| [&line.from, &line.to]);
        ends.into_iter().map(String::as_str)
    }

    /// Creates a problem of the link `line`.
    pub fn of_line(level: Level, code: &str, line: Line, message: String, remedy: impl Into<String>) -> Self {
        Self { line: Some(line.clone()), ..Self::new(level, code, line, message, remedy) }
    }
}

/// A network link from one host to another.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Line {
    /// The host that opens the connection.
    pub from: String,
    /// The host that accepts the connection.
    pub to: String,
}

impl Line {
    /// Creates the link between two hosts or sites.
    pub fn new(from: impl Display, to: impl Display) -> Self {
        Self { from: from.to_string(), to: to.to_string() }
    }
}

impl Display for Line {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        write!(out, "{} -> {}", self.from, self.to)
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
    pub findings: Vec<Problem>,
    /// The root causes among the findings, in the order in which to fix them.
    #[serde(default)]
    pub causes: Vec<Problem>,
    /// The root causes for display: those that differ only in their VM are joined into one.
    #[serde(default)]
    pub summary: Vec<Problem>,
    /// The headlines about this site alone. Unlike those of `site status`, they include what the probes have found.
    #[serde(default)]
    pub headlines: Vec<Headline>,
    /// Links that work, but not over UDP at the listed address. These are not errors.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<RouteInUse>,
    /// Advice about things that would be missing after a failover. Does not affect `level`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub advice: Vec<Problem>,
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
    /// Returns the problems to display. After a package upgrade, the agent that still runs sends no summary.
    pub fn shown(&self) -> &[Problem] {
        if self.summary.is_empty() { &self.causes } else { &self.summary }
    }
}
