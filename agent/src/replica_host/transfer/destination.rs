//! The destination side of a replica transfer: fetches the files in passes and verifies every recovery point.
//!
//! Replication is frozen (paused) only for the final pass, whose duration `replica_moved` events report as `frozen_ms`.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::alpn::Alpn;
use landfall_proto::calls::Session;
use landfall_proto::frame::{self, FrameError};
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::data::{
    CopyAnswer, CopyListing, CopyRequest, DIGEST_BYTES, DIGESTS_MAX, EXTENT_MAX, Hello, RUNS_MAX,
};
use landfall_proto::model::Replica;
use landfall_proto::refusal::Class;
use landfall_replica::folder::layout::MANIFEST;
use landfall_replica::folder::{Import, Manifest, Similar};
use landfall_replica::image::Ranges;
use landfall_store::State;
use tokio::time::{Instant, sleep, timeout};

use super::{IO_TIMEOUT, Purpose};
use crate::codes;
use crate::node::network::answers::unexpected_response_error;
use crate::node::network::targets::data_target;
use crate::node::workers::blocking::blocking;
use crate::node::{Node, network::rpc};
use crate::replica_host::replicas::Replicas;
use crate::replica_host::replicas::space::meter::SpaceMeter;
use crate::replica_host::replicas::stored::make_way;

/// The number of pipelined read requests (8 MiB in flight).
const READS_IN_FLIGHT: usize = 16;

/// The interval between keepalives during long local work, well within [`IO_TIMEOUT`].
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(IO_TIMEOUT.as_secs() / 3);

/// The target size of the final, frozen pass. Takes under a second on a gigabit link (100 MB/s), well within the
/// shortest replication interval.
const FINAL_PASS_TARGET_BYTES: u64 = 64 << 20;

/// The number of passes after which the replica is frozen regardless of size. Each pass copies what was written during
/// the previous pass. If that is still large, the guest writes about as fast as the copy runs, and more would not help.
const UNFROZEN_PASSES: u32 = 4;

/// How often to poll the source for the progress of a verification.
const VERIFY_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// One attempt to copy a replica to this node.
pub(super) struct IncomingTransfer<'a> {
    pub(super) node: &'a Node,
    pub(super) replicas: &'a Replicas,
    pub(super) replica: &'a Replica,
    pub(super) purpose: Purpose,
    /// True if existing local files must not be reused.
    pub(super) from_scratch: bool,
}

