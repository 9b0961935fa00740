//! The addresses that a failover has given to a guest, recorded in its domain's metadata.
//!
//! libvirt knows none. The VM's home must learn of them, or the guest would come back with those of the other site.

use std::collections::BTreeMap;

use landfall_proto::model::Addresses;
use roxmltree::Node;

use super::definition::tree::Element;
use crate::xml::{child, content};

/// The namespace of the element.
const ADDRESSES: &str = "urn:landfall:addresses";

/// What the adapters of `domain` were given, by hardware address.
pub(in crate::libvirt) fn read(domain: Node<'_, '_>) -> BTreeMap<String, Addresses> {
    let mut elements = child(domain, "metadata").into_iter().flat_map(|metadata| metadata.children());
    let found = elements.find(|element| element.has_tag_name((ADDRESSES, "addresses")));
    found.and_then(|element| serde_json::from_str(&content(element)).ok()).unwrap_or_default()
}

/// The element for `<metadata>`; none if no adapter was given anything.
pub(super) fn element(given: &BTreeMap<String, Addresses>) -> Option<Element> {
    let text = serde_json::to_string(given).ok().filter(|_| !given.is_empty())?;
    Some(Element::new("landfall:addresses").with("xmlns:landfall", ADDRESSES).with_text(&text))
}
