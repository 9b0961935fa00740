//! A libvirt backup job: a point-in-time view of a VM's disks, served over NBD.

use std::fmt::Write;
use std::fs;
use std::io::{BufRead, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use landfall_kit::process::eventually;
use serde_json::Value;

use crate::machine::{Machine, image, path};
use crate::site::{Host, outcome};

/// The folder beside a VM's images in which QEMU may create a job's socket.
const SOCKET_FOLDER: &str = "job";

/// The parameters of a job.
#[derive(Clone, Debug)]
pub struct Job<'a> {
    disks: &'a [&'a str],
    whole: &'a [&'a str],
    since: Option<&'a str>,
    mark: Option<&'a str>,
    socket: Option<PathBuf>,
    scratch: Option<PathBuf>,
}

/// An offset and a length on a disk, in KiB.
pub type Extent = (u64, u64);

impl<'a> Job<'a> {
    /// A job that reads these disks.
    pub fn of(disks: &'a [&'a str]) -> Self {
        Self { disks, whole: &[], since: None, mark: None, socket: None, scratch: None }
    }

    /// Reports the changes since the checkpoint `mark`.
    pub fn since(self, mark: &'a str) -> Self {
        Self { since: Some(mark), ..self }
    }

    /// Reports no changes for these disks, which are read in full.
    pub fn whole(self, disks: &'a [&'a str]) -> Self {
        Self { whole: disks, ..self }
    }

    /// Creates a checkpoint at the start of the job.
    pub fn mark(self, mark: &'a str) -> Self {
        Self { mark: Some(mark), ..self }
    }

    /// Serves on a socket other than [`Machine::socket`].
    pub fn socket(self, socket: PathBuf) -> Self {
        Self { socket: Some(socket), ..self }
    }

    /// Stores the data that the guest overwrites in this directory, instead of `scratch` beside the images.
    pub fn scratch(self, folder: PathBuf) -> Self {
        Self { scratch: Some(folder), ..self }
    }

    fn xml(&self, socket: &Path, scratch: &Path) -> String {
        let mut xml = "<domainbackup mode='pull'>".to_owned();
        if let Some(since) = self.since {
            write!(xml, "<incremental>{since}</incremental>").expect("a string");
        }
        write!(xml, "<server transport='unix' socket='{}'/><disks>", socket.display()).expect("a string");
        for disk in self.disks {
            let changes = match self.since {
                Some(_) if self.whole.contains(disk) => "backupmode='full'",
                Some(_) => "exportbitmap='changed'",
                None => "",
            };
            let file = scratch.join(disk);
            write!(
                xml,
                "<disk name='{disk}' backup='yes' type='file' exportname='{disk}' {changes}><driver type='qcow2'/><scratch \
                 file='{}'/></disk>",
                file.display()
            )
            .expect("a string");
        }
        xml + "</disks></domainbackup>"
    }

    fn checkpoint(&self) -> Option<String> {
        let disks = self.disks.iter().map(|disk| format!("<disk name='{disk}' checkpoint='bitmap'/>"));
        let disks: String = disks.collect();
        Some(format!("<domaincheckpoint><name>{}</name><disks>{disks}</disks></domaincheckpoint>", self.mark?))
    }
}

