//! Recovery of the service, not only the VM: one rule moves a guest without cloud-init to another subnet, and the
//! example hook scripts check its web page in a drill and update its name in BIND.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use landfall_kit::process::{Cluster, Node, eventually};
use serde_json::json;

use crate::debian::{self, Purpose};
use crate::guest::{PACKAGES, System};
use crate::machine::{Disk, Machine, path, uuid};
use crate::site;
use crate::site::{Host, Site, outcome};
use crate::stage::{LANDFALL, LONG, MAC, P_CAP, R_CAP};
use crate::whole_site::{AGENT, adapter, run_cli, sites, wait_for_output, wait_until_replicating};

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/files/usr/share/doc/landfall/examples/steps");
/// The guest's address at home and at the other site. Flipping the last bit gives the subnet's broadcast address.
const ADDRESSES: [&str; 2] = ["192.168.10.14", "192.168.90.14"];

/// Two sites whose first host is the name server and the client.
struct Scenario<'a> {
    site: &'a Site,
    r: Cluster,
    p: Cluster,
}

impl<'a> Scenario<'a> {
    fn new(site: &'a Site, testing: &str) -> Self {
        let (r, p) = sites(site, testing);
        let (host, folder) = (&site.hosts()[0], site.shared("dns"));
        let zone = "@ 60 SOA ns ns 1 60 60 60 60\n@ 60 NS ns\nns 60 A 10.77.0.1\nwww 60 A 192.168.10.14\n";
        fs::write(folder.join("zone"), zone).unwrap();
        fs::write(folder.join("key"), host.run("tsig-keygen", &["steps"])).unwrap();
        let configuration = format!(
            "options {{ directory \"{}\"; pid-file none; session-keyfile none; recursion no; dnssec-validation no; }};\n\
             controls {{ }}; include \"key\";\n\
             zone example.com {{ type primary; file \"zone\"; notify no; allow-update {{ key steps; }}; }};",
            folder.display()
        );
        fs::write(folder.join("named.conf"), configuration).unwrap();
        let started = host.command("named").args(["-n", "1", "-c", path(&folder.join("named.conf"))]).status();
        assert!(started.unwrap().success());
        host.run("/bin/sh", &["-c", "ip address add 192.168.10.9/29 dev br0; ip address add 192.168.90.9/29 dev br0"]);
        for node in r.nodes().iter().chain(p.nodes()) {
            let steps = node.config_file().with_file_name("steps.d");
            fs::create_dir(&steps).unwrap();
            for name in ["50-dns", "60-web-page"] {
                let text = fs::read_to_string(Path::new(EXAMPLES).join(name)).unwrap();
                let text = text
                    .replace("192.0.2.53", "10.77.0.1")
                    .replace("/etc/landfall/nsupdate.key", path(&folder.join("key")));
                fs::write(steps.join(name), text.replace("home.example.com", P_CAP).replace("away.example.com", R_CAP))
                    .unwrap();
            }
            for file in ["", "50-dns", "60-web-page"] {
                fs::set_permissions(steps.join(file), fs::Permissions::from_mode(0o755)).unwrap();
            }
        }
        Self { site, r, p }
    }

    /// Waits until the guest's name resolves to `address` and a client can fetch the page by that name.
    #[track_caller]
    fn is_reached_at(&self, address: &str) {
        let host = &self.site.hosts()[0];
        let named = eventually(LONG, "an answer", || {
            outcome(host.command("dig").args(["+short", "@10.77.0.1", "www.example.com"]))
        });
        assert!(named.lines().any(|line| line == address), "{named}");
        let fetch = [
            "-fsS",
            "--noproxy",
            "*",
            "-m",
            "3",
            "--resolve",
            &format!("www.example.com:80:{address}"),
            "http://www.example.com/",
        ];
        assert_eq!(eventually(2 * LONG, "the page", || outcome(host.command("curl").args(fetch))), "Maintenance");
    }

    fn protect(&self, count: usize) {
        let (r1, p1) = (self.r.first(), self.p.first());
        self.is_reached_at(ADDRESSES[0]);
        wait_for_output(p1, "site status", |site| site["unprotected"].as_array().unwrap().len() == count);
        run_cli(p1, "site protect");
        run_cli(p1, "vm set web --port 80");
        wait_until_replicating(r1, count);
        run_cli(r1, "network map add 192.168.10.0/24 192.168.90.0/24 --dns 10.77.0.1");
        run_cli(p1, "network map add 192.168.90.0/24 192.168.10.0/24");
        let shown = wait_for_output(r1, "network show web", |shown| shown["adapters"][0]["ipv4"]["source"] == "rule");
        let planned = ["addresses", "gateways", "dns"].map(|list| &shown["adapters"][0]["ipv4"][list]);
        assert_eq!(json!(planned), json!([["192.168.90.14/29"], ["192.168.90.9"], ["10.77.0.1"]]));
    }

