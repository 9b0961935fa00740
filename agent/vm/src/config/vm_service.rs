//! The `[vm_service]` section of the configuration file, which selects how the host runs VMs.

use std::collections::BTreeMap;
use std::path::PathBuf;

use landfall_proto::refusal::quoted;

use super::document::Section;
use super::node::{check_socket_length, read_required};

/// The default libvirt connection URI.
pub(crate) const LIBVIRT_URI: &str = "qemu:///system";
use crate::vm_path::service_socket;

/// The maximum number of entries in the network mapping.
const NETWORKS_MAX: usize = 256;
/// The maximum length of a network or bridge name.
const NETWORK_NAME_MAX: usize = 255;

/// The configuration of a host's VM service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmServiceConfig {
    /// The implementation to use.
    pub kind: VmServiceKind,
    /// The service's directory. For a `directory` service, each subdirectory is a VM.
    pub path: PathBuf,
}

/// The built-in VM services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VmServiceKind {
    /// Each VM is a directory with a `vm.toml`.
    Directory,
    /// The VMs are managed by the libvirt daemon.
    Libvirt(LibvirtConfig),
}

/// The options of a `libvirt` service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LibvirtConfig {
    /// The libvirt connection URI.
    pub uri: String,
    /// Maps the names of networks and bridges at the primary site to their names on this host.
    pub networks: BTreeMap<String, String>,
}

impl VmServiceConfig {
    /// Reads `[vm_service]`, which is required unless the host is a witness.
    pub(super) fn read(top: &Section<'_, '_>, witness: bool) -> Option<Self> {
        let section = top.section("vm_service");
        if witness {
            if section.is_some() {
                top.report_invalid(
                    "vm_service",
                    "a witness cannot run VMs",
                    "remove [vm_service], or set witness = false",
                );
            }
            return None;
        }
        let Some(section) = section else {
            if !top.has_key("vm_service") {
                let remedy =
                    "add [vm_service] with kind = \"libvirt\" or \"directory\" and a path, or set witness = true";
                top.report_missing("vm_service", remedy);
            }
            return None;
        };
        let kinds = "use kind = \"libvirt\" or kind = \"directory\"";
        let kind = match read_required(&section, "kind", kinds, |key| section.text(key)).as_deref() {
            Some("libvirt") => read_libvirt_config(&section).map(VmServiceKind::Libvirt),
            Some("directory") => Some(VmServiceKind::Directory),
            Some(other) => {
                section.report_invalid("kind", &format!("{} is not allowed", quoted(other)), kinds);
                None
            }
            None => None,
        };
        let remedy = "set the directory of the VM service, such as path = \"/var/lib/landfall/vms\"";
        let path = read_required(&section, "path", remedy, |key| section.absolute_path(key));
        if let Some(path) = &path {
            check_socket_length(&section, "path", &service_socket(path));
        }
        // The valid keys depend on the kind, so report unknown keys only if the kind is known.
        if kind.is_some() {
            section.finish();
        }
        Some(Self { kind: kind?, path: path? })
    }
}

fn read_libvirt_config(section: &Section<'_, '_>) -> Option<LibvirtConfig> {
    let uri = section.text("uri").unwrap_or_else(|| LIBVIRT_URI.to_owned());
    // Only the local daemon is supported, because disks are read through local sockets and files.
    let is_local = ["qemu:///system", "qemu+unix:///system"]
        .iter()
        .any(|local_uri| uri.strip_prefix(local_uri).is_some_and(|rest| rest.is_empty() || rest.starts_with('?')));
    if !is_local || uri.chars().any(char::is_control) {
        let remedy = "use qemu:///system (the local libvirt daemon), or remove uri";
        section.report_invalid("uri", &format!("{} is not allowed", quoted(&uri)), remedy);
        return None;
    }
    let networks = section.section("networks").map(|networks| read_network_map(&networks)).unwrap_or_default();
    if networks.len() > NETWORKS_MAX {
        section.report_invalid(
            "networks",
            &format!("{} networks", networks.len()),
            &format!("use at most {NETWORKS_MAX}"),
        );
    }
    Some(LibvirtConfig { uri, networks })
}

fn read_network_map(section: &Section<'_, '_>) -> BTreeMap<String, String> {
    let pairs = section.pairs();
    for (primary_name, local_name) in &pairs {
        let is_name = |name: &str| (1..=NETWORK_NAME_MAX).contains(&name.len()) && !name.chars().any(char::is_control);
        if let Some(invalid) = [primary_name, local_name].into_iter().find(|name| !is_name(name)) {
            let remedy = "write \"network or bridge at the primary\" = \"network or bridge on this host\", such as br0 = \
                 \"br-dr\"";
            section.report_invalid(primary_name, &format!("{} is not a valid network name", quoted(invalid)), remedy);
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
    fn libvirt_section_accepts_optional_uri_and_network_map() {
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
    fn invalid_libvirt_options_are_reported_with_line_numbers() {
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
