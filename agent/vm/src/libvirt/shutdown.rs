//! Shuts down a VM from any state, and reports in advance the states in which a planned failover would lose something.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::display::format_duration;
use landfall_proto::id::VmId;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::catalog::Catalog;
use super::daemon::virsh::{ASK, CHANGE, MIGRATED, Trouble, Virsh};
use super::domain::Domain;
use super::host::{Host, output_field};
use super::machine::Definitions;
use super::replicas::is_locked;
use super::service::Inner;
use crate::codes;
use crate::instant::Note;
use crate::retired::REPLICAS_FOLDER;
use crate::service::{MIGRATED_AWAY, SHUTDOWN_RETRY_INTERVAL, VmRole};

/// How long a guest may take to shut down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum number of VMs in one `virsh` call. Linux limits an argument to 128 KiB.
const MAX_VMS_PER_CALL: usize = 128;

/// Asks the guest of `vm` to shut down, and waits until it is off.
pub(super) async fn shut_down(service: &Arc<Inner>, vm: VmId) -> Result<(), Refusal> {
    let (_cancel_guard, cancelled) = oneshot::channel::<()>();
    let service = service.clone();
    // Spawn a task, so that replication resumes once the VM is off, even if the caller is cancelled.
    let task = tokio::spawn(async move {
        service.instants.stopping.lock().insert(vm);
        let job = service.instants.hold_for_shutdown(vm, SHUTDOWN_TIMEOUT + CHANGE).await;
        let off = tokio::select! {
            biased;
            _ = cancelled => {
                _ = timeout(SHUTDOWN_TIMEOUT, service.catalog.wait_until_off(vm)).await;
                Ok(())
            }
            off = request_until_off(&service, vm) => off,
        };
        service.instants.stopping.lock().remove(&vm);
        if let Some(job) = job {
            service.instants.thaw(job, None).await;
        }
        off
    });
    task.await.map_err(|error| {
        Refusal::new(Class::Failed, codes::INTERNAL, error.to_string())
            .remedy("run `virsh domstate VM` to see whether the VM is off, and try again if it is not")
    })?
}

async fn request_until_off(service: &Inner, vm: VmId) -> Result<(), Refusal> {
    let (host, catalog) = (&service.host, &service.catalog);
    // Let Pacemaker try first, so that it stops dependent resources before the VM.
    let mut is_requested = service.pacemaker.stop(vm).await?;
    let name = catalog.get(vm)?.domain.name.clone();
    let mut last_error = None;
    let off = async {
        let mut was_accepted = false;
        loop {
            let result = request_shutdown(host, vm, std::mem::take(&mut is_requested)).await;
            catalog.invalidate(vm);
            drop(catalog.poll(host).await);
            if timeout(SHUTDOWN_RETRY_INTERVAL, catalog.wait_until_off(vm)).await.is_ok() {
                return Ok(());
            }
            // Later errors are expected: a stopping guest does not respond, nor does libvirt for 30 s after a job.
            was_accepted |= result.is_ok();
            match result {
                Err(refusal) if last_error.is_some() && !was_accepted => return Err(refusal),
                result => last_error = result.err(),
            }
        }
    };
    let off = timeout(SHUTDOWN_TIMEOUT, off).await;
    off.unwrap_or_else(|_| {
        // If the last request failed, report that instead of blaming the guest.
        last_error.map_or(Ok(()), Err)?;
        let message = format!("VM {name} did not shut down within {}", format_duration(SHUTDOWN_TIMEOUT.as_secs()));
        Err(Refusal::new(Class::Failed, codes::VM_DOES_NOT_STOP, message).field("vm").remedy(format!(
            "shut the VM down from inside the guest, or run `virsh destroy {vm}` to force it off (like a \
                 power cut)"
        )))
    })
}

