//! The VMs of another node of the cluster: in parts, since a request's answer is smaller than the list of a large host.

use std::time::Duration;

use landfall_proto::calls::CallError;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::control::LocalVm;

use super::Node;
use super::answers::fits;
use super::targets::control_target;
use crate::node::question;

/// The part of `all` that follows `after` and fits into an answer, in the order of the UUIDs, and whether more follows.
pub fn page(mut all: Vec<LocalVm>, after: Option<VmId>) -> (Vec<LocalVm>, bool) {
    all.retain(|local| after.is_none_or(|after| local.vm.id > after));
    all.sort_by_key(|local| local.vm.id);
    // One that is larger than a part is sent all the same: its vm.toml has a bound.
    let length = fits(&all).max(1).min(all.len());
    let more = length < all.len();
    all.truncate(length);
    (all, more)
}

/// The VMs of `member`; `None` if it does not answer each request within `deadline`.
pub async fn of_member(node: &Node, member: MemberId, deadline: Duration) -> Option<Vec<LocalVm>> {
    let target = control_target(&node.state(), member)?;
    let (mut all, mut after) = (Vec::new(), None);
    loop {
        let (part, more) = match question::vms_after(after).ask(&node.calls, &target, deadline).await {
            Ok(reply) => reply.ok()?,
            // It sends its list as a whole, if that fits.
            Err(CallError::TooOld { .. }) => return question::vms().answer_of(node, member, deadline).await,
            Err(_) => return None,
        };
        let last = part.last().map(|local| local.vm.id);
        all.extend(part);
        // A node that sends the same part again has nothing more.
        if !more || last <= after {
            return Some(all);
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
    use crate::node::answers::LIST_BYTES;

    #[test]
    fn a_list_of_any_length_goes_in_parts_that_fit() {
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
            let (part, more) = page(all.clone(), after);
            assert!(codec::encode(&part).unwrap().len() <= LIST_BYTES + 16);
            after = part.last().map(|local| local.vm.id);
            seen.extend(part);
            parts += 1;
            if !more {
                break;
            }
        }
        assert!(parts > 2);
        assert_eq!(seen, (0..5000).map(vm).collect::<Vec<_>>());
        assert_eq!(page(Vec::new(), None), (Vec::new(), false));
    }
}
