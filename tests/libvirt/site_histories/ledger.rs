//! The oracle of a history: every write, and what each VM must read.
//!
//! - A disk holds a state that it has had, never a mixture of two.
//! - A VM reads what it wrote. Only an unplanned failover loses something, and no more than it announces.
//! - A VM runs twice only after such a failover.
//! - Each write is in a disk, a listed point or a branch, until that branch is discarded.
//! - The user's images change only by their VM, its failback or its restore. Bases and images of deleted VMs keep their hash.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use landfall_kit::process::eventually;

use super::PATIENCE;
use super::files::{Content, kept_images};
use super::world::{IMAGES, Image, Phases, Running, World};
use crate::machine::uuid;

/// The only disk that is excluded or moved.
pub const SECOND: &str = "vdb";
/// In place of a site: an excluded disk that no site has any more.
const NOWHERE: usize = 2;
/// How much later than its instant a point may be dated on a busy machine.
const DATING: Duration = Duration::from_secs(10);

pub type Disks = BTreeMap<String, Content>;
/// A host, and a path there.
pub type File = (usize, PathBuf);

struct Write {
    vm: usize,
    side: usize,
    /// What its disk held.
    before: Content,
    /// When it was on the disk; `None` if it has failed.
    done_at: Option<Instant>,
    /// Whether only a storage had it when a branch of its VM was discarded there. A point may outlast that branch.
    is_discarded: bool,
}

/// A command that may start a VM from a point.
#[derive(Clone, Copy, Debug)]
pub struct Fork {
    pub side: usize,
    pub typed_at: Instant,
    pub is_newest: bool,
}

#[derive(Debug)]
pub struct Vm {
    pub name: String,
    pub home: usize,
    /// The site whose version counts.
    pub keeper: usize,
    /// What it held at each site when it last ran there.
    pub copies: [Disks; 2],
    pub running: [Option<Running>; 2],
    /// The site at which its second disk is excluded.
    pub excluded_at: Option<usize>,
    /// Since when points must have the keeper's disks: they were attached, or the keeper has changed.
    pub disks_since: Instant,
    /// When a point last had all that it wrote.
    pub arrived_at: Option<Instant>,
    pub may_fork: Option<Fork>,
    /// Whether the other site has a version of its own.
    pub is_forked: bool,
    /// Whether somebody has chosen the other site's version, by `cancel` or `resolve`.
    pub may_return: bool,
    /// Whether a run may start it from an older point at the site where it is.
    pub may_go_back: bool,
    pub is_template: bool,
    /// The site at which it has no domain any more.
    pub gone_at: Option<usize>,
    /// Whether it has no replica either.
    pub is_deleted: bool,
}

/// An image that the user has made.
#[derive(Default)]
pub struct Own {
    pub content: Content,
    /// Its hash, once nobody may write it.
    pub hash: Option<blake3::Hash>,
}

#[derive(Default)]
pub struct Ledger {
    pub vms: Vec<Vm>,
    pub own: BTreeMap<File, Own>,
    /// Whether a run may be bringing VMs home.
    pub is_homecoming: bool,
    /// A VM and the site at which one of its branches may have been discarded.
    pub discarding: Option<(usize, usize)>,
    /// How often a VM has changed its site.
    pub arrivals: usize,
    /// The first write has the number 1.
    writes: Vec<Write>,
    /// The images in storages that had writes which no disk has.
    keepers: Vec<File>,
}

fn contents(running: &Running) -> Disks {
    running.disks.iter().map(|(target, image)| (target.clone(), image.content.clone())).collect()
}

impl Vm {
    pub fn new(name: String, side: usize, disks: Disks) -> Self {
        let mut copies = [Disks::new(), Disks::new()];
        copies[side] = disks;
        Self {
            name,
            home: side,
            keeper: side,
            copies,
            running: [None, None],
            excluded_at: None,
            disks_since: Instant::now(),
            arrived_at: None,
            may_fork: None,
            is_forked: false,
            may_return: false,
            may_go_back: false,
            is_template: false,
            gone_at: None,
            is_deleted: false,
        }
    }

