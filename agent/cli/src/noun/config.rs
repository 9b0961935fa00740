//! `landfall config`: validates configuration files, and creates one from the machine's host name and IP address.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use landfall_proto::id::NodeName;
use landfall_proto::model::HostPort;
use landfall_proto::{Class, Refusal};
use landfall_vm::config::NodeConfig;
use landfall_vm::directory::{VM_FILE, check_vm_file};
use procfs_core::FromRead;
use procfs_core::net::RouteEntries;
use serde_json::json;

use crate::codes;
use crate::console::{Console, Format};
use crate::hooks::Hooks;
use crate::session::EarlyExit;
use crate::table::Facts;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Generate a configuration file from this machine's name and address, and create the replica directory.
    New(NewArgs),
    /// Validate a configuration file or a VM's vm.toml, and print each error with its line number. Exits with 2 if
    /// there are errors.
    Check {
        /// File or VM directory to check. Example: landfall config check /etc/landfall/r1.toml
        #[arg(default_value = DEFAULT_FILE)]
        file: PathBuf,
    },
}

pub(crate) fn run(verb: &Verb, output: Format, console: &mut Console, hooks: &dyn Hooks) -> Result<(), EarlyExit> {
    let file = match verb {
        Verb::New(args) => return write_new(args, output, console),
        Verb::Check { file } => file,
    };
    match vm_file(file) {
        Some(file) => check_vm_file(&file).map_err(|errors| errors.refusals())?,
        None => hooks.config_check(file)?,
    }
    let line = match output {
        Format::Json => json!({"file": file.display().to_string(), "valid": true}).to_string(),
        Format::Table if console.style.is_terminal() => format!("{}: no problem found", file.display()),
        Format::Table => format!("{}: no fault found", file.display()),
    };
    Ok(console.write_data(format!("{line}\n").as_bytes())?)
}

/// Returns the path of the `vm.toml` that `file` is or contains, or `None` for a host configuration file.
fn vm_file(file: &Path) -> Option<PathBuf> {
    if file.is_dir() {
        return Some(file.join(VM_FILE));
    }
    file.file_name().is_some_and(|name| name == VM_FILE).then(|| file.to_owned())
}

/// The default path of the configuration file.
pub(crate) const DEFAULT_FILE: &str = "/etc/landfall/landfall.toml";
/// A directory that is owned by the user and group under which libvirt runs QEMU.
const LIBVIRT_QEMU_DIR: &str = "/var/lib/libvirt/qemu";

#[derive(Debug, Args)]
pub(crate) struct NewArgs {
    /// File to create. An existing file is never overwritten. Example: landfall config new /etc/landfall/r1.toml
    #[arg(default_value = DEFAULT_FILE)]
    file: PathBuf,
    /// Name of this host within its site. Default: the hostname. Example: --node r1
    #[arg(long, value_name = "NAME")]
    node: Option<NodeName>,
    /// IP address at which both sites can reach this host. Default: the address of the interface with the default
    /// route. Example: --address 10.0.0.11
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// External name or address and port, if other sites reach this host through NAT. Replication data uses the next
    /// higher port. Example: --outside hub.example.net:7453
    #[arg(long, value_name = "HOST:PORT")]
    outside: Option<HostPort>,
    /// How this host runs VMs; a witness runs none. Default: libvirt if installed, otherwise directory. Example: --kind
    /// witness
    #[arg(long, value_name = "KIND", value_parser = ["libvirt", "directory", "witness"])]
    kind: Option<String>,
    /// Directory for replicas received from other sites. Example: --storage /srv/replicas
    #[arg(long, value_name = "FOLDER", default_value = "/var/lib/landfall/replicas")]
    storage: PathBuf,
}

