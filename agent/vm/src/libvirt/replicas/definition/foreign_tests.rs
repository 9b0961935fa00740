//! Tests that a definition from another site cannot refer to a path, program, socket or device of this host.

use super::tests::{Case, vm};
use super::*;

/// Pairs of a parent path and a fragment that refers to a host resource, marked `FOREIGN`.
const HOSTILE: [(&str, &str); 44] = [
    ("", "<devices><disk type='file'><source file='/FOREIGN'/><target dev='vdq'/></disk></devices>"),
    ("", "<devices><interface type='bridge'><source bridge='br-dr'/><script path='/FOREIGN'/></interface></devices>"),
    (
        "",
        "<q:commandline xmlns:q='http://libvirt.org/schemas/domain/qemu/1.0'><q:arg value='FOREIGN'/></q:commandline>",
    ),
    ("", "<sysinfo type='fwcfg'><entry name='opt/a' file='/FOREIGN'/></sysinfo>"),
    ("", "<sysinfo type='fwcfg'><entry name='opt/a,file=/FOREIGN'/></sysinfo>"),
    ("", "<sysinfo type='fwcfg'><entry name='opt/a'>x,file=/FOREIGN</entry></sysinfo>"),
    ("", "<bootloader>/FOREIGN</bootloader>"),
    ("", "<blkiotune><device><path>/dev/FOREIGN</path></device></blkiotune>"),
    ("", "<seclabel type='static' model='dac'><label>FOREIGN</label></seclabel>"),
    ("", "<clock offset='timezone' timezone='../../FOREIGN'/>"),
    ("", "<metadata><l:role xmlns:l='urn:landfall:role' folder='/FOREIGN'/><hook>/FOREIGN</hook></metadata>"),
    ("", "<os><kernel>/FOREIGN</kernel></os>"),
    ("os", "<kernel>/FOREIGN</kernel><initrd>/FOREIGN</initrd><dtb>/FOREIGN</dtb>"),
    ("os", "<loader type='pflash' readonly='no'>/FOREIGN</loader><nvram template='/FOREIGN'>/FOREIGN</nvram>"),
    ("os", "<loader>/FOREIGN</loader><nvram type='file'><source file='/FOREIGN'/></nvram>"),
    ("os", "<acpi><table type='slic'>/FOREIGN</table></acpi><init>/FOREIGN</init>"),
    ("devices", "<emulator>/FOREIGN</emulator>"),
    ("devices", "<disk device='cdrom'><source file='/FOREIGN'/><target dev='sdc'/></disk>"),
    ("devices", "<disk device='cdrom'><target dev='sdd;FOREIGN'/><source dev='/dev/FOREIGN'/></disk>"),
    (
        "devices",
        "<disk type='network'><source protocol='nbd'><host name='FOREIGN'/></source><target dev='vda'/></disk>",
    ),
    ("devices", "<disk xmlns:x='urn:x'><x:source x:file='/FOREIGN'/><target dev='vda'/></disk>"),
    ("devices", "<disk xmlns='urn:x'><source file='/FOREIGN'/><target dev='vdr'/></disk>"),
    ("devices", "<disk><target dev='sda'/><backingStore><source file='/FOREIGN'/></backingStore></disk>"),
    ("devices", "<interface type='ethernet'><script path='/FOREIGN'/><target dev='FOREIGN'/></interface>"),
    ("devices", "<interface type='bridge'><source bridge='br0'/><downscript path='/FOREIGN'/></interface>"),
    ("devices", "<interface type='network'><source network='default'/><rom file='/FOREIGN'/></interface>"),
    ("devices", "<interface type='user'><backend type='passt' logFile='/FOREIGN'/></interface>"),
    ("devices", "<interface type='vhostuser'><source type='unix' path='/FOREIGN'/></interface>"),
    ("devices", "<interface type='direct'><source dev='ovs0' mode='passthrough'/></interface>"),
    ("devices", "<channel type='file'><source path='/FOREIGN'/><target type='virtio' name='a'/></channel>"),
    ("devices", "<channel type='pty'><log file='/FOREIGN'/><target type='virtio' name='b'/></channel>"),
    ("devices", "<channel type='unix'><target type='virtio' name='../../FOREIGN'/></channel>"),
    ("devices", "<serial type='tcp'><source mode='connect' host='FOREIGN'/></serial>"),
    ("devices", "<rng model='virtio'><backend model='random'>/FOREIGN</backend></rng>"),
    ("devices", "<rng model='virtio'><backend model='egd' type='unix'><source path='/FOREIGN'/></backend></rng>"),
    ("devices", "<input type='evdev'><source dev='/dev/FOREIGN'/></input>"),
    ("devices", "<graphics type='vnc' socket='/FOREIGN' keymap='/FOREIGN'/>"),
    ("devices", "<graphics type='spice'><gl enable='yes' rendernode='/dev/FOREIGN'/></graphics>"),
    ("devices", "<audio id='1' type='file' path='/FOREIGN'/>"),
    ("devices", "<tpm><backend type='emulator'><source type='file' path='/FOREIGN'/></backend></tpm>"),
    ("devices", "<tpm><backend type='passthrough'><device path='/dev/FOREIGN'/></backend></tpm>"),
    ("devices", "<memory model='nvdimm'><source><path>/FOREIGN</path></source></memory>"),
    (
        "devices",
        "<filesystem><source dir='/FOREIGN'/><binary path='/FOREIGN'/></filesystem><pstore><path>/FOREIGN</path></pstore>",
    ),
    ("devices", "<smartcard mode='host-certificates'><database>/FOREIGN</database></smartcard>"),
];

