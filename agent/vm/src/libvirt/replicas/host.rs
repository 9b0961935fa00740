//! Discovers the libvirt and QEMU capabilities of this host, its CPU features and its networks, to which definitions
//! from other hosts are adapted.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use procfs_core::{FromRead, Meminfo};
use roxmltree::{Document, Node};

use super::definition::tree::Element;
use super::huge_pages::HugePageMounts;
use super::machine_disk::under_root;
use crate::codes;
use crate::libvirt::daemon::virsh::{ASK, Failure, Virsh};
use crate::libvirt::health;
use crate::libvirt::host::output_field;
use crate::xml::child;

/// Where the kernel lists the network interfaces.
const INTERFACES_DIR: &str = "sys/class/net";

/// The directories of the firmware descriptors that libvirt chooses from (QEMU's `docs/interop/firmware.json`).
const FIRMWARE_DIRS: [&str; 2] = ["usr/share/qemu/firmware", "etc/qemu/firmware"];

/// The largest base page size, used by some ARM hosts. Larger pages are huge pages.
const MAX_BASE_PAGE_KIB: u32 = 64;

/// The virtualization capabilities of this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Host {
    /// The host's CPU architecture.
    pub architecture: String,
    /// The supported guests, by architecture.
    pub guests: BTreeMap<String, Guest>,
    /// The UID that QEMU runs as.
    pub user: u32,
    /// The highest CPU number.
    pub last_processor: u32,
    /// The highest NUMA node number.
    pub last_node: u32,
    /// Whether the host has reserved any huge pages.
    pub huge_pages: bool,
    /// Whether there is UEFI firmware for VMs.
    pub uefi: bool,
    /// The installed UEFI firmware, in libvirt's order of preference.
    pub firmware: Vec<Firmware>,
    /// The size of every file in the firmware directories, by path. Older firmware has no descriptor.
    pub firmware_files: BTreeMap<String, u64>,
    /// The version of libvirt's daemon.
    pub version: (u32, u32),
    /// The UUIDs of libvirt's secrets.
    pub secrets: BTreeSet<String>,
    /// The names of libvirt's network filters.
    pub filters: BTreeSet<String>,
    /// Whether TPMs can be emulated.
    pub tpm: bool,
    /// The supported graphics types.
    pub displays: BTreeSet<String>,
    /// The supported video adapter models.
    pub video: BTreeSet<String>,
    /// The Linux bridges.
    pub bridges: BTreeSet<String>,
    /// All interfaces that are not Linux bridges, including Open vSwitch bridges.
    pub interfaces: BTreeSet<String>,
    /// The active libvirt networks.
    pub networks: BTreeSet<String>,
    /// Maps network names at the other site to local names, where they differ.
    pub renamed: BTreeMap<String, String>,
    /// The CPU and memory features available to VMs.
    pub offers: Offers,
    /// The details of each libvirt network that the VM might join, by name.
    pub described: BTreeMap<String, Network>,
    /// The Linux bridges that have VLAN filtering enabled.
    pub filtering: BTreeSet<String>,
    /// The host's time zone, such as `Europe/Berlin`.
    pub time_zone: Option<String>,
    /// The libvirt and QEMU versions, as printed by `virsh version`.
    pub software: String,
}

/// Further facts about this host. They are separate because the released [`Host`] cannot gain fields.
#[derive(Clone, Debug)]
pub(super) struct HostExtras {
    /// The virtual size of each firmware or UEFI variables file that is a qcow2 image, by path.
    pub(super) qcow2_flash: BTreeMap<String, u64>,
    /// The default huge page size in KiB.
    pub(super) default_page_kib: u64,
    /// The libvirt networks that are defined, but not started.
    pub(super) inactive_networks: BTreeSet<String>,
    /// The hugetlbfs mounts, if they are known.
    pub(super) huge_page_mounts: Option<HugePageMounts>,
}

impl Default for HostExtras {
    fn default() -> Self {
        Self {
            qcow2_flash: BTreeMap::new(),
            default_page_kib: FALLBACK_HUGE_PAGE_KIB,
            inactive_networks: BTreeSet::new(),
            huge_page_mounts: None,
        }
    }
}

