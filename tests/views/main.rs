//! VMs whose disks are read through point-in-time views over NBD, as with a hypervisor that caches parts of an image.
//! Two agents run in this process, one with a custom VM service over a real `qemu-nbd`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod tracked;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use landfall_agent::attach::Link;
use landfall_agent::config::NodeConfig;
use landfall_agent::surface::Operations;
use landfall_agent::surface::authorization::Authorization;
use landfall_agent::surface::operations::Caller;
use landfall_agent::surface::peer::{PeerAccept, PeerInvite};
use landfall_agent::surface::vm::VmEnable;
use landfall_agent::{Agent, Seams, VmService};
use landfall_kit::nbd::has_qemu_nbd;
use landfall_proto::id::Root;
use serde_json::json;

use tracked::Tracked;

/// Larger than what is read in one instant without its changes being known.
const BYTES: usize = 600 << 20;

/// How long anything here may take on a busy machine.
const DEADLINE: Duration = Duration::from_secs(120);

fn free_port() -> u16 {
    std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

/// An agent that has founded the cluster `name`, with its VM service.
async fn agent(folder: &Path, name: &str, service: Arc<Tracked>) -> Agent {
    let text = format!(
        "node = \"{name}1\"\ndata_dir = \"{0}/data\"\nlisten = \"127.0.0.1:{1}\"\ndata_listen = \"127.0.0.1:{2}\"\n\
         socket = \"{0}/sock\"\n[vm_service]\nkind = \"directory\"\npath = \"{0}/vms\"\n[[storage]]\n\
         name = \"default\"\npath = \"{0}/replicas\"\n[testing]\ninterval_ms = 3000\npoint_interval_ms = 0\n",
        folder.display(),
        free_port(),
        free_port()
    );
    let config = NodeConfig::parse(Path::new("test.toml"), &text).unwrap();
    let service: Arc<dyn VmService> = service;
    let agent = Agent::start(config, Seams::machine(), Some(Arc::clone(&service))).await.unwrap();
    let link = Link::new(service, Arc::new(agent.clone()));
    tokio::spawn(async move { link.run().await });
    agent.found(name.to_uppercase().parse().unwrap(), format!("{name}.test").parse().unwrap(), None).await.unwrap();
    agent
}

/// Polls until `look` succeeds.
async fn until(what: &str, look: impl AsyncFn() -> Result<(), String>) {
    let begun = Instant::now();
    while let Err(last) = look().await {
        assert!(begun.elapsed() < DEADLINE, "{what}: {last}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn holds(is_so: bool, seen: impl std::fmt::Debug) -> Result<(), String> {
    if is_so { Ok(()) } else { Err(format!("{seen:?}")) }
}

/// Waits until the newest point at `agent` has the content `root`.
async fn replicated(agent: &Agent, root: Root, what: &str) {
    until(what, async || {
        let points = agent.point_list(tracked::vm().id.into()).await.map_err(|refusal| refusal.to_string())?;
        holds(points.iter().max_by_key(|point| point.point).is_some_and(|point| point.root.0 == root), &points)
    })
    .await;
}

/// How often sending has failed.
async fn failures(agent: &Agent) -> Option<u64> {
    let shown = agent.vm_show(tracked::vm().id.into()).await.unwrap();
    shown.statistics.map(|statistics| statistics.failures)
}

async fn find_missed_writes(hypervisor: &Tracked, at_p: &Path, r: &Agent) {
    // The weekly check, which is due since 1970, finds a missed write in its second slice. The resync that follows
    // brings another one, long before the check reaches it.
    hypervisor.write_unseen(100 << 20, 6);
    hypervisor.write_unseen(550 << 20, 7);
    let cursor = at_p.join("data/senders").join(tracked::vm().id.to_string()).join("tracking-checked");
    // Replace the file by a rename, because a cycle that finds it empty restarts the weekly timer.
    std::fs::write(at_p.join("overdue"), "0").unwrap();
    std::fs::rename(at_p.join("overdue"), &cursor).unwrap();
    replicated(r, hypervisor.root(), "after a check").await;
    let checked = || -> u64 {
        let text = std::fs::read_to_string(&cursor).unwrap();
        text.split_once(" vda ").map_or(u64::MAX, |(_, offset)| offset.parse().unwrap())
    };
    let reached = checked();
    assert!(reached < 550 << 20, "the second write had to wait for the check");

    let before = hypervisor.asked().len();
    until("the check to go on", async || holds(checked() > reached, reached)).await;
    assert!(hypervisor.asked()[before..].iter().all(|asked| asked.known), "no instant but those of cycles");
}

async fn story(folder: &Path) {
    let (at_p, at_r) = (folder.join("p"), folder.join("r"));
    let hypervisor = Arc::new(Tracked::with_vm(&at_p, BYTES));
    let p = agent(&at_p, "p", Arc::clone(&hypervisor)).await;
    let r = agent(&at_r, "r", Arc::new(Tracked::empty(&at_r))).await;
    let open = serde_json::from_value(json!({ "settings": { "replication_enabled": "true" } })).unwrap();
    r.settings_set(open, Caller { uid: 0, pid: None }).await.unwrap();
    let code = r.peer_invite(PeerInvite { ttl_seconds: None }).await.unwrap().code;
    p.peer_accept(PeerAccept { code, wait_seconds: None }).await.unwrap();
    let entry = json!({ "primary": "p.test", "storage": "default", "trust_group": "DEFAULT" });
    r.authorization_add(serde_json::from_value::<Authorization>(entry).unwrap()).await.unwrap();
    let vm = tracked::vm().id;

    // The guest writes during initial replication. Another program delays the copy, which is reported.
    let enable: VmEnable = serde_json::from_value(json!({ "to": "r.test", "frequency_seconds": 30 })).unwrap();
    hypervisor.be_busy(1, u32::MAX);
    until("the VM to be enabled", async || {
        p.vm_enable(vm.into(), enable.clone()).await.map(drop).map_err(|refusal| refusal.to_string())
    })
    .await;
    until("the reason for the wait", async || {
        let reasons = p.vm_show(vm.into()).await.unwrap().status.health_reasons;
        holds(reasons.first().is_some_and(|first| first == "the VM is being migrated"), &reasons)
    })
    .await;
    hypervisor.write_during_next_instant(5 << 20, 77);
    hypervisor.be_busy(0, 0);
    until("the guest to write", async || holds(hypervisor.asked().len() > 1, "the mark alone")).await;
    until("a point", async || holds(r.point_list(vm.into()).await.is_ok_and(|all| !all.is_empty()), "none")).await;
    let first = r.point_list(vm.into()).await.unwrap().remove(0);
    assert!(first.root.0 == hypervisor.root(), "the first copy lacks a write");
    assert!(hypervisor.asked().iter().any(|asked| asked.known), "the last instant brings what was written meanwhile");

    for (round, at) in [(1, 0), (2, 300 << 20), (3, BYTES - 4096)] {
        hypervisor.write(at, round);
        replicated(&r, hypervisor.root(), "a cycle").await;
    }
    let shown = p.vm_show(vm.into()).await.unwrap();
    assert_eq!((shown.freeze.as_deref(), shown.source.as_deref()), (Some("tracked"), Some("index")));
    let asked = hypervisor.asked();
    assert!(asked[asked.len() - 3..].iter().all(|asked| asked.known), "each cycle asks by a mark that is known");

    // Another program uses the VM. That is not a failure, and the next point follows once the VM is free.
    let failed = failures(&p).await;
    hypervisor.be_busy(0, 1);
    // Before the write: on a loaded machine, writing and hashing the disk can take longer than the patience lasts.
    let granted = hypervisor.asked().len();
    until("an instant after a busy time", async || holds(hypervisor.asked().len() > granted, granted)).await;
    assert_eq!(failures(&p).await, failed);
    hypervisor.write(9 << 20, 4);
    replicated(&r, hypervisor.root(), "after a busy time").await;

    // Its process was killed: what was written is not known any more. Nothing is asked of the other side.
    hypervisor.forget_marks();
    hypervisor.write(400 << 20, 5);
    replicated(&r, hypervisor.root(), "after tracking was lost").await;
    assert_eq!(p.vm_show(vm.into()).await.unwrap().source.as_deref(), Some("index"));

    find_missed_writes(&hypervisor, &at_p, &r).await;
    p.stop().await;
    r.stop().await;
}

#[test]
fn vm_read_through_nbd_exports_is_replicated_with_and_without_change_tracking() {
    if !has_qemu_nbd("VMs that are read in instants") {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(3).enable_all().build().unwrap();
    runtime.block_on(story(folder.path()));
}