    /// The disks that the other site must get.
    pub fn replicated(&self) -> Disks {
        let mut disks = self.copies[self.keeper].clone();
        disks.retain(|target, _| self.excluded_at.is_none() || target != SECOND);
        disks
    }

    /// Its domain at `side` is gone, and with that its claim to an excluded disk there.
    pub fn vanish(&mut self, side: usize) {
        self.gone_at = Some(side);
        self.forget(side);
    }

    /// `side` does not know any more that it has excluded a disk.
    pub fn forget(&mut self, side: usize) {
        self.excluded_at = self.excluded_at.map(|at| if at == side { NOWHERE } else { at });
    }

    fn pass_to(&mut self, side: usize) {
        (self.keeper, self.disks_since, self.arrived_at) = (side, Instant::now(), None);
        (self.is_forked, self.may_return, self.may_fork) = (false, false, None);
    }

    /// What it must hold after a move to `side` without loss. An excluded disk returns, and is anything elsewhere.
    fn handed_over(&self, side: usize, found: &Disks) -> Disks {
        let mut disks = self.replicated();
        let second = self.excluded_at.and_then(|at| if at == side { &self.copies[side] } else { found }.get(SECOND));
        disks.extend(second.map(|content| (SECOND.to_owned(), content.clone())));
        disks
    }
}

impl Ledger {
    /// The number of a write that is about to be made.
    pub fn begin_write(&mut self, vm: usize, side: usize, before: Content) -> usize {
        self.writes.push(Write { vm, side, before, done_at: None, is_discarded: false });
        self.writes.len()
    }

    /// Takes in what the disk `target` in `file` holds after the newest write.
    pub fn end_write(&mut self, file: &File, target: &str, content: &Content) {
        let number = self.writes.len();
        let write = self.writes.last_mut().unwrap();
        if content.contains(&number) {
            write.done_at = Some(Instant::now());
            if let Some(own) = self.own.get_mut(file) {
                own.content.insert(number);
            }
            self.vms[write.vm].copies[write.side].get_mut(target).unwrap().insert(number);
        }
    }

    pub fn is_a_state(&self, image: &Image) -> Result<(), String> {
        let mut before = image.content.clone();
        match before.pop_last().map(|last| self.writes.get(last - 1)) {
            Some(last) if last.is_none_or(|last| last.before != before) => {
                Err(format!("no disk has ever held {image:?}"))
            }
            _ => Ok(()),
        }
    }

    /// All that `side` has stored is gone. What the VMs hold at the other site must still be found.
    pub fn burn(&mut self, world: &World, side: usize) {
        self.own.retain(|(host, _), _| world.side_of(*host) != side);
        self.vms.iter_mut().for_each(|vm| vm.vanish(side));
        let saved: Content = self.vms.iter().flat_map(|vm| vm.copies[1 - side].values()).flatten().copied().collect();
        for (write, number) in self.writes.iter_mut().zip(1..) {
            write.is_discarded |= write.side == side && !saved.contains(&number);
        }
    }

    /// A restore has given a VM these `disks`. What it had written since must be found in a point.
    pub fn restored(&mut self, vm: usize, disks: &Disks) {
        let vm = &mut self.vms[vm];
        vm.copies[vm.keeper].extend(disks.clone());
        (vm.disks_since, vm.arrived_at) = (Instant::now(), None);
    }