impl IncomingTransfer<'_> {
    /// Copies and verifies the replica, then makes this node its host or a member of its in-sync set.
    pub(super) async fn run(&self) -> Result<(), Refusal> {
        let Self { node, replicas, replica, .. } = self;
        let vm = replica.vm.id;
        // In a directory that the source uses too, the copy would replace the original.
        node.probed_storage.limits_of(&replica.storage).check_usable()?;
        if self.purpose == Purpose::Join {
            replicas.space.check_reserve(replica, 1)?;
        }
        replicas.close(vm).await;
        let started_at = node.outside.clock.now();
        let mut client = CopyClient::open(replicas, replica, replica.host).await?;
        let mut import = self.run_live_passes(&mut client).await?;
        let frozen_at = node.outside.clock.now();
        import = client.start_next_pass(import, true).await?;
        import = client.fetch_missing(import).await?;
        let bytes = import.received();
        let damaged = client.run_with_keepalive(move || import.finish()).await?;
        let answer = match client.request(&CopyRequest::Complete).await {
            Err(error) if error.class == Class::Unreachable => self.outcome_after_disconnect(error).await,
            answer => answer,
        };
        let event = match (answer?, self.purpose) {
            (CopyAnswer::Handed(epoch), Purpose::Hold) => {
                // Wait until the new assignment is applied here, or the worker would start the same move again.
                let applied = node.proposer.wait_applied(epoch.0, Instant::now() + IO_TIMEOUT).await;
                open_copied_replica(node, replicas, vm, applied.ok());
                let message =
                    format!("the replica of {} has moved to this host ({bytes} bytes copied)", replica.vm.name);
                Happening::info("replica_moved", message).with("epoch", &epoch)
            }
            (CopyAnswer::Admitted, Purpose::Join) => {
                self.wait_while_assigned().await;
                let message =
                    format!("this host now has a copy of the replica of {} ({bytes} bytes copied)", replica.vm.name);
                Happening::info("copy_joined", message)
            }
            (other, _) => return Err(unexpected_answer_error(other)),
        };
        let now = node.outside.clock.now();
        self.report_damaged_points(&damaged);
        let event =
            event.vm(vm).node(&node.name).with("bytes", &bytes).with("took_ms", &now.since(started_at).as_millis());
        node.events.record(event.with("frozen_ms", &now.since(frozen_at).as_millis()));
        Ok(())
    }

    /// Determines the outcome from the committed state after the connection failed during `Complete`. Returns the
    /// connection error `broken` if the transfer was not committed.
    ///
    /// The source may already be forwarding change sets to this node, and restarting the copy would block them.
    async fn outcome_after_disconnect(&self, broken: Refusal) -> Result<CopyAnswer, Refusal> {
        let (vm, me, purpose) = (self.replica.vm.id, self.node.me, self.purpose);
        tracing::info!(vm = %self.replica.vm.name, %broken, "the copy is complete; waiting for the replica host to commit it");
        self.wait_while_assigned().await;
        match self.node.state().vm(vm).replica() {
            Some(replica) if purpose == Purpose::Hold && replica.host == me => Ok(CopyAnswer::Handed(replica.epoch)),
            Some(replica) if purpose == Purpose::Join && replica.in_sync.contains(&me) => Ok(CopyAnswer::Admitted),
            _ => Err(broken),
        }
    }

    async fn wait_while_assigned(&self) {
        let is_assigned = |replica: &Replica| self.purpose.is_assigned(replica, self.node.me);
        let mut states = self.node.consensus.watch_state();
        let settled = states.wait_for(|state| !state.vm(self.replica.vm.id).replica().is_some_and(is_assigned));
        drop(timeout(IO_TIMEOUT, settled).await);
    }

    /// Runs the passes during which replication continues, until little enough remains for the final pass.
    async fn run_live_passes(&self, client: &mut CopyClient) -> Result<Import, Refusal> {
        let Self { replica, from_scratch, .. } = *self;
        let (vm, folder) = (replica.vm.id, self.replicas.folder(&replica.storage, replica.vm.id)?);
        let listing = client.list_files(false).await?;
        let remote_manifest = Arc::new(client.fetch_manifest(&listing).await?);
        self.replicas.integrity.ensure_replaceable(replica, &remote_manifest).await?;
        let manifest = Arc::clone(&remote_manifest);
        let state = self.node.state();
        let begin_import = move || {
            make_way(&state, &folder, vm)?;
            let mut import = Import::begin(&folder, vm, listing)?;
            if !from_scratch {
                let reused = import.reuse(&manifest)?;
                tracing::info!(%vm, reused, "reusing replica files that are already on this host");
            }
            Ok(import)
        };
        let import = client.run_with_keepalive(begin_import).await?;
        let mut import = client.skip_holes(import).await?;
        if !from_scratch {
            for similar in import.similar(&remote_manifest) {
                import = client.compare_digests(import, similar).await?;
            }
        }
        let (mut pass, mut bytes_before_pass) = (1, 0);
        loop {
            import = client.fetch_missing(import).await?;
            let damaged;
            (import, damaged) =
                client.run_with_keepalive(move || import.check().map(|damaged| (import, damaged))).await?;
            let carried = import.received() - bytes_before_pass;
            tracing::info!(vm = %replica.vm.name, pass, carried, "finished one pass of copying a replica; replication continues meanwhile");
            for point in &damaged {
                self.confirm_source_damage(client, *point).await?;
            }
            if damaged.is_empty() && (carried <= FINAL_PASS_TARGET_BYTES || pass >= UNFROZEN_PASSES) {
                return Ok(import);
            }
            (pass, bytes_before_pass) = (pass + 1, import.received());
            import = client.start_next_pass(import, false).await?;
        }
    }

    /// Asks the source to verify a point that arrived damaged, so that its next listing records the damage. Fails if
    /// the source's point is intact, because then this copy is corrupt.
    async fn confirm_source_damage(&self, client: &mut CopyClient, point: u64) -> Result<(), Refusal> {
        tracing::warn!(vm = %self.replica.vm.name, point, "a copied recovery point is damaged; asking the replica host to verify the original");
        let (mut start, mut last_bytes, mut last_progress) = (true, 0, Instant::now());
        loop {
            let question = rpc::prove(self.replica.vm.id, point, start);
            let progress = question.ask_member(self.node, self.replica.host, IO_TIMEOUT, codes::COPY_BROKEN).await?;
            start = false;
            if progress.damage.is_some() {
                return Ok(());
            }
            if progress.verified_at.is_some() {
                let message = format!(
                    "the copy of recovery point {point} is damaged, but the original on the replica host is intact"
                );
                return Err(Refusal::new(Class::Failed, codes::DAMAGED, message)
                    .remedy("no action is needed: the point is copied again automatically"));
            }
            if progress.read_bytes > last_bytes {
                (last_bytes, last_progress) = (progress.read_bytes, Instant::now());
            } else if last_progress.elapsed() > IO_TIMEOUT {
                let message = format!("verification of recovery point {point} has stalled on the replica host");
                return Err(Refusal::new(Class::Unreachable, codes::COPY_BROKEN, message));
            }
            client.send_keepalive().await?;
            sleep(VERIFY_POLL_INTERVAL).await;
        }
    }

    /// Reports the points that are damaged here because they were damaged at the source.
    fn report_damaged_points(&self, damaged: &[u64]) {
        if damaged.is_empty() {
            return;
        }
        let points: Vec<String> = damaged.iter().map(u64::to_string).collect();
        let points = points.join(", ");
        let message = format!(
            "the replica of {} was copied to this host with damaged points: {points}; run `landfall point list` for \
             the VM to see which points are intact",
            self.replica.vm.name
        );
        let event = Happening::critical("point_damaged", message).vm(self.replica.vm.id).node(&self.node.name);
        self.node.events.record(event.with("points", &points));
    }
}

