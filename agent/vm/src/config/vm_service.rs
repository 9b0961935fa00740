//! `[vm_service]` of a node's file: what runs the node's VMs.

use std::collections::BTreeMap;
use std::path::PathBuf;

use landfall_proto::refusal::quoted;

use super::document::Section;
use super::node::{check_socket, required};

/// Where libvirt answers if the file names no other place.
pub(crate) const LIBVIRT_URI: &str = "qemu:///system";
use crate::vm_path::service_socket;

/// The most networks that can have another name here.
const NETWORKS_MAX: usize = 256;
/// The longest name of a network or bridge.
const NETWORK_NAME_MAX: usize = 255;

/// The VM service of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmServiceConfig {
    /// What it is.
    pub kind: VmServiceKind,
    /// Its folder. For a `directory` service, the folders in it are the VMs.
    pub path: PathBuf,
}

/// The VM services of this program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VmServiceKind {
    /// A VM is a folder with a `vm.toml`.
    Directory,
    /// The VMs are those of libvirt's daemon.
    Libvirt(LibvirtConfig),
}

/// The options of a `libvirt` service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LibvirtConfig {
    /// Where the daemon answers.
    pub uri: String,
    /// The networks and bridges that have another name on this node: the primary's name, and ours.
    pub networks: BTreeMap<String, String>,
}

impl VmServiceConfig {
    /// Reads `[vm_service]`, which every node but a witness has.
    pub(super) fn read(top: &Section<'_, '_>, witness: bool) -> Option<Self> {
        let section = top.section("vm_service");
        if witness {
            if section.is_some() {
                top.fault("vm_service", "a witness cannot run VMs", "remove [vm_service], or set witness = false");
            }
            return None;
        }
        let Some(section) = section else {
            if !top.has("vm_service") {
                let remedy =
                    "add [vm_service] with kind = \"libvirt\" or \"directory\" and a path, or set witness = true";
                top.missing("vm_service", remedy);
            }
            return None;
        };
        let kinds = "use kind = \"libvirt\" or kind = \"directory\"";
        let kind = match required(&section, "kind", kinds, |key| section.text(key)).as_deref() {
            Some("libvirt") => libvirt(&section).map(VmServiceKind::Libvirt),
            Some("directory") => Some(VmServiceKind::Directory),
            Some(other) => {
                section.fault("kind", &format!("{} is not allowed", quoted(other)), kinds);
                None
            }
            None => None,
        };
        let remedy = "set the directory of the VM service, such as path = \"/var/lib/landfall/vms\"";
        let path = required(&section, "path", remedy, |key| section.absolute(key));
        if let Some(path) = &path {
            check_socket(&section, "path", &service_socket(path));
        }
        // What else a section may have depends on its kind.
        if kind.is_some() {
            section.finish();
        }
        Some(Self { kind: kind?, path: path? })
    }
}

fn libvirt(section: &Section<'_, '_>) -> Option<LibvirtConfig> {
    let uri = section.text("uri").unwrap_or_else(|| LIBVIRT_URI.to_owned());
    // Disks are read through sockets and files of this host, and belong to VMs of its own.
    let is_ours = ["qemu:///system", "qemu+unix:///system"]
        .iter()
        .any(|ours| uri.strip_prefix(ours).is_some_and(|rest| rest.is_empty() || rest.starts_with('?')));
    if !is_ours || uri.chars().any(char::is_control) {
        let remedy = "use qemu:///system (the local libvirt daemon), or remove uri";
        section.fault("uri", &format!("{} is not allowed", quoted(&uri)), remedy);
        return None;
    }
    let networks = section.section("networks").map(|networks| names(&networks)).unwrap_or_default();
    if networks.len() > NETWORKS_MAX {
        section.fault("networks", &format!("{} networks", networks.len()), &format!("use at most {NETWORKS_MAX}"));
    }
    Some(LibvirtConfig { uri, networks })
}

fn names(section: &Section<'_, '_>) -> BTreeMap<String, String> {
    let pairs = section.pairs();
    for (theirs, ours) in &pairs {
        let is_name = |name: &str| (1..=NETWORK_NAME_MAX).contains(&name.len()) && !name.chars().any(char::is_control);
        if let Some(wrong) = [theirs, ours].into_iter().find(|name| !is_name(name)) {
            let remedy = "write \"network or bridge at the primary\" = \"network or bridge on this host\", such as br0 = \
                 \"br-dr\"";
            section.fault(theirs, &format!("{} is not a valid network name", quoted(wrong)), remedy);
        }
    }
    pairs.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::NodeConfig;

    fn parse(service: &str) -> Result<VmServiceConfig, String> {
        let text = format!(
            "node = \"r1\"\ndata_dir = \"/data\"\nlisten = \"127.0.0.1:7443\"\nsocket = \"/s\"\n[vm_service]\n{service}"
        );
        let config = NodeConfig::parse(Path::new("node.toml"), &text).map_err(|faults| faults.to_string())?;
        Ok(config.vm_service.unwrap())
    }

    #[test]
    fn libvirt_needs_a_path_and_may_have_more() {
        let plain = parse("kind = \"libvirt\"\npath = \"/vms\"\n").unwrap();
        let VmServiceKind::Libvirt(libvirt) = plain.kind else { panic!("another kind") };
        assert_eq!((libvirt.uri.as_str(), libvirt.networks.len()), ("qemu:///system", 0));
        let text = "kind = \"libvirt\"\npath = \"/vms\"\nuri = \"qemu:///system?socket=/run/x\"\n\
                    [vm_service.networks]\nbr0 = \"br-dr\"\n\"my net\" = \"default\"\n";
        let VmServiceKind::Libvirt(libvirt) = parse(text).unwrap().kind else { panic!("another kind") };
        assert_eq!(libvirt.uri, "qemu:///system?socket=/run/x");
        assert_eq!(libvirt.networks["my net"], "default");
        assert_eq!(libvirt.networks["br0"], "br-dr");
    }

    #[test]
    fn what_libvirt_cannot_have_is_told_with_its_line() {
        for (more, told) in [
            ("uri = \"qemu+ssh://other/system\"", ":8: vm_service.uri: 'qemu+ssh://other/system' is not allowed"),
            ("uri = \"qemu:///session\"", ":8: vm_service.uri:"),
            ("uri = \"xen:///system\"", ":8: vm_service.uri:"),
            ("url = \"qemu:///system\"", "did you mean uri?"),
            ("networks = \"br0\"", "use a section [vm_service.networks]"),
            ("[vm_service.networks]\nbr0 = 5", ":9: vm_service.networks.br0: found integer"),
            ("[vm_service.networks]\nbr0 = \"\"", ":9: vm_service.networks.br0: '' is not a valid network name"),
        ] {
            let shown = parse(&format!("kind = \"libvirt\"\npath = \"/vms\"\n{more}\n")).unwrap_err();
            assert!(shown.contains(told), "{told} in\n{shown}");
            assert_eq!(shown.lines().count(), 1, "{shown}");
        }
        let shown = parse("kind = \"directory\"\npath = \"/vms\"\nuri = \"qemu:///system\"\n").unwrap_err();
        assert!(shown.contains("vm_service.uri: unknown key"), "{shown}");
        let shown = parse("kind = \"xen\"\nuri = \"x\"\n").unwrap_err();
        assert!(shown.contains("use kind = \"libvirt\" or kind = \"directory\"") && shown.contains("path: missing"));
    }
}
