//! `landfall demo --libvirt`: replicates real guests, kills their site, fails them over and fails them back.
//!
//! `tests/libvirt` also uses the scripts in this directory to build its hosts and guest.

mod guest;
mod hosts;

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::try_join_all;
use landfall_api::shapes::vm::VmDetail;
use landfall_proto::Refusal;
use landfall_proto::display::format_size;
use serde_json::Value;

use super::node::NodeRole;
use super::nodes::Nodes;
use super::output::Output;
use super::scale::Scale;
use super::scenario::{AWAY_CAP, HOME_CAP, Scenario};
use super::steps::{clusters, site};
use super::until::{check, until};
use super::vms::WORKLOAD;
use guest::{DISK_BYTES, DNS, Guest, HOME_ADDRESS, MAC, RECOVERY_ADDRESS, WIKI};
use hosts::Hosts;

/// The timeout for any step that involves an emulated guest, which is slow on a busy machine.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// The simulated libvirt hosts of this demo, and the files of its guests.
#[derive(Debug)]
pub struct Lab {
    hosts: Hosts,
    guest: Guest,
    /// The hosts of Home. Away has only r1.
    home_hosts: &'static [&'static str],
    /// The names of the guests. The others depend on the first.
    pub vms: &'static [&'static str],
    /// The guest's counter in the most recently exported recovery point.
    last_count: Cell<u64>,
}

/// Creates the guests, the hosts and their configuration files.
pub async fn prepare(scale: Scale, is_web: bool) -> Result<(Scenario, Lab), Refusal> {
    hosts::check_machine()?;
    let (output, mut nodes) = (Output::open(), Nodes::empty()?);
    // libvirt waits for a killed QEMU to be reaped. Leave orphans to init, since this process would not reap them.
    _ = rustix::process::set_child_subreaper(None);
    let (guest, workload) = Guest::create(nodes.folder().join("guest")).await?;
    // Only the scripted demo migrates a guest. A site of two hosts has no spare vote, and `doctor` warns about that.
    let home_hosts: &[&str] = if is_web { &["p1"] } else { &["p1", "p2"] };
    let vms: &[&str] = if is_web { &[DNS, WORKLOAD, WIKI] } else { &[DNS, WORKLOAD] };
    let names = [home_hosts, &["r1"]].concat();
    let hosts = Hosts::create(nodes.folder().join("hosts"), &names).await?;
    let interval_ms = (!is_web).then_some(2000);
    for (name, number) in names.into_iter().zip(1..) {
        let host = Some((format!("10.77.0.{number}"), hosts.command_prefix(name)));
        nodes.add(name, &NodeRole { interval_ms, host, ..NodeRole::default() }, (7443, 7444))?;
    }
    let lab = Lab { hosts, guest, home_hosts, vms, last_count: Cell::new(0) };
    Ok((Scenario { output: output.into(), nodes, scale, workload }, lab))
}

impl Lab {
    /// Pairs the sites and starts the guests.
    pub async fn set_up(&self, scenario: &Scenario) -> Result<(), Refusal> {
        let output = &scenario.output;
        output.explain(&format!(
            "Landfall demo: {} hosts, each with its own libvirt in namespaces on this machine, and {} \
             emulated Linux guests that write a counter to their disks. {WORKLOAD} opens port 80 once it reaches \
             {DNS}. All files are in {} and are removed at the end.",
            self.home_hosts.len() + 1,
            self.vms.len(),
            scenario.nodes.folder().display()
        ));
        output.step("Two sites are paired, and the guests start", self.create_sites(scenario)).await
    }

    /// Runs all steps.
    pub async fn run(&self, scenario: &Scenario) -> Result<(), Refusal> {
        let output = &scenario.output;
        self.set_up(scenario).await?;
        output.step("The guests are replicated while they write", self.replicate(scenario)).await?;
        output.step("One guest live-migrates, and only its changes are read", self.migrate(scenario)).await?;
        output
            .step(
                "The primary site fails, and the guests start at the other site in boot order",
                self.fail_over(scenario),
            )
            .await?;
        output.step("The guests fail back to their original images", self.fail_back(scenario)).await
    }

    async fn create_sites(&self, scenario: &Scenario) -> Result<(), Refusal> {
        for host in [self.home_hosts, &["r1"]].concat() {
            self.power_on(scenario, host).await?;
        }
        for &vm in self.vms {
            self.hosts.virsh("p1", &["define", &self.guest.definition(vm)]).await?;
            scenario.output.explain(&format!("p1$ virsh start {vm}"));
            self.hosts.virsh("p1", &["start", vm]).await?;
        }
        let others: Vec<(&str, bool)> = self.home_hosts.iter().skip(1).map(|host| (*host, false)).collect();
        clusters::create_site(scenario, "Home", HOME_CAP, "p1", &others).await?;
        clusters::create_site(scenario, "Away", AWAY_CAP, "r1", &[]).await?;
        clusters::pair(scenario).await?;
        clusters::authorize_both(scenario, &[]).await?;
        // These guests have no agent, so Landfall learns their addresses from the host's ARP table.
        for &vm in self.vms {
            self.ping(scenario, "p1", guest::home_address(vm)).await?;
        }
        Ok(())
    }

