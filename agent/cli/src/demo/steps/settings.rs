//! Demo step: changes a setting while one host's VM service is suspended.

use std::time::{Duration, Instant};

use landfall_proto::Refusal;
use landfall_proto::id::Revision;
use rustix::process::Signal;

use crate::demo::scenario::Scenario;
use crate::demo::until::{check, until};
use landfall_api::shapes::settings::Settings;
use landfall_vm::directory::applied_settings;
use landfall_vm::service::SettingsView;

/// The host whose VM service is suspended, and the host whose VM service keeps running.
const SUSPENDED_HOST: &str = "r2";
const RUNNING_HOST: &str = "r1";
/// The setting that is changed, and its new value.
const KEY: &str = "monitoring_interval";
const VALUE: &str = "6h";
/// The timeout for a running VM service to apply the setting.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// Changes a setting and shows what each VM service has written to its settings file.
pub async fn run(scenario: &Scenario) -> Result<(), Refusal> {
    let before = wait_for_same_revision(scenario).await?;
    scenario.output.explain(&format!("SIGSTOP stops {SUSPENDED_HOST}'s VM service."));
    scenario.nodes.node_named(SUSPENDED_HOST)?.signal_vm_service(Signal::STOP)?;
    let applied = change_setting(scenario, before).await;
    let resumed_at = Instant::now();
    scenario.nodes.node_named(SUSPENDED_HOST)?.signal_vm_service(Signal::CONT)?;
    let applied = applied?;
    let is_applied = |view: &SettingsView| *view == applied;
    wait_for_settings(scenario, SUSPENDED_HOST, "what the other has", is_applied).await?;
    scenario.output.result(&format!(
        "SIGCONT continues {SUSPENDED_HOST}'s VM service; {} ms later, its file has revision {} and the same settings as \
         {RUNNING_HOST}'s",
        resumed_at.elapsed().as_millis(),
        applied.revision
    ));
    Ok(())
}

/// Waits until both agents and their VM services have the same settings revision. One host has just restarted.
async fn wait_for_same_revision(scenario: &Scenario) -> Result<Revision, Refusal> {
    until("both hosts to have the same settings", APPLY_TIMEOUT, async || {
        let mut revisions = Vec::new();
        for node in [RUNNING_HOST, SUSPENDED_HOST] {
            let node = scenario.nodes.node_named(node)?;
            let settings: Settings = node.get("/v1/settings").await?;
            let view = applied_settings(&node.vms())?.ok_or("a VM service has no settings yet")?;
            revisions.extend([settings.revision, view.revision]);
        }
        if revisions.iter().all(|revision| *revision == revisions[0]) {
            Ok(revisions[0])
        } else {
            Err(format!("{revisions:?}").into())
        }
    })
    .await
}

/// Changes the setting and returns the settings that the running VM service has applied.
async fn change_setting(scenario: &Scenario, before: Revision) -> Result<SettingsView, Refusal> {
    let started_at = Instant::now();
    let change = format!("{KEY}={VALUE}");
    let set = ["settings", "set", &change, "--wait", "--timeout", "3s"];
    let has_new_value = |view: &SettingsView| view.settings.get(KEY).is_some_and(|value| value == VALUE);
    let (refusal, applied) = tokio::join!(scenario.expect_refusal(RUNNING_HOST, &set), async {
        let view = wait_for_settings(scenario, RUNNING_HOST, &change, has_new_value).await?;
        Ok::<_, Refusal>((view, started_at.elapsed().as_millis()))
    });
    let (refusal, (view, elapsed_ms)) = (refusal?, applied?);
    let revision = view.revision;
    check(revision > before, || format!("the revision was {before}, and is {revision}"))?;
    scenario.output.result(&format!(
        "{elapsed_ms} ms after the command, {RUNNING_HOST}'s VM service has written revision {revision}"
    ));
    scenario.output.result(&format!("the command, which waits for every host, reports: {refusal}"));
    check(refusal.code == "timed_out" && refusal.message.contains(&format!("{SUSPENDED_HOST} (")), || {
        format!("--wait does not name {SUSPENDED_HOST}: {} ({})", refusal.message, refusal.code)
    })?;
    check(!refusal.message.contains(&format!("{RUNNING_HOST} (")), || {
        format!("--wait also names {RUNNING_HOST}: {}", refusal.message)
    })?;
    let stale_revision = applied_settings(&scenario.nodes.node_named(SUSPENDED_HOST)?.vms())?
        .map_or(Revision::default(), |view| view.revision);
    check(stale_revision == before, || {
        format!("{SUSPENDED_HOST}'s VM service has revision {stale_revision} although it is stopped")
    })?;
    scenario.output.result(&format!("{SUSPENDED_HOST}'s file still has revision {stale_revision}"));
    Ok(view)
}

/// Waits until the settings file of the VM service on `node` satisfies `is_wanted`.
async fn wait_for_settings(
    scenario: &Scenario,
    node: &str,
    what: &str,
    is_wanted: impl Fn(&SettingsView) -> bool,
) -> Result<SettingsView, Refusal> {
    let vms = scenario.nodes.node_named(node)?.vms();
    until(&format!("{what} in the file of {node}'s VM service"), APPLY_TIMEOUT, async || {
        let view = applied_settings(&vms)?.ok_or("no file")?;
        if is_wanted(&view) { Ok(view) } else { Err(format!("revision {}", view.revision).into()) }
    })
    .await
}
