use std::path::Path;

use roxmltree::{Document, Node};

use super::super::host::tests::host;
use super::super::host::{Firmware, Network};
use super::*;
use crate::xml::{child, parse_domain, text_content};

/// As libvirt 11.3 writes it with `virsh dumpxml --inactive --security-info`.
pub(super) const PRIMARY: &str = include_str!("testdata/primary.xml");
const OLD_ID: &str = "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c0e2";
const NEW_ID: &str = "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c0e3";

fn wanted(part: VmRole) -> Wanted {
    let layer = |name: &str, format| Layer { path: Path::new("/r/web & co").join(name), format };
    let chain = |target: &str| {
        let names = [format!("run-1/images/{target}.qcow2"), format!("{target}-7.qcow2"), format!("{target}.base")];
        (target.to_owned(), names.iter().map(|name| layer(name, ImageFormat::Qcow2)).collect())
    };
    Wanted {
        name: "web".to_owned(),
        id: if part == VmRole::Test { NEW_ID } else { OLD_ID }.parse().unwrap(),
        role: Role { part, folder: "/r/web & co/run-1/images".to_owned(), autostart: false },
        disks: BTreeMap::from([
            chain("vda"),
            ("sda".to_owned(), vec![layer("run-1/images/sda.raw", ImageFormat::Raw)]),
        ]),
        direct_io: true,
        variables: "/r/vars".into(),
        files: BTreeMap::new(),
        addresses: BTreeMap::new(),
        seed: Some("/r/seed.img".into()),
        generation: Uuid::from_u128(7),
    }
}

/// A small VM with these elements and devices.
pub(super) fn vm(more: &str, devices: &str) -> String {
    format!(
        "<domain type='kvm'><name>a</name><uuid>{OLD_ID}</uuid><os><type arch='x86_64' machine='pc'>hvm</type></os>{more}\
         <devices>{devices}</devices></domain>"
    )
}

/// The arguments of one derivation.
pub(super) struct Case {
    pub machine: Machine,
    pub terms: Terms,
    pub wanted: Wanted,
    pub host: Host,
    /// Whether the host has a file.
    pub has: fn(&str) -> bool,
}

impl Case {
    /// A failover of `xml`, sent by a site that is not trusted. The point has no disk unless the VM names `vda`.
    pub(super) fn of(xml: &str) -> Self {
        let machine = Machine { xml: xml.to_owned(), is_original: true, ..Machine::default() };
        let terms = Terms { primary: "p.contoso.com".parse().ok(), ..Terms::default() };
        let mut wanted = wanted(VmRole::FailedOver);
        wanted.disks.retain(|_, _| xml.is_empty() || xml.contains("'vda'"));
        Self { machine, terms, wanted, host: host(), has: |path| path == "/dev/urandom" }
    }

    pub(super) fn derive(&self) -> Derived {
        let size = |path: &str| (self.has)(path).then_some(1);
        let derived = derive(&self.machine, &self.terms, &self.wanted, &self.host, &size).unwrap();
        assert!(
            derived
                .notes
                .iter()
                .chain(&derived.missing)
                .all(|note| !note.remedy.is_empty() && note.vm == self.wanted.id)
        );
        derived
    }

    pub(super) fn codes(notes: &[Note]) -> Vec<&str> {
        notes.iter().map(|note| note.code.as_str()).collect()
    }
}

/// Returns the derived XML, and the codes of its notes and obstacles.
fn rewritten(xml: &str, wanted: &Wanted, host: &Host) -> (String, Vec<String>, Vec<String>) {
    let case = Case::of(xml);
    let wanted = Wanted { disks: case.wanted.disks.clone(), ..wanted.clone() };
    let derived = Case { wanted, host: host.clone(), ..case }.derive();
    let notes = derived.notes.into_iter().map(|note| note.code).collect();
    (derived.xml, notes, derived.obstacles.into_iter().map(|refusal| refusal.code).collect())
}

