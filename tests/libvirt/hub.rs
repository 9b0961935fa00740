//! A replica site that serves three primary sites, whose VMs and networks have the same names. Bakery has a disaster,
//! Clinic exceeds its quota, and Acme leaves.

use std::fs;

use landfall_kit::process::{Cluster, Node, eventually, pair_and_enable};
use serde_json::json;

use crate::machine::{Disk, Machine, path, uuid, xml};
use crate::oracle::MIB;
use crate::site;
use crate::site::{Host, Site};
use crate::stage::{LONG, MAIL, P_CAP, R_CAP, allow_return, cluster_builder, wait_until_listed};
use crate::whole_site::{run_cli, wait_for_output};

/// Makes a point each second, and shortens a run's wait for a guest that never answers from five minutes to one.
const TESTING: &str = "interval_ms = 1000\npoint_interval_ms = 0\nminute_ms = 12000";
/// The number of recovery points that each VM retains in addition to its newest.
const RETAINED: usize = 3;

struct Hub<'a> {
    host: &'a Host,
    cluster: Cluster,
}

/// A primary site. Its one VM is named `mail`, and is on `br0`.
struct Tenant<'a> {
    name: &'static str,
    machine: Machine<'a>,
    cluster: Cluster,
}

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

fn wait_for_guests(host: &Host, count: usize) {
    eventually(LONG, &format!("{count} guests on {}", host.name()), || {
        let running = host.domains(&["--name"]);
        if running.len() == count { Ok(()) } else { Err(running.join(", ")) }
    });
}

impl<'a> Tenant<'a> {
    /// Founds a site on `host`, and replicates its VM to `hub`. The VM is off.
    fn join(site: &Site, host: &'a Host, (name, cap): (&'static str, &str), hub: &Hub<'_>) -> Self {
        let machine = Machine { host, name: MAIL.to_owned(), folder: site.shared(name) };
        let disk = machine.image("vda", "8M");
        host.run("qemu-io", &["-c", &format!("write -P {} 0 4M", name.as_bytes()[0]), path(&disk)]);
        let adapter = "<interface type='bridge'><source bridge='br0'/><model type='virtio'/></interface>";
        let described = xml(MAIL, &[Disk::of("vda", &disk)], adapter).replace(&uuid(MAIL), &uuid(name));
        host.virsh(&["define", path(&machine.file("domain.xml", &described))]);
        let cluster = cluster_builder(site, name, cap, host.name()).with_testing(TESTING).start();
        pair_and_enable(&cluster, &hub.cluster);
        wait_until_listed(cluster.first());
        let options = format!("--frequency 30 --recovery-points {RETAINED} --timeout 2m");
        run_cli(cluster.first(), &format!("vm enable {MAIL} --to {R_CAP} {options}"));
        hub.node().wait_for(LONG, "the VM's profile", ["site", "status"], |status| {
            status["peers"].as_array().unwrap().iter().all(|peer| peer["memory"][0]["needed_bytes"].is_u64())
        });
        Self { name, machine, cluster }
    }

    fn node(&self) -> &Node {
        self.cluster.first()
    }

    /// The name of its VM at the hub.
    fn vm(&self) -> String {
        format!("{}/{MAIL}", self.name)
    }

    /// Moves its VM to the hub. The VM must be off, because it ignores the power button.
    fn fail_over(&self) {
        eventually(LONG, "the planned failover", || {
            self.node().try_cli(["failover", "planned", MAIL, "--yes", "--timeout", "2m"])
        });
    }

    /// Starts its VM, which a cancelled failover may still bar.
    fn start(&self) {
        let host = self.machine.host;
        eventually(LONG, "the VM to run at home", || match host.domains(&["--name"]).pop() {
            Some(running) => Ok(running),
            None => host.try_virsh(&["start", MAIL, "--paused"]),
        });
    }
}

