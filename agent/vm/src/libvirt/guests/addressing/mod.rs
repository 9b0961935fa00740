//! Sets a failed-over guest's IP addresses through its guest agent, after each boot.
//!
//! The guest's stored configuration is not changed. Once the guest has kept the addresses for a minute, they are no
//! longer enforced, so an administrator can change them.

mod discovery;
mod programs;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::model::{Adapter, Family, HostAddress};
use landfall_proto::{Class, Refusal};
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

pub(in crate::libvirt) use self::discovery::discover_network;
use self::programs::{EXIT_NOT_READY, GuestCommand, Interface, parse_interfaces};
use super::guest_agent::GuestAgent;
use crate::instant::Note;
use crate::libvirt::catalog::Catalog;
use crate::libvirt::daemon::virsh::{Virsh, sanitize_text};
use crate::libvirt::domain::Domain;
use crate::libvirt::replicas::addresses::ADDRESSES_NAMESPACE;
use crate::site::{ADDRESSES_NOT_SET, Addressed};

/// How long to wait for the guest's own network setup, such as cloud-init or an unanswered DHCP client.
const GUEST_SETUP_GRACE: Duration = Duration::from_secs(90);
/// The maximum number of attempts per boot. Each attempt can break the guest's connections.
const MAX_ATTEMPTS: u32 = 4;
/// The delays before each recheck of a guest that has the right addresses.
const RECHECK_DELAYS: [Duration; 2] = [Duration::from_secs(15), Duration::from_secs(45)];
/// The range of the retry delay while addresses are missing. The delay grows with the time since boot.
const RETRY_DELAY_RANGE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));

/// Tracks the address assignment for the current boot of each failed-over guest.
#[derive(Debug, Default)]
pub(in crate::libvirt) struct AddressAssigner {
    boots: Mutex<BTreeMap<VmId, Arc<Boot>>>,
}

#[derive(Debug, Default)]
struct Boot {
    /// libvirt's domain ID, which changes with each start.
    run: Option<u32>,
    /// Locked while the guest agent is being called.
    attempts: tokio::sync::Mutex<Attempts>,
    error: Mutex<Option<Refusal>>,
}

#[derive(Debug, Default)]
struct Attempts {
    /// The time of the guest agent's first response.
    first_response: Option<Instant>,
    count: u32,
    /// The reason why the last attempt failed.
    last_error: String,
}

/// Returns the failover addresses of `adapters` that the guest's `current` interfaces lack.
fn missing_addresses(adapters: &[Adapter], current: &[Interface]) -> Vec<HostAddress> {
    let has = |adapter: &Adapter, address| {
        current.iter().any(|candidate| candidate.mac == adapter.mac && candidate.address == Some(address))
    };
    let lacks = |adapter: &Adapter| {
        Vec::from_iter(adapter.network.addresses.iter().copied().filter(|candidate| !has(adapter, *candidate)))
    };
    adapters.iter().flat_map(lacks).collect()
}

impl AddressAssigner {
    fn current_boot(&self, domain: &Domain) -> Arc<Boot> {
        let mut boots = self.boots.lock();
        let boot = boots.entry(domain.id).or_default();
        if boot.run != domain.run {
            *boot = Arc::new(Boot { run: domain.run, ..Boot::default() });
        }
        boot.clone()
    }

    /// Reads the guest's addresses; if a failover address is missing, sets them and reads them back.
    pub(in crate::libvirt) async fn assign(&self, virsh: &Virsh, domain: &Domain) -> Addressed {
        if !domain.is_readdressed {
            return Addressed::Unplanned;
        }
        let (boot, agent) = (self.current_boot(domain), GuestAgent { virsh, vm: domain.id });
        let mut attempts = boot.attempts.lock().await;
        let addressed = attempts.assign(agent, &domain.adapters).await;
        match &addressed {
            Addressed::Failed(refusal) => *boot.error.lock() = Some(refusal.clone()),
            Addressed::Has(_) => *boot.error.lock() = None,
            _ => {}
        }
        addressed
    }

    /// Returns a note for each guest whose addresses could not be set.
    pub(in crate::libvirt) fn notes(&self) -> Vec<Note> {
        let note = |(vm, boot): (&VmId, &Arc<Boot>)| {
            let Refusal { code, message, remedy, .. } = boot.error.lock().clone()?;
            Some(Note { vm: *vm, code, message, remedy: remedy.unwrap_or_default() })
        };
        self.boots.lock().iter().filter_map(note).collect()
    }

    /// Runs forever, and starts an assignment task whenever a guest with failover addresses boots.
    pub(in crate::libvirt) async fn watch_boots(self: Arc<Self>, virsh: Virsh, catalog: Arc<Catalog>) {
        let (mut polls, mut tasks) = (catalog.polls(), JoinSet::new());
        let mut boot_tasks = BTreeMap::<(VmId, Option<u32>), AbortHandle>::new();
        while polls.changed().await.is_ok() {
            while tasks.try_join_next().is_some() {}
            let (rebooted, mut entries) = (catalog.take_rebooted(), catalog.all());
            entries.retain(|entry| entry.domain.is_readdressed && entry.domain.run.is_some());
            let is_same_boot = |vm: &VmId, run: Option<u32>| {
                !rebooted.contains(vm) && entries.iter().any(|entry| (entry.domain.id, entry.domain.run) == (*vm, run))
            };
            self.boots.lock().retain(|vm, boot| is_same_boot(vm, boot.run));
            boot_tasks.iter().filter(|((vm, run), _)| !is_same_boot(vm, *run)).for_each(|(_, task)| task.abort());
            boot_tasks.retain(|(vm, run), _| is_same_boot(vm, *run));
            for entry in entries {
                let (this, virsh) = (self.clone(), virsh.clone());
                let run = (entry.domain.id, entry.domain.run);
                let follow = async move { this.assign_until_stable(&virsh, &entry.domain).await };
                boot_tasks.entry(run).or_insert_with(|| tasks.spawn(follow));
            }
        }
    }

