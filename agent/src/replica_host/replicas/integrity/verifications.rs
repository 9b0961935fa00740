//! The points that are being read back on this node.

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

/// The points that are being read back, the last one of each VM.
#[derive(Clone, Debug, Default)]
pub struct Proving(pub(crate) Arc<Mutex<BTreeMap<VmId, Arc<Reading>>>>);

/// A point that is being read back, or was.
#[derive(Debug)]
pub(crate) struct Reading {
    pub(crate) point: PointEntry,
    /// What was known to be damaged of it when this began.
    pub(crate) known: Vec<Damage>,
    /// Whether another program had changed its files by then.
    pub(crate) touched: bool,
    /// Whether it makes room for everything else.
    pub(crate) is_slow: bool,
    pub(crate) bytes: u64,
    pub(crate) read: AtomicU64,
    pub(crate) ended: Mutex<Option<Result<Proven, Refusal>>>,
}

/// What reading a point back found.
#[derive(Clone, Debug)]
pub(crate) struct Proven {
    pub(crate) at: landfall_proto::id::UnixMillis,
    /// What is damaged, and which points; `None` where it is whole.
    pub(crate) damage: Option<String>,
    /// What was damaged and is repaired.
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
