//! Failover and failback of a branch site behind NAT with random ports and no port forwarding, over UDP and TCP.

use std::process::Command;

use landfall_kit::process::{Cluster, ClusterBuilder, Node, NodeSpec, VmFolder, eventually, pair};
use landfall_kit::say_skipped;
use serde_json::Value;

use crate::net::{CLIENTS, Net, OWN};
use crate::{LANDFALL, LONG, can_run};

const VM: &str = "web";
const ROUTER: &str = "nat";

/// The cluster network serves as the branch's LAN, and the client network as the Internet. `passes` are the router's
/// forwarding rules.
fn behind_a_router(test: &str, hub: &[&str], passes: &str) -> Option<Net> {
    if !can_run(test) {
        return None;
    }
    let net = Net::new(&[&["b1", ROUTER], hub].concat());
    net.remove("b1", CLIENTS);
    hub.iter().for_each(|node| net.remove(node, OWN));
    net.ip("b1", &["route", "add", "default", "via", &net.address(ROUTER)]);
    net.set_kernel(ROUTER, "net/ipv4/ip_forward", "1");
    let rules = format!(
        "table ip router {{
            chain leaving {{ type nat hook postrouting priority 100; oifname {CLIENTS} masquerade random; }}
            chain own {{ type filter hook input priority 0; iifname {CLIENTS} drop; }}
            chain passing {{ type filter hook forward priority 0; policy drop; ct state established accept; {passes}; }}
        }}"
    );
    let set = Command::new("ip").args(["netns", "exec", &net.of(ROUTER), "nft", &rules]).output().unwrap();
    if !set.status.success() {
        say_skipped(test, &format!("it needs nftables with NAT: {}", String::from_utf8_lossy(&set.stderr)));
    }
    set.status.success().then_some(net)
}

fn spec(net: &Net, node: &str, keys: toml::Table) -> NodeSpec {
    let mut spec = NodeSpec::new(node);
    spec.within = ["ip", "netns", "exec", &net.of(node)].map(str::to_owned).to_vec();
    spec.config = toml::toml! { listen = "0.0.0.0:7443" testing = { interval_ms = 500 } };
    spec.config.extend(keys);
    spec
}

fn hub() -> ClusterBuilder {
    Cluster::of(LANDFALL, "Hub", "hub.example.test")
}

fn until(node: &Node, what: &str, command: &[&str], holds: impl Fn(&Value) -> bool) -> Value {
    eventually(LONG, &format!("{what} at {}", node.name()), || {
        let shown = serde_json::from_str(&node.call([command, &["-o", "json"]].concat()).stdout).unwrap_or_default();
        if holds(&shown) { Ok(shown) } else { Err(shown.to_string()) }
    })
}

/// Pairs, replicates, fails the VM over to the hub, and fails it back. `routes` are the sender's routes in each
/// direction.
fn fail_over_and_back(branch: &Cluster, hub: &Cluster, routes: [&str; 2]) {
    let (b1, h1, show) = (branch.first(), hub.first(), ["vm", "show", VM]);
    pair(branch, hub);
    for (node, other) in [(b1, hub), (h1, branch)] {
        node.cli(["settings", "set", "replication_enabled=true", "copies=1"]);
        node.authorize(other.cap());
    }
    let guest = vec![LANDFALL, "guest", "write", "--offset", "1048576", "--length", "131072", "--disk", "vda.raw"];
    VmFolder::new(VM).disk("vda", 4 << 20, 1).command(guest).create_in(&b1.vm_path()).unwrap();
    until(b1, "the VM to run", &show, |vm| vm["vm_state"] == "running");
    b1.cli(["vm", "enable", VM, "--to", hub.cap(), "--frequency", "30", "--timeout", "55s"]);
    for (node, route) in [b1, h1].into_iter().zip(routes) {
        let uses = |report: &Value| {
            report["routes"].as_array().is_some_and(|all| all.iter().any(|line| line["route"] == route))
        };
        until(node, "doctor to report no findings", &["doctor"], |report| report["level"] == "ok" && uses(report));
    }
    for ([from, to], route) in [[b1, h1], [h1, b1]].into_iter().zip(routes) {
        until(from, "replication", &show, |vm| vm["state"] == "replicating" && vm["route"] == route);
        from.cli(["failover", "planned", VM, "--yes", "--timeout", "55s"]);
        to.cli(["failover", "reverse", VM, "--timeout", "55s"]);
    }
    assert_eq!(b1.cli(show)["vm_state"], "running");
}

#[test]
fn site_behind_nat_finds_its_peer_by_name_fails_back_and_learns_of_a_new_host() {
    let Some(net) = behind_a_router("a branch behind NAT", &["h1", "h2"], "meta l4proto udp accept") else { return };
    // Both sites use one subnet, and the hub's first node has the address of the branch's.
    let [inner, other] = [net.address("b1"), "10.77.0.99".to_owned()];
    let hub_spec = |node: &str, address: &str, outside: String| {
        net.ip(node, &["addr", "add", &format!("{address}/24"), "dev", CLIENTS]);
        let advertise = format!("{address}:7443");
        spec(&net, node, toml::toml! { advertise = advertise outside = outside })
    };
    let h1 = hub_spec("h1", &inner, "hub.example.test:7443".to_owned());
    let hub = hub().spec(h1).spec(hub_spec("h2", &other, format!("{}:7443", net.client_address("h2")))).create();
    let hosts = hub.folder().join("hosts");
    std::fs::write(&hosts, format!("{} hub.example.test\n", net.client_address("h1"))).unwrap();
    let advertise = format!("{inner}:7443");
    let mut b1 = spec(&net, "b1", toml::toml! { advertise = advertise });
    b1.within.extend(
        ["sh", "-c", r#"mount --bind "$0" /etc/hosts && exec "$@""#, hosts.to_str().unwrap()].map(str::to_owned),
    );
    let branch = Cluster::of(LANDFALL, "Branch", "branch.example.test").spec(b1).start();
    hub.start_agents();
    let (h1, h2) = (hub.first(), hub.node("h2"));
    hub.init_first();
    fail_over_and_back(&branch, &hub, ["outside", "heard"]);

    h2.join_through(h1);
    until(branch.first(), "the new host", &["peer", "list"], |peers| peers[0]["members"][1]["outside"].is_string());
    let is_heard = |line: &&Value| line["from"] == "h2" && line["route"] == "heard";
    until(h2, "both ports of the branch", &["doctor"], |report| {
        report["routes"].as_array().is_some_and(|all| all.iter().filter(is_heard).count() == 2)
    });
}

#[test]
fn site_limited_to_outbound_tcp_443_fails_over_and_back() {
    let Some(net) = behind_a_router("only TCP 443", &["h1"], "tcp dport 443 accept") else { return };
    let [inner, public] = [net.address("b1"), net.client_address("h1")].map(|address| format!("{address}:7443"));
    let hub = hub().spec(spec(&net, "h1", toml::toml! { advertise = public tcp_listen = "0.0.0.0:443" })).start();
    let b1 = spec(&net, "b1", toml::toml! { advertise = inner });
    fail_over_and_back(&Cluster::of(LANDFALL, "Branch", "branch.example.test").spec(b1).start(), &hub, ["tcp", "tcp"]);
}
