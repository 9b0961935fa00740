//! Checks the host's prerequisites for the libvirt VM service. Each error says how to fix the problem.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use landfall_proto::{Class, Refusal};
use landfall_replica::image::qemu::{self, QEMU_NBD};
use rustix::fs::{Access, access};
use rustix::process::{Signal, kill_process};
use tokio::process::Command;

use super::daemon::kind::Daemon;
use super::daemon::virsh::Virsh;
use super::host::{Host, output_field};
use crate::codes;
use crate::config::LibvirtConfig;

/// The timeout of the version query. After an upgrade, libvirt first probes every QEMU binary on the host.
const VERSION_TIMEOUT: Duration = Duration::from_secs(180);
/// The oldest libvirt and QEMU versions with usable backup jobs, as shipped in Ubuntu 22.04.
const MIN_LIBVIRT_VERSION: (u32, u32) = (8, 0);
const MIN_QEMU_VERSION: (u32, u32) = (6, 2);

/// Returns an error for each prerequisite of the `libvirt` service that this host lacks. Changes nothing.
pub async fn missing(config: &LibvirtConfig) -> Vec<Refusal> {
    let results = [check_libvirt(&Virsh::new(&config.uri)).await.map(drop), check_qemu_nbd().await, check_hooks()];
    results.into_iter().filter_map(Result::err).collect()
}

fn check_hooks() -> Result<(), Refusal> {
    let hooks = Path::new("/etc/libvirt/hooks/qemu.d");
    let nearest = hooks.ancestors().find(|folder| folder.exists()).unwrap_or(hooks);
    access(nearest, Access::WRITE_OK).map_err(|error| {
        let message = format!(
            "cannot install the libvirt hook that stops a VM from running at both sites under {}: {error}",
            nearest.display()
        );
        Refusal::new(Class::Refused, codes::LOCK_WITHOUT_EFFECT, message)
            .remedy("run this command and the VM service as root")
    })
}

/// Sends SIGHUP to the libvirt daemon, so that it reloads its hooks. Running VMs are not affected.
pub(super) fn reload_daemon() {
    let daemon = Daemon::of_host();
    if let Some(pid) = daemon.pid(Path::new("/")) {
        tracing::info!("reloading {daemon} so that it picks up Landfall's hook");
        _ = kill_process(pid, Signal::HUP);
    }
}

/// Checks the libvirt and QEMU versions, and returns the libvirt daemon's version.
async fn check_libvirt(virsh: &Virsh) -> Result<(u32, u32), Refusal> {
    let versions = virsh.run(VERSION_TIMEOUT, &["version", "--daemon"]).await?;
    let versions = versions.as_str();
    let libvirt = output_field(versions, "Running against daemon:").unwrap_or_default();
    check_version("libvirt", libvirt, MIN_LIBVIRT_VERSION)?;
    check_version("QEMU", output_field(versions, "Running hypervisor: QEMU").unwrap_or_default(), MIN_QEMU_VERSION)?;
    Ok(parse_version(libvirt))
}

/// Parses the major and minor version. An unparsable version is treated as newer than all others.
pub(super) fn parse_version(text: &str) -> (u32, u32) {
    let mut numbers = text.split('.').map(|number| number.trim().parse::<u32>().ok());
    numbers.next().flatten().zip(numbers.next().flatten()).unwrap_or((u32::MAX, u32::MAX))
}

async fn check_qemu_nbd() -> Result<(), Refusal> {
    let nbd = Command::new(QEMU_NBD).arg("--version").stdin(Stdio::null()).output().await;
    nbd.map(drop).map_err(|error| qemu::missing(QEMU_NBD, &error))
}

/// Fails if a problem with this host prevents reading VM disks.
pub(super) async fn check_host(host: &Host) -> Result<(), Refusal> {
    let version = check_libvirt(&host.virsh).await?;
    *host.version.lock() = Some(version);
    check_qemu_nbd().await?;
    // This directory is owned by the user that libvirt runs QEMU as.
    let owner = fs::metadata(&host.runtime_dir).map(|folder| (folder.uid(), folder.gid()));
    owner.map_or(Ok(()), |owner| host.scratch.check_reachable(owner))
}

/// Fails if `version` is older than `minimum`.
fn check_version(program: &str, version: &str, minimum: (u32, u32)) -> Result<(), Refusal> {
    if parse_version(version) >= minimum {
        return Ok(());
    }
    let message = format!(
        "{program} {version} is too old to replicate running VMs; version {}.{} or newer is required",
        minimum.0, minimum.1
    );
    Err(Refusal::new(Class::Refused, codes::LIBVIRT_TOO_OLD, message)
        .remedy("upgrade this host's distribution, or use kind = \"directory\" in [vm_service]"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_old_libvirt_and_qemu_versions_are_refused() {
        for (found, good) in [("7.10.0", false), ("8.0.0", true), ("11.3.0", true), ("12", true), ("", true)] {
            assert_eq!(check_version("libvirt", found, MIN_LIBVIRT_VERSION).is_ok(), good, "{found}");
        }
        assert!(check_version("QEMU", "6.1.1", MIN_QEMU_VERSION).unwrap_err().message.contains("QEMU 6.1.1"));
    }
}
