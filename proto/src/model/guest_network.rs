//! What a guest has said of its network at its home. These are a guest's words: only a rule of a site makes use of them.

use serde::{Deserialize, Serialize};

use super::plan::shorten;
use super::{Addresses, Family};

/// How a guest can be given other addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Readdressing {
    /// Its agent runs programs, or may do so.
    ByAgent,
    /// Its agent cannot, but it has a seed for cloud-init.
    BySeed,
    /// Its agent refuses to run programs.
    NoExec,
    /// No agent answers.
    NoAgent,
}

/// What a guest has on one adapter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestAdapter {
    /// Its hardware address, in lower case.
    pub mac: String,
    /// What is configured in the guest.
    pub fixed: Addresses,
    /// What a DHCP server has given it.
    pub leased: Addresses,
}

/// What a guest has, and how that can be changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestNetwork {
    /// How it can be changed.
    pub readdressing: Readdressing,
    /// The adapters that have addresses.
    pub adapters: Vec<GuestAdapter>,
}

impl GuestNetwork {
    /// The adapter with this hardware address.
    pub fn adapter(&self, mac: &str) -> Option<&GuestAdapter> {
        self.adapters.iter().find(|adapter| adapter.mac.eq_ignore_ascii_case(mac))
    }

    /// The same within the bounds of the committed state, and without parts that do not fit together.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        self.adapters.truncate(16);
        for adapter in &mut self.adapters {
            shorten(&mut adapter.mac, 17);
            adapter.fixed = fitting(&adapter.fixed);
            adapter.leased = fitting(&adapter.leased);
        }
        self
    }
}

/// As much of `all` as passes [`Addresses::check`].
fn fitting(all: &Addresses) -> Addresses {
    fn take<T: Copy>(kept: &mut Addresses, values: &[T], list: fn(&mut Addresses) -> &mut Vec<T>) {
        for value in values.iter().take(2 * Addresses::ADDRESSES_MAX) {
            list(kept).push(*value);
            if kept.check().is_err() {
                list(kept).pop();
            }
        }
    }
    let mut kept = Addresses::default();
    for given in Family::BOTH.map(|family| all.of(family)) {
        take(&mut kept, &given.addresses, |kept| &mut kept.addresses);
        take(&mut kept, &given.gateways, |kept| &mut kept.gateways);
        take(&mut kept, &given.dns, |kept| &mut kept.dns);
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_a_guest_says_is_made_to_fit() {
        let addresses = (1..200).flat_map(|host| [host, host]).map(|host| format!("10.1.0.{host}/24").parse().unwrap());
        let ips = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect();
        let fixed = Addresses {
            addresses: addresses.collect(),
            gateways: ips(&["10.2.0.1", "10.1.0.254", "fe80::1"]),
            dns: ips(&["127.0.0.53", "9.9.9.9"]),
        };
        let adapters = vec![GuestAdapter { fixed, ..GuestAdapter::default() }; 99];
        let kept = GuestNetwork { readdressing: Readdressing::ByAgent, adapters }.bounded().adapters;
        let Addresses { addresses, gateways, dns } = kept[0].fixed.clone();
        assert_eq!((kept.len(), addresses.len(), gateways, dns), (16, 8, ips(&["10.1.0.254"]), ips(&["9.9.9.9"])));
    }
}
