//! What the VM services of this cluster note, for `vm show` and `doctor`.

use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::doctor::{Finding, Level};
use landfall_proto::id::{NodeName, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::control::{ControlAnswer, ControlRequest};
use landfall_vm::instant::Note;

use super::census::{ask, committed_names};
use crate::node::Node;

/// How long a node may take.
const DEADLINE: Duration = Duration::from_millis(1_500);

pub(super) async fn collect(node: &Node, vm: Option<VmId>) -> Vec<(NodeName, Note)> {
    let state = node.state();
    let asked = state.members.values().filter(|member| !member.witness).map(|member| async move {
        let notes = if member.id == node.me {
            tokio::time::timeout(DEADLINE, node.vms.notes(vm)).await.unwrap_or_default()
        } else if let Ok(ControlAnswer::Notes(_, notes)) =
            ask(node, member, &ControlRequest::Notes(Form, vm), DEADLINE).await
        {
            notes
        } else {
            Vec::new()
        };
        notes.into_iter().map(|note| (member.node.clone(), note)).collect::<Vec<_>>()
    });
    join_all(asked).await.concat()
}

/// The notes on one VM, a sentence each.
pub(super) async fn of(node: &Node, vm: VmId) -> Vec<String> {
    let notes = collect(node, Some(vm)).await.into_iter();
    notes.map(|(at, note)| format!("on {at}: {}; {}", note.message, note.remedy)).collect()
}

/// The notes on which somebody should act.
pub(super) async fn findings(node: &Node) -> Vec<Finding> {
    let names = committed_names(&node.state());
    let finding = |(at, Note { vm, code, message, remedy }): (NodeName, Note)| {
        let (about, message) = match vm {
            Note::HOST => (at.to_string(), message),
            _ => (names.get(&vm).cloned().unwrap_or_else(|| vm.to_string()), format!("on {at}: {message}")),
        };
        Finding { level: Level::Warning, code, about, message, remedy }
    };
    collect(node, None).await.into_iter().map(finding).collect()
}