async fn request_shutdown(host: &Host, vm: VmId, wake_only: bool) -> Result<(), Refusal> {
    let id = vm.to_string();
    let information = host.virsh.run(ASK, &["dominfo", &id]).await?;
    // libvirt forgets a transient VM when it stops, and a failover needs it afterwards.
    if output_field(&information, "Persistent:") == Some("no") && is_locked(&host.private_dir.join(REPLICAS_FOLDER), vm)
    {
        host.define(host.virsh.run(ASK, &Definitions::dump_command(&id)).await?).await?;
    }
    let shutdown: &[&str] = &["shutdown", &id, "--mode", "agent,acpi"];
    let commands: &[&[&str]] = match output_field(&information, "State:") {
        // After a power-off during the start of a backup job, libvirt stays "in shutdown" for 30 s and rejects calls.
        Some("shut off" | "in shutdown") => return Ok(()),
        // The guest has crashed, and QEMU is only kept for debugging.
        Some("crashed") => &[&["destroy", &id, "--graceful"]],
        Some("paused") => &[&["resume", &id], shutdown],
        Some("pmsuspended") => &[&["dompmwakeup", &id], shutdown],
        _ => &[shutdown],
    };
    let commands: Vec<&[&str]> = commands.iter().copied().filter(|words| !wake_only || *words != shutdown).collect();
    if commands.is_empty() {
        return Ok(());
    }
    Ok(host.virsh.run_all(CHANGE, &commands).await.map(drop)?)
}

/// Kills the unresponsive QEMU of `vm` if its guest has powered off. QEMU 10.0 can hang forever if it exits while
/// creating a backup job's scratch image, and the VM then cannot be started.
pub(super) async fn kill_hung_qemu(virsh: &Virsh, vm: VmId) {
    let id = vm.to_string();
    if virsh.run(ASK, &["domstate", &id]).await.is_ok_and(|state| state.trim() == "in shutdown") {
        let failure = virsh.run(CHANGE, &["destroy", &id]).await.err();
        tracing::warn!(%vm, ?failure, "killing a QEMU process that hung after its guest powered off");
    }
}

/// The obstacles to a planned failover of this host's VMs.
#[derive(Debug, Default)]
pub(super) struct Obstacles {
    cached: Mutex<Vec<Note>>,
}

