//! The configuration that a host needs before it can reach its site: names, addresses and directories.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use landfall_proto::id::{Fqdn, InterfaceName, NodeName, StorageName};
use landfall_proto::model::HostPort;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::config::document::{Reader, Section};
use crate::config::{Fault, Faults, Testing, VmServiceConfig, encoding};

#[cfg(test)]
mod tests;

/// The maximum size of the configuration file. A typical file has forty lines.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// The maximum number of storage locations. Each location is probed every second.
const STORAGE_LOCATIONS_MAX: usize = 64;
/// The maximum length of a Unix socket path: `sockaddr_un` holds 108 bytes, including the terminating NUL.
const SOCKET_PATH_MAX: usize = 107;

/// The validated configuration of one host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeConfig {
    /// The host's name, unique within its site.
    pub node: NodeName,
    /// The name in the host's certificate. Defaults to the host's name in the domain of the client access point (CAP).
    pub fqdn: Option<Fqdn>,
    /// Where the agent keeps its Raft log, keys and state.
    pub data_dir: PathBuf,
    /// Where the control endpoint listens.
    pub listen: SocketAddr,
    /// Where the data endpoint listens.
    pub data_listen: SocketAddr,
    /// The address that other hosts connect to for control traffic. Never a wildcard address.
    pub advertise: SocketAddr,
    /// The address that other hosts connect to for bulk data. Never a wildcard address.
    pub data_advertise: SocketAddr,
    /// The interface that gets the client access point's address while this host is the leader. Defaults to the
    /// interface given when the site was created.
    pub cap_interface: Option<InterfaceName>,
    /// The local API's socket.
    pub socket: PathBuf,
    /// Whether the host is a witness, which only votes and stores the site's Raft log.
    pub witness: bool,
    /// The VM service. `None` only for a witness.
    pub vm_service: Option<VmServiceConfig>,
    /// Where replicas can be stored, by unique name.
    pub storage: Vec<StorageConfig>,
    /// Overrides for tests and the demo.
    pub testing: Testing,
}

/// A storage location for replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StorageConfig {
    /// The name by which authorization entries refer to the location.
    pub name: StorageName,
    /// The storage directory.
    pub path: PathBuf,
}

/// The whole configuration file: the agent's settings, plus those that only the enclosing program needs.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeFile {
    /// The agent's settings.
    pub config: NodeConfig,
    /// Where the metrics are served over TCP, if at all.
    pub metrics: Option<SocketAddr>,
    /// The control address for other sites, if different from `advertise`. Bulk data uses the next port.
    pub outside: Option<HostPort>,
    /// Where other sites that cannot use UDP connect over TCP, if at all.
    pub tcp_listen: Option<SocketAddr>,
    /// Whether a `libvirt` service may use QEMU's monitor directly, to track writes to raw disks and to inspect guests.
    pub qemu_monitor: bool,
    /// Whether a `libvirt` service records the writes to volumes in the kernel, so that they stay tracked without QEMU.
    pub write_map: bool,
    /// The directory of hook scripts for site-wide operations, such as failovers and drills.
    pub steps: Option<PathBuf>,
    /// The directory for indexes, spools and restore logs. Defaults to `data_dir`.
    pub work_dir: Option<PathBuf>,
}

impl From<NodeConfig> for NodeFile {
    fn from(config: NodeConfig) -> Self {
        Self {
            config,
            metrics: None,
            outside: None,
            tcp_listen: None,
            qemu_monitor: true,
            write_map: true,
            steps: None,
            work_dir: None,
        }
    }
}

impl NodeConfig {
    /// Like [`NodeFile::load`], but returns only the agent's settings.
    pub fn load(file: &Path) -> Result<Self, Faults> {
        NodeFile::load(file).map(|file| file.config)
    }

    /// Like [`NodeFile::parse`], but returns only the agent's settings.
    pub fn parse(file: &Path, text: &str) -> Result<Self, Faults> {
        NodeFile::parse(file, text).map(|file| file.config)
    }
}

impl NodeFile {
    /// Reads and validates `file`, and reports all errors together.
    pub fn load(file: &Path) -> Result<Self, Faults> {
        let file_error = |why: String, remedy: &str| {
            let refusal = Refusal::new(Class::Usage, codes::UNREADABLE_FILE, why).field("config").remedy(remedy);
            Faults::new(file, vec![Fault { line: 1, refusal }])
        };
        let read_error = |why: String| file_error(why, "specify the path of a readable TOML file");
        let size = std::fs::metadata(file).map_err(|error| read_error(error.to_string()))?.len();
        if size > FILE_BYTES_MAX {
            return Err(read_error(format!(
                "the configuration file is {size} bytes, which exceeds the limit of {FILE_BYTES_MAX}"
            )));
        }
        let bytes = std::fs::read(file).map_err(|error| read_error(error.to_string()))?;
        let text = encoding::decode_utf8(bytes).map_err(|(why, remedy)| file_error(why, remedy))?;
        Self::parse(file, &text)
    }