/// Reduces `domain` to what [`Host::read`] and [`list_inactive_networks`] depend on. Most VMs have the same parts.
pub(super) fn relevant_parts(domain: &Element) -> Element {
    let mut parts = Element::new("domain");
    parts.attributes.extend(domain.attributes.iter().filter(|(name, _)| name == "type").cloned());
    parts.ensure("os").children.extend(domain.child("os").and_then(|os| os.child("type")).cloned());
    for adapter in domain.all("devices/interface") {
        let mut sources: Vec<Element> = adapter.all("source").into_iter().cloned().collect();
        sources.iter_mut().for_each(|source| source.unset(&["portid"]));
        parts.ensure("devices").children.push(Element { children: sources, ..Element::new("interface") });
    }
    let xml = domain.to_string();
    parts.children.extend(xml.contains("secret").then(|| Element::new("secret")));
    parts.children.extend(xml.contains("<filterref").then(|| Element::new("filterref")));
    parts
}

/// Lists the inactive networks, if `domain` has an adapter. They only improve a message, so a failed query counts as
/// none.
pub(super) async fn list_inactive_networks(virsh: &Virsh, domain: &Element) -> BTreeSet<String> {
    if domain.all("devices/interface").is_empty() {
        return BTreeSet::new();
    }
    let lists: [&[&str]; 1] = [&["net-list", "--name", "--inactive"]];
    let names = virsh.each_undiagnosed(ASK, &lists).await.map(|(answers, _)| answers.concat()).unwrap_or_default();
    names.lines().map(str::trim).filter(|row| !row.is_empty()).map(str::to_owned).collect()
}

/// QEMU's capabilities for one guest architecture.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Guest {
    /// The machine types.
    pub machines: BTreeSet<String>,
    /// The domain types, such as `kvm` and `qemu`.
    pub kinds: BTreeSet<String>,
}

/// A UEFI firmware build, from its JSON descriptor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Firmware {
    /// The path of the firmware code.
    pub code: String,
    /// The path of the variable store template for new VMs.
    pub template: String,
    /// The size of the template file in bytes.
    pub variables: u64,
    /// Whether the firmware supports Secure Boot.
    pub secure: bool,
}

impl Guest {
    /// Returns the machine type `wanted` if supported, or else the newest of its family.
    pub fn machine_for(&self, wanted: &str) -> Option<&str> {
        let family = || self.machines.get(["q35", "virt", "pc"].into_iter().find(|family| wanted.contains(family))?);
        self.machines.get(wanted).or_else(family).map(String::as_str)
    }
}

impl Host {
    /// Queries the capabilities that are relevant to `domain`. `root` is the libvirt daemon's root, normally `/`.
    /// `renamed` maps the other site's network names to local ones. Uses only the `relevant_parts` of `domain`.
    pub async fn read(
        virsh: &Virsh,
        root: &Path,
        renamed: &BTreeMap<String, String>,
        domain: &Element,
    ) -> Result<Self, Refusal> {
        let mut host = Self::parse(virsh.run(ASK, &["capabilities"]).await?.trim())?;
        host.software = virsh.run(ASK, &["version", "--daemon"]).await?;
        host.version =
            health::parse_version(output_field(&host.software, "Running against daemon:").unwrap_or_default());
        let answer = virsh.run(ASK, &host.domcapabilities_command(domain)).await?;
        host.parse_domain_capabilities(answer.trim())?;
        host.offers.read_cpu_features_and_huge_pages(root);
        host.find_firmware(root);
        host.renamed.clone_from(renamed);
        host.time_zone = time_zone(root);
        for entry in fs::read_dir(root.join(INTERFACES_DIR)).into_iter().flatten().flatten() {
            let Ok(name) = entry.file_name().into_string() else { continue };
            let filters_vlans =
                fs::read(entry.path().join("bridge/vlan_filtering")).is_ok_and(|state| state.starts_with(b"1"));
            host.filtering.extend(filters_vlans.then(|| name.clone()));
            let kind = if entry.path().join("bridge").is_dir() { &mut host.bridges } else { &mut host.interfaces };
            kind.insert(name);
        }
        host.read_networks_secrets_and_filters(virsh, domain).await?;
        host.described = Network::read_all(virsh, &host, domain).await?;
        Ok(host)
    }

