//! Demo step: enables replication and checks that the chosen host has registered the replica.

use landfall_proto::Refusal;

use crate::demo::scenario::{AWAY_CAP, Scenario, short_host_name};
use crate::demo::until::{check, io_error, step_failed};
use crate::demo::vms::WORKLOAD;
use landfall_api::shapes::vm::{PassedOver, VmDetail};
use landfall_vm::service::VmService;

/// The command that enables replication of the main VM.
pub const ENABLE: &[&str] =
    &["vm", "enable", WORKLOAD, "--to", AWAY_CAP, "--frequency", "30", "--recovery-points", "4"];

/// Enables replication of the VM and checks the chosen host.
pub async fn run(scenario: &Scenario) -> Result<(), Refusal> {
    let vm: VmDetail = scenario.run("p1", ENABLE).await?;
    let host = replica_host_of(&vm)?;
    scenario.output.result(&format!("chosen: {host}; {}", reasons(&vm.passed_over)));
    let others = ["r1", "r2", "rw"].into_iter().filter(|node| *node != host);
    for other in others {
        check(vm.passed_over.iter().any(|node| node.node.as_str() == other), || {
            format!("no reason is given why {other} was not chosen: {:?}", vm.passed_over)
        })?;
    }
    let file = scenario.registration(&host)?;
    let text = std::fs::read_to_string(&file).map_err(|error| io_error(&file, &error))?;
    check(text.contains("role = \"replica\"") && !text.contains("command"), || {
        format!("{} does not describe a replica: {text}", file.display())
    })?;
    scenario
        .output
        .result(&format!("{host} has registered it: vms/{}/vm.toml says role = \"replica\"", scenario.workload.id));
    match scenario.nodes.node_named(&host)?.vm_service().start(scenario.workload.id).await {
        Err(refusal) if refusal.code == "vm_is_replica" => {
            scenario.output.result(&format!("a manual start there is refused: {refusal}"));
            Ok(())
        }
        other => Err(step_failed(format!("{host}'s VM service did not refuse to start the replica: {other:?}"))),
    }
}

/// Returns the short name of the VM's replica host.
pub fn replica_host_of(vm: &VmDetail) -> Result<String, Refusal> {
    let host = vm.status.replica_host.as_deref().map(|host| short_host_name(host).to_owned());
    host.ok_or_else(|| step_failed(format!("{} has no replica host", vm.status.name)))
}

/// Formats the reasons why hosts were not chosen as one line.
pub fn reasons(passed_over: &[PassedOver]) -> String {
    let phrases = passed_over.iter().map(|node| format!("not {}: it {}", node.node, node.reason));
    phrases.collect::<Vec<_>>().join("; ")
}
