//! The addresses that a failover has given to a guest, recorded in its domain's metadata.
//!
//! libvirt knows none. The VM's home must learn of them, or the guest would come back with those of the other site.

use std::collections::BTreeMap;

use landfall_proto::model::Addresses;
use roxmltree::Node;

use crate::libvirt::edits::{child, content};

/// The namespace of the element.
pub(super) const ADDRESSES: &str = "urn:landfall:addresses";

/// What the adapters of `domain` were given, by hardware address.
pub(in crate::libvirt) fn read(domain: Node<'_, '_>) -> BTreeMap<String, Addresses> {
    let mut elements = child(domain, "metadata").into_iter().flat_map(|metadata| metadata.children());
    let found = elements.find(|element| element.has_tag_name((ADDRESSES, "addresses")));
    found.and_then(|element| serde_json::from_str(&content(element)).ok()).unwrap_or_default()
}