fn elements<'a, 't>(document: &'a Document<'t>, name: &str) -> Vec<Node<'a, 't>> {
    document.descendants().filter(|node| node.has_tag_name(name)).collect()
}

#[test]
fn failed_over_definition_keeps_vm_settings_and_adapts_to_host() {
    let (xml, notes, obstacles) = rewritten(PRIMARY, &wanted(VmRole::FailedOver), &host());
    let codes = ["device_left_out", "device_left_out", "untrusted_definition", "machine_type", "medium_left_out"];
    let codes = codes.into_iter().chain(["disk_left_out", "adapter_unconnected", "adapter_unconnected"]);
    assert_eq!(notes, codes.collect::<Vec<_>>());
    assert!(obstacles.is_empty(), "{obstacles:?}");
    let document = parse_domain(&xml).unwrap();
    let domain = document.root_element();
    assert_eq!(
        (text_content(child(domain, "name").unwrap()).as_str(), Role::of(domain)),
        ("web", Some(wanted(VmRole::FailedOver).role))
    );
    // User-written text, the guest OS and tuning are kept.
    for kept in [
        "<title>Accounting &amp; mail</title>",
        "<description>keep &lt;this&gt;</description>",
        "<libosinfo:os id='http://debian.org/debian/12'/>",
        "<serial>S1</serial>",
        "<shares>2048</shares>",
        "<backend model='random'>/dev/urandom</backend>",
        "cache='none' io='native' discard='unmap' iothread='1'",
    ] {
        assert!(xml.contains(kept), "{kept}");
    }
    for gone in ["urn:landfall:marks", "<emulator>", "itco", "/srv/", "0x3b", "5907", "0.0.0.0", "<seclabel type"] {
        assert!(!xml.contains(gone), "{gone}");
    }
    assert!(xml.contains("machine='q35'") && xml.contains("<genid>00000000-0000-0000-0000-000000000007</genid>"));
    assert!(xml.contains("check='none'") && xml.contains("fallback='allow'>Skylake-Client"));
    // This host has processors 0 to 3.
    assert!(xml.contains("cpuset='0-1'") && xml.contains("<vcpupin vcpu='1' cpuset='1'/>"));
    let seed = elements(&document, "disk").pop().unwrap();
    assert!(child(seed, "readonly").is_some() && child(seed, "target").unwrap().attribute("dev") == Some("vdz"));
}

#[test]
fn disk_backing_files_are_exempt_from_libvirt_security_relabeling() {
    let (xml, ..) = rewritten(PRIMARY, &wanted(VmRole::FailedOver), &host());
    let document = parse_domain(&xml).unwrap();
    let disks = elements(&document, "disk");
    let sources = |disk: Node<'_, '_>| -> Vec<(String, bool)> {
        let sources = disk.descendants().filter(|node| node.has_tag_name("source"));
        sources
            .map(|source| {
                let label =
                    child(source, "seclabel").map(|label| (label.attribute("model"), label.attribute("relabel")));
                (source.attribute("file").unwrap().to_owned(), label == Some((Some("dac"), Some("no"))))
            })
            .collect()
    };
    let path = |name: &str| format!("/r/web & co/{name}");
    assert_eq!(sources(disks[0]), [(path("run-1/images/vda.qcow2"), true)]);
    // With a `backingStore` element, libvirt's AppArmor helper would not look for the backing files.
    assert!(child(disks[0], "backingStore").is_none());
    let raw = disks.iter().find(|disk| child(**disk, "target").unwrap().attribute("dev") == Some("sda")).unwrap();
    assert_eq!(sources(*raw), [(path("run-1/images/sda.raw"), false)]);
    assert_eq!((raw.attribute("type"), child(*raw, "driver").unwrap().attribute("type")), (Some("file"), Some("raw")));
}

