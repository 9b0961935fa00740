//! Keeps each host from running VMs that it has no right to run (rule R18 in ARCHITECTURE.md).
//!
//! | module | type | purpose |
//! |---|---|---|
//! | `locks` | `LocalVms` | sets bars (start blocks) on VMs |
//! | `shutdown` | `LocalVms` | shuts a VM down and confirms that it is off |
//! | `stale_bars` | `Failover` | removes bars that are no longer needed |
//! | `strays` | `FailedOverVms` | handles local VMs that the committed state places elsewhere |
//! | `abandoned_runs` | `FailedOverVms` | stops a VM whose failover was cancelled or moved without this host |
//! | `selftest_cleanup` | `Failover` | deletes the domain and files of a self-test that has ended |

pub(super) mod intended_stop;
pub(super) mod locks;
pub(super) mod network;
pub(super) mod pending_starts;
pub(super) mod runs;
mod seed_image;
mod shutdown;
mod terms;

use std::sync::Arc;

use crate::failover::context::{FailoverContext, VmTasks};
use crate::failover::hosts::locks::Locks;
use crate::failover::hosts::pending_starts::ShutdownRequests;
use crate::node::Node;

/// Locks, stops and restarts the VMs of this host through its VM service.
#[derive(Clone)]
pub struct LocalVms {
    node: Node,
    tasks: Arc<VmTasks>,
    locks: Locks,
    shutdown_requests: ShutdownRequests,
}

impl LocalVms {
    pub(super) fn new(context: &FailoverContext) -> Arc<Self> {
        let FailoverContext { node, tasks, .. } = context.clone();
        Arc::new(Self { node, tasks, locks: Default::default(), shutdown_requests: Default::default() })
    }
}
