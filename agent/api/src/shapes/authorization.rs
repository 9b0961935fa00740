//! Which primaries may replicate into this cluster.

use std::collections::BTreeSet;

use landfall_proto::id::{PrimaryPattern, StorageName, TrustGroup};
use landfall_proto::model::{Amendment, AuthorizationEntry, Networks, Quota};
use serde::{Deserialize, Deserializer, Serialize};

use crate::shapes::vm::NamedVm;

/// An entry of the authorization table: what `authorization add` takes and answers.
///
/// The primary is its key: adding one that exists replaces it, and withdraws its trust; its limits stay. New replicas are stored at
/// `storage`; replicas that exist stay where they are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Authorization {
    /// The primary's CAP or FQDN, or `*` as the whole first label.
    pub primary: PrimaryPattern,
    /// Where its replicas are stored, by the storage location's name.
    pub storage: StorageName,
    /// The trust group: a replica takes data from entries of the same group as the one it was created under.
    pub trust_group: TrustGroup,
}

/// A row of `authorization list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AuthorizationStatus {
    /// The entry.
    #[serde(flatten)]
    pub entry: Authorization,
    /// Whether the paths, programs and devices in the definitions of its VMs are used here. Left out if not, because
    /// readers of version 0.1.0 refuse fields that they do not know.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trusted: bool,
    /// The most that its replicas may take on a node. Left out if there is no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// The networks that its VMs may join. Left out if they may join any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub networks: Option<BTreeSet<String>>,
}

impl From<Authorization> for AuthorizationStatus {
    fn from(entry: Authorization) -> Self {
        Self { entry, trusted: false, quota_bytes: None, networks: None }
    }
}

/// `authorization add` with trust or limits. What it does not name stays as the primary has it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct AuthorizationChange {
    /// Whether the primary is trusted.
    pub trusted: Option<bool>,
    /// Another storage location.
    pub storage: Option<StorageName>,
    /// Another trust group.
    pub trust_group: Option<TrustGroup>,
    /// Another quota; `null` removes it.
    #[serde(deserialize_with = "given", skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<Quota>,
    /// Other networks; `null` allows any.
    #[serde(deserialize_with = "given", skip_serializing_if = "Option::is_none")]
    pub networks: Option<Networks>,
}

/// Reads a field for which `null` is a value, and not the same as leaving it out.
fn given<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

impl From<AuthorizationChange> for Amendment {
    fn from(AuthorizationChange { trusted, storage, trust_group, quota_bytes, networks }: AuthorizationChange) -> Self {
        Self { trusted, storage, trust_group, quota: quota_bytes, networks }
    }
}

/// The trust group of an entry that names none, as Hyper-V's console calls it.
pub const DEFAULT_TRUST_GROUP: &str = "DEFAULT";

impl From<AuthorizationEntry> for Authorization {
    fn from(AuthorizationEntry { primary, storage, trust_group }: AuthorizationEntry) -> Self {
        Self { primary, storage, trust_group }
    }
}

impl From<Authorization> for AuthorizationEntry {
    fn from(Authorization { primary, storage, trust_group }: Authorization) -> Self {
        Self { primary, storage, trust_group }
    }
}

/// The answer of `authorization remove`, and of its dry run: what would be so.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AuthorizationRemoved {
    /// The entry that is gone.
    pub primary: PrimaryPattern,
    /// The VMs that lived under it: their replication stopped.
    pub stopped: Vec<NamedVm>,
}
