//! Types for the authorization table, which lists the primary sites that may replicate to this site.

use std::collections::BTreeSet;

use landfall_proto::id::{PrimaryPattern, StorageName, TrustGroup};
use landfall_proto::model::{Amendment, AuthorizationEntry, Networks, Quota};
use serde::{Deserialize, Deserializer, Serialize};

use crate::shapes::vm::NamedVm;

/// An entry of the authorization table, and the request and response of `authorization add`.
///
/// Entries are keyed by `primary`. Adding an existing primary replaces its entry and revokes its trust, but keeps its
/// limits. `storage` applies only to new replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Authorization {
    /// The primary's CAP or FQDN. The first label may be the wildcard `*`.
    pub primary: PrimaryPattern,
    /// The name of the storage location for the primary's replicas.
    pub storage: StorageName,
    /// The trust group. A replica accepts data only from primaries in the group under which it was created.
    pub trust_group: TrustGroup,
}

/// A row of `authorization list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AuthorizationStatus {
    /// The entry.
    #[serde(flatten)]
    pub entry: Authorization,
    /// Whether the paths, programs and devices in the primary's VM definitions are used here. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trusted: bool,
    /// The disk space that the primary's replicas may use on each host. Omitted if unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// The use of that quota; for a wildcard, by the site that uses most. Only `authorization list` measures it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_use: Option<super::peer::QuotaUse>,
    /// The networks to which the primary's VMs may connect, each a local name or a mapping such as `br0=br10`. Omitted
    /// if the entry names none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub networks: Option<BTreeSet<String>>,
    /// Whether the primary's VMs may connect to any network, even to one of another site. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shares_networks: bool,
}

impl From<Authorization> for AuthorizationStatus {
    fn from(entry: Authorization) -> Self {
        Self { entry, trusted: false, quota_bytes: None, quota_use: None, networks: None, shares_networks: false }
    }
}

/// The request of `authorization add` with trust or limits. Omitted fields are left unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct AuthorizationChange {
    /// Whether the primary is trusted.
    pub trusted: Option<bool>,
    /// The new storage location.
    pub storage: Option<StorageName>,
    /// The new trust group.
    pub trust_group: Option<TrustGroup>,
    /// The new quota, or `null` to remove the quota.
    #[serde(deserialize_with = "deserialize_some", skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<Quota>,
    /// The new list of networks and mappings, or `null` to allow all, even those of other sites.
    #[serde(deserialize_with = "deserialize_some", skip_serializing_if = "Option::is_none")]
    pub networks: Option<Networks>,
}

/// Deserializes a field for which an explicit `null` differs from omitting the field.
fn deserialize_some<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

impl From<AuthorizationChange> for Amendment {
    fn from(AuthorizationChange { trusted, storage, trust_group, quota_bytes, networks }: AuthorizationChange) -> Self {
        Self { trusted, storage, trust_group, quota: quota_bytes, networks }
    }
}

/// The default trust group, named as in the Hyper-V console.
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

/// The response to `authorization remove` or its dry run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AuthorizationRemoved {
    /// The primary whose entry was removed.
    pub primary: PrimaryPattern,
    /// The VMs whose replication depended on the entry and has stopped.
    pub stopped: Vec<NamedVm>,
}
