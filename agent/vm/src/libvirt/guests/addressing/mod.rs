//! Sets a failed-over guest's IP addresses through its guest agent, after each boot.
//!
//! The guest's stored configuration is not changed. Once the guest has kept the addresses for a minute, they are no
//! longer enforced, so an administrator can change them.

mod learning;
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

pub(in crate::libvirt) use self::learning::learn;
use self::programs::{Call, Interface, NOT_YET, interfaces};
use super::guest_agent::GuestAgent;
use crate::instant::Note;
use crate::libvirt::catalog::Catalog;
use crate::libvirt::daemon::virsh::{Virsh, printable};
use crate::libvirt::domain::Domain;
use crate::libvirt::replicas::addresses::ADDRESSES;
use crate::site::{ADDRESSES_NOT_SET, Addressed};

/// How long to wait for the guest's own network setup, such as cloud-init or an unanswered DHCP client.
const GUEST_FIRST: Duration = Duration::from_secs(90);
/// The maximum number of attempts per boot. Each attempt can break the guest's connections.
const TRIES: u32 = 4;
/// The delays before each recheck of a guest that has the right addresses.
const LOOKS_AFTER: [Duration; 2] = [Duration::from_secs(15), Duration::from_secs(45)];
/// The range of the retry delay while addresses are missing. The delay grows with the time since boot.
const PAUSE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));

/// Tracks the address assignment for the current boot of each failed-over guest.
#[derive(Debug, Default)]
pub(in crate::libvirt) struct Addressing {
    boots: Mutex<BTreeMap<VmId, Arc<Boot>>>,
}

#[derive(Debug, Default)]
struct Boot {
    /// libvirt's domain ID, which changes with each start.
    run: Option<u32>,
    /// Locked while the guest agent is being called.
    tried: tokio::sync::Mutex<Tried>,
    fault: Mutex<Option<Refusal>>,
}

#[derive(Debug, Default)]
struct Tried {
    /// The time of the guest agent's first response.
    since: Option<Instant>,
    count: u32,
    /// The reason why the last attempt failed.
    why: String,
}

/// Returns the planned addresses of `adapters` that the guest's interfaces lack.
fn missing(adapters: &[Adapter], found: &[Interface]) -> Vec<HostAddress> {
    let has =
        |adapter: &Adapter, address| found.iter().any(|one| one.mac == adapter.mac && one.address == Some(address));
    let lacks =
        |adapter: &Adapter| Vec::from_iter(adapter.network.addresses.iter().copied().filter(|one| !has(adapter, *one)));
    adapters.iter().flat_map(lacks).collect()
}

impl Addressing {
    fn boot(&self, domain: &Domain) -> Arc<Boot> {
        let mut boots = self.boots.lock();
        let boot = boots.entry(domain.id).or_default();
        if boot.run != domain.run {
            *boot = Arc::new(Boot { run: domain.run, ..Boot::default() });
        }
        boot.clone()
    }

    /// Reads the guest's addresses; if they are not the planned ones, sets them and reads them back.
    pub(in crate::libvirt) async fn give(&self, virsh: &Virsh, domain: &Domain) -> Addressed {
        if !domain.is_readdressed {
            return Addressed::Unplanned;
        }
        let (boot, agent) = (self.boot(domain), GuestAgent { virsh, vm: domain.id });
        let mut tried = boot.tried.lock().await;
        let addressed = tried.give(agent, &domain.adapters).await;
        match &addressed {
            Addressed::Failed(refusal) => *boot.fault.lock() = Some(refusal.clone()),
            Addressed::Has(_) => *boot.fault.lock() = None,
            _ => {}
        }
        addressed
    }

    /// Returns a note for each guest whose addresses could not be set.
    pub(in crate::libvirt) fn notes(&self) -> Vec<Note> {
        let note = |(vm, boot): (&VmId, &Arc<Boot>)| {
            let Refusal { code, message, remedy, .. } = boot.fault.lock().clone()?;
            Some(Note { vm: *vm, code, message, remedy: remedy.unwrap_or_default() })
        };
        self.boots.lock().iter().filter_map(note).collect()
    }

    /// Runs forever, and starts an assignment task whenever a guest with failover addresses boots.
    pub(in crate::libvirt) async fn follow(self: Arc<Self>, virsh: Virsh, catalog: Arc<Catalog>) {
        let (mut polls, mut tasks) = (catalog.polls(), JoinSet::new());
        let mut followed = BTreeMap::<(VmId, Option<u32>), AbortHandle>::new();
        while polls.changed().await.is_ok() {
            while tasks.try_join_next().is_some() {}
            let (rebooted, mut all) = (catalog.take_rebooted(), catalog.all());
            all.retain(|known| known.domain.is_readdressed && known.domain.run.is_some());
            let goes_on = |vm: &VmId, run: Option<u32>| {
                !rebooted.contains(vm) && all.iter().any(|known| (known.domain.id, known.domain.run) == (*vm, run))
            };
            self.boots.lock().retain(|vm, boot| goes_on(vm, boot.run));
            followed.iter().filter(|((vm, run), _)| !goes_on(vm, *run)).for_each(|(_, task)| task.abort());
            followed.retain(|(vm, run), _| goes_on(vm, *run));
            for known in all {
                let (this, virsh) = (self.clone(), virsh.clone());
                let run = (known.domain.id, known.domain.run);
                let follow = async move { this.follow_boot(&virsh, &known.domain).await };
                followed.entry(run).or_insert_with(|| tasks.spawn(follow));
            }
        }
    }

