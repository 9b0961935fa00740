//! The keeper thread, which adds, renews, announces and removes the CAP's address. The kernel calls run on this
//! dedicated thread, so that a slow kernel blocks nothing else.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::{InterfaceName, NodeName};
use landfall_proto::model::CapAddress;
use landfall_proto::seam::{Clock, Time};
use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

use super::host::Host;
use super::stands::{AddressState, Hold};
use crate::decide::cluster::cap_address::{self, Announcements, Link, PROBE_INTERVAL, Renewal, Rival};
use landfall_api::events::{Events, Happening};

/// How often the interface and incoming frames are checked while the address is held: twice per lease renewal.
const CHECK_HOLDING: Duration = Duration::from_millis(250);

/// How often a node that does not hold the address checks whether it could.
const CHECK_IDLE: Duration = Duration::from_secs(1);

/// Requests for the keeper thread. A new request replaces a renewal that is still pending.
#[derive(Debug, Default)]
pub struct Orders {
    next: Mutex<Next>,
    given: Condvar,
}

#[derive(Debug, Default)]
struct Next {
    renewal: Option<Hold>,
    /// The number of requests to drop the address so far.
    drops: u64,
    stop: bool,
}

/// The result of the most recently completed request to drop the address.
#[derive(Clone, Debug, Default)]
pub struct Dropped {
    /// The request's sequence number.
    pub which: u64,
    /// The error, if the address may still be assigned.
    pub fault: Option<String>,
}

/// The requests that the keeper thread took from the mailbox in one wake-up.
#[derive(Clone, Copy, Debug, Default)]
pub struct Taken {
    renewal: Option<Hold>,
    drops: u64,
    stop: bool,
}

impl Orders {
    /// Asks the thread to add or renew the address under the lease in `hold`.
    pub fn renew(&self, hold: Hold) {
        self.next.lock().renewal = Some(hold);
        self.given.notify_one();
    }

    /// Asks the thread to drop the address. Returns the request's sequence number.
    pub fn drop_address(&self) -> u64 {
        let mut next = self.next.lock();
        next.renewal = None;
        next.drops += 1;
        self.given.notify_one();
        next.drops
    }

    /// Asks the thread to drop the address and exit.
    pub fn stop(&self) {
        let mut next = self.next.lock();
        (next.renewal, next.stop) = (None, true);
        self.given.notify_one();
    }

    /// Takes the pending requests, waiting up to `max_wait` if there are none.
    fn take(&self, seen: u64, patience: Duration) -> Taken {
        let mut next = self.next.lock();
        let idle = |next: &mut Next| next.renewal.is_none() && next.drops == seen && !next.stop;
        self.given.wait_while_for(&mut next, idle, patience);
        Taken { renewal: next.renewal.take(), drops: next.drops, stop: next.stop }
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
    pub unanswered: Option<String>,
    /// The event log for operators.
    pub events: Events,
    /// This host's name.
    pub node: NodeName,
    /// Publishes the address's state to the rest of the agent.
    pub standing: watch::Sender<AddressState>,
    /// Publishes the result of each request to drop the address.
    pub dropped: watch::Sender<Dropped>,
    /// Set while this host holds the address.
    pub having: Option<Having>,
    /// A renewal that is deferred until the previous leader's address has expired.
    pub waiting: Option<Hold>,
}

/// Announcement and conflict detection state of an address that this host holds.
pub struct Having {
    announcements: Announcements,
    probed: Option<Time>,
    rival: Rival,
}

impl Keeper {
    /// Handles requests until told to stop, then removes the address.
    pub fn run(mut self, orders: &Orders) {
        let (mut seen, mut looked) = (0, None::<Time>);
        loop {
            let now = self.clock.now();
            let look = looked.map_or(Duration::ZERO, |at| self.check_interval().saturating_sub(now.since(at)));
            let taken = orders.take(seen, self.due_in(now).unwrap_or(look).min(look));
            if taken.stop || taken.drops != seen {
                seen = taken.drops;
                self.waiting = None;
                let fault = self.release().err();
                self.dropped.send_replace(Dropped { which: seen, fault });
            }
            if taken.stop {
                return;
            }
            if let Some(hold) = taken.renewal.or_else(|| self.waiting.take()) {
                self.renew(hold);
            }
            let now = self.clock.now();
            if looked.is_none_or(|at| now.since(at) >= self.check_interval()) {
                looked = Some(now);
                self.check();
            }
            self.tend();
        }
    }

