//! Repairs damage in a replica's local files from its other copies, over `landfall-data/1`.
//!
//! Data is fetched in hash tree *leaves* of 64 KiB without locking the replica. Each leaf is verified, and the
//! whole batch is then written. Damage that no other copy can repair remains reported, and the repair is retried
//! periodically.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::alpn::Alpn;
use landfall_proto::calls::Session;
use landfall_proto::frame::{self, FrameError};
use landfall_proto::id::{MemberId, NodeName, VmId};
use landfall_proto::message::data::Hello;
use landfall_proto::message::leaves::{LeafAnswer, LeafRequest};
use landfall_proto::model::Replica;
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::PointEntry;
use landfall_replica::folder::proofs::Damage;
use landfall_replica::folder::repair::{Fetched, WantedLeaf};
use quinn::{RecvStream, SendStream};
use tokio::time::{Instant, timeout};

use super::Integrity;
use crate::codes;
use crate::node::Node;
use crate::node::network::targets::data_target;
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::stores::Stores;

/// The number of leaves buffered in memory before they are written (64 MiB).
const LEAVES_PER_BATCH: usize = 1024;

/// The maximum number of batches per repair (1 GiB). With more damage, copying the replica again is better.
const BATCHES_MAX: u32 = 16;

/// The timeout for opening a stream and for each message. Allows for reading 64 KiB from a busy disk.
const IO_TIMEOUT: Duration = Duration::from_secs(10);

/// How often this node looks for damaged recovery points to repair.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The result of a repair.
#[derive(Debug, Default)]
pub struct RepairOutcome {
    /// The number of repaired leaves.
    pub leaves: u64,
    /// The nodes that supplied the data.
    pub sources: Vec<NodeName>,
}

/// Serves leaves of a replica to a member that is repairing its copy. Both nodes must be in the in-sync set.
pub async fn serve_leaves(
    node: &Node,
    stores: &Stores,
    (from, vm): (MemberId, VmId),
    mut send: SendStream,
    mut receive: RecvStream,
) -> Result<(), FrameError> {
    let frame_max = Alpn::Data.frame_max();
    loop {
        let next = timeout(IO_TIMEOUT, frame::receive_or_end::<LeafRequest, _>(&mut receive, frame_max));
        let Some(request) = next.await.unwrap_or(Err(FrameError::Late(IO_TIMEOUT)))? else { return Ok(()) };
        let read = read_leaf(node, stores, (from, vm), request).await;
        frame::send(&mut send, &read.map_or_else(LeafAnswer::Refused, LeafAnswer::Leaf), frame_max).await?;
    }
}

async fn read_leaf(
    node: &Node,
    stores: &Stores,
    (from, vm): (MemberId, VmId),
    request: LeafRequest,
) -> Result<Vec<u8>, Refusal> {
    let state = node.state();
    let both_in_sync = |replica: &&Replica| replica.in_sync.contains(&from) && replica.in_sync.contains(&node.me);
    let replica =
        state.vm(vm).replica().filter(both_in_sync).ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))?;
    let store = stores.store(replica).await?;
    let pinned = store.lock().await.pin(Some(request.point.sequence))?;
    if pinned.tip() != request.point {
        return Err(Refusal::not_found("point", &request.point.sequence.to_string()));
    }
    let LeafRequest { disk, offset, length, .. } = request;
    blocking(move || pinned.read_leaf(&disk, offset, length)).await
}

/// A stream for fetching leaves from another copy of the replica.
struct CopyLink {
    name: NodeName,
    session: Session,
}

impl CopyLink {
    async fn open(node: &Node, member: MemberId, vm: VmId) -> Result<Self, Refusal> {
        let state = node.state();
        let target = data_target(&state, member).ok_or_else(|| Refusal::not_found("node", &member.to_string()))?;
        let name = state.cluster.members.get(&member).map(|member| member.node.clone());
        let name = name.ok_or_else(|| Refusal::not_found("node", &member.to_string()))?;
        let mut session = node.calls.open(&target, Alpn::Data, IO_TIMEOUT).await?;
        let sent = frame::send(&mut session.send, &Hello::Leaves { vm }, Alpn::Data.frame_max()).await;
        sent.map_err(|error| stream_error(&name, &error))?;
        Ok(Self { name, session })
    }

