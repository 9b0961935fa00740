//! Whom this site trusts: its own CAs, and the primary sites that may replicate here.

pub(super) mod authorization;
pub(super) mod ca;

use std::collections::BTreeSet;

use landfall_proto::id::{Fqdn, MemberId, PrimaryPattern, UnixMillis};
use landfall_proto::model::{Allowance, AuthorizationEntry, CaLine};
use serde::{Deserialize, Serialize};

use crate::state::part::{ByValue, Keyed, part};
use crate::state::table::Table;

part! {
    /// The site's CAs, and its authorization table.
    pub struct Trust {
        /// The cluster's certificate authorities.
        pub ca: CaState,
        /// The authorization table.
        pub authorization: Table<PrimaryPattern, AuthorizationEntry> = 4 as ByValue,
        /// The authorization entries whose VM definitions are trusted.
        pub(crate) trusted: Table<PrimaryPattern, ()> = 28,
        /// The limits of each authorization entry that has any.
        pub(crate) allowances: Table<PrimaryPattern, Allowance> = 31,
    }
}

impl Keyed<PrimaryPattern> for AuthorizationEntry {
    fn key(&self) -> PrimaryPattern {
        self.primary.clone()
    }
}

/// A CA rotation in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    /// The start time, by the leader's clock.
    pub begun_at: UnixMillis,
    /// Members with a certificate of the new CA.
    pub renewed: BTreeSet<MemberId>,
    /// Peers that have committed the new CA.
    pub followed: BTreeSet<Fqdn>,
}

/// The cluster's own CAs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaState {
    /// The chain of successive CAs.
    pub line: CaLine,
    /// The rotation that is under way.
    pub rotation: Option<Rotation>,
}

/// The trust group of replicas while any server is allowed.
pub(crate) const ANY_SERVER_GROUP: &str = "DEFAULT";

#[cfg(test)]
mod authorization_tests;
#[cfg(test)]
mod ca_tests;
