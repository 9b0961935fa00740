//! Items that Landfall no longer uses, but that the public API of version 0.5.0 includes. Each is re-exported at its
//! released path.

use crate::client::{BrokerClient, ReplicaRequest};
use crate::code::Code;
use crate::id::VmId;
use crate::message::broker::Location;
use crate::message::control::HandOffRequest;
pub use crate::message::site::{MemberAnswer as JobAnswer, MemberRequest as JobRequest};
use crate::refusal::Refusal;
use crate::trust::{Caller, Distrust, Proven, TrustView};

/// A former limit on the number of paired clusters. Unused: the store enforces its own limit.
pub const PEERS_MAX: usize = 64;

/// Renamed to [`ReplicaRequest`].
#[deprecated(note = "renamed to ReplicaRequest")]
pub type Wish = ReplicaRequest;

/// Renamed to [`HandOffRequest`].
#[deprecated(note = "renamed to HandOffRequest")]
pub type HandOffWish = HandOffRequest;

impl BrokerClient {
    /// Renamed to [`BrokerClient::record_location`].
    #[deprecated(note = "renamed to record_location")]
    pub fn saw(&self, vm: VmId, at: &Location) {
        self.record_location(vm, at);
    }
}

impl Refusal {
    /// The code for a request that is too old to tell whether it was applied (R6 in ARCHITECTURE.md).
    #[deprecated(note = "renamed to Code::TooOld")]
    pub const TOO_OLD: &str = Code::TooOld.word();
}

impl TrustView {
    /// Renamed to [`TrustView::identify`].
    #[deprecated(note = "renamed to identify")]
    pub fn standing(&self, proven: &Proven) -> Result<Caller, Distrust> {
        self.identify(proven)
    }
}
