//! The exchange between the three sites of a VM that has a third site. `store/src/state/vms/third_site` has the rules.
//!
//! - `claims`: asks the other two sites, and repeats Home's cascade to them.
//! - `answers`: answers those sites.
//! - `plan_checks`: asks afresh before a failover, move or failback.

pub(crate) mod answers;
pub(crate) mod claims;
pub(crate) mod plan_checks;

use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::extension::{ExtensionAnswer, ExtensionRequest};
use landfall_proto::id::Fqdn;
use landfall_proto::message::site::{SiteAnswer, SiteRequest};
use tokio::time::timeout;

use crate::node::Node;
use crate::node::network::answers::unexpected_response_error;
use crate::node::network::rpc;
use crate::vms::requests::ask_peer;

/// Sends `request` to `site`, and waits at most `deadline` for all its hosts together.
pub(crate) async fn ask_site(
    node: &Node,
    site: &Fqdn,
    request: ExtensionRequest,
    deadline: Duration,
) -> Result<ExtensionAnswer, Refusal> {
    let question = rpc::site(SiteRequest::Extension(request));
    let silent_error = |_| {
        Refusal::new(
            landfall_proto::Class::Unreachable,
            crate::codes::PEER_UNREACHABLE,
            format!("{site} does not answer"),
        )
    };
    match timeout(deadline, ask_peer(node, site, &question, deadline)).await.map_err(silent_error)?? {
        SiteAnswer::Extension(answer) => Ok(answer),
        _ => Err(unexpected_response_error(site.as_str())),
    }
}
