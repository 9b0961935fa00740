//! Protects the point that a failover will read, until it is pinned, kept and labelled points, and that of a replaced primary.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::level::Level;
use landfall_proto::model::RunStep;
use landfall_proto::seam::Clock;
use landfall_store::consensus::Consensus;
use tokio::time::Instant;

use super::chosen::Chosen;
use crate::decide::keep::take_over;
use crate::node::Node;
use landfall_replica::folder::layout::Pulse;
use landfall_replica::folder::pins::Wants;

/// How long after its start a node without the committed state drops no point: longer than an election takes. After
/// that it drops points anyway, because they would become too many.
const UNKNOWING: Duration = Duration::from_secs(30);

/// What the committed state says of one VM.
#[derive(Debug)]
pub(super) struct Committed {
    consensus: Consensus,
    clock: Arc<dyn Clock>,
    vm: VmId,
    since: Instant,
    pulse: Pulse,
    chosen: Chosen,
    /// The newest point when the replica was opened. Until the state is known, any point up to it may be a kept one.
    pub(super) opened_with: OnceLock<u64>,
}

impl Committed {
    pub(super) fn of(node: &Node, vm: VmId, pulse: Pulse, chosen: Chosen) -> Self {
        Self {
            consensus: node.consensus.clone(),
            clock: Arc::clone(&node.outside.clock),
            vm,
            since: node.since,
            pulse,
            chosen,
            opened_with: OnceLock::new(),
        }
    }
}

impl Wants for Committed {
    fn wants(&self, sequence: u64) -> bool {
        let is_unknowing = !self.consensus.has_caught_up() && self.since.elapsed() < UNKNOWING;
        if is_unknowing || self.chosen.keeps(self.vm, sequence, Instant::now()) {
            return true;
        }
        let state = self.consensus.state();
        let tested = state.vm(self.vm).test.map(|test| test.point.sequence);
        let promoted = state.vm(self.vm).promotion.map(|promotion| promotion.point.sequence);
        let waiting = state.site.run_of(self.vm).filter(|(_, row)| row.progress.step == RunStep::Waiting);
        let planned = waiting.and_then(|(_, row)| row.progress.point).map(|point| point.sequence);
        let rewound = state.rewinds_to(self.vm).map(|point| point.sequence);
        [tested, promoted, planned, rewound].contains(&Some(sequence))
    }

    fn retains(&self, sequence: u64) -> bool {
        let state = self.consensus.state();
        let may_be_kept =
            !self.consensus.has_caught_up() && self.opened_with.get().is_none_or(|newest| sequence <= *newest);
        // Reading the points of a former replica must not cost any of them.
        let is_former = self.consensus.has_caught_up() && !state.replicas.contains(&self.vm);
        if may_be_kept || is_former || state.site.kept(self.vm, sequence).is_some() {
            return true;
        }
        let is_labelled = state.site.labels_of(self.vm, self.clock.wall()).any(|one| one.point.sequence == sequence);
        if is_labelled || self.chosen.holds(self.vm, sequence, Instant::now()) {
            return true;
        }
        let mut replaced = state.replaced.get(&self.vm).into_iter().flatten();
        replaced.any(|(point, at)| *point == sequence && take_over::is_retained(*at, self.clock.wall()))
    }

    fn rewind(&self) -> Option<Duration> {
        self.consensus.has_caught_up().then(|| self.consensus.state().rewind_span().unwrap_or_default())
    }

    fn level(&self) -> Level {
        self.consensus.state().level
    }

    fn pulse(&self) -> Pulse {
        self.pulse.clone()
    }
}