#[test]
fn test_failover_gets_new_uuid_and_disconnected_adapters() {
    let (xml, notes, _) = rewritten(PRIMARY, &wanted(VmRole::Test), &host());
    assert!(notes.contains(&"test_unconnected".to_owned()) && !notes.contains(&"adapter_unconnected".to_owned()));
    // libvirt refuses a UUID in the guest's tables that is not the domain's.
    assert!(!xml.contains(OLD_ID) && xml.matches(NEW_ID).count() == 3, "{xml}");
    assert!(!xml.contains("qemu:arg"), "they could connect it");
    let document = parse_domain(&xml).unwrap();
    let adapters = elements(&document, "interface");
    assert_eq!(adapters.len(), 3);
    for adapter in adapters {
        assert_eq!(adapter.attribute("type"), Some("ethernet"));
        assert_eq!(child(adapter, "link").unwrap().attribute("state"), Some("down"));
        assert!(["source", "virtualport", "target"].iter().all(|name| child(adapter, name).is_none()));
        assert!(child(adapter, "mac").is_some() && child(adapter, "model").is_some());
    }
}

#[test]
fn failed_over_nics_connect_to_host_networks_according_to_network_mapping() {
    let mut host = host();
    host.networks.insert("backup".to_owned());
    host.described.insert("backup".to_owned(), Network { groups: ["slow".to_owned()].into(), ..Network::default() });
    host.renamed.insert("br-lab".to_owned(), "ovs0".to_owned());
    let sources = |host: &Host| {
        let (xml, notes, _) = rewritten(PRIMARY, &wanted(VmRole::FailedOver), host);
        let document = parse_domain(&xml).unwrap();
        let adapters = elements(&document, "interface");
        let shown = adapters.iter().map(|adapter| {
            let source = child(*adapter, "source");
            let names = ["bridge", "network", "portgroup"].map(|key| source.and_then(|source| source.attribute(key)));
            let names: Vec<&str> = names.into_iter().flatten().collect();
            format!(
                "{} {} {}",
                adapter.attribute("type").unwrap(),
                names.join(" "),
                child(*adapter, "virtualport").is_some()
            )
        });
        (shown.collect::<Vec<String>>(), notes.iter().filter(|code| *code == "adapter_unconnected").count())
    };
    let connected = ["bridge br-dr false", "network backup slow false", "bridge ovs0 true"].map(str::to_owned);
    assert_eq!(sources(&host), (connected.to_vec(), 0));
    // A network can be mapped to a bridge, and a bridge to a network.
    host.renamed =
        [("br0", "default"), ("backup/slow", "br-dr")].map(|(old, new)| (old.to_owned(), new.to_owned())).into();
    let swapped = ["network default false", "bridge br-dr false", "ethernet  false"].map(str::to_owned);
    assert_eq!(sources(&host), (swapped.to_vec(), 1));
}

#[test]
fn missing_tpm_uefi_or_hypervisor_is_detected_before_defining_vm() {
    let bare = Host { uefi: false, tpm: false, ..host() };
    let vm = |kind: &str, architecture: &str, os: &str, devices: &str| {
        format!(
            "<domain type='{kind}'><name>a</name><uuid>{OLD_ID}</uuid><os{os}<type arch='{architecture}' machine='pc'>hvm\
             </type></os><devices>{devices}</devices></domain>"
        )
    };
    let tpm = "<tpm model='tpm-crb'><backend type='emulator' version='2.0'/></tpm>";
    let wanted = wanted(VmRole::FailedOver);
    for (xml, host, codes) in [
        (vm("kvm", "x86_64", ">", tpm), &host(), vec![]),
        (vm("kvm", "x86_64", ">", tpm), &bare, vec!["no_tpm"]),
        (vm("kvm", "x86_64", " firmware='efi'>", ""), &bare, vec!["no_uefi"]),
        (vm("kvm", "i686", ">", ""), &bare, vec!["no_hypervisor"]),
        (vm("kvm", "aarch64", ">", ""), &bare, vec!["no_emulator"]),
    ] {
        assert_eq!(rewritten(&xml, &wanted, host).2, codes, "{xml}");
    }
}

