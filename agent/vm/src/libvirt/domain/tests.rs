use super::*;

/// A running VM, as libvirt 11.3 prints it, without most platform devices.
pub(in crate::libvirt) const EXAMPLE: &str = r#"<domain type='qemu' id='1'>
  <name>sa &amp; &lt;b&gt;</name>
  <uuid>6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c001</uuid>
  <title>T</title>
  <metadata>
    <landfall-marks:marks xmlns:landfall-marks="urn:landfall:marks">
      <landfall-marks:mark content="0101010101010101010101010101010101010101010101010101010101010101" checkpoint="landfall-s1-1" disks="vda"/>
    </landfall-marks:marks>
  </metadata>
  <memory unit='KiB'>131072</memory>
  <devices>
    <emulator>/usr/bin/qemu-system-x86_64</emulator>
    <disk type='file' device='disk'>
      <driver name='qemu' type='qcow2'/>
      <source file='/vms/a&apos;b, c.qcow2' index='3'/>
      <backingStore/>
      <target dev='vda' bus='virtio'/>
      <alias name='virtio-disk0'/>
      <address type='pci' domain='0x0000' bus='0x04' slot='0x00' function='0x0'/>
    </disk>
    <disk type='file' device='cdrom'>
      <driver name='qemu'/>
      <target dev='sda' bus='sata'/>
      <readonly/>
    </disk>
    <controller type='pci' index='0' model='pcie-root'/>
    <interface type='bridge'>
      <mac address='52:54:00:AA:bb:e2'/>
      <source bridge='br0'/>
      <model type='virtio'/>
    </interface>
  </devices>
</domain>
"#;

pub(in crate::libvirt) fn parse(xml: &str) -> Domain {
    Domain::parse(xml).unwrap()
}

/// [`EXAMPLE`] with more devices.
fn with(devices: &str) -> Domain {
    parse(&EXAMPLE.replace("<controller type='pci' index='0' model='pcie-root'/>", devices))
}

#[test]
fn domain_xml_from_libvirt_is_parsed() {
    let domain = parse(EXAMPLE);
    assert_eq!((domain.name.as_str(), domain.run, domain.role), ("sa & <b>", Some(1), VmRole::Primary));
    let targets: Vec<&str> = domain.disks.iter().map(|disk| disk.target.as_str()).collect();
    assert_eq!(targets, ["vda"], "a CD-ROM is no disk of the VM's own");
    assert_eq!(domain.disks[0].source, Source::File("/vms/a'b, c.qcow2".into()));
    assert_eq!(
        (domain.adapters[0].mac.as_str(), domain.adapters[0].kind),
        ("52:54:00:aa:bb:e2", AdapterKind::Synthetic)
    );
    assert_eq!(domain.marks[0].checkpoint, "landfall-s1-1");
    assert!(domain.bound_devices.is_empty() && !domain.has_nvdimm);
}

#[test]
fn equivalent_xml_spellings_parse_to_the_same_domain() {
    let plain = parse(EXAMPLE);
    for (from, to) in [
        ("<name>sa &amp; &lt;b&gt;</name>", "<name><![CDATA[sa & ]]><!-- a comment -->&#60;b&#x3e;</name>"),
        ("<domain type='qemu' id='1'>", "<domain\n id=\"1\" xmlns:q='urn:other' type='qemu'>"),
        ("<target dev='vda' bus='virtio'/>", "<!-- <target dev='vdz'/> --><target bus='virtio' dev='vda'></target>"),
        ("type='file' device='disk'", "device='disk' type='file'"),
        ("type='file' device='disk'", "type='file'"),
    ] {
        assert!(EXAMPLE.contains(from), "{from}");
        assert_eq!(parse(&EXAMPLE.replace(from, to)), plain, "{to}");
    }
}

