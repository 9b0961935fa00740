//! Parses and escapes libvirt domain XML, and reads a domain's disks from it.

use std::fmt::Write;
use std::path::PathBuf;

use landfall_proto::{Class, Refusal};
use roxmltree::{Document, Node};

use crate::codes;

/// Parses `text`. Fails unless the root element is `<domain>`.
pub(crate) fn parse_domain(text: &str) -> Result<Document<'_>, Refusal> {
    let parse_error = |why: String| {
        Refusal::new(Class::Failed, codes::DOMAIN_UNREADABLE, format!("the VM's XML definition cannot be read: {why}"))
            .remedy("validate the definition with `virsh dumpxml VM > vm.xml; virt-xml-validate vm.xml domain`")
    };
    let document = Document::parse(text).map_err(|error| parse_error(error.to_string()))?;
    if document.root_element().has_tag_name("domain") {
        return Ok(document);
    }
    Err(parse_error(format!("it begins with <{}>, not with <domain>", document.root_element().tag_name().name())))
}

/// Returns the first child element with the given name and no namespace.
pub(crate) fn child<'a, 't>(element: Node<'a, 't>, name: &str) -> Option<Node<'a, 't>> {
    element.children().find(|child| child.has_tag_name(name) && child.tag_name().namespace().is_none())
}

/// Returns an element's text, joined across comments and CDATA sections.
pub(crate) fn text_content(element: Node<'_, '_>) -> String {
    element.children().filter(Node::is_text).filter_map(|text| text.text()).collect()
}

/// Escapes `text` for use in an element, or in an attribute with either kind of quotes.
pub(crate) fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '\'' => out.push_str("&apos;"),
            '"' => out.push_str("&quot;"),
            // In an attribute, a parser would normalize these characters to spaces.
            '\t' | '\n' | '\r' => _ = write!(out, "&#{};", u32::from(letter)),
            letter => out.push(letter),
        }
    }
    out
}

/// The serial number of the seed disk that sets a guest's addresses. The disk belongs to a failover, not to the VM.
pub const SEED: &str = "landfall-seed";

/// A disk of a libvirt domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Disk {
    /// The disk's name in the VM, such as `vda`.
    pub target: String,
    /// Where the disk is stored.
    pub source: Source,
    /// libvirt's index for the image, from which QEMU's block node names derive. Set only while the VM runs.
    pub index: Option<u32>,
    /// The image format.
    pub format: String,
    /// Whether the VM passes SCSI commands on to a device.
    pub is_lun: bool,
    /// Whether other VMs may also write to the disk.
    pub shareable: bool,
    /// Whether writes are discarded when the VM stops.
    pub transient: bool,
    /// Whether the disk is read-only.
    pub read_only: bool,
    /// Whether QEMU encrypts the disk.
    pub encrypted: bool,
}

/// Where a disk is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// An image file.
    File(PathBuf),
    /// A block device.
    Block(PathBuf),
    /// A volume in a libvirt storage pool. The pool resolves the path.
    Volume {
        /// The pool.
        pool: String,
        /// The volume.
        volume: String,
    },
    /// A volume that QEMU accesses directly over the network.
    Network {
        /// The protocol, such as `rbd`.
        protocol: String,
        /// The volume's name on the server.
        name: String,
    },
    /// Another source type, such as `nvme`.
    Elsewhere(String),
}

/// Returns the disks of `domain`, ordered by target, without CD-ROMs, floppies and the seed disk.
pub(crate) fn parse_disks(domain: Node<'_, '_>) -> Vec<Disk> {
    let devices = domain.children().filter(|node| node.has_tag_name("devices")).flat_map(|node| node.children());
    let mut disks: Vec<Disk> = devices.filter(|node| node.has_tag_name("disk")).filter_map(parse_disk).collect();
    disks.sort_by(|a, b| a.target.cmp(&b.target));
    disks
}

/// Returns true if `disk` is the seed disk, which sets a failed-over guest's addresses.
fn is_seed(disk: Node<'_, '_>) -> bool {
    child(disk, "serial").is_some_and(|serial| text_content(serial) == SEED)
}

fn parse_disk(node: Node<'_, '_>) -> Option<Disk> {
    let device = node.attribute("device").unwrap_or("disk");
    if !matches!(device, "disk" | "lun") {
        return None;
    }
    // The seed disk belongs to the failover, not to the VM.
    if is_seed(node) {
        return None;
    }
    let has = |name| child(node, name).is_some();
    let source_node = child(node, "source");
    Some(Disk {
        target: child(node, "target")?.attribute("dev")?.to_owned(),
        source: parse_source(node.attribute("type").unwrap_or("file"), source_node),
        index: source_node.and_then(|source_node| source_node.attribute("index")?.parse().ok()),
        // libvirt treats a disk without a driver type as raw.
        format: child(node, "driver").and_then(|driver| driver.attribute("type")).unwrap_or("raw").to_owned(),
        is_lun: device == "lun",
        shareable: has("shareable"),
        transient: has("transient"),
        read_only: has("readonly"),
        encrypted: has("encryption")
            || source_node.is_some_and(|source_node| child(source_node, "encryption").is_some()),
    })
}

fn parse_source(kind: &str, source_node: Option<Node<'_, '_>>) -> Source {
    let get_attribute = |name| source_node.and_then(|source_node| source_node.attribute(name));
    match (kind, get_attribute("file"), get_attribute("dev"), get_attribute("pool"), get_attribute("volume")) {
        ("file", Some(file), ..) => Source::File(file.into()),
        ("block", _, Some(device), ..) => Source::Block(device.into()),
        ("volume", _, _, Some(pool), Some(volume)) => Source::Volume { pool: pool.into(), volume: volume.into() },
        ("network", ..) => Source::Network {
            protocol: get_attribute("protocol").unwrap_or("network").to_owned(),
            name: get_attribute("name").unwrap_or_default().to_owned(),
        },
        _ => Source::Elsewhere(kind.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_text_round_trips_in_attributes_and_content() {
        for text in ["a&b <c> 'd' \"e\"", "line\nbreak\ttab\rend", "&amp;", "ü"] {
            let xml = format!("<domain a='{0}' b=\"{0}\">{0}</domain>", escaped(text));
            let document = parse_domain(&xml).unwrap();
            let domain = document.root_element();
            assert_eq!([domain.attribute("a"), domain.attribute("b"), domain.text()], [Some(text); 3]);
        }
        let parts = parse_domain("<domain>a<!-- b --><![CDATA[<c>]]>&amp;d</domain>").unwrap();
        assert_eq!(text_content(parts.root_element()), "a<c>&d");
    }

    #[test]
    fn non_domain_or_malformed_xml_is_refused() {
        let refusal = parse_domain("<network/>").unwrap_err();
        assert!(refusal.message.contains("<network>") && refusal.remedy.is_some(), "{refusal}");
        assert_eq!(parse_domain("<domain>").unwrap_err().code, "domain_unreadable");
        assert_eq!(parse_domain("<!DOCTYPE d [<!ENTITY e 'x'>]><domain/>").unwrap_err().code, "domain_unreadable");
    }
}
