//! Sites in which the link between any two hosts can be cut.

use std::collections::BTreeMap;

use landfall_kit::process::{Cluster, ClusterBuilder, Node, NodeSpec, Port, Relay};

/// The relays in front of nodes, by name.
#[derive(Default)]
pub struct Links {
    pub control: BTreeMap<String, Relay>,
    pub data: BTreeMap<String, Relay>,
}

impl Links {
    /// Starts a cluster of these nodes, each behind relays of its own.
    pub fn start(&mut self, cluster: ClusterBuilder, mut specs: Vec<NodeSpec>) -> Cluster {
        let before = |spec: &mut NodeSpec| [Port::Control, Port::Data].map(|port| Relay::before(port, spec));
        let relays: Vec<[Relay; 2]> = specs.iter_mut().map(before).collect();
        let cluster = cluster.specs(specs).create();
        for (node, [control, data]) in cluster.nodes().iter().zip(relays) {
            control.lead_to(node);
            data.lead_to(node);
            self.control.insert(node.name().to_owned(), control);
            self.data.insert(node.name().to_owned(), data);
        }
        cluster.start_and_form();
        cluster
    }

    /// It may have asked just before the replica host knew of the copy, and been refused.
    pub fn partition(&self, one: &Node, other: &Node) {
        for (at, from) in [(one, other), (other, one)] {
            for relay in [&self.control[at.name()], &self.data[at.name()]] {
                relay.lose_from(from);
                relay.lose_to(from);
            }
        }
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.control.values().chain(self.data.values()).for_each(Relay::heal);
    }
}
