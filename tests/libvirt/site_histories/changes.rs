//! Changes that guests, operators and failures make outside of Landfall's commands.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_kit::ledger::{Content, Disks, Stopper};
use landfall_kit::process::eventually;

use super::History;
use super::files::{BLOCK, STRIPE, pattern};
use super::second_disk::SECOND;
use super::storage::Kind;
use super::vm::Vm;
use super::world::{HELPER, IMAGES, Image, Running};
use crate::machine::{path, uuid, xml};
use crate::stage::LONG;

/// More VMs would only make the test slower.
const VMS_MAX: usize = 4;

impl History<'_> {
    /// Writes a block in most running VMs, at either site.
    pub(super) fn write(&mut self) {
        let copies =
            |(number, vm): (usize, &Vm)| vm.running.clone().into_iter().flatten().map(move |copy| (number, copy));
        let running: Vec<(usize, Running)> = self.vms.iter().enumerate().flat_map(copies).collect();
        let mut written = Vec::new();
        for (vm, copy) in running {
            for (target, image) in &copy.disks {
                if self.random.one_in(4) {
                    continue;
                }
                let number = self.ledger.next_write();
                assert!(number < STRIPE / BLOCK, "a stripe has no block for this write");
                let at = self.random.below(image.bytes as usize / STRIPE) * STRIPE + number * BLOCK;
                let device = format!("/machine/peripheral/virtio-disk{}/virtio-backend", u8::from(target == SECOND));
                let command = format!("qemu-io -d {device} \"write -f -P {} {at} {BLOCK}\"", pattern(number));
                let begun_at = self.now();
                // Addresses the domain by ID, so the write fails if the VM has stopped since. The image shows whether
                // it happened.
                _ = self.world.host(copy.host).try_virsh(&["qemu-monitor-command", &copy.run, "--hmp", &command]);
                let image = eventually(LONG, "the disk to be readable", || self.world.read(copy.host, &image.file));
                if image.content.contains(&number) {
                    self.wrote(vm, copy.host, target, &image, begun_at);
                    let host = self.world.host(copy.host).name();
                    written.push(format!("{number} to {} {target} on {host}", self.vms[vm].name));
                }
            }
        }
        self.record(&format!("write {}", written.join(", ")));
    }

    /// Records the next write as made on the disk `target`, whose image is now `image`.
    fn wrote(&mut self, vm: usize, host: usize, target: &str, image: &Image, at: Duration) {
        let number = self.ledger.next_write();
        if let Some(own) = self.own.get_mut(&self.world.place(host, &image.file)) {
            own.content.insert(number);
        }
        let second = &mut self.vms[vm].second;
        if target == SECOND {
            second.add(self.world.side_of(host), number);
        }
        if target == SECOND && second.is_excluded() {
            self.ledger.wrote_unreplicated(at);
        } else {
            self.ledger.wrote(vm, host, target, at);
        }
    }

    /// Applies a random change. Returns false if it is not applicable now.
    pub(super) fn change(&mut self) -> bool {
        let side = self.random.below(2);
        let kind = self.random.below(14);
        match kind {
            0 => self.up() == [true; 2] && self.lose(side),
            1 | 2 => self.revive(side),
            12 | 13 => self.forget_old_copy(side),
            3 => self.up()[side] && self.create(side, None, !self.random.one_in(4)),
            _ => {
                let Some((vm, copy)) = self.random.one_of(self.undisturbed()) else { return false };
                match kind {
                    4 | 5 => self.clone_of(vm, &copy),
                    6 => self.random.one_in(2) && self.delete(vm, &copy),
                    7 | 8 => !copy.disks.contains_key(SECOND) && self.attach(vm, &copy, None),
                    9 | 10 => self.move_disk(vm, &copy),
                    _ => self.grow(vm, &copy),
                }
            }
        }
    }

    /// The VMs that run at their authoritative site and are not about to be stopped.
    fn undisturbed(&self) -> Vec<(usize, Running)> {
        let stays = |vm: &Vm| {
            let phase = self.phases.of(vm.keeper, &vm.name);
            ["sending", "unprotected", "failed_over"].contains(&phase)
                && !self.is_homecoming
                && !vm.may_return
                && !vm.may_fork()
        };
        let all = self.vms.iter().enumerate().filter(|(_, vm)| stays(vm));
        all.filter_map(|(number, vm)| Some((number, vm.running[vm.keeper].clone()?))).collect()
    }

    /// Simulates a power cut.
    pub(super) fn lose(&mut self, side: usize) -> bool {
        self.record(&format!("{} is lost", self.world.clusters[side].name()));
        self.world.clusters[side].nodes().iter().for_each(|node| node.lose());
        // Starts and stops by Landfall up to now must not be attributed to the power cut.
        self.catch_up();
        let mut ran = Vec::new();
        for number in self.world.hosts_of(side) {
            let host = self.world.host(number);
            for name in &host.domains(&["--name"]) {
                if name.starts_with(HELPER) {
                    // The helper domain may already be exiting with its VM service.
                    _ = host.try_virsh(&["destroy", name]);
                    continue;
                }
                host.kill_qemu(name);
                ran.push((number, name.to_owned()));
            }
        }
        (0..self.vms.len()).for_each(|vm| self.stopped(vm, side, Stopper::Other));
        self.lost[side] = Some(ran);
        true
    }

    /// Restores power. Usually libvirt restarts the VMs before any agent starts.
    pub(super) fn revive(&mut self, side: usize) -> bool {
        let Some(mut ran) = self.lost[side].take() else { return false };
        ran.retain(|(host, name)| !self.random.one_in(4) && self.world.host(*host).try_virsh(&["start", name]).is_ok());
        self.world.clusters[side].start_agents();
        self.world.clusters[side].wait_formed();
        self.repaired_at = self.now();
        self.record(&format!("{} is back, and libvirt has started {ran:?}", self.world.clusters[side].name()));
        true
    }

    /// Defines and starts a VM at `side`, or on the host that has its `base`.
    pub(super) fn create(&mut self, side: usize, base: Option<(usize, &Path)>, is_protected: bool) -> bool {
        if self.vms.iter().filter(|vm| !vm.is_deleted).count() >= VMS_MAX {
            return false;
        }
        let name = format!("vm{}", self.vms.len());
        let number = base.map(|(host, _)| host).or(self.random.one_of(self.world.hosts_of(side))).unwrap();
        let mut images = vec![("vda", self.image(number, base.map(|(_, file)| file)))];
        if self.random.one_in(2) {
            images.push((SECOND, self.image(number, None)));
        }
        let host = self.world.host(number);
        let disks: String = images.iter().map(|(target, (file, _))| self.storage.element(file, target)).collect();
        let file = host.folder().join("domain.xml");
        fs::write(&file, xml(&name, &[], &disks)).unwrap();
        host.virsh(&["define", path(&file)]);
        host.virsh(&["start", &name]);
        self.record(&format!("{name} is created on {} with {images:?}, over {base:?}", host.name()));
        let is_excluded = images.len() == 2 && self.random.one_in(2);
        let disks: Disks = images.into_iter().map(|(target, (_, content))| (target.to_owned(), content)).collect();
        let mut vm = Vm { name: name.clone(), home: side, keeper: side, ..Vm::default() };
        vm.second.hold(side, disks.get(SECOND).cloned());
        self.vms.push(vm);
        self.ledger.add_vm(&name, side, disks, self.now());
        eventually(LONG, "the VM to be listed", || self.world.node(number).try_cli(["vm", "show", &name]));
        if is_protected && self.up() == [true; 2] {
            let excluded = if is_excluded { " --exclude vdb" } else { "" };
            let to = self.world.clusters[1 - side].cap();
            self.type_at(
                side,
                &format!("vm enable {name} --to {to} --recovery-points 6{excluded} --timeout 25s"),
                None,
            );
        }
        true
    }

    fn switch_off(&mut self, vm: usize, copy: &Running) {
        eventually(LONG, "the VM to end", || {
            self.world.host(copy.host).try_virsh(&["destroy", &copy.uuid, "--graceful"])
        });
        self.stopped(vm, self.world.side_of(copy.host), Stopper::Other);
    }

    /// Marks a user's image as one that must no longer be written.
    fn seal(&mut self, host: usize, file: &Path) {
        if let Some(own) = self.own.get_mut(&self.world.place(host, file)) {
            own.hash = Some(self.world.hash(host, file));
        }
    }

    /// The VM becomes a template that stays off, and a linked clone runs on its image.
    fn clone_of(&mut self, vm: usize, copy: &Running) -> bool {
        let base = &copy.disks["vda"].file;
        if !base.starts_with(IMAGES) || self.vms.iter().filter(|vm| !vm.is_deleted).count() >= VMS_MAX {
            return false;
        }
        self.switch_off(vm, copy);
        self.seal(copy.host, base);
        self.vms[vm].is_template = true;
        self.record(&format!("{} becomes a template", self.vms[vm].name));
        self.create(self.world.side_of(copy.host), Some((copy.host, base)), !self.random.one_in(4))
    }

    /// Deletes a VM but keeps its images.
    fn delete(&mut self, vm: usize, copy: &Running) -> bool {
        let (name, side) = (self.vms[vm].name.clone(), self.world.side_of(copy.host));
        if self.phases.of(side, &name) == "failed_over" || self.vms[vm].is_forked {
            return false;
        }
        if self.phases.of(side, &name) != "sending" || self.aside(2) == 0 {
            self.type_at(side, &format!("vm disable {name}"), None);
            self.vms[vm].is_deleted = true;
        }
        self.undefine(vm, copy);
        true
    }

    /// A VM that is still protected may later be started at the other site.
    pub(super) fn undefine(&mut self, vm: usize, copy: &Running) {
        self.switch_off(vm, copy);
        self.world.host(copy.host).virsh(&["undefine", &copy.uuid, "--checkpoints-metadata"]);
        copy.disks.values().for_each(|image| self.seal(copy.host, &image.file));
        self.vms[vm].vanish(self.world.side_of(copy.host));
        self.record(&format!("{} is deleted", self.vms[vm].name));
    }

    /// An operator undefines a stopped old copy. Its images remain, and no longer belong to any VM.
    fn forget_old_copy(&mut self, side: usize) -> bool {
        let is_it = |vm: &&Vm| {
            let is_plain = vm.is_forked && vm.keeper != side && !vm.second.is_excluded() && !vm.is_template;
            is_plain && !vm.may_return && vm.running[side].is_none() && self.phases.of(side, &vm.name) == "branched"
        };
        let Some(name) = self.random.one_of(self.vms.iter().filter(is_it)).map(|vm| vm.name.clone()) else {
            return false;
        };
        for host in self.world.hosts_of(side).filter(|_| !self.is_homecoming) {
            if self.world.host(host).try_virsh(&["undefine", &uuid(&name), "--checkpoints-metadata"]).is_ok() {
                self.record(&format!("the old copy of {name} is undefined"));
                return true;
            }
        }
        false
    }

    /// Attaches a second disk to a VM: `moved`, or a new one. If the VM's own second disk is excluded, this one
    /// substitutes for it.
    fn attach(&mut self, vm: usize, copy: &Running, moved: Option<(PathBuf, Content)>) -> bool {
        let (file, content) = moved.unwrap_or_else(|| self.image(copy.host, None));
        let element = self.world.host(copy.host).folder().join("disk.xml");
        fs::write(&element, self.storage.element(&file, SECOND)).unwrap();
        let words = ["attach-device", &copy.uuid, path(&element), "--persistent"];
        eventually(LONG, "the disk to be attached", || self.world.host(copy.host).try_virsh(&words));
        self.change_second_disk(vm, copy.host, Some(content));
        self.record(&format!("{} gets {}", self.vms[vm].name, file.display()));
        true
    }

    /// Records that the second disk of the VM on `host` was replaced or removed.
    fn change_second_disk(&mut self, number: usize, host: usize, content: Option<Content>) {
        let now = self.now();
        let mut disks = self.ledger.disks_on(number, host).clone();
        disks.remove(SECOND);
        disks.extend(content.clone().map(|content| (SECOND.to_owned(), content)));
        let vm = &mut self.vms[number];
        self.ledger.changed_disks(number, host, vm.second.replicated(disks), now);
        vm.second.hold(self.world.side_of(host), content);
        vm.disks_since = now;
        vm.complete_at = None;
    }

    fn move_disk(&mut self, vm: usize, copy: &Running) -> bool {
        let is_plain = |vm: usize| !self.vms[vm].second.is_excluded();
        let has_space =
            |(other, to): &(usize, Running)| to.host == copy.host && !to.disks.contains_key(SECOND) && is_plain(*other);
        let to = self.random.one_of(self.undisturbed().into_iter().filter(has_space));
        let (Some(image), Some((other, to)), true) = (copy.disks.get(SECOND), to, is_plain(vm)) else { return false };
        let host = self.world.host(copy.host);
        let content = self.ledger.disks_on(vm, copy.host)[SECOND].clone();
        self.change_second_disk(vm, copy.host, None);
        // These guests do not release a disk for hot-unplug.
        self.switch_off(vm, copy);
        host.virsh(&["detach-disk", &copy.uuid, SECOND, "--config"]);
        eventually(LONG, "the VM to run again", || {
            host.try_virsh(&["start", &copy.uuid])
                .or_else(|said| host.try_virsh(&["domid", &copy.uuid]).ok().filter(|id| id != "-").ok_or(said))
        });
        self.record(&format!("{} gives up its second disk", self.vms[vm].name));
        self.attach(other, &to, Some((image.file.clone(), content)))
    }

    fn grow(&mut self, vm: usize, copy: &Running) -> bool {
        let (target, image) = self.random.one_of(&copy.disks).unwrap();
        // QEMU cannot enlarge a device.
        if Kind::of(&image.file) == Kind::Block {
            return false;
        }
        let size = format!("{}B", image.bytes + STRIPE as u64);
        // QEMU refuses it while the disk is read.
        eventually(LONG, "the disk to grow", || {
            self.world.host(copy.host).try_virsh(&["blockresize", &copy.uuid, target, &size])
        });
        self.record(&format!("{target} of {} grows to {size}", self.vms[vm].name));
        true
    }
}
