//! Types for the site's certificate authority (CA) and its rotation.

use landfall_proto::id::{ClusterName, Fqdn, NodeName};
use serde::{Deserialize, Serialize};

use crate::shapes::hex::KeyHex;
use crate::shapes::{Utc, WaitSeconds};

/// The request of `cluster rotate-ca`, which replaces the site's CA.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterRotateCa {
    /// Reports what would be done and what prevents it, without changing anything.
    #[serde(default)]
    pub dry_run: bool,
    /// Finishes the current rotation without waiting for hosts and peers that have not switched.
    #[serde(default)]
    pub finish: bool,
    /// How long to wait for the old CA to be retired.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

/// The response to `cluster rotate-ca`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterRotation {
    /// The site's name.
    pub cluster: ClusterName,
    /// Whether anything was changed. False for a dry run.
    pub rotated: bool,
    /// The current state of the site's CAs.
    pub ca: CaStatus,
    /// Hosts that did not, or would not, receive the new CA's key. They request it when they reconnect.
    pub missed: Vec<NodeName>,
    /// One message for each host or peer that the rotation left behind, with instructions for fixing it.
    pub given_up: Vec<String>,
}

/// The cluster's CAs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CaStatus {
    /// The fingerprint of the current CA. During a rotation, this is the old CA.
    pub present: KeyHex,
    /// The rotation in progress, if any.
    pub rotation: Option<CaRotation>,
}

/// A CA rotation in progress, during which both CAs are trusted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CaRotation {
    /// The fingerprint of the new CA.
    pub next: KeyHex,
    /// When the rotation started.
    pub begun_at: Utc,
    /// The deadline at which the old CA is retired, even if some hosts or peers have not switched.
    pub ends_by: Utc,
    /// Hosts that have a certificate from the new CA.
    pub renewed: Vec<NodeName>,
    /// Hosts that do not yet have a certificate from the new CA.
    pub waits_for_nodes: Vec<NodeName>,
    /// Peers that have committed the new CA.
    pub followed: Vec<Fqdn>,
    /// Peers that have not yet committed the new CA.
    pub waits_for_peers: Vec<Fqdn>,
}