    /// Requests one leaf. Fails if the other node is unreachable.
    async fn request_leaf(&mut self, wanted: &WantedLeaf) -> Result<LeafAnswer, Refusal> {
        let (frame_max, length) = (Alpn::Data.frame_max(), wanted.length as u32);
        let request = LeafRequest { point: wanted.point, disk: wanted.disk.clone(), offset: wanted.offset, length };
        let exchange = async {
            frame::send(&mut self.session.send, &request, frame_max).await?;
            frame::receive::<LeafAnswer, _>(&mut self.session.receive, frame_max).await
        };
        let result = timeout(IO_TIMEOUT, exchange).await.unwrap_or(Err(FrameError::Late(IO_TIMEOUT)));
        result.map_err(|error| stream_error(&self.name, &error))
    }
}

fn stream_error(name: &NodeName, error: &FrameError) -> Refusal {
    Refusal::new(
        Class::Unreachable,
        codes::COPY_UNREACHABLE,
        format!("the copy of the replica on {name} cannot be reached: {error}"),
    )
}

impl Integrity {
    /// Repairs those ranges in `damage` for which another copy has intact data.
    pub(super) async fn repair_ranges(&self, replica: &Replica, damage: &[Damage]) -> Result<RepairOutcome, Refusal> {
        let outcome = self.repair_in_batches(replica, damage).await;
        let mut errors = self.stores.statistics.repair_errors.lock();
        match &outcome {
            Ok(_) => errors.remove(&replica.vm.id),
            Err(why) => errors.insert(replica.vm.id, why.clone()),
        };
        outcome
    }

    async fn repair_in_batches(&self, replica: &Replica, damage: &[Damage]) -> Result<RepairOutcome, Refusal> {
        let (node, mut outcome) = (self.node.clone(), RepairOutcome::default());
        let others: Vec<MemberId> = match replica.in_sync.contains(&node.me) {
            true => replica.in_sync.iter().copied().filter(|member| *member != node.me).collect(),
            false => Vec::new(),
        };
        for _ in 0..BATCHES_MAX {
            let (guard, ranges) = (self.stores.store(replica).await?.lock_owned().await, damage.to_vec());
            let wanted = blocking(move || guard.wanted(&ranges, LEAVES_PER_BATCH)).await?;
            let fetched = self.fetch_leaves(replica.vm.id, &others, &wanted, &mut outcome.sources).await;
            if !wanted.iter().any(|leaf| fetched.has(leaf)) {
                break;
            }
            let (mut guard, ranges, mut fetched) =
                (self.stores.store(replica).await?.lock_owned().await, damage.to_vec(), fetched);
            let leaves = blocking(move || guard.repair(&ranges, &mut fetched)).await?;
            outcome.leaves += leaves;
            if leaves == 0 {
                break;
            }
        }
        Ok(outcome)
    }

    /// Asks the other copies in turn, each for the leaves that are still missing.
    async fn fetch_leaves(
        &self,
        vm: VmId,
        others: &[MemberId],
        wanted: &[WantedLeaf],
        sources: &mut Vec<NodeName>,
    ) -> Fetched {
        let mut fetched = Fetched::default();
        for member in others {
            let missing: Vec<WantedLeaf> = wanted.iter().filter(|leaf| !fetched.has(leaf)).cloned().collect();
            if missing.is_empty() {
                break;
            }
            let mut link = match CopyLink::open(&self.node, *member, vm).await {
                Ok(link) => link,
                Err(refusal) => {
                    tracing::info!(%vm, %member, %refusal, "another copy cannot be asked for the damaged blocks");
                    continue;
                }
            };
            for leaf in &missing {
                match link.request_leaf(leaf).await {
                    Ok(LeafAnswer::Leaf(data)) if !fetched.take(leaf, &data) => {
                        tracing::warn!(%vm, %member, offset = leaf.offset, "cannot repair a block from another copy of the replica because that copy is damaged too");
                    }
                    Ok(LeafAnswer::Leaf(_)) if sources.contains(&link.name) => {}
                    Ok(LeafAnswer::Leaf(_)) => sources.push(link.name.clone()),
                    Ok(LeafAnswer::Refused(refusal)) => {
                        tracing::info!(%vm, %member, %refusal, "another copy of the replica is missing a block needed for a repair");
                    }
                    Err(refusal) => {
                        tracing::info!(%vm, %member, %refusal, "another copy cannot be asked for the damaged blocks");
                        break;
                    }
                }
            }
        }
        fetched
    }

