//! Tests that a copy of a VM is not reachable by more people than the original (R27).

use super::tests::{Case, vm};
use super::*;

const SOCKET: &str = "<listen type='socket'/>";
const NONE: &str = "<listen type='none'/>";
const LOOPBACK: &str = "<listen type='address' address='127.0.0.1'/>";

/// Returns a test failover of a VM with `devices`, and a failover from an untrusted and from a trusted site.
fn copies(devices: &str) -> [Case; 3] {
    [(VmRole::Test, false), (VmRole::FailedOver, false), (VmRole::FailedOver, true)].map(|(role, trusted)| {
        let mut case = Case::of(&vm("", devices));
        (case.wanted.role.part, case.terms.trusted) = (role, trusted);
        case
    })
}

fn device(derived: &Derived, name: &str) -> Element {
    Element::domain(&derived.xml).unwrap().ensure("devices").child(name).unwrap().clone()
}

#[test]
fn console_of_a_copy_is_never_more_exposed_than_the_original() {
    // The host supports only VNC.
    for (attributes, listen, expected, password) in [
        ("type='vnc'", "<listen type='socket' socket='/run/theirs'/>", SOCKET, None),
        ("type='vnc' socket='/run/theirs'", "", SOCKET, None),
        ("type='vnc'", NONE, NONE, None),
        ("type='vnc' passwd='secret'", "<listen type='address'/>", LOOPBACK, Some("secret")),
        ("type='vnc' websocket='-1'", "<listen type='network' network='admin'/>", LOOPBACK, None),
        ("type='vnc' listen='10.0.0.1'", "<listen type='address' address='10.0.0.1'/>", LOOPBACK, None),
        ("type='spice'", "<listen type='address'/>", LOOPBACK, None),
        ("type='spice'", SOCKET, SOCKET, None),
        ("type='spice' passwd='longer than VNC allows'", "<listen type='address'/>", SOCKET, None),
        ("type='spice' passwd='secret'", NONE, NONE, None),
    ] {
        for case in copies(&format!("<graphics {attributes}>{listen}</graphics>")) {
            let derived = case.derive();
            let console = device(&derived, "graphics");
            let children: String = console.children.iter().map(ToString::to_string).collect();
            assert_eq!((children.trim(), console.get("passwd")), (expected, password), "{attributes} {listen}");
            assert!(["socket", "listen", "websocket"].iter().all(|name| console.get(name).is_none()), "{console}");
        }
    }
    let [.., trusted] = copies("<graphics type='dbus'/>");
    assert_eq!(device(&trusted.derive(), "graphics").of_child("listen", "type"), Some("socket"));
}

#[test]
fn spice_console_keeps_its_restrictions() {
    let console = "<graphics type='spice' passwd='secret' passwdValidTo='2030-01-01T00:00:00' defaultMode='secure'>\
                   <clipboard copypaste='no'/><filetransfer enable='no'/></graphics>";
    for mut case in copies(console) {
        case.host.displays.insert("spice".to_owned());
        let xml = case.derive().xml;
        let kept = ["'secret'", "2030-01-01T00:00:00", "'secure'", "copypaste='no'", "enable='no'"];
        assert!(kept.iter().all(|part| xml.contains(part)), "{xml}");
    }
}

#[test]
fn adapter_joins_a_network_only_with_all_its_restrictions() {
    // A restriction, and whether the adapter is connected if its site is untrusted and if it is trusted.
    for (restriction, connected) in [
        ("<filterref filter='sql'><parameter name='IP' value='10.0.0.5'/></filterref>", [true, true]),
        ("<port isolated='yes'/>", [true, true]),
        ("<filterref filter='absent'/>", [false, false]),
        ("<vlan><tag id='7'/></vlan>", [false, false]),
        ("<filterref filter='only sql'/>", [false, true]),
        ("<filterref filter='sql'><parameter name='NET' value='10.0.0.0/8'/></filterref>", [false, true]),
    ] {
        let xml = format!("<interface type='network'><source network='default'/>{restriction}</interface>");
        let original = Element::domain(&format!("<domain>{restriction}</domain>")).unwrap().children.remove(0);
        for (mut case, is_connected) in copies(&xml).into_iter().zip([false, connected[0], connected[1]]) {
            case.host.filters.extend(["sql", "only sql"].map(str::to_owned));
            let derived = case.derive();
            let adapter = device(&derived, "interface");
            assert_eq!(adapter.child("source").is_some(), is_connected, "{restriction}: {adapter}");
            assert_eq!(adapter.children.contains(&original), is_connected, "{restriction}: {adapter}");
            // These notes make the verdict `not_ready`.
            let is_reported = derived.notes.iter().any(Note::is_finding);
            assert_eq!(is_reported, !is_connected && case.wanted.role.part != VmRole::Test, "{:?}", derived.notes);
        }
    }
}

#[test]
fn direct_adapter_keeps_its_port_profile_or_is_disconnected() {
    let [_, untrusted, trusted] = copies(
        "<interface type='direct'><source dev='eth9' mode='vepa'/>\
         <virtualport type='802.1Qbh'><parameters profileid='finance'/></virtualport></interface>",
    );
    for (mut case, is_connected) in [(untrusted, false), (trusted, true)] {
        case.host.interfaces.insert("eth9".to_owned());
        let xml = case.derive().xml;
        assert_eq!([xml.contains("eth9"), xml.contains("finance")], [is_connected; 2], "{xml}");
    }
}
