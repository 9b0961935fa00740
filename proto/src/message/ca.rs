//! Messages about CAs: between the nodes of a cluster that issue certificates, and between clusters.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::Fingerprint;
use crate::model::{CaLine, MemberList};

/// A CA's private key in PKCS #8 format. `Debug` output redacts it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct CaKey(pub Vec<u8>);

impl fmt::Debug for CaKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CaKey(<secret>)")
    }
}

/// The membership and CA update that a cluster sends to a paired cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct News {
    /// The sending cluster's members, as applied on the sending node.
    pub list: MemberList,
    /// The sending cluster's CAs.
    pub line: CaLine,
    /// The receiving cluster's newest CA that the sending cluster has committed.
    pub follows: Fingerprint,
}