    /// Parses and validates `text`. `file` is used only in error messages.
    pub fn parse(file: &Path, text: &str) -> Result<Self, Faults> {
        Reader::read(file, text, |top| {
            let (config, metrics) = (read_node_config(top), read_address(top, "metrics"));
            let (outside, tcp_listen) = (top.parsed::<HostPort>("outside"), read_address(top, "tcp_listen"));
            if let Some(outside) = outside.as_ref().filter(|outside| outside.port() == u16::MAX) {
                top.report_invalid(
                    "outside",
                    &format!("data uses the next port number, but there is no port above '{outside}'"),
                    "use a lower port",
                );
            }
            let qemu_monitor = top.boolean("qemu_monitor").unwrap_or(true);
            let write_map = top.boolean("write_map").unwrap_or(true);
            let steps = top.absolute_path("steps").or_else(|| std::path::absolute(file.with_file_name("steps.d")).ok());
            let work_dir = read_work_dir(top, config.as_ref());
            Some(Self { config: config?, metrics, outside, tcp_listen, qemu_monitor, write_map, steps, work_dir })
        })
    }
}

fn read_work_dir(top: &Section<'_, '_>, config: Option<&NodeConfig>) -> Option<PathBuf> {
    let folder = top.absolute_path("work_dir")?;
    let config = config?;
    let storage = config.storage.iter().map(|storage| ("a storage path", &storage.path));
    let vms = config.vm_service.iter().map(|service| ("vm_service.path", &service.path));
    for (what, path) in storage.chain(vms).chain([("data_dir", &config.data_dir)]) {
        if folder.starts_with(path) {
            let problem = format!("{} is inside {what} {}", folder.display(), path.display());
            top.report_invalid("work_dir", &problem, "use a separate directory, which may be on the same file system");
        }
    }
    Some(folder)
}

fn read_node_config(top: &Section<'_, '_>) -> Option<NodeConfig> {
    let node = read_required(top, "node", "set the host's short name, such as node = \"r1\"", |key| top.parsed(key));
    let fqdn = top.parsed("fqdn");
    let data_dir = read_required(top, "data_dir", "use data_dir = \"/var/lib/landfall\"", |key| top.absolute_path(key));
    let addresses = read_addresses(top);
    let socket =
        read_required(top, "socket", "use socket = \"/run/landfall/landfall.sock\"", |key| top.absolute_path(key));
    if let Some(socket) = &socket {
        check_socket_length(top, "socket", socket);
    }
    let witness = top.boolean("witness").unwrap_or(false);
    let cap_interface = top.parsed("cap_interface");
    if witness && top.has_key("cap_interface") {
        top.report_invalid(
            "cap_interface",
            "a witness never owns the site's client access point (CAP)",
            "remove cap_interface, or set witness = false",
        );
    }
    let vm_service = VmServiceConfig::read(top, witness);
    let storage = read_storage(top, witness, vm_service.as_ref());
    if let Some(data_dir) = &data_dir {
        let folders = storage.iter().map(|storage| ("a storage path", &storage.path));
        for (what, path) in folders.chain(vm_service.iter().map(|service| ("vm_service.path", &service.path))) {
            if data_dir.starts_with(path) {
                let problem = format!("{} is inside {what} {}", data_dir.display(), path.display());
                top.report_invalid("data_dir", &problem, "use a separate directory for the agent's state");
            }
        }
    }
    let testing = Testing::read(top);
    let (listen, data_listen, advertise, data_advertise) = addresses?;
    Some(NodeConfig {
        node: node?,
        fqdn,
        data_dir: data_dir?,
        listen,
        data_listen,
        advertise,
        data_advertise,
        cap_interface,
        socket: socket?,
        witness,
        vm_service,
        storage,
        testing,
    })
}