    fn check_interval(&self) -> Duration {
        if self.having.is_some() { CHECK_HOLDING } else { CHECK_IDLE }
    }

    /// Returns the time until the deferred renewal or the next announcement is due.
    fn due_in(&self, now: Time) -> Option<Duration> {
        let waiting = self.waiting.map(|hold| hold.from);
        let announcement = self.having.as_ref().and_then(|having| having.announcements.next());
        waiting.into_iter().chain(announcement).map(|at| at.since(now)).min()
    }

    /// Adds or renews the address, if the current time is within the window that `hold` allows.
    pub fn renew(&mut self, hold: Hold) {
        let link = match self.usable_link() {
            Ok(link) => link,
            Err(fault) => return self.lose(fault),
        };
        let attended = if self.having.is_none() { self.host.attend() } else { Ok(()) };
        let mut sent = Ok(());
        for address in self.cap.addresses() {
            // Read the clock immediately before and after the kernel call. Do not add other work in between.
            match cap_address::renewal(hold.t0, hold.from, self.lease, self.clock.now()) {
                Renewal::Wait(_) => {
                    self.waiting = Some(hold);
                    return;
                }
                // The kernel lets the address expire.
                Renewal::TooLate => return,
                Renewal::Send => sent = self.host.put(&link, address),
            }
            if cap_address::is_late(hold.t0, self.lease, self.clock.now()) {
                tracing::warn!("the CAP's address was renewed too late and is being removed from this host");
                drop(self.release());
                return;
            }
            if sent.is_err() {
                break;
            }
        }
        match sent {
            Ok(()) => {
                if self.having.is_none() {
                    self.taken();
                }
                if let Err(error) = attended {
                    self.unannounced(&error);
                }
            }
            Err(error) => self.lose(refused(&self.interface, &error)),
        }
    }

    /// Returns the interface, or the reason why it cannot carry the address.
    fn usable_link(&mut self) -> Result<Link, String> {
        if let Some(fault) = &self.unanswered {
            return Err(fault.clone());
        }
        let link = self.host.link().map_err(|error| refused(&self.interface, &error))?;
        let means = cap_address::HostState { link, permitted: true, fixed: None };
        match (cap_address::fault(&self.interface, &means), link) {
            (None, Some(link)) => Ok(link),
            (fault, _) => Err(fault.unwrap_or_default()),
        }
    }

    fn taken(&mut self) {
        let now = self.clock.now();
        let announcements = Announcements::new(now);
        self.having = Some(Having { announcements, probed: None, rival: Rival::default() });
        let message =
            format!("{} now holds the CAP's address {} on interface {}", self.node, self.text(), self.interface);
        self.tell(Happening::info("cap_address_taken", message));
        self.stand(|standing| (standing.held, standing.fault) = (true, None));
    }

    /// Removes the address because this host cannot hold it, and reports `fault`.
    fn lose(&mut self, fault: String) {
        self.waiting = None;
        let had = self.having.is_some();
        drop(self.clear());
        if self.standing.borrow().fault.as_ref() != Some(&fault) {
            let message = match had {
                true => format!("{} has lost the CAP's address {}: {fault}", self.node, self.text()),
                false => format!("{} cannot hold the CAP's address {}: {fault}", self.node, self.text()),
            };
            self.tell(Happening::critical("cap_address_lost", message));
        }
        self.stand(|standing| *standing = AddressState { fault: Some(fault), ..AddressState::default() });
    }

    /// Removes the address because this host is no longer the leader. On error, the address may still be assigned.
    pub fn release(&mut self) -> Result<(), String> {
        if self.having.is_some() {
            let message = format!("{} has removed the CAP's address {}", self.node, self.text());
            self.tell(Happening::info("cap_address_dropped", message));
        }
        let cleared = self.clear();
        self.stand(|standing| *standing = AddressState { fault: standing.fault.take(), ..AddressState::default() });
        cleared
    }

