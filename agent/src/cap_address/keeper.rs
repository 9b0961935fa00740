//! The keeper thread, which adds, renews, announces and removes the floating IP address of the site's client access
//! point (CAP). The kernel calls run on this dedicated thread, so that a slow kernel blocks nothing else.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::{InterfaceName, NodeName};
use landfall_proto::model::CapAddress;
use landfall_proto::seam::{Clock, Time};
use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

use super::host::Host;
use super::state::{AddressLease, AddressState};
use crate::decide::cluster::cap_address::{self, AddressConflict, Announcements, Link, PROBE_INTERVAL, Renewal};
use crate::latest::Latest;
use landfall_api::events::{Events, Happening};

/// How often the interface and incoming frames are checked while the address is held: twice per lease renewal.
const HELD_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How often a node that does not hold the address checks whether it could.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Requests for the keeper thread. A new request replaces a renewal that is still pending.
#[derive(Debug, Default)]
pub struct Mailbox {
    pending: Mutex<PendingRequests>,
    wakeup: Condvar,
}

#[derive(Debug, Default)]
struct PendingRequests {
    renewal: Option<AddressLease>,
    /// The number of requests to drop the address so far.
    drops: u64,
    stop: bool,
}

/// The result of the most recently completed request to drop the address.
#[derive(Clone, Debug, Default)]
pub struct DropResult {
    /// The request's sequence number.
    pub sequence: u64,
    /// The error, if the address may still be assigned.
    pub fault: Option<String>,
}

/// The requests that the keeper thread took from the mailbox in one wake-up.
#[derive(Clone, Copy, Debug, Default)]
pub struct Requests {
    renewal: Option<AddressLease>,
    drops: u64,
    stop: bool,
}

impl Mailbox {
    /// Asks the thread to add or renew the address under `address_lease`.
    pub fn renew(&self, address_lease: AddressLease) {
        self.pending.lock().renewal = Some(address_lease);
        self.wakeup.notify_one();
    }

    /// Asks the thread to drop the address. Returns the request's sequence number.
    pub fn drop_address(&self) -> u64 {
        let mut pending = self.pending.lock();
        pending.renewal = None;
        pending.drops += 1;
        self.wakeup.notify_one();
        pending.drops
    }

    /// Asks the thread to drop the address and exit.
    pub fn stop(&self) {
        let mut pending = self.pending.lock();
        (pending.renewal, pending.stop) = (None, true);
        self.wakeup.notify_one();
    }

    /// Takes the pending requests, waiting up to `max_wait` if there are none. `handled_drops` is the number of drop
    /// requests that the thread has already carried out.
    fn take_requests(&self, handled_drops: u64, max_wait: Duration) -> Requests {
        let mut pending = self.pending.lock();
        let is_idle = |pending: &mut PendingRequests| {
            pending.renewal.is_none() && pending.drops == handled_drops && !pending.stop
        };
        self.wakeup.wait_while_for(&mut pending, is_idle, max_wait);
        Requests { renewal: pending.renewal.take(), drops: pending.drops, stop: pending.stop }
    }
}

/// The state of the keeper thread.
pub struct Keeper {
    /// The host's network stack.
    pub host: Box<dyn Host>,
    /// The clock that lease times refer to.
    pub clock: Arc<dyn Clock>,
    /// Duration of the leader's lease.
    pub lease: Duration,
    /// The interface that the address is added to.
    pub interface: InterfaceName,
    /// The CAP's address configuration.
    pub cap: CapAddress,
    /// Set if the configured `listen` address would not accept connections to the CAP's address.
    pub listen_error: Option<String>,
    /// The event log for operators.
    pub events: Events,
    /// This host's name.
    pub node: NodeName,
    /// Publishes the address's state to the rest of the agent.
    pub state: watch::Sender<AddressState>,
    /// Publishes the result of each request to drop the address.
    pub dropped: watch::Sender<DropResult>,
    /// Set while this host holds the address.
    pub held: Option<HeldAddress>,
    /// A renewal that is deferred until the previous leader's address has expired.
    pub deferred: Option<AddressLease>,
}

/// Announcement and conflict detection state of an address that this host holds.
pub struct HeldAddress {
    announcements: Announcements,
    probed_at: Option<Time>,
    rival: AddressConflict,
}