    async fn follow_boot(&self, virsh: &Virsh, domain: &Domain) {
        let (begun, mut looks) = (Instant::now(), LOOKS_AFTER.into_iter());
        loop {
            let pause = match self.give(virsh, domain).await {
                Addressed::Has(_) => looks.next(),
                _ => Some((begun.elapsed() / 30).clamp(PAUSE.0, PAUSE.1)),
            };
            let Some(pause) = pause else { return };
            sleep(pause).await;
        }
    }
}

impl Tried {
    async fn give(&mut self, agent: GuestAgent<'_>, adapters: &[Adapter]) -> Addressed {
        let read = async || agent.interfaces().await.map(|table| interfaces(&table));
        let Some(mut found) = read().await else { return Addressed::Silent };
        let is_late = self.since.get_or_insert_with(Instant::now).elapsed() >= GUEST_FIRST;
        let mut is_forbidden = false;
        if !missing(adapters, &found).is_empty() && self.count < TRIES {
            is_forbidden = agent.runs_programs().await == Some(false);
            if !is_forbidden {
                self.set(agent, adapters, &found, is_late).await;
                found = read().await.unwrap_or(found);
            }
        }
        let lacking: Vec<String> = missing(adapters, &found).iter().map(ToString::to_string).collect();
        let vm = agent.vm;
        let (why, remedy) = match is_forbidden {
            _ if lacking.is_empty() => {
                return Addressed::Has(adapters.iter().flat_map(|adapter| adapter.network.addresses.clone()).collect());
            }
            true if is_late => {
                ("the guest agent refuses guest-exec", "allow guest-exec in the guest, and restart qemu-guest-agent")
            }
            false if is_late && self.count >= TRIES => {
                (self.why.as_str(), "set the addresses from the guest's console")
            }
            _ => return Addressed::Pending,
        };
        let why = printable(why, 200);
        let message = format!("cannot set the guest's failover IP address to {}: {why}", lacking.join(", "));
        let remedy = format!(
            "{remedy}. To let the guest keep its current addresses instead, run `virsh metadata {vm} {ADDRESSES} \
             --remove --live --config`"
        );
        Addressed::Failed(Refusal::new(Class::Failed, ADDRESSES_NOT_SET, message).remedy(remedy))
    }

    async fn set(&mut self, agent: GuestAgent<'_>, adapters: &[Adapter], found: &[Interface], is_late: bool) {
        // Save the last attempt for a guest whose own network setup is slow.
        if !is_late && self.count + 1 >= TRIES {
            return;
        }
        let Some(system) = agent.system().await else { return };
        let calls = match programs::is_windows(&system) {
            true => {
                if let Err(why) = refuse_leases(agent, adapters).await {
                    self.why = why;
                    self.count += 1;
                    return;
                }
                programs::calls_for_windows(adapters, found)
            }
            false => vec![Call {
                path: "/bin/sh",
                arguments: Vec::new(),
                input: programs::script_that_sets(adapters, is_late),
            }],
        };
        self.why = "the guest did not keep the addresses that were set".to_owned();
        for Call { path, arguments, input } in calls {
            match agent.run(path, &arguments, &input).await {
                Ok(ran) if ran.code == NOT_YET && !is_late => return,
                Ok(ran) if ran.code == 0 => {}
                Ok(ran) => self.why = format!("{path} exited with code {}: {}", ran.code, ran.last_words),
                Err(why) => self.why = why,
            }
        }
        self.count += 1;
    }
}

/// Fails if an adapter to be changed uses DHCP. `netsh` would disable DHCP permanently, even after a failback.
async fn refuse_leases(agent: GuestAgent<'_>, adapters: &[Adapter]) -> Result<(), String> {
    let leasing = programs::leasing(agent).await?;
    let is_changed = |adapter: &&Adapter| !adapter.network.of(Family::Ipv4).addresses.is_empty();
    match adapters.iter().filter(is_changed).find(|adapter| leasing.contains(&adapter.mac)) {
        Some(adapter) => Err(format!("adapter {} uses DHCP, which Windows cannot disable temporarily", adapter.mac)),
        None => Ok(()),
    }
}
