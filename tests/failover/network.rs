//! The addresses that a guest receives in a test, unplanned and planned failover.
//!
//! The guest prints its `vm.toml` and its cloud-init seed when it starts.

use std::fs;
use std::path::Path;

use landfall_kit::process::{Node, VmFolder, eventually};
use serde_json::Value;

use crate::stage::{LONG, R_CAP, WORK, at_step, failover, goes_on, is, replicated_vm, run_images, workload};

/// Prints what a guest can read of its addresses: the seed's files are plain text within the image.
const READ: &str = "cat vm.toml; echo; echo started as ${LANDFALL_FAILOVER:-primary}; \
    if [ -n \"$LANDFALL_SEED\" ]; then LC_ALL=C tr -cd '[:print:]\\n' < \"$LANDFALL_SEED\"; fi; echo; echo read";

const NONE: [&str; 0] = [];

/// Waits for the guest's `start`th start on `node`, and returns what it printed then.
fn read_by_guest(node: &Node, vm: &str, start: usize) -> String {
    eventually(LONG, &format!("the guest of {vm} to print its configuration"), || {
        let text = fs::read_to_string(node.vm_path().join(vm).join("stdout.log")).map_err(|error| error.to_string())?;
        let starts: Vec<&str> = text.split("\nread\n").collect();
        if starts.len() > start { Ok(starts[start - 1].to_owned()) } else { Err(text) }
    })
}

fn assert_contains_all(text: &str, expected: &[&str]) {
    for line in expected {
        assert!(text.contains(line), "{line} in\n{text}");
    }
}

fn instance(text: &str) -> String {
    let id = text.split("instance-id: \"").nth(1).and_then(|rest| rest.split('"').next());
    id.unwrap_or_else(|| panic!("no instance id in\n{text}")).to_owned()
}

fn vm_file(node: &Node, vm: &str) -> toml::Table {
    let text = fs::read_to_string(node.vm_path().join(vm).join("vm.toml")).unwrap();
    text.parse().unwrap_or_else(|error| panic!("{error}:\n{text}"))
}

fn texts(file: &toml::Table, adapter: usize, key: &str) -> Vec<String> {
    let list = file["adapter"][adapter].get(key).and_then(|list| list.as_array());
    list.into_iter().flatten().map(|text| text.as_str().unwrap().to_owned()).collect()
}

fn network(node: &Node, arguments: &[&str]) -> Value {
    node.cli(["network"].into_iter().chain(arguments.iter().copied()))
}

fn vm() -> VmFolder {
    workload(READ)
        .adapter_list("addresses", &["10.1.7.5/24", "fd00:1::5/64"])
        .adapter_list("gateways", &["10.1.7.1"])
        .adapter_list("dns", &["10.1.0.53", "192.0.2.53"])
        .adapter("backup", "legacy", "52:54:00:aa:bb:02")
}

