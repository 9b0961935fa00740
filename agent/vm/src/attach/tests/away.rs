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

struct Bench {
    _root: tempfile::TempDir,
    path: PathBuf,
    folder: PathBuf,
    spawn: Spawn,
    remote: Remote,
    /// The IDs of all started services, which are killed on drop.
    started: Mutex<Vec<u32>>,
}

impl Bench {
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
        let command = rerun("attach::tests::away::service_process", SERVICE_VARIABLE, file.to_str().unwrap());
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

impl Drop for Bench {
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
    let bench = Bench::new("p1");
    let first = bench.start().await;
    assert_eq!(bench.ensure().await.unwrap(), Spawned::Answers);
    write_vm(&bench.folder, 1, &guest_command());
    let before = running(&bench.remote, 1).await;
    progress(&bench.folder).await;
    let pids = alive_in(&bench.folder);
    bench.kill().await;
    progress(&bench.folder).await;
    assert_eq!(alive_in(&bench.folder), pids);
    // The images stay locked while no service runs.
    let image = std::fs::File::open(bench.folder.join("a.raw")).unwrap();
    rustix::fs::flock(&image, rustix::fs::FlockOperation::NonBlockingLockExclusive).unwrap_err();
    assert_ne!(bench.start().await, first);
    let after = running(&bench.remote, 1).await;
    assert_ne!(after.run, before.run, "nobody watched in between");
    assert_eq!(alive_in(&bench.folder), pids);
    let frozen = bench.remote.freeze(vm_id(1), Duration::from_secs(60)).await.unwrap();
    assert_eq!(frozen.method, FreezeMethod::Stopped);
    let still = content(&bench.folder);
    assert!((0..20).all(|_| content(&bench.folder) == still));
    assert!(bench.remote.thaw(frozen.freeze).await.unwrap().held);
    bench.remote.stop(vm_id(1)).await.unwrap();
    assert_eq!(alive_in(&bench.folder), Vec::<i32>::new());
    assert_eq!(bench.remote.list().await.unwrap()[0].state, VmState::Stopped);
}

#[tokio::test(flavor = "multi_thread")]
async fn vm_frozen_during_service_crash_is_resumed_after_restart() {
    let bench = Bench::new("p1");
    bench.start().await;
    write_vm(&bench.folder, 1, &guest_command());
    running(&bench.remote, 1).await;
    progress(&bench.folder).await;
    let pids = alive_in(&bench.folder);
    let frozen = bench.remote.freeze(vm_id(1), Duration::from_secs(600)).await.unwrap();
    bench.kill().await;
    let still = content(&bench.folder);
    assert!((0..20).all(|_| content(&bench.folder) == still));
    assert_eq!(alive_in(&bench.folder), pids, "the hang-up of its session must not reach it");
    bench.start().await;
    progress(&bench.folder).await;
    assert!(!bench.remote.thaw(frozen.freeze).await.unwrap().held, "that freeze is not this life's");
    bench.remote.stop(vm_id(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn vm_whose_folder_was_removed_while_service_was_down_is_stopped() {
    let bench = Bench::new("p1");
    bench.start().await;
    write_vm(&bench.folder, 1, &guest_command());
    running(&bench.remote, 1).await;
    progress(&bench.folder).await;
    bench.kill().await;
    let elsewhere = bench.path.parent().unwrap().join("elsewhere");
    std::fs::rename(&bench.folder, &elsewhere).unwrap();
    progress(&elsewhere).await;
    bench.start().await;
    until("its processes end", async || alive_in(&elsewhere).is_empty().then_some(())).await;
    assert!(bench.remote.list().await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn service_startup_failure_reports_its_cause() {
    let bench = Bench::new("p1");
    bench.start().await;
    let owner = bench.pid();
    let other = Bench::new("p2");
    std::fs::create_dir_all(other.path.join(".landfall")).unwrap();
    let (theirs, ours) = (bench.path.join(".landfall/lock"), other.path.join(".landfall/lock"));
    std::fs::hard_link(theirs, ours).unwrap();
    let refusal = other.spawn.ensure().await.unwrap_err();
    assert_eq!(refusal.code, "vm_service_unreachable");
    assert!(refusal.message.contains("host 'p1'") && refusal.message.contains(&owner.to_string()), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_second_service_starts_while_vm_path_is_hidden_by_a_mount() {
    let bench = Bench::new("p1");
    bench.start().await;
    write_vm(&bench.folder, 1, &guest_command());
    running(&bench.remote, 1).await;
    progress(&bench.folder).await;
    // Simulate a mount over the path, which hides the original folder.
    let hidden = bench.path.with_extension("hidden");
    std::fs::rename(&bench.path, &hidden).unwrap();
    std::fs::create_dir(&bench.path).unwrap();
    let refusal = bench.ensure().await.unwrap_err();
    assert_eq!(refusal.code, "folder_hidden", "{refusal}");
    assert_eq!(std::fs::read_dir(&bench.path).unwrap().count(), 0, "nothing is written there");
    assert!(!alive_in(&hidden.join("vm")).is_empty());
    std::fs::remove_dir(&bench.path).unwrap();
    std::fs::rename(&hidden, &bench.path).unwrap();
    assert_eq!(bench.ensure().await.unwrap(), Spawned::Answers);
    report(&bench.remote, 1, "it is seen again", |vm| vm.fault.is_none() && vm.state == VmState::Running).await;
    bench.remote.stop(vm_id(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_service_restarts_when_another_folder_is_mounted_at_vm_path() {
    let bench = Bench::new("p1");
    let first = bench.start().await;
    // Simulate a boot in which the VMs' file system is mounted late.
    std::fs::rename(&bench.path, bench.path.with_extension("below")).unwrap();
    write_vm(&bench.folder, 1, &guest_command());
    assert_ne!(bench.start().await, first);
    running(&bench.remote, 1).await;
    bench.remote.stop(vm_id(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn service_restarts_with_changed_config_without_stopping_vms() {
    let bench = Bench::new("p1");
    let file = bench.path.with_file_name("node.toml");
    let before = std::fs::read_to_string(&file).unwrap();
    let first = bench.start().await;
    write_vm(&bench.folder, 1, &guest_command());
    running(&bench.remote, 1).await;
    progress(&bench.folder).await;
    let pids = alive_in(&bench.folder);
    assert!(bench.remote.storage().await.unwrap().is_empty());
    let place = bench.path.with_file_name("replicas");
    std::fs::write(&file, format!("{before}[[storage]]\nname = \"new\"\npath = {place:?}\n")).unwrap();
    let started = async || matches!(bench.ensure().await, Ok(Spawned::Started(_))).then_some(());
    until("it begins anew", started).await;
    assert_ne!(bench.pid(), first);
    running(&bench.remote, 1).await;
    assert_eq!(alive_in(&bench.folder), pids);
    let storage = bench.remote.storage().await.unwrap();
    assert!(storage[0].fault.as_ref().unwrap().contains("replicas"), "{storage:?}");
    bench.remote.stop(vm_id(1)).await.unwrap();
}