/// Opens a newly copied replica, so that the first sender need not wait for the merges that the copy delayed. If
/// opening fails, the first session reports why.
fn open_copied_replica(node: &Node, replicas: &Replicas, vm: VmId, state: Option<Arc<State>>) {
    let is_hosted_here = |replica: &Replica| replica.receiver() == node.me;
    let Some(replica) = state.and_then(|state| state.vm(vm).replica().cloned()).filter(is_hosted_here) else { return };
    let replicas = replicas.clone();
    node.tasks.spawn(async move { drop(replicas.store(&replica).await) });
}

pub(super) struct CopyClient {
    session: Session,
    replicas: Replicas,
    vm: VmId,
}

impl CopyClient {
    /// Opens a copy session with the host `from`.
    pub(super) async fn open(replicas: &Replicas, replica: &Replica, from: MemberId) -> Result<Self, Refusal> {
        let node = replicas.node();
        let vm = replica.vm.id;
        let target = data_target(&node.state(), from).ok_or_else(|| Refusal::not_found("node", &from.to_string()))?;
        let mut client =
            Self { session: node.calls.open(&target, Alpn::Data, IO_TIMEOUT).await?, replicas: replicas.clone(), vm };
        client.send(&Hello::Copy { vm, epoch: replica.epoch }).await.map(|()| client)
    }

    async fn send<T: serde::Serialize>(&mut self, message: &T) -> Result<(), Refusal> {
        let sent = timeout(IO_TIMEOUT, frame::send(&mut self.session.send, message, Alpn::Data.frame_max()));
        sent.await.unwrap_or(Err(FrameError::Late(IO_TIMEOUT))).map_err(|error| stream_error(&error))
    }

    async fn receive(&mut self) -> Result<CopyAnswer, Refusal> {
        let received = timeout(IO_TIMEOUT, frame::receive(&mut self.session.receive, Alpn::Data.frame_max()));
        received.await.unwrap_or(Err(FrameError::Late(IO_TIMEOUT))).map_err(|error| stream_error(&error))
    }

    pub(super) async fn list_files(&mut self, freeze: bool) -> Result<CopyListing, Refusal> {
        match self.request(&CopyRequest::List { freeze }).await? {
            CopyAnswer::Files(listing) => Ok(listing),
            other => Err(unexpected_answer_error(other)),
        }
    }

    /// Downloads the source's manifest as of `listing`.
    pub(super) async fn fetch_manifest(&mut self, listing: &CopyListing) -> Result<Manifest, Refusal> {
        let size = listing.files.iter().find(|(name, _)| name == MANIFEST).map_or(0, |(_, size)| *size);
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < size.min(Manifest::BYTES_MAX) {
            let offset = bytes.len() as u64;
            let length = (size - offset).min(EXTENT_MAX as u64) as u32;
            match self.request(&CopyRequest::Read { file: MANIFEST.to_owned(), offset, length }).await? {
                CopyAnswer::Piece(piece) if !piece.is_empty() => bytes.extend(piece),
                other => return Err(unexpected_answer_error(other)),
            }
        }
        Manifest::decode(&bytes, Path::new(MANIFEST))
    }

    /// Starts the next pass with a fresh file listing. With `freeze`, the source stops accepting change sets.
    async fn start_next_pass(&mut self, mut import: Import, freeze: bool) -> Result<Import, Refusal> {
        let listing = self.list_files(freeze).await?;
        let import = self.run_with_keepalive(move || import.again(listing).map(|()| import)).await?;
        self.skip_holes(import).await
    }

