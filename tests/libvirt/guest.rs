//! A real guest: a distribution kernel and a custom init process, which writes numbered records and answers pings.

pub mod records;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use landfall_kit::process::eventually;

use crate::machine::{Disk, Machine, path, xml};
use crate::site::{Host, outcome};

/// The directory into which `./test --all` unpacks the guest's packages.
pub const PACKAGES: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/libvirt/packages");
const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/libvirt/guest");
/// The files shared with the guest of `landfall demo --libvirt`.
const DEMO: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/agent/cli/src/demo/libvirt");
/// How long a guest may take to start without KVM. Beside three other tests on two slow cores, it has taken two minutes.
pub const BOOT_MAX: Duration = Duration::from_secs(300);

/// The files that a guest starts from.
pub struct System {
    kernel: PathBuf,
    initrd: PathBuf,
}

impl System {
    /// Returns the files in the target directory, rebuilding outdated ones. Reports a skip and returns `None` if
    /// `./test --all` could not fetch a kernel.
    pub fn made(test: &str) -> Option<Self> {
        let complete = Path::new(PACKAGES).join("complete");
        if !complete.exists() {
            assert!(std::env::var_os("LANDFALL_NEED_LIBVIRT").is_none(), "{test}: no {}", complete.display());
            landfall_kit::say_skipped(test, "it needs a kernel, which ./test --all fetches");
            return None;
        }
        let kernel = found("boot", "vmlinuz-").into_values().next().expect("a kernel");
        let initrd = Path::new(PACKAGES).with_file_name("initrd");
        let changed =
            |path: PathBuf| fs::metadata(path).and_then(|found| found.modified()).unwrap_or(SystemTime::UNIX_EPOCH);
        let sources = [(DEMO, "init"), (DEMO, "initrd.sh"), (SOURCES, "writer.rs"), (SOURCES, "records.rs")]
            .map(|(folder, name)| Path::new(folder).join(name));
        if sources.into_iter().chain([complete]).map(changed).max() >= Some(changed(initrd.clone())) {
            make(&initrd);
        }
        Some(Self { kernel, initrd })
    }

    /// Whether the guest runs QEMU's agent.
    pub fn has_agent(&self) -> bool {
        let libraries = outcome(Command::new("ldd").arg(format!("{PACKAGES}/usr/sbin/qemu-ga")));
        libraries.is_ok_and(|libraries| !libraries.contains("not found"))
    }

    /// Whether `address` answers a ping from `host`.
    pub fn ping(&self, host: &Host, address: &str) -> bool {
        let busybox = found("bin", "busybox").into_values().next().expect("busybox");
        outcome(host.command(path(&busybox)).args(["ping", "-c", "1", "-W", "1", address])).is_ok()
    }
}

/// Returns the files in a directory of the packages whose names have the given prefix, sorted by name.
fn found(below: &str, prefix: &str) -> BTreeMap<String, PathBuf> {
    let folders = [below, &format!("usr/{below}")].map(|folder| Path::new(PACKAGES).join(folder));
    let there = folders.iter().filter(|folder| folder.exists());
    let listed = outcome(Command::new("find").args(there).args(["-type", "f", "-name", &format!("{prefix}*")]));
    let files = listed.expect("find").lines().map(PathBuf::from).collect::<Vec<_>>();
    let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    files.into_iter().map(|path| (name(&path), path)).collect()
}

/// Builds the guest's file system in a private directory, so that concurrent tests never see a partial one.
fn make(initrd: &Path) {
    let work = tempfile::tempdir_in(initrd.parent().expect("a folder")).expect("the target folder can be written");
    let root = work.path().join("root");
    fs::create_dir_all(root.join("bin")).expect("the target folder can be written");
    let rustc = std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    let mut compile = Command::new(rustc);
    compile.args(["--edition=2024", "-O", "-Ctarget-feature=+crt-static", "-Cstrip=symbols", "-o"]);
    compile.arg(root.join("bin/writer")).arg(format!("{SOURCES}/writer.rs"));
    outcome(&mut compile).expect("the guest's program compiles");
    fs::copy(Path::new(DEMO).join("init"), root.join("init")).expect("the guest's first process");
    outcome(Command::new("/bin/sh").args([&format!("{DEMO}/initrd.sh"), PACKAGES]).arg(work.path()))
        .expect("initrd.sh");
    fs::rename(work.path().join("initrd"), initrd).expect("the target folder can be written");
}

impl Machine<'_> {
    /// Defines and starts the VM with a guest; `words` are passed to the guest's init process.
    pub fn boot(&self, system: &System, disks: &[Disk<'_>], devices: &str, words: &str) {
        // QEMU gets this file already open. A migration's destination would find it in use if libvirt changed its owner.
        let serial = format!(
            "<serial type='file'><source path='{}'><seclabel model='dac' relabel='no'/></source></serial>",
            self.console().display()
        );
        // Next to the disks, where QEMU's user can read them.
        let [kernel, initrd] = [(&system.kernel, "kernel"), (&system.initrd, "initrd")].map(|(file, name)| {
            fs::copy(file, self.folder.join(name)).map(|_| self.folder.join(name)).expect("test directory I/O")
        });
        let from = format!(
            "<kernel>{}</kernel><initrd>{}</initrd><cmdline>console=ttyS0 quiet panic=1 mitigations=off {words}</cmdline></os>",
            kernel.display(),
            initrd.display()
        );
        let xml = xml(&self.name, disks, &format!("{devices}{serial}"));
        let xml = xml.replace("<memory unit='MiB'>64<", "<memory unit='MiB'>192<").replace("</os>", &from);
        self.host.virsh(&["define", path(&self.file("domain.xml", &xml))]);
        self.host.virsh(&["start", &self.name]);
    }

    /// Waits until the guest reports a record newer than `number`, and returns the last reported record.
    #[track_caller]
    pub fn writes_past(&self, number: u64) -> u64 {
        eventually(BOOT_MAX, &format!("the guest {} to write past record {number}", self.name), || {
            let told = fs::read(self.console()).map_err(|fault| fault.to_string())?;
            let told = String::from_utf8_lossy(&told);
            assert!(!told.contains("RECORDS ended"), "the guest has stopped writing: {told}");
            let now = told.rsplit_once(", now ").and_then(|(_, rest)| rest.split(',').next()?.parse::<u64>().ok());
            now.filter(|now| *now > number).ok_or_else(|| told.lines().next_back().unwrap_or_default().to_owned())
        })
    }

    /// The file with the guest's console output.
    pub fn console(&self) -> PathBuf {
        self.folder.join("console")
    }
}

/// The newest record in the image of each of these disks, as a guest would find them.
#[track_caller]
pub fn instant_of(images: &[PathBuf]) -> u64 {
    let newest = |image: &PathBuf| {
        let file = File::open(image).expect("an image");
        records::newest(|block, place| file.read_exact_at(block, place))
            .unwrap_or_else(|fault| panic!("{}: {fault}", image.display()))
    };
    let newest: Vec<u64> = images.iter().map(newest).collect();
    records::instant(&newest).unwrap_or_else(|fault| panic!("{fault}"))
}
