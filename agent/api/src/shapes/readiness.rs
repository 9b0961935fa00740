//! Types for the verdict on whether one site could take over from another. All user interfaces show the same text.

use landfall_proto::id::Fqdn;
use serde::{Deserialize, Serialize};

use super::doctor::Finding;

/// Whether site `to` could run the VMs of site `from`. Only `to` knows its memory, disk space and host capabilities.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Readiness {
    /// The site that runs the VMs.
    pub from: Fqdn,
    /// The site that stores the replicas.
    pub to: Fqdn,
    /// The machine-readable verdict.
    pub verdict: Verdict,
    /// The human-readable verdict.
    pub sentence: String,
    /// Why the site is not ready, worst first. A critical finding means `not_ready`, and a warning `unproven`.
    pub reasons: Vec<Finding>,
}

/// How ready a site is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// Nothing is missing, and every VM has booted in a drill.
    Ready,
    /// No problem is known, but no drill has confirmed readiness.
    Unproven,
    /// A VM would be missing, out of date or broken. Unknown verdicts from newer versions also map to this.
    #[serde(other)]
    NotReady,
}