    /// The drill fails, because the page is wrong although the port is open. Its test VMs remain.
    fn drill(&self) {
        let r1 = self.r.first();
        assert_eq!(r1.try_cli(["site", "connect", "web", "80"]).unwrap_err().code, "no_drill");
        let answer = r1.call_within(3 * LONG, ["site", "drill", "--keep", "--skip-verify"]);
        let drill = r1.cli(["site", "status", "last"]);
        let web = &drill["vms"][0];
        assert!(
            answer.code == Some(1) && web["proof"].as_str().unwrap().starts_with("port 80, at 192.168.90.14/29"),
            "{answer}{drill}"
        );
        assert_eq!(
            web["fault"]["message"],
            "the hook script '60-web-page' exited with status 1 at vm-ready: the page of web does not say Welcome"
        );
        assert!(r1.call(["site", "report"]).stdout.contains("<pre>the page of web does not say Welcome</pre>"));
        self.is_reached_at(ADDRESSES[0]);
    }

    /// Fails over, reboots the guest, and fails back. Calls `check` after each boot at the other site.
    fn go_away_and_home(&self, check: impl Fn(&Host)) {
        let (r1, p1) = (self.r.first(), self.p.first());
        run_cli(r1, "site cancel");
        p1.lose();
        self.site.hosts()[0].kill_qemu("web");
        run_cli(r1, "site failover Home --yes");
        let night = r1.cli(["site", "status", "last"]);
        assert!(night["vms"][0]["proof"].as_str().unwrap().contains("192.168.90.14/29"), "{night}");
        let host = self.site.hosts().iter().find(|host| night["vms"][0]["node"] == host.name()).unwrap();
        self.is_reached_at(ADDRESSES[1]);
        check(host);
        in_guest(host, "sync");
        host.virsh(&["reset", "web"]);
        self.is_reached_at(ADDRESSES[1]);
        check(host);

        p1.start_and_wait();
        wait_for_output(p1, "site failback --dry-run", |plan| plan["blockers"] == json!([]));
        run_cli(p1, "site failback --yes");
        self.is_reached_at(ADDRESSES[0]);
        assert!(!in_guest(&self.site.hosts()[0], "ip address; ip route; cat /etc/resolv.conf").contains("192.168.90"));
    }
}

/// Runs a script in the guest, and returns its output.
fn in_guest(host: &Host, script: &str) -> String {
    debian::run(host, "web", script)
}

fn can_run(test: &str) -> bool {
    let has_all =
        outcome(Command::new("/bin/sh").args(["-c", "type named && type nsupdate && type jq && type curl"])).is_ok();
    if !has_all {
        landfall_kit::say_skipped(test, "it needs BIND, jq and curl");
    }
    has_all
}