/// A seeded pseudorandom number generator.
struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % end
    }
}

/// The element at `path`, made if it is missing.
fn at<'a>(domain: &'a mut Element, path: &str) -> &'a mut Element {
    path.split('/').filter(|name| !name.is_empty()).fold(domain, Element::ensure)
}

/// A real definition with hostile parts anywhere among its own, and with paths in attributes that the list allows.
fn hostile(numbers: &mut Random) -> Element {
    let mut domain = Element::domain(tests::PRIMARY).unwrap();
    for _ in 0..1 + numbers.below(6) {
        let (path, xml) = HOSTILE[numbers.below(HOSTILE.len())];
        let parent = at(&mut domain, path);
        for part in Element::domain(&format!("<domain>{xml}</domain>")).unwrap().children {
            parent.children.insert(numbers.below(parent.children.len() + 1), part);
        }
    }
    let entries: Vec<_> = allowed::entries().filter(|(path, _)| !path.contains(':')).collect();
    for _ in 0..numbers.below(4) {
        let (path, values) = &entries[numbers.below(entries.len())];
        let value = ["/FOREIGN", "../FOREIGN", "a,file=FOREIGN"][numbers.below(3)];
        // A text is allowed to look like a path.
        for (name, _) in values.iter().filter(|(_, kind)| !["~text", "~plain"].contains(kind)) {
            match *name {
                "#" => value.clone_into(&mut at(&mut domain, path).text),
                name => at(&mut domain, path).set(name, value),
            }
        }
    }
    domain
}

#[test]
fn host_paths_programs_and_sockets_in_hostile_domain_xml_never_reach_the_replica_vm() {
    for seed in 0..1500 {
        let xml = hostile(&mut Random(seed)).to_string();
        let mut case = Case::of(&xml);
        // Every path exists, so none is dropped merely because it is missing.
        case.has = |_| true;
        match seed % 3 {
            0 => (case.wanted.role.part, case.terms.trusted) = (VmRole::Test, true),
            1 => (case.terms.retired, case.terms.trusted) = (Some(tests::PRIMARY.to_owned()), true),
            _ => {}
        }
        let derived = case.derive();
        assert!(!derived.xml.contains("FOREIGN"), "seed {seed}:\n{xml}\n{}", derived.xml);
        let domain = Element::domain(&derived.xml).unwrap();
        assert_eq!((domain.all("devices").len(), domain.all("uuid").len()), (1, 1), "seed {seed}");
        for adapter in domain.all("devices/interface") {
            assert!(!adapter.is("type", &["user"]) && adapter.of_child("source", "mode") != Some("passthrough"));
            assert!(seed % 3 != 0 || adapter.child("source").is_none(), "seed {seed}: a test is on a network");
        }
        let commands =
            derived.notes.iter().chain(&derived.missing).flat_map(|note| note.remedy.split('`').skip(1).step_by(2));
        assert!(commands.into_iter().all(|command| !command.contains("FOREIGN")), "seed {seed}: {:?}", derived.notes);
    }
}

