//! Tests the VM service as a separate process that is spawned, killed and restarted.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::*;
use crate::attach::process::run_directory_service;
use crate::attach::{Remote, Spawn, Spawned};
use crate::config::NodeConfig;
use crate::directory::tests::{
    alive_in, content, guest_command, options, progress, report, rerun, running, until, vm_id, write_vm,
};
use crate::directory::{Options, service_socket};
use crate::service::{FreezeMethod, VmState};

const SERVICE_VARIABLE: &str = "LANDFALL_TEST_SERVICE";

/// The entry point of the spawned service, whose configuration file the variable names. Does nothing without it.
#[tokio::test(flavor = "multi_thread")]
async fn service_process() {
    let Ok(file) = std::env::var(SERVICE_VARIABLE) else { return };
    let config = NodeConfig::load(Path::new(&file)).unwrap();
    let path = config.vm_service.clone().unwrap().path;
    let options = Options { storage: config.storage.clone(), ..options(config.node.as_str(), &path) };
    if let Err(refusal) = run_directory_service(&config, Some(file.into()), options, std::future::pending()).await {
        println!("refused: {refusal}");
        std::process::exit(1);
    }
}

struct Fixture {
    _root: tempfile::TempDir,
    path: PathBuf,
    folder: PathBuf,
    spawn: Spawn,
    remote: Remote,
    /// The IDs of all started services, which are killed on drop.
    started: Mutex<Vec<u32>>,
}

impl Fixture {
    fn new(node: &str) -> Self {
        let root = tempfile::tempdir().unwrap();
        let (file, path) = (root.path().join("node.toml"), root.path().join("vms"));
        let text = format!(
            "node = \"{node}\"\ndata_dir = {:?}\nlisten = \"127.0.0.1:7443\"\nsocket = {:?}\n\
             [vm_service]\nkind = \"directory\"\npath = {path:?}\n",
            root.path().join("data"),
            root.path().join("agent.sock"),
        );
        std::fs::write(&file, text).unwrap();
        let command =
            rerun("attach::tests::separate_process::service_process", SERVICE_VARIABLE, file.to_str().unwrap());
        let spawn = Spawn {
            program: PathBuf::from(&command[0]),
            arguments: command[1..].iter().map(Into::into).collect(),
            path: path.clone(),
        };
        let folder = path.join("vm");
        let remote = Remote::new(service_socket(&path));
        Self { _root: root, path, folder, spawn, remote, started: Mutex::default() }
    }

    /// Starts the service, and returns its process ID.
    async fn start(&self) -> i32 {
        assert!(matches!(self.ensure().await.unwrap(), Spawned::Started(_)));
        self.pid()
    }

    async fn ensure(&self) -> Result<Spawned, Refusal> {
        let spawned = self.spawn.ensure().await;
        if let Ok(Spawned::Started(pid)) = &spawned {
            self.started.lock().unwrap().push(*pid);
        }
        spawned
    }

    fn pid(&self) -> i32 {
        let lock = std::fs::read(self.path.join(".landfall/lock")).unwrap();
        serde_json::from_slice::<serde_json::Value>(&lock).unwrap()["pid"].as_i64().unwrap() as i32
    }

