//! Tests that a VM's original definition is replicated, and is restored by a failback.

use super::super::origin::Origin;
use super::tests::{Case, PRIMARY, vm};
use super::*;

/// Returns the definition that the recovery site replicates back, after `edit` has changed the domain there.
fn from_away(original: &str, edit: impl FnOnce(String) -> String) -> Machine {
    let (folder, case) = (tempfile::tempdir().unwrap(), Case::of(original));
    let (derived, origin) = (case.derive(), Origin::new(folder.path(), case.wanted.id));
    origin.save_original(derived.original, None).unwrap();
    origin.save_baseline(derived.xml.clone()).unwrap();
    let mut machine = Machine { xml: edit(derived.xml), ..Machine::default() };
    origin.restore_original(&mut machine).unwrap();
    machine
}

/// Returns a failback to the host that had the definition `retired` and has all of its resources.
fn home(retired: &str, machine: Machine) -> Case {
    let mut case = Case { machine, has: |_| true, ..Case::of("") };
    (case.terms.retired, case.terms.left_from_here, case.wanted.seed) = (Some(retired.to_owned()), true, None);
    case.wanted.name = Element::domain(retired).unwrap().ensure("name").text.clone();
    case.host.guests.get_mut("x86_64").unwrap().machines.insert("pc-q35-10.0".to_owned());
    case.host.version = (11, 3);
    case.host.bridges.extend(["br0", "br-lab"].map(str::to_owned));
    case.host.networks.insert("backup".to_owned());
    case
}

/// The parts of `xml` that differ from [`PRIMARY`].
fn differing(xml: &str) -> Vec<String> {
    let [mut original, mut now] = [PRIMARY, xml].map(|xml| Element::domain(xml).unwrap());
    remove_landfall_elements(&mut original);
    remove_landfall_elements(&mut now);
    merge::differences(&original, &now).into_iter().collect()
}

fn add_device(xml: &str, device: &str) -> String {
    xml.replace("</devices>", &format!("{device}</devices>"))
}

#[test]
fn host_specific_changes_to_domain_xml_are_not_replicated_back() {
    let machine = from_away(PRIMARY, |xml| xml);
    assert!(machine.is_original && !machine.xml.contains("urn:landfall"));
    assert_eq!(differing(&machine.xml), [""; 0]);
}

#[test]
fn failback_changes_only_disk_paths_and_genid_in_domain_xml() {
    let derived = home(PRIMARY, from_away(PRIMARY, |xml| xml)).derive();
    assert_eq!(differing(&derived.xml), ["disk sda", "disk vda", "genid"]);
    assert!(derived.xml.contains("cache='none' io='native'") && !derived.xml.contains("/srv/web/vda.qcow2"));
    // The excluded disk has its only copy here.
    assert_eq!((Case::codes(&derived.notes), derived.missing), (vec!["disk_stayed"], vec![]));
}

#[test]
fn failback_keeps_only_allowlisted_definition_changes() {
    let machine = from_away(PRIMARY, |xml| {
        let xml = xml.replace(">524288</memory>", ">1048576</memory>").replace("<iothreads>1</iothreads>", "");
        // The slot is free at the recovery site, but a host device uses it at the primary site.
        let address = "<address type='pci' domain='0x0000' bus='0x0a' slot='0x00' function='0x0'/>";
        let disk =
            format!("<disk type='file'><source file='/away/vdc'/><target dev='vdc' bus='virtio'/>{address}</disk>");
        let channel = "<channel type='file'><source path='/away/log'/><target type='virtio' name='log'/></channel>";
        // The operator there has connected an adapter to a bridge of that site.
        add_device(&xml, &(disk + channel)).replace("bridge='br-dr'", "bridge='away'")
    });
    let mut case = home(PRIMARY, machine);
    case.wanted.disks.insert("vdc".to_owned(), case.wanted.disks["vda"].clone());
    let derived = case.derive();
    // The adapter's elements are in another order.
    let adapter = "interface 52:54:00:aa:bb:01";
    assert_eq!(differing(&derived.xml), ["disk sda", "disk vda", "disk vdc", "genid", adapter, "iothreads", "memory"]);
    assert!(derived.xml.contains("<source bridge='br0'/>"));
    assert!(!derived.xml.contains("away") && derived.xml.matches("bus='0x0a'").count() == 1, "{}", derived.xml);
    assert_eq!(Case::codes(&derived.notes), ["change_left_out", "disk_stayed"]);
}

#[test]
fn failback_cannot_make_local_file_writable_or_remove_network_filter() {
    let own = vm(
        "",
        "<disk type='file' device='cdrom'><source file='/shared.iso'/><target dev='sdb'/><readonly/></disk>\
         <interface type='bridge'><mac address='52:54:00:aa:bb:01'/><source bridge='br0'/><filterref filter='f'/></interface>",
    );
    let xml = own.replace("cdrom", "floppy").replace("<readonly/>", "").replace("<filterref filter='f'/>", "");
    let mut case = home(&own, Machine { xml, is_original: true, ..Machine::default() });
    case.host.filters.insert("f".to_owned());
    let xml = case.derive().xml;
    assert!(["cdrom", "<readonly/>", "<filterref"].iter().all(|part| xml.contains(part)), "{xml}");
}

#[test]
fn failback_prefers_original_domain_xml_to_one_rewritten_by_an_older_release() {
    let adapted = Case::of(PRIMARY).derive().xml.replace(">524288</memory>", ">1048576</memory>");
    let mut machine = Machine { xml: adapted, ..Machine::default() };
    Origin::new(tempfile::tempdir().unwrap().path(), Case::of("").wanted.id).restore_original(&mut machine).unwrap();
    assert!(!machine.is_original);
    let derived = home(PRIMARY, machine).derive();
    assert_eq!(differing(&derived.xml), ["disk sda", "disk vda", "genid"]);
    let note = derived.notes.iter().find(|note| note.code == "definition_differs").unwrap();
    assert!(note.message.contains("'interface 52:54:00:aa:bb:02'") && note.message.contains(" more"), "{note:?}");
}