#[test]
fn each_failover_gives_the_guest_the_addresses_configured_at_its_start() {
    let vm = vm();
    let uuid = vm.uuid().to_string();
    let (r, p, folder) = replicated_vm(&["r1"], &vm);
    let (r1, p1) = (r.first(), p.first());
    let shown = network(r1, &["show", WORK]);
    assert_eq!(shown["adapters"][0]["ipv4"]["source"], "primary", "{shown}");
    assert_eq!(shown["warnings"].as_array().unwrap().len(), 2, "two families are static: {shown}");
    network(r1, &["map", "add", "10.1.0.0/16", "10.9.0.0/16"]);
    network(r1, &["map", "add", "10.1.200.0/24", "192.0.2.0/24", "--peer", p.cap()]);
    let shown = network(r1, &["set", WORK, "--adapter", "52:54:00:AA:BB:01", "--ipv6", "fd00:9::77/64"]);
    let [ipv4, ipv6] = ["ipv4", "ipv6"].map(|family| &shown["adapters"][0][family]);
    assert_eq!((&ipv4["source"], &ipv4["addresses"][0]), (&"rule".into(), &"10.9.7.5/24".into()), "{shown}");
    assert_eq!((&ipv6["source"], &ipv6["addresses"][0]), (&"setting".into(), &"fd00:9::77/64".into()), "{shown}");
    let plan = failover(r1, &["test", WORK, "--dry-run"]).unwrap();
    assert!(plan["steps"].to_string().contains("adapter 'eth0' with 10.9.7.5/24, by a subnet rule"), "{plan}");

    // A test failover gets the same addresses and its own instance ID, and leaves nothing behind.
    let begun = failover(r1, &["test", WORK, "--timeout", "50s"]).unwrap();
    let test_uuid = begun["run_vm"].as_str().unwrap().to_owned();
    let test = read_by_guest(r1, &test_uuid, 1);
    let told = [
        "started as test",
        "connected = false",
        "macaddress: \"52:54:00:aa:bb:01\"",
        "\"10.9.7.5/24\"",
        "via: \"10.9.7.1\"",
        "\"10.9.0.53\"",
        "\"192.0.2.53\"",
        "\"fd00:9::77/64\"",
        "ssh_deletekeys: false",
    ];
    assert_contains_all(&test, &told);
    failover(r1, &["test", WORK, "--stop", "--timeout", "50s"]).unwrap();
    assert!(run_images(r1, "test").is_empty());
    assert!(!r1.vm_path().join(&test_uuid).exists());

    // An unplanned failover.
    p1.lose();
    failover(r1, &["unplanned", WORK, "--yes", "--timeout", "50s"]).unwrap();
    let real = read_by_guest(r1, &uuid, 1);
    assert_contains_all(&real, &[&["started as real", "role = \"failed_over\""], &told[2..]].concat());
    assert_ne!(instance(&real), instance(&test));
    let file = vm_file(r1, &uuid);
    assert_eq!(texts(&file, 0, "addresses"), ["10.9.7.5/24", "fd00:9::77/64"]);
    assert_eq!(texts(&file, 1, "addresses"), NONE, "a legacy adapter keeps the primary's settings");
    let seed = file["seed"]["path"].as_str().unwrap().to_owned();
    assert!(Path::new(&seed).starts_with(r1.storage_path()), "{seed}");

    // A new setting applies to the next failover. The running VM is unchanged, even after an agent restart.
    let before = fs::read(&seed).unwrap();
    network(r1, &["set", WORK, "--adapter", "eth0", "--ipv4", "10.7.0.5/24", "--gateway", "10.7.0.1"]);
    r1.restart_agent();
    at_step(r1, "running");
    assert_eq!((vm_file(r1, &uuid), fs::read(&seed).unwrap()), (file, before));

    failover(r1, &["cancel", WORK, "--yes", "--timeout", "50s"]).unwrap();
    let file = vm_file(r1, &uuid);
    assert_eq!(texts(&file, 0, "addresses"), ["10.1.7.5/24", "fd00:1::5/64"], "it is the replica of the primary again");
    assert!(!file.contains_key("seed") && !Path::new(&seed).exists());

    // The original VM never got a seed. It is off now, because its process died with the host.
    p1.start_and_wait();
    assert!(!fs::read_to_string(folder.join("stdout.log")).unwrap().contains("instance-id"), "no seed at home");
    goes_on(r1);
    network(r1, &["clear", WORK, "--adapter", "eth0", "--ipv6"]);
    failover(p1, &["planned", WORK, "--yes", "--timeout", "55s"]).unwrap();
    at_step(r1, "running");
    let planned = read_by_guest(r1, &uuid, 2);
    assert_contains_all(&planned, &["\"10.7.0.5/24\"", "via: \"10.7.0.1\"", "\"fd00:1::5/64\""]);
    assert!(!planned.contains("10.9.7.5"), "{planned}");
    assert!(![instance(&test), instance(&real)].contains(&instance(&planned)));
}

