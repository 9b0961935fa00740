//! Keeps each host from running VMs that it has no right to run (rule R18 in ARCHITECTURE.md).
//!
//! - `boot` asks the other sites before a host starts its VMs;
//! - `locks` sets bars (start blocks) on VMs, and `shutdown` shuts a VM down and confirms that it is off;
//! - `pending_starts` restarts a VM after an incomplete operation, and `intended_stop` records that it should stay off;
//! - `instances`, `terms`, `network` and `seed_image` describe how a failover or failback starts a VM.

pub(crate) mod boot;
pub(super) mod instances;
pub(super) mod intended_stop;
pub(super) mod locks;
pub(super) mod network;
pub(super) mod pending_starts;
mod seed_image;
mod shutdown;
mod terms;

use std::collections::BTreeMap;
use std::sync::Arc;

use landfall_proto::id::VmId;
use parking_lot::Mutex;

use crate::failover::context::{FailoverContext, VmTasks};
use crate::failover::hosts::pending_starts::ShutdownRequests;
use crate::node::Node;

/// Locks, stops and restarts the VMs of this host through its VM service.
#[derive(Clone)]
pub struct LocalVms {
    node: Node,
    tasks: Arc<VmTasks>,
    /// The lock state that this agent last set for each VM. Not persisted.
    locks: Arc<Mutex<BTreeMap<VmId, bool>>>,
    shutdown_requests: ShutdownRequests,
}

impl LocalVms {
    pub(super) fn new(context: &FailoverContext) -> Arc<Self> {
        let FailoverContext { node, tasks, .. } = context.clone();
        Arc::new(Self { node, tasks, locks: Default::default(), shutdown_requests: Default::default() })
    }
}
