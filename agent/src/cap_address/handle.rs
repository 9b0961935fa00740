//! Starts the keeper thread, which manages the site's floating IP address on this host, and provides its handle.
//!
//! This is the address of the client access point (CAP), the name under which other sites reach this one.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::InterfaceName;
use landfall_proto::model::CapAddress;
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Refusal};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::host::Hosts;
use super::keeper::{DropResult, Keeper, Mailbox};
use super::state::AddressState;
use crate::codes;
use crate::decide::cluster::cap_address;
use crate::gossip::facts::CapAddressFacts;
use crate::latest::Latest;
use landfall_api::events::Events;
use landfall_vm::config::NodeConfig;

/// Timeout for removing the address. Removal takes microseconds, unless another process holds the kernel's network
/// configuration lock.
const DROP_DEADLINE: Duration = Duration::from_millis(400);

/// Pause between attempts to delete a leftover address, which eventually expires by itself.
const CLEANUP_RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Handle to the thread that adds, renews and removes the CAP's address on this host.
#[derive(Debug)]
pub struct CapAddressKeeper {
    cap: CapAddress,
    interface: InterfaceName,
    pub(crate) mailbox: Arc<Mailbox>,
    state: watch::Receiver<AddressState>,
    dropped: watch::Receiver<DropResult>,
    pub(crate) lease: Duration,
}

/// The inputs needed to start the keeper thread.
pub struct KeeperSetup<'a> {
    /// Access to the host's network configuration.
    pub hosts: &'a dyn Hosts,
    /// The clock that lease times refer to.
    pub clock: Arc<dyn Clock>,
    /// Duration of the leader's lease.
    pub lease: Duration,
    /// The host's configuration file.
    pub config: &'a NodeConfig,
    /// The event log for operators.
    pub events: Events,
}

impl CapAddressKeeper {
    /// Starts the keeper thread. Returns `None` if the CAP has no address or this host is a witness.
    pub async fn start_if_needed(
        setup: KeeperSetup<'_>,
        cap: Option<CapAddress>,
    ) -> Result<Option<Arc<Self>>, Refusal> {
        match cap.filter(|_| !setup.config.witness) {
            Some(cap) => Ok(Some(Arc::new(Self::start(setup, cap).await?))),
            None => Ok(None),
        }
    }

    /// Removes any address left behind by an earlier agent process, and starts the keeper thread.
    async fn start(setup: KeeperSetup<'_>, cap: CapAddress) -> Result<Self, Refusal> {
        let KeeperSetup { hosts, clock, lease, config, events } = setup;
        let interface = config.cap_interface.clone().unwrap_or_else(|| cap.interface().clone());
        let mut host = hosts.host(&interface, &cap).map_err(|error| netlink_error(&error))?;
        // A leftover address must be gone before this host can vote for another leader.
        let deadline = clock.now().after(cap_address::LIFETIME + cap_address::EXPIRY_DELAY_MAX);
        while let Err(error) = host.clear() {
            if clock.now() >= deadline {
                tracing::error!(%error, "a leftover CAP address could not be deleted, so this host waited until it expired");
                break;
            }
            sleep(CLEANUP_RETRY_PAUSE).await;
        }
        let (state_tx, state_rx) = watch::channel(AddressState::default());
        let (dropped_tx, dropped) = watch::channel(DropResult::default());
        let listen_error = cap_address::listen_problem((config.listen.ip(), config.listen.port()), &cap);
        let mut keeper = Keeper {
            host,
            clock,
            lease,
            interface: interface.clone(),
            cap: cap.clone(),
            listen_error,
            events,
            node: config.node.clone(),
            state: state_tx,
            dropped: dropped_tx,
            held: None,
            deferred: None,
        };
        // Find out whether this host can hold the address before it stands for election.
        keeper.check_eligibility();
        let mailbox = Arc::new(Mailbox::default());
        let thread_mailbox = Arc::clone(&mailbox);
        std::thread::Builder::new().name("cap-address".to_owned()).spawn(move || keeper.run(&thread_mailbox)).map_err(
            |error| {
                Refusal::new(Class::Failed, codes::CAP_ADDRESS, format!("cannot start a thread: {error}"))
                    .remedy("check the host's free memory and the process's task limit (`TasksMax`, `ulimit -u`)")
            },
        )?;
        Ok(Self { cap, interface, mailbox, state: state_rx, dropped, lease })
    }

    /// Returns the CAP's address configuration.
    pub fn cap(&self) -> &CapAddress {
        &self.cap
    }

    /// Returns the name of the local interface for the address.
    pub fn interface(&self) -> &InterfaceName {
        &self.interface
    }

    /// Subscribes to changes of the address's state.
    pub fn watch(&self) -> watch::Receiver<AddressState> {
        self.state.clone()
    }

    /// Returns the address's current state.
    pub fn state(&self) -> AddressState {
        self.state.latest()
    }

    /// Returns the address's state in the form published by gossip.
    pub fn facts(&self) -> CapAddressFacts {
        let AddressState { held, fault, conflicting_mac: rival, announce_error: unannounced } = self.state();
        CapAddressFacts { held, fault, foreign: rival, unannounced }
    }

    /// Removes the address from the interface, and waits until it is gone.
    pub async fn release(&self) -> Result<(), Refusal> {
        let sequence = self.mailbox.drop_address();
        let mut dropped = self.dropped.clone();
        let drop_result = timeout(DROP_DEADLINE, dropped.wait_for(|result| result.sequence >= sequence)).await;
        let fault = match drop_result {
            Ok(Ok(result)) => result.fault.clone(),
            Ok(Err(_)) => None,
            Err(_) => Some(format!("no response within {DROP_DEADLINE:?}")),
        };
        fault.map_or(Ok(()), |why| {
            let message = format!("the kernel has not removed the CAP's address: {why}");
            Err(Refusal::new(Class::Failed, codes::ADDRESS_HELD, message)
                .remedy("wait 2 s for the address to expire, then try again"))
        })
    }
}

/// Fails if this host could not hold `cap` on `interface`. An interface that is merely down is accepted.
pub fn check_interface(hosts: &dyn Hosts, interface: &InterfaceName, cap: &CapAddress) -> Result<(), Refusal> {
    let host_state =
        hosts.host(interface, cap).and_then(|mut host| host.means()).map_err(|error| netlink_error(&error))?;
    let field = if host_state.static_address.is_some() { "cap_address" } else { "cap_interface" };
    let is_transient = host_state.permitted && host_state.static_address.is_none() && host_state.link.is_some();
    match cap_address::interface_problem(interface, &host_state).filter(|_| !is_transient) {
        None => Ok(()),
        Some(why) => {
            let message = format!("{field}: this host cannot hold the CAP's address on {interface}");
            Err(Refusal::new(Class::Usage, codes::INVALID_VALUE, message).field(field).remedy(why))
        }
    }
}

fn netlink_error(error: &io::Error) -> Refusal {
    let message = format!("cannot list this host's IP addresses: {error}");
    Refusal::new(Class::Failed, codes::CAP_ADDRESS, message)
        .field("cap_interface")
        .remedy("allow the agent to open netlink sockets (in a systemd unit: RestrictAddressFamilies=... AF_NETLINK)")
}

impl Drop for CapAddressKeeper {
    fn drop(&mut self) {
        self.mailbox.stop();
    }
}
