//! Half-open handshakes, very slow requests and watchers that never read must not block other clients.

use std::io::{Read, Write};
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use landfall_kit::process::{Node, VmFolder, eventually, fresh_wish, pair_with_one_copy};
use landfall_proto::alpn::Alpn;
use landfall_proto::client::BrokerClient;
use landfall_proto::endpoint::Target;

use crate::attacker::{client, tls};
use crate::impostor::Double;
use crate::{LONG, SOON, cluster, resource_usage};

const HALF_OPEN: usize = 1000;
const DRIPPING: usize = 200;
const WATCHERS: usize = 1000;
/// The number of placements measured without and with the load.
const PLACINGS: usize = 200;
/// The limit on the growth of the agent's memory.
const GROWTH_MAX: u64 = 64 << 20;
/// The deadline for one request.
const DEADLINE: Duration = Duration::from_secs(20);

/// Returns the first flights of the requested number of distinct handshakes.
fn first_flights(runtime: &tokio::runtime::Runtime, count: usize) -> Vec<Vec<u8>> {
    let _inside = runtime.enter();
    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let config = client(tls(None, Alpn::Control.name()));
    let flight = |_| {
        // Use a separate address, so that it receives no packets of other connections.
        let sink = UdpSocket::bind("127.0.0.1:0").unwrap();
        sink.set_read_timeout(Some(SOON)).unwrap();
        let connecting = endpoint.connect_with(config.clone(), sink.local_addr().unwrap(), "landfall").unwrap();
        let mut packet = vec![0; 2048];
        let (length, _) = sink.recv_from(&mut packet).unwrap();
        packet.truncate(length);
        drop(connecting);
        packet
    };
    (0..count).map(flight).collect()
}

/// Places and removes replicas, and returns the sorted placement times.
fn placement_times(peer: &Double, node: &Node) -> Vec<Duration> {
    let broker = BrokerClient::new(peer.calls.clone(), peer.other.clone(), vec![node.address().parse().unwrap()]);
    let mut took: Vec<Duration> = (0..PLACINGS)
        .map(|_| {
            let (wish, begun) = (fresh_wish(), Instant::now());
            let id = wish.vm.id;
            peer.runtime.block_on(broker.place(wish, DEADLINE)).unwrap();
            let took = begun.elapsed();
            peer.runtime.block_on(broker.remove(id, DEADLINE)).unwrap();
            took
        })
        .collect();
    took.sort();
    took
}

/// Puts a VM on `p1` and has its replica placed.
#[track_caller]
fn placed(p1: &Node, r: &landfall_kit::process::Cluster, name: &str) {
    let folder = VmFolder::new(name).disk("vda", 1 << 20, 1);
    folder.create_in(&p1.vm_path()).unwrap();
    p1.wait_for(SOON, "the VM to be found", ["vm", "show", name], |shown| shown["fault"].is_null());
    p1.cli(["vm", "enable", name, "--to", r.cap(), "--recovery-points", "4", "--timeout", "120s"]);
}

#[test]
fn half_open_and_slow_connections_use_bounded_resources_and_block_no_requests() {
    let r = cluster("R", &["r1", "r2"]).witness("rw").start();
    let p = cluster("P", &["p1"]).start();
    pair_with_one_copy(&p, &r);
    let (r1, p1) = (r.first(), p.first());
    placed(p1, &r, "first");
    let owner = r1.cli(["broker", "status"])["owner"].clone();
    let owner = r.node(owner.as_str().unwrap());
    let peer = Double::of(p1, r1, "127.0.0.1:0".parse().unwrap());
    let idle = placement_times(&peer, owner);
    let before = resource_usage::costs(owner);

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let flights = first_flights(&runtime, HALF_OPEN);
    let victim: SocketAddr = owner.address().parse().unwrap();
    let done = Arc::new(AtomicBool::new(false));
    std::thread::scope(|scope| {
        // Use a separate source address. Limits are per address, so other clients stay unaffected.
        let (half, over) = (UdpSocket::bind("127.0.0.9:0").unwrap(), &done);
        scope.spawn(move || {
            // Resend a hundred handshakes per second, to replace those that time out.
            while !over.load(Ordering::Relaxed) {
                for flight in &flights {
                    half.send_to(flight, victim).unwrap();
                    std::thread::sleep(Duration::from_millis(10));
                    if over.load(Ordering::Relaxed) {
                        return;
                    }
                }
            }
        });
        let dripping = start_slow_requests(&peer, owner);
        let busy = placement_times(&peer, owner);
        // A new replica is still placed.
        placed(p1, &r, "second");
        let after = resource_usage::costs(owner);
        println!("{HALF_OPEN} half-open and {DRIPPING} dripping: {before:?} before, {after:?} meanwhile");
        let p99 = |took: &[Duration]| took[took.len() * 99 / 100 - 1];
        println!("Place p99: {:?} idle, {:?} meanwhile", p99(&idle), p99(&busy));
        assert!(after.memory < before.memory + GROWTH_MAX, "{before:?}, {after:?}");
        // One socket serves all of them. The other open files belong to the second VM.
        assert!(after.files < before.files + 32 && after.threads < before.threads + 32, "{before:?}, {after:?}");
        done.store(true, Ordering::Relaxed);
        drop(dripping);
    });
    let events = owner.events();
    assert!(events.iter().filter(|event| event.to_string().contains("_refused")).count() < 100, "{events:?}");
}

