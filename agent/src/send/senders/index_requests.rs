//! Serves a VM's indexes to the host that the VM has migrated to. `source/index_fetch.rs` is the client.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::control::ControlAnswer;
use landfall_proto::message::index::{IndexAnswer, IndexRequest};

use super::Senders;
use crate::send::spool::record::SenderRecord;

impl Senders {
    /// Answers an index request from the node that now replicates `vm`.
    pub async fn serve_index_request(&self, vm: VmId, request: IndexRequest) -> ControlAnswer {
        let not_found = move || Refusal::not_found("index", &vm.to_string());
        let Some(relationship) = self.node().state().vm(vm).primary().map(|primary| primary.created_at) else {
            return ControlAnswer::Refused(not_found());
        };
        let sender_folder = self.sender_folder(vm);
        let answer = sender_folder.run_locked(move |folder| match request {
            IndexRequest::Roots(root) => {
                let content = SenderRecord::load(&folder.path, relationship).0.acknowledged;
                let content = content.filter(|content| content.tip.root == root).ok_or_else(not_found)?;
                Ok(IndexAnswer::Roots(content.disks))
            }
            IndexRequest::Regions { disk, root, first } => {
                folder.indexes()?.find(&disk, &root)?.ok_or_else(not_found)?.part(first).map(IndexAnswer::Regions)
            }
            IndexRequest::WriteMap(..) | IndexRequest::Comparison(_) => Err(not_found()),
        });
        answer.await.map_or_else(ControlAnswer::Refused, ControlAnswer::Index)
    }
}
