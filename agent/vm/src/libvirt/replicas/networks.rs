//! What a network of libvirt does with the adapters that join it.

use std::collections::{BTreeMap, BTreeSet};

use roxmltree::Document;

use super::definition::tree::Element;
use super::host::Host;
use crate::libvirt::daemon::virsh::{ASK, Failure, Virsh};
use crate::xml::child;

/// The most networks that are asked about for one VM: another site decides how many adapters it has.
const NETWORKS_MAX: usize = 32;

/// One network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Network {
    /// Its bridge. Without one, an adapter takes a device of the host.
    pub bridge: Option<String>,
    /// Whether that bridge is one of Open vSwitch.
    pub is_switch: bool,
    /// Whether its adapters are functions of a card, which tags their frames itself.
    pub is_card: bool,
    /// The names of its port groups.
    pub groups: BTreeSet<String>,
}

impl Network {
    /// The active networks of `host` that the adapters of `domain` may come to join.
    pub(super) async fn read_all(
        virsh: &Virsh,
        host: &Host,
        domain: &Element,
    ) -> Result<BTreeMap<String, Self>, Failure> {
        let sources = domain.all("devices/interface/source");
        let named = sources.iter().flat_map(|source| &source.attributes).map(|(_, name)| name);
        let names = BTreeSet::from_iter(named.chain(host.renamed.values()).filter_map(|name| host.networks.get(name)));
        let mut found = BTreeMap::new();
        for name in names.into_iter().take(NETWORKS_MAX) {
            let xml = virsh.run(ASK, &["net-dumpxml", "--network", name]).await?;
            found.extend(Self::parse(&xml).map(|network| (name.clone(), network)));
        }
        Ok(found)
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
