//! Serves a VM's indexes and write maps to the host that the VM has migrated to. The clients are `source/index_fetch.rs`
//! and `source/instant/write_maps.rs`.

use landfall_proto::id::VmId;
use landfall_proto::level::Form;
use landfall_proto::message::control::ControlAnswer;
use landfall_proto::message::data::Descent;
use landfall_proto::message::index::{IndexAnswer, IndexRequest};
use landfall_proto::{Class, Refusal};

use super::Senders;
use crate::codes;
use crate::send::spool::backlog::Backlog;
use crate::send::spool::record::SenderRecord;

impl Senders {
    /// Answers an index request from the node that now replicates `vm`.
    pub async fn serve_index_request(&self, vm: VmId, request: IndexRequest) -> ControlAnswer {
        if let IndexRequest::WriteMap(_, volume, request) = &request {
            let answer = async { self.node().vms.service()?.write_map(vm, volume, request).await }.await;
            return answer.map_or_else(ControlAnswer::Refused, |answer| {
                ControlAnswer::Index(IndexAnswer::WriteMap(Form, answer))
            });
        }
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
            IndexRequest::Comparison(_) => {
                // A resync ends a comparison as soon as it begins, so the new host must repeat it.
                let backlog = Backlog::load(folder, relationship);
                let is_resyncing = backlog.is_some_and(|backlog| backlog.descent().0 != Descent::Tracked);
                let progress = folder.load_comparison()?;
                match SenderRecord::read(&folder.path).is_some() && (!is_resyncing || progress.has_failed) {
                    true => Ok(IndexAnswer::Comparison(Form, progress)),
                    false => Err(Refusal::new(
                        Class::Failed,
                        codes::NOT_SENT,
                        "the VM's previous host has not finished a resync",
                    )),
                }
            }
            IndexRequest::WriteMap(..) => Err(not_found()),
        });
        answer.await.map_or_else(ControlAnswer::Refused, ControlAnswer::Index)
    }
}
