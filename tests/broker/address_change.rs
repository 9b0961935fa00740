//! Changing a host's address takes a configuration change and a restart. A connect command is needed only if all
//! addresses change at once.

use std::net::TcpListener;

use landfall_kit::process::{Cluster, Node, eventually};
use serde_json::Value;

use crate::stage::{LONG, P_CAP, R_CAP, WORK, one_to_one, replicas, text, wait_for_new_points};

/// The initial address of every host.
const OLD: &str = "127.0.0.1:";

/// Changes the address in the node's configuration file to `ip`, while its agent is stopped.
fn readdress(node: &Node, ip: &str) {
    let file = std::fs::read_to_string(node.config_file()).unwrap();
    assert!(file.contains(OLD), "{file}");
    std::fs::write(node.config_file(), file.replace(OLD, &format!("{ip}:"))).unwrap();
}

/// The address that a node announces once it is at `ip`.
fn at(node: &Node, ip: &str) -> String {
    format!("{ip}:{}", node.ports().0.port())
}

fn move_to(node: &Node, ip: &str) {
    assert!(node.end_agent().success());
    readdress(node, ip);
    node.start_and_wait();
}

/// Waits until `node` lists `member` of its cluster, up, at `address`.
fn lists(node: &Node, member: &Node, address: &str) {
    eventually(LONG, &format!("{} to list {} at {address}", node.name(), member.name()), || {
        let status = node.try_cli(["cluster", "status"]).map_err(|failure| failure.to_string())?;
        let members = status["members"].as_array().into_iter().flatten();
        let found = members
            .clone()
            .any(|listed| listed["node"] == member.name() && listed["address"] == address && listed["state"] == "up");
        if found && status["quorate"] == true { Ok(()) } else { Err(status.to_string()) }
    });
}

#[test]
fn primary_finds_a_replica_host_whose_address_changed() {
    let (p, r) = one_to_one();
    let (p1, r1) = (p.first(), r.first());
    wait_for_new_points(r1, WORK);
    move_to(r1, "127.0.0.7");
    lists(r1, r1, &at(r1, "127.0.0.7"));
    wait_for_new_points(r1, WORK);
    eventually(LONG, "the primary to list the new address", || {
        p1.cli(["peer", "list"])[0]["members"][0]["address"] == at(r1, "127.0.0.7").as_str()
    });

    // Both sites move at the same time: neither can call the other.
    for (node, ip) in [(p1, "127.0.0.8"), (r1, "127.0.0.9")] {
        assert!(node.end_agent().success());
        let file = std::fs::read_to_string(node.config_file()).unwrap().replace("127.0.0.7:", OLD);
        std::fs::write(node.config_file(), file).unwrap();
        readdress(node, ip);
    }
    for node in [p1, r1] {
        node.start_and_wait();
    }
    lists(p1, p1, &at(p1, "127.0.0.8"));
    lists(r1, r1, &at(r1, "127.0.0.9"));
    let connect = |cap: &str, address: &str| p1.try_cli(["peer", "connect", cap, address]);
    assert_eq!(connect(P_CAP, &at(r1, "127.0.0.9")).unwrap_err().exit, 4, "a site is not its own peer");
    let own = connect(R_CAP, &at(p1, "127.0.0.8")).unwrap_err();
    assert_eq!((own.exit, own.field.as_deref()), (3, Some("address")), "{own}");
    let peer = connect(R_CAP, &at(r1, "127.0.0.9")).unwrap();
    assert_eq!(peer["members"][0]["address"], at(r1, "127.0.0.9").as_str(), "{peer}");
    wait_for_new_points(r1, WORK);
}

#[test]
fn peer_connect_command_resumes_replication_over_a_new_tcp_port_when_udp_is_blocked() {
    // The command tries this port too, but gets no answer here.
    let Ok(_usual) = TcpListener::bind("127.0.0.44:443") else {
        return landfall_kit::say_skipped("peer connect over TCP", "it needs port 443 of loopback");
    };
    let (p, r) = one_to_one();
    let [p1, r1] = [&p, &r].map(Cluster::first);
    wait_for_new_points(r1, WORK);
    // Use an address on which no other test binds ports.
    let tcp = TcpListener::bind("127.0.0.44:0").unwrap().local_addr().unwrap().to_string();
    for node in [p1, r1] {
        assert!(node.end_agent().success());
        // No datagram arrives: the node listens at another address than it announces.
        let mut file: toml::Table = std::fs::read_to_string(node.config_file()).unwrap().parse().unwrap();
        file.insert("listen".to_owned(), at(node, "127.0.0.45").into());
        if node.name() == r1.name() {
            file.insert("advertise".to_owned(), at(node, "127.0.0.44").into());
            file.insert("tcp_listen".to_owned(), tcp.clone().into());
        }
        std::fs::write(node.config_file(), file.to_string()).unwrap();
    }
    [&p, &r].into_iter().for_each(Cluster::start_agents);
    lists(p1, p1, &p1.address());
    lists(r1, r1, &at(r1, "127.0.0.44"));
    assert_eq!(p1.cli(["peer", "list"])[0]["members"][0]["address"], r1.address());
    p1.cli(["peer", "connect", R_CAP, &tcp]);
    wait_for_new_points(r1, WORK);
    assert_eq!(p1.cli(["vm", "show", WORK])["route"], "tcp");
}

#[test]
fn one_host_can_change_its_ip_address_but_changing_all_requires_a_manual_reconnect() {
    let r = replicas().node("r1").node("r2").witness("rw").start();
    let [r1, r2, rw] = ["r1", "r2", "rw"].map(|name| r.node(name));
    move_to(r2, "127.0.0.7");
    for node in [r1, r2, rw] {
        lists(node, r2, &at(r2, "127.0.0.7"));
    }

    all_move(&r, "127.0.0.8");
    let warning = eventually(LONG, "the command to be named", || {
        let status = r1.try_cli(["cluster", "status"]).map_err(|failure| failure.to_string())?;
        let warnings: Vec<String> = status["warnings"].as_array().into_iter().flatten().map(text).collect();
        let found = warnings.iter().find(|warning| warning.contains("landfall cluster connect ADDRESS")).cloned();
        found.ok_or_else(|| status.to_string())
    });
    assert!(warning.contains("r2") && warning.contains("rw"), "{warning}");
    let itself = r1.try_cli(["cluster", "connect", &at(r1, "127.0.0.8")]).unwrap_err();
    assert_eq!((itself.exit, itself.field.as_deref()), (2, Some("address")), "{itself}");
    let status = r1.cli(["cluster", "connect", &at(r2, "127.0.0.8")]);
    assert_eq!(status["quorate"], Value::Bool(true), "{status}");
    rw.cli(["cluster", "connect", &at(r1, "127.0.0.8")]);
    for node in [r1, r2, rw] {
        for member in [r1, r2, rw] {
            lists(node, member, &at(member, "127.0.0.8"));
        }
    }
    let refused = r1.try_cli(["cluster", "connect", &at(r2, "127.0.0.8")]).unwrap_err();
    assert_eq!((refused.exit, refused.code.as_str()), (3, "already_connected"), "{refused}");
}

fn all_move(r: &Cluster, ip: &str) {
    r.nodes().iter().for_each(Node::kill_agent);
    for node in r.nodes() {
        let file = std::fs::read_to_string(node.config_file()).unwrap().replace("127.0.0.7:", OLD);
        std::fs::write(node.config_file(), file).unwrap();
        readdress(node, ip);
        node.start();
    }
    r.nodes().iter().for_each(Node::wait_ready);
}