    /// Lists the networks, secrets and filters. A failed query is an error only if `domain` may need that list.
    async fn read_networks_secrets_and_filters(&mut self, virsh: &Virsh, domain: &Element) -> Result<(), Refusal> {
        let has_bridge = |adapter: &&Element| {
            self.renamed.is_empty()
                && adapter.of_child("source", "bridge").is_some_and(|name| self.bridges.contains(name))
        };
        let xml = domain.to_string();
        let are_needed = [
            !domain.all("devices/interface").iter().all(has_bridge),
            xml.contains("secret"),
            xml.contains("<filterref"),
        ];
        let lists: [&[&str]; 3] = [&["net-list", "--name"], &["secret-list"], &["nwfilter-list"]];
        let (mut answers, failure) = virsh.each_undiagnosed(ASK, &lists).await?;
        for ((answer, list), is_needed) in answers.iter_mut().zip(lists).zip(are_needed) {
            if is_needed && failure.is_some() && answer.trim().is_empty() {
                *answer = virsh.list(list).await?;
            }
        }
        let rows = |answer: usize| answers[answer].lines().map(str::trim).filter(|row| !row.is_empty());
        self.networks = rows(0).map(str::to_owned).collect();
        self.secrets = rows(1).filter_map(|row| row.split(' ').next()).map(str::to_owned).collect();
        self.filters = rows(2).filter_map(|row| row.split_once(' ')).map(|(_, name)| name.trim().to_owned()).collect();
        Ok(())
    }

    /// Builds the `domcapabilities` command for the VM's machine type; RHEL, for example, has UEFI only for q35. The
    /// arguments are this host's own strings, never untrusted text from `domain`.
    fn domcapabilities_command(&self, domain: &Element) -> Vec<&str> {
        let wanted = |attribute| domain.child("os").and_then(|os| os.of_child("type", attribute));
        let mut command = vec!["domcapabilities"];
        if let Some((architecture, guest)) = self.guests.get_key_value(wanted("arch").unwrap_or(&self.architecture)) {
            command.extend(["--arch", architecture]);
            let kind = domain.get("type").and_then(|kind| guest.kinds.get(kind)).or(guest.kinds.first());
            command.extend(kind.into_iter().flat_map(|kind| ["--virttype", kind]));
            let machine = wanted("machine").and_then(|machine| guest.machine_for(machine));
            command.extend(machine.into_iter().flat_map(|machine| ["--machine", machine]));
        }
        command
    }

    fn find_firmware(&mut self, root: &Path) {
        let size = |path: &Path| fs::metadata(path).ok().filter(fs::Metadata::is_file).map(|file| file.len());
        let files = FIRMWARE_DIRS.iter().flat_map(|folder| fs::read_dir(root.join(folder))).flatten().flatten();
        let files: BTreeMap<_, _> = files.map(|file| (file.file_name(), file.path())).collect();
        let parse_descriptor = |file: &std::path::PathBuf| {
            let json: serde_json::Value = serde_json::from_slice(&fs::read(file).ok()?).ok()?;
            let path = |part: &str| json["mapping"][part]["filename"].as_str().map(str::to_owned);
            json["targets"].as_array()?.iter().find(|target| target["architecture"] == self.architecture.as_str())?;
            let secure = json["features"].as_array()?.iter().any(|feature| feature == "secure-boot");
            let (code, template) = (path("executable")?, path("nvram-template")?);
            Some(Firmware { variables: size(&under_root(root, Path::new(&template)))?, code, template, secure })
        };
        self.firmware = files.values().filter_map(parse_descriptor).collect();
        for folder in self.firmware.iter().filter_map(|firmware| Path::new(&firmware.code).parent()) {
            for file in fs::read_dir(under_root(root, folder)).into_iter().flatten().flatten() {
                let path = folder.join(file.file_name()).to_string_lossy().into_owned();
                self.firmware_files.extend(size(&file.path()).map(|bytes| (path, bytes)));
            }
        }
    }

    fn parse(capabilities: &str) -> Result<Self, Refusal> {
        let capabilities = parse_document("capabilities", capabilities)?;
        let mut host = Self::default();
        for element in capabilities.descendants() {
            let number = |name| element.attribute(name).and_then(|id| id.parse().ok()).unwrap_or_default();
            let parent = element.parent().map(|parent| parent.tag_name().name());
            match (parent, element.tag_name().name()) {
                (Some("cpu"), "arch") => host.architecture = trimmed_text(element),
                (Some("cpu"), "vendor") => host.offers.vendor = trimmed_text(element),
                (Some("cpus"), "cpu") => host.last_processor = host.last_processor.max(number("id")),
                (Some("cells"), "cell") => host.last_node = host.last_node.max(number("id")),
                // Ignore the base page size, whose count is never zero.
                (Some("cell"), "pages") if number("size") > MAX_BASE_PAGE_KIB => {
                    host.huge_pages |= trimmed_text(element) != "0"
                }
                // Use the DAC label, such as `+64055:+64055`, and ignore the SELinux label.
                (Some("secmodel"), "baselabel") => {
                    let label = trimmed_text(element);
                    let user = label.strip_prefix('+').and_then(|label| label.split(':').next()?.parse().ok());
                    host.user = user.unwrap_or(host.user);
                }
                (Some("guest"), "arch") => {
                    let guest =
                        host.guests.entry(element.attribute("name").unwrap_or_default().to_owned()).or_default();
                    for part in element.descendants() {
                        match part.tag_name().name() {
                            "machine" => _ = guest.machines.insert(trimmed_text(part)),
                            "domain" => guest.kinds.extend(part.attribute("type").map(str::to_owned)),
                            _ => {}
                        }
                    }
                }
                _ => {}
            }
        }
        Ok(host)
    }

