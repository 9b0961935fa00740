//! The metadata element that identifies a domain as a replica, a test VM or a failed-over VM.

use landfall_proto::id::VmId;
use roxmltree::Node;

use super::definition::tree::Element;
use crate::service::VmRole;
use crate::xml::{child, text_content};

/// The XML namespace of the `role` metadata element. A domain without that element is a primary VM.
pub const ROLE: &str = "urn:landfall:role";
/// The common prefix of all of Landfall's metadata namespaces.
pub(super) const NAMESPACE_PREFIX: &str = "urn:landfall:";

/// The role metadata of a domain that Landfall has defined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Role {
    /// The kind of role. Never `Primary`.
    pub part: VmRole,
    /// The directory of the replica, or of the images that the VM runs from.
    pub folder: String,
    /// Whether the VM had autostart at its original site. The setting is restored when the VM becomes a primary.
    pub autostart: bool,
}

impl Role {
    /// Reads the role from a domain's XML. Returns `None` for a primary VM.
    pub fn of(domain: Node<'_, '_>) -> Option<Self> {
        let role = child(domain, "metadata")?.children().find(|element| element.has_tag_name((ROLE, "role")))?;
        // A clone inherits the metadata, so check the UUID. Version 0.1.0 did not record one.
        let domain_uuid = child(domain, "uuid").map(text_content).unwrap_or_default();
        if role.attribute("vm").is_some_and(|vm| !vm.eq_ignore_ascii_case(domain_uuid.trim())) {
            return None;
        }
        let part = match role.attribute("part") {
            Some("test") => VmRole::Test,
            Some("failed-over") => VmRole::FailedOver,
            // Treat a missing or unknown value as a replica, so that the domain is never started.
            _ => VmRole::Replica,
        };
        let folder = role.attribute("folder").unwrap_or_default().to_owned();
        Some(Self { part, folder, autostart: role.attribute("autostart") == Some("yes") })
    }

    /// Builds the `<metadata>` child for the domain `vm`.
    pub(super) fn to_element(&self, vm: VmId) -> Element {
        let part = match self.part {
            VmRole::Primary | VmRole::Replica => "replica",
            VmRole::Test => "test",
            VmRole::FailedOver => "failed-over",
        };
        let role = Element::new("landfall:role").with("xmlns:landfall", ROLE).with("part", part);
        let role = role.with("vm", &vm.to_string()).with("folder", &self.folder);
        if self.autostart { role.with("autostart", "yes") } else { role }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::xml::parse_domain;

    #[test]
    fn replica_role_in_domain_metadata_round_trips_and_is_ignored_in_cloned_vms() {
        for (part, autostart) in [(VmRole::Replica, false), (VmRole::Test, false), (VmRole::FailedOver, true)] {
            let role = Role { part, folder: "/r/it's <a> & \"b\"".to_owned(), autostart };
            let [vm, clone] = [7, 8].map(|number| VmId(uuid::Uuid::from_u128(number)));
            let element = role.to_element(vm);
            let xml = |id| format!("<domain><uuid>{id}</uuid><metadata><x xmlns='y'/>{element}</metadata></domain>");
            assert_eq!(Role::of(parse_domain(&xml(clone)).unwrap().root_element()), None, "a clone is this host's own");
            assert_eq!(Role::of(parse_domain(&xml(vm)).unwrap().root_element()), Some(role));
        }
        for own in ["<domain/>", "<domain><metadata><role part='test'/></metadata></domain>"] {
            assert_eq!(Role::of(parse_domain(own).unwrap().root_element()), None);
        }
        for part in ["part='new'", ""] {
            let unknown = format!("<domain><metadata><l:role xmlns:l='urn:landfall:role' {part}/></metadata></domain>");
            assert_eq!(Role::of(parse_domain(&unknown).unwrap().root_element()).unwrap().part, VmRole::Replica);
        }
    }
}