#[test]
fn failback_to_other_host_and_test_failover_get_no_devices_of_the_original_host() {
    let mut case = home(PRIMARY, from_away(PRIMARY, |xml| xml));
    case.has = |path| !path.starts_with("/srv/");
    assert!(Case::codes(&case.derive().missing).contains(&"disk_left_out"), "its own host awaits a mount");
    case.terms.left_from_here = false;
    let derived = case.derive();
    assert!(!derived.xml.contains("<hostdev") && !derived.xml.contains("/srv/") && derived.xml.contains("port='5907'"));
    assert_eq!(Case::codes(&derived.missing), ["file_missing"], "its shared folder");
    case.has = |_| true;
    case.wanted.role.part = VmRole::Test;
    let xml = case.derive().xml;
    assert!(["<hostdev", "/srv/", "5907", "br0", "/var/log"].iter().all(|own| !xml.contains(own)), "{xml}");
}

#[test]
fn devices_missing_at_failback_stay_in_persistent_definition() {
    let tpm = "<tpm model='tpm-crb'><backend type='emulator' version='2.0'><encryption secret='s'/></backend></tpm>";
    for own in [PRIMARY.to_owned(), vm("", tpm)] {
        let mut case = home(&own, from_away(&own, |xml| xml));
        case.host.secrets.insert("s".to_owned());
        let whole = case.derive();
        // A missing CD is ejected permanently, because it would prevent the VM from starting.
        case.has = |path| path.ends_with(".iso") || !(path.starts_with("/srv/") || path.starts_with("/sys/bus/pci/"));
        case.host.secrets.clear();
        let adapted = case.derive();
        assert!(!adapted.missing.is_empty());
        assert_eq!(adapted.lasting, Some(whole.lasting.unwrap_or(whole.xml)));
    }
}

#[test]
fn replicated_domain_xml_lists_disks_of_running_vm_instead_of_persistent_config() {
    let disk = |target: &str, bus: &str, slot: u8| {
        format!(
            "<disk type='file' device='disk'><source file='/{target}' index='1'/><target dev='{target}' bus='{bus}'/>\
             <alias name='a'/><address type='pci' slot='{slot}'/></disk>"
        )
    };
    let balloon = "<memballoon><address type='pci' slot='5'/></memballoon>";
    let mut stored = Element::domain(&vm("", &(disk("sda", "sata", 4) + balloon))).unwrap();
    let running =
        vm("", &(disk("vda", "virtio", 4) + &disk("vdb", "virtio", 5) + "<controller type='scsi' index='0'/>"));
    running::merge_live_devices(&mut stored, &Element::domain(&running).unwrap());
    let disks = stored.all("devices/disk");
    let found: Vec<_> = disks.iter().map(|disk| (merge::identity(disk), disk.of_child("address", "slot"))).collect();
    assert_eq!(found, [("vda".to_owned(), Some("4")), ("vdb".to_owned(), None)]);
    assert!(stored.all("devices/controller").len() == 1 && stored.all("devices/disk/alias").is_empty());
}

#[test]
fn missing_hostdev_is_omitted_at_start_but_stays_in_definition() {
    for (kind, source) in [
        ("usb", "<vendor id='0x0529'/><product id='0x0001'/>"),
        ("usb", "<address bus='1' device='12'/>"),
        ("mdev", "<address uuid='a'/>"),
        ("scsi", "<adapter name='scsi_host2'/><address bus='0' target='3' unit='0'/>"),
    ] {
        let xml = vm("", &format!("<hostdev mode='subsystem' type='{kind}'><source>{source}</source></hostdev>"));
        let mut case = home(&xml, from_away(&xml, |xml| xml));
        case.terms.usb_products = Some(vec!["0529:0001".to_owned()]);
        case.has =
            |path| ["/dev/bus/usb/001/012", "/sys/bus/mdev/devices/a", "/sys/bus/scsi/devices/2:0:3:0"].contains(&path);
        assert!(case.derive().xml.contains("hostdev"), "{source}");
        case.terms.usb_products = Some(Vec::new());
        case.has = |_| false;
        let derived = case.derive();
        assert!(!derived.xml.contains("hostdev") && derived.lasting.unwrap().contains("hostdev"), "{source}");
        assert!(Case::codes(&derived.notes).contains(&"device_left_out"));
    }
}

#[test]
fn failback_keeps_uefi_variables_only_if_size_matches_firmware() {
    const SMALL: u64 = 131_072;
    let xml = vm("", "").replace("<os>", "<os><loader type='pflash'>/code</loader><nvram>/own</nvram>");
    for (own, sent) in [(Some(SMALL), SMALL), (Some(SMALL), 540_672), (None, SMALL), (None, 540_672)] {
        let mut case = home(&xml, from_away(&xml, |xml| xml));
        case.machine.variables = Some(vec![0; sent as usize]);
        case.terms.own_disks = vec!["vda".parse().unwrap()];
        let size = |path: &str| if path == "/own" { own } else { Some(1_966_080) };
        let derived = derive(&case.machine, &case.terms, &case.wanted, &case.host, &size).unwrap();
        assert_eq!(derived.keeps_variables, sent == SMALL);
        assert_eq!(derived.xml.contains(">/own<"), own.is_some());
        assert_eq!(Case::codes(&derived.notes).contains(&"uefi_variables_left_out"), sent != SMALL);
    }
}