fn write_new(args: &NewArgs, output: Format, console: &mut Console) -> Result<(), EarlyExit> {
    let NewArgs { file, storage, outside, .. } = args;
    let node = args.node.clone().map_or_else(host_name, Ok)?;
    let address = SocketAddr::new(args.address.map_or_else(detect_address, Ok)?, 7443);
    let kind =
        args.kind.as_deref().unwrap_or(if Path::new(LIBVIRT_QEMU_DIR).exists() { "libvirt" } else { "directory" });
    let wildcard = if address.is_ipv4() { "0.0.0.0" } else { "[::]" };
    let mut text = format!(
        "# Every key: /usr/share/doc/landfall/examples/landfall.toml\nnode = \"{node}\"\nlisten = \"{wildcard}:7443\"\n\
         advertise = \"{address}\"\ndata_dir = \"/var/lib/landfall/agent\"\nsocket = \"/run/landfall/landfall.sock\"\n"
    );
    text.extend(outside.iter().map(|outside| format!("outside = \"{outside}\"\n")));
    let hosts_vms = kind != "witness";
    text += &match hosts_vms {
        false => "witness = true\n".to_owned(),
        true => format!(
            "\n[vm_service]\nkind = \"{kind}\"\npath = \"/var/lib/landfall/vms\"\n\n[[storage]]\nname = \"default\"\npath = {}\n",
            toml::Value::from(storage.to_string_lossy().as_ref())
        ),
    };
    let is_written = fs::read_to_string(file).is_ok_and(|present| present == text);
    if file.exists() && !is_written {
        let refusal = Refusal::new(Class::Refused, codes::FILE_EXISTS, format!("{} already exists", file.display()));
        return Err(refusal
            .remedy(format!("edit the existing file, then run `landfall config check {}`", file.display()))
            .into());
    }
    NodeConfig::parse(file, &text).map_err(|errors| errors.refusals())?;
    if hosts_vms && !is_written && !storage.exists() {
        create_storage_dir(storage).map_err(|error| create_error(storage, &error))?;
    }
    if !is_written {
        let write_result = file
            .parent()
            .map_or(Ok(()), fs::create_dir_all)
            .and_then(|()| File::create_new(file)?.write_all(text.as_bytes()));
        write_result.map_err(|error| create_error(file, &error))?;
    }
    let report = match output {
        Format::Json => {
            let file = file.to_string_lossy();
            format!("{}\n", json!({"file": file, "node": node, "advertise": address, "outside": outside, "kind": kind}))
        }
        Format::Table => Facts::default()
            .fact("file", file.display())
            .fact("node", node)
            .fact("address", format!("{}: allow UDP to ports 7443 and 7444 from both sites", address.ip()))
            .each("outside", outside.as_ref().map(port_forwarding_hint))
            .fact("kind", kind)
            .each("replicas", hosts_vms.then(|| storage.display()))
            .fact("next", "`systemctl enable --now landfall`")
            .text(&console.style),
    };
    Ok(console.write_data(report.as_bytes())?)
}

fn port_forwarding_hint(outside: &HostPort) -> String {
    let port = outside.port();
    format!("{outside}: at the router, forward UDP port {port} to 7443 and {} to 7444", port.saturating_add(1))
}

/// Creates the storage directory. Recovery points are plain disk images, so access is limited to root and QEMU, which
/// runs failed-over VMs from them.
fn create_storage_dir(folder: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o711).create(folder)?;
    if let Ok(qemu_dir) = fs::metadata(LIBVIRT_QEMU_DIR)
        && rustix::process::geteuid().is_root()
    {
        std::os::unix::fs::chown(folder, None, Some(qemu_dir.gid()))?;
    }
    fs::set_permissions(folder, Permissions::from_mode(0o710))
}

fn create_error(path: &Path, error: &io::Error) -> Refusal {
    Refusal::new(Class::Failed, codes::IO, format!("cannot create {}: {error}", path.display()))
        .remedy("run the command as root")
}

fn host_name() -> Result<NodeName, Refusal> {
    let name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_lowercase();
    let label = name.split('.').next().filter(|label| *label != "localhost").and_then(|label| label.parse().ok());
    label.ok_or_else(|| {
        Refusal::invalid(
            "node",
            &name,
            "this machine's hostname cannot be used in Landfall; specify a name, such as --node r1",
        )
    })
}

fn detect_address() -> Result<IpAddr, Refusal> {
    let read = |table: &str| fs::read_to_string(format!("/proc/net/{table}")).unwrap_or_default();
    let mut ipv4 = landfall_proto::machine::interface_addresses();
    ipv4.retain(
        |(_, address)| matches!(address, IpAddr::V4(address) if !address.is_loopback() && !address.is_link_local()),
    );
    let routes = RouteEntries::from_file("/proc/net/route").map_or(Vec::new(), |routes| routes.0);
    let gateways: Vec<String> =
        routes.into_iter().filter(|route| route.mask.is_unspecified()).map(|route| route.iface).collect();
    // procfs-core parses neither IPv6 table.
    choose_address(&ipv4, &gateways, &stable_ipv6_addresses(&read("if_inet6")), &read("ipv6_route"))
}

