//! The network operations needed to hold the floating IP address of the site's client access point (CAP). They are
//! behind a trait so that tests can simulate them.

use std::io;

use landfall_proto::id::InterfaceName;
use landfall_proto::model::{CapAddress, HostAddress};
use rustix::thread::{CapabilitySet, capabilities};

use super::announcer::Announcer;
use super::kernel::{InterfaceAddress, Rtnetlink};
use crate::decide::cluster::cap_address::{HostState, Link};

/// The network stack of a host that can hold the CAP's address.
pub trait Host: Send {
    /// Returns the interface's state, whether this process may add addresses, and any conflicting permanent address.
    fn means(&mut self) -> io::Result<HostState>;
    /// Returns the interface's state, or `None` if the interface does not exist.
    fn link(&mut self) -> io::Result<Option<Link>>;
    /// Adds or renews `address` with a short lifetime.
    fn put(&mut self, link: &Link, address: &HostAddress) -> io::Result<()>;
    /// Removes the CAP's addresses from all interfaces, unless they are permanent. Returns the number removed.
    fn clear(&mut self) -> io::Result<usize>;
    /// Opens the interface for announcements and probes, if not yet open, and starts detecting address conflicts.
    fn attend(&mut self) -> io::Result<()>;
    /// Announces on the network that this host has the addresses.
    fn announce(&mut self) -> io::Result<()>;
    /// Sends a probe to find other hosts that have the addresses.
    fn probe(&mut self) -> io::Result<()>;
    /// Returns the MAC addresses of other hosts that have claimed the addresses since the last call.
    fn claimants(&mut self) -> Vec<String>;
    /// Stops announcing and detecting conflicts, and closes what `attend` opened.
    fn leave(&mut self);
}

/// Creates the [`Host`] of an agent once the agent belongs to a site whose CAP has an address.
pub trait Hosts: Send + Sync {
    /// Returns a handle that manages `cap` on `interface`. The interface need not exist yet.
    fn host(&self, interface: &InterfaceName, cap: &CapAddress) -> io::Result<Box<dyn Host>>;
}

/// Provides the machine's real network stack.
#[derive(Debug)]
pub struct MachineHosts;

impl Hosts for MachineHosts {
    fn host(&self, interface: &InterfaceName, cap: &CapAddress) -> io::Result<Box<dyn Host>> {
        let kernel = Rtnetlink::open()?;
        Ok(Box::new(LinuxHost {
            kernel,
            interface: interface.clone(),
            cap: cap.clone(),
            announcer: None,
            has_route: Vec::new(),
        }))
    }
}

struct LinuxHost {
    kernel: Rtnetlink,
    interface: InterfaceName,
    cap: CapAddress,
    /// Sends and receives frames. `None` if the interface is not open or is not Ethernet.
    announcer: Option<Announcer>,
    /// For each CAP address, whether the interface has another address in the same subnet, and therefore a route.
    has_route: Vec<bool>,
}

impl LinuxHost {
    fn is_cap_address(&self, address: &InterfaceAddress) -> bool {
        self.cap.has(&address.ip)
    }
}

impl Host for LinuxHost {
    fn means(&mut self) -> io::Result<HostState> {
        let assigned = self.kernel.addresses()?;
        let permitted = capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::NET_ADMIN));
        let static_address = assigned.iter().find(|assigned| assigned.permanent && self.is_cap_address(assigned));
        let static_address = static_address.map(|assigned| format!("{}/{}", assigned.ip, assigned.prefix_len));
        Ok(HostState { link: self.kernel.link(&self.interface)?, permitted, static_address })
    }

    fn link(&mut self) -> io::Result<Option<Link>> {
        self.kernel.link(&self.interface)
    }

    fn put(&mut self, link: &Link, address: &HostAddress) -> io::Result<()> {
        let index = self.cap.addresses().iter().position(|cap_address| cap_address == address);
        let has_route = index.and_then(|index| self.has_route.get(index)).copied().unwrap_or(true);
        self.kernel.add_address(link.index, address, has_route)
    }

    fn clear(&mut self) -> io::Result<usize> {
        let mut cap_addresses = self.kernel.addresses()?;
        cap_addresses.retain(|assigned_address| !assigned_address.permanent && self.is_cap_address(assigned_address));
        let mut removed_count = 0;
        for assigned_address in cap_addresses {
            let address =
                HostAddress::new(assigned_address.ip, assigned_address.prefix_len).map_err(io::Error::other)?;
            removed_count += usize::from(self.kernel.delete_address(assigned_address.index, &address)?);
        }
        Ok(removed_count)
    }

    fn attend(&mut self) -> io::Result<()> {
        let assigned = self.kernel.addresses()?;
        let index = self.kernel.link(&self.interface)?.map(|link| link.index);
        let shares_subnet = |address: &HostAddress| {
            let others = assigned.iter().filter(|other| Some(other.index) == index && !self.is_cap_address(other));
            others.into_iter().any(|other| address.subnet().contains(&other.ip))
        };
        self.has_route = self.cap.addresses().iter().map(shares_subnet).collect();
        match &self.announcer {
            // Discard queued claims, which came from the previous leader.
            Some(announcer) if Some(announcer.interface()) == index => drop(announcer.claimants()),
            _ => {
                self.leave();
                self.announcer = Announcer::open(&self.interface, &self.cap)?;
            }
        }
        Ok(())
    }

    fn announce(&mut self) -> io::Result<()> {
        self.announcer.as_ref().map_or(Ok(()), Announcer::announce)
    }

    fn probe(&mut self) -> io::Result<()> {
        self.announcer.as_ref().map_or(Ok(()), Announcer::probe)
    }

    fn claimants(&mut self) -> Vec<String> {
        let macs = self.announcer.as_ref().map(Announcer::claimants).unwrap_or_default();
        macs.iter().map(ToString::to_string).collect()
    }

    fn leave(&mut self) {
        self.announcer = None;
    }
}
