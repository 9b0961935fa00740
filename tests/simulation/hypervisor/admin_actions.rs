//! What an admin does to hosts and VMs without Landfall. An error means that libvirt would refuse.

use std::collections::BTreeMap;
use std::path::PathBuf;

use landfall_kit::ledger::{Disks, Stopper};
use landfall_proto::id::VmId;
use landfall_vm::service::VmRole;

use super::{Definition, Domain, Hypervisors, images};

impl Hypervisors {
    fn new_image(&mut self, host: usize, name: &str) -> PathBuf {
        let number = self.next_number();
        self.hosts[host].images.join(format!("{name}-{number}.raw"))
    }

    fn new_disk(&mut self, host: usize, name: &str) -> PathBuf {
        let path = self.new_image(host, name);
        images::create(&path, self.counter, self.now());
        path
    }

    /// Defines a VM with empty disks.
    pub fn create(&mut self, host: usize, name: &str, targets: &[&str], autostart: bool) -> VmId {
        let id = VmId(uuid::Builder::from_random_bytes(self.random.bytes()).into_uuid());
        let disks = targets.iter().map(|target| ((*target).to_owned(), self.new_disk(host, name))).collect();
        let definition = Definition { id, name: name.to_owned(), disks, autostart };
        self.ledger.add_vm(name, self.hosts[host].site, definition.read().unwrap(), self.now());
        self.vms.push((id, name.to_owned()));
        self.define(host, definition);
        id
    }

    /// Defines a VM that the ledger does not know, and whose guest therefore writes nothing.
    pub fn define_without_ledger(&mut self, host: usize, id: VmId, name: &str) {
        let disks = [("vda".to_owned(), self.new_disk(host, name))].into();
        self.define(host, Definition { id, name: name.to_owned(), disks, autostart: false });
    }

    /// As `virsh define`, for a VM that is off.
    pub fn define(&mut self, host: usize, definition: Definition) {
        let domain = Domain::new(definition, VmRole::Primary, self.next_number());
        self.hosts[host].domains.insert(domain.definition.id, domain);
    }

    /// As `virsh undefine`, for a VM that is off.
    pub fn undefine(&mut self, host: usize, vm: VmId) -> Result<(), String> {
        if self.hosts[host].runs(vm) {
            return Err("it runs".to_owned());
        }
        self.hosts[host].domains.remove(&vm).map(drop).ok_or_else(|| "it is not defined".to_owned())
    }

    /// As `virsh destroy`.
    pub fn destroy(&mut self, host: usize, vm: VmId) {
        self.switch_off(host, vm, Stopper::Other);
    }

    /// As `virsh managedsave`.
    pub fn save(&mut self, host: usize, vm: VmId) {
        self.destroy(host, vm);
        self.hosts[host].domains.entry(vm).and_modify(|domain| domain.saved_with = domain.definition.read().ok());
    }

    /// Like `virsh migrate --live --persistent`. Without shared storage, the disks are copied and the old definition is
    /// removed.
    pub fn migrate(&mut self, from: usize, to: usize, vm: VmId, leaves_definition: bool) -> Result<(), String> {
        let mut domain = self.hosts[from].domains[&vm].clone();
        if !self.hosts[to].is_on || self.hosts[to].runs(vm) || domain.shutdown.is_some() {
            return Err("the other host does not take it".to_owned());
        }
        self.ask_hook(to, &domain.definition)?;
        self.ask_qemu(to, vm)?;
        let is_shared = self.hosts[to].shares_storage;
        for path in domain.definition.disks.values_mut().filter(|_| !is_shared) {
            let copy = self.new_image(to, &domain.definition.name);
            images::copy(path, &copy, self.now())?;
            *path = copy;
        }
        domain.run = self.next_number();
        let before = self.hosts[from].domains[&vm].clone();
        let left = Domain { is_running: false, has_migrated: true, run: self.next_number(), ..before };
        self.run_hook(to, vm, true);
        self.run_hook(from, vm, false);
        self.hosts[to].domains.insert(vm, domain);
        self.hosts[from].domains.remove(&vm);
        self.hosts[from].domains.extend(leaves_definition.then_some((vm, left)));
        if let Some(number) = self.number(vm) {
            self.ledger.migrated(number, from, to);
            self.expected.entry(number).or_default().host = Some(to);
        }
        Ok(())
    }

