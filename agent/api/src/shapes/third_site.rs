//! Types for `--extend-to`, which adds a third site, for `site protect --move`, and for the status of a VM with three
//! sites.
//!
//! ```text
//!   home --first hop--> near --second hop--> far
//! ```
//!
//! The responding site asks the other two, so each of the three can show all sites. It also writes the sentences, so
//! that all user interfaces show the same text.

use landfall_proto::id::{Fqdn, VmId};
use serde::{Deserialize, Serialize};

use super::doctor::Problem;
use super::site::SiteProtect;
use super::vm::HealthDetail;

/// The request of `site protect` with `--extend-to` or `--move`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ReplicaSites {
    /// The other options.
    pub protect: SiteProtect,
    /// The name or CAP of the third site, to which the replica site forwards the VMs, or `off`. By default, unchanged.
    pub extend_to: Option<String>,
    /// Whether VMs that replicate to another site are moved to `protect.to`.
    #[serde(rename = "move")]
    pub moves: bool,
}

/// The request of `vm set --extend-to`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VmExtend {
    /// The name or CAP of the third site, or `off`.
    pub extend_to: String,
}

/// The response to `vm set --extend-to`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmExtended {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// The site to which the VM replicates.
    pub to: Fqdn,
    /// The site to which that site forwards it, if any.
    pub third_site: Option<Fqdn>,
    /// Warnings about anything else that full protection requires.
    pub warnings: Vec<String>,
}

impl VmExtended {
    /// Creates a response without a third site.
    pub fn new(uuid: VmId, name: String, to: Fqdn) -> Self {
        Self { uuid, name, to, third_site: None, warnings: Vec::new() }
    }
}

/// Both hops of one VM, as seen by the responding site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmHops {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// Which of the three sites is responding.
    pub role: HopRole,
    /// The VM's primary site.
    pub home: Fqdn,
    /// The replica site that forwards the VM.
    pub near: ReplicaSiteStatus,
    /// The replica site to which it forwards.
    pub far: ReplicaSiteStatus,
    /// The state of the second hop.
    pub state: HopState,
    /// What the responding site does, such as "Forwarding to Far" or "From Home through Near".
    pub summary: String,
    /// How much older the newest point of `far` is than that of `near`. Null unless both are known.
    pub lag_seconds: Option<u64>,
    /// Why `near` cannot forward, if it has reported an error.
    pub forwarding_error: Option<String>,
    /// Whether `far` has the outage mark: its newest points come from a failover at `near`.
    pub marked: bool,
    /// The numbers of the points that are held because other data has replaced them. Only `far` knows them.
    pub holds: Vec<u64>,
    /// The site at which to fail over if the running VM is lost. Null if no site that answers has a point, or if the VM
    /// is already failed over.
    pub fail_over_at: Option<Fqdn>,
    /// A sentence that says where to fail over, or why not to.
    pub advice: String,
    /// The problems that concern the third site, worst first. `doctor` reports them too.
    #[serde(with = "HealthDetail")]
    #[cfg_attr(feature = "schema", schemars(with = "Vec<HealthDetail>"))]
    pub problems: Vec<Problem>,
}

impl VmHops {
    /// Creates the status of an active second hop, whose other fields are empty.
    pub fn new(uuid: VmId, role: HopRole, home: Fqdn, near: ReplicaSiteStatus, far: ReplicaSiteStatus) -> Self {
        Self {
            uuid,
            name: String::new(),
            role,
            home,
            near,
            far,
            state: HopState::Active,
            summary: String::new(),
            lag_seconds: None,
            forwarding_error: None,
            marked: false,
            holds: Vec::new(),
            fail_over_at: None,
            advice: String::new(),
            problems: Vec::new(),
        }
    }
}

/// A site's place among the three sites of a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
#[serde(rename_all = "snake_case")]
pub enum HopRole {
    /// The VM's primary site.
    Home,
    /// The replica site that forwards the VM.
    Near,
    /// The replica site to which it forwards.
    Far,
    /// A role introduced by a newer version.
    #[serde(other)]
    Other,
}

/// The state of a VM's second hop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
#[serde(rename_all = "snake_case")]
pub enum HopState {
    /// Points are forwarded.
    Active,
    /// Forwarding starts once `near` has a new point from `home`.
    Starting,
    /// Nothing is forwarded until `home` replicates to `near` again.
    Suspended,
    /// The third site was removed. Such a VM is listed only while it has `problems`.
    Off,
    /// A state introduced by a newer version.
    #[serde(other)]
    Other,
}

/// What one of a VM's two replica sites has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ReplicaSiteStatus {
    /// The site's CAP.
    pub site: Fqdn,
    /// Whether the site has answered. Always true for the responding site.
    pub answers: bool,
    /// The time since its newest point was captured, if known.
    pub age_seconds: Option<u64>,
    /// Whether the site has failed the VM over or adopted it.
    pub claims: bool,
    /// The machine-readable verdict.
    pub verdict: ReplicaVerdict,
    /// The human-readable verdict, without the site's name, such as "is current".
    pub sentence: String,
}

impl ReplicaSiteStatus {
    /// Creates the status of a site that has not answered.
    pub fn new(site: Fqdn) -> Self {
        let verdict = ReplicaVerdict::Unknown;
        Self { site, answers: false, age_seconds: None, claims: false, verdict, sentence: String::new() }
    }
}

/// Whether a replica site has current data of a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
#[serde(rename_all = "snake_case")]
pub enum ReplicaVerdict {
    /// Its newest point is as recent as its hops allow.
    Current,
    /// Its newest point is older than that.
    Late,
    /// It has points, but nothing is sent to it.
    Stale,
    /// It has no point yet.
    Pending,
    /// It has failed the VM over or adopted it.
    FailedOver,
    /// It still has a failover of the VM, although another version has been chosen since.
    Superseded,
    /// It has no replica, or its replication has ended.
    NoReplica,
    /// It does not answer. Values from newer versions also map to this.
    #[serde(other)]
    Unknown,
}