    pub fn discard<'a>(&mut self, writes: impl Iterator<Item = &'a usize>) {
        writes.for_each(|number| self.writes[number - 1].is_discarded = true);
    }

    /// Nothing that a command has begun is still to come.
    pub fn at_rest(&mut self, phases: &Phases) {
        self.is_homecoming = false;
        for vm in &mut self.vms {
            vm.may_go_back &= phases.of(vm.keeper, &vm.name) == "returning";
            vm.may_fork.take_if(|fork| phases.of(fork.side, &vm.name) == "receiving");
        }
    }

    /// Holds each VM that runs against what it wrote. Says which have changed their site.
    pub fn judge(&mut self, world: &World, phases: &Phases, running: Vec<Running>) -> Vec<String> {
        let (mut arrivals, mut running) = (Vec::new(), running);
        for number in 0..self.vms.len() {
            let id = uuid(&self.vms[number].name);
            let mut now = [None, None];
            for copy in running.extract_if(.., |copy| copy.uuid == id) {
                let before = now[world.side_of(copy.host)].replace(copy);
                assert!(before.is_none(), "{} runs on two hosts of a site", self.vms[number].name);
            }
            if !self.vms[number].is_deleted {
                arrivals.extend(self.judge_vm(world, phases, number, &now));
                self.vms[number].gone_at.take_if(|side| now[*side].is_some());
                self.vms[number].running = now;
            }
        }
        self.arrivals += arrivals.len();
        arrivals
    }

    fn judge_vm(
        &mut self,
        world: &World,
        phases: &Phases,
        number: usize,
        now: &[Option<Running>; 2],
    ) -> Option<String> {
        let vm = &self.vms[number];
        let (name, other) = (vm.name.clone(), 1 - vm.keeper);
        let phase = phases.of(vm.keeper, &name);
        let mut found = now[other].as_ref().map(contents);
        let run = |copy: &Option<Running>| copy.as_ref().map(|copy| (copy.host, copy.run.clone()));
        let is_new = found.is_some() && run(&now[other]) != run(&vm.running[other]);
        let has_let_go = ["leaving", "left", "returning", "receiving"].contains(&phase);
        let is_unplanned = || {
            let status = world.clusters[other].first().try_cli(["failover", "status", &uuid(&name)]).ok();
            status.filter(|status| status["kind"] == "unplanned")
        };
        let fork =
            vm.may_fork.filter(|fork| is_new && fork.side == other).and_then(|fork| Some((fork, is_unplanned()?)));
        let how = if let (Some((fork, status)), Some(found)) = (fork, &found) {
            self.check_loss(vm, found, fork, Duration::from_secs(status["loss_seconds"].as_u64().unwrap()));
            Some("from a point")
        } else if vm.may_return && phase == "receiving" && phases.of(other, &name) != "failed_over" {
            Some("as it was there")
        } else if let Some(found) = found.as_ref().filter(|_| if vm.is_forked { is_new && has_let_go } else { true }) {
            assert!(now[vm.keeper].is_none(), "{name} runs twice: {vm:?}");
            assert_eq!(*found, vm.handed_over(other, found), "{name} has not arrived with what it wrote: {vm:?}");
            Some("without loss")
        } else if now.iter().all(Option::is_none) && [phase, phases.of(other, &name)] == ["receiving", "sending"] {
            found = Some(vm.handed_over(other, &Disks::new()));
            Some("while it is off")
        } else {
            None
        };
        let vm = &mut self.vms[number];
        let has_restarted = run(&now[vm.keeper]) != run(&vm.running[vm.keeper]);
        if let Some(copy) = now[vm.keeper].as_ref().filter(|_| vm.may_go_back && has_restarted && how.is_none()) {
            // What it has written since must be found in a branch.
            vm.copies[vm.keeper] = contents(copy);
            vm.disks_since = Instant::now();
        }
        if let Some(how) = how {
            vm.pass_to(other);
            vm.is_forked = how == "from a point";
            if let Some(found) = found.filter(|_| how != "as it was there") {
                vm.copies[other] = found;
            }
        }
        for (side, copy) in now.iter().enumerate() {
            let is_same = copy.as_ref().is_none_or(|copy| contents(copy) == vm.copies[side]);
            assert!(is_same, "{name} does not read what it wrote: {copy:?} is not as in {vm:?}");
        }
        how.map(|how| format!("{name} is at {} {how}: {:?}", world.clusters[other].name(), vm.copies[other]))
    }

    /// `found` must have all that the VM wrote until `loss` before its failover, and nothing else.
    fn check_loss(&self, vm: &Vm, found: &Disks, fork: Fork, loss: Duration) {
        let announced = fork.typed_at.checked_sub(loss + DATING);
        let until = announced.max(vm.arrived_at.filter(|_| fork.is_newest));
        let Some(until) = until.filter(|until| *until > vm.disks_since) else { return };
        for (target, wrote) in vm.replicated() {
            let is_due = |number: &&usize| self.writes[**number - 1].done_at.is_some_and(|at| at < until);
            let due: Content = wrote.iter().filter(is_due).copied().collect();
            let has = found.get(&target).cloned().unwrap_or_default();
            let is_right = due.is_subset(&has) && has.is_subset(&wrote);
            assert!(is_right, "{target} has {has:?} after a loss of {loss:?}, and must have {due:?}: {vm:?}");
        }
    }

    /// Checks the user's images, and finds each write.
    pub fn check_files(&mut self, world: &World) {
        let mut found = Content::new();
        let copies = self.vms.iter().flat_map(|vm| vm.running.iter().flatten());
        let open: BTreeMap<File, &Content> = copies
            .flat_map(|copy| copy.disks.values().map(|image| (world.place(copy.host, &image.file), &image.content)))
            .collect();
        // A new image that a failback has made is the user's from then on.
        for file in open.keys().filter(|(_, file)| file.starts_with(IMAGES)) {
            self.own.entry(file.clone()).or_default();
        }
        for ((host, file), own) in &mut self.own {
            if let Some(hash) = own.hash {
                let now = world.hash(*host, file);
                assert_eq!(now, hash, "{} was written, and is a base or belongs to no VM", file.display());
            } else if let Some(now) = open.get(&(*host, file.clone())) {
                own.content.clone_from(now);
            } else {
                let is_excluded = |vm: &Vm| {
                    vm.excluded_at == Some(world.side_of(*host))
                        && vm.copies[world.side_of(*host)].get(SECOND) == Some(&own.content)
                };
                let may_change = self.is_homecoming && (own.content.is_empty() || !self.vms.iter().any(is_excluded));
                let now = world.read(*host, file).map(|image| image.content);
                assert!(
                    may_change || now.as_ref() == Ok(&own.content),
                    "{} had {:?}, and has {now:?}",
                    file.display(),
                    own.content
                );
                own.content = now.unwrap_or_default();
            }
            found.extend(&own.content);
        }
        let in_use = self
            .vms
            .iter()
            .flat_map(|vm| (0..2).filter(|side| vm.running[*side].is_some()).map(|side| &vm.copies[side]));
        found.extend(in_use.flat_map(Disks::values).flatten());
        let done = self.writes.iter().zip(1..).filter(|(write, _)| write.done_at.is_some());
        let mut missing: Content = done.map(|(_, number)| number).filter(|number| !found.contains(number)).collect();
        let discarding = self.discarding.take();
        for number in &missing {
            let write = &mut self.writes[number - 1];
            write.is_discarded |= Some((write.vm, write.side)) == discarding;
        }
        missing.retain(|number| !self.writes[number - 1].is_discarded);
        // An image may be renamed or merged just when it is looked for.
        eventually(PATIENCE, "each write to be in a disk, a point or a branch", || {
            self.find(world, &mut missing);
            if missing.is_empty() { Ok(()) } else { Err(format!("the writes {missing:?} are lost")) }
        });
    }

    /// Takes out of `missing` what the storages have.
    fn find(&mut self, world: &World, missing: &mut Content) {
        let of_host = |host| kept_images(world, host).into_iter().map(move |file| (host, file));
        let mut kept: Vec<File> = world.hosts().flat_map(of_host).collect();
        kept.sort_by_key(|file| !self.keepers.contains(file));
        self.keepers.clear();
        for (host, file) in kept {
            let before = missing.len();
            if before > 0
                && let Ok(image) = world.read(host, &file)
            {
                missing.retain(|number| !image.content.contains(number));
            }
            self.keepers.extend((missing.len() < before).then_some((host, file)));
        }
    }
}
