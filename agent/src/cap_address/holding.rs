//! This node's part in holding the CAP's address: the thread that does it, and its handle.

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
use super::keeper::{Dropped, Keeper, Orders};
use super::stands::AddressState;
use crate::codes;
use crate::decide::cluster::cap_address;
use crate::gossip::facts::CapAddressFacts;
use landfall_api::events::Events;
use landfall_vm::config::NodeConfig;

/// How long the kernel may take to release an address before that is reported: it takes microseconds, unless another
/// process holds its lock of the network's configuration.
const DROP_DEADLINE: Duration = Duration::from_millis(400);

/// How often a left-over address that cannot be deleted is checked: it expires.
const LEFT_OVER_PAUSE: Duration = Duration::from_millis(50);

/// This node's part in holding the address.
#[derive(Debug)]
pub struct CapAddressKeeper {
    cap: CapAddress,
    interface: InterfaceName,
    pub(crate) orders: Arc<Orders>,
    standing: watch::Receiver<AddressState>,
    dropped: watch::Receiver<Dropped>,
    pub(crate) lease: Duration,
}

/// What the keeper needs.
pub struct KeeperSetup<'a> {
    /// The machine.
    pub hosts: &'a dyn Hosts,
    /// Time.
    pub clock: Arc<dyn Clock>,
    /// The lease L.
    pub lease: Duration,
    /// The node's file.
    pub config: &'a NodeConfig,
    /// Where people are notified.
    pub events: Events,
}

impl CapAddressKeeper {
    /// This node's part, if the CAP has an address and the node can own the CAP.
    pub async fn of(setup: KeeperSetup<'_>, cap: Option<CapAddress>) -> Result<Option<Arc<Self>>, Refusal> {
        match cap.filter(|_| !setup.config.witness) {
            Some(cap) => Ok(Some(Arc::new(Self::start(setup, cap).await?))),
            None => Ok(None),
        }
    }

    /// Removes what an earlier run of this agent may have left in the kernel, and starts the keeper.
    async fn start(setup: KeeperSetup<'_>, cap: CapAddress) -> Result<Self, Refusal> {
        let KeeperSetup { hosts, clock, lease, config, events } = setup;
        let interface = config.cap_interface.clone().unwrap_or_else(|| cap.interface().clone());
        let mut host = hosts.host(&interface, &cap).map_err(|error| untold(&error))?;
        // Before this node can vote: its old address must be gone before it helps to elect another owner.
        let patience = clock.now().after(cap_address::LIFETIME + cap_address::LATE);
        while let Err(error) = host.clear() {
            if clock.now() >= patience {
                tracing::error!(%error, "a leftover CAP address could not be deleted, so this host waited until it expired");
                break;
            }
            sleep(LEFT_OVER_PAUSE).await;
        }
        let (standing, seen) = watch::channel(AddressState::default());
        let (done, dropped) = watch::channel(Dropped::default());
        let unanswered = cap_address::unanswered((config.listen.ip(), config.listen.port()), &cap);
        let mut keeper = Keeper {
            host,
            clock,
            lease,
            interface: interface.clone(),
            cap: cap.clone(),
            unanswered,
            events,
            node: config.node.clone(),
            standing,
            dropped: done,
            having: None,
            waiting: None,
        };
        // Known before the node stands for anything.
        keeper.check();
        let orders = Arc::new(Orders::default());
        let given = Arc::clone(&orders);
        std::thread::Builder::new().name("cap-address".to_owned()).spawn(move || keeper.run(&given)).map_err(
            |error| Refusal::new(Class::Failed, codes::CAP_ADDRESS, format!("cannot start a thread: {error}")),
        )?;
        Ok(Self { cap, interface, orders, standing: seen, dropped, lease })
    }

    /// What is held.
    pub fn cap(&self) -> &CapAddress {
        &self.cap
    }

    /// The interface on this node.
    pub fn interface(&self) -> &InterfaceName {
        &self.interface
    }

    /// The address's state, as it changes.
    pub fn watch(&self) -> watch::Receiver<AddressState> {
        self.standing.clone()
    }

    /// The address's current state.
    pub fn standing(&self) -> AddressState {
        self.standing.borrow().clone()
    }

    /// What gossip reports of it.
    pub fn facts(&self) -> CapAddressFacts {
        let AddressState { held, fault, rival, unannounced } = self.standing();
        CapAddressFacts { held, fault, foreign: rival, unannounced }
    }

    /// Takes the address from the kernel, and returns when it is gone.
    pub async fn give_up(&self) -> Result<(), Refusal> {
        let which = self.orders.drop_address();
        let mut dropped = self.dropped.clone();
        let done = timeout(DROP_DEADLINE, dropped.wait_for(|done| done.which >= which)).await;
        let fault = match done {
            Ok(Ok(done)) => done.fault.clone(),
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

/// Refuses an interface on which this node could not hold `cap`. One that is down for now will do.
pub fn check(hosts: &dyn Hosts, interface: &InterfaceName, cap: &CapAddress) -> Result<(), Refusal> {
    let means = hosts.host(interface, cap).and_then(|mut host| host.means()).map_err(|error| untold(&error))?;
    let field = if means.fixed.is_some() { "cap_address" } else { "cap_interface" };
    let passing = means.permitted && means.fixed.is_none() && means.link.is_some();
    match cap_address::fault(interface, &means).filter(|_| !passing) {
        None => Ok(()),
        Some(why) => {
            let message = format!("{field}: this host cannot hold the CAP's address on {interface}");
            Err(Refusal::new(Class::Usage, codes::INVALID_VALUE, message).field(field).remedy(why))
        }
    }
}

fn untold(error: &io::Error) -> Refusal {
    let message = format!("cannot list this host's IP addresses: {error}");
    Refusal::new(Class::Failed, codes::CAP_ADDRESS, message)
        .field("cap_interface")
        .remedy("allow the agent to open netlink sockets (in a systemd unit: RestrictAddressFamilies=... AF_NETLINK)")
}

impl Drop for CapAddressKeeper {
    fn drop(&mut self) {
        self.orders.stop();
    }
}
