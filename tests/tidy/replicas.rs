//! The order of the stages behind the agent's `Replicas`.

use super::rules::import_order;
use super::tree::{Tree, Trespass};
use super::{hold, planted};

/// The table in `agent/src/replica_host/replicas/mod.rs`, from the top.
const ORDER: [&str; 12] = [
    "registration",
    "inventory",
    "integrity",
    "points",
    "space",
    "stores",
    "statistics",
    "retention",
    "locations",
    "stored",
    "obstacles",
    "apply_limit",
];

fn replicas_order(tree: &Tree) -> Vec<Trespass> {
    import_order(tree, "agent/src/", &["replica_host", "replicas"], &ORDER)
}

#[test]
fn replica_host_submodules_import_only_lower_layers_and_never_their_parent_type() {
    hold(&replicas_order(&Tree::here()));
    let breaches = |file: &str, text: &str| {
        replicas_order(&planted(&format!("agent/src/replica_host/replicas/{file}"), text)).len()
    };
    assert_eq!(breaches("stores.rs", "use super::space::Space;"), 1);
    assert_eq!(breaches("space/a.rs", "use crate::replica_host::replicas::points::Points;"), 1);
    assert_eq!(breaches("registration.rs", "use super::Replicas;"), 1);
    assert_eq!(breaches("space/a.rs", "use super::Space; use crate::replica_host::replicas::stores::Stores;"), 0);
    assert_eq!(breaches("unlisted.rs", ""), 1);
}
