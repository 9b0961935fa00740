//! The choice of UEFI firmware, and of the file and format of its variables.

use landfall_kit::content::with_qemu_img;
use landfall_replica::image::ImageFormat::{Qcow2, Raw};

use super::super::host::Firmware;
use super::super::uefi_variables::encode;
use super::tests::{Case, vm};
use super::*;

const SMALL: u64 = 131_072;
const LARGE: u64 = 540_672;
/// The length of every qcow2 file of the host, which says nothing about its flash.
const QCOW2_FILE_BYTES: u64 = 917_504;
/// Where libvirt keeps the variables of the VM `a` if its definition names no file.
const DEFAULT_FILE: &str = "/var/lib/libvirt/qemu/nvram/a_VARS.fd";

fn uefi_vm(firmware: &str) -> String {
    vm("", "").replace("<os>", &format!("<os firmware='efi'>{firmware}"))
}

/// A failover with large variables, to a host with this libvirt `version` and `installed` firmware.
fn failover(format: ImageFormat, version: (u32, u32), installed: &[(ImageFormat, u64)]) -> Case {
    let word = format.word();
    let mut case = Case::of(&uefi_vm(&format!("<loader format='{word}'/><nvram format='{word}'>/own.{word}</nvram>")));
    case.machine.variables = Some(encode(&vec![1; LARGE as usize], format).unwrap());
    case.host.version = version;
    let firmware = |&(format, bytes): &(ImageFormat, u64)| Firmware {
        code: format!("/code.{}", format.word()),
        template: format!("/template.{}", format.word()),
        variables: if format == Qcow2 { QCOW2_FILE_BYTES } else { bytes },
        secure: false,
    };
    case.host.firmware = installed.iter().map(firmware).collect();
    case
}

fn fail_back(case: &mut Case, retired: &str) {
    case.terms.retired = Some(retired.to_owned());
    case.terms.own_disks = vec!["vda".parse().unwrap()];
}

/// Returns the result and its `os` element. The host's qcow2 variables are all large.
fn derive_os(case: &Case) -> (Derived, Element) {
    let qcow2_flash = [("/code.qcow2", 3_653_632), ("/template.qcow2", LARGE), ("/own.qcow2", LARGE)];
    let qcow2_flash = qcow2_flash.map(|(path, bytes)| (path.to_owned(), bytes)).into();
    let extras = HostExtras { qcow2_flash, ..HostExtras::default() };
    let size = |path: &str| Some(if path.ends_with(".qcow2") { QCOW2_FILE_BYTES } else { LARGE });
    let derived = derive_with_extras(&case.machine, &case.terms, &case.wanted, &case.host, &size, &extras).unwrap();
    let os = Element::domain(&derived.xml).unwrap().ensure("os").clone();
    (derived, os)
}

#[test]
fn uefi_variables_use_format_of_firmware_with_matching_virtual_size() {
    with_qemu_img("the format of UEFI variables", |_| {
        for (format, version, installed, expected, keeps) in [
            (Qcow2, (11, 3), vec![(Raw, LARGE)], Some("raw"), true),
            (Qcow2, (11, 3), vec![(Raw, LARGE), (Qcow2, LARGE)], Some("qcow2"), true),
            (Raw, (11, 3), vec![(Qcow2, LARGE), (Raw, LARGE)], Some("raw"), true),
            (Raw, (11, 3), vec![(Raw, SMALL), (Qcow2, LARGE)], Some("qcow2"), true),
            (Qcow2, (11, 3), vec![(Raw, SMALL)], None, false),
            (Qcow2, (9, 0), vec![(Qcow2, LARGE), (Raw, LARGE)], None, true),
            (Qcow2, (9, 0), vec![(Qcow2, LARGE), (Raw, SMALL)], None, false),
        ] {
            let (derived, os) = derive_os(&failover(format, version, &installed));
            let found = (os.of_child("nvram", "format"), os.of_child("loader", "format"), derived.keeps_variables);
            assert_eq!(found, (expected, expected, keeps), "{format:?} to {version:?} with {installed:?}");
        }
    });
}

#[test]
fn firmware_that_is_named_by_path_is_matched_by_its_virtual_size() {
    let mut case = failover(Raw, (11, 3), &[(Raw, SMALL)]);
    case.machine.xml = vm("", "").replace("<os>", "<os><loader type='pflash'>/code.qcow2</loader>");
    case.host.firmware_files = [("/code.qcow2".to_owned(), QCOW2_FILE_BYTES)].into();
    let (derived, os) = derive_os(&case);
    assert!(derived.keeps_variables && os.child("loader").unwrap().text == "/code.qcow2");
    assert_eq!([os.of_child("loader", "format"), os.of_child("nvram", "format")], [Some("qcow2"); 2]);
}

