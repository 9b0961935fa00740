//! Which primaries may replicate into this cluster.

use landfall_proto::id::{PrimaryPattern, StorageName, TrustGroup};
use landfall_proto::model::AuthorizationEntry;
use serde::{Deserialize, Serialize};

use crate::shapes::vm::NamedVm;

/// An entry of the authorization table: what `authorization add` takes and answers.
///
/// The primary is its key: adding one that exists replaces it, and withdraws its trust. New replicas are stored at `storage`; replicas that
/// exist stay where they are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
pub struct AuthorizationStatus {
    /// The entry.
    #[serde(flatten)]
    pub entry: Authorization,
    /// Whether the paths, programs and devices in the definitions of its VMs are used here. Left out if not, because
    /// readers of version 0.1.0 refuse fields that they do not know.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trusted: bool,
}

impl From<Authorization> for AuthorizationStatus {
    fn from(entry: Authorization) -> Self {
        Self { entry, trusted: false }
    }
}

/// `authorization add --trusted`, or `--untrusted`. What it does not name stays as the primary has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuthorizationTrust {
    /// Whether the primary is trusted.
    pub trusted: bool,
    /// Another storage location.
    #[serde(default)]
    pub storage: Option<StorageName>,
    /// Another trust group.
    #[serde(default)]
    pub trust_group: Option<TrustGroup>,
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
pub struct AuthorizationRemoved {
    /// The entry that is gone.
    pub primary: PrimaryPattern,
    /// The VMs that lived under it: their replication stopped.
    pub stopped: Vec<NamedVm>,
}