/// An interface and one of its addresses.
type InterfaceAddress = (String, IpAddr);

/// Chooses the first address of an interface with a default route, preferring IPv4. Without a default route, the
/// address must be the only one of its family. `gateways` names the interfaces with an IPv4 default
/// route, and `ipv6_routes` is in the format of `/proc/net`.
fn choose_address(
    ipv4: &[InterfaceAddress],
    gateways: &[String],
    ipv6: &[InterfaceAddress],
    ipv6_routes: &str,
) -> Result<IpAddr, Refusal> {
    let by_ipv4 = gateways.iter().filter_map(|name| ipv4.iter().find(|(interface, _)| interface == name));
    let by_ipv6 = split_rows(ipv6_routes).filter_map(|row| match row[..] {
        [_, "00", .., name] => ipv6.iter().find(|(interface, _)| interface == name),
        _ => None,
    });
    let family = if ipv4.is_empty() { ipv6 } else { ipv4 };
    let choice = by_ipv4.chain(by_ipv6).next().or(family.first().filter(|_| family.len() == 1));
    choice.map(|(_, address)| *address).ok_or_else(|| {
        let message = format!(
            "cannot choose an IP address, because this machine has {} addresses and no default route",
            ipv4.len() + ipv6.len()
        );
        Refusal::new(Class::Usage, codes::NO_ADDRESS, message)
            .field("address")
            .remedy("pick an address from `ip -brief address` and pass it with --address")
    })
}

/// Returns the stable, global-scope addresses in `/proc/net/if_inet6`, with public addresses first.
fn stable_ipv6_addresses(table: &str) -> Vec<InterfaceAddress> {
    /// IFA_F_TEMPORARY, IFA_F_DADFAILED and IFA_F_DEPRECATED.
    const UNSTABLE_FLAGS: u32 = 0x01 | 0x08 | 0x20;
    let addresses = split_rows(table).filter_map(|row| {
        let [address, _, _, "00", flags, name] = row[..] else { return None };
        let address = Ipv6Addr::from(u128::from_str_radix(address, 16).ok()?);
        (u32::from_str_radix(flags, 16).ok()? & UNSTABLE_FLAGS == 0).then_some((name, address))
    });
    let mut addresses: Vec<_> = addresses.collect();
    addresses.sort_by_key(|(_, address)| address.is_unique_local());
    addresses.into_iter().map(|(name, address)| (name.to_owned(), address.into())).collect()
}

fn split_rows(table: &str) -> impl Iterator<Item = Vec<&str>> {
    table.lines().map(|line| line.split_whitespace().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_check_treats_only_a_directory_or_a_file_named_vm_toml_as_vm_config() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("vm.toml");
        assert_eq!(vm_file(folder.path()), Some(file.clone()));
        assert_eq!(vm_file(&file), Some(file));
        assert_eq!(vm_file(&folder.path().join("r1.toml")), None);
    }

    #[test]
    fn stable_ipv6_address_is_chosen_without_ipv4_default_route() {
        let ipv6 = stable_ipv6_addresses(
            "fe800000000000000000000000000001 02 40 20 80 eth0\n\
         fd000000000000000000000000000002 02 40 00 80 eth0\n\
         20010db80000000000000000000000aa 02 40 00 01 eth0\n\
         20010db8000000000000000000000011 02 40 00 80 eth0\n",
        );
        let any = "0".repeat(32);
        let default = |name: &str| format!("{any} 00 {any} 00 {any} 00000400 00000001 00000000 00000003 {name}\n");
        let ipv4 = [("virbr0".to_owned(), IpAddr::from([192, 168, 122, 1]))];
        let gateways = ["virbr0".to_owned()];
        let chosen =
            |ipv4, routes, ipv6_routes: &str| choose_address(ipv4, routes, &ipv6, ipv6_routes).map(|ip| ip.to_string());
        assert_eq!(chosen(&ipv4, &[], &(default("lo") + &default("eth0"))).unwrap(), "2001:db8::11");
        assert_eq!(chosen(&ipv4, &gateways, &default("eth0")).unwrap(), "192.168.122.1");
        assert_eq!(chosen(&ipv4, &[], &default("lo")).unwrap(), "192.168.122.1");
        assert_eq!(chosen(&[], &[], &default("lo")).unwrap_err().code, "no_address");
    }
}