impl Obstacles {
    /// Runs forever, and refreshes the obstacles whenever a VM changes.
    pub(super) async fn keep_updated(&self, host: &Host, catalog: &Catalog) {
        let mut changes = catalog.changes();
        loop {
            let may_move = |role| matches!(role, VmRole::Primary | VmRole::FailedOver);
            let ids = catalog.all().into_iter().filter(|entry| may_move(entry.domain.role));
            let ids: Vec<VmId> = ids.map(|entry| entry.domain.id).collect();
            if let Ok(mut obstacles) = find_obstacles(&host.virsh, &ids).await {
                obstacles.retain(|note| note.code != MIGRATED_AWAY);
                *self.cached.lock() = obstacles;
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    pub(super) fn cached(&self) -> Vec<Note> {
        self.cached.lock().clone()
    }
}

/// Queries libvirt for the current obstacles to a planned failover of `vms`.
pub(super) async fn find_obstacles(virsh: &Virsh, vms: &[VmId]) -> Result<Vec<Note>, Refusal> {
    let ids: Vec<(VmId, String)> = vms.iter().map(|vm| (*vm, vm.to_string())).collect();
    let mut notes = Vec::new();
    for batch in ids.chunks(MAX_VMS_PER_CALL) {
        let commands = batch.iter().flat_map(|(_, id)| {
            let id = id.as_str();
            [
                vec!["dominfo", id],
                vec!["domstate", id, "--reason"],
                vec!["dumpxml", id],
                vec!["dumpxml", id, "--inactive"],
            ]
        });
        let commands: Vec<Vec<&str>> = commands.collect();
        let commands: Vec<&[&str]> = commands.iter().map(Vec::as_slice).collect();
        let (answers, failure) = virsh.each(ASK, &commands).await?;
        // A failed query yields empty output, which rules out an obstacle only if the VM has disappeared.
        let is_incomplete = answers.iter().any(|answer| answer.trim().is_empty());
        if let Some(failure) = failure.filter(|failure| is_incomplete && failure.trouble != Trouble::NoDomain) {
            return Err(failure.into());
        }
        for ((vm, _), answers) in batch.iter().zip(answers.chunks(4)) {
            if let [information, state, live, persistent] = answers {
                notes.extend(state_obstacle(*vm, information, state.trim()));
                notes.extend(disk_obstacles(*vm, live, persistent));
            }
        }
    }
    Ok(notes)
}

fn state_obstacle(vm: VmId, information: &str, state: &str) -> Option<Note> {
    let (code, message, remedy) = if output_field(information, "Persistent:") == Some("no") {
        (
            codes::VM_TRANSIENT,
            "the VM is transient, so its definition would be lost when a planned failover shuts it down",
            format!(
                "before a planned failover, release the VM from the program that started it, and make it \
                 persistent with `virsh dumpxml --security-info {vm} | virsh define /dev/stdin`"
            ),
        )
    } else if output_field(information, "Managed save:") == Some("yes") {
        (
            codes::VM_SAVED,
            "the VM is saved (managed save), and a planned failover would lose its saved memory state",
            format!(
                "before a planned failover, run `virsh start {vm}`, or discard the saved state with `virsh \
                 managedsave-remove {vm}`"
            ),
        )
    } else if state == MIGRATED {
        (
            MIGRATED_AWAY,
            "the VM has migrated to another host",
            format!("run `virsh undefine {vm}` on this host to remove the leftover definition"),
        )
    } else if state == "paused (I/O error)" {
        (
            codes::VM_CANNOT_WRITE,
            "the VM is paused because it cannot write to a disk, so a planned failover cannot shut it down",
            format!("run `virsh domblkerror {vm}` to find the disk, repair its storage, then run `virsh resume {vm}`"),
        )
    } else {
        return None;
    };
    Some(Note { vm, code: code.to_owned(), message: message.to_owned(), remedy })
}

/// Returns a note for each attached disk that the persistent definition lacks. The agent relies on the message starting
/// with the disk's name.
fn disk_obstacles(vm: VmId, live: &str, persistent: &str) -> Vec<Note> {
    let (Ok(live), Ok(persistent)) = (Domain::parse(live), Domain::parse(persistent)) else { return Vec::new() };
    let disk_key = |disk: &super::domain::Disk| (disk.target.clone(), disk.source.clone());
    let lost = live.disks.iter().filter(|disk| persistent.disks.iter().all(|other| disk_key(other) != disk_key(disk)));
    lost.map(|disk| Note {
        vm,
        code: codes::DISK_NOT_DEFINED.to_owned(),
        message: format!(
            "disk {} is attached, but is not in the VM's persistent definition, so it would be detached when a \
             planned failover shuts the VM down",
            quoted(&disk.target)
        ),
        remedy: format!(
            "before a planned failover, copy the <disk> element from `virsh dumpxml {vm}` into `virsh edit \
             {vm}`; or shut the VM down and wait for a recovery point without that disk"
        ),
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[tokio::test]
    async fn shutdown_precheck_fails_on_libvirt_query_error_unless_vm_no_longer_exists() {
        let folder = tempfile::tempdir().unwrap();
        let vm: VmId = "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c001".parse().unwrap();
        for (name, defined, is_known) in [("defined", vm.to_string(), false), ("gone", String::new(), true)] {
            // The four queries fail, as when libvirt restarts. The lists of running and defined VMs then succeed.
            let script = format!(
                r#"#!/bin/sh
case "$*" in
*dominfo*) printf '\036\036\036'; echo 'error: Disconnected from qemu:///system' >&2; exit 1;;
*) printf '\036%s' '{defined}';;
esac
"#
            );
            let program = folder.path().join(name);
            fs::write(&program, script).unwrap();
            fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
            let found = find_obstacles(&Virsh::with_program(program.to_str().unwrap()), &[vm]).await;
            assert_eq!(found.ok().map(|notes| notes.len()), is_known.then_some(0), "{name}");
        }
    }

    /// The other states are in `tests/libvirt/vm_states.rs`: this one takes a guest that writes.
    #[test]
    fn vm_paused_by_io_error_is_distinguished_from_user_pause() {
        let vm = "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c001".parse().unwrap();
        let code = |state| state_obstacle(vm, "Persistent:     yes\nManaged save:   no\n", state).map(|note| note.code);
        assert_eq!((code("paused (I/O error)").as_deref(), code("paused (user)")), (Some("vm_cannot_write"), None));
    }
}
