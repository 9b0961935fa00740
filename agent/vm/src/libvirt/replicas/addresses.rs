//! The addresses that a failover has given to a guest, recorded in its domain's metadata.
//!
//! libvirt knows none. The VM's home must learn of them, or the guest would come back with those of the other site.

use std::collections::BTreeMap;

use landfall_proto::model::Addresses;
use roxmltree::Node;

use super::definition::tree::Element;
use crate::xml::{child, content};

/// The namespace of the element.
pub(in crate::libvirt) const ADDRESSES: &str = "urn:landfall:addresses";

fn found<'a, 'b>(domain: Node<'a, 'b>) -> Option<Node<'a, 'b>> {
    child(domain, "metadata")?.children().find(|element| element.has_tag_name((ADDRESSES, "addresses")))
}

/// What the adapters of `domain` were given, by hardware address.
pub(in crate::libvirt) fn read(domain: Node<'_, '_>) -> BTreeMap<String, Addresses> {
    found(domain).and_then(|element| serde_json::from_str(&content(element)).ok()).unwrap_or_default()
}

/// Whether the guest is to get them again at each boot.
pub(in crate::libvirt) fn are_given_each_boot(domain: Node<'_, '_>) -> bool {
    found(domain).is_some_and(|element| element.has_attribute("away"))
}

/// The element for `<metadata>`; none if no adapter was given anything. At its home a guest's disk says what it has.
pub(super) fn element(given: &BTreeMap<String, Addresses>, is_away: bool) -> Option<Element> {
    let text = serde_json::to_string(given).ok().filter(|_| !given.is_empty())?;
    let element = Element::new("landfall:addresses").with("xmlns:landfall", ADDRESSES).with_text(&text);
    Some(if is_away { element.with("away", "yes") } else { element })
}
