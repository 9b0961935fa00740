//! Reads the properties of libvirt networks that determine their support for VLANs and port groups.

use std::collections::{BTreeMap, BTreeSet};

use roxmltree::Document;

use super::definition::tree::Element;
use super::host::Host;
use crate::libvirt::daemon::virsh::{ASK, Failure, Virsh};
use crate::xml::child;

/// The maximum number of networks queried per VM, since another site controls the number of adapters.
const NETWORKS_MAX: usize = 32;

/// The properties of one libvirt network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Network {
    /// The network's bridge. Without one, adapters attach directly to a host device.
    pub bridge: Option<String>,
    /// Whether the bridge is an Open vSwitch bridge.
    pub is_switch: bool,
    /// Whether adapters are passed-through NIC functions, for which the NIC applies VLAN tags.
    pub is_card: bool,
    /// The names of the port groups.
    pub groups: BTreeSet<String>,
}

impl Network {
    /// Reads the active networks of `host` that the adapters of `domain` might join.
    pub(super) async fn read_all(
        virsh: &Virsh,
        host: &Host,
        domain: &Element,
    ) -> Result<BTreeMap<String, Self>, Failure> {
        let sources = domain.all("devices/interface/source");
        let source_names = sources.iter().flat_map(|source| &source.attributes).map(|(_, name)| name);
        let names =
            BTreeSet::from_iter(source_names.chain(host.renamed.values()).filter_map(|name| host.networks.get(name)));
        let mut networks = BTreeMap::new();
        for name in names.into_iter().take(NETWORKS_MAX) {
            let xml = virsh.run(ASK, &["net-dumpxml", "--network", name]).await?;
            networks.extend(Self::parse(&xml).map(|network| (name.clone(), network)));
        }
        Ok(networks)
    }

    fn parse(xml: &str) -> Option<Self> {
        let document = Document::parse(xml).ok()?;
        let network = document.root_element();
        let attribute = |element, name| child(network, element)?.attribute(name);
        let groups = network.children().filter(|node| node.has_tag_name("portgroup"));
        Some(Self {
            bridge: attribute("bridge", "name").map(str::to_owned),
            is_switch: attribute("virtualport", "type") == Some("openvswitch"),
            is_card: matches!(attribute("forward", "mode"), Some("hostdev" | "passthrough")),
            groups: groups.filter_map(|group| group.attribute("name")).map(str::to_owned).collect(),
        })
    }
}
