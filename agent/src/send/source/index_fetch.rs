//! Fetches a migrated VM's hash indexes from the node that replicated it before.
//!
//! Indexes are small compared with the disks, and the transfer stays within the site. Without them, the disks would
//! have to be read in full, with no recovery points in the meantime. Fetched indexes are used only if they match the
//! root hash of the replica's newest point.

use std::time::Duration;

use futures_util::future::select_ok;
use landfall_proto::Refusal;
use landfall_proto::endpoint::Target;
use landfall_proto::id::{DiskTarget, Root};
use landfall_proto::message::data::Tip;
use landfall_proto::message::index::{IndexAnswer, IndexRequest};
use landfall_proto::model::DiskSpec;
use landfall_replica::image::tree::content_root_of;

use super::SourceReader;
use crate::node::network::rpc;
use crate::node::network::targets::control_target;
use crate::node::workers::blocking::blocking;
use crate::send::destination::Destination;
use crate::send::spool::folder::lost_index_error;
use crate::send::spool::record::PointContent;
use crate::send::spool::{Spool, disk_space};

/// The timeout for one index request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

impl SourceReader {
    /// Fetches the indexes of the replica's `newest` point if another node sent it, and returns true on success. This
    /// is tried only before the first cycle, because a later resync is intentional.
    pub(super) async fn fetch_missing_indexes(
        &mut self,
        spool: &mut Spool,
        newest: Option<Tip>,
    ) -> Result<bool, Refusal> {
        let known_root = spool.record.acknowledged.as_ref().map(|content| content.tip.root);
        let is_resync_pending =
            self.primary.resync.is_some_and(|position| self.reporter.counters.is_resync_pending(position));
        let missing_tip = newest.filter(|newest| {
            !self.tried_index_fetch && !is_resync_pending && !newest.is_part() && known_root != Some(newest.root)
        });
        if let (Some(_), Destination::LocalReplica) = (missing_tip, &self.destination) {
            self.import_replica_indexes(spool).await?;
            self.tried_index_fetch = true;
            return Ok(spool.record.acknowledged.is_some());
        }
        self.tried_index_fetch = true;
        let Some(tip) = missing_tip else { return Ok(false) };
        if !self.node.vms.abilities().await.is_ok_and(|abilities| abilities.reads_by_instants) {
            return Ok(false);
        }
        match self.fetch_indexes(tip.root).await {
            Ok(disks) => {
                spool.record.scans.clear();
                spool.record.acknowledged = Some(PointContent { tip, disks });
                Ok(true)
            }
            Err(why) => {
                tracing::info!(vm = %self.primary.vm.name, why, "could not fetch the VM's checksum indexes from another host");
                Ok(false)
            }
        }
    }

    async fn fetch_indexes(&self, content_root: Root) -> Result<Vec<(DiskTarget, Root)>, String> {
        let state = self.node.state();
        let others = state.cluster.members.values().filter(|member| !member.witness && member.id != self.node.me);
        let request_roots = |from: Target| {
            Box::pin(async move {
                self.request_index(&from, IndexRequest::Roots(content_root)).await.map(|roots| (from, roots))
            })
        };
        let requests: Vec<_> =
            others.filter_map(|member| control_target(&state, member.id)).map(request_roots).collect();
        if requests.is_empty() {
            return Err("there is no other host".to_owned());
        }
        let (from, IndexAnswer::Roots(roots)) = select_ok(requests).await?.0 else {
            return Err(unexpected_answer_error());
        };
        let disks: Vec<_> = self.primary.vm.disks.iter().cloned().zip(roots.iter().map(|(_, root)| *root)).collect();
        if content_root_of(&disks) != content_root {
            return Err("the VM's disks have changed since they were indexed".to_owned());
        }
        for (disk, root) in disks {
            self.fetch_disk_index(&from, disk, root).await?;
        }
        Ok(roots)
    }

    async fn fetch_disk_index(&self, from: &Target, disk: DiskSpec, root: Root) -> Result<(), String> {
        let (sender_folder, spec) = (self.sender_folder.clone(), disk.clone());
        let open_writer = blocking(move || {
            let guard = sender_folder.lock_blocking();
            let indexes = sender_folder.indexes()?;
            Ok((indexes.begin(&spec.target, spec.bytes)?, indexes, guard))
        });
        // Keep the writer and the folder lock together, so that the lock is held even if this sender is aborted.
        let (mut locked_writer, mut next) = (open_writer.await.map_err(|refusal| refusal.message)?, Some(0));
        while let Some(first) = next {
            let request = IndexRequest::Regions { disk: disk.target.clone(), root, first };
            let IndexAnswer::Regions(part) = self.request_index(from, request).await? else {
                return Err(unexpected_answer_error());
            };
            let (folder, target) = (self.sender_folder.clone(), disk.target.clone());
            let pushed = blocking(move || {
                let _reservation =
                    folder.reserve_index(&target, part.blocks.len() as u64 * disk_space::DATA_PER_INDEX_BYTE)?;
                locked_writer.0.push_part(first, &part).map(|next| (locked_writer, next))
            });
            (locked_writer, next) = pushed.await.map_err(|refusal| refusal.message)?;
        }
        let store_index = blocking(move || {
            let (writer, indexes, _guard) = locked_writer;
            if writer.finish()? == root {
                indexes.keep(&disk.target, &root)
            } else {
                Err(lost_index_error(&disk.target))
            }
        });
        store_index.await.map_err(|refusal| refusal.message)
    }

    async fn request_index(&self, from: &Target, request: IndexRequest) -> Result<IndexAnswer, String> {
        let reply = rpc::index(self.primary.vm.id, request).ask(&self.node.calls, from, REQUEST_TIMEOUT).await;
        reply.map_err(|error| error.to_string())?.map_err(|refusal| refusal.message)
    }

    /// Copies the indexes of the newest recovery point from the local replica.
    pub(super) async fn import_replica_indexes(&self, spool: &mut Spool) -> Result<(), Refusal> {
        let state = self.node.state();
        let Some(replica) = state.vm(self.primary.vm.id).replica() else { return Ok(()) };
        let mut store = self.replicas.lock_with_fork(replica).await?;
        let newest = self.sender_folder.run_locked(move |folder| folder.import_indexes(&mut store));
        spool.record.scans.clear();
        spool.record.acknowledged = newest.await?.map(|point| PointContent {
            tip: point.tip(),
            disks: point.disks.into_iter().map(|disk| (disk.target, disk.root)).collect(),
        });
        Ok(())
    }
}

fn unexpected_answer_error() -> String {
    "the answer does not match the request".to_owned()
}
