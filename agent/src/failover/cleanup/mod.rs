//! Removes what ended operations have left on this host.

mod selftest_cleanup;
mod stale_bars;

use std::sync::Arc;

use crate::failover::context::{FailoverContext, VmTasks};
use crate::failover::failed_over::FailedOverVms;
use crate::failover::hosts::LocalVms;
use crate::failover::own_disks::OwnImages;
use crate::failover::own_disks::restore::Restores;
use crate::node::Node;
use crate::replica_host::replicas::Replicas;
use crate::send::senders::Senders;

/// Runs the workers that remove stale bars and the remains of self-tests.
#[derive(Clone)]
pub(super) struct Cleanup {
    node: Node,
    replicas: Replicas,
    senders: Senders,
    tasks: Arc<VmTasks>,
    local: Arc<LocalVms>,
    disks: Arc<OwnImages>,
    restores: Arc<Restores>,
    failed_over: Arc<FailedOverVms>,
}

impl Cleanup {
    pub(super) fn new(
        context: &FailoverContext,
        local: Arc<LocalVms>,
        disks: Arc<OwnImages>,
        restores: Arc<Restores>,
        failed_over: Arc<FailedOverVms>,
    ) -> Arc<Self> {
        let FailoverContext { node, replicas, senders, tasks } = context.clone();
        Arc::new(Self { node, replicas, senders, tasks, local, disks, restores, failed_over })
    }
}
