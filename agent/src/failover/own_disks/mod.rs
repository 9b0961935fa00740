//! Writes failbacks and restores into a VM's *own images*: its regular disk images, as opposed to a replica's files.
//!
//! `Restores` (in `restore`) returns the images to an earlier recovery point. `Failbacks` updates them with what the VM
//! wrote while it was failed over:
//!
//! - `rounds` fetches the changes directly from the other site;
//! - `failback` and `replica_writer` copy them from a replica at this site.
//!
//! `OwnImages` provides what both need:
//!
//! - `image_selection` identifies the images, and `damage` finds the unreadable ones;
//! - `disk_plan` plans the writes, for a dry run and again before the first write;
//! - `image_mounts` records where the images' file systems are mounted, so that no new image is hidden by a mount;
//! - `other_hosts` checks that no other host uses an image file, and `volumes` blocks their use of shared volumes;
//! - `other_definitions` points the other hosts' definitions of a VM to a new image;
//! - `fetch_session` fetches changed blocks, and `staging_log` stores them until they are written;
//! - `space_needs` estimates the disk space for a move, and `progress` holds each VM's in-memory state.
//!
//! In addition, `growth` reserves disk space, `encryption` guards encrypted disks, and `deletion` reserves the images
//! that `storage remove` deletes. `new_vm` uses the same rounds to make a recovery point into a separate VM.

mod damage;
mod deletion;
mod disk_plan;
pub(super) mod encryption;
pub(super) mod failback;
mod fetch_session;
mod growth;
pub(super) mod image_mounts;
pub(super) mod image_selection;
mod new_vm;
mod other_definitions;
mod other_hosts;
pub(super) mod progress;
pub(super) mod replica_writer;
pub(super) mod restore;
pub(super) mod rounds;
mod space_needs;
mod staging_log;
pub(super) mod volumes;

use std::sync::Arc;

use crate::failover::context::{FailoverContext, VmTasks};
use crate::failover::hosts::LocalVms;
use crate::failover::own_disks::progress::WriteStates;
use crate::node::Node;
use crate::replica_host::replicas::Replicas;
use crate::send::senders::Senders;

/// Inspects and reserves a VM's own images, and plans writes to them. Shared by restores and failbacks.
#[derive(Clone)]
pub struct OwnImages {
    node: Node,
    replicas: Replicas,
    senders: Senders,
    tasks: Arc<VmTasks>,
    local: Arc<LocalVms>,
    write_states: WriteStates,
}

impl OwnImages {
    pub(super) fn new(context: &FailoverContext, local: Arc<LocalVms>) -> Arc<Self> {
        let FailoverContext { node, replicas, senders, tasks } = context.clone();
        Arc::new(Self { node, replicas, senders, tasks, local, write_states: Default::default() })
    }
}