impl Machine<'_> {
    /// Starts a job.
    #[track_caller]
    pub fn begin(&self, job: &Job<'_>) {
        self.try_begin(job).unwrap_or_else(|said| panic!("cannot start a job for {}: {said}", self.name));
    }

    /// Starts a job, or returns libvirt's error.
    pub fn try_begin(&self, job: &Job<'_>) -> Result<String, String> {
        self.begin_at(self.host, job)
    }

    /// Starts a job on the host to which the VM has migrated.
    pub fn begin_at(&self, host: &Host, job: &Job<'_>) -> Result<String, String> {
        let scratch = job.scratch.clone().unwrap_or_else(|| self.folder.join("scratch"));
        fs::create_dir_all(&scratch).expect("test directory I/O");
        let socket = job.socket.clone().unwrap_or_else(|| self.socket());
        // QEMU creates the socket itself.
        let sockets = self.folder.join(SOCKET_FOLDER);
        fs::create_dir_all(&sockets).expect("test directory I/O");
        host.give_to_qemu(&sockets);
        let xml = self.file("backup.xml", &job.xml(&socket, &scratch));
        let checkpoint = job.checkpoint().map(|xml| self.file("checkpoint.xml", &xml));
        let arguments = ["backup-begin", &self.name, path(&xml)];
        host.try_virsh(&[&arguments[..], checkpoint.as_deref().map(path).as_slice()].concat())
    }

    /// Stops the job and waits until it is cleaned up.
    #[track_caller]
    pub fn end(&self) {
        self.end_at(self.host);
    }

    /// Stops the job on the host to which the VM has migrated.
    #[track_caller]
    pub fn end_at(&self, host: &Host) {
        host.virsh(&["domjobabort", &self.name]);
        eventually(Duration::from_secs(20), "the job's end", || {
            let told = host.virsh(&["domjobinfo", &self.name]);
            if told.contains("None") { Ok(()) } else { Err(told) }
        });
    }

    /// Returns the changes to a disk since the checkpoint `since`, using a temporary job.
    #[track_caller]
    pub fn changed_since(&self, since: &str, disk: &str) -> Vec<Extent> {
        self.begin(&Job::of(&[disk]).since(since));
        let changed = self.changed(disk);
        self.end();
        changed
    }

    /// Makes a checkpoint of these disks.
    #[track_caller]
    pub fn mark(&self, disks: &[&str], mark: &str) {
        self.begin(&Job::of(disks).mark(mark));
        self.end();
    }

    /// Returns the changes to a disk that the running job reports.
    #[track_caller]
    pub fn changed(&self, disk: &str) -> Vec<Extent> {
        changed(&self.socket(), disk, "changed")
    }

    /// Returns the socket path of the job's NBD server.
    pub fn socket(&self) -> PathBuf {
        self.folder.join(SOCKET_FOLDER).join("nbd")
    }

    /// Checks that a disk had `pattern` at `place` when the job started.
    pub fn reads(&self, disk: &str, pattern: u8, place: &str) -> Result<String, String> {
        let command = format!("read -P {pattern} {place}");
        outcome(Command::new("qemu-io").args(["-r", "-f", "raw", "-c", &command, &server(&self.socket(), disk)]))
    }
}

/// Returns the extents of an export that are dirty in a bitmap.
#[track_caller]
pub fn changed(socket: &Path, export: &str, bitmap: &str) -> Vec<Extent> {
    let source = format!(
        "driver=nbd,export={export},server.type=unix,server.path={},x-dirty-bitmap=qemu:dirty-bitmap:{bitmap}",
        socket.display()
    );
    let told = image(&["map", "--output=json", "--image-opts", &source]);
    let told: Vec<Value> = serde_json::from_str(&told).expect("what qemu-img prints is JSON");
    // With this option, dirty extents are reported as holes.
    let set = told.iter().filter(|extent| extent["data"] == false);
    set.map(|extent| (extent["start"].as_u64().unwrap() >> 10, extent["length"].as_u64().unwrap() >> 10)).collect()
}

/// A reader that stays connected.
pub struct Reader {
    qemu_io: Child,
    commands: ChildStdin,
    told: BufReader<ChildStdout>,
}

impl Reader {
    /// Connects to a disk of the running job.
    pub fn of(machine: &Machine<'_>, disk: &str) -> Self {
        let mut command = Command::new("qemu-io");
        command.args(["-r", "-f", "raw", &server(&machine.socket(), disk)]);
        let mut qemu_io =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("qemu-io");
        let commands = qemu_io.stdin.take().expect("a pipe");
        let told = BufReader::new(qemu_io.stdout.take().expect("a pipe"));
        Self { qemu_io, commands, told }
    }

    /// Reads 4 KiB at `offset`, and returns true on success.
    pub fn reads(&mut self, offset: &str) -> bool {
        writeln!(self.commands, "read {offset} 4k").expect("qemu-io listens");
        loop {
            let mut line = String::new();
            let read = self.told.read_line(&mut line).expect("qemu-io answers");
            assert!(read > 0, "qemu-io has exited");
            if line.contains("read failed") {
                return false;
            }
            if line.contains("read 4096/4096") {
                return true;
            }
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.qemu_io.kill().ok();
        self.qemu_io.wait().ok();
    }
}

/// The name of an export in the syntax of QEMU's tools.
pub fn server(socket: &Path, export: &str) -> String {
    format!("nbd+unix:///{export}?socket={}", socket.display())
}