    fn parse_domain_capabilities(&mut self, answer: &str) -> Result<(), Refusal> {
        let domains = parse_document("domcapabilities", answer)?;
        let values = |device: &str, name: &str| -> BTreeSet<String> {
            let is_named_enum = |node: &Node<'_, '_>| node.has_tag_name("enum") && node.attribute("name") == Some(name);
            let device = domains.descendants().filter(|node| node.has_tag_name(device));
            let lists = device.flat_map(|device| device.children().filter(is_named_enum).collect::<Vec<_>>());
            lists
                .flat_map(|list| list.children().filter(|value| value.has_tag_name("value")).map(trimmed_text))
                .collect()
        };
        self.uefi = values("os", "firmware").contains("efi");
        self.tpm = values("tpm", "backendModel").contains("emulator");
        self.displays = values("graphics", "type");
        self.video = values("video", "modelType");
        self.offers.enlightenments = values("hyperv", "features");
        self.offers.varstore = domains
            .descendants()
            .any(|node| node.has_tag_name("varstore") && node.attribute("supported") == Some("yes"));
        self.offers.panic_models = values("panic", "model");
        let custom =
            domains.descendants().filter(|node| node.has_tag_name("mode") && node.attribute("name") == Some("custom"));
        self.offers.cpu_models = custom
            .flat_map(|mode| mode.children())
            .filter(|node| node.has_tag_name("model"))
            .map(trimmed_text)
            .collect();
        Ok(())
    }

    /// Returns `kvm` if it is available for the host's architecture, and otherwise `qemu`.
    pub fn kind(&self) -> &str {
        let kinds = self.guests.get(&self.architecture).map(|guest| &guest.kinds);
        if kinds.is_some_and(|kinds| kinds.contains("kvm")) { "kvm" } else { "qemu" }
    }

    /// Returns the XML of the smallest domain that this host can start.
    pub(super) fn minimal_domain_xml(&self, name: &str, id: VmId) -> String {
        let (kind, architecture) = (self.kind(), &self.architecture);
        format!(
            "<domain type='{kind}'><name>{name}</name><uuid>{id}</uuid><memory unit='MiB'>16</memory>\
             <os><type arch='{architecture}'>hvm</type></os><devices><memballoon model='none'/></devices></domain>"
        )
    }

    /// Returns the local name of a network of the other site.
    pub fn name_of<'a>(&'a self, network: &'a str) -> &'a str {
        self.renamed.get(network).map_or(network, String::as_str)
    }

    /// Returns the local names of `network`, and of those of its VLANs and port groups that are mapped separately.
    pub fn names_of<'a>(&'a self, network: &'a str) -> impl Iterator<Item = &'a str> {
        let parts =
            self.renamed.iter().filter(move |(key, _)| key.split_once('/').is_some_and(|(of, _)| of == network));
        parts.map(|(_, name)| name.as_str()).chain([self.name_of(network)])
    }

    /// Returns the bridge of the libvirt network `name`, or else `name`.
    pub fn bridge_of<'a>(&'a self, name: &'a str) -> &'a str {
        self.described.get(name).and_then(|network| network.bridge.as_deref()).unwrap_or(name)
    }
}

fn trimmed_text(element: Node<'_, '_>) -> String {
    element.text().unwrap_or_default().trim().to_owned()
}

fn parse_document<'t>(command: &str, text: &'t str) -> Result<Document<'t>, Refusal> {
    Document::parse(text).map_err(|error| {
        Refusal::new(Class::Failed, codes::LIBVIRT, format!("cannot parse the output of `virsh {command}`: {error}"))
            .remedy(format!("run `virsh {command}` on this host and check its output"))
    })
}

