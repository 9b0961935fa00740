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
const AWAY: &str = "r2";
const THERE: &str = "r1";
/// The setting that is changed, and its new value.
const KEY: &str = "monitoring_interval";
const VALUE: &str = "6h";
/// The timeout for a running VM service to apply the setting.
const WRITTEN_WITHIN: Duration = Duration::from_secs(30);

/// Changes a setting and shows what each VM service has written to its settings file.
pub async fn run(scenario: &Scenario) -> Result<(), Refusal> {
    let before = settled(scenario).await?;
    scenario.output.explain(&format!("SIGSTOP stops {AWAY}'s VM service."));
    scenario.nodes.at(AWAY)?.signal_vm_service(Signal::STOP)?;
    let given = while_away(scenario, before).await;
    let began = Instant::now();
    scenario.nodes.at(AWAY)?.signal_vm_service(Signal::CONT)?;
    let given = given?;
    let same = |view: &SettingsView| *view == given;
    written(scenario, AWAY, "what the other has", same).await?;
    scenario.output.result(&format!(
        "SIGCONT continues {AWAY}'s VM service; {} ms later, its file has revision {} and the same settings as \
         {THERE}'s",
        began.elapsed().as_millis(),
        given.revision
    ));
    Ok(())
}

/// Waits until both agents and their VM services have the same settings revision. One host has just restarted.
async fn settled(scenario: &Scenario) -> Result<Revision, Refusal> {
    until("both hosts to have the same settings", WRITTEN_WITHIN, async || {
        let mut seen = Vec::new();
        for node in [THERE, AWAY] {
            let node = scenario.nodes.at(node)?;
            let settings: Settings = node.get("/v1/settings").await?;
            let view = applied_settings(&node.vms())?.ok_or("a VM service has no settings yet")?;
            seen.extend([settings.revision, view.revision]);
        }
        if seen.iter().all(|revision| *revision == seen[0]) { Ok(seen[0]) } else { Err(format!("{seen:?}").into()) }
    })
    .await
}

/// Changes the setting and returns the settings that the running VM service has applied.
async fn while_away(scenario: &Scenario, before: Revision) -> Result<SettingsView, Refusal> {
    let began = Instant::now();
    let change = format!("{KEY}={VALUE}");
    let set = ["settings", "set", &change, "--wait", "--timeout", "3s"];
    let changed = |view: &SettingsView| view.settings.get(KEY).is_some_and(|value| value == VALUE);
    let (refusal, there) = tokio::join!(scenario.refused(THERE, &set), async {
        let view = written(scenario, THERE, &change, changed).await?;
        Ok::<_, Refusal>((view, began.elapsed().as_millis()))
    });
    let (refusal, (view, took)) = (refusal?, there?);
    let revision = view.revision;
    check(revision > before, || format!("the revision was {before}, and is {revision}"))?;
    scenario
        .output
        .result(&format!("{took} ms after the command, {THERE}'s VM service has written revision {revision}"));
    scenario.output.result(&format!("the command, which waits for every host, reports: {refusal}"));
    check(refusal.code == "timed_out" && refusal.message.contains(&format!("{AWAY} (")), || {
        format!("--wait does not name {AWAY}: {} ({})", refusal.message, refusal.code)
    })?;
    check(!refusal.message.contains(&format!("{THERE} (")), || {
        format!("--wait also names {THERE}: {}", refusal.message)
    })?;
    let old = applied_settings(&scenario.nodes.at(AWAY)?.vms())?.map_or(Revision::default(), |view| view.revision);
    check(old == before, || format!("{AWAY}'s VM service has revision {old} although it is stopped"))?;
    scenario.output.result(&format!("{AWAY}'s file still has revision {old}"));
    Ok(view)
}

/// Waits until the settings file of the VM service on `node` satisfies `wanted`.
async fn written(
    scenario: &Scenario,
    node: &str,
    what: &str,
    wanted: impl Fn(&SettingsView) -> bool,
) -> Result<SettingsView, Refusal> {
    let vms = scenario.nodes.at(node)?.vms();
    until(&format!("{what} in the file of {node}'s VM service"), WRITTEN_WITHIN, async || {
        let view = applied_settings(&vms)?.ok_or("no file")?;
        if wanted(&view) { Ok(view) } else { Err(format!("revision {}", view.revision).into()) }
    })
    .await
}
