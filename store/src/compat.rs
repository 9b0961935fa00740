//! Items that Landfall no longer uses, but that the public API of version 0.5.0 includes. Each is re-exported at its
//! released path.

use landfall_proto::Refusal;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::internal::RunChoices;
use landfall_proto::model::{PointName, PromotionId};

use crate::consensus::ConsensusSetup;
use crate::state::restore::check_restore;
use crate::state::{SiteState, State, Survivor};

/// The mode for world-readable files, such as certificates.
pub const PUBLIC: u32 = 0o644;

/// Renamed to [`ConsensusSetup`].
#[deprecated(note = "renamed to ConsensusSetup")]
pub type Ground = ConsensusSetup;

impl State {
    /// Renamed to [`State::begin_next_incarnation`].
    #[deprecated(note = "renamed to begin_next_incarnation")]
    pub fn begin_next_life(&mut self, index: u64, survivor: &Survivor) -> Result<(), Refusal> {
        self.begin_next_incarnation(index, survivor)
    }

    /// Checks that a restore of `vm` with default options can begin.
    pub fn refuse_restore(&self, vm: VmId) -> Result<(), Refusal> {
        check_restore(self, vm, &RunChoices::default())
    }

    /// Returns the failover and point at which `vm` left, if its old disks have yet to be converted into a replica.
    pub fn to_take_in(&self, vm: VmId) -> Option<(PromotionId, PointName)> {
        self.returns.get(&vm).map(|back| (back.id, back.point))
    }
}

impl SiteState {
    /// Returns the earliest time by which point `sequence` is known to have arrived.
    pub fn arrived_by(&self, vm: VmId, sequence: u64) -> Option<UnixMillis> {
        let kept = self.kept_of(vm).map(|(sequence, point)| (sequence, point.at));
        let all = kept.chain(self.arrivals_of(vm).iter().copied());
        all.filter(|(newest, _)| *newest >= sequence).map(|(_, at)| at).min()
    }
}