    /// Asks the source for the holes in large files, so that they are not transferred.
    pub(super) async fn skip_holes(&mut self, mut import: Import) -> Result<Import, Refusal> {
        for (file, bytes) in import.large_files() {
            let (mut data, mut next) = (Ranges::new(bytes), Some(0));
            while let Some(offset) = next {
                let runs = match self.request(&CopyRequest::Runs { file: file.clone(), offset }).await? {
                    CopyAnswer::Runs(runs)
                        if runs.iter().all(|(start, end)| start < end && offset < *end && *end <= bytes) =>
                    {
                        runs
                    }
                    other => return Err(unexpected_answer_error(other)),
                };
                next = runs.last().map(|(_, end)| *end).filter(|_| runs.len() >= RUNS_MAX);
                runs.into_iter().for_each(|(start, end)| data.push(start..end));
            }
            import = blocking(move || import.skip_holes(&file, bytes, data).map(|()| import)).await?;
        }
        Ok(import)
    }

    /// Compares a file's digests with a similar local file, so that matching pieces are not transferred.
    async fn compare_digests(&mut self, mut import: Import, similar: Similar) -> Result<Import, Refusal> {
        for part in import.data_of(&similar) {
            let mut offset = part.start;
            while offset < part.end {
                let count = (part.end - offset).div_ceil(DIGEST_BYTES).min(DIGESTS_MAX.into()) as u32;
                let digests =
                    match self.request(&CopyRequest::Digests { file: similar.name.clone(), offset, count }).await? {
                        CopyAnswer::Digests(digests) if (1..=count as usize).contains(&digests.len()) => digests,
                        other => return Err(unexpected_answer_error(other)),
                    };
                let (file, next) = (similar.clone(), offset + digests.len() as u64 * DIGEST_BYTES);
                import = blocking(move || import.compare(&file, offset, &digests).map(|()| import)).await?;
                offset = next;
            }
        }
        Ok(import)
    }

    /// Downloads the missing data of the current pass: the listed files, then the logs of the rewind journal.
    pub(super) async fn fetch_missing(&mut self, mut import: Import) -> Result<Import, Refusal> {
        let mut in_flight = 0;
        let mut meter = SpaceMeter::for_copy(self.replicas.space.clone(), self.vm);
        loop {
            while in_flight < READS_IN_FLIGHT
                && let Some(step) = import.next_step()
            {
                self.send(&CopyRequest::Read { file: step.file, offset: step.offset, length: step.length }).await?;
                in_flight += 1;
            }
            if in_flight == 0 {
                let has_more;
                (has_more, import) = self.run_with_keepalive(move || Ok((import.next_logs()?, import))).await?;
                if has_more {
                    continue;
                }
                return Ok(import);
            }
            let piece = match self.receive().await? {
                CopyAnswer::Piece(piece) => piece,
                other => return Err(unexpected_answer_error(other)),
            };
            in_flight -= 1;
            (import, meter) = blocking(move || {
                meter.reserve_direct(piece.len() as u64)?;
                import.feed(&piece).map(|()| (import, meter))
            })
            .await?;
        }
    }

    /// Runs `work` on a blocking thread, and sends keepalives so that the source does not close the idle session.
    pub(super) async fn run_with_keepalive<T: Send + 'static>(
        &mut self,
        work: impl FnOnce() -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Refusal> {
        let mut work = pin!(blocking(work));
        loop {
            tokio::select! {
                done = &mut work => return done,
                () = sleep(KEEPALIVE_INTERVAL) => {}
            }
            let Err(error) = self.send_keepalive().await else { continue };
            // Wait for the work to finish, so that the next attempt does not race with it in the same folder.
            drop(work.await);
            return Err(error);
        }
    }

    async fn send_keepalive(&mut self) -> Result<(), Refusal> {
        let request = CopyRequest::Read { file: MANIFEST.to_owned(), offset: 0, length: 1 };
        match self.request(&request).await? {
            CopyAnswer::Piece(_) => Ok(()),
            other => Err(unexpected_answer_error(other)),
        }
    }

    async fn request(&mut self, request: &CopyRequest) -> Result<CopyAnswer, Refusal> {
        self.send(request).await?;
        self.receive().await
    }
}

fn stream_error(error: &FrameError) -> Refusal {
    Refusal::new(
        Class::Unreachable,
        codes::COPY_BROKEN,
        format!("copying the replica between hosts was interrupted: {error}"),
    )
}

fn unexpected_answer_error(answer: CopyAnswer) -> Refusal {
    match answer {
        CopyAnswer::Refused(refusal) => refusal,
        _ => unexpected_response_error("the replica host"),
    }
}
