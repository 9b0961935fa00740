//! Running a replica as a VM, for a test or for good, and ending that.
//!
//! - `runs` makes the `images`, registers the VM on this site's `terms` and starts it;
//! - `network`, `seed_image` and `drill_network` connect it;
//! - `obstacles` watches what keeps it from running, or would;
//! - `cancelling` ends a failover, `unwanted` a test, and `ending` removes their files on evidence;
//! - `restarting` moves it to another host, `giving_back` returns one that does not start, and `losing` one without images;
//! - `staying_off` records that it is off on purpose;
//! - `guarding` keeps a VM from writing into the points below it;
//! - `kept` has the other copies list what a completed failover has left.

pub(super) mod blockcommit_guard;
pub(super) mod cancelling;
pub(super) mod drill_network;
pub(super) mod ending;
pub(super) mod forking;
pub(super) mod giving_back;
pub(super) mod images;
pub(super) mod kept;
mod last_images;
mod lost_storage;
pub(super) mod network;
pub(super) mod obstacles;
mod restarting;
pub(super) mod runs;
pub(super) mod seed_image;
pub(super) mod staying_off;
pub(super) mod terms;
pub(super) mod test_cleanup;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use landfall_proto::id::VmId;
use landfall_proto::model::PromotionId;
use parking_lot::Mutex;

use crate::failover::hosts::LocalVms;
use crate::failover::hosts::strays::Strays;
use crate::failover::own_disks::OwnImages;
use crate::failover::own_disks::failback::Failbacks;
use crate::failover::own_disks::restore::Restores;
use crate::failover::running::blockcommit_guard::Guards;
use crate::failover::running::drill_network::TestNetworks;
use crate::failover::running::giving_back::FirstStarts;
use crate::failover::vm_tasks::VmTasks;
use crate::node::Node;
use crate::replica_host::replicas::Replicas;
use crate::send::senders::Senders;

/// Starts, watches and removes the VMs that run from replicas on this host, including tests.
#[derive(Clone)]
pub struct FailedOverVms {
    pub(super) node: Node,
    pub(super) replicas: Replicas,
    pub(super) senders: Senders,
    pub(super) tasks: Arc<VmTasks>,
    pub(super) local: Arc<LocalVms>,
    pub(super) disks: Arc<OwnImages>,
    restores: Arc<Restores>,
    pub(super) failbacks: Arc<Failbacks>,
    /// Runs that are in their wanted state, and whether they are final.
    settled: Arc<Mutex<BTreeSet<(PromotionId, bool)>>>,
    /// Completed failovers elsewhere whose point alone is listed here, too.
    kept: Arc<Mutex<BTreeMap<VmId, PromotionId>>>,
    pub(super) strays: Strays,
    pub(super) guards: Guards,
    first_starts: FirstStarts,
    /// The test networks of drills.
    pub test_networks: TestNetworks,
}

impl FailedOverVms {
    pub(in crate::failover) fn new(
        node: &Node,
        replicas: &Replicas,
        senders: &Senders,
        tasks: &Arc<VmTasks>,
        local: &Arc<LocalVms>,
        disks: &Arc<OwnImages>,
        restores: &Arc<Restores>,
        failbacks: &Arc<Failbacks>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node: node.clone(),
            replicas: replicas.clone(),
            senders: senders.clone(),
            tasks: tasks.clone(),
            local: local.clone(),
            disks: disks.clone(),
            restores: restores.clone(),
            failbacks: failbacks.clone(),
            settled: Default::default(),
            kept: Default::default(),
            strays: Default::default(),
            guards: Default::default(),
            first_starts: Default::default(),
            test_networks: Default::default(),
        })
    }
}
