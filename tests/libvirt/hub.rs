//! A replica site that serves two primary sites, whose VMs and networks have the same names.

use landfall_kit::process::{Node, eventually, pair_and_enable};

use crate::machine::{Disk, Machine, path, uuid, xml};
use crate::site;
use crate::site::Host;
use crate::stage::{LONG, MAIL, P_CAP, R_CAP, cluster, wait_until_listed};

const Q_CAP: &str = "q-broker-cap.contoso.test";

fn says(node: &Node, command: &str, words: &str) {
    eventually(LONG, &format!("`{command}` at {} to say {words:?}", node.name()), || {
        let said = node.call(command.split(' ')).stdout;
        let line = Vec::from_iter(said.split_whitespace()).join(" ");
        if line.contains(words) { Ok(()) } else { Err(said) }
    });
}

fn guests_on(host: &Host, bridge: &str) -> usize {
    host.run("ip", &["-o", "link", "show", "master", bridge]).matches(": vnet").count()
}

#[test]
fn vms_of_two_sites_never_meet_on_one_bridge_of_the_hub() {
    let Some(site) = site("two sites fail over to one hub", &["p1", "q1", "r1"]) else { return };
    let [first, second, hub] = site.hosts() else { panic!("three hosts") };
    hub.run("ip", &["link", "add", "br10", "up", "type", "bridge"]);
    let r = cluster(&site, "Hub", R_CAP, "r");
    let tenants = [(first, "Acme", P_CAP, "p"), (second, "Bakery", Q_CAP, "q")].map(|(host, name, cap, prefix)| {
        let machine = Machine::at(&site, host, name);
        let adapter = "<interface type='bridge'><source bridge='br0'/><model type='virtio'/></interface>";
        let described = xml(MAIL, &[Disk::of("vda", &machine.image("vda", "8M"))], adapter);
        let described = described.replace(&uuid(MAIL).to_string(), &uuid(name).to_string());
        host.virsh(&["define", path(&machine.file("domain.xml", &described))]);
        let tenant = cluster(&site, name, cap, prefix);
        pair_and_enable(&tenant, &r);
        wait_until_listed(tenant.first());
        tenant.first().cli(["vm", "enable", MAIL, "--to", R_CAP, "--frequency", "30", "--timeout", "2m"]);
        r.first().wait_for(LONG, "the VM's profile", ["site", "status"], |status| {
            status["peers"].as_array().unwrap().iter().all(|peer| peer["memory"][0]["needed_bytes"].is_u64())
        });
        tenant
    });
    let (r1, [acme, bakery]) = (r.first(), tenants.each_ref().map(|tenant| tenant.first()));
    says(r1, "doctor", &format!("authorization add {P_CAP} --networks"));
    says(r1, "doctor", "which another site had first");
    says(bakery, &format!("failover planned {MAIL} --dry-run"), "another site's VMs use network 'br0'");

    let fail_over = |node: &Node| node.try_cli(["failover", "planned", MAIL, "--yes", "--timeout", "2m"]);
    for tenant in [acme, bakery] {
        eventually(LONG, "the planned failover", || fail_over(tenant));
    }
    assert_eq!((hub.domains(&[]).len(), guests_on(hub, "br0")), (2, 1));

    r1.cli(["failover", "cancel", &format!("Bakery/{MAIL}"), "--yes", "--timeout", "2m"]);
    r1.cli(["authorization", "add", "Bakery", "--networks", "br0=br10"]);
    eventually(LONG, "the second failover", || fail_over(bakery));
    assert_eq!(["br0", "br10"].map(|bridge| guests_on(hub, bridge)), [1, 1]);
}
