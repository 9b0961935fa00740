//! Tracks the progress and results of recovery point verifications on this node.

use std::sync::atomic::{AtomicU64, Ordering};

use landfall_proto::Refusal;
use landfall_proto::level::Since;
use landfall_proto::message::control::ProofFigures;
use landfall_replica::folder::PointEntry;
use landfall_replica::folder::proofs::Damage;
use parking_lot::Mutex;

/// A running or finished verification of one recovery point.
#[derive(Debug)]
pub(crate) struct Verification {
    pub(crate) point: PointEntry,
    /// The damage that was already known when verification started.
    pub(crate) known_damage: Vec<Damage>,
    /// True if another program had modified the point's files before verification started.
    pub(crate) was_modified: bool,
    /// True for a throttled background verification, which pauses for other work.
    pub(crate) is_throttled: bool,
    pub(crate) read_bytes: AtomicU64,
    pub(crate) outcome: Mutex<Option<Result<VerifyOutcome, Refusal>>>,
}

/// The result of verifying a recovery point.
#[derive(Clone, Debug)]
pub(crate) struct VerifyOutcome {
    pub(crate) finished_at: landfall_proto::id::UnixMillis,
    /// A description of the damage and the affected points, or `None` if the point is intact.
    pub(crate) damage: Option<String>,
    /// A description of the damage that was repaired, if any.
    pub(crate) repaired: Option<String>,
}

impl Verification {
    pub(crate) fn progress(&self) -> Result<ProofFigures, Refusal> {
        let outcome = self.outcome.lock().clone().transpose()?;
        Ok(ProofFigures {
            point: self.point.sequence,
            root: self.point.root,
            bytes: self.point.disks.iter().map(|disk| disk.bytes).sum(),
            read_bytes: self.read_bytes.load(Ordering::Relaxed),
            verified_at: outcome.as_ref().filter(|result| result.damage.is_none()).map(|result| result.finished_at),
            damage: outcome.as_ref().and_then(|result| result.damage.clone()),
            repaired: outcome.and_then(|result| result.repaired),
            touched: Since(self.was_modified),
        })
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.outcome.lock().is_some()
    }
}
