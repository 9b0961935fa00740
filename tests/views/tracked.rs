//! A minimal hypervisor: a qcow2 image that its guest writes, point-in-time views served by `qemu-nbd`, and persistent
//! bitmaps of the writes since a mark.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use landfall_agent::VmService;
use landfall_agent::vm_service::{
    FreezeId, FreezeMethod, Frozen, Image, ImageFormat, Registration, SettingsView, StorageReport, Thawed, VmReport,
    VmRole, VmState,
};
use landfall_kit::nbd::{QemuNbd, qemu};
use landfall_proto::id::{Root, VmId};
use landfall_proto::message::control::Consistency;
use landfall_proto::model::{DiskSpec, VmSpec};
use landfall_proto::{Class, Refusal};
use landfall_replica::image::content_root;
use landfall_vm::instant::{Abilities, Asked, Instant, Mark, View};

/// What an instant was asked for.
#[derive(Clone, Copy, Debug)]
pub struct Wanted {
    /// Whether it named a mark that is known here.
    pub known: bool,
}

/// A VM service with one VM, or with none.
pub struct Tracked {
    folder: PathBuf,
    guest: Option<Mutex<Guest>>,
    registered: Mutex<BTreeMap<VmId, VmSpec>>,
}

#[derive(Default)]
struct Guest {
    image: PathBuf,
    /// What the disk has: the guest's own view.
    content: Vec<u8>,
    next: u64,
    /// The instants that are held: their server and the bitmap that began with them.
    held: BTreeMap<u64, (QemuNbd, String)>,
    marks: BTreeMap<Mark, String>,
    asked: Vec<Wanted>,
    /// How many instants are still granted, and how many after them are refused.
    busy: (u32, u32),
    write_next: Option<(usize, u8)>,
}

impl Guest {
    fn image(&self) -> &str {
        self.image.to_str().unwrap()
    }

    fn write(&mut self, at: usize, byte: u8) {
        qemu("qemu-io", &["-f", "qcow2", "-c", &format!("write -P {byte} {at} 4k"), self.image()]);
        self.content[at..at + 4096].fill(byte);
    }

    fn end(&mut self, freeze: FreezeId, mark: Option<(Mark, Option<Mark>)>) -> Thawed {
        let held = self.held.remove(&freeze.0);
        let Some((server, bitmap)) = held else { return Thawed { held: false, stood_still_micros: 0 } };
        drop(server);
        match mark {
            Some((mark, keep)) => {
                self.marks.retain(|known, _| Some(*known) == keep);
                self.marks.insert(mark, bitmap);
            }
            None => qemu("qemu-img", &["bitmap", "--remove", self.image(), &bitmap]),
        }
        Thawed { held: true, stood_still_micros: 0 }
    }
}

/// The VM.
pub fn vm() -> VmSpec {
    VmSpec {
        id: "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c0ff".parse().unwrap(),
        name: "web".parse().unwrap(),
        disks: vec![DiskSpec { target: "vda".parse().unwrap(), bytes: super::BYTES as u64 }],
        adapters: Vec::new(),
        launch: Default::default(),
    }
}

fn not_here() -> Refusal {
    Refusal::new(Class::Refused, "not_supported", "this VM service does not do that")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Tracked {
    /// A node that has no VM of its own.
    pub fn empty(folder: &Path) -> Self {
        std::fs::create_dir_all(folder.join("replicas")).unwrap();
        Self { folder: folder.to_owned(), guest: None, registered: Mutex::default() }
    }

    /// A node whose VM has a disk of `bytes`, most of it never written.
    pub fn with_vm(folder: &Path, bytes: usize) -> Self {
        let this = Self::empty(folder);
        let image = folder.join("live.qcow2");
        qemu("qemu-img", &["create", "-q", "-f", "qcow2", image.to_str().unwrap(), &bytes.to_string()]);
        let mut guest = Guest { image, content: vec![0; bytes], ..Guest::default() };
        (0..20).for_each(|number| guest.write(number * (17 << 20), number as u8 + 100));
        Self { guest: Some(Mutex::new(guest)), ..this }
    }

    fn guest(&self) -> MutexGuard<'_, Guest> {
        lock(self.guest.as_ref().unwrap())
    }

    /// The guest writes 4 KiB of `byte`.
    pub fn write(&self, at: usize, byte: u8) {
        self.guest().write(at, byte);
    }

    /// The guest writes 4 KiB of `byte`, and no bitmap records it.
    pub fn write_unseen(&self, at: usize, byte: u8) {
        let mut guest = self.guest();
        guest.write(at, byte);
        let bitmaps = guest.marks.values().chain(guest.held.values().map(|(_, bitmap)| bitmap));
        bitmaps.for_each(|bitmap| qemu("qemu-img", &["bitmap", "--clear", guest.image(), bitmap]));
    }

    /// The guest writes right after the next instant, which does not show it.
    pub fn write_during_next_instant(&self, at: usize, byte: u8) {
        self.guest().write_next = Some((at, byte));
    }

    /// The next `after` instants are granted, and `times` are then refused.
    pub fn be_busy(&self, after: u32, times: u32) {
        self.guest().busy = (after, times);
    }

    /// No mark is known any more.
    pub fn forget_marks(&self) {
        self.guest().marks.clear();
    }

    /// What the instants were asked for, oldest first.
    pub fn asked(&self) -> Vec<Wanted> {
        self.guest().asked.clone()
    }

    /// The root of a point with what the disk has now.
    pub fn root(&self) -> Root {
        let (mut content, next) = {
            let guest = self.guest();
            (guest.content.clone(), guest.write_next)
        };
        if let Some((at, byte)) = next {
            content[at..at + 4096].fill(byte);
        }
        let vm = vm();
        let disk = Root(*blake3::hash(&content).as_bytes());
        content_root([(&vm.disks[0].target, content.len() as u64, &disk)])
    }
}