#[test]
fn replication_role_is_parsed_from_domain_xml_and_unknown_role_means_replica() {
    for (part, role) in [
        (" part='replica'", VmRole::Replica),
        (" part='test'", VmRole::Test),
        (" part='failed-over'", VmRole::FailedOver),
        (" part='primary'", VmRole::Replica),
        ("", VmRole::Replica),
    ] {
        let element = format!("<metadata><landfall:role xmlns:landfall='urn:landfall:role'{part}/>");
        assert_eq!(parse(&EXAMPLE.replace("<metadata>", &element)).role, role, "{part}");
        let other = element.replace("urn:landfall:role", "urn:other");
        assert_eq!(parse(&EXAMPLE.replace("<metadata>", &other)).role, VmRole::Primary);
    }
}

#[test]
fn disk_source_is_parsed_according_to_disk_type() {
    let source = |disk: &str| {
        let domain = with(&format!("<disk {disk}<target dev='vdb'/></disk>"));
        domain.disks[1].source.clone()
    };
    let elsewhere = |kind: &str| Source::Elsewhere(kind.to_owned());
    assert_eq!(source("type='block' device='disk'><source dev='/dev/vg/a'/>"), Source::Block("/dev/vg/a".into()));
    assert_eq!(
        source("type='volume'><source pool='p' volume='v'/>"),
        Source::Volume { pool: "p".to_owned(), volume: "v".to_owned() }
    );
    assert_eq!(
        source("type='network'><source protocol='rbd' name='pool/image'/>"),
        Source::Network { protocol: "rbd".to_owned(), name: "pool/image".to_owned() }
    );
    assert_eq!(source("type='nvme'><source type='pci' namespace='1'/>"), elsewhere("nvme"));
    let flags = with(
        "<disk type='block' device='lun'><source dev='/dev/sdx'><encryption format='luks'/></source><shareable/>\
         <readonly/><transient/><target dev='sdb'/></disk>",
    );
    let disk = &flags.disks[0];
    assert!(disk.is_lun && disk.shareable && disk.read_only && disk.transient && disk.encrypted, "{disk:?}");
}

#[test]
fn domain_xml_parser_lists_devices_that_depend_on_the_host() {
    let domain = with(
        "<hostdev mode='subsystem' type='pci' managed='yes'><source><address domain='0x0000' bus='0x3b' slot='0x00' \
         function='0x1'/></source></hostdev><hostdev mode='subsystem' type='usb'><source><vendor id='0x1234'/><product \
         id='0xbeef'/></source></hostdev><hostdev mode='subsystem' type='mdev'/><filesystem type='mount'><source \
         dir='/srv'/><target dir='share'/></filesystem><memory model='nvdimm'/>",
    );
    let bound = ["PCI device 0000:3b:00.1", "USB device 1234:beef", "mdev device", "shared folder 'share'"];
    assert_eq!(domain.bound_devices, bound);
    assert!(domain.has_nvdimm);
}

#[test]
fn usb_redirection_is_host_bound_unless_it_uses_spice() {
    assert!(with("<redirdev bus='usb' type='spicevmc'/>").bound_devices.is_empty());
    assert_eq!(with("<redirdev bus='usb' type='tcp'/>").bound_devices, ["USB redirection"]);
}

#[test]
fn invalid_vm_name_is_truncated_or_sanitized() {
    let named = |name: &str| parse(&EXAMPLE.replace("sa &amp; &lt;b&gt;", name)).vm_name().unwrap().to_string();
    assert_eq!(named("a\\b"), "a_b");
    assert_eq!(named("db (6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c001)"), "db");
    assert_eq!(named(&"ü".repeat(300)).chars().count(), 100);
    assert_eq!(named(".."), "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c001");
}

#[test]
fn truncated_or_corrupted_domain_xml_never_panics_the_parser() {
    for end in (0..EXAMPLE.len()).filter(|end| EXAMPLE.is_char_boundary(*end)) {
        _ = Domain::parse(&EXAMPLE[..end]);
        _ = Domain::parse(&format!("{}{}", &EXAMPLE[..end], &EXAMPLE[(end + 9).min(EXAMPLE.len())..]));
    }
    assert_eq!(Domain::parse("<domain/>").unwrap_err().code, "unreadable_domain");
}
