//! Determines which protocol features both the replica host and the host of its second copy support.

use landfall_proto::feature;
use landfall_proto::level::Level;
use landfall_replica::image::extent::Proof;
use landfall_store::State;

use super::frames::ExtentEncoding;
use super::session::Session;
use crate::send::destination::Destination;

impl Session {
    /// Returns the protocol level that both the replica host and its second copy support.
    fn common_level(&self, state: &State, destination: &Destination) -> Level {
        self.level().min(destination.level(state))
    }

    /// Returns true if the replica host and its second copy support transfers in parts (batches).
    pub(crate) fn supports_parts(&self, state: &State, destination: &Destination) -> bool {
        self.common_level(state, destination) >= feature::PARTS || self.newest.is_some_and(|tip| tip.is_part())
    }

    /// Returns true if the replica site holds its newest point before a change set of unknown descent replaces it.
    pub(crate) fn supports_descent(&self, state: &State, destination: &Destination) -> bool {
        self.common_level(state, destination) >= feature::DESCENT
    }

    /// Returns how extents are hashed and compressed for the replica host.
    pub(crate) fn extent_encoding(&self, state: &State, destination: &Destination) -> ExtentEncoding {
        let proves_blocks = self.common_level(state, destination) >= feature::PROOFS_BY_BLOCKS;
        ExtentEncoding {
            proof: if proves_blocks { Proof::Blocks } else { Proof::Bytes },
            compression: destination.compression(state),
        }
    }
}