    async fn kill(&self) {
        let pid = self.pid();
        kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
        until("the service is dead", async || {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            (stat.is_empty() || stat.contains(") Z ")).then_some(())
        })
        .await;
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // Kill what a failed test leaves running, but only processes that this test started.
        let root = self._root.path().to_string_lossy().into_owned();
        // A process ID may have been reused. This test's processes have its directory in their environment.
        let is_ours = |pid: &i32| {
            let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
            String::from_utf8_lossy(&environment).contains(&root)
        };
        let services = self.started.lock().unwrap().iter().map(|pid| *pid as i32).filter(is_ours).collect::<Vec<_>>();
        let pids = alive_in(&self.folder).into_iter().chain(services);
        for pid in pids.filter_map(Pid::from_raw) {
            _ = kill_process(pid, Signal::KILL);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn vm_survives_service_crash_and_is_adopted_after_restart() {
    let fixture = Fixture::new("p1");
    let first = fixture.start().await;
    assert_eq!(fixture.ensure().await.unwrap(), Spawned::Answers);
    write_vm(&fixture.folder, 1, &guest_command());
    let before = running(&fixture.remote, 1).await;
    progress(&fixture.folder).await;
    let pids = alive_in(&fixture.folder);
    fixture.kill().await;
    progress(&fixture.folder).await;
    assert_eq!(alive_in(&fixture.folder), pids);
    // The images stay locked while no service runs.
    let image = std::fs::File::open(fixture.folder.join("a.raw")).unwrap();
    rustix::fs::flock(&image, rustix::fs::FlockOperation::NonBlockingLockExclusive).unwrap_err();
    assert_ne!(fixture.start().await, first);
    let after = running(&fixture.remote, 1).await;
    assert_ne!(after.run, before.run, "nobody watched in between");
    assert_eq!(alive_in(&fixture.folder), pids);
    let frozen = fixture.remote.freeze(vm_id(1), Duration::from_secs(60)).await.unwrap();
    assert_eq!(frozen.method, FreezeMethod::Stopped);
    let still = content(&fixture.folder);
    assert!((0..20).all(|_| content(&fixture.folder) == still));
    assert!(fixture.remote.thaw(frozen.freeze).await.unwrap().held);
    fixture.remote.stop(vm_id(1)).await.unwrap();
    assert_eq!(alive_in(&fixture.folder), Vec::<i32>::new());
    assert_eq!(fixture.remote.list().await.unwrap()[0].state, VmState::Stopped);
}

#[tokio::test(flavor = "multi_thread")]
async fn vm_frozen_during_service_crash_is_resumed_after_restart() {
    let fixture = Fixture::new("p1");
    fixture.start().await;
    write_vm(&fixture.folder, 1, &guest_command());
    running(&fixture.remote, 1).await;
    progress(&fixture.folder).await;
    let pids = alive_in(&fixture.folder);
    let frozen = fixture.remote.freeze(vm_id(1), Duration::from_secs(600)).await.unwrap();
    fixture.kill().await;
    let still = content(&fixture.folder);
    assert!((0..20).all(|_| content(&fixture.folder) == still));
    assert_eq!(alive_in(&fixture.folder), pids, "the hang-up of its session must not reach it");
    fixture.start().await;
    progress(&fixture.folder).await;
    assert!(!fixture.remote.thaw(frozen.freeze).await.unwrap().held, "that freeze is not this life's");
    fixture.remote.stop(vm_id(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn vm_whose_folder_was_removed_while_service_was_down_is_stopped() {
    let fixture = Fixture::new("p1");
    fixture.start().await;
    write_vm(&fixture.folder, 1, &guest_command());
    running(&fixture.remote, 1).await;
    progress(&fixture.folder).await;
    fixture.kill().await;
    let elsewhere = fixture.path.parent().unwrap().join("elsewhere");
    std::fs::rename(&fixture.folder, &elsewhere).unwrap();
    progress(&elsewhere).await;
    fixture.start().await;
    until("its processes end", async || alive_in(&elsewhere).is_empty().then_some(())).await;
    assert!(fixture.remote.list().await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn vm_service_startup_failure_reports_its_cause() {
    let fixture = Fixture::new("p1");
    fixture.start().await;
    let owner = fixture.pid();
    let other = Fixture::new("p2");
    std::fs::create_dir_all(other.path.join(".landfall")).unwrap();
    let (theirs, ours) = (fixture.path.join(".landfall/lock"), other.path.join(".landfall/lock"));
    std::fs::hard_link(theirs, ours).unwrap();
    let refusal = other.spawn.ensure().await.unwrap_err();
    assert_eq!(refusal.code, "vm_service_unreachable");
    assert!(refusal.message.contains("host 'p1'") && refusal.message.contains(&owner.to_string()), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_second_vm_service_starts_while_the_vm_directory_is_hidden_by_a_mount() {
    let fixture = Fixture::new("p1");
    fixture.start().await;
    write_vm(&fixture.folder, 1, &guest_command());
    running(&fixture.remote, 1).await;
    progress(&fixture.folder).await;
    // Simulate a mount over the path, which hides the original folder.
    let hidden = fixture.path.with_extension("hidden");
    std::fs::rename(&fixture.path, &hidden).unwrap();
    std::fs::create_dir(&fixture.path).unwrap();
    let refusal = fixture.ensure().await.unwrap_err();
    assert_eq!(refusal.code, "folder_hidden", "{refusal}");
    assert_eq!(std::fs::read_dir(&fixture.path).unwrap().count(), 0, "nothing is written there");
    assert!(!alive_in(&hidden.join("vm")).is_empty());
    std::fs::remove_dir(&fixture.path).unwrap();
    std::fs::rename(&hidden, &fixture.path).unwrap();
    assert_eq!(fixture.ensure().await.unwrap(), Spawned::Answers);
    report(&fixture.remote, 1, "it is seen again", |vm| vm.fault.is_none() && vm.state == VmState::Running).await;
    fixture.remote.stop(vm_id(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_vm_service_restarts_when_a_filesystem_is_mounted_over_the_vm_directory() {
    let fixture = Fixture::new("p1");
    let first = fixture.start().await;
    // Simulate a boot in which the VMs' file system is mounted late.
    std::fs::rename(&fixture.path, fixture.path.with_extension("below")).unwrap();
    write_vm(&fixture.folder, 1, &guest_command());
    assert_ne!(fixture.start().await, first);
    running(&fixture.remote, 1).await;
    fixture.remote.stop(vm_id(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn service_restarts_with_changed_config_without_stopping_vms() {
    let fixture = Fixture::new("p1");
    let file = fixture.path.with_file_name("node.toml");
    let before = std::fs::read_to_string(&file).unwrap();
    let first = fixture.start().await;
    write_vm(&fixture.folder, 1, &guest_command());
    running(&fixture.remote, 1).await;
    progress(&fixture.folder).await;
    let pids = alive_in(&fixture.folder);
    assert!(fixture.remote.storage().await.unwrap().is_empty());
    let place = fixture.path.with_file_name("replicas");
    std::fs::write(&file, format!("{before}[[storage]]\nname = \"new\"\npath = {place:?}\n")).unwrap();
    let started = async || matches!(fixture.ensure().await, Ok(Spawned::Started(_))).then_some(());
    until("it begins anew", started).await;
    assert_ne!(fixture.pid(), first);
    running(&fixture.remote, 1).await;
    assert_eq!(alive_in(&fixture.folder), pids);
    let storage = fixture.remote.storage().await.unwrap();
    assert!(storage[0].fault.as_ref().unwrap().contains("replicas"), "{storage:?}");
    fixture.remote.stop(vm_id(1)).await.unwrap();
}
