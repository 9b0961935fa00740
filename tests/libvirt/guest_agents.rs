//! Landfall does not disturb a guest or its agent, and reports when it cannot get what it needs from them.
//!
//! These tests run neither Windows nor Red Hat's policy. The small Linux guest imitates their documented responses.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use landfall_kit::process::{Cluster, Node, eventually};
use serde_json::{Value, json};

use crate::debian::run;
use crate::guest::System;
use crate::machine::{Disk, Machine};
use crate::site;
use crate::site::{Host, Site, outcome};
use crate::stage::{LONG, MAC, reading};
use crate::trap::Trap;
use crate::whole_site::{AGENT, adapter, run_cli, sites, wait_for_output, wait_until_replicating};

/// Starts an idle guest with a guest agent and a raw disk.
fn idle_guest<'a>(site: &Site, host: &'a Host, system: &System, name: &str, devices: &str) -> Machine<'a> {
    let machine = Machine::at(site, host, name);
    let file = machine.folder.join("files.raw");
    outcome(Command::new("mkfs.ext4").arg(&file).arg("16M")).unwrap();
    let disk = Disk { target: "vda", format: "raw", file: &file, further: "<serial>files</serial>" };
    machine.boot(system, &[disk], &format!("{devices}{AGENT}"), "landfall.address=192.168.10.14/24 landfall.seed=no");
    eventually(LONG, "the guest's agent", || host.try_virsh(&["guestinfo", name, "--os"]));
    machine
}

fn protect(r: &Cluster, p: &Cluster, count: usize) {
    wait_for_output(p.first(), "site protect", |done| done["replicated"] == count);
    wait_until_replicating(r.first(), count);
}

#[track_caller]
fn doctor_says(node: &Node, words: &str) {
    eventually(LONG, words, || {
        let said = node.call(["doctor"]).stdout;
        if said.contains(words) { Ok(()) } else { Err(said) }
    });
}

#[test]
fn vm_with_qemu_guest_agent_shuts_down_without_libvirt_delay_or_full_disk_read() {
    shut_down("the shutdown of a guest with an agent", 1);
}

#[test]
fn twenty_guests_shut_down_faster_than_one_libvirt_job_timeout() {
    shut_down("the shutdown of twenty guests", 20);
}

fn shut_down(test: &str, count: usize) {
    let Some(system) = System::made(test).filter(System::has_agent) else { return };
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], sites(&site, &format!("interval_ms = {}", 1000 * count)));
    let names: Vec<String> = (0..count).map(|number| format!("vm{number}")).collect();
    names.iter().for_each(|name| drop(idle_guest(&site, host, &system, name, "")));
    protect(&r, &p, count);
    let p1 = p.first();
    let shown = |name: &String, is_so: &dyn Fn(&Value) -> bool| wait_for_output(p1, &format!("vm show {name}"), is_so);
    let is_tracked = |shown: &Value| reading(shown, "vda").is_some_and(|(is_tracked, _)| is_tracked);
    let before: Vec<Value> =
        names.iter().map(|name| shown(name, &is_tracked)["reading"]["read_whole"].clone()).collect();

    let begun = Instant::now();
    std::thread::scope(|scope| {
        for name in &names {
            scope.spawn(move || p1.cli(["vm", "stop", name]));
        }
    });
    eventually(LONG, "all to be off", || host.virsh(&["list", "--name"]).is_empty());
    println!("{count} guests were off after {:?}", begun.elapsed());
    let log = fs::read_to_string(host.folder().join("libvirtd.log")).unwrap();
    assert!(!log.contains("Cannot start job") && begun.elapsed() < Duration::from_secs(30), "{log}");
    for (name, before) in names.iter().zip(before) {
        assert_eq!(shown(name, &|shown| shown["consistency"] == "off")["reading"]["read_whole"], before, "{name}");
    }
}

#[test]
fn guest_agent_started_during_a_backup_job_is_reported_unreachable_until_libvirtd_restarts() {
    let test = "a guest agent that libvirt loses";
    let Some(system) = System::made(test).filter(System::has_agent) else { return };
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], sites(&site, "interval_ms = 1000"));
    idle_guest(&site, host, &system, "web", "");
    protect(&r, &p, 1);
    // The agent exits now, and restarts once the guest gets an adapter. The writes make each cycle start a job.
    let script = "killall qemu-ga; until [ -e /sys/class/net/eth0 ]; do date >/files/now; sync; sleep 1; done; \
                  exec qemu-ga -m virtio-serial -p /dev/vport* -f /run/qemu-ga.pid";
    run_cli(p.first(), "vm pause web");
    wait_for_output(p.first(), "vm show web", |shown| shown["activity"] == "paused");
    run(host, "web", &format!("(sleep 2; {script}) >/dev/null 2>&1 &"));
    eventually(LONG, "the agent to end", || host.virsh(&["dumpxml", "web"]).contains("state='disconnected'"));
    let trap = Trap::set(host, "backup-begin");
    run_cli(p.first(), "vm resume web");
    let trap = trap.wait_until_hit();
    host.virsh(&["qemu-monitor-command", "web", "--hmp", "device_add virtio-net-pci,romfile="]);
    let log = host.folder().join("libvirtd.log");
    eventually(LONG, "libvirt to time out", || fs::read_to_string(&log).unwrap().contains("Cannot start job"));
    drop(trap);
    doctor_says(p.first(), "libvirt has not noticed it");

    host.restart_daemon();
    eventually(LONG, "the agent", || host.try_virsh(&["guestinfo", "web", "--os"]));
    eventually(LONG, "the finding to go", || !p.first().call(["doctor"]).stdout.contains("libvirt has not noticed it"));
}

