//! `FailedOverVms` runs VMs from their replicas, for real and test failovers. In this module a *run* is one such VM
//! instance on one host, with its images.
//!
//! - `instances` registers the VM and `starting` starts it, from the files that `images` creates or `last_images` has
//!   kept;
//! - `imported_instances` continues the failovers of another installation;
//! - `drill_network` connects the VMs of a drill;
//! - `forks` lets it add recovery points, and `blockcommit_guard` keeps it from overwriting existing ones;
//! - `host_change` hands it to another host or to its home site, where `move_in` moves it into its own images;
//! - `takeover` detects that the home site started it during an interrupted failback;
//! - `strays` and `abandoned_instances` handle local VMs that the committed state places elsewhere;
//! - `move_rollback` returns a VM that fails to start, and `lost_storage` reassigns one whose images are lost;
//! - `cancellation` ends a failover, `test_cleanup` ends a test, and `image_cleanup` deletes their files once that is
//!   safe;
//! - `copy_pruning` prunes the replica's other copies after a failover is completed.

mod abandoned_instances;
pub(super) mod blockcommit_guard;
pub(super) mod cancellation;
pub(super) mod copy_pruning;
pub(super) mod drill_network;
pub(super) mod forks;
mod host_change;
pub(super) mod image_cleanup;
pub(super) mod images;
mod imported_instances;
pub(super) mod instances;
pub(super) mod last_images;
mod lost_storage;
mod move_in;
pub(super) mod move_rollback;
mod starting;
mod strays;
pub(crate) mod takeover;
pub(super) mod test_cleanup;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use landfall_proto::id::VmId;
use landfall_proto::model::FailoverId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::failover::context::{FailoverContext, VmTasks};
use crate::failover::failed_over::blockcommit_guard::PointGuards;
use crate::failover::failed_over::drill_network::TestNetworks;
use crate::failover::failed_over::move_rollback::StartAttempts;
use crate::failover::hosts::LocalVms;
use crate::failover::own_disks::failback::Failbacks;
use crate::failover::own_disks::restore::Restores;
use crate::node::Node;
use crate::replica_host::replicas::Replicas;
use crate::send::senders::Senders;

/// Starts, watches and removes the VMs that run from replicas on this host, including tests.
#[derive(Clone)]
pub struct FailedOverVms {
    node: Node,
    replicas: Replicas,
    senders: Senders,
    tasks: Arc<VmTasks>,
    local: Arc<LocalVms>,
    restores: Arc<Restores>,
    failbacks: Arc<Failbacks>,
    /// The runs that have reached their desired state, each with its `InstanceSpec::completed` flag at that time.
    settled_runs: Arc<Mutex<BTreeSet<(FailoverId, bool)>>>,
    /// The imported runs that were left off, because no operator had started them yet.
    held_runs: Arc<Mutex<BTreeSet<FailoverId>>>,
    /// Failovers completed on another host for which the local replica copy has been pruned.
    pruned_copies: Arc<Mutex<BTreeMap<VmId, FailoverId>>>,
    /// The time at which this agent archived each VM's outdated definition.
    archived_at: Arc<Mutex<BTreeMap<VmId, Instant>>>,
    pub(super) guards: PointGuards,
    /// The start attempts of each run that can still be rolled back.
    start_attempts: Arc<Mutex<BTreeMap<FailoverId, StartAttempts>>>,
    /// The test networks of drills.
    pub test_networks: TestNetworks,
}

impl FailedOverVms {
    pub(super) fn new(
        context: &FailoverContext,
        local: Arc<LocalVms>,
        restores: Arc<Restores>,
        failbacks: Arc<Failbacks>,
    ) -> Arc<Self> {
        let FailoverContext { node, replicas, senders, tasks } = context.clone();
        Arc::new(Self {
            node,
            replicas,
            senders,
            tasks,
            local,
            restores,
            failbacks,
            settled_runs: Default::default(),
            held_runs: Default::default(),
            pruned_copies: Default::default(),
            archived_at: Default::default(),
            guards: Default::default(),
            start_attempts: Default::default(),
            test_networks: Default::default(),
        })
    }
}