    /// Removes the address from the kernel, whether or not this thread believes that it is assigned.
    fn clear(&mut self) -> Result<(), String> {
        self.having = None;
        // Even if this fails, the address expires, because it is no longer renewed.
        self.host.clear().map(drop).map_err(|error| {
            tracing::error!(%error, "the CAP's address cannot be removed from the kernel");
            error.to_string()
        })
    }

    /// Checks whether this host can hold the address, and reports any change.
    pub fn check(&mut self) {
        if self.having.is_some() {
            if let Err(fault) = self.usable_link() {
                self.lose(fault);
            }
            return;
        }
        let fault = match (&self.unanswered, self.host.means()) {
            (Some(fault), _) => Some(fault.clone()),
            (None, Ok(means)) => cap_address::fault(&self.interface, &means),
            (None, Err(error)) => Some(refused(&self.interface, &error)),
        };
        let before = self.standing.borrow().fault.clone();
        if fault == before {
            return;
        }
        match &fault {
            Some(fault) => {
                let message = format!("{} could not hold the CAP's address {}: {fault}", self.node, self.text());
                self.tell(Happening::warning("cap_address_unfit", message));
            }
            None => {
                let message = format!("{} can hold the CAP's address {} again", self.node, self.text());
                self.tell(Happening::info("cap_address_fit", message));
            }
        }
        self.stand(|standing| standing.fault = fault);
    }

    /// Sends the announcements and probes that are due, and reports address conflicts.
    pub fn tend(&mut self) {
        let now = self.clock.now();
        let Some(having) = &mut self.having else {
            // Close the interface here rather than in `release`: closing can be slow, and callers wait for the release.
            if self.waiting.is_none() {
                self.host.leave();
            }
            return;
        };
        let mut announce = having.announcements.is_due(now);
        let mut probed = Ok(());
        if having.probed.is_none_or(|at| now.since(at) >= PROBE_INTERVAL) {
            having.probed = Some(now);
            probed = self.host.probe();
        }
        let mut alarms = Vec::new();
        for who in self.host.claimants() {
            let defence = having.rival.seen(&who, now);
            announce |= defence.announce;
            if defence.alarm {
                alarms.push(who);
            }
        }
        let gone = having.rival.gone(now);
        let rival = having.rival.who().map(str::to_owned);
        // Announce after a conflict ends too, to correct hosts that cached the other machine's MAC address.
        let announced = if announce || gone.is_some() { self.host.announce() } else { Ok(()) };
        if let Err(error) = announced.and(probed) {
            self.unannounced(&error);
        }
        for who in alarms {
            let message = format!(
                "IP address conflict: {who} also has the CAP's address {}, so other sites may not reach this \
                     site; remove the address from that machine",
                self.text()
            );
            self.tell(Happening::critical("cap_address_foreign", message).with("link_address", &who));
        }
        if let Some(who) = gone {
            let message = format!("{who} no longer has the CAP's address {}", self.text());
            self.tell(Happening::info("cap_address_foreign_gone", message).with("link_address", &who));
        }
        self.stand(|standing| standing.rival = rival);
    }

    /// Warns that announcing failed, so some clients will find the address late. A repeated error is reported once.
    fn unannounced(&self, error: &io::Error) {
        let why = error.to_string();
        if self.standing.borrow().unannounced.as_ref() == Some(&why) {
            return;
        }
        let message = format!(
            "cannot announce the CAP's address {} on the network, so other sites may be slow to reconnect: {why}",
            self.text()
        );
        self.tell(Happening::warning("cap_address_unannounced", message));
        self.stand(|standing| standing.unannounced = Some(why));
    }

    fn text(&self) -> String {
        self.cap.addresses().iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }

    fn tell(&self, happening: Happening) {
        self.events.record(happening.node(&self.node).with("interface", &self.interface));
    }

    fn stand(&self, change: impl FnOnce(&mut AddressState)) {
        self.standing.send_if_modified(|standing| {
            let before = standing.clone();
            change(standing);
            *standing != before
        });
    }
}

/// Formats a kernel error as the reason why the address cannot be held.
fn refused(interface: &InterfaceName, error: &io::Error) -> String {
    format!("the kernel refuses to add the address to {interface}: {error}")
}

#[cfg(test)]
#[path = "keeper_tests.rs"]
mod tests;