/// Reverses the replication of a VM that has failed over from `from` to `to`.
fn replicated_back(from: &Node, to: &Node) {
    failover(to, &["reverse", WORK, "--timeout", "55s"]).unwrap();
    is(to, "primary");
    is(from, "replica");
    goes_on(from);
}

#[test]
fn failback_restores_the_guests_original_addresses() {
    let vm =
        workload(READ).adapter_list("addresses", &["10.1.7.5/24"]).adapter("eth1", "synthetic", "52:54:00:aa:bb:02");
    let uuid = vm.uuid().to_string();
    let (r, p, _) = replicated_vm(&["r1"], &vm);
    let (r1, p1) = (r.first(), p.first());
    p1.accept_replicas_from(R_CAP);
    network(r1, &["set", WORK, "--adapter", "eth0", "--ipv4", "10.9.7.5/24", "--gateway", "10.9.7.1"]);
    network(r1, &["set", WORK, "--adapter", "eth1", "--ipv4", "10.9.8.5/24"]);
    let shown = network(p1, &["show", WORK]);
    assert_eq!(shown["adapters"][0]["ipv4"]["source"], "home", "{shown}");
    failover(p1, &["planned", WORK, "--yes", "--timeout", "55s"]).unwrap();
    at_step(r1, "running");
    assert_contains_all(&read_by_guest(r1, &uuid, 1), &["\"10.9.7.5/24\"", "\"10.9.8.5/24\""]);
    replicated_back(p1, r1);
    let shown = eventually(LONG, "the adapters of the other site", || {
        let shown = network(p1, &["show", WORK]);
        if shown["adapters"][1]["now"]["addresses"][0] == "10.9.8.5/24" { Ok(shown) } else { Err(shown.to_string()) }
    });
    let first = &shown["adapters"][0]["ipv4"];
    assert_eq!((&first["source"], &first["addresses"][0]), (&"home".into(), &"10.1.7.5/24".into()), "{shown}");

    failover(r1, &["planned", WORK, "--yes", "--timeout", "55s"]).unwrap();
    at_step(p1, "running");
    let home = read_by_guest(p1, &uuid, 1);
    assert_contains_all(&home, &["started as real", "\"10.1.7.5/24\"", "dhcp4: true"]);
    assert!(!home.contains("10.9."), "nothing of the other site: {home}");
    let file = vm_file(p1, &uuid);
    assert_eq!((texts(&file, 0, "addresses"), texts(&file, 1, "addresses")), (vec!["10.1.7.5/24".to_owned()], vec![]));
    assert!(Path::new(file["seed"]["path"].as_str().unwrap()).exists());

    // A second failover uses the other site's addresses again.
    replicated_back(r1, p1);
    failover(p1, &["planned", WORK, "--yes", "--timeout", "55s"]).unwrap();
    at_step(r1, "running");
    assert_eq!(texts(&vm_file(r1, &uuid), 0, "addresses"), ["10.9.7.5/24"]);
}

#[test]
fn guest_without_failover_addresses_keeps_its_own_and_gets_no_cloud_init_seed() {
    let vm = vm();
    let uuid = vm.uuid().to_string();
    let (r, p, _) = replicated_vm(&["r1"], &vm);
    let (r1, p1) = (r.first(), p.first());
    // Addresses set at the primary site apply only to a failback.
    network(p1, &["set", WORK, "--adapter", "eth0", "--ipv4", "10.1.7.99/24"]);
    network(r1, &["set", WORK, "--adapter", "eth0", "--ipv4", "10.9.7.5/24"]);
    network(r1, &["clear", WORK, "--adapter", "eth0"]);
    p1.lose();
    failover(r1, &["unplanned", WORK, "--yes", "--timeout", "50s"]).unwrap();
    let read = read_by_guest(r1, &uuid, 1);
    assert_contains_all(&read, &["started as real", "addresses = [\"10.1.7.5/24\", \"fd00:1::5/64\"]"]);
    assert!(!read.contains("instance-id") && !vm_file(r1, &uuid).contains_key("seed"), "{read}");
}