    /// Copies the disks of a VM that is off to another host, and defines it there too.
    pub fn copy_vm(&mut self, from: usize, to: usize, vm: VmId) {
        let mut definition = self.hosts[from].domains[&vm].definition.clone();
        for path in definition.disks.values_mut() {
            let copy = self.new_image(to, &definition.name);
            images::copy(path, &copy, self.now()).unwrap();
            *path = copy;
        }
        self.define(to, definition);
    }

    /// Changes the disks of a running VM. A careful admin changes its other definitions at the site too.
    fn change_disks(&mut self, host: usize, vm: VmId, change: impl FnOnce(&mut BTreeMap<String, PathBuf>)) {
        let Some(number) = self.number(vm) else { return };
        let before = self.hosts[host].domains[&vm].definition.clone();
        let mut after = before.clone();
        change(&mut after.disks);
        self.ledger.changed_disks(number, host, after.read().unwrap(), self.now());
        let domains = self.hosts.iter_mut().filter_map(|host| host.domains.get_mut(&vm));
        for domain in domains.filter(|domain| domain.definition.disks == before.disks) {
            domain.definition.disks.clone_from(&after.disks);
        }
    }

    pub fn attach(&mut self, host: usize, vm: VmId, target: &str) {
        let path = self.new_disk(host, target);
        self.change_disks(host, vm, |disks| _ = disks.insert(target.to_owned(), path));
    }

    /// Detaches a disk that the admin no longer needs.
    pub fn detach(&mut self, host: usize, vm: VmId, target: &str) {
        let detached = Disks::from_iter(images::disk(&self.hosts[host].domains[&vm].definition.disks[target], target));
        self.change_disks(host, vm, |disks| _ = disks.remove(target));
        self.number(vm).into_iter().for_each(|number| self.ledger.discard(number, &detached));
    }

    pub fn rename_disk(&mut self, host: usize, vm: VmId, from: &str, to: &str) {
        self.change_disks(host, vm, |disks| {
            let path = disks.remove(from).unwrap();
            disks.insert(to.to_owned(), path);
        });
    }

    /// As `virsh blockcopy --pivot`.
    pub fn copy_disk(&mut self, host: usize, vm: VmId, target: &str) {
        let copy = self.new_image(host, target);
        images::copy(&self.hosts[host].domains[&vm].definition.disks[target], &copy, self.now()).unwrap();
        self.change_disks(host, vm, |disks| _ = disks.insert(target.to_owned(), copy));
    }

    /// Deletes the image at `path`, marks it as corrupt, or makes it unreadable.
    pub fn damage(&mut self, path: &std::path::Path, how: u64) {
        self.record(&format!("{} is {}", path.display(), ["deleted", "corrupt", "unreadable"][how as usize % 3]));
        std::fs::remove_file(path).unwrap();
        match how % 3 {
            1 => std::fs::write(path, [&b"QFI\xfb\0\0\0\x03"[..], &[0; 71], &[2], &[0; 4016]].concat()).unwrap(),
            2 => std::fs::create_dir(path).unwrap(),
            _ => {}
        }
        self.damaged.insert(path.to_owned());
    }

    /// Defines a VM whose image fails every read with EIO, as on a dead mount.
    pub fn define_on_dead_mount(&mut self, host: usize) {
        let path = self.hosts[host].root.join("dead.qcow2");
        std::os::unix::fs::symlink("/proc/self/mem", &path).unwrap();
        self.damaged.insert(path.clone());
        let id = VmId(uuid::Uuid::from_u128(host as u128 + 1));
        self.define(
            host,
            Definition { id, name: format!("dead{host}"), disks: [("vda".to_owned(), path)].into(), autostart: false },
        );
    }

    pub fn power_off(&mut self, host: usize) {
        let recorded = self.hosts[host].run_events.len();
        for vm in self.hosts[host].domains.keys().copied().collect::<Vec<_>>() {
            self.destroy(host, vm);
        }
        // A power cut runs no hook.
        self.hosts[host].run_events.truncate(recorded);
        self.hosts[host].is_on = false;
        self.hosts[host].instants.clear();
    }

    /// libvirt starts VMs before the agent runs.
    pub fn power_on(&mut self, host: usize) {
        self.hosts[host].is_on = true;
        self.hosts[host].boots += 1;
        self.hosts[host].booted_at = Some(tokio::time::Instant::now());
        let own = self.hosts[host].domains.values().filter(|domain| domain.role == VmRole::Primary);
        let due: Vec<VmId> = own.filter(|own| own.definition.autostart).map(|own| own.definition.id).collect();
        due.into_iter().for_each(|vm| _ = self.start(host, vm));
    }
}