#[test]
fn unreadable_uefi_variables_are_omitted_with_warning_and_failback_keeps_own_nvram_file() {
    let mut case = failover(Raw, (11, 3), &[(Qcow2, LARGE)]);
    case.machine.xml = uefi_vm("<nvram format='qcow2'>/own.qcow2</nvram>");
    let (derived, _) = derive_os(&case);
    assert!(!derived.keeps_variables && derived.obstacles.is_empty());
    assert!(Case::codes(&derived.notes).contains(&codes::UEFI_VARIABLES_LEFT_OUT));

    let retired = case.machine.xml.clone();
    fail_back(&mut case, &retired);
    let (derived, os) = derive_os(&case);
    assert!(!derived.keeps_variables && os.child("nvram").unwrap().text == "/own.qcow2");
}

#[test]
fn failback_keeps_nvram_file_and_format_even_if_other_site_changed_format() {
    let mut case = failover(Raw, (11, 3), &[(Raw, LARGE)]);
    let firmware = "<loader type='pflash' format='qcow2'>/code.qcow2</loader><nvram format='qcow2'>/own.qcow2</nvram>";
    fail_back(&mut case, &uefi_vm(firmware));
    let (derived, os) = derive_os(&case);
    assert!(derived.keeps_variables && derived.own_variables == Some("/own.qcow2".into()));
    assert_eq!(os.child("nvram").unwrap().text, "/own.qcow2");
    assert_eq!([os.of_child("loader", "format"), os.of_child("nvram", "format")], [Some("qcow2"); 2]);
}

#[test]
fn failback_uses_default_nvram_file_if_definition_names_none() {
    let mut case = failover(Raw, (9, 0), &[(Raw, LARGE)]);
    case.machine.xml = uefi_vm("");
    fail_back(&mut case, &uefi_vm(""));
    let (derived, os) = derive_os(&case);
    assert!(derived.keeps_variables && derived.own_variables == Some(DEFAULT_FILE.into()));
    assert_eq!(os.child("nvram").unwrap().text, DEFAULT_FILE);
}

#[test]
fn failover_to_the_original_host_uses_own_nvram_file_even_without_the_original_images() {
    let mut case = failover(Raw, (11, 3), &[(Raw, LARGE)]);
    case.terms.retired = Some(case.machine.xml.clone());
    for left_from_here in [true, false] {
        case.terms.left_from_here = left_from_here;
        assert_eq!(derive_os(&case).1.child("nvram").unwrap().text == "/own.raw", left_from_here);
    }
}

#[test]
fn changed_machine_type_warns_of_the_recovery_key_only_if_the_vm_has_a_tpm() {
    for (devices, mentions) in [("", false), ("<tpm model='tpm-crb'><backend type='emulator'/></tpm>", true)] {
        let derived = Case::of(&vm("", devices).replace("machine='pc'", "machine='pc-q35-99.0'")).derive();
        assert_eq!(Case::codes(&derived.notes).contains(&codes::RECOVERY_KEY_NEEDED), mentions, "{derived:?}");
    }
}

#[test]
fn varstore_is_kept_where_the_host_supports_it_and_reported_as_lost_elsewhere() {
    let xml = uefi_vm("<loader type='rom'>/code.fd</loader><varstore template='/vars.json' path='/own.json'/>");
    let mut case = Case::of(&xml);
    case.machine.files.insert(files::VARSTORE.to_owned(), b"{}".to_vec());
    case.wanted.files.insert(files::VARSTORE.to_owned(), "/r/copy".into());
    let (derived, os) = derive_os(&case);
    assert_eq!(Case::codes(&derived.notes), [codes::UEFI_VARIABLES_LEFT_OUT]);
    assert!(os.child("varstore").is_none() && os.child("nvram").is_some() && derived.missing.is_empty());

    case.host.offers.varstore = true;
    let (derived, os) = derive_os(&case);
    assert_eq!(os.child("varstore"), Some(&Element::new("varstore").with("path", "/r/copy")));
    assert!(derived.notes.is_empty() && os.child("nvram").is_none() && os.child("loader").is_none(), "{derived:?}");

    fail_back(&mut case, &xml);
    assert_eq!(derive_os(&case).1.of_child("varstore", "path"), Some("/own.json"));
    case.terms.are_variables_taken = true;
    assert_eq!(derive_os(&case).1.of_child("varstore", "path"), Some("/r/copy"), "another VM's file stays untouched");
}