/// libvirt's list of known x86 CPU features.
const CPU_FEATURES_FILE: &str = "usr/share/libvirt/cpu_map/x86_features.xml";
/// The sysfs directory with one entry per huge page size (`Documentation/admin-guide/mm/hugetlbpage.rst`).
const HUGE_PAGES_DIR: &str = "sys/kernel/mm/hugepages";
/// The default huge page size assumed if the kernel reports none.
const FALLBACK_HUGE_PAGE_KIB: u64 = 2048;

/// The CPU and memory features that this host offers to VMs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Offers {
    /// The CPU vendor.
    pub vendor: String,
    /// The known CPU models.
    pub cpu_models: BTreeSet<String>,
    /// The known CPU feature names.
    pub cpu_features: BTreeSet<String>,
    /// The Hyper-V enlightenments.
    pub enlightenments: BTreeSet<String>,
    /// The models of panic devices.
    pub panic_models: BTreeSet<String>,
    /// Whether UEFI variables can be kept in a `<varstore>`.
    pub varstore: bool,
    /// How many huge pages are free, by their size in KiB.
    pub free_huge_pages: BTreeMap<u64, u64>,
}

impl Offers {
    /// Reads the CPU features and free huge pages, which libvirt's capabilities omit. Performs brief blocking I/O.
    pub(super) fn read_cpu_features_and_huge_pages(&mut self, root: &Path) {
        let text = fs::read_to_string(root.join(CPU_FEATURES_FILE)).unwrap_or_default();
        if let Ok(features) = Document::parse(&text) {
            let feature_nodes =
                features.descendants().filter(|node| node.has_tag_name("feature") || node.has_tag_name("alias"));
            self.cpu_features = feature_nodes.filter_map(|node| node.attribute("name")).map(str::to_owned).collect();
        }
        let free = |folder: fs::DirEntry| {
            let size = folder.file_name().to_str()?.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse().ok()?;
            Some((size, fs::read_to_string(folder.path().join("free_hugepages")).ok()?.trim().parse().ok()?))
        };
        self.free_huge_pages =
            fs::read_dir(root.join(HUGE_PAGES_DIR)).into_iter().flatten().flatten().filter_map(free).collect();
    }
}

/// Returns the size in KiB that libvirt gives to `<hugepages/>`. It is fixed at boot. Performs brief blocking I/O.
pub(super) fn default_huge_page_kib(root: &Path) -> u64 {
    let bytes = Meminfo::from_file(root.join("proc/meminfo")).ok().and_then(|memory| memory.hugepagesize);
    bytes.filter(|bytes| *bytes > 0).map_or(FALLBACK_HUGE_PAGE_KIB, |bytes| bytes >> 10)
}

