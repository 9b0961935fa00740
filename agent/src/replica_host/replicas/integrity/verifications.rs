//! Tracks the progress and results of recovery point verifications on this node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::level::Since;
use landfall_proto::message::control::ProofFigures;
use landfall_replica::folder::PointEntry;
use landfall_replica::folder::proofs::Damage;
use parking_lot::Mutex;

/// The most recent verification of each VM.
#[derive(Clone, Debug, Default)]
pub struct Proving(pub(crate) Arc<Mutex<BTreeMap<VmId, Arc<Reading>>>>);

/// A running or finished verification of one recovery point.
#[derive(Debug)]
pub(crate) struct Reading {
    pub(crate) point: PointEntry,
    /// The damage that was already known when verification started.
    pub(crate) known: Vec<Damage>,
    /// True if another program had modified the point's files before verification started.
    pub(crate) touched: bool,
    /// True for a throttled background verification, which pauses for other work.
    pub(crate) is_slow: bool,
    pub(crate) bytes: u64,
    pub(crate) read: AtomicU64,
    pub(crate) ended: Mutex<Option<Result<Proven, Refusal>>>,
}

/// The result of verifying a recovery point.
#[derive(Clone, Debug)]
pub(crate) struct Proven {
    pub(crate) at: landfall_proto::id::UnixMillis,
    /// A description of the damage and the affected points, or `None` if the point is intact.
    pub(crate) damage: Option<String>,
    /// A description of the damage that was repaired, if any.
    pub(crate) repaired: Option<String>,
}

impl Reading {
    pub(crate) fn figures(&self) -> Result<ProofFigures, Refusal> {
        let ended = self.ended.lock().clone().transpose()?;
        Ok(ProofFigures {
            point: self.point.sequence,
            root: self.point.root,
            bytes: self.bytes,
            read_bytes: self.read.load(Ordering::Relaxed),
            verified_at: ended.as_ref().filter(|proven| proven.damage.is_none()).map(|proven| proven.at),
            damage: ended.as_ref().and_then(|proven| proven.damage.clone()),
            repaired: ended.and_then(|proven| proven.repaired),
            touched: Since(self.touched),
        })
    }

    pub(crate) fn is_over(&self) -> bool {
        self.ended.lock().is_some()
    }
}
