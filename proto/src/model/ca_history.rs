//! The rotation history of a cluster's CAs.

use serde::{Deserialize, Serialize};

use crate::id::Position;
use crate::planted::{self, Bug};

/// A successor CA, with the previous CA's signed endorsement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Succession {
    /// The successor's certificate (DER).
    pub ca: Vec<u8>,
    /// The certificate (DER) in which the previous CA names the successor: see [`crate::succession`].
    pub warrant: Vec<u8>,
}

/// The chain of a cluster's CAs, each endorsed by its predecessor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaLine {
    /// The oldest retained CA (DER), which may be retired.
    pub first: Vec<u8>,
    /// The successors, oldest first. At most [`crate::succession::CHAIN_MAX`].
    pub after: Vec<Succession>,
    /// Whether a rotation is in progress. If so, the last two CAs are trusted; otherwise only the last.
    pub rotating: bool,
    /// The position of the last change, in the log of the CAs' cluster.
    pub changed: Position,
}

impl CaLine {
    /// Creates the chain of a cluster that has never rotated its CA.
    pub const fn of(ca: Vec<u8>) -> Self {
        Self { first: ca, after: Vec::new(), rotating: false, changed: Position::new(0, 0) }
    }

    /// Returns all retained CAs, oldest first.
    pub fn all(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        std::iter::once(self.first.as_slice()).chain(self.after.iter().map(|step| step.ca.as_slice()))
    }

    /// Returns the newest CA, which issues new certificates.
    pub fn newest(&self) -> &[u8] {
        self.after.last().map_or(&self.first, |step| &step.ca)
    }

    /// Returns the outgoing CA during a rotation, or else the newest CA.
    pub fn present(&self) -> &[u8] {
        let skipped = usize::from(self.rotating);
        self.all().rev().nth(skipped).unwrap_or(&self.first)
    }

    /// Returns the incoming CA during a rotation.
    pub fn next(&self) -> Option<&Succession> {
        self.after.last().filter(|_| self.rotating)
    }

    /// Returns the trusted CAs, oldest first.
    pub fn trusted(&self) -> Vec<Vec<u8>> {
        let trusts_previous_ca = self.rotating || planted::is(Bug::RetiredCaCounts);
        let mut trusted: Vec<Vec<u8>> =
            self.all().rev().take(1 + usize::from(trusts_previous_ca)).map(<[u8]>::to_vec).collect();
        trusted.reverse();
        trusted
    }
}
