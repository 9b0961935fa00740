//! Records the IP addresses that a failover has assigned to a guest in the domain's metadata.
//!
//! libvirt does not track guest addresses. The home site needs this record, or the guest would keep the other site's
//! addresses after a failback.

use std::collections::BTreeMap;

use landfall_proto::model::Addresses;
use roxmltree::Node;

use super::definition::tree::Element;
use crate::xml::{child, text_content};

/// The XML namespace of the metadata element.
pub(in crate::libvirt) const ADDRESSES_NAMESPACE: &str = "urn:landfall:addresses";

fn find_element<'a, 'b>(domain: Node<'a, 'b>) -> Option<Node<'a, 'b>> {
    child(domain, "metadata")?.children().find(|element| element.has_tag_name((ADDRESSES_NAMESPACE, "addresses")))
}

/// Returns the addresses assigned to the adapters of `domain`, by MAC address.
pub(in crate::libvirt) fn read_assigned(domain: Node<'_, '_>) -> BTreeMap<String, Addresses> {
    find_element(domain).and_then(|element| serde_json::from_str(&text_content(element)).ok()).unwrap_or_default()
}

/// Returns true if the addresses must be set again after each boot.
pub(in crate::libvirt) fn are_set_each_boot(domain: Node<'_, '_>) -> bool {
    find_element(domain).is_some_and(|element| element.has_attribute("away"))
}

/// Builds the `<metadata>` child, or `None` if nothing is assigned. `is_away` means that this is not the VM's home
/// site, so the addresses must be set again after each boot.
pub(super) fn metadata_element(assigned: &BTreeMap<String, Addresses>, is_away: bool) -> Option<Element> {
    let text = serde_json::to_string(assigned).ok().filter(|_| !assigned.is_empty())?;
    let element = Element::new("landfall:addresses").with("xmlns:landfall", ADDRESSES_NAMESPACE).with_text(&text);
    Some(if is_away { element.with("away", "yes") } else { element })
}