#[test]
fn unavailable_cpu_pinning_numa_and_huge_pages_are_dropped() {
    let xml = format!(
        "<domain type='kvm'><name>a</name><uuid>{OLD_ID}</uuid><memoryBacking><hugepages/><nosharepages/></memoryBacking>\
         <vcpu cpuset='0-3,^2'>2</vcpu><cputune><shares>9</shares><vcpupin vcpu='0' cpuset='3'/>\
         <emulatorpin cpuset='1,4'/></cputune><numatune><memory mode='strict' nodeset='0-2'/></numatune>\
         <resource><partition>/theirs</partition></resource><os><type arch='x86_64'>hvm</type></os><devices/></domain>"
    );
    let (result, notes, _) = rewritten(&xml, &wanted(VmRole::FailedOver), &host());
    let result: String = result.lines().map(str::trim).collect();
    assert!(
        result.contains("<memoryBacking><nosharepages/></memoryBacking>") && result.contains("<vcpu cpuset='0-3,^2'>")
    );
    assert!(result.contains("<cputune><shares>9</shares><vcpupin vcpu='0' cpuset='3'/></cputune>"), "{result}");
    assert!(!result.contains("numatune") && !result.contains("theirs"));
    assert_eq!(notes, ["placement", "huge_pages"]);
    let able = Host { huge_pages: true, last_node: 2, last_processor: 4, ..host() };
    assert_eq!(rewritten(&xml, &wanted(VmRole::FailedOver), &able).1, Vec::<String>::new());
}

#[test]
fn uefi_firmware_is_reselected_and_variables_are_kept() {
    let vm = |os: &str| format!("<domain type='kvm'><name>a</name><uuid>{OLD_ID}</uuid>{os}<devices/></domain>");
    let machine = "<type arch='x86_64' machine='q35'>hvm</type>";
    let chosen = format!(
        "<os firmware='efi'>{machine}<firmware><feature enabled='yes' name='secure-boot'/></firmware>\
         <loader readonly='yes' secure='yes' type='pflash'>/usr/share/theirs.fd</loader>\
         <nvram template='/usr/share/theirs' format='qcow2'>/var/theirs</nvram></os>"
    );
    let (xml, ..) = rewritten(&vm(&chosen), &wanted(VmRole::FailedOver), &host());
    assert!(!xml.contains("theirs") && xml.contains("<nvram>/r/vars</nvram>"), "{xml}");
    assert_eq!(xml.matches("secure-boot").count(), 1);
    let by_hand =
        format!("<os>{machine}<loader readonly='yes' type='pflash'>/theirs</loader><nvram>/theirs</nvram></os>");
    let (xml, ..) = rewritten(&vm(&by_hand), &wanted(VmRole::FailedOver), &host());
    assert!(xml.contains("<os firmware='efi'>") && xml.contains("<feature enabled='no' name='secure-boot'/>"), "{xml}");
    assert!(!xml.contains("theirs") && xml.contains("<nvram>/r/vars</nvram>"));
    let (xml, ..) = rewritten(&vm(&format!("<os>{machine}</os>")), &wanted(VmRole::FailedOver), &host());
    assert!(!xml.contains("nvram") && !xml.contains("efi"), "{xml}");
}

#[test]
fn unsupported_display_is_replaced_by_a_supported_one() {
    let spice = "<channel type='spicevmc'><target type='virtio' name='com.redhat.spice.0'/></channel>\
                 <graphics type='spice' port='5900' autoport='no'/><audio id='1' type='spice'/>\
                 <video><model type='qxl' ram='65536'/></video><video><model type='qxl'/></video>";
    let xml = |devices: &str| {
        format!(
            "<domain type='kvm'><name>a</name><uuid>{OLD_ID}</uuid><os><type arch='x86_64' machine='pc'>hvm</type></os>\
             <devices>{devices}</devices></domain>"
        )
    };
    let (result, notes, _) = rewritten(&xml(spice), &wanted(VmRole::FailedOver), &host());
    assert!(!result.contains("spice") && !result.contains("qxl"), "{result}");
    assert!(result.contains("<graphics type='vnc' autoport='yes'>") && result.matches("<video>").count() == 1);
    assert!(notes.contains(&"display".to_owned()));
    let mut able = host();
    able.displays.insert("spice".to_owned());
    able.video.insert("qxl".to_owned());
    let (result, ..) = rewritten(&xml(spice), &wanted(VmRole::FailedOver), &able);
    assert!(result.contains("spicevmc") && result.matches("qxl").count() == 2 && !result.contains("5900"));
    let both = rewritten(&xml(&format!("<graphics type='vnc'/>{spice}")), &wanted(VmRole::FailedOver), &host()).0;
    assert_eq!(both.matches("<graphics").count(), 1, "{both}");
}

