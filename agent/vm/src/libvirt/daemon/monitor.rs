//! Sends QMP commands directly to a VM's QEMU. libvirt then flags the VM as tainted until it stops.

use landfall_proto::id::VmId;
use serde_json::{Value, json};

use super::virsh::{CHANGE, Failure, Trouble, Virsh};

/// Runs one QMP command and returns its result.
pub(in crate::libvirt) async fn run(
    virsh: &Virsh,
    vm: VmId,
    command: &str,
    arguments: Value,
) -> Result<Value, Failure> {
    let request = json!({ "execute": command, "arguments": arguments }).to_string();
    let response = virsh.run(CHANGE, &["qemu-monitor-command", &vm.to_string(), &request]).await?;
    parse_response(&response)
        .map_err(|why| Failure { trouble: Trouble::Other, said: format!("QEMU command {command} failed: {why}") })
}

/// Runs `actions` atomically, as one QMP transaction.
pub(in crate::libvirt) async fn run_transaction(
    virsh: &Virsh,
    vm: VmId,
    actions: Vec<(&str, Value)>,
) -> Result<(), Failure> {
    let actions: Vec<Value> = actions.into_iter().map(|(kind, data)| json!({ "type": kind, "data": data })).collect();
    run(virsh, vm, "transaction", json!({ "actions": actions })).await.map(drop)
}

/// Extracts the result or the error from a QMP response. `virsh` exits successfully in both cases.
fn parse_response(response: &str) -> Result<Value, String> {
    let mut response: Value = serde_json::from_str(response).map_err(|error| error.to_string())?;
    match response.get_mut("return") {
        Some(value) => Ok(value.take()),
        None => Err(response["error"]["desc"].as_str().unwrap_or("no reason given").to_owned()),
    }
}