    async fn assign_until_stable(&self, virsh: &Virsh, domain: &Domain) {
        let (started_at, mut rechecks) = (Instant::now(), RECHECK_DELAYS.into_iter());
        loop {
            let pause = match self.assign(virsh, domain).await {
                Addressed::Has(_) => rechecks.next(),
                _ => Some((started_at.elapsed() / 30).clamp(RETRY_DELAY_RANGE.0, RETRY_DELAY_RANGE.1)),
            };
            let Some(pause) = pause else { return };
            sleep(pause).await;
        }
    }
}

impl Attempts {
    async fn assign(&mut self, agent: GuestAgent<'_>, adapters: &[Adapter]) -> Addressed {
        let read = async || agent.interfaces().await.map(|table| parse_interfaces(&table));
        let Some(mut current) = read().await else { return Addressed::Silent };
        let is_grace_over = self.first_response.get_or_insert_with(Instant::now).elapsed() >= GUEST_SETUP_GRACE;
        let mut is_forbidden = false;
        if !missing_addresses(adapters, &current).is_empty() && self.count < MAX_ATTEMPTS {
            is_forbidden = agent.allows_exec().await == Some(false);
            if !is_forbidden {
                self.set_addresses(agent, adapters, is_grace_over).await;
                current = read().await.unwrap_or(current);
            }
        }
        let lacking: Vec<String> = missing_addresses(adapters, &current).iter().map(ToString::to_string).collect();
        let vm = agent.vm;
        let (why, remedy) = match is_forbidden {
            _ if lacking.is_empty() => {
                return Addressed::Has(adapters.iter().flat_map(|adapter| adapter.network.addresses.clone()).collect());
            }
            true if is_grace_over => {
                ("the guest agent refuses guest-exec", "allow guest-exec in the guest, and restart qemu-guest-agent")
            }
            false if is_grace_over && self.count >= MAX_ATTEMPTS => {
                (self.last_error.as_str(), "set the addresses from the guest's console")
            }
            _ => return Addressed::Pending,
        };
        let why = sanitize_text(why, 200);
        let message = format!("cannot set the guest's failover IP address to {}: {why}", lacking.join(", "));
        let remedy = format!(
            "{remedy}. To let the guest keep its current addresses instead, run `virsh metadata {vm} {ADDRESSES_NAMESPACE} \
             --remove --live --config`"
        );
        Addressed::Failed(Refusal::new(Class::Failed, ADDRESSES_NOT_SET, message).remedy(remedy))
    }

    async fn set_addresses(&mut self, agent: GuestAgent<'_>, adapters: &[Adapter], is_grace_over: bool) {
        // Save the last attempt for a guest whose own network setup is slow.
        if !is_grace_over && self.count + 1 >= MAX_ATTEMPTS {
            return;
        }
        let Some(system) = agent.os_info().await else { return };
        let calls = match programs::is_windows(&system) {
            true => match check_no_dhcp(agent, adapters).await.and(agent.interface_names().await) {
                Ok(names) => programs::windows_commands(adapters, &names),
                Err(why) => {
                    self.last_error = why;
                    self.count += 1;
                    return;
                }
            },
            false => vec![GuestCommand {
                path: "/bin/sh",
                arguments: Vec::new(),
                input: programs::assign_script(adapters, is_grace_over),
            }],
        };
        self.last_error = "the guest did not keep the addresses that were set".to_owned();
        for GuestCommand { path, arguments, input } in calls {
            match agent.run(path, &arguments, &input).await {
                Ok(result) if result.code == EXIT_NOT_READY && !is_grace_over => return,
                Ok(result) if result.code == 0 => {}
                Ok(result) => {
                    self.last_error = format!("{path} exited with code {}: {}", result.code, result.last_line)
                }
                Err(why) => self.last_error = why,
            }
        }
        self.count += 1;
    }
}

/// Fails if an adapter to be changed uses DHCP. `netsh` would disable DHCP permanently, even after a failback.
async fn check_no_dhcp(agent: GuestAgent<'_>, adapters: &[Adapter]) -> Result<(), String> {
    let dhcp_macs = programs::query_dhcp_macs(agent).await?;
    let is_changed = |adapter: &&Adapter| !adapter.network.of(Family::Ipv4).addresses.is_empty();
    match adapters.iter().filter(is_changed).find(|adapter| dhcp_macs.contains(&adapter.mac)) {
        Some(adapter) => Err(format!("adapter {} uses DHCP, which Windows cannot disable temporarily", adapter.mac)),
        None => Ok(()),
    }
}