#[test]
fn boot_files_come_from_recovery_point_and_missing_ones_are_reported() {
    let fwcfg = "<sysinfo type='fwcfg'><entry name='opt/com.coreos/config' file='/theirs/ignition'/></sysinfo>";
    let devices = "<disk device='cdrom'><driver type='qcow2'/><source file='/theirs/seed'/><target dev='sdb'/></disk>\
                   <interface type='network'><source network='default'/><filterref filter='clean-traffic'/></interface>\
                   <tpm><backend type='emulator'><encryption secret='6dd3e4a5'/></backend></tpm>";
    let boot = "<kernel>/theirs/kernel</kernel><initrd>/theirs/initrd</initrd><cmdline>ro</cmdline></os>";
    let xml = vm(fwcfg, devices).replace("</os>", boot);
    let mut case = Case::of(&xml);
    let derived = case.derive();
    let missing = ["file_missing", "file_missing", "file_missing", "filter_missing", "secret_missing"];
    assert_eq!((Case::codes(&derived.missing), derived.obstacles), (missing.to_vec(), vec![]));
    assert!(["theirs", "cmdline", "sysinfo", "filterref", "<tpm"].iter().all(|gone| !derived.xml.contains(gone)));

    files::visit_boot_files(&mut Element::domain(&xml).unwrap(), |file, _| {
        case.wanted.files.insert(file.name.clone(), Path::new("/r/copy").join(&file.name)).is_none()
    });
    case.host.filters.insert("clean-traffic".to_owned());
    case.host.secrets.insert("6dd3e4a5".to_owned());
    let derived = case.derive();
    assert_eq!((derived.notes, derived.missing), (vec![], vec![]));
    assert!(derived.xml.matches("/r/copy/").count() == 4 && !derived.xml.contains("theirs"), "{}", derived.xml);
    let domain = Element::domain(&derived.xml).unwrap();
    let drive = domain.all("devices/disk").into_iter().find(|disk| files::is_medium(disk)).unwrap();
    assert_eq!(drive.of_child("driver", "type"), Some("raw"), "as qcow2 it could name a file of this host");
}

#[test]
fn disks_missing_from_domain_xml_are_added_and_unconnected_tap_nic_is_reported() {
    let mut case = Case::of(&vm("", "<interface type='ethernet'><target dev='web0'/></interface>"));
    case.wanted.disks = wanted(VmRole::FailedOver).disks;
    let derived = case.derive();
    assert_eq!(Case::codes(&derived.notes), ["disk_added", "disk_added", "adapter_unconnected"]);
    assert!(derived.xml.contains("<target dev='sda' bus='sata'/>") && derived.xml.contains("images/vda.qcow2"));
}