    /// Repairs the damage found in a recovery point while replication continues. Returns a description of the repair,
    /// if any, and the remaining damage.
    pub(crate) async fn repair_point(
        &self,
        replica: &Replica,
        point: &PointEntry,
        damage: Vec<Damage>,
    ) -> Result<(Option<String>, Vec<Damage>), Refusal> {
        if damage.is_empty() {
            return Ok((None, damage));
        }
        let outcome = match self.repair_ranges(replica, &damage).await {
            Ok(outcome) => outcome,
            Err(refusal) => {
                tracing::warn!(vm = %replica.vm.id, %refusal, "the damaged replica cannot be repaired now");
                return Ok((None, damage));
            }
        };
        if outcome.leaves == 0 {
            return Ok((None, damage));
        }
        let message = self.report_repair(replica, &outcome, &damage);
        let (guard, entry) = (self.stores.store(replica).await?.lock_owned().await, point.clone());
        let remaining = blocking(move || guard.left_of(&entry, damage)).await?;
        Ok((Some(message), remaining))
    }

    fn report_repair(&self, replica: &Replica, outcome: &RepairOutcome, damage: &[Damage]) -> String {
        let ranges: Vec<String> = damage.iter().take(3).map(ToString::to_string).collect();
        let from: Vec<&str> = outcome.sources.iter().map(NodeName::as_str).collect();
        let message = format!("{}, from the copy on {}", ranges.join("; "), from.join(", "));
        let event = format!(
            "damage in the replica of {} was repaired on this host: {message}; check this host's disks (`dmesg`, \
             SMART)",
            replica.vm.name
        );
        let event = Happening::warning("point_repaired", event).vm(replica.vm.id).node(&self.node.name);
        self.node.events.record(event.with("leaves", &outcome.leaves).with("from", &from.join(",")));
        message
    }

    /// Starts the worker that retries repairs, which fail while the other copy is unreachable or the files are in use.
    pub(crate) fn start_repair_worker(&self) {
        self.node.start_worker("mending", Wake::every(CHECK_INTERVAL), self, |this, last_attempts| {
            Box::pin(this.retry_repairs(last_attempts))
        });
    }

    async fn retry_repairs(&self, last_attempts: &mut BTreeMap<VmId, Instant>) {
        let state = self.node.state();
        let is_damaged = |vm| self.stores.statistics.has_damaged_points(vm);
        last_attempts.retain(|vm, at| at.elapsed() < RETRY_DELAY && is_damaged(*vm));
        self.stores.statistics.repair_errors.lock().retain(|vm, _| state.vms.replicas.contains(vm));
        let local = state.vms.replicas.values().filter(|replica| replica.is_kept_at(self.node.me));
        let damaged: Vec<Replica> = local.filter(|replica| is_damaged(replica.vm.id)).cloned().collect();
        for replica in &damaged {
            if last_attempts.contains_key(&replica.vm.id) {
                continue;
            }
            last_attempts.insert(replica.vm.id, Instant::now());
            if let Err(refusal) = self.repair_known_damage(replica).await {
                tracing::info!(vm = %replica.vm.id, %refusal, "the damaged replica cannot be repaired now");
            }
        }
    }

    async fn repair_known_damage(&self, replica: &Replica) -> Result<(), Refusal> {
        let store = self.stores.store(replica).await?;
        let damage = store.lock().await.known_damage();
        let outcome = self.repair_ranges(replica, &damage).await;
        if let Some(outcome) = outcome.as_ref().ok().filter(|outcome| outcome.leaves > 0) {
            self.report_repair(replica, outcome, &damage);
        }
        self.stores.refresh_stats(replica.vm.id, replica.epoch, &*store.lock().await);
        outcome.map(drop)
    }
}
