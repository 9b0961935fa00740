//! The definition of the new VM that `vm restore --as` makes.

use super::tests::{Case, PRIMARY, vm};
use super::*;
use crate::xml::parse_domain;

const NEW_ID: &str = "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c0e3";

fn new_vm(xml: &str) -> Case {
    let mut case = Case::of(xml);
    case.wanted.name = "db-old".to_owned();
    case.wanted.id = NEW_ID.parse().unwrap();
    case.wanted.role.part = VmRole::Primary;
    case.wanted.seed = None;
    case
}

#[test]
fn new_vm_has_its_own_identity_no_role_and_disconnected_adapters() {
    let derived = new_vm(PRIMARY).derive();
    let domain = Element::domain(&derived.xml).unwrap();
    assert_eq!(["name", "uuid"].map(|name| domain.child(name).unwrap().text.as_str()), ["db-old", NEW_ID]);
    assert_eq!(Role::of(parse_domain(&derived.xml).unwrap().root_element()), None);
    assert!(!derived.xml.contains("urn:landfall"), "{}", derived.xml);
    let adapters = domain.all("devices/interface");
    assert!(!adapters.is_empty());
    for adapter in adapters {
        assert!(adapter.child("mac").is_none() && adapter.child("source").is_none(), "{adapter}");
        assert_eq!(adapter.of_child("link", "state"), Some("down"));
    }
    let texts = derived.notes.iter().flat_map(|note| [&note.message, &note.remedy]);
    assert!(texts.clone().any(|text| text.starts_with("the new VM's adapters")));
    assert!(texts.clone().all(|text| !text.contains("test VM") && !text.contains("failed-over VM")), "{texts:?}");
}

#[test]
fn new_vm_shares_no_path_port_or_device_with_the_original_even_if_its_site_is_trusted() {
    let devices = "<disk type='file' device='disk'><source file='/shared/excluded.img'/><target dev='vdb'/></disk>\
        <serial type='file'><source path='/shared/console'/><log file='/shared/log'/></serial>\
        <channel type='unix'><source mode='bind' path='/shared/socket'/><target type='virtio' name='a'/></channel>\
        <filesystem><source dir='/shared/folder'/><target dir='share'/></filesystem>\
        <graphics type='vnc' port='5977' autoport='no'/>\
        <hostdev mode='subsystem' type='usb'><source><vendor id='0x1234'/></source></hostdev>\
        <tpm><backend type='emulator'><source type='dir' path='/shared/tpm'/></backend></tpm>";
    let mut case = new_vm(&vm("<title>Production</title>", devices));
    case.terms.trusted = true;
    case.has = |_| true;
    let xml = case.derive().xml;
    for shared in ["/shared", "5977", "hostdev", "Production"] {
        assert!(!xml.contains(shared), "{shared} in {xml}");
    }
    assert!(xml.contains("<tpm"), "{xml}");
}
