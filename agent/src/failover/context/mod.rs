//! What the parts of `failover` are built from, and the calls to the VM service that they share.

mod vm_tasks;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::{User, Uses};
use landfall_replica::folder::closing::Host;
use landfall_replica::image::file_system::hung_mounts::start_probes;
use landfall_vm::launching::{BOOT_DISK, MACHINE_DISK};
pub(super) use vm_tasks::VmTasks;

use crate::codes;
use crate::node::Node;
use crate::replica_host::replicas::Replicas;
use crate::send::senders::Senders;

/// How often to check for work when no change has been reported.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Delay before a failed step is retried.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Timeout for one call to the VM service, which may have to wait for processes to exit.
pub(super) const SERVICE_DEADLINE: Duration = Duration::from_secs(30);

/// A list of the files in use that takes longer than this may be held up by a mount that hangs.
const SLOW_LISTING: Duration = Duration::from_secs(1);

/// The handles from which each part takes those that it needs.
#[derive(Clone)]
pub(super) struct FailoverContext {
    pub(super) node: Node,
    pub(super) replicas: Replicas,
    pub(super) senders: Senders,
    pub(super) tasks: Arc<VmTasks>,
}

/// Awaits a `call` to the VM service for at most `deadline`. `action` completes the message of a timeout.
pub(super) async fn call_within<T>(
    deadline: Duration,
    action: &str,
    call: impl Future<Output = Result<T, Refusal>>,
) -> Result<T, Refusal> {
    tokio::time::timeout(deadline, call).await.unwrap_or_else(|_| {
        let message = format!("timed out waiting for the VM service to {action}");
        Err(Refusal::new(Class::Unreachable, codes::VM_SERVICE_SILENT, message)
            .remedy("run `landfall node list` to check the host's VM service, and check that libvirt responds"))
    })
}

/// Returns the files that VMs on this host use. Ignores the archived definition of `vm`, except for its backing files.
pub(super) async fn file_uses(node: &Node, vm: VmId) -> Uses {
    let service = node.vms.service()?;
    let mut listing = pin!(call_within(SERVICE_DEADLINE, "list the files that its VMs use", service.file_uses()));
    let mut uses = match tokio::time::timeout(SLOW_LISTING, &mut listing).await {
        Ok(listed) => listed?,
        Err(_) => {
            // The service may be waiting for a mount that hangs. This process needs its own probe of that mount
            // before it compares the paths, so let both waits run at the same time.
            let reports = node.vms.vms().unwrap_or_default();
            start_probes(reports.iter().flat_map(|report| &report.images).map(|image| image.path.as_path()));
            listing.await?
        }
    };
    uses.retain(|file_use| file_use.is_base || !matches!(file_use.by, User::SetAside(id, _) if id == vm));
    Ok(uses)
}

/// Like `file_uses`, but also ignores the disks in the current definition of `vm`.
pub(super) async fn file_uses_by_others(node: &Node, vm: VmId) -> Uses {
    let mut uses = file_uses(node, vm).await?;
    uses.retain(|file_use| file_use.is_base || !matches!(file_use.by, User::Vm(id, _) if id == vm));
    Ok(uses)
}

/// Collects the facts about this host that are needed to decide whether a run's files can be deleted.
pub(super) async fn host_facts(node: &Node, uses: Uses) -> Result<Host, Refusal> {
    let own_disks: &[&str] = if node.vms.defines_vms().await? { &[MACHINE_DISK, BOOT_DISK] } else { &[] };
    Ok(Host { uses, own_disks })
}
