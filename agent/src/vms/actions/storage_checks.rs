//! Asks about the images of a VM before a plan relies on them.

use std::time::Duration;

use landfall_api::shapes::Utc;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::site::{MemberRequest, SiteRequest};
use landfall_proto::{Refusal, feature};
use landfall_store::State;
use landfall_store::internal::{LastImages, last_images};

use crate::codes;
use crate::node::{Node, member_view, peers, question};
use crate::vms::context::AgentContext;
use crate::vms::status::census::name;

/// How long a host may take to read the headers of a VM's images.
const DEADLINE: Duration = Duration::from_secs(3);

/// The fault with this `code` that the host of `vm` reports.
pub(crate) async fn ask_host(context: &AgentContext, vm: VmId, code: &str) -> Option<Refusal> {
    let node = &context.node;
    let host = node.state().sending(vm)?.sender.filter(|host| member_view::live(node).get(host) == Some(&true))?;
    let fault = if host == node.me {
        Box::pin(context.failover.disks.check_storage(vm)).await.err()
    } else {
        question::member(MemberRequest::CheckStorage(Form, vm))
            .ask_member(node, host, DEADLINE, codes::NODE_UNREACHABLE)
            .await
            .err()
    };
    fault.filter(|why| why.code == code)
}

/// The unreadable disk of `vm`, which is a primary of this site.
pub(crate) async fn damage(context: &AgentContext, vm: VmId) -> Option<Refusal> {
    ask_host(context, vm, codes::DISK_DAMAGED).await
}

/// The same for a primary of another `site`.
pub(crate) async fn damage_at(node: &Node, site: &Fqdn, vm: VmId) -> Option<Refusal> {
    let state = node.state();
    let peer = state.peers.get(site).filter(|peer| peer.list.level.0 >= feature::RECOVERY)?;
    let asked = question::site_done(SiteRequest::CheckStorage(Form, vm));
    peers::first_answer_within(node, peer, &asked, 2 * DEADLINE)
        .await
        .ok()?
        .err()
        .filter(|why| why.code == codes::DISK_DAMAGED)
}

/// What the plan of a failover says if `vm` has left images here that are newer than its points.
pub(crate) fn last_images_note(state: &State, vm: VmId) -> Option<String> {
    let LastImages { branch, host, at, .. } = last_images(state, vm)?;
    let images = format!("its images from {} (saved as branch {branch} on {})", Utc(at), name(state, host));
    Some(match state.replicas.get(&vm)?.holder == host {
        true => {
            format!("the VM will start from {images}, unless you choose a recovery point or a newer one has arrived")
        }
        false => format!(
            "the VM will not use {images}; run `landfall point export {vm} DIR --branch {branch}` to export them"
        ),
    })
}