impl Keeper {
    /// Handles requests until told to stop, then removes the address.
    pub fn run(mut self, mailbox: &Mailbox) {
        let (mut handled_drops, mut checked_at) = (0, None::<Time>);
        loop {
            let now = self.clock.now();
            let until_check =
                checked_at.map_or(Duration::ZERO, |at| self.check_interval().saturating_sub(now.since(at)));
            let requests =
                mailbox.take_requests(handled_drops, self.next_timer(now).unwrap_or(until_check).min(until_check));
            if requests.stop || requests.drops != handled_drops {
                handled_drops = requests.drops;
                self.deferred = None;
                let fault = self.release().err();
                self.dropped.send_replace(DropResult { sequence: handled_drops, fault });
            }
            if requests.stop {
                return;
            }
            if let Some(address_lease) = requests.renewal.or_else(|| self.deferred.take()) {
                self.renew(address_lease);
            }
            let now = self.clock.now();
            if checked_at.is_none_or(|at| now.since(at) >= self.check_interval()) {
                checked_at = Some(now);
                self.check_eligibility();
            }
            self.announce_and_probe();
        }
    }

    fn check_interval(&self) -> Duration {
        if self.held.is_some() { HELD_CHECK_INTERVAL } else { IDLE_CHECK_INTERVAL }
    }

    /// Returns the time until the deferred renewal or the next announcement is due.
    fn next_timer(&self, now: Time) -> Option<Duration> {
        let renewal_due = self.deferred.map(|address_lease| address_lease.not_before);
        let announcement = self.held.as_ref().and_then(|held| held.announcements.next_due());
        renewal_due.into_iter().chain(announcement).map(|at| at.since(now)).min()
    }

    /// Adds or renews the address, if the current time is within the window that `address_lease` allows.
    pub fn renew(&mut self, address_lease: AddressLease) {
        let link = match self.usable_link() {
            Ok(link) => link,
            Err(fault) => return self.abandon_address(fault),
        };
        let open_result = if self.held.is_none() { self.host.attend() } else { Ok(()) };
        let mut add_result = Ok(());
        for address in self.cap.addresses() {
            // Read the clock immediately before and after the kernel call. Do not add other work in between.
            match cap_address::decide_renewal(
                address_lease.requested_at,
                address_lease.not_before,
                self.lease,
                self.clock.now(),
            ) {
                Renewal::Wait(_) => {
                    self.deferred = Some(address_lease);
                    return;
                }
                // The kernel lets the address expire.
                Renewal::TooLate => return,
                Renewal::Send => add_result = self.host.put(&link, address),
            }
            if cap_address::is_late(address_lease.requested_at, self.lease, self.clock.now()) {
                tracing::warn!("the CAP's address was renewed too late and is being removed from this host");
                drop(self.release());
                return;
            }
            if add_result.is_err() {
                break;
            }
        }
        match add_result {
            Ok(()) => {
                if self.held.is_none() {
                    self.record_acquired();
                }
                if let Err(error) = open_result {
                    self.report_announce_failure(&error);
                }
            }
            Err(error) => self.abandon_address(kernel_error(&self.interface, &error)),
        }
    }

    /// Returns the interface, or the reason why it cannot carry the address.
    fn usable_link(&mut self) -> Result<Link, String> {
        if let Some(fault) = &self.listen_error {
            return Err(fault.clone());
        }
        let link = self.host.link().map_err(|error| kernel_error(&self.interface, &error))?;
        let host_state = cap_address::HostState { link, permitted: true, static_address: None };
        match (cap_address::interface_problem(&self.interface, &host_state), link) {
            (None, Some(link)) => Ok(link),
            (fault, _) => Err(fault.unwrap_or_default()),
        }
    }

    fn record_acquired(&mut self) {
        let now = self.clock.now();
        let announcements = Announcements::new(now);
        self.held = Some(HeldAddress { announcements, probed_at: None, rival: AddressConflict::default() });
        let message = format!(
            "{} now holds the CAP's address {} on interface {}",
            self.node,
            self.format_addresses(),
            self.interface
        );
        self.record_event(Happening::info("cap_address_taken", message));
        self.update_state(|state| (state.held, state.fault) = (true, None));
    }

    /// Removes the address because this host cannot hold it, and reports `fault`.
    fn abandon_address(&mut self, fault: String) {
        self.deferred = None;
        let was_held = self.held.is_some();
        drop(self.remove_address());
        if self.state.latest().fault.as_ref() != Some(&fault) {
            let message = match was_held {
                true => format!("{} has lost the CAP's address {}: {fault}", self.node, self.format_addresses()),
                false => format!("{} cannot hold the CAP's address {}: {fault}", self.node, self.format_addresses()),
            };
            let message = format!("{message}; fix this on that host, then check with `landfall doctor`");
            self.record_event(Happening::critical("cap_address_lost", message));
        }
        self.update_state(|state| *state = AddressState { fault: Some(fault), ..AddressState::default() });
    }

    /// Removes the address because this host is no longer the leader. On error, the address may still be assigned.
    pub fn release(&mut self) -> Result<(), String> {
        if self.held.is_some() {
            let message = format!("{} has removed the CAP's address {}", self.node, self.format_addresses());
            self.record_event(Happening::info("cap_address_dropped", message));
        }
        let removal_result = self.remove_address();
        self.update_state(|state| *state = AddressState { fault: state.fault.take(), ..AddressState::default() });
        removal_result
    }

