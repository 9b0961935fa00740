//! Addresses that nodes have announced, but that are not in the member list yet.
//!
//! A node whose address has changed contacts the others, authenticated by its key. They dial the new address until it
//! is committed. Otherwise a cluster in which a majority has moved could never elect an owner (leader) to commit the
//! change.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use parking_lot::Mutex;

use crate::endpoint::Role;
use crate::id::Fingerprint;
use crate::limits::MEMBERS_MAX;

/// The addresses of a node's two endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeAddresses {
    /// The control endpoint.
    pub control: SocketAddr,
    /// The data endpoint.
    pub data: SocketAddr,
}

/// The announced addresses by node key. Only members announce addresses, so there are at most [`MEMBERS_MAX`].
#[derive(Debug, Default)]
pub(crate) struct Redirects(Mutex<BTreeMap<Fingerprint, NodeAddresses>>);

impl Redirects {
    pub(crate) fn insert(&self, key: Fingerprint, addresses: NodeAddresses) {
        let mut redirects = self.0.lock();
        if redirects.len() < MEMBERS_MAX || redirects.contains_key(&key) {
            redirects.insert(key, addresses);
        }
    }

    pub(crate) fn get(&self, key: &Fingerprint) -> Option<NodeAddresses> {
        self.0.lock().get(key).copied()
    }

    /// Removes the entries for which `keep` returns false.
    pub(crate) fn retain(&self, keep: impl Fn(&Fingerprint, &NodeAddresses) -> bool) {
        self.0.lock().retain(|key, addresses| keep(key, addresses));
    }

    /// Returns the announced address of the node's `role` endpoint, if it differs from `listed`.
    pub(crate) fn alternate_address(
        &self,
        key: Option<&Fingerprint>,
        role: Role,
        listed: SocketAddr,
    ) -> Option<SocketAddr> {
        let addresses = self.get(key?)?;
        let announced = match role {
            Role::Control => addresses.control,
            Role::Data => addresses.data,
        };
        (announced != listed).then_some(announced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_redirected_only_if_it_announced_a_different_address() {
        let at = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let (redirects, key, other) = (Redirects::default(), Fingerprint([1; 32]), Fingerprint([2; 32]));
        assert_eq!(redirects.alternate_address(Some(&key), Role::Control, at(1)), None);
        redirects.insert(key, NodeAddresses { control: at(3), data: at(2) });
        assert_eq!(redirects.alternate_address(Some(&key), Role::Control, at(1)), Some(at(3)));
        assert_eq!(redirects.alternate_address(Some(&key), Role::Data, at(2)), None, "the list has that one");
        assert_eq!(redirects.alternate_address(Some(&other), Role::Control, at(1)), None);
        assert_eq!(redirects.alternate_address(None, Role::Control, at(1)), None, "any host at that address will do");
        redirects.retain(|_, addresses| addresses.control != at(3));
        assert_eq!(redirects.get(&key), None);
    }

    #[test]
    fn full_redirect_table_ignores_new_hosts_but_updates_known_ones() {
        let redirects = Redirects::default();
        let key = |number: usize| {
            let mut key = [0; 32];
            key[..8].copy_from_slice(&number.to_le_bytes());
            Fingerprint(key)
        };
        let at = |port| NodeAddresses {
            control: SocketAddr::from(([127, 0, 0, 1], port)),
            data: SocketAddr::from(([127, 0, 0, 1], port)),
        };
        (0..=MEMBERS_MAX).for_each(|number| redirects.insert(key(number), at(1)));
        assert_eq!((redirects.get(&key(0)), redirects.get(&key(MEMBERS_MAX))), (Some(at(1)), None));
        redirects.insert(key(0), at(2));
        assert_eq!(redirects.get(&key(0)), Some(at(2)));
    }
}