    async fn replicate(&self, scenario: &Scenario) -> Result<(), Refusal> {
        site::protect(scenario, 2, &[(DNS, "1")]).await?;
        for vm in [DNS, WORKLOAD] {
            scenario.run::<Value>("p1", &["vm", "set", vm, "--port", "80"]).await?;
        }
        self.verify_new_points(scenario, "p1", "r1").await?;
        scenario.output.explain(&format!("r1$ virsh start {WORKLOAD}"));
        let start_result = self.hosts.virsh("r1", &["start", WORKLOAD]).await;
        // The libvirt hook refuses the start once the host has blocked the replica. Before that, the start fails
        // because the disk is missing.
        let names_failover =
            |message: &str| message.contains("`landfall failover status`") || message.contains("failover-only");
        let is_blocked = start_result.as_ref().is_err_and(|refusal| names_failover(&refusal.message));
        check(is_blocked, || {
            format!("libvirt should have refused to start the replica, but returned {start_result:?}")
        })?;
        scenario.output.result("refused: libvirt lists the replica, but only a failover starts it");
        Ok(())
    }

    async fn migrate(&self, scenario: &Scenario) -> Result<(), Refusal> {
        scenario.output.explain(&format!("p1$ virsh migrate --live --persistent --undefinesource {WORKLOAD} P2"));
        let target_uri = self.hosts.uri("p2");
        // `--unsafe`, because libvirt cannot tell that these hosts share storage.
        self.hosts
            .virsh("p1", &["migrate", "--live", "--persistent", "--undefinesource", "--unsafe", WORKLOAD, &target_uri])
            .await?;
        self.verify_new_points(scenario, "p2", "r1").await.map(drop)
    }

    async fn fail_over(&self, scenario: &Scenario) -> Result<(), Refusal> {
        // Set the address at the primary site too, or the guest would use DHCP after failback.
        for (host, address) in [("r1", RECOVERY_ADDRESS), ("p1", HOME_ADDRESS)] {
            let address = format!("{address}/24");
            scenario.run::<Value>(host, &["network", "set", WORKLOAD, "--adapter", MAC, "--ipv4", &address]).await?;
        }
        scenario.output.explain("QEMU, libvirtd, the agents and the VM services of p1 and p2 are killed.");
        self.kill_primary_site(scenario)?;
        site::bring_up(scenario).await?;
        self.ping(scenario, "r1", RECOVERY_ADDRESS).await
    }

    async fn fail_back(&self, scenario: &Scenario) -> Result<(), Refusal> {
        scenario.output.explain("p1 and p2 start again.");
        self.restart_primary_site(scenario).await?;
        site::fail_back_site(scenario).await?;
        let previous_count = self.last_count.get();
        let boot_count = self.verify_new_points(scenario, "p2", "r1").await?;
        check(boot_count > previous_count, || {
            format!("the guest's counter restarted at {boot_count}, although it had reached {previous_count}")
        })?;
        let (disks, image) = (self.hosts.virsh("p2", &["domblklist", WORKLOAD]).await?, self.guest.file("vda.qcow2"));
        check(disks.contains(&image), || format!("the guest is not using its original image: {disks}"))?;
        scenario.output.result(&format!("the guest continued counting from {boot_count}, in {image}"));
        self.ping(scenario, "p2", HOME_ADDRESS).await
    }

    /// Kills everything on the hosts of Home.
    pub fn kill_primary_site(&self, scenario: &Scenario) -> Result<(), Refusal> {
        self.home_hosts.iter().try_for_each(|host| {
            scenario.nodes.node_named(host)?.kill()?;
            self.hosts.cut_power(host, self.vms)
        })
    }

    /// Starts the hosts of Home again.
    pub async fn restart_primary_site(&self, scenario: &Scenario) -> Result<(), Refusal> {
        try_join_all(self.home_hosts.iter().map(|host| self.power_on(scenario, host))).await.map(drop)
    }

    async fn power_on(&self, scenario: &Scenario, host: &str) -> Result<(), Refusal> {
        self.hosts.power_on(host).await?;
        scenario.nodes.node_named(host)?.power_on().await
    }

    async fn ping(&self, scenario: &Scenario, host: &str, address: &str) -> Result<(), Refusal> {
        scenario.output.explain(&format!("{host}$ ping {address}"));
        let ping = [&self.guest.file("root/bin/busybox"), "ping", "-c", "1", "-W", "1", address];
        let answer =
            until("the guest to answer", STEP_TIMEOUT, async || Ok(self.hosts.run(host, &ping).await?)).await?;
        scenario.output.result(answer.lines().nth(1).unwrap_or_default());
        Ok(())
    }

    /// Waits for new recovery points from host `from` and verifies the newest at host `to`. Returns the value of the
    /// guest's counter at its last boot.
    async fn verify_new_points(&self, scenario: &Scenario, from: &str, to: &str) -> Result<u64, Refusal> {
        let is_sender = |vm: &VmDetail| vm.status.primary_host.as_deref() == Some(from);
        let mut detail = scenario.wait_for_vm(from, &format!("{from} to send the VM"), STEP_TIMEOUT, is_sender).await?;
        for _ in 0..2 {
            detail = scenario.next_point(from, &detail, STEP_TIMEOUT).await?;
        }
        let tracked_disk = detail.reading.iter().flat_map(|reading| &reading.disks).find(|disk| disk.tracked);
        let read_bytes = tracked_disk.map_or(DISK_BYTES, |disk| disk.read_bytes);
        check(read_bytes < DISK_BYTES / 8, || {
            format!("a replication cycle read {}, more than expected", format_size(read_bytes))
        })?;
        let folder = scenario.nodes.folder().join(format!("after-{}", self.last_count.get()));
        scenario.run::<Value>(to, &["point", "export", WORKLOAD, &folder.to_string_lossy()]).await?;
        let (count, boot_count) = guest::read_counters(&folder.join("vda.raw"))?;
        check(count > self.last_count.replace(count), || format!("the guest's counter is stuck at {count}"))?;
        scenario.output.result(&format!(
            "the counter is {count} in the latest recovery point; {from} read {} of the disk to create it",
            format_size(read_bytes)
        ));
        Ok(boot_count)
    }
}
