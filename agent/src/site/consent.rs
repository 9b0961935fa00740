//! Implements `failover allow`, which records an operator's consent to a risky failback. Other sites cannot call it.

use landfall_api::events::Happening;
use landfall_api::shapes::failover::{FailbackAllow, FailbackAllowed};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::Refusal;
use landfall_proto::model::{Consent, SiteChange};

use crate::node::Node;
use crate::vms::actions::failover::confirm_name;
use crate::vms::census::resolve;

/// Commits the consents in `request` for the VM's next failback.
pub async fn allow(node: &Node, vm: &VmSelector, request: FailbackAllow) -> Result<FailbackAllowed, Refusal> {
    let id = resolve(node, vm).await?;
    let name = node.state().vm(id).spec().map_or_else(|| vm.to_string(), |spec| spec.name.to_string());
    confirm_name(&name, request.name.as_deref(), request.yes)?;
    let options = [
        (request.unencrypted, Consent::Unencrypted, "store its disks without encryption"),
        (request.overwrite, Consent::Overwrite, "overwrite its images although their other users are unknown"),
    ];
    let mut allowed = Vec::new();
    for (_, consent, text) in options.into_iter().filter(|(is_given, ..)| *is_given) {
        node.proposer.commit_change(SiteChange::Allow(id, consent)).await?;
        allowed.push(text);
    }
    if allowed.is_empty() {
        return Err(Refusal::invalid(
            "consent",
            "none",
            "specify --unencrypted or --overwrite, whichever the failback asked for",
        ));
    }
    let summary = format!("The next failback of {name} may {}.", allowed.join(", and "));
    node.events.record(Happening::info("failover", summary.clone()).vm(id));
    Ok(FailbackAllowed::new(id, summary))
}
