//! Parses libvirt's domain XML into the facts that the VM service needs. Performs no I/O.

use std::collections::BTreeMap;

use landfall_proto::id::{VM_NAME_MAX, VmId, VmName};
use landfall_proto::model::{Adapter, AdapterKind, Addresses};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use roxmltree::{Document, Node};

use super::disks::graph_depth::BlockGraph;
use super::replicas::addresses;
use super::replicas::definition::host_devices::HostDevice;
use super::replicas::role::Role;
use super::tracking::marks::{self, MarkRecord};
use crate::service::VmRole;
use crate::site::VmResources;
pub(super) use crate::xml::{Disk, Source};
use crate::xml::{child, text_content};
use crate::{codes, xml};

/// The name of the channel of QEMU's guest agent.
pub(super) const AGENT_CHANNEL: &str = "org.qemu.guest_agent.0";

/// The parsed XML of a libvirt domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Domain {
    /// The domain's UUID.
    pub id: VmId,
    /// The domain's name in libvirt.
    pub name: String,
    /// libvirt's domain ID, which changes with each start. `None` while the VM is off.
    pub run: Option<u32>,
    /// The VM's role on this host.
    pub role: VmRole,
    /// The disks, excluding CD-ROMs and floppies, ordered by target.
    pub disks: Vec<Disk>,
    /// The block graph of each disk, by target. Complete only while the VM runs.
    pub graphs: BTreeMap<String, BlockGraph>,
    /// The network adapters.
    pub adapters: Vec<Adapter>,
    /// Human-readable descriptions of the devices that tie the VM to this host.
    pub bound_devices: Vec<String>,
    /// The passthrough devices whose presence on the host can be checked.
    pub host_devices: Vec<HostDevice>,
    /// Whether the VM has persistent memory.
    pub has_nvdimm: bool,
    /// Whether the VM is configured for Windows but has no `<genid>`.
    pub lacks_genid: bool,
    /// The memory, CPUs and networks that the VM needs.
    pub resources: VmResources,
    /// Whether the VM has a channel for the QEMU guest agent.
    pub has_agent: bool,
    /// Whether the link of any network adapter is set to down.
    pub has_unplugged_adapter: bool,
    /// Whether the guest agent is used to set the IP addresses in `adapters` after each boot.
    pub is_readdressed: bool,
    /// For a test VM in a drill: each adapter's MAC address, and the loopback port that links it to the test network.
    pub cables: Vec<(String, u16)>,
    /// The change tracking marks stored in the domain's metadata.
    pub marks: Vec<MarkRecord>,
}

/// Detects Windows by the OS ID or the Hyper-V enlightenments that virt-manager writes.
fn is_for_windows(root: Node<'_, '_>) -> bool {
    let names_windows = |node: Node<'_, '_>| node.attribute("id").is_some_and(|id| id.contains("microsoft.com/win"));
    root.descendants().any(|node| names_windows(node) || (node.has_tag_name("hyperv") && node.has_children()))
}

impl Domain {
    /// Parses the output of `virsh dumpxml`.
    pub(super) fn parse(xml: &str) -> Result<Self, Refusal> {
        let unreadable = |why: String| {
            Refusal::new(Class::Failed, codes::UNREADABLE_DOMAIN, format!("a VM's libvirt XML is unreadable: {why}"))
                .remedy("check the output of `virsh dumpxml VM`")
        };
        let document = Document::parse(xml).map_err(|error| unreadable(error.to_string()))?;
        let root = document.root_element();
        let uuid = child_text(root, "uuid").ok_or_else(|| unreadable("<uuid> is missing".to_owned()))?;
        let devices = root.children().filter(|node| node.has_tag_name("devices"));
        let devices: Vec<Node<'_, '_>> = devices.flat_map(|node| node.children()).filter(Node::is_element).collect();
        let of_kind = |kind: &'static str| devices.iter().copied().filter(move |node| node.has_tag_name(kind));
        let assigned = addresses::read_assigned(root);
        // libvirt prints memory in KiB.
        let number = |name| child_text(root, name).and_then(|text| text.trim().parse::<u64>().ok()).unwrap_or_default();
        let (memory, processors) = (number("memory").saturating_mul(1024), number("vcpu") as u32);
        let (id, networks) = (uuid.parse()?, of_kind("interface").map(parse_network).collect());
        let is_agent =
            |channel| child(channel, "target").and_then(|target| target.attribute("name")) == Some(AGENT_CHANNEL);
        let is_unplugged = |adapter| child(adapter, "link").and_then(|link| link.attribute("state")) == Some("down");
        let role = Role::of(root).map_or(VmRole::Primary, |role| role.part);
        Ok(Self {
            id,
            is_readdressed: of_kind("channel").any(is_agent) && addresses::are_set_each_boot(root),
            cables: of_kind("interface").filter(|_| role == VmRole::Test).filter_map(parse_drill_port).collect(),
            resources: VmResources { vm: id, memory, processors, networks },
            has_agent: of_kind("channel").any(is_agent),
            has_unplugged_adapter: of_kind("interface").any(is_unplugged),
            name: child_text(root, "name").unwrap_or(uuid),
            run: root.attribute("id").and_then(|id| id.parse().ok()),
            role,
            disks: xml::parse_disks(root),
            graphs: BlockGraph::parse_all(of_kind("disk")),
            adapters: of_kind("interface")
                .enumerate()
                .map(|(number, node)| parse_adapter(number, node, &assigned))
                .collect(),
            bound_devices: devices.iter().copied().filter_map(describe_bound_device).collect(),
            host_devices: HostDevice::parse_all(xml),
            has_nvdimm: of_kind("memory").any(|node| node.attribute("model") == Some("nvdimm")),
            lacks_genid: is_for_windows(root) && child(root, "genid").is_none(),
            marks: marks::parse_marks(root),
        })
    }