#[test]
fn uefi_variables_are_used_only_with_firmware_of_matching_size() {
    let (small, large) = (131_072, 540_672);
    let mut host = host();
    let (code, template) = ("/fw/code-4m".to_owned(), "/fw/variables-4m".to_owned());
    host.firmware = vec![Firmware { code, template, variables: large as u64, secure: false }];
    host.firmware_files = [("/fw/code".to_owned(), 1_966_080), ("/fw/code-4m".to_owned(), 3_653_632)].into();
    for (version, os, named, bytes, loader, keeps) in [
        (9, "", "/fw/code", small, Some("/fw/code"), true),
        (9, "", "/fw/code-4m", large, Some("/fw/code-4m"), true),
        (9, "firmware='efi'", "/fw/code-4m", large, None, true),
        (9, "firmware='efi'", "/fw/code", small, Some("/fw/code"), true),
        (9, "", "/fw/code", large, None, true),
        (9, "", "/elsewhere", large, None, true),
        (9, "", "/elsewhere", small, None, false),
        (9, "firmware='efi'", "", small, None, false),
        // This libvirt would ignore the variables if it chose the firmware itself.
        (8, "firmware='efi'", "", large, Some("/fw/code-4m"), true),
    ] {
        let xml = vm("", "").replace("<os>", &format!("<os {os}><loader type='pflash'>{named}</loader>"));
        let mut case = Case { host: Host { version: (version, 0), ..host.clone() }, has: |_| true, ..Case::of(&xml) };
        case.machine.variables = Some(vec![0; bytes]);
        let derived = case.derive();
        let os = Element::domain(&derived.xml).unwrap().child("os").unwrap().clone();
        let found = (os.child("loader").map(|loader| loader.text.as_str()), derived.keeps_variables);
        assert_eq!((found, os.is("firmware", &["efi"])), ((loader, keeps), loader.is_none()), "{xml} with {bytes}");
        assert_eq!(os.child("nvram").unwrap().text, "/r/vars");
    }
}

#[test]
fn failed_over_nic_joins_only_host_networks_that_the_primary_site_is_allowed_to_use() {
    let adapters = "<interface type='bridge'><mac address='52:54:00:00:00:01'/><source bridge='theirs'/></interface>\
                    <interface type='network'><mac address='52:54:00:00:00:02'/><source network='default'/></interface>";
    let mut case = Case::of(&vm("", adapters));
    case.host.renamed.insert("theirs".to_owned(), "br-dr".to_owned());
    for trusted in [false, true] {
        for (allowed, joined) in [("any", 2), ("br-dr,default", 2), ("br-dr", 1), ("theirs", 0), ("none", 0)] {
            (case.terms.networks, case.terms.trusted) = (allowed.parse().unwrap(), trusted);
            let Derived { xml, notes, .. } = case.derive();
            let sources = xml.matches("<source bridge").chain(xml.matches("<source network")).count();
            assert_eq!((xml.contains("br-dr"), sources), (joined > 0, joined), "{xml}");
            let named = notes.iter().filter(|note| note.remedy.contains("p.contoso.com --networks"));
            assert_eq!(named.count(), 2 - joined, "{allowed}: {notes:?}");
        }
    }
}

#[test]
fn adapter_follows_its_sites_mapping_before_the_hosts_and_stays_off_other_sites_networks() {
    let adapter = "<interface type='bridge'><mac address='52:54:00:00:00:01'/><source bridge='br0'/></interface>";
    let mut case = Case::of(&vm("", adapter));
    let joins = |case: &Case| case.derive().xml.contains("<source bridge");
    case.host.renamed.insert("br10".to_owned(), "br-dr".to_owned());
    case.terms.networks = "br0=br10".parse().unwrap();
    assert!(joins(&case) && case.derive().xml.contains("br-dr"), "{}", case.derive().xml);

    case.terms.networks = Default::default();
    case.host.renamed.insert("br0".to_owned(), "br-dr".to_owned());
    case.host.renamed.insert("trunk/20".to_owned(), "br-dr".to_owned());
    case.host.described.entry("alias".to_owned()).or_default().bridge = Some("br-dr".to_owned());
    for taken in ["br0", "br10", "br-dr", "trunk", "alias"] {
        case.terms.taken_networks = [taken.to_owned()].into();
        assert!(!joins(&case), "{taken}");
        assert!(case.derive().notes.iter().any(|note| note.message.contains("another site's VMs use")), "{taken}");
    }
    case.terms.taken_networks = ["br1".to_owned()].into();
    assert!(joins(&case));
}
