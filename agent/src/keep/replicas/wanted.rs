//! Protects the point that a committed failover will read, until it is pinned.

use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::level::Level;
use landfall_store::consensus::Consensus;
use tokio::time::Instant;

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
    vm: VmId,
    since: Instant,
    pulse: Pulse,
}

impl Committed {
    pub(super) fn of(node: &Node, vm: VmId, pulse: Pulse) -> Self {
        Self { consensus: node.consensus.clone(), vm, since: node.since, pulse }
    }
}

impl Wants for Committed {
    fn wants(&self, sequence: u64) -> bool {
        if !self.consensus.has_caught_up() && self.since.elapsed() < UNKNOWING {
            return true;
        }
        let state = self.consensus.state();
        let tested = state.vm(self.vm).test.map(|test| test.point.sequence);
        let promoted = state.vm(self.vm).promotion.map(|promotion| promotion.point.sequence);
        tested == Some(sequence) || promoted == Some(sequence)
    }

    fn level(&self) -> Level {
        self.consensus.state().level
    }

    fn pulse(&self) -> Pulse {
        self.pulse.clone()
    }
}
