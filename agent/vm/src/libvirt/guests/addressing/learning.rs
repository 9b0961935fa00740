//! Discovers a guest's network configuration at its primary site, and how a failover could change its addresses.

use landfall_proto::model::{Adapter, GuestAdapter, GuestNetwork, Readdressing};

use super::programs::{self, interfaces, is_global};
use crate::aside::aside;
use crate::libvirt::catalog::Entry;
use crate::libvirt::guests::guest_agent::GuestAgent;
use crate::libvirt::host::Host;
use crate::libvirt::replicas::{machine_disk, run_files};
use crate::service::{ImageFormat, StartupImage};

/// Returns the guest's network configuration, or `None` if the guest is busy, for example frozen.
pub(in crate::libvirt) async fn learn(host: &Host, known: &Entry) -> Option<GuestNetwork> {
    let (domain, agent) = (&known.domain, GuestAgent { virsh: &host.virsh, vm: known.domain.id });
    let table = if domain.has_agent { agent.interfaces().await } else { None };
    let mut network = GuestNetwork { readdressing: Readdressing::NoAgent, adapters: Vec::new() };
    if let Some(table) = table {
        network = GuestNetwork { readdressing: Readdressing::ByAgent, adapters: listed(&domain.adapters, &table) };
        // Raw agent commands make libvirt flag the VM as tainted, so they need `uses_monitor`.
        if host.uses_monitor && !agent.runs_programs().await? {
            network.readdressing = Readdressing::NoExec;
        } else if host.uses_monitor && programs::is_windows(&agent.system().await?) {
            let leasing = programs::leasing(agent).await.unwrap_or_default();
            for adapter in network.adapters.iter_mut().filter(|adapter| leasing.contains(&adapter.mac)) {
                std::mem::swap(&mut adapter.fixed, &mut adapter.leased);
            }
        } else if host.uses_monitor {
            let ran = agent.run("/bin/sh", &[], &programs::script_that_reads(&domain.adapters)).await.ok()?;
            let reported = programs::reported(&ran.output);
            let has_address = |one: &GuestAdapter| !one.fixed.addresses.is_empty() || !one.leased.addresses.is_empty();
            // SELinux in a Red Hat guest lets its agent run a shell, but not `ip`.
            match reported.iter().any(has_address) || !network.adapters.iter().any(has_address) {
                true => network.adapters = reported,
                false => network.readdressing = Readdressing::NoExec,
            }
        }
    }
    if network.readdressing != Readdressing::ByAgent && has_seed(known).await {
        network.readdressing = Readdressing::BySeed;
    }
    let mut network = network.bounded();
    network.adapters.retain(|adapter| !adapter.fixed.is_empty() || !adapter.leased.is_empty());
    Some(network)
}

/// Converts the guest agent's interface table, which has no gateways and does not identify DHCP leases.
fn listed(adapters: &[Adapter], table: &str) -> Vec<GuestAdapter> {
    let found = interfaces(table);
    let of = |adapter: &Adapter| {
        let mut one = GuestAdapter { mac: adapter.mac.clone(), ..GuestAdapter::default() };
        let own = found.iter().filter(|row| row.mac == adapter.mac);
        one.fixed.addresses.extend(own.filter_map(|row| row.address).filter(is_global));
        one
    };
    adapters.iter().map(of).collect()
}

async fn has_seed(known: &Entry) -> bool {
    let images = known.report().map(|report| report.images).unwrap_or_default().into_iter();
    // A cloud-init seed is a raw file. Avoid opening the other disks of a running VM.
    let images = images.filter(|image| image.format == ImageFormat::Raw && !image.path.starts_with("/dev"));
    let images: Vec<StartupImage> =
        images.map(|image| StartupImage { target: image.target, path: image.path }).collect();
    let look = move || {
        let machine = images.iter().find(|image| image.target.as_str() == machine_disk::TARGET)?;
        Some(run_files::has_own_seed(&machine_disk::read(&machine.path).ok()?, &images))
    };
    matches!(aside(look).await, Ok(Some(true)))
}
