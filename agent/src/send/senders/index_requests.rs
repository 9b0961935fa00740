//! Serves a VM's indexes to the host that the VM has migrated to. `source/index_fetch.rs` is the client.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::level::Form;
use landfall_proto::message::control::ControlAnswer;
use landfall_proto::message::index::{IndexAnswer, IndexRequest};

use super::Senders;
use crate::node::blocking::blocking;
use crate::send::spool::record::Record;

impl Senders {
    /// Answers an index request from the node that now replicates `vm`.
    pub async fn lend(&self, vm: VmId, asked: IndexRequest) -> ControlAnswer {
        let unknown = move || Refusal::not_found("index", &vm.to_string());
        let Some(relationship) = self.node().state().primaries.get(&vm).map(|primary| primary.created_at) else {
            return ControlAnswer::Refused(unknown());
        };
        let sender_folder = self.sender_folder(vm);
        let answer = blocking(move || {
            let _turn = sender_folder.enter();
            match asked {
                IndexRequest::Roots(root) => {
                    let content = Record::load(&sender_folder.folder, relationship).0.acknowledged;
                    let content = content.filter(|content| content.tip.root == root).ok_or_else(unknown)?;
                    Ok(IndexAnswer::Roots(content.disks))
                }
                IndexRequest::Regions { disk, root, first } => sender_folder
                    .indexes()?
                    .find(&disk, &root)?
                    .ok_or_else(unknown)?
                    .part(first)
                    .map(IndexAnswer::Regions),
            }
        });
        answer.await.map_or_else(ControlAnswer::Refused, |answer| ControlAnswer::Index(Form, answer))
    }
}
