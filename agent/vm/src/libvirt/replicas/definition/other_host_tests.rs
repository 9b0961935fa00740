//! Tests a failover to a host with different CPUs, networks and time zone.

use std::collections::{BTreeMap, BTreeSet};

use super::tests::{Case, vm};
use super::*;
use crate::libvirt::replicas::host::{Network, default_huge_page_kib};

fn set(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn derived(case: &Case) -> (Element, Vec<String>) {
    let derived = case.derive();
    (Element::domain(&derived.xml).unwrap(), derived.notes.into_iter().map(|note| note.code).collect())
}

#[test]
fn unknown_cpu_model_becomes_host_model_and_unknown_feature_is_dropped() {
    let processor = "<cpu mode='custom' match='exact'><model>Zen9</model><topology sockets='1' cores='2' threads='1'/>\
                     <feature policy='require' name='avx'/><feature policy='require' name='avx99'/></cpu>";
    let mut case = Case::of(&vm(processor, ""));
    case.host.offers.cpu_features = set(&["avx"]);
    let (domain, notes) = derived(&case);
    assert_eq!((domain.all("cpu/feature").len(), notes), (1, vec!["cpu_features".to_owned()]));
    case.host.offers.cpu_models = set(&["qemu64"]);
    let (domain, notes) = derived(&case);
    assert_eq!((domain.of_child("cpu", "mode"), notes), (Some("host-model"), vec!["cpu_model".to_owned()]));
    assert_eq!(Vec::from_iter(domain.child("cpu").unwrap().children.iter().map(|part| &*part.name)), ["topology"]);
}

#[test]
fn only_hyper_v_enlightenments_supported_by_host_are_kept() {
    let features = "<features><hyperv><vapic state='on'/><evmcs state='on'/><avic state='on'/></hyperv></features>";
    let kept = |vendor: &str, version, listed: &[&str]| {
        let mut case = Case::of(&vm(features, ""));
        (case.host.offers.vendor, case.host.version) = (vendor.to_owned(), version);
        case.host.offers.enlightenments = set(listed);
        derived(&case).0.all("features/hyperv")[0].children.iter().map(|part| part.name.clone()).collect::<Vec<_>>()
    };
    assert_eq!(kept("Intel", (9, 0), &[]), ["vapic", "evmcs", "avic"]);
    assert_eq!(kept("AMD", (8, 0), &[]), ["vapic"]);
    assert_eq!(kept("AMD", (11, 3), &["vapic", "avic"]), ["vapic", "avic"]);
}

#[test]
fn the_implicit_watchdog_is_dropped_only_where_libvirt_lacks_it() {
    let watchdogs = |version| {
        let mut case = Case::of(include_str!("testdata/virt-install/12.8-linux-secure.xml"));
        case.host.version = version;
        let domain = derived(&case).0;
        Vec::from_iter(domain.all("devices/watchdog").iter().map(|one| one.get("model").unwrap().to_owned()))
    };
    assert_eq!(watchdogs((9, 0)), ["i6300esb"]);
    assert_eq!(watchdogs((9, 1)), ["i6300esb", "itco"]);
}

#[test]
fn on_libvirt_without_nvme_support_nvme_disk_is_refused_and_unused_controller_is_dropped() {
    let controller = "<controller type='nvme' index='0'><serial>data</serial></controller>";
    let disk = "<disk type='file' device='disk'><target dev='vda' bus='nvme'/></disk>";
    let on = |version, devices: &str| {
        let mut case = Case::of(&vm("", devices));
        case.host.version = version;
        case.derive()
    };
    let unused = on((11, 4), controller);
    assert!(unused.obstacles.is_empty() && !unused.xml.contains("nvme"), "{unused:?}");
    let both = format!("{controller}{disk}");
    let refused = on((11, 4), &both).obstacles;
    assert!(refused.len() == 1 && refused[0].remedy.as_ref().unwrap().contains("libvirt 11.5"), "{refused:?}");
    let kept = on((11, 5), &both);
    assert!(kept.obstacles.is_empty() && kept.xml.contains("<serial>data</serial>"), "{kept:?}");
}

#[test]
fn vm_keeps_huge_pages_only_if_host_has_enough_free_pages_of_the_requested_size() {
    let memory =
        "<memory unit='GiB'>4</memory><memoryBacking><hugepages><page size='1' unit='G'/></hugepages></memoryBacking>";
    let has_them = |free: &[(u64, u64)]| {
        let mut case = Case::of(&vm(memory, ""));
        (case.host.huge_pages, case.host.offers.free_huge_pages) = (true, free.iter().copied().collect());
        !derived(&case).0.all("memoryBacking/hugepages").is_empty()
    };
    assert!(has_them(&[(1 << 20, 4)]));
    assert!(!has_them(&[(1 << 20, 3), (2048, 9000)]));
}

#[test]
fn huge_pages_without_a_size_have_the_default_size_of_the_host() {
    let root = tempfile::tempdir().unwrap();
    assert_eq!(default_huge_page_kib(root.path()), 2048);
    std::fs::create_dir(root.path().join("proc")).unwrap();
    let real = std::fs::read_to_string("/proc/meminfo").unwrap().replace("Hugepagesize", "Replaced");
    std::fs::write(root.path().join("proc/meminfo"), real + "Hugepagesize:    1048576 kB\n").unwrap();
    let page_kib = default_huge_page_kib(root.path());

    let mut case = Case::of(&vm("<memory unit='GiB'>4</memory><memoryBacking><hugepages/></memoryBacking>", ""));
    case.host.huge_pages = true;
    case.host.offers.free_huge_pages = [(1 << 20, 4), (2048, 0)].into();
    let extras = HostExtras { default_page_kib: page_kib, ..HostExtras::default() };
    let result = derive_with_extras(&case.machine, &case.terms, &case.wanted, &case.host, &|_| None, &extras);
    let domain = Element::domain(&result.unwrap().xml).unwrap();
    assert_eq!(memory_demand(&domain, page_kib).page_kib, Some(1 << 20));
}

#[test]
fn vlan_adapter_is_connected_only_if_its_vlan_can_be_kept() {
    let tagged = "<interface type='bridge'><source bridge='br0'/><vlan><tag id='20'/></vlan></interface>";
    let grouped = "<interface type='network'><source network='default' portgroup='dmz'/></interface>";
    let joins = |adapter: &str, change: fn(&mut Host)| {
        let mut case = Case::of(&vm("", adapter));
        change(&mut case.host);
        let (domain, notes) = derived(&case);
        let adapter = domain.all("devices/interface")[0];
        assert_eq!(adapter.is("type", &["ethernet"]), notes == ["adapter_unconnected"]);
        let source = adapter.child("source")?.attributes.iter().map(|(_, value)| value.as_str());
        Some(source.chain(adapter.all("vlan/tag").iter().filter_map(|tag| tag.get("id"))).collect::<Vec<_>>().join(" "))
    };
    assert_eq!(joins(tagged, |_| {}), None);
    assert_eq!(joins(tagged, |host| host.version = (11, 0)), None, "the bridge would ignore the tag");
    let filters = |host: &mut Host| (host.version, host.filtering) = ((11, 0), set(&["br-dr"]));
    assert_eq!(joins(tagged, filters).unwrap(), "br-dr 20");
    assert_eq!(joins(tagged, |host| _ = host.renamed.insert("br0".into(), "ovs0".into())).unwrap(), "ovs0 20");
    assert_eq!(joins(tagged, |host| _ = host.renamed.insert("br0/20".into(), "br-dr".into())).unwrap(), "br-dr");
    assert_eq!(joins(grouped, |_| {}), None);
    let has_group = |host: &mut Host| {
        host.described =
            BTreeMap::from([("default".to_owned(), Network { groups: set(&["dmz"]), ..Network::default() })]);
    };
    assert_eq!(joins(grouped, has_group).unwrap(), "dmz default");
}

#[test]
fn inactive_libvirt_network_warning_names_the_command_that_starts_it() {
    let case = Case::of(&vm("", "<interface type='network'><source network='lab'/></interface>"));
    let extras = HostExtras { default_page_kib: 2048, inactive_networks: set(&["lab"]), ..HostExtras::default() };
    let derived = derive_with_extras(&case.machine, &case.terms, &case.wanted, &case.host, &|_| None, &extras);
    let notes = derived.unwrap().notes;
    assert_eq!(Case::codes(&notes), ["adapter_unconnected"]);
    assert!(notes[0].message.contains("'lab' is inactive"), "{notes:?}");
    assert!(notes[0].remedy.contains("`virsh net-start 'lab'`"), "{notes:?}");
}

#[test]
fn inactive_network_blocks_planned_failback_but_stays_in_definition() {
    let xml = vm("", "<interface type='network'><mac address='52:54:00:00:00:01'/><source network='lab'/></interface>");
    let mut case = Case::of(&xml);
    case.terms.retired = Some(xml);
    assert_eq!(Case::codes(&case.derive().missing), ["network_inactive"]);
    let adapted = case.derive();
    case.host.networks.insert("lab".to_owned());
    let whole = case.derive();
    assert!(whole.missing.is_empty() && whole.lasting.is_none());
    assert_eq!(adapted.lasting, Some(whole.xml));
}

#[test]
fn localtime_guest_clock_keeps_source_time_zone_unless_zone_name_is_unsafe_path() {
    let zone = |named: &str| {
        let mut case = Case { has: |_| true, ..Case::of(&vm("<clock offset='localtime'/>", "")) };
        case.host.time_zone = Some("UTC".to_owned());
        case.machine.files.insert(clock::TIME_ZONE_FILE.to_owned(), named.into());
        let (domain, notes) = derived(&case);
        (clock::guest_time_zone(&domain, None), notes.len())
    };
    assert_eq!(zone("America/Phoenix"), (Some("America/Phoenix".to_owned()), 1));
    assert_eq!(zone("UTC"), (None, 0));
    assert_eq!([zone("../../etc/shadow"), zone("/etc/shadow"), zone("")], [(None, 1), (None, 1), (None, 1)]);
}

#[test]
fn vm_for_preflight_boot_check_has_no_macs_or_huge_pages_and_its_links_are_down() {
    let adapters = "<interface type='bridge'><mac address='52:54:00:00:00:01'/><source bridge='br0'/></interface>\
                    <interface type='direct'><mac address='52:54:00:00:00:02'/><source dev='ovs0' mode='bridge'/></interface>";
    let mut case = Case::of(&vm("<memoryBacking><hugepages/><locked/></memoryBacking>", adapters));
    case.host.huge_pages = true;
    let failed_over = derived(&case).0;
    case.wanted.role.part = VmRole::Test;
    let preflight = preflight_domain::derive_domain(derived(&case).0, &failed_over, &case.host);
    assert!(preflight.child("memoryBacking").unwrap().children.is_empty() && preflight.child("metadata").is_none());
    let adapters = preflight.all("devices/interface");
    assert!(adapters.iter().all(|one| one.child("mac").is_none() && one.of_child("link", "state") == Some("down")));
    assert_eq!(Vec::from_iter(adapters.iter().map(|one| one.get("type").unwrap())), ["bridge", "ethernet"]);
}

fn with_qemu_arguments(arguments: &[&str]) -> Case {
    let arguments: String = arguments.iter().map(|word| format!("<q:arg value='{word}'/>")).collect();
    let line =
        format!("<q:commandline xmlns:q='http://libvirt.org/schemas/domain/qemu/1.0'>{arguments}</q:commandline>");
    let mut case = Case::of(&vm(&line, ""));
    case.terms.trusted = true;
    case.has = |path| ["/here", "/here/a,b"].contains(&path);
    case
}

#[test]
fn trusted_qemu_arguments_are_left_out_if_they_name_a_missing_file() {
    for (arguments, missing) in [
        (["-acpitable", "file=/here/a,,b:/gone.bin"], Some("/gone.bin")),
        (["-smbios", "file=/here/gone"], Some("/here/gone")),
        (["-bios", "/here/gone"], Some("/here/gone")),
        (["-chardev", "socket,id=a,path=/gone/socket"], Some("/gone")),
        (["-chardev", "socket,id=a,path=/here/socket"], None),
        (["-D", "/here/log"], None),
        (["-smbios", "type=11,path=/here/gone"], Some("/here/gone")),
        (["-object", "secret,id=a,file=/here/gone"], Some("/here/gone")),
        (["-object", "filter-dump,id=a,netdev=b,file=/here/dump"], None),
        (["-object", "memory-backend-file,id=a,mem-path=/here/memory"], None),
        (["-smbios", "type=11,value=/only/text"], None),
    ] {
        let derived = with_qemu_arguments(&arguments).derive();
        let reported = derived.missing.first().and_then(|note| note.message.split('\'').nth(1));
        assert_eq!((reported, derived.xml.contains("commandline")), (missing, missing.is_none()), "{arguments:?}");
        assert_eq!(derived.untried.is_some(), missing.is_none(), "{arguments:?}");
    }
}

#[test]
fn licence_table_in_qemu_arguments_gets_the_advice_that_needs_no_trust() {
    let mut case = with_qemu_arguments(&["-acpitable", "file=/gone"]);
    assert!(case.derive().missing[0].remedy.contains("<acpi><table>"));
    case.terms.trusted = false;
    assert!(case.derive().notes[0].remedy.starts_with("at the primary site, replace"));
}

#[test]
fn trusted_definition_without_special_parts_has_nothing_untried() {
    let mut case = Case::of(&vm("<memoryBacking><locked/></memoryBacking>", "<emulator>/usr/bin/kvm</emulator>"));
    let derived = case.derive();
    assert!(!derived.xml.contains("<locked") && Case::codes(&derived.notes) == [codes::MEMORY_UNLOCKED]);
    case.terms.trusted = true;
    let derived = case.derive();
    assert!(derived.xml.contains("<locked") && derived.notes.is_empty() && derived.untried.is_none());
}

#[test]
fn disk_keeps_writing_through_with_or_without_direct_io() {
    for (driver, direct_io, expected) in [
        ("cache='writethrough' io='threads'", true, [Some("writethrough"), Some("threads")]),
        ("cache='directsync' io='native'", false, [Some("writethrough"), None]),
        ("cache='unsafe' io='io_uring'", true, [None, None]),
    ] {
        let mut case = Case::of(&vm("", &format!("<disk><driver {driver}/><target dev='vda'/></disk>")));
        case.wanted.direct_io = direct_io;
        let domain = Element::domain(&case.derive().xml).unwrap();
        let disk = domain.all("devices/disk")[0];
        assert_eq!(["cache", "io"].map(|name| disk.of_child("driver", name)), expected, "{driver}");
    }
}
