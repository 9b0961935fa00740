//! What every host does about VMs that it may not run (R18).
//!
//! - `locks` bars them, and `bars` ends marks whose owners have ended;
//! - `strays` deals with a VM that is here although the records have it elsewhere;
//! - `given_up` stops what a host still runs of a failover that was taken back without it.

pub(super) mod bars;
pub(super) mod given_up;
pub(super) mod locks;
mod shutdown;
pub(super) mod strays;

use std::sync::Arc;

use crate::failover::hosts::locks::Locks;
use crate::failover::own_disks::pending_starts::AskedToStop;
use crate::failover::vm_tasks::VmTasks;
use crate::node::Node;

/// Bars, stops and restarts the VMs of this host through its VM service.
#[derive(Clone)]
pub struct LocalVms {
    pub(super) node: Node,
    tasks: Arc<VmTasks>,
    locks: Locks,
    pub(super) asked_to_stop: AskedToStop,
}

impl LocalVms {
    pub(in crate::failover) fn new(node: &Node, tasks: &Arc<VmTasks>) -> Arc<Self> {
        Arc::new(Self {
            node: node.clone(),
            tasks: tasks.clone(),
            locks: Default::default(),
            asked_to_stop: Default::default(),
        })
    }
}
