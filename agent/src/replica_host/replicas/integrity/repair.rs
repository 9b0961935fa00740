//! Repairs damage in a replica's local files from its other copies, over `landfall-data/1`.
//!
//! Data is fetched in *leaves* of 64 KiB without locking the replica. Each leaf is verified against its hash, and the
//! whole batch is then written. Damage that no other copy can repair remains reported, and the repair is retried
//! periodically.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::alpn::Alpn;
use landfall_proto::calls::Session;
use landfall_proto::frame::{self, FrameError};
use landfall_proto::id::{MemberId, NodeName, VmId};
use landfall_proto::message::control::PointState;
use landfall_proto::message::data::Hello;
use landfall_proto::message::leaves::{LeafAnswer, LeafRequest};
use landfall_proto::model::Replica;
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::PointEntry;
use landfall_replica::folder::proofs::Damage;
use landfall_replica::folder::repair::{Fetched, WantedLeaf};
use quinn::{RecvStream, SendStream};
use tokio::time::{Instant, timeout};

use crate::codes;
use crate::node::Node;
use crate::node::blocking::blocking;
use crate::node::targets::data_target;
use crate::node::workers::Wake;
use crate::replica_host::replicas::Replicas;

/// The number of leaves buffered in memory before they are written (64 MiB).
const LEAVES_AT_ONCE: usize = 1024;

/// The maximum number of batches per repair (1 GiB). With more damage, copying the replica again is better.
const ROUNDS_MAX: u32 = 16;

/// The timeout for opening a stream and for each message. Allows for reading 64 KiB from a busy disk.
const PATIENCE: Duration = Duration::from_secs(10);

/// How often this node looks for damaged recovery points to repair.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const AGAIN_AFTER: Duration = Duration::from_secs(60);

/// The result of a repair.
#[derive(Debug, Default)]
pub struct Mended {
    /// The number of repaired leaves.
    pub leaves: u64,
    /// The nodes that supplied the data.
    pub from: Vec<NodeName>,
}

/// Serves leaves of a replica to a member that is repairing its copy. Both nodes must be in the in-sync set.
pub async fn give(
    node: &Node,
    replicas: &Replicas,
    (from, vm): (MemberId, VmId),
    mut send: SendStream,
    mut receive: RecvStream,
) -> Result<(), FrameError> {
    let most = Alpn::Data.frame_max();
    loop {
        let next = timeout(PATIENCE, frame::receive_or_end::<LeafRequest, _>(&mut receive, most));
        let Some(request) = next.await.unwrap_or(Err(FrameError::Late(PATIENCE)))? else { return Ok(()) };
        let read = read(node, replicas, (from, vm), request).await;
        frame::send(&mut send, &read.map_or_else(LeafAnswer::Refused, LeafAnswer::Leaf), most).await?;
    }
}

async fn read(
    node: &Node,
    replicas: &Replicas,
    (from, vm): (MemberId, VmId),
    request: LeafRequest,
) -> Result<Vec<u8>, Refusal> {
    let state = node.state();
    let both = |replica: &&Replica| replica.in_sync.contains(&from) && replica.in_sync.contains(&node.me);
    let replica = state.replicas.get(&vm).filter(both).ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))?;
    let store = replicas.store(replica).await?;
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
        let name = state.members.get(&member).map(|member| member.node.clone());
        let name = name.ok_or_else(|| Refusal::not_found("node", &member.to_string()))?;
        let mut session = node.calls.open(&target, Alpn::Data, PATIENCE).await?;
        let sent = frame::send(&mut session.send, &Hello::Leaves { vm }, Alpn::Data.frame_max()).await;
        sent.map_err(|error| broken(&name, &error))?;
        Ok(Self { name, session })
    }

    /// Requests one leaf. Fails if the other node is unreachable.
    async fn leaf(&mut self, wanted: &WantedLeaf) -> Result<LeafAnswer, Refusal> {
        let (most, length) = (Alpn::Data.frame_max(), wanted.length as u32);
        let request = LeafRequest { point: wanted.point, disk: wanted.disk.clone(), offset: wanted.offset, length };
        let asked = async {
            frame::send(&mut self.session.send, &request, most).await?;
            frame::receive::<LeafAnswer, _>(&mut self.session.receive, most).await
        };
        let answered = timeout(PATIENCE, asked).await.unwrap_or(Err(FrameError::Late(PATIENCE)));
        answered.map_err(|error| broken(&self.name, &error))
    }
}

fn broken(name: &NodeName, error: &FrameError) -> Refusal {
    Refusal::new(
        Class::Unreachable,
        codes::COPY_UNREACHABLE,
        format!("the copy of the replica on {name} cannot be reached: {error}"),
    )
}