    /// Converts the domain name into a valid `VmName`, truncating it and replacing invalid characters.
    ///
    /// Omits the UUID that a failover appends beside a namesake, so that the VM keeps its name at both sites.
    pub(super) fn vm_name(&self) -> Result<VmName, Refusal> {
        let name = self.name.strip_suffix(&format!(" ({})", self.id)).unwrap_or(&self.name);
        let sanitize = |letter: char| if letter.is_control() || matches!(letter, '/' | '\\') { '_' } else { letter };
        let name: String = name.chars().map(sanitize).take(VM_NAME_MAX).collect();
        name.parse().or_else(|_| self.id.to_string().parse())
    }
}

fn child_text(parent: Node<'_, '_>, name: &str) -> Option<String> {
    child(parent, name).map(text_content)
}

fn parse_adapter(number: usize, node: Node<'_, '_>, assigned: &BTreeMap<String, Addresses>) -> Adapter {
    let model = child(node, "model").and_then(|model| model.attribute("type")).unwrap_or_default();
    let is_synthetic = model.starts_with("virtio") || model == "vmxnet3";
    let mac = child(node, "mac").and_then(|mac| mac.attribute("address")).unwrap_or_default().to_ascii_lowercase();
    Adapter {
        // This matches the alias that libvirt gives the adapter of a running VM.
        name: format!("net{number}"),
        kind: if is_synthetic { AdapterKind::Synthetic } else { AdapterKind::Legacy },
        network: assigned.get(&mac).cloned().unwrap_or_default(),
        mac,
    }
}

fn parse_drill_port(adapter: Node<'_, '_>) -> Option<(String, u16)> {
    let source = child(adapter, "source").filter(|_| adapter.attribute("type") == Some("client"))?;
    Some((parse_network(adapter).0, source.attribute("port")?.parse().ok()?))
}

/// Returns an adapter's MAC address, and its network name with any VLAN or port group.
fn parse_network(adapter: Node<'_, '_>) -> (String, String) {
    let child_attr = |element, attribute| child(adapter, element).and_then(|element| element.attribute(attribute));
    let name = ["network", "bridge", "dev"].into_iter().find_map(|kind| child_attr("source", kind)).unwrap_or_default();
    let tag = child(adapter, "vlan").and_then(|vlan| child(vlan, "tag")?.attribute("id"));
    let network =
        tag.or_else(|| child_attr("source", "portgroup")).map_or(name.to_owned(), |tag| format!("{tag}@{name}"));
    (child_attr("mac", "address").unwrap_or_default().to_ascii_lowercase(), network)
}

/// Describes the device for a message, if it is tied to this host.
fn describe_bound_device(node: Node<'_, '_>) -> Option<String> {
    let source = child(node, "source");
    let target = child(node, "target").and_then(|target| target.attribute("dir"));
    match node.tag_name().name() {
        "hostdev" => Some(describe_host_device(node.attribute("type").unwrap_or("host"), source)),
        "interface" if node.attribute("type") == Some("hostdev") => Some(describe_host_device("pci", source)),
        "filesystem" => Some(format!("shared folder {}", quoted(target.unwrap_or_default()))),
        "shmem" => Some(format!("shared memory {}", quoted(node.attribute("name").unwrap_or_default()))),
        // Redirection through SPICE belongs to the display, and fails over with it.
        "redirdev" if node.attribute("type") != Some("spicevmc") => Some("USB redirection".to_owned()),
        _ => None,
    }
}

fn describe_host_device(kind: &str, source: Option<Node<'_, '_>>) -> String {
    let source_child = |name| source.and_then(|source| child(source, name));
    let hex = |node: Node<'_, '_>, name| {
        let text = node.attribute(name).unwrap_or("0");
        u32::from_str_radix(text.trim_start_matches("0x"), 16).unwrap_or_default()
    };
    match (kind, source_child("address"), source_child("vendor"), source_child("product")) {
        ("pci", Some(address), ..) => {
            let [domain, bus, slot, function] = ["domain", "bus", "slot", "function"].map(|name| hex(address, name));
            format!("PCI device {domain:04x}:{bus:02x}:{slot:02x}.{function}")
        }
        ("usb", _, Some(vendor), Some(product)) => {
            format!("USB device {:04x}:{:04x}", hex(vendor, "id"), hex(product, "id"))
        }
        _ => format!("{kind} device"),
    }
}

#[cfg(test)]
pub(in crate::libvirt) mod tests;