    /// Removes the address from the kernel, whether or not this thread believes that it is assigned.
    fn remove_address(&mut self) -> Result<(), String> {
        self.held = None;
        // Even if this fails, the address expires, because it is no longer renewed.
        self.host.clear().map(drop).map_err(|error| {
            tracing::error!(%error, "the CAP's address cannot be removed from the kernel");
            error.to_string()
        })
    }

    /// Checks whether this host can hold the address, and reports any change.
    pub fn check_eligibility(&mut self) {
        if self.held.is_some() {
            if let Err(fault) = self.usable_link() {
                self.abandon_address(fault);
            }
            return;
        }
        let fault = match (&self.listen_error, self.host.means()) {
            (Some(fault), _) => Some(fault.clone()),
            (None, Ok(host_state)) => cap_address::interface_problem(&self.interface, &host_state),
            (None, Err(error)) => Some(kernel_error(&self.interface, &error)),
        };
        let previous_fault = self.state.latest().fault.clone();
        if fault == previous_fault {
            return;
        }
        match &fault {
            Some(fault) => {
                let message = format!(
                    "{} could not hold the CAP's address {}: {fault}; fix this so that the host can take over as \
                     leader",
                    self.node,
                    self.format_addresses()
                );
                self.record_event(Happening::warning("cap_address_unfit", message));
            }
            None => {
                let message = format!("{} can hold the CAP's address {} again", self.node, self.format_addresses());
                self.record_event(Happening::info("cap_address_fit", message));
            }
        }
        self.update_state(|state| state.fault = fault);
    }

    /// Sends the announcements and probes that are due, and reports address conflicts.
    pub fn announce_and_probe(&mut self) {
        let now = self.clock.now();
        let Some(held) = &mut self.held else {
            // Close the interface here rather than in `release`: closing can be slow, and callers wait for the release.
            if self.deferred.is_none() {
                self.host.leave();
            }
            return;
        };
        let mut should_announce = held.announcements.is_due(now);
        let mut probe_result = Ok(());
        if held.probed_at.is_none_or(|at| now.since(at) >= PROBE_INTERVAL) {
            held.probed_at = Some(now);
            probe_result = self.host.probe();
        }
        let mut conflicts = Vec::new();
        for mac in self.host.claimants() {
            let defence = held.rival.record_claim(&mac, now);
            should_announce |= defence.announce;
            if defence.alarm {
                conflicts.push(mac);
            }
        }
        let former_claimant = held.rival.take_expired(now);
        let rival = held.rival.claimant().map(str::to_owned);
        // Announce after a conflict ends too, to correct hosts that cached the other machine's MAC address.
        let announce_result = if should_announce || former_claimant.is_some() { self.host.announce() } else { Ok(()) };
        if let Err(error) = announce_result.and(probe_result) {
            self.report_announce_failure(&error);
        }
        for mac in conflicts {
            let message = format!(
                "IP address conflict: {mac} also has the CAP's address {}, so other sites may not reach this \
                     site; remove the address from that machine",
                self.format_addresses()
            );
            self.record_event(Happening::critical("cap_address_foreign", message).with("link_address", &mac));
        }
        if let Some(mac) = former_claimant {
            let message = format!("{mac} no longer has the CAP's address {}", self.format_addresses());
            self.record_event(Happening::info("cap_address_foreign_gone", message).with("link_address", &mac));
        }
        self.update_state(|state| state.conflicting_mac = rival);
    }

    /// Warns that announcing failed, so some clients will find the address late. A repeated error is reported once.
    fn report_announce_failure(&self, error: &io::Error) {
        let why = error.to_string();
        if self.state.latest().announce_error.as_ref() == Some(&why) {
            return;
        }
        let message = format!(
            "cannot announce the CAP's address {} on the network, so other sites may be slow to reconnect: {why}; \
             run `landfall doctor` for the fix",
            self.format_addresses()
        );
        self.record_event(Happening::warning("cap_address_unannounced", message));
        self.update_state(|state| state.announce_error = Some(why));
    }

    fn format_addresses(&self) -> String {
        self.cap.addresses().iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }

    fn record_event(&self, event: Happening) {
        self.events.record(event.node(&self.node).with("interface", &self.interface));
    }

    fn update_state(&self, change: impl FnOnce(&mut AddressState)) {
        self.state.send_if_modified(|state| {
            let before = state.clone();
            change(state);
            *state != before
        });
    }
}

/// Formats a kernel error as the reason why the address cannot be held.
fn kernel_error(interface: &InterfaceName, error: &io::Error) -> String {
    format!("the kernel refuses to add the address to {interface}: {error}")
}

#[cfg(test)]
#[path = "keeper_tests.rs"]
mod tests;
