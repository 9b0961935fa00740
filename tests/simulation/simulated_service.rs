//! Runs the contract tests of the libvirt service against the simulated VM service.

use std::path::{Path, PathBuf};

use landfall_proto::id::VmId;
use landfall_vm::service::VmService;

use crate::contract::{self, FIRST, Hosts, OldDefinition, SECOND, Vm};
use crate::hypervisor::service::Service;
use crate::hypervisor::{Definition, Host, Shared, images};

struct Simulated {
    hypervisors: Shared,
    services: [Service; 2],
    root: tempfile::TempDir,
}

impl Simulated {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let host = |name: &str| {
            let mut host = Host::default();
            host.name = name.to_owned();
            host.root = root.path().join(name);
            host.images = root.path().join("images");
            host.shares_storage = true;
            host
        };
        let hypervisors = Shared::new(0, vec![host("h1"), host("h2")]);
        let services = [FIRST, SECOND].map(|host| Service {
            hypervisors: hypervisors.clone(),
            host,
            agent_life: 0,
            clock: std::sync::Arc::new(landfall_kit::sim::SimClock::new()),
        });
        Self { hypervisors, services, root }
    }
}

impl Hosts for Simulated {
    fn is_storage_known_to_be_shared(&self) -> bool {
        true
    }

    fn locks_images(&self) -> bool {
        false
    }

    fn service(&self, host: usize) -> &dyn VmService {
        &self.services[host]
    }

    fn vm_path(&self, host: usize) -> PathBuf {
        self.hypervisors.lock().hosts[host].vm_path()
    }

    fn folder(&self, name: &str) -> PathBuf {
        let folder = self.root.path().join(name);
        std::fs::create_dir_all(&folder).unwrap();
        folder
    }

    fn reach(&self, _: usize, socket: &Path) -> PathBuf {
        socket.to_owned()
    }

    /// This VM is not in the ledger, so its guest does not write by itself.
    fn define(&self, host: usize, name: &str) -> Vm {
        let id = VmId(uuid::Uuid::from_slice(&blake3::hash(name.as_bytes()).as_bytes()[..16]).unwrap());
        let image = self.folder(name).join("vda.raw");
        let mut hypervisors = self.hypervisors.lock();
        images::create(&image, 1, hypervisors.now());
        let disks = [("vda".to_owned(), image.clone())].into();
        hypervisors.define(host, Definition { id, name: name.to_owned(), disks, autostart: false });
        Vm { id, image }
    }

    fn start(&self, host: usize, vm: &Vm) -> Result<(), String> {
        self.hypervisors.lock().start(host, vm.id)
    }

    fn destroy(&self, host: usize, vm: &Vm) {
        self.hypervisors.lock().destroy(host, vm.id);
    }

    fn managed_save(&self, host: usize, vm: &Vm) {
        self.hypervisors.lock().save(host, vm.id);
    }

    fn migrate(&self, from: usize, to: usize, vm: &Vm, old: OldDefinition) -> Result<(), String> {
        self.hypervisors.lock().migrate(from, to, vm.id, old == OldDefinition::Stays)
    }

    fn write(&self, host: usize, vm: &Vm) {
        let hypervisors = self.hypervisors.lock();
        assert!(hypervisors.hosts[host].runs(vm.id));
        let blocks = images::read(&vm.image).unwrap().len();
        images::write(&vm.image, blocks, blocks + 1, hypervisors.now());
    }
}

#[test]
fn simulated_backend_passes_the_shared_hypervisor_interface_tests() {
    landfall_kit::sim::run(async {
        let hosts = Simulated::new();
        Box::pin(contract::check(&hosts)).await;
        assert_eq!(hosts.hypervisors.lock().faults, [""; 0]);
    });
}
