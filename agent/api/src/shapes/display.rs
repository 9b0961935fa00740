//! What a user interface shows of a site and its VMs. The agent decides all of it, so a client only renders it.

use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{Action, Advice};
use serde::{Deserialize, Serialize};

use super::Utc;
use super::site::Readiness;

/// How a statement is coloured. The variants are in order of decreasing urgency.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Tone {
    /// Needs attention now.
    Critical,
    /// Needs attention soon.
    Warning,
    /// Landfall is working on it.
    Busy,
    /// Unusual, but no action is required.
    Info,
    /// Observed to be healthy.
    Good,
    /// There is nothing to judge.
    Idle,
    /// Not known. Values from newer versions also map to this.
    #[default]
    #[serde(other)]
    Unknown,
}

/// A state in a few words.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Badge {
    /// How urgent the state is.
    pub tone: Tone,
    /// The words, such as "Protected".
    pub label: String,
}

impl Tone {
    /// Returns a badge of this tone.
    pub fn badge(self, label: impl Into<String>) -> Badge {
        Badge { tone: self, label: label.into() }
    }
}

/// The state of this site, or of this site and one peer, with what can be done about it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Headline {
    /// The peer, or null if the headline is about this site alone.
    pub peer: Option<Fqdn>,
    /// How urgent the state is.
    pub tone: Tone,
    /// The state in one sentence.
    pub title: String,
    /// The time that continues the title after the word "since".
    pub since: Option<Utc>,
    /// What the title means, and what to do. May be empty.
    pub text: String,
    /// The next step.
    pub next: Option<Advice>,
    /// A VM that needs a ready port before the next drill can prove that it boots.
    pub needs_port: Option<VmId>,
    /// The cancellation to offer beside the next step.
    pub cancel: Option<Advice>,
    /// The other possible actions. The plan of each says what blocks it.
    pub actions: Vec<Advice>,
    /// Whether the peer's `run` belongs to the headline.
    pub shows_run: bool,
    /// The verdicts that belong to the headline.
    pub verdicts: Vec<Readiness>,
    /// The state of the replication between the two sites.
    pub link: Badge,
    /// The number of VMs whose replicas the peer stores.
    pub sent: usize,
    /// The number of the peer's VMs whose replicas this site stores.
    pub received: usize,
    /// What the peer has of the VMs that the two sites share, such as "Stores 3 replicas".
    pub presence: String,
    /// Whether the peer is unreachable, and a failover is the next step.
    pub is_outage: bool,
    /// Whether the sites only replicate: there is no outage, run or failover.
    pub is_normal: bool,
}

/// The figures of an overview of this site. They omit test copies and the VM of a self-test.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Tallies {
    /// What this site has, such as "Runs 3 VMs, stores 2 replicas".
    pub presence: String,
    /// The number of VMs, and how they are protected.
    pub vms: Figure,
    /// The worst RPO.
    pub rpo: Figure,
    /// Which VMs have booted in a drill.
    pub proof: Figure,
}

/// A statistic with its explanation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Figure {
    /// The value, in a few words. Empty if `at` is the value.
    pub value: String,
    /// The value, if it is a time.
    pub at: Option<Utc>,
    /// What the value consists of, or what it means. May be empty.
    pub detail: String,
}

/// What one site has of a VM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Presence {
    /// The VM, which a host reports as running.
    Running,
    /// The VM, which a host reports as shut off.
    Off,
    /// The VM. Whether it runs was not observed.
    Unobserved,
    /// One of the versions in a split brain.
    Version,
    /// The disks that a failover has left behind.
    OldCopy,
    /// The VM's replica.
    Replica,
    /// Nothing that is known. Values from newer versions also map to this.
    #[default]
    #[serde(other)]
    Nothing,
}

/// A VM's state in words, and what can be done with the VM at the responding site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmCondition {
    /// The VM's state.
    pub badge: Badge,
    /// Remarks to show beside the state, such as "Off".
    pub tags: Vec<String>,
    /// What this site has of the VM.
    pub here: Presence,
    /// What the VM's peer has of it.
    pub there: Presence,
    /// The site that has the VM in production, or null if that is this site.
    pub at: Option<Fqdn>,
    /// Whether the VM replicates between the sites.
    pub is_replicated: bool,
    /// The seconds of changes that a failover would lose now. Null if that is unknown, or the VM does not replicate.
    pub rpo_seconds: Option<u64>,
    /// Whether the VM's state or its third site needs an operator's attention.
    pub needs_attention: bool,
    /// Whether the VM is failed over, to or from this site.
    pub is_failed_over: bool,
    /// Whether several sites have a version that may be in production (split brain).
    pub is_split: bool,
    /// The sites among whose versions an operator can choose. Empty if there is no choice.
    pub versions: Vec<Fqdn>,
    /// The actions that are possible at this site.
    pub actions: Vec<Action>,
    /// Whether `vm start` is possible.
    pub can_start: bool,
    /// Whether `vm stop` is possible.
    pub can_stop: bool,
    /// Whether `vm pause` is possible.
    pub can_pause: bool,
    /// What the operator should know about the VM.
    pub alerts: Vec<VmAlert>,
    /// The states of a VM's replica sites and hops, if it has a third site.
    pub hops: Option<HopBadges>,
}

/// One statement about a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmAlert {
    /// How urgent it is.
    pub tone: Tone,
    /// The statement.
    pub message: String,
    /// What to do. May be empty.
    pub remedy: String,
    /// The actions that carry out `remedy`.
    pub actions: Vec<Advice>,
    /// Whether it can follow from the state of the whole site. The peer's headline then has the remedy for all VMs,
    /// unless that headline is normal.
    pub is_site_wide: bool,
}

/// The states along a VM's three sites.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HopBadges {
    /// The hop from the primary site to the replica site.
    pub first: Badge,
    /// The replica site.
    pub near: Badge,
    /// The hop from the replica site to the third site.
    pub second: Badge,
    /// The third site.
    pub far: Badge,
}
