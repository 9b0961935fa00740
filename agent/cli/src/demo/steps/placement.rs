//! Demo step: enables replication and checks that the chosen host has registered the replica.

use landfall_proto::Refusal;

use crate::demo::scenario::{R_CAP, Scenario, short_host_name};
use crate::demo::until::{check, io_error, step_failed};
use crate::demo::vms::WORKLOAD;
use landfall_api::shapes::vm::{PassedOver, VmDetail};
use landfall_vm::service::VmService;

/// The command that enables replication of the main VM.
pub const ENABLE: &[&str] = &["vm", "enable", WORKLOAD, "--to", R_CAP, "--frequency", "30", "--recovery-points", "4"];

/// Enables replication of the VM and checks the chosen host.
pub async fn run(scenario: &Scenario) -> Result<(), Refusal> {
    let enabled: VmDetail = scenario.run("p1", ENABLE).await?;
    let chosen = holder(&enabled)?;
    scenario.output.result(&format!("chosen: {chosen}; {}", reasons(&enabled.passed_over)));
    let others = ["r1", "r2", "rw"].into_iter().filter(|node| *node != chosen);
    for other in others {
        check(enabled.passed_over.iter().any(|node| node.node.as_str() == other), || {
            format!("no reason is given why {other} was not chosen: {:?}", enabled.passed_over)
        })?;
    }
    let file = scenario.registration(&chosen)?;
    let text = std::fs::read_to_string(&file).map_err(|error| io_error(&file, &error))?;
    check(text.contains("role = \"replica\"") && !text.contains("command"), || {
        format!("{} does not describe a replica: {text}", file.display())
    })?;
    scenario
        .output
        .result(&format!("{chosen} has registered it: vms/{}/vm.toml says role = \"replica\"", scenario.workload.id));
    match scenario.nodes.node_named(&chosen)?.vm_service().start(scenario.workload.id).await {
        Err(refusal) if refusal.code == "vm_is_replica" => {
            scenario.output.result(&format!("a manual start there is refused: {refusal}"));
            Ok(())
        }
        other => Err(step_failed(format!("{chosen}'s VM service did not refuse to start the replica: {other:?}"))),
    }
}

/// Returns the short name of the VM's replica host.
pub fn holder(vm: &VmDetail) -> Result<String, Refusal> {
    let host = vm.status.replica_host.as_deref().map(|host| short_host_name(host).to_owned());
    host.ok_or_else(|| step_failed(format!("{} has no replica host", vm.status.name)))
}

/// Formats the reasons why hosts were not chosen as one line.
pub fn reasons(passed_over: &[PassedOver]) -> String {
    let each = passed_over.iter().map(|node| format!("not {}: it {}", node.node, node.reason));
    each.collect::<Vec<_>>().join("; ")
}