/// Runs `site connect` on `node`, which need not host the test copy.
fn connect(host: &Host, node: &Node) {
    let mut command = host.command(LANDFALL);
    command.env("LANDFALL_SOCKET", node.socket()).args(["site", "connect", "web", "80"]).stdout(Stdio::piped());
    let mut offering = command.spawn().unwrap();
    let address = BufReader::new(offering.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    // More concurrent connections than the agent accepts.
    let fetch =
        format!("for n in $(seq 12); do curl -fsS http://{address}/bin/busybox | md5sum & done | uniq -c; wait");
    let expected = host.run(
        "/bin/sh",
        &["-c", &format!("md5sum <$(find {PACKAGES} -name busybox -type f -path '*bin/*' | head -n 1)")],
    );
    assert_eq!(host.run("/bin/sh", &["-c", &fetch]), format!("12 {expected}"));
    let stranger = ["--reuid=1234", "--regid=1234", "--clear-groups", "curl", "-sS", &format!("http://{address}/")];
    assert!(outcome(host.command("setpriv").args(stranger)).unwrap_err().contains("curl: (5"));
    offering.kill().unwrap();
    offering.wait().unwrap();
    assert_eq!(node.try_cli(["site", "connect", "web", "81"]).unwrap_err().code, "port_closed");
}

/// Once the test copy is off, its loopback port accepts the next connection, which only QEMU's user may make.
fn assert_only_qemu_user_can_connect(site: &Site) {
    let host = site.hosts()[1..].iter().find(|host| !host.domains(&["--uuid"]).is_empty()).unwrap();
    let copy = host.domains(&["--uuid"]).remove(0);
    let described = host.virsh(&["dumpxml", &copy]);
    let port = described.split_once("<source address='127.0.0.1' port='").unwrap().1.split('\'').next().unwrap();
    host.virsh(&["destroy", &copy]);
    let holds = |user: &str, seconds: &str| {
        let (user, listen) = (format!("--reuid={user}"), format!("cat </dev/tcp/127.0.0.1/{port} >/dev/null"));
        let ended = host.command("setpriv").args([&user, "timeout", seconds, "bash", "-c", &listen]).status();
        ended.unwrap().code() == Some(124)
    };
    assert!(!holds("1234", "100") && holds(&host.qemu_uid().to_string(), "2"));
}

#[test]
fn guest_without_cloud_init_gets_http_check_in_dr_drill_and_dns_update_in_a_new_subnet() {
    let test = "the service is back";
    let Some(system) = System::made(test).filter(|system| system.has_agent() && can_run(test)) else { return };
    let Some(site) = site(test, &["p1", "r1", "r2"]) else { return };
    let story = Scenario::new(&site, "minute_ms = 15000");
    let web = Machine::at(&site, &site.hosts()[0], "web");
    let words =
        "landfall.address=192.168.10.14/29 landfall.gateway=192.168.10.9 landfall.seed=no landfall.page=Maintenance";
    web.boot(&system, &[Disk::of("vda", &web.image("vda", "8M"))], &format!("{}{AGENT}", adapter(MAC)), words);
    story.protect(1);
    story.drill();
    site.hosts()[1..].iter().for_each(|host| connect(host, story.r.node(host.name())));

    // The copy keeps its network when the agents restart.
    story.r.nodes().iter().for_each(Node::restart_agent);
    let r1 = story.r.first();
    eventually(LONG, "the copy to answer", || r1.call(["site", "connect", "web", "80", "--", "true"]).code == Some(0));
    assert_only_qemu_user_can_connect(&site);
    story.go_away_and_home(|host| assert!(in_guest(host, "ip route").contains("default via 192.168.90.9")));

    // The request to a hung guest times out, and libvirt then answers other requests again.
    let home = &site.hosts()[0];
    home.virsh(&[
        "qemu-agent-command",
        "web",
        r#"{"execute":"guest-exec","arguments":{"path":"sh","arg":["-c","sleep 1; killall -STOP qemu-ga"]}}"#,
    ]);
    let socket = landfall_vm::attach::service_socket(&site.vm_service_path(home));
    let route = format!("http://localhost/v1/vms/{}/network", uuid("web"));
    eventually(LONG, "the wait for the guest agent to time out", || {
        home.run("curl", &["-sS", "-m", "100", "--unix-socket", path(&socket), &route]).contains("NoAgent")
    });
}

#[test]
fn guest_that_boots_between_replication_cycles_keeps_a_working_guest_agent() {
    let test = "a guest that boots keeps its agent";
    let Some(system) = System::made(test).filter(System::has_agent) else { return };
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let (home, (r, p)) = (&site.hosts()[0], sites(&site, "interval_ms = 100"));
    let web = Machine::at(&site, home, "web");
    web.boot(&system, &[Disk::of("vda", &web.image("vda", "8M"))], AGENT, "");
    wait_for_output(p.first(), "site status", |site| site["unprotected"].as_array().unwrap().len() == 1);
    run_cli(p.first(), "site protect");
    assert_eq!(in_guest(home, "echo here"), "here");
    wait_until_replicating(r.first(), 1);
}

#[test]
fn guests_whose_ip_address_cannot_be_changed_are_reported_before_any_failover() {
    let test = "guests that cannot be given their addresses";
    let Some(system) = System::made(test).filter(System::has_agent) else { return };
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let (home, (r, p)) = (&site.hosts()[0], sites(&site, "minute_ms = 1500"));
    let [old, strict] = ["old", "strict"].map(|name| Machine::at(&site, home, name));
    old.define(&[Disk::of("vda", &old.image("vda", "8M"))], &adapter("52:54:00:aa:bb:02"));
    old.start();
    let words = "landfall.address=192.168.10.14/29 landfall.seed=no landfall.forbids=guest-exec,guest-exec-status";
    strict.boot(&system, &[Disk::of("vda", &strict.image("vda", "8M"))], &format!("{}{AGENT}", adapter(MAC)), words);
    strict.writes_past(0);
    wait_for_output(p.first(), "site status", |site| site["unprotected"].as_array().unwrap().len() == 2);
    run_cli(p.first(), "site protect");
    let r1 = r.first();
    wait_until_replicating(r1, 2);
    let wrong = r1.try_cli("network map add 192.168.10.0/24 192.168.90.0/24 --gateway 192.168.10.9".split(' '));
    assert!(wrong.unwrap_err().message.contains("192.168.10.9"));
    run_cli(r1, "network map add 192.168.10.0/24 192.168.90.0/24 --gateway 192.168.90.1 --gateway 192.168.90.10");
    wait_for_output(r1, "network show strict", |shown| {
        shown["adapters"][0]["ipv4"]["gateways"] == json!(["192.168.90.10"])
    });
    assert!(
        !r1.call(["doctor"]).stdout.contains("no guest agent answers"),
        "doctor warns about a VM that has no planned address change"
    );
    run_cli(r1, "network set old --adapter net0 --ipv4 192.168.90.5/24");
    eventually(LONG, "both findings", || {
        let found = r1.call(["doctor"]).stdout;
        ["no guest agent answers", "refuses guest-exec"]
            .iter()
            .all(|why| found.contains(why))
            .then_some(())
            .ok_or(found)
    });
}

#[test]
fn debian_is_readdressed_under_each_network_manager_without_changing_its_disk() {
    let test = "Debian gets its addresses under each manager";
    let Some(site) = site(test, &["p1", "r1"]).filter(|_| can_run(test)) else { return };
    let story = Scenario::new(&site, "minute_ms = 30000");
    let (home, r1) = (&site.hosts()[0], story.r.first());
    let adapters: String = (1..=4).map(|number| adapter(&format!("52:54:00:aa:bb:0{number}"))).collect();
    debian::start(&Machine::at(&site, home, "web"), Purpose::Web, &adapters);
    let configuration =
        "cat /etc/network/interfaces /etc/netplan/* /etc/NetworkManager/system-connections/* /etc/resolv.conf";
    let before = in_guest(home, &format!("systemctl is-system-running --wait >/dev/null; {configuration}"));
    story.protect(1);
    run_cli(r1, "network map add fd00:10::/48 fd00:90::/48");
    run_cli(r1, "network set web --adapter net3 --ipv4 192.168.91.5/26");
    run_cli(r1, "network show web");
    story.drill();
    story.go_away_and_home(|host| {
        let look = "ip -o address; ip route; ip -6 route; ip link; cat /etc/resolv.conf";
        let wanted = [
            "eth0    inet 192.168.90.14/29",
            "eth0    inet6 fd00:90::14/64",
            "default via 192.168.90.9 dev eth0",
            "default via fd00:90::1 dev eth0",
            "eth1    inet 192.168.90.22/29",
            "eth1    inet6 fd00:90:0:1::22/64",
            "default via 192.168.90.17 dev eth1",
            "default via fd00:90:0:1::1 dev eth1",
            "mtu 1400",
            "eth2    inet 192.168.90.30/29",
            "eth2    inet6 fd00:90:0:2::30/64",
            "default via 192.168.90.25 dev eth2",
            "default via fd00:90:0:2::1 dev eth2",
            "eth3    inet 192.168.91.5/26",
            "nameserver 10.77.0.1\nsearch example.com",
        ];
        let has_all = || {
            let has = in_guest(host, look);
            let is_right =
                wanted.iter().all(|one| has.contains(one)) && !has.contains("192.168.10") && !has.contains("fd00:10");
            is_right.then_some(()).ok_or(has)
        };
        eventually(LONG, "all addresses", has_all);
        in_guest(
            host,
            "systemctl restart systemd-networkd NetworkManager; networkctl reconfigure eth1; nmcli connection up eth2",
        );
        eventually(LONG, "them to stay", has_all);
        assert_eq!(in_guest(host, "cat /proc/[0-9]*/comm 2>/dev/null | grep -c dhclient"), "0");
    });
    assert_eq!(in_guest(home, configuration), before);
}