impl Replicas {
    /// Repairs those ranges in `damage` for which another copy has intact data.
    pub(crate) async fn mend(&self, replica: &Replica, damage: &[Damage]) -> Result<Mended, Refusal> {
        let (node, mut mended) = (self.node().clone(), Mended::default());
        let others: Vec<MemberId> = match replica.in_sync.contains(&node.me) {
            true => replica.in_sync.iter().copied().filter(|member| *member != node.me).collect(),
            false => Vec::new(),
        };
        for _ in 0..ROUNDS_MAX {
            let (guard, parts) = (self.store(replica).await?.lock_owned().await, damage.to_vec());
            let wanted = blocking(move || guard.wanted(&parts, LEAVES_AT_ONCE)).await?;
            let fetched = self.fetch(replica.vm.id, &others, &wanted, &mut mended.from).await;
            if !wanted.iter().any(|leaf| fetched.has(leaf)) {
                break;
            }
            let (mut guard, parts, mut fetched) =
                (self.store(replica).await?.lock_owned().await, damage.to_vec(), fetched);
            let leaves = blocking(move || guard.repair(&parts, &mut fetched)).await?;
            mended.leaves += leaves;
            if leaves == 0 {
                break;
            }
        }
        Ok(mended)
    }

    /// Asks the other copies in turn, each for the leaves that are still missing.
    async fn fetch(&self, vm: VmId, others: &[MemberId], wanted: &[WantedLeaf], from: &mut Vec<NodeName>) -> Fetched {
        let mut fetched = Fetched::default();
        for member in others {
            let missing: Vec<WantedLeaf> = wanted.iter().filter(|leaf| !fetched.has(leaf)).cloned().collect();
            if missing.is_empty() {
                break;
            }
            let mut asked = match CopyLink::open(self.node(), *member, vm).await {
                Ok(asked) => asked,
                Err(refusal) => {
                    tracing::info!(%vm, %member, %refusal, "another copy cannot be asked for the damaged blocks");
                    continue;
                }
            };
            for leaf in &missing {
                match asked.leaf(leaf).await {
                    Ok(LeafAnswer::Leaf(data)) if !fetched.take(leaf, &data) => {
                        tracing::warn!(%vm, %member, offset = leaf.offset, "cannot repair a block from another copy of the replica because that copy is damaged too");
                    }
                    Ok(LeafAnswer::Leaf(_)) if from.contains(&asked.name) => {}
                    Ok(LeafAnswer::Leaf(_)) => from.push(asked.name.clone()),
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
    pub(crate) async fn mend_point(
        &self,
        replica: &Replica,
        point: &PointEntry,
        damage: Vec<Damage>,
    ) -> Result<(Option<String>, Vec<Damage>), Refusal> {
        if damage.is_empty() {
            return Ok((None, damage));
        }
        let mended = match self.mend(replica, &damage).await {
            Ok(mended) => mended,
            Err(refusal) => {
                tracing::warn!(vm = %replica.vm.id, %refusal, "the damaged replica cannot be repaired now");
                return Ok((None, damage));
            }
        };
        if mended.leaves == 0 {
            return Ok((None, damage));
        }
        let message = self.tell_mended(replica, &mended, &damage);
        let (guard, entry) = (self.store(replica).await?.lock_owned().await, point.clone());
        let left = blocking(move || guard.left_of(&entry, damage)).await?;
        Ok((Some(message), left))
    }

    fn tell_mended(&self, replica: &Replica, mended: &Mended, damage: &[Damage]) -> String {
        let ranges: Vec<String> = damage.iter().take(3).map(ToString::to_string).collect();
        let from: Vec<&str> = mended.from.iter().map(NodeName::as_str).collect();
        let message = format!("{}, from the copy on {}", ranges.join("; "), from.join(", "));
        let event = format!("damage in the replica of {} was repaired on this host: {message}", replica.vm.name);
        let event = Happening::warning("point_repaired", event).vm(replica.vm.id).node(&self.node().name);
        self.node().events.record(event.with("leaves", &mended.leaves).with("from", &from.join(",")));
        message
    }

    /// Starts the worker that retries repairs, which fail while the other copy is unreachable or the files are in use.
    pub(crate) fn start_mending(&self) {
        self.node
            .start_worker("mending", Wake::every(CHECK_INTERVAL), self, |this, tried| Box::pin(this.mend_all(tried)));
    }

    async fn mend_all(&self, tried: &mut BTreeMap<VmId, Instant>) {
        let state = self.node().state();
        tried.retain(|vm, at| at.elapsed() < AGAIN_AFTER && self.has_points_in(*vm, PointState::Damaged));
        let kept = state.replicas.values().filter(|replica| replica.is_kept_at(self.node().me));
        let damaged = kept.filter(|replica| self.has_points_in(replica.vm.id, PointState::Damaged));
        let damaged: Vec<Replica> = damaged.cloned().collect();
        for replica in &damaged {
            if tried.contains_key(&replica.vm.id) {
                continue;
            }
            tried.insert(replica.vm.id, Instant::now());
            if let Err(refusal) = self.mend_known(replica).await {
                tracing::info!(vm = %replica.vm.id, %refusal, "the damaged replica cannot be repaired now");
            }
        }
    }

    async fn mend_known(&self, replica: &Replica) -> Result<(), Refusal> {
        let store = self.store(replica).await?;
        let damage = store.lock().await.known_damage();
        let mended = self.mend(replica, &damage).await?;
        if mended.leaves > 0 {
            self.tell_mended(replica, &mended, &damage);
            self.record(replica.vm.id, replica.epoch, &*store.lock().await);
        }
        Ok(())
    }
}