impl Hub<'_> {
    fn node(&self) -> &Node {
        self.cluster.first()
    }

    fn cancel_failover(&self, tenant: &Tenant<'_>) {
        self.node().cli(["failover", "cancel", &tenant.vm(), "--yes", "--timeout", "2m"]);
    }

    /// Returns what the storage location has of the VM of `tenant`.
    fn files_of(&self, tenant: &Tenant<'_>) -> String {
        self.host.run("find", &[path(&self.node().storage_path()), "-path", &format!("*{}*", uuid(tenant.name))])
    }

    /// Checks that the VM of `tenant` gets new points, retains as many as it should, and still has `labelled`.
    fn check_protected(&self, tenant: &Tenant<'_>, labelled: u64) {
        let vm = tenant.vm();
        self.node().wait_for_new_points(LONG, &vm);
        let points = self.node().cli(["point", "list", &vm]);
        assert!(points.as_array().unwrap().len() > RETAINED, "{points}");
        let folder = tempfile::tempdir_in(self.cluster.folder()).unwrap();
        self.node().cli(["point", "export", &vm, path(folder.path()), "--point", &labelled.to_string()]);
        let disk = fs::read(folder.path().join("vda.raw")).unwrap();
        assert!(disk[..4 * MIB].iter().all(|byte| *byte == tenant.name.as_bytes()[0]), "{vm} has other data");
    }

    /// Acme had `br0` first, so Bakery's VM is disconnected until its network is mapped. Leaves both failed over.
    fn keep_networks_apart(&self, acme: &Tenant<'_>, bakery: &Tenant<'_>) {
        says(self.node(), "doctor", &format!("authorization add {P_CAP} --networks"));
        says(self.node(), "doctor", "which another site had first");
        says(bakery.node(), &format!("failover planned {MAIL} --dry-run"), "another site's VMs use network 'br0'");
        acme.fail_over();
        bakery.fail_over();
        assert_eq!((self.host.domains(&[]).len(), guests_on(self.host, "br0")), (2, 1));

        self.cancel_failover(bakery);
        run_cli(self.node(), "authorization add Bakery --networks br0=br10");
        bakery.fail_over();
        assert_eq!(["br0", "br10"].map(|bridge| guests_on(self.host, bridge)), [1, 1]);
    }

    /// The copies of two VMs of one name run side by side, and each drill ends only if its site is named.
    fn drill_together(&self, tenants: [&Tenant<'_>; 2]) {
        std::thread::scope(|scope| {
            for tenant in tenants {
                let (node, line) = (self.node(), format!("site drill --peer {} --keep --no-wait", tenant.name));
                scope.spawn(move || run_cli(node, &line));
            }
        });
        wait_for_guests(self.host, 2);
        assert_eq!(["br0", "br10"].map(|bridge| guests_on(self.host, bridge)), [0, 0]);
        assert_eq!(self.node().try_cli(["site", "cancel", "--yes"]).unwrap_err().code, "ambiguous_peer");
        for (tenant, remaining) in tenants.into_iter().zip([1, 0]) {
            assert_eq!(
                self.node().cli(["site", "cancel", "--peer", tenant.name, "--yes"])["from"],
                tenant.cluster.cap()
            );
            wait_for_guests(self.host, remaining);
        }
    }

    /// Returns the value of a metric that only `tenant` has.
    fn metric(&self, name: &str, tenant: &Tenant<'_>) -> f64 {
        let metrics = self.node().call(["metrics"]).stdout;
        let samples = Vec::from_iter(metrics.lines().filter(|line| line.starts_with(&format!("{name}{{"))));
        assert!(matches!(samples[..], [sample] if sample.contains(tenant.cluster.cap())), "{metrics}");
        samples[0].rsplit(' ').next().unwrap().parse().unwrap()
    }

    /// Gives `tenant` a quota that is smaller than its data, and waits until its replication has stopped.
    fn exceed_quota(&self, tenant: &Tenant<'_>) {
        run_cli(self.node(), &format!("authorization add {} --quota 1G", tenant.name));
        assert!(!self.node().call(["doctor", "-o", "json"]).stdout.contains("quota_low"));
        run_cli(self.node(), &format!("authorization add {} --quota 3M", tenant.name));
        says(self.node(), "doctor -o json", "quota_low");
        assert_eq!(self.metric("landfall_peer_quota_bytes", tenant) as usize, 3 * MIB);
        assert!(self.metric("landfall_peer_quota_used_bytes", tenant) as usize >= 4 * MIB);
        tenant.machine.write("vda", 0x22, "-f 5M 1M");
        says(tenant.node(), &format!("vm show {MAIL}"), "quota of 3.0 MiB");
        says(self.node(), &format!("vm show {}", tenant.vm()), "quota of 3.0 MiB");
    }

    /// `tenant` is lost, runs on its mapped network at the hub, and returns to its own network with its writes.
    fn recover(&self, tenant: &Tenant<'_>) {
        let (home, id, name) = (tenant.machine.host, uuid(tenant.name), tenant.name);
        allow_return(&tenant.cluster);
        tenant.node().lose();
        home.kill_qemu(MAIL);
        eventually(LONG, "the failover", || self.node().try_cli(["site", "failover", name, "--yes", "--no-wait"]));
        let wait_for_success = || {
            let run = wait_for_output(self.node(), "site status last", |run| run["state"] != "running");
            assert_eq!(run["state"], "succeeded", "{run}");
        };
        wait_for_success();
        assert_eq!(self.host.domains(&["--uuid"]), [id.as_str()]);
        assert_eq!(["br0", "br10"].map(|bridge| guests_on(self.host, bridge)), [0, 1]);
        let failed_over = Machine { host: self.host, name: id.clone(), folder: tenant.machine.folder.clone() };
        failed_over.write("vda", 0x33, "-f 6M 1M");

        tenant.node().start_and_wait();
        let fail_back = format!("site failback --peer {name}");
        wait_for_output(self.node(), &format!("{fail_back} --dry-run"), |plan| plan["blockers"] == json!([]));
        run_cli(self.node(), &format!("{fail_back} --yes --no-wait"));
        wait_for_output(self.node(), &format!("failover status {id}"), |status| status["step"] == "stopping");
        eventually(LONG, "the stop", || self.host.try_virsh(&["destroy", &id, "--graceful"]));
        wait_for_success();
        let definition = home.virsh(&["dumpxml", "--inactive", MAIL]);
        assert!(definition.contains("bridge='br0'") && !definition.contains("br10"), "{definition}");
        assert_eq!((guests_on(home, "br0"), guests_on(self.host, "br10")), (1, 0));
        home.run("qemu-io", &["-U", "-r", "-c", "read -P 0x33 6M 1M", path(&tenant.machine.folder.join("vda.qcow2"))]);
    }

    /// Checks that the events of `tenant` have its refused and its successful removal, and name none of the `others`.
    fn check_events(&self, tenant: &Tenant<'_>, others: [&Tenant<'_>; 2]) {
        let events = self.node().call(["event", "list", "--peer", tenant.cluster.cap()]).stdout;
        for result in ["failed (failed_over)", "succeeded"] {
            // The tests run as root, possibly through `sudo`.
            let is_by = |user: &str| {
                let request = format!("{user} at r1  peer remove --delete-replicas {}  {result}", tenant.name);
                events.contains(&request)
            };
            assert!(is_by("root") || is_by("(sudo)"), "{events}");
        }
        for other in others {
            for word in [other.name, other.cluster.cap(), &uuid(other.name)] {
                assert!(!events.contains(word), "{word} is in {events}");
            }
        }
    }
}

