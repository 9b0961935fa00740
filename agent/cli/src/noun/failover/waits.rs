//! Client-side waits after a `failover` request returns: for a test VM to boot, and for a reversal to resync.

use std::time::Duration;

use hyper::Method;
use landfall_api::client::{Patience, route};
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::next::Need;
use landfall_api::shapes::site::GuestStatus;
use landfall_api::shapes::vm::{ReplicationState, VmSelector, VmStatus};
use landfall_proto::display::format_duration;
use tokio::time::Instant;

use crate::amount::MINUTE;
use crate::noun::vm::brief;
use crate::session::{EarlyExit, Session};
use crate::summary::Summary;

/// The timeout for a test VM's guest agent. A VM may have the agent's channel without the agent being installed.
const GUEST_AGENT_TIMEOUT: Duration = Duration::from_secs(3 * MINUTE);

/// The interval at which a reversal or a guest is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Waits for a test VM's guest agent, if any, and reports whether the VM booted. Does not affect the exit code.
pub(super) async fn report_test_boot(
    vm: &VmSelector,
    wait: WaitSeconds,
    session: &mut Session<'_>,
) -> Result<(), EarlyExit> {
    let (path, client, started) = (route(&["vms", &vm.to_string(), "guest"]), session.client().clone(), Instant::now());
    let poll_guest = async {
        loop {
            let guest: GuestStatus =
                client.send(Method::GET, &path, None::<&()>, Patience::Quick).await.ok()?.shape().ok()?;
            if !guest.has_agent
                || guest.proof.is_some()
                || started.elapsed() >= wait.duration().min(GUEST_AGENT_TIMEOUT)
            {
                return Some(guest);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let Some(GuestStatus { has_agent, proof, console: Some(console) }) =
        session.wait_for(poll_guest, true, "waiting for the guest agent").await?
    else {
        return Ok(());
    };
    let message = match proof {
        Some(proof) => format!("The test copy has booted ({proof})."),
        None if has_agent => {
            format!(
                "Cannot confirm that the test copy booted, because its guest agent did not respond within {}. \
                 Check its console.",
                format_duration(started.elapsed().as_secs())
            )
        }
        None => "Cannot confirm that the test copy booted, because it has no guest agent. Check its console, or run \
             `landfall site drill` to probe its ports."
            .to_owned(),
    };
    let text = Summary::new(message).each("Console: ", [console]).text(&session.console().style);
    Ok(session.console().write_data(text.as_bytes())?)
}

/// Shows progress until a reversal has resynced, and returns true if it has. The agent's own wait ends when the resync
/// starts, which scripts rely on.
pub(super) async fn follow_reversal(
    vm: &VmSelector,
    wait: WaitSeconds,
    label: &str,
    session: &mut Session<'_>,
) -> Result<bool, EarlyExit> {
    let (path, client) = (route(&["vms", &vm.to_string()]), session.client().clone());
    session.watch(path.clone(), |answer| brief::progress_line(&answer.shape().ok()?));
    let wait_for_resync = async {
        loop {
            let answer = client.send(Method::GET, &path, None::<&()>, Patience::Quick).await;
            let Ok(VmStatus { state, next, .. }) = answer.and_then(|answer| answer.shape()) else { return false };
            match next.map(|next| next.need) {
                Some(Need::Due) => return false,
                Some(Need::Optional) | None if state == ReplicationState::Replicating => return true,
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    };
    Ok(session.wait_for(tokio::time::timeout(wait.duration(), wait_for_resync), true, label).await?.unwrap_or(false))
}