/// Returns the time zone configured under `root`; see `localtime(5)`.
pub(in crate::libvirt) fn time_zone(root: &Path) -> Option<String> {
    let linked_zone = fs::read_link(root.join("etc/localtime")).ok();
    let linked_zone = linked_zone.and_then(|file| Some(file.to_str()?.split_once("zoneinfo/")?.1.to_owned()));
    linked_zone.or_else(|| Some(fs::read_to_string(root.join("etc/timezone")).ok()?.trim().to_owned()))
}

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

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const CAPABILITIES: &str = "<capabilities><host><cpu><arch>x86_64</arch></cpu><topology><cells num='2'>\
    <cell id='0'><pages unit='KiB' size='4'>9</pages><pages unit='KiB' size='2048'>0</pages>\
    <cpus num='2'><cpu id='0'/><cpu id='1'/></cpus></cell>\
    <cell id='1'><cpus num='2'><cpu id='2'/><cpu id='3'/></cpus></cell></cells></topology>\
    <secmodel><model>selinux</model><baselabel type='kvm'>system_u:system_r:svirt_t:s0</baselabel></secmodel>\
    <secmodel><model>dac</model><baselabel type='kvm'>+64055:+64056</baselabel></secmodel></host>\
    <guest><os_type>hvm</os_type><arch name='i686'><machine>pc</machine><domain type='qemu'/></arch></guest>\
    <guest><os_type>hvm</os_type><arch name='x86_64'><machine maxCpus='255'>pc-i440fx-7.2</machine>\
    <machine canonical='pc-i440fx-7.2'>pc</machine><machine canonical='pc-q35-7.2'>q35</machine>\
    <machine>pc-q35-7.2</machine><domain type='qemu'/><domain type='kvm'/></arch></guest></capabilities>";
    const DOMAINS: &str = "<domainCapabilities><os supported='yes'><enum name='firmware'><value>efi</value></enum></os>\
    <devices><graphics supported='yes'><enum name='type'><value>vnc</value></enum></graphics>\
    <video supported='yes'><enum name='modelType'><value>vga</value><value>virtio</value></enum></video>\
    <tpm supported='yes'><enum name='backendModel'><value>emulator</value></enum></tpm></devices>\
    </domainCapabilities>";

    fn parse(capabilities: &str, domains: &str) -> Result<Host, Refusal> {
        let mut host = Host::parse(capabilities)?;
        host.parse_domain_capabilities(domains).map(|()| host)
    }

    /// A host with QEMU 7.2, the bridge `br-dr`, and the network `default`.
    pub(crate) fn host() -> Host {
        let set = |name: &str| BTreeSet::from([name.to_owned()]);
        Host {
            version: (9, 0),
            bridges: set("br-dr"),
            interfaces: set("ovs0"),
            networks: set("default"),
            renamed: BTreeMap::from([("br0".to_owned(), "br-dr".to_owned())]),
            ..parse(CAPABILITIES, DOMAINS).unwrap()
        }
    }

    #[test]
    fn domcapabilities_query_uses_only_values_known_to_this_host() {
        let asked = |kind: &str, machine: &str| {
            let xml = format!("<domain type='{kind}'><os><type arch='x86_64' machine='{machine}'/></os></domain>");
            host().domcapabilities_command(&Element::domain(&xml).unwrap()).join(" ")
        };
        assert_eq!(asked("qemu", "pc-q35-7.2"), "domcapabilities --arch x86_64 --virttype qemu --machine pc-q35-7.2");
        assert_eq!(asked("--help", "pc-q35-rhel9.4.0"), "domcapabilities --arch x86_64 --virttype kvm --machine q35");
    }

    #[test]
    fn host_capabilities_are_parsed_from_libvirt_output() {
        let host = host();
        assert_eq!((host.architecture.as_str(), host.last_processor, host.last_node), ("x86_64", 3, 1));
        assert!(host.guests["x86_64"].machines.contains("q35") && !host.guests["i686"].machines.contains("q35"));
        assert_eq!((host.kind(), host.user, host.huge_pages), ("kvm", 64055, false));
        let capabilities = CAPABILITIES.replace("size='2048'>0<", "size='2048'>16<");
        assert!(parse(&capabilities, DOMAINS).unwrap().huge_pages);
        assert!(host.uefi && host.tpm && host.displays.contains("vnc") && host.video.contains("vga"));
        assert_eq!([host.name_of("br0"), host.name_of("br1")], ["br-dr", "br1"]);
        let bare =
            parse("<capabilities/>", "<domainCapabilities><os><enum name='firmware'/></os></domainCapabilities>");
        assert!(!bare.as_ref().unwrap().uefi && bare.unwrap().kind() == "qemu");
        assert!(parse("", DOMAINS).unwrap_err().remedy.unwrap().contains("virsh capabilities"));
    }

    #[test]
    fn reduced_domain_keeps_what_the_host_queries_depend_on() {
        let xml = "<domain type='qemu' id='7'><name>web</name><os><type arch='x86_64' machine='q35'>hvm</type></os>\
            <devices><disk><auth><secret uuid='1'/></auth></disk><interface><mac address='52:54:00:aa:bb:01'/>\
            <source network='lan' portid='2'/><filterref filter='clean'/></interface></devices></domain>";
        let expected = "<domain type='qemu'><os><type arch='x86_64' machine='q35'>hvm</type></os>\
            <devices><interface><source network='lan'/></interface></devices><secret/><filterref/></domain>";
        assert_eq!(relevant_parts(&Element::domain(xml).unwrap()), Element::domain(expected).unwrap());
    }

    #[tokio::test]
    async fn inactive_networks_are_listed_only_for_a_vm_with_an_adapter() {
        // `echo` answers with the command, so any query gives one row.
        let virsh = Virsh::with_program("echo");
        for (devices, rows) in [("", 0), ("<interface type='network'/>", 1)] {
            let domain = Element::domain(&format!("<domain><devices>{devices}</devices></domain>")).unwrap();
            assert_eq!(list_inactive_networks(&virsh, &domain).await.len(), rows, "{devices}");
        }
    }
}
