//! Runs the `libvirt` VM service, without an agent, against the same contract tests as the simulated one.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Child;

use landfall_kit::process::{Cluster, eventually};
use landfall_proto::id::VmId;
use landfall_vm::attach::{Remote, service_socket};
use landfall_vm::service::VmService;

use crate::contract::{self, FIRST, Hosts, OldDefinition, SECOND, Vm};
use crate::machine::{Disk, Machine, uuid};
use crate::site::{Host, Site, Users};
use crate::site_histories::files::{BLOCK, blank};
use crate::stage::{LANDFALL, LONG, P_CAP, cluster_builder};

/// A VM service process and its client.
struct Service {
    process: Child,
    remote: Remote,
    log: PathBuf,
}

impl Drop for Service {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
        if std::thread::panicking() {
            eprintln!("=== {}\n{}", self.log.display(), fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}

struct Real<'a> {
    site: &'a Site,
    services: [Service; 2],
}

impl<'a> Real<'a> {
    /// `cluster` has the files of the nodes.
    fn new(site: &'a Site, cluster: &Cluster) -> Self {
        let start = |host: &Host| {
            let log = host.folder().join("vm-service.log");
            let mut command = host.command(LANDFALL);
            command.args(["vm-service", "--config"]).arg(cluster.node(host.name()).config_file());
            let process = command.stderr(File::create(&log).unwrap()).spawn().unwrap();
            Service { process, remote: Remote::new(service_socket(&site.vm_service_path(host))), log }
        };
        Self { site, services: [FIRST, SECOND].map(|host| start(&site.hosts()[host])) }
    }

    fn host(&self, host: usize) -> &Host {
        &self.site.hosts()[host]
    }
}

impl Hosts for Real<'_> {
    fn is_storage_known_to_be_shared(&self) -> bool {
        false
    }

    fn locks_images(&self) -> bool {
        true
    }

    fn service(&self, host: usize) -> &dyn VmService {
        &self.services[host].remote
    }

    fn vm_path(&self, host: usize) -> PathBuf {
        self.site.vm_service_path(self.host(host))
    }

    fn folder(&self, name: &str) -> PathBuf {
        self.site.shared(name)
    }

    fn reach(&self, host: usize, socket: &Path) -> PathBuf {
        self.host(host).root().join(socket.strip_prefix("/").unwrap())
    }

    fn define(&self, host: usize, name: &str) -> Vm {
        let machine = Machine::at(self.site, self.host(host), name);
        let image = machine.folder.join("vda.raw");
        fs::write(&image, blank()).unwrap();
        machine.define(&[Disk { format: "raw", ..Disk::of("vda", &image) }], "");
        Vm { id: uuid(name).parse().unwrap(), image }
    }

    fn start(&self, host: usize, vm: &Vm) -> Result<(), String> {
        self.host(host).try_virsh(&["start", &vm.id.to_string()]).map(drop)
    }

    fn destroy(&self, host: usize, vm: &Vm) {
        self.host(host).virsh(&["destroy", &vm.id.to_string()]);
    }

    fn managed_save(&self, host: usize, vm: &Vm) {
        self.host(host).virsh(&["managedsave", &vm.id.to_string()]);
    }

    fn migrate(&self, from: usize, to: usize, vm: &Vm, old: OldDefinition) -> Result<(), String> {
        let there = self.host(to).uri();
        let id = vm.id.to_string();
        let mut words = vec!["migrate", "--live", "--persistent", "--unsafe", &id, &there];
        words.extend((old == OldDefinition::Goes).then_some("--undefinesource"));
        self.host(from).try_virsh(&words).map(drop)
    }

    fn write(&self, host: usize, vm: &Vm) {
        let pattern = fs::read(&vm.image).unwrap()[BLOCK] + 1;
        let device = "/machine/peripheral/virtio-disk0/virtio-backend";
        let command = format!("qemu-io -d {device} \"write -f -P {pattern} {BLOCK} {BLOCK}\"");
        self.host(host).virsh(&["qemu-monitor-command", &vm.id.to_string(), "--hmp", &command]);
    }
}

#[test]
fn libvirt_backend_passes_the_shared_hypervisor_interface_tests() {
    if !crate::can_run("the libvirt service keeps the contract") {
        return;
    }
    let site = Site::of(&["h1", "h2"], Users::Qemu);
    let cluster = cluster_builder(&site, "Home", P_CAP, "h").create();
    let hosts = Real::new(&site, &cluster);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let unknown: VmId = uuid("unknown").parse().unwrap();
    for service in [FIRST, SECOND].map(|host| hosts.service(host)) {
        eventually(LONG, "the service to list its VMs", || runtime.block_on(service.list()));
        eventually(LONG, "libvirt to obey the hook", || runtime.block_on(service.lock(unknown, true)));
        runtime.block_on(service.lock(unknown, false)).unwrap();
    }
    runtime.block_on(Box::pin(contract::check(&hosts)));
}
