//! Demo step: moves the replica between hosts, with and without notifying the primary.

use std::time::{Duration, Instant};

use landfall_proto::Refusal;
use landfall_proto::display::format_size;

use super::placement::replica_host_of;
use crate::demo::nodes::NON_NOTIFYING_HOST;
use crate::demo::scenario::{Scenario, describe_activity};
use crate::demo::until::{check, step_failed, until};
use crate::demo::vms::WORKLOAD;
use landfall_api::shapes::event::Event;
use landfall_api::shapes::vm::{VmDetail, VmLocation};

/// The timeout for a move and the first recovery point after it.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);
/// During a move, the primary may send at most 1/20 of the disks in addition to the VM's writes.
const RESEND_DIVISOR: u64 = 20;

/// Moves the replica to the other host and back. Only one of the two hosts notifies the primary.
pub async fn run(scenario: &Scenario) -> Result<(), Refusal> {
    for _ in 0..2 {
        let before = scenario.show("p1").await?;
        let from = replica_host_of(&before)?;
        let to = if from == "r1" { "r2" } else { "r1" };
        if from == NON_NOTIFYING_HOST {
            scenario.output.explain(&format!(
                "{from} hands the replica over, but is configured not to notify the primary. The primary fails to send \
                 and asks the CAP."
            ));
        } else {
            scenario.output.explain(&format!("{from} hands the replica over and notifies the primary."));
        }
        move_replica(scenario, &before, &from, to).await?;
    }
    Ok(())
}

async fn move_replica(scenario: &Scenario, before: &VmDetail, from: &str, to: &str) -> Result<(), Refusal> {
    let last_seen = last_event_id(scenario, "p1").await?;
    let started = Instant::now();
    let words = ["vm", "move", WORKLOAD, "--to", to, "--wait"];
    let (location, gap) = tokio::join!(scenario.run::<VmLocation>("r1", &words), measure_point_gap(scenario, "p1", to));
    let (location, gap) = (location?, gap?);
    check(location.node.as_str() == to, || format!("the move ended with the replica on {}", location.node))?;
    let files = copied_size(scenario, to, "replica_moved").await?;
    scenario.output.result(&format!(
        "{files} of the replica's files were copied from {from} to {to}, in {} ms",
        started.elapsed().as_millis()
    ));
    let after = scenario.show("p1").await?;
    let sent_bytes = after.status.sent_bytes.saturating_sub(before.status.sent_bytes);
    let total: u64 = after.disks.iter().map(|disk| disk.bytes).sum();
    let wire_bytes = after.status.wire_bytes.saturating_sub(before.status.wire_bytes);
    scenario.output.result(&format!(
        "meanwhile the primary sent only change sets, {} ({} on the wire): {} bytes in total before, {} after",
        format_size(sent_bytes),
        format_size(wire_bytes),
        before.status.sent_bytes,
        after.status.sent_bytes,
    ));
    let written_bytes = scenario.scale.written_in(started.elapsed());
    check(sent_bytes < total / RESEND_DIVISOR + written_bytes, || {
        format!("the primary sent {sent_bytes} bytes of {total} again because of the move")
    })?;
    let event_summary = until("p1 to say how it has learned of the move", MOVE_TIMEOUT, async || {
        Ok(check_move_events(scenario, from, to, last_seen).await?)
    })
    .await?;
    scenario.output.result(&format!(
        "{gap} ms passed between the last point on {from} and the first on {to}, without an operator. {event_summary}"
    ));
    Ok(())
}

/// Returns the milliseconds between the old host's last acknowledged point and the first from `to`, as observed on the
/// primary host `node`.
async fn measure_point_gap(scenario: &Scenario, node: &str, to: &str) -> Result<u128, Refusal> {
    let (mut newest, mut last_point_seen_at) = (None, Instant::now());
    until(&format!("a point acknowledged by {to}"), MOVE_TIMEOUT, async || {
        let vm = scenario.show(node).await?;
        let is_target_in_sync = vm.status.in_sync.iter().any(|node| node.as_str() == to);
        if vm.status.last_point_at > newest {
            if is_target_in_sync {
                return Ok(last_point_seen_at.elapsed().as_millis());
            }
            (newest, last_point_seen_at) = (vm.status.last_point_at, Instant::now());
        }
        Err(describe_activity(&vm).into())
    })
    .await
}

/// Returns the formatted byte count of the latest event of the given `kind` on `node`.
pub(super) async fn copied_size(scenario: &Scenario, node: &str, kind: &str) -> Result<String, Refusal> {
    // Poll, because the event is emitted shortly after the site has recorded the new copy.
    until("the event of the copy", MOVE_TIMEOUT, async || {
        let events = scenario.nodes.node_named(node)?.events().await?;
        let event = events.iter().rfind(|event| event.kind == kind);
        let count = event.and_then(|event| event.fields.get("bytes")?.parse::<u64>().ok());
        count.map(format_size).ok_or_else(|| format!("{node} does not report what it has copied").into())
    })
    .await
}

async fn last_event_id(scenario: &Scenario, node: &str) -> Result<u64, Refusal> {
    Ok(scenario.nodes.node_named(node)?.events().await?.last().map_or(0, |event| event.id))
}

/// Checks in the primary's events that it learned of the move as expected: by notification, or by asking the replica
/// site's leader at its client access point (CAP). Ignores events up to the ID `last_seen`.
async fn check_move_events(scenario: &Scenario, from: &str, to: &str, last_seen: u64) -> Result<String, Refusal> {
    let events: Vec<Event> = scenario.nodes.node_named("p1")?.events().await?;
    let new_events = || events.iter().filter(|event| event.id > last_seen && event.vm == Some(scenario.workload.id));
    let find = |kind: &str| new_events().rfind(|event| event.kind == kind).map(|event| event.message.clone());
    let kinds: Vec<&str> = new_events().map(|event| event.kind.as_str()).collect();
    if from == NON_NOTIFYING_HOST {
        check(!kinds.contains(&"replica_moved"), || {
            "p1 was notified of the move although notifications are disabled".to_owned()
        })?;
        let failure_message = find("sending_failed");
        let location_message = find("replica_located");
        return match (failure_message, location_message) {
            (Some(failure_message), Some(location_message)) => {
                Ok(format!("p1 reported: \"{failure_message}\", then: \"{location_message}\""))
            }
            _ => Err(step_failed(format!("p1 did not fail and then ask the CAP for {to}; its events: {kinds:?}"))),
        };
    }
    let notice = find("replica_moved");
    notice
        .map(|notice| format!("p1 reported: \"{notice}\""))
        .ok_or_else(|| step_failed(format!("p1 was not notified; its events: {kinds:?}")))
}