#[test]
fn unsafe_domain_xml_elements_are_dropped_with_warning_unless_primary_site_is_trusted() {
    let devices = "<interface type='ethernet'><script path='/etc/up'/><target dev='web0'/></interface>\
                   <rng model='virtio'><backend model='random'>/dev/hwrng</backend></rng>";
    let more = "<q:commandline xmlns:q='urn:q'><q:arg value='-s'/></q:commandline>";
    let mut case = Case::of(&vm(more, devices));
    case.has = |_| true;
    let derived = case.derive();
    assert_eq!(Case::codes(&derived.notes), ["untrusted_definition", "adapter_unconnected"]);
    let Note { message, remedy, .. } = &derived.notes[0];
    assert!(["interface/script", "/dev/hwrng", "q:commandline"].iter().all(|part| message.contains(part)), "{message}");
    assert!(remedy.contains("`landfall authorization add p.contoso.com --trusted`"), "{remedy}");
    assert!(derived.missing.is_empty() && derived.obstacles.is_empty());

    case.terms.trusted = true;
    let derived = case.derive();
    assert_eq!(Case::codes(&derived.notes), ["qemu_arguments"]);
    assert!(["/etc/up", "web0", "/dev/hwrng", "'-s'"].iter().all(|part| derived.xml.contains(part)), "{}", derived.xml);

    // Files that a trusted site refers to must exist on this host.
    case.has = |_| false;
    let derived = case.derive();
    assert_eq!(Case::codes(&derived.missing), ["file_missing", "file_missing"]);
    assert!(!derived.xml.contains("/etc/up") && !derived.xml.contains("<rng") && derived.xml.contains("<interface"));
}

#[test]
fn domain_xml_from_virt_manager_raises_no_warning_about_untrusted_elements() {
    let derived = Case::of(include_str!("testdata/windows.xml")).derive();
    assert!(!Case::codes(&derived.notes).contains(&"untrusted_definition"), "{:?}", derived.notes);
    assert!(derived.missing.is_empty() && derived.xml.contains("<spinlocks state='on' retries='8191'/>"));
}

#[test]
fn domain_xml_from_old_and_new_virt_install_raises_no_warning_about_untrusted_elements() {
    let nvme = include_str!("testdata/virt-install/12.8-linux-nvme.xml");
    // What is replicated if the disk and the adapter are attached only to the running VM.
    let mut hot_plugged = Element::domain(nvme).unwrap();
    hot_plugged.ensure("devices").remove(&["disk", "interface"]);
    let live = Element::domain(include_str!("testdata/virt-install/12.8-linux-nvme-running.xml")).unwrap();
    running::merge_live_devices(&mut hot_plugged, &live);
    let hot_plugged = hot_plugged.to_string();
    for xml in [
        include_str!("testdata/virt-install/9.0-windows.xml"),
        include_str!("testdata/virt-install/12.8-windows-secure.xml"),
        include_str!("testdata/virt-install/12.8-linux-secure.xml"),
        nvme,
        hot_plugged.as_str(),
    ] {
        let derived = Case::of(xml).derive();
        assert!(!Case::codes(&derived.notes).contains(&"untrusted_definition"), "{:?}\n{xml}", derived.notes);
    }
}

#[test]
fn video_device_from_untrusted_site_loses_3d_acceleration_and_opengl() {
    let video = "<video><model type='virtio' device='virtio-vga-gl'><acceleration accel3d='yes'/></model></video>";
    let mut case = Case::of(&vm("", video));
    case.host.video.insert("virtio".to_owned());
    assert!(case.derive().xml.contains("<model type='virtio' device='virtio-vga'/>"), "{}", case.derive().xml);
    case.terms.trusted = true;
    assert!(case.derive().xml.contains("device='virtio-vga-gl'"), "{}", case.derive().xml);
}

#[test]
fn number_of_warnings_about_domain_xml_from_another_site_is_bounded() {
    let many = "<hostdev/><a/>".repeat(20_000) + &(0..100).map(|number| format!("<b{number}/>")).collect::<String>();
    let derived = Case::of(&vm("", &many)).derive();
    assert_eq!(derived.notes.len(), MAX_NOTES);
}