#[async_trait]
impl VmService for Tracked {
    async fn probe(&self) -> Result<(), Refusal> {
        Ok(())
    }

    async fn list(&self) -> Result<Vec<VmReport>, Refusal> {
        let report = |vm: VmSpec, role, state, images| VmReport {
            vm,
            role,
            state,
            run: 1,
            stopped_only: false,
            images,
            fault: None,
        };
        // Whoever opened the image of a VM that runs would find nothing.
        let path = self.folder.join("not-to-be-opened.qcow2");
        let bytes = super::BYTES as u64;
        let image = Image { target: "vda".parse()?, path, format: ImageFormat::Qcow2, bytes };
        let own = self.guest.iter().map(|_| report(vm(), VmRole::Primary, VmState::Running, vec![image.clone()]));
        let registered = lock(&self.registered).values().cloned().collect::<Vec<_>>();
        let replicas = registered.into_iter().map(|vm| report(vm, VmRole::Replica, VmState::Stopped, Vec::new()));
        Ok(own.chain(replicas).collect())
    }

    async fn apply_settings(&self, _: &SettingsView) -> Result<(), Refusal> {
        Ok(())
    }

    async fn register(&self, registration: &Registration) -> Result<(), Refusal> {
        lock(&self.registered).insert(registration.vm.id, registration.vm.clone());
        Ok(())
    }

    async fn unregister(&self, vm: VmId) -> Result<(), Refusal> {
        lock(&self.registered).remove(&vm);
        Ok(())
    }

    async fn start(&self, _: VmId) -> Result<(), Refusal> {
        Err(not_here())
    }

    async fn stop(&self, _: VmId) -> Result<(), Refusal> {
        Err(not_here())
    }

    async fn freeze(&self, _: VmId, _: Duration) -> Result<Frozen, Refusal> {
        Err(not_here())
    }

    async fn thaw(&self, freeze: FreezeId) -> Result<Thawed, Refusal> {
        Ok(self.guest().end(freeze, None))
    }

    async fn abilities(&self) -> Result<Abilities, Refusal> {
        Ok(Abilities::reading_by_instants(false))
    }

    async fn instant(&self, _: VmId, _: Duration, asked: &Asked) -> Result<Instant, Refusal> {
        let images = self.list().await?.remove(0).images;
        let mut guest = self.guest();
        if guest.busy.0 > 0 {
            guest.busy.0 -= 1;
        } else if guest.busy.1 > 0 {
            guest.busy.1 -= 1;
            return Err(Refusal::new(Class::Refused, "vm_busy", "the VM is being migrated"));
        }
        if !guest.held.is_empty() {
            return Err(Refusal::new(Class::Refused, "vm_busy", "another instant of the VM is held"));
        }
        guest.next += 1;
        let (number, bitmap) = (guest.next, format!("landfall-{}", guest.next));
        let copy = self.folder.join(format!("instant-{number}.qcow2"));
        std::fs::copy(&guest.image, &copy).unwrap();
        qemu("qemu-img", &["bitmap", "--add", "-g", "65536", guest.image(), &bitmap]);
        let since = asked.since.and_then(|mark| guest.marks.get(&mark).cloned());
        guest.asked.push(Wanted { known: since.is_some() });
        let server = QemuNbd::show(&self.folder.join(format!("{number}.nbd")), &copy, "qcow2", since.as_deref());
        // The server has it open.
        std::fs::remove_file(&copy).unwrap();
        let mut view = View::new(vm().disks[0].target.clone(), server.socket.clone(), server.export.clone());
        view.changed = since.map(|bitmap| format!("qemu:dirty-bitmap:{bitmap}"));
        guest.held.insert(number, (server, bitmap));
        if let Some((at, byte)) = guest.write_next.take() {
            guest.write(at, byte);
        }
        let (method, consistency) = (FreezeMethod::Cloned, Consistency::Crash);
        let frozen = Frozen { freeze: FreezeId(number), method, consistency, images, run: 1 };
        Ok(Instant::viewed(frozen, vec![view]))
    }

    async fn thaw_as(&self, freeze: FreezeId, mark: Mark, keep: Option<Mark>) -> Result<Thawed, Refusal> {
        Ok(self.guest().end(freeze, Some((mark, keep))))
    }

    async fn storage(&self) -> Result<Vec<StorageReport>, Refusal> {
        let (name, path) = ("default".parse()?, self.folder.join("replicas"));
        Ok(vec![StorageReport { name, path, free_bytes: 100 << 30, fault: None }])
    }
}
