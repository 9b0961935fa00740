//! Wakes a task when the committed state or the VM service's VM list changes, and at a fixed interval.

use std::sync::Arc;
use std::time::Duration;

use landfall_store::State;
use landfall_vm::service::VmReport;
use tokio::sync::watch;
use tokio::time::Interval;

use crate::latest::LatestAndUpdate;
use crate::node::Node;
use crate::node::vm_service::vm_service_handle::ServiceReport;

/// The reason for a wake-up.
#[derive(Clone, Debug)]
pub enum Changed {
    /// Only the committed state changed. Contains the previous state.
    Committed(Arc<State>),
    /// Anything may have changed: the VM list differs, or the interval has elapsed.
    Anything,
}

/// A stream of change notifications for one task.
pub struct Changes {
    interval: Interval,
    last_state: Arc<State>,
    state: watch::Receiver<Arc<State>>,
    reports: watch::Receiver<Arc<ServiceReport>>,
    /// The VMs in the last report that caused a wake-up.
    last_vms: Option<Arc<[VmReport]>>,
    follows_reports: bool,
}

impl Changes {
    /// Subscribes to changes on `node`, with an additional wake-up every `period`.
    pub fn subscribe(node: &Node, period: Duration) -> Self {
        let (interval, reports) = (node.interval(period), node.vms.watch());
        Self {
            interval,
            last_state: Arc::default(),
            state: node.consensus.watch_state(),
            reports,
            last_vms: None,
            follows_reports: true,
        }
    }

    /// Disables wake-ups for VM service reports.
    pub fn without_reports(self) -> Self {
        Self { follows_reports: false, ..self }
    }

    /// Waits for the next change. Returns `None` if the node is shutting down.
    pub async fn next(&mut self) -> Option<Changed> {
        // The service reports at least once a second, mostly without a change.
        let new_list = async {
            loop {
                self.reports.changed().await.ok()?;
                let vms = Some(Arc::clone(&self.reports.latest_and_update().vms));
                if vms != self.last_vms {
                    self.last_vms = vms;
                    return Some(Changed::Anything);
                }
            }
        };
        tokio::select! {
            _ = self.interval.tick() => Some(Changed::Anything),
            changed = new_list, if self.follows_reports => changed,
            changed = self.state.changed() => {
                changed.ok()?;
                let current = self.state.latest_and_update();
                Some(Changed::Committed(std::mem::replace(&mut self.last_state, current)))
            }
        }
    }
}
