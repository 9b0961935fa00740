//! Removes what a self-test has created, from whichever state it was left in.

use hyper::Method;
use landfall_api::client::route;
use landfall_api::shapes::vm::{ReplicationState, VmDisabled, VmStatus};
use landfall_proto::{Class, Refusal};
use landfall_vm::bars::has_bar;
use landfall_vm::selftest::remove_selftest_files;

use super::host::Host;
use super::record::Record;
use super::volume;
use super::waiting::Deadline;
use crate::codes;

/// Removes the replica, the domain and the volume of `record`, and then the record. Idempotent.
pub(super) async fn remove(host: &Host, record: &Record, deadline: Deadline) -> Result<(), Refusal> {
    let replica_left = remove_all(host, record, deadline).await.map_err(|error| {
        let remedy = format!(
            "{}. Then run `landfall site selftest --clean`. If you remove the VM and volume {} yourself, delete {}",
            error.remedy.as_deref().unwrap_or("fix this"),
            record.name(),
            host.state.record_file().display()
        );
        error.remedy(remedy)
    })?;
    host.state.clear()?;
    let Some(why) = replica_left else { return Ok(()) };
    let message = format!("the other site has not confirmed that it deleted {}: {why}", record.name());
    Err(Refusal::new(Class::Failed, codes::SELFTEST_CHECK_FAILED, message)
        .remedy("no action is needed; that site deletes the VM within two hours"))
}

/// Returns why the other site may still have the VM, if it did not confirm the removal.
async fn remove_all(host: &Host, record: &Record, deadline: Deadline) -> Result<Option<String>, Refusal> {
    // The guest is stopped and its volume freed even if the agent is down.
    let disabled = deadline.shortened().until(async || disable(host, record, deadline).await).await;
    deadline
        .until(async || {
            // A restore or failback that is just ending can define the domain again.
            remove_domain(host, record, deadline).await?;
            if disabled.is_ok() { check_forgotten(host, record, deadline).await } else { Ok(()) }
        })
        .await?;
    deadline.shortened().until(async || volume::delete(host, record, deadline).await).await?;
    let replica_left = disabled?;
    remove_selftest_files(&host.vm_path, record.number)?;
    Ok(replica_left)
}

async fn disable(host: &Host, record: &Record, deadline: Deadline) -> Result<Option<String>, Refusal> {
    let path = route(&["vms", &record.vm().to_string(), "replication"]);
    match host.send::<VmDisabled>(Method::DELETE, &path, None::<&()>, deadline).await {
        Ok(disabled) => Ok(disabled.replica_left),
        Err(error) if error.class == Class::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

async fn remove_domain(host: &Host, record: &Record, deadline: Deadline) -> Result<(), Refusal> {
    let id = record.vm().to_string();
    let is_listed = |list: String| list.lines().any(|line| line.trim() == id);
    if is_listed(host.virsh(&["list", "--uuid"], deadline).await?) {
        host.virsh(&["destroy", &id], deadline).await?;
    }
    if is_listed(host.virsh(&["list", "--all", "--uuid"], deadline).await?) {
        let undefine = ["undefine", &id, "--managed-save", "--snapshots-metadata", "--checkpoints-metadata"];
        host.virsh(&undefine, deadline).await?;
    }
    Ok(())
}

/// Fails while this site still knows the VM, or blocks its start.
async fn check_forgotten(host: &Host, record: &Record, deadline: Deadline) -> Result<(), Refusal> {
    let vms: Vec<VmStatus> = host.get("/v1/vms").await?;
    if let Some(vm) = vms.iter().find(|vm| vm.uuid == record.vm()) {
        // The agent completes a `vm enable` even if its client was killed, so that request can be the later one.
        if vm.state != ReplicationState::Disabled {
            disable(host, record, deadline).await?;
        }
        return Err(deadline.pending("the agent still lists the VM"));
    }
    match has_bar(&host.vm_path, record.vm())? {
        true => Err(deadline.pending("the start of the VM is still blocked")),
        false => Ok(()),
    }
}
