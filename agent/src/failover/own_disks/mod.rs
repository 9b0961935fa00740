//! All that writes into a VM's own images.
//!
//! - `survey` has the plan made, for a dry run and again before the first write;
//! - `rounds` gives them what the VM has written at the other site; `choice` knows which are its own;
//! - `failback` does that by `writing`, for a VM that has a replica here;
//! - `moving_in` does that for a VM that was failed over to its home;
//! - `restore` gives them an older state, and `log` finds room for its differences and for those of a round;
//! - `damage` finds the images that cannot be read;
//! - `needs` says beforehand which room a move takes, and `growth` reserves that of the images;
//! - `volumes` has the other hosts bar the disks that they can reach;
//! - `pending_starts` starts a VM again that was stopped for any of this.

pub(super) mod choice;
mod damage;
pub(super) mod encryption;
pub(super) mod failback;
mod growth;
mod line;
mod log;
pub(super) mod moving_in;
mod needs;
mod other_hosts;
pub(super) mod pending_starts;
pub(super) mod progress;
pub(super) mod restore;
pub(super) mod rounds;
mod survey;
pub(super) mod volumes;
pub(super) mod writing;

use std::sync::Arc;

use crate::failover::hosts::LocalVms;
use crate::failover::own_disks::progress::Homecomings;
use crate::failover::vm_tasks::VmTasks;
use crate::node::Node;
use crate::replica_host::replicas::Replicas;
use crate::send::senders::Senders;

/// Plans, holds and inspects a VM's own images. Restores and failbacks share it.
#[derive(Clone)]
pub struct OwnImages {
    node: Node,
    replicas: Replicas,
    senders: Senders,
    tasks: Arc<VmTasks>,
    local: Arc<LocalVms>,
    pub(super) homecomings: Homecomings,
}

impl OwnImages {
    pub(in crate::failover) fn new(
        node: &Node,
        replicas: &Replicas,
        senders: &Senders,
        tasks: &Arc<VmTasks>,
        local: &Arc<LocalVms>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node: node.clone(),
            replicas: replicas.clone(),
            senders: senders.clone(),
            tasks: tasks.clone(),
            local: local.clone(),
            homecomings: Default::default(),
        })
    }
}