#[test]
fn guest_ips_are_polled_only_with_a_subnet_mapping_and_empty_replies_are_ignored() {
    let test = "the script that reads addresses";
    let Some(system) = System::made(test).filter(System::has_agent) else { return };
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], sites(&site, "interval_ms = 1000\npoint_interval_ms = 0\nminute_ms = 50"));
    idle_guest(&site, host, &system, "web", &adapter(MAC));
    // A shell that counts the scripts on its input, and may not run `ip`.
    let shell = r#"#!/bin/busybox sh
[ $# = 0 ] || exec busybox sh "$@"
echo >>/tmp/asked
{ echo "ip() { return 126; }"; cat; } | busybox sh"#;
    run(host, "web", &format!("echo '{shell}' >/bin/new; chmod +x /bin/new; mv /bin/new /bin/sh"));
    let asked = || run(host, "web", "cat /tmp/asked 2>/dev/null | wc -l").parse::<u32>().unwrap();
    protect(&r, &p, 1);
    let cycles =
        || r.first().cli(["point", "list", "web"]).as_array().unwrap().last().unwrap()["point"].as_u64().unwrap();
    let after_cycles = |count| {
        let first = cycles();
        eventually(LONG, "more cycles", || cycles() >= first + count);
    };
    eventually(LONG, "six answers", || asked() >= 6);
    // Until the recovery site reports that it has no rule, the guest is queried as if there were one.
    after_cycles(5);
    let settled = asked();
    after_cycles(8);
    assert_eq!(asked(), settled);

    run_cli(r.first(), "network map add 192.168.10.0/24 192.168.90.0/24");
    wait_for_output(r.first(), "network show web", |shown| {
        shown["adapters"][0]["ipv4"]["addresses"] == json!(["192.168.90.14/24"])
    });
    doctor_says(r.first(), "guest-exec");
    eventually(LONG, "the guest to be asked again", || asked() > settled);
}

#[test]
fn windows_guest_gets_static_ip_and_dns_through_the_guest_agent_unless_it_uses_dhcp() {
    let test = "a guest that answers like Windows";
    let Some(system) = System::made(test).filter(System::has_agent) else { return };
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], sites(&site, "interval_ms = 1000"));
    idle_guest(&site, host, &system, "web", &adapter(MAC));
    let programs = format!(
        r#"mkdir -p /etc; echo ID=mswindows >/etc/os-release; echo {} >/tmp/leasing; touch /tmp/calls
        printf '#!/bin/sh\ncase $4 in Get-*) cat /tmp/leasing ;; *) echo "$4" | head -n 1 >>/tmp/calls ;; esac' >/bin/powershell.exe
        printf '#!/bin/sh\necho "$*" >>/tmp/calls; ip address add ${{7#*=}} dev $5' >/bin/netsh.exe; chmod +x /bin/*.exe"#,
        MAC.to_uppercase()
    );
    run(host, "web", &programs);
    // A French Windows has such a name, which virsh's tables would escape.
    run(host, "web", r#"ip link set eth0 down; ip link set eth0 name "$(printf 'r\303\251seau')" up"#);
    let system = "<libosinfo><os id='http://microsoft.com/win/2k22'/></libosinfo>";
    let uri = "http://libosinfo.org/xmlns/libvirt/domain/1.0";
    host.virsh(&["metadata", "web", uri, "--key", "libosinfo", "--set", system, "--live", "--config"]);
    protect(&r, &p, 1);
    doctor_says(p.first(), "the VM has no <genid>");

    let planned = json!({MAC: {"addresses": ["192.168.90.14/24"], "gateways": [], "dns": ["192.168.90.53"]}});
    let planned = format!("<addresses away='yes'>{planned}</addresses>");
    eventually(LONG, "its addresses to be planned", || {
        host.try_virsh(&["metadata", "web", "urn:landfall:addresses", "--key", "landfall", "--set", &planned, "--live"])
    });
    doctor_says(p.first(), "uses DHCP");
    assert_eq!(run(host, "web", "cat /tmp/calls; : >/tmp/leasing"), "");

    // A newly started VM service treats every guest as just booted.
    assert!(p.first().kill_with_argument("vm-service") > 0);
    let expected = "$servers = '192.168.90.53'\n\
                    interface ipv4 set address réseau source=static address=192.168.90.14/24 gateway=none store=active";
    eventually(LONG, "both calls", || {
        let calls = run(host, "web", "cat /tmp/calls");
        if calls == expected { Ok(()) } else { Err(calls) }
    });
}
