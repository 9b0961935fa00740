//! Transfers a member's VM list in pages, since a large host's list does not fit into one response.

use std::time::Duration;

use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::control::LocalVm;

use crate::node::Node;
use crate::node::network::answers::count_fitting;
use crate::node::network::rpc;
use crate::node::network::targets::control_target;

/// Returns the page of `vms` that follows `after` in UUID order, and whether more pages follow.
pub fn page_after(mut vms: Vec<LocalVm>, after: Option<VmId>) -> (Vec<LocalVm>, bool) {
    vms.retain(|local| after.is_none_or(|after| local.vm.id > after));
    vms.sort_by_key(|local| local.vm.id);
    // Send at least one VM, even if it exceeds the page size. The size of its vm.toml is bounded.
    let length = count_fitting(&vms).max(1).min(vms.len());
    let more = length < vms.len();
    vms.truncate(length);
    (vms, more)
}

/// Fetches the VM list of `member`. Returns `None` if any request fails or exceeds `deadline`.
pub async fn fetch_from_member(node: &Node, member: MemberId, deadline: Duration) -> Option<Vec<LocalVm>> {
    let target = control_target(&node.state(), member)?;
    let (mut vms, mut after) = (Vec::new(), None);
    loop {
        let (page, more) = rpc::vms_after(after).ask(&node.calls, &target, deadline).await.ok()?.ok()?;
        let last = page.last().map(|local| local.vm.id);
        vms.extend(page);
        // Also stop if the member repeats a page.
        if !more || last <= after {
            return Some(vms);
        }
        after = last;
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::codec;
    use landfall_proto::model::VmSpec;
    use uuid::Uuid;

    use super::*;
    use crate::node::network::answers::LIST_BYTES_MAX;

    #[test]
    fn long_vm_list_is_paginated_within_the_message_size_limit() {
        let vm = |number: u128| LocalVm {
            vm: VmSpec {
                id: VmId(Uuid::from_u128(number)),
                name: format!("machine-{number:04}").parse().unwrap(),
                disks: Vec::new(),
                adapters: Vec::new(),
                launch: Default::default(),
            },
            replica: false,
            running: true,
            fault: None,
        };
        let all: Vec<LocalVm> = (0..5000).rev().map(vm).collect();
        let (mut seen, mut after, mut parts) = (Vec::new(), None, 0);
        loop {
            let (part, more) = page_after(all.clone(), after);
            assert!(codec::encode(&part).unwrap().len() <= LIST_BYTES_MAX + 16);
            after = part.last().map(|local| local.vm.id);
            seen.extend(part);
            parts += 1;
            if !more {
                break;
            }
        }
        assert!(parts > 2);
        assert_eq!(seen, (0..5000).map(vm).collect::<Vec<_>>());
        assert_eq!(page_after(Vec::new(), None), (Vec::new(), false));
    }
}