pub(super) fn read_required<T>(
    section: &Section<'_, '_>,
    key: &'static str,
    remedy: &str,
    get: impl FnOnce(&'static str) -> Option<T>,
) -> Option<T> {
    if !section.has_key(key) {
        section.report_missing(key, remedy);
    }
    get(key)
}

fn read_address(top: &Section<'_, '_>, key: &'static str) -> Option<SocketAddr> {
    let text = top.text(key)?;
    match text.parse::<SocketAddr>() {
        Ok(address) if address.port() != 0 => Some(address),
        _ => {
            let problem = format!("{} is not an address with a port", quoted(&text));
            top.report_invalid(
                key,
                &problem,
                "use an IP address and a port from 1 to 65535, such as 10.0.0.11:7443 or [fd00::11]:7443",
            );
            None
        }
    }
}

fn read_advertised(top: &Section<'_, '_>, key: &'static str) -> Option<SocketAddr> {
    let address = read_address(top, key)?;
    if address.ip().is_unspecified() || address.ip().is_multicast() {
        let problem = format!("'{address}' is not an address that other hosts can connect to");
        top.report_invalid(key, &problem, "use the address at which other hosts and primaries reach this host");
        return None;
    }
    Some(address)
}

/// Returns `(listen, data_listen, advertise, data_advertise)`, with defaults applied.
fn read_addresses(top: &Section<'_, '_>) -> Option<(SocketAddr, SocketAddr, SocketAddr, SocketAddr)> {
    let listen = read_required(top, "listen", "use listen = \"0.0.0.0:7443\"", |key| read_address(top, key));
    let given_data = read_address(top, "data_listen");
    let given_advertise = read_advertised(top, "advertise");
    let given_data_advertise = read_advertised(top, "data_advertise");
    let listen = listen?;
    let data_listen = match (given_data, listen.port().checked_add(1)) {
        (Some(data), _) => data,
        (None, Some(port)) => SocketAddr::new(listen.ip(), port),
        (None, None) => {
            top.report_invalid(
                "listen",
                &format!("data uses the next port number, but there is no port above '{listen}'"),
                "set data_listen, or use a lower port",
            );
            return None;
        }
    };
    if data_listen.port() == listen.port() {
        let problem = format!("'{data_listen}' has the same port as listen '{listen}'");
        top.report_invalid("data_listen", &problem, "use different ports for control and data");
    }
    let advertise = match given_advertise {
        Some(advertise) => advertise,
        None if top.has_key("advertise") => return None,
        None if listen.ip().is_unspecified() => {
            let remedy = format!(
                "set advertise to the address that other hosts connect to, because listen '{listen}' means all \
                 addresses"
            );
            top.report_missing("advertise", &remedy);
            return None;
        }
        None => listen,
    };
    // Assume that a NAT router forwards consecutive ports to consecutive ports.
    let next_port =
        advertise.port().checked_add(1).filter(|_| listen.port().checked_add(1) == Some(data_listen.port()));
    let data_advertise =
        given_data_advertise.unwrap_or(SocketAddr::new(advertise.ip(), next_port.unwrap_or(data_listen.port())));
    if data_advertise == advertise && data_listen.port() != listen.port() {
        let problem = format!("'{data_advertise}' is the same address as advertise '{advertise}'");
        top.report_invalid("data_advertise", &problem, "use different addresses for control and data");
    }
    Some((listen, data_listen, advertise, data_advertise))
}

pub(super) fn check_socket_length(section: &Section<'_, '_>, key: &str, socket: &Path) {
    let length = socket.as_os_str().len();
    if length > SOCKET_PATH_MAX {
        let problem = format!("the socket path {} is {length} bytes long", socket.display());
        section.report_invalid(
            key,
            &problem,
            &format!("use a shorter path; Unix socket paths are limited to {SOCKET_PATH_MAX} bytes"),
        );
    }
}

fn read_storage(top: &Section<'_, '_>, witness: bool, vms: Option<&VmServiceConfig>) -> Vec<StorageConfig> {
    let sections = top.sections("storage");
    if witness {
        if !sections.is_empty() {
            top.report_invalid(
                "storage",
                "a witness cannot store replicas",
                "remove [[storage]], or set witness = false",
            );
        }
        return Vec::new();
    }
    if sections.len() > STORAGE_LOCATIONS_MAX {
        top.report_invalid(
            "storage",
            &format!("{} locations", sections.len()),
            &format!("use at most {STORAGE_LOCATIONS_MAX}"),
        );
        return Vec::new();
    }
    let mut locations: Vec<(StorageConfig, usize)> = Vec::new();
    for section in &sections {
        if section.boolean("shared") == Some(true) {
            section.report_invalid(
                "shared",
                "true is not supported yet",
                "use false; instead of shared storage, Landfall can keep two copies on two hosts",
            );
        }
        let name = read_required(section, "name", "set a name, such as name = \"default\"", |key| section.parsed(key));
        let path =
            read_required(section, "path", "set the storage directory, such as path = \"/srv/replicas\"", |key| {
                section.absolute_path(key)
            });
        section.finish();
        if let Some(path) = &path {
            check_no_overlap(section, path, vms, &locations);
        }
        let (Some(name), Some(path)) = (name, path) else { continue };
        match locations.iter().find(|(other, _)| other.name == name) {
            Some((_, line)) => {
                section.report_invalid(
                    "name",
                    &format!("'{name}' is also the name of the storage on line {line}"),
                    "give each [[storage]] a unique name",
                );
            }
            None => locations.push((StorageConfig { name, path }, section.line_of("name"))),
        }
    }
    locations.into_iter().map(|(storage, _)| storage).collect()
}

/// Reports an error if `path` overlaps another storage location or `vm_service.path`.
fn check_no_overlap(
    section: &Section<'_, '_>,
    path: &Path,
    vms: Option<&VmServiceConfig>,
    others: &[(StorageConfig, usize)],
) {
    let others = others.iter().map(|(other, _)| (format!("storage '{}'", other.name), &other.path));
    for (what, other) in others.chain(vms.map(|vms| ("vm_service.path".to_owned(), &vms.path))) {
        let relation = match (path.starts_with(other), other.starts_with(path)) {
            (true, true) => "is also",
            (true, false) => "is inside",
            (false, true) => "contains",
            (false, false) => continue,
        };
        let problem = format!("{} {relation} {what} {}", path.display(), other.display());
        section.report_invalid("path", &problem, "use separate directories that are not nested");
    }
}