/// Starts tasks whose requests send one byte every half second and never complete.
fn start_slow_requests(peer: &Double, node: &Node) -> Vec<tokio::task::JoinHandle<()>> {
    let target = Target { cap: peer.other.clone(), address: node.address().parse().unwrap(), key: None };
    let calls = peer.calls.clone();
    let drip = move |_| {
        let (calls, target) = (calls.clone(), target.clone());
        peer.runtime.spawn(async move {
            loop {
                let Ok(link) = calls.link(&target, Alpn::Control).await else { return };
                // Streams beyond the connection's limit wait on the client side.
                let Ok((mut send, _receive)) = link.connection().open_bi().await else { continue };
                while send.write_all(&[0]).await.is_ok() {
                    tokio::time::sleep(Duration::from_millis(500)).await;
                }
            }
        })
    };
    (0..DRIPPING).map(drip).collect()
}

#[test]
fn a_thousand_event_subscribers_that_never_read_block_no_raft_commit_and_no_other_subscriber() {
    let r = cluster("R", &["r1", "r2"]).witness("rw").start();
    let [r1, r2] = ["r1", "r2"].map(|name| r.node(name));
    let before = resource_usage::costs(r1);
    let mut watchers = Vec::new();
    for _ in 0..WATCHERS {
        // Beyond the limit, the kernel's queue is briefly full, or the agent closes the connection at once.
        let Ok(mut stream) = UnixStream::connect(r1.socket()) else { continue };
        stream.set_write_timeout(Some(SOON)).unwrap();
        if stream.write_all(b"GET /v1/settings/watch HTTP/1.1\r\nHost: landfall\r\n\r\n").is_ok() {
            watchers.push(stream);
        }
    }
    assert!(watchers.len() > 64, "{} watchers", watchers.len());
    // Every commit is applied, also by the VM service of the node that has all these watchers.
    for rate in 1..=20 {
        let set = format!("scrub_rate={rate}");
        eventually(LONG, "the settings to be applied everywhere", || {
            r2.try_cli(["settings", "set", "--wait", "--timeout", "20s", &set]).map_err(|failure| failure.to_string())
        });
    }
    let after = resource_usage::costs(r1);
    println!("{} watchers: {before:?} before, {after:?} meanwhile", watchers.len());
    assert!(after.memory < before.memory + GROWTH_MAX && after.files < before.files + 128, "{before:?}, {after:?}");
    // The first watcher finally reads, and has missed nothing.
    let newest = r2.cli(["settings", "show"])["revision"].to_string();
    let mut text = String::new();
    watchers[0].set_read_timeout(Some(SOON)).unwrap();
    while !text.contains(&newest) {
        let mut bytes = [0; 4096];
        let read = watchers[0].read(&mut bytes).unwrap();
        assert!(read > 0, "the feed ended: {text}");
        text.push_str(&String::from_utf8_lossy(&bytes[..read]));
    }
    assert!(text.contains("event: changed") || text.contains("resync"), "{text}");
    drop(watchers);
    eventually(SOON, "the host to take commands again", || r1.try_cli(["settings", "show"]).map(drop));
}
