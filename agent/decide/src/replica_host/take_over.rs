//! Decides whether a primary site may take over another primary's replica.
//!
//! Authorization entries without a trust group are all in `DEFAULT`, so that group does not show that two primaries are
//! related.

use std::time::Duration;

use landfall_api::shapes::authorization::DEFAULT_TRUST_GROUP;
use landfall_proto::id::{Fqdn, UnixMillis};
use landfall_proto::message::control::ReplicaFigures;
use landfall_proto::model::Replica;
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::operations::unreachable_peer::UNREACHABLE_AFTER;
use crate::vms::health_rules::age_if_late;

/// Returns true if a primary is still replicating. `is_late` tells whether its newest point is overdue, and is `None`
/// if it has no point. `is_hindered` means that this site cannot accept its data, and `is_heard` that it was in contact
/// recently.
fn is_still_sending(is_late: Option<bool>, is_hindered: bool, is_heard: bool) -> bool {
    is_late.map_or(is_heard, |is_late| !is_late || (is_hindered && is_heard))
}

/// Fails if the current primary is still replicating, unless the replica is paused, stopped or in an explicit trust
/// group. `heard_ago` is the time since that primary's last message.
pub fn check_takeover(
    replica: &Replica,
    figures: &ReplicaFigures,
    heard_ago: Option<Duration>,
    here: &Fqdn,
    now: UnixMillis,
) -> Result<(), Refusal> {
    let has_explicit_group = replica.trust_group.as_str() != DEFAULT_TRUST_GROUP;
    let is_suspended = replica.paused.is_some() || replica.stopped.is_some();
    let interval = Duration::from_secs(u32::from(replica.frequency).into());
    let is_late = figures.points.last().map(|newest| age_if_late(newest.taken_at, interval, now).is_some());
    if has_explicit_group
        || is_suspended
        || !is_still_sending(is_late, figures.fault.is_some(), heard_ago.is_some_and(|ago| ago < UNREACHABLE_AFTER))
    {
        return Ok(());
    }
    let vm = replica.vm.id;
    let message = format!("another site still replicates a VM with the UUID {vm} to {here}");
    Err(Refusal::new(Class::Refused, codes::PRIMARY_STILL_SENDS, message).field("take_over").remedy(format!(
        "if yours is a different VM, give it a new UUID; if the VM has moved, run `landfall vm pause {vm}` at \
         {here}, repeat this command, and run `landfall vm resume {vm}` at {here}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn primary_counts_as_active_until_replication_is_overdue_by_its_own_fault() {
        assert!(is_still_sending(Some(false), false, false), "its line is down for a moment");
        assert!(!is_still_sending(Some(true), false, true), "the VM has left a site that lives");
        assert!(is_still_sending(Some(true), true, true), "it waits for its quota");
        assert!(!is_still_sending(Some(true), true, false), "its site is gone");
        assert!(is_still_sending(None, false, true) && !is_still_sending(None, false, false), "a first copy");
    }
}
