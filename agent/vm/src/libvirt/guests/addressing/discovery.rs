//! Discovers a guest's network configuration at its primary site, and how a failover could change its addresses.

use landfall_proto::model::{Adapter, GuestAdapter, GuestNetwork, Readdressing};

use super::programs::{self, is_global, parse_interfaces};
use crate::aside::aside;
use crate::libvirt::catalog::Entry;
use crate::libvirt::guests::guest_agent::GuestAgent;
use crate::libvirt::host::Host;
use crate::libvirt::replicas::{machine_disk, run_files};
use crate::service::{ImageFormat, StartupImage};

/// Returns the guest's network configuration, or `None` if the guest is busy, for example frozen.
pub(in crate::libvirt) async fn discover_network(host: &Host, entry: &Entry) -> Option<GuestNetwork> {
    let (domain, agent) = (&entry.domain, GuestAgent { virsh: &host.virsh, vm: entry.domain.id });
    let table = if domain.has_agent { agent.interfaces().await } else { None };
    let mut network = GuestNetwork { readdressing: Readdressing::NoAgent, adapters: Vec::new() };
    if let Some(table) = table {
        network = GuestNetwork {
            readdressing: Readdressing::ByAgent,
            adapters: adapters_from_table(&domain.adapters, &table),
        };
        // Raw agent commands make libvirt flag the VM as tainted, so they need `uses_monitor`.
        if host.uses_monitor && !agent.allows_exec().await? {
            network.readdressing = Readdressing::NoExec;
        } else if host.uses_monitor && programs::is_windows(&agent.os_info().await?) {
            let dhcp_macs = programs::query_dhcp_macs(agent).await.unwrap_or_default();
            for adapter in network.adapters.iter_mut().filter(|adapter| dhcp_macs.contains(&adapter.mac)) {
                std::mem::swap(&mut adapter.fixed, &mut adapter.leased);
            }
        } else if host.uses_monitor {
            let result = agent.run("/bin/sh", &[], &programs::report_script(&domain.adapters)).await.ok()?;
            let reported = programs::parse_report(&result.output);
            let has_address = |guest_adapter: &GuestAdapter| {
                !guest_adapter.fixed.addresses.is_empty() || !guest_adapter.leased.addresses.is_empty()
            };
            // SELinux in a Red Hat guest lets its agent run a shell, but not `ip`.
            match reported.iter().any(has_address) || !network.adapters.iter().any(has_address) {
                true => network.adapters = reported,
                false => network.readdressing = Readdressing::NoExec,
            }
        }
    }
    if network.readdressing != Readdressing::ByAgent && has_cloud_init_seed(entry).await {
        network.readdressing = Readdressing::BySeed;
    }
    let mut network = network.bounded();
    network.adapters.retain(|adapter| !adapter.fixed.is_empty() || !adapter.leased.is_empty());
    Some(network)
}

/// Converts the guest agent's interface table, which has no gateways and does not identify DHCP leases.
fn adapters_from_table(adapters: &[Adapter], table: &str) -> Vec<GuestAdapter> {
    let rows = parse_interfaces(table);
    let convert = |adapter: &Adapter| {
        let mut guest_adapter = GuestAdapter { mac: adapter.mac.clone(), ..GuestAdapter::default() };
        let adapter_rows = rows.iter().filter(|row| row.mac == adapter.mac);
        guest_adapter.fixed.addresses.extend(adapter_rows.filter_map(|row| row.address).filter(is_global));
        guest_adapter
    };
    adapters.iter().map(convert).collect()
}

async fn has_cloud_init_seed(entry: &Entry) -> bool {
    let images = entry.report().map(|report| report.images).unwrap_or_default().into_iter();
    // A cloud-init seed is a raw file. Avoid opening the other disks of a running VM.
    let images = images.filter(|image| image.format == ImageFormat::Raw && !image.path.starts_with("/dev"));
    let images: Vec<StartupImage> =
        images.map(|image| StartupImage { target: image.target, path: image.path }).collect();
    let detect_seed = move || {
        let machine = images.iter().find(|image| image.target.as_str() == machine_disk::TARGET)?;
        Some(run_files::has_own_seed(&machine_disk::read(&machine.path).ok()?, &images))
    };
    matches!(aside(detect_seed).await, Ok(Some(true)))
}