#[test]
fn sites_of_a_hub_stay_apart_while_one_has_a_disaster_one_exceeds_its_quota_and_one_leaves() {
    let Some(site) = site("three sites share one hub", &["p1", "q1", "s1", "r1"]) else { return };
    let [first, second, third, host] = site.hosts() else { panic!("four hosts") };
    host.run("ip", &["link", "add", "br10", "up", "type", "bridge"]);
    let hub = Hub { host, cluster: cluster_builder(&site, "Hub", R_CAP, "r").with_testing(TESTING).start() };
    let acme = Tenant::join(&site, first, ("Acme", P_CAP), &hub);
    let bakery = Tenant::join(&site, second, ("Bakery", "q-broker-cap.contoso.test"), &hub);
    let clinic = Tenant::join(&site, third, ("Clinic", "s-broker-cap.contoso.test"), &hub);

    hub.keep_networks_apart(&acme, &bakery);
    let remove_acme = || hub.node().try_cli(["peer", "remove", "Acme", "--delete-replicas", "--yes"]);
    assert_eq!(remove_acme().unwrap_err().code, "failed_over");
    assert_eq!(guests_on(host, "br0"), 1);
    hub.cancel_failover(&acme);
    hub.cancel_failover(&bakery);

    let [acme_point, bakery_point, clinic_point] = [&acme, &bakery, &clinic].map(|tenant| {
        tenant.start();
        wait_for_output(hub.node(), &format!("point list {}", tenant.vm()), |points| {
            points.as_array().unwrap().len() > RETAINED
        });
        let label = eventually(LONG, "a labelled point", || tenant.node().try_cli(["point", "create", MAIL]));
        label["point"].as_u64().unwrap()
    });
    hub.drill_together([&acme, &clinic]);

    hub.exceed_quota(&clinic);
    hub.check_protected(&acme, acme_point);
    hub.check_protected(&bakery, bakery_point);
    hub.recover(&bakery);
    says(clinic.node(), &format!("vm show {MAIL}"), "quota of 3.0 MiB");
    run_cli(hub.node(), "authorization add Clinic --quota unlimited");

    assert!(!hub.files_of(&acme).is_empty());
    assert_eq!(remove_acme().unwrap()["remaining"], json!([]));
    assert_eq!(hub.files_of(&acme), "");
    assert!(!host.domains(&["--all", "--uuid"]).contains(&uuid(acme.name)));
    hub.check_protected(&bakery, bakery_point);
    hub.check_protected(&clinic, clinic_point);
    hub.check_events(&acme, [&bakery, &clinic]);
}
