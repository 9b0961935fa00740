//! A member forges gossip about other hosts, nonexistent hosts and itself.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use landfall_agent::gossip::wire::{ChitchatId, Message, MessageKind, NodeDelta, NodeDigest, Value};
use landfall_kit::process::{Node, VmFolder, entry, eventually, pair};
use landfall_proto::alpn::Alpn;
use landfall_proto::id::MemberId;

use crate::impostor::Double;
use crate::{LONG, SOON, cluster, resource_usage};

/// The number of forged messages sent to each of two nodes.
const FORGED: usize = 10_000;
/// The limit on the growth of an agent's memory.
const GROWTH_MAX: u64 = 1 << 20;
/// The kinds of forgeries; see [`Liar::forged`].
const KINDS: usize = 12;

#[test]
fn forged_gossip_changes_no_leader_or_replica_host_marks_no_host_down_and_uses_bounded_memory() {
    let r = cluster("R", &["r1", "r2", "r3"]).start();
    let p = cluster("P", &["p1"]).start();
    pair(&p, &r);
    r.first().cli(["settings", "set", "replication_enabled=true", "copies=1", "node_down_after=2s"]);
    VmFolder::new("web").disk("vda", 1 << 20, 1).create_in(&p.first().vm_path()).unwrap();
    p.first().wait_for(SOON, "the VM to be found", ["vm", "show", "web"], |shown| shown["fault"].is_null());
    p.first().cli(["vm", "enable", "web", "--to", r.cap(), "--recovery-points", "4", "--timeout", "120s"]);

    // The compromised host is neither leader nor replica host. The others correctly see it as down.
    let located = r.first().cli(["vm", "locate", "web"]);
    let owner = r.first().cli(["broker", "status"])["owner"].clone();
    let bad = r.nodes().iter().find(|node| node.name() != owner && node.name() != located["node"]).unwrap();
    let good: Vec<&Node> = r.nodes().iter().filter(|node| node.name() != bad.name()).collect();
    bad.kill_agent();
    eventually(LONG, "the dead host to be seen", || match states(good[0], bad.name()) {
        (state, _) if state == "down" => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let before = standing(good[0]);

    let liar = Liar::of(bad, &good);
    good.iter().for_each(|node| liar.tells(node, FORGED / 10));
    let memory: Vec<u64> = good.iter().map(|node| resource_usage::memory(node)).collect();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let watchers: Vec<_> = good.iter().map(|node| scope.spawn(|| watch(node, &good, &done))).collect();
        good.iter().for_each(|node| liar.tells(node, FORGED));
        // A node whose real heartbeats were ignored would be seen as down after about three seconds.
        std::thread::sleep(Duration::from_secs(8));
        done.store(true, Ordering::Relaxed);
        let looks: Vec<usize> = watchers.into_iter().map(|watcher| watcher.join().unwrap()).collect();
        assert!(looks.iter().all(|looks| *looks > 5), "the state was polled meanwhile: {looks:?}");
    });
    for (node, before) in good.iter().zip(memory) {
        let after = resource_usage::memory(node);
        println!("{}: {} KiB before, {} KiB after {FORGED} forgeries", node.name(), before / 1024, after / 1024);
        assert!(after < before + GROWTH_MAX, "{}: from {before} to {after} bytes", node.name());
    }
    for node in &good {
        assert_eq!(standing(node), before, "leader, term, replica host and epoch as seen by {}", node.name());
        let events = node.events();
        let lost = |other: &&Node| {
            let told = format!("{} is considered lost", other.name());
            events.iter().any(|event| event.to_string().contains(&told))
        };
        assert!(!good.iter().any(lost), "{events:?}");
    }
    // Genuine gossip still arrives, and the host is seen as up once its real agent runs.
    drop(liar);
    let revision = &good[0].cli(["settings", "set", "--wait", "scrub_rate=32"])["revision"];
    eventually(SOON, "the revision to be reported", || {
        let nodes = good[1].cli(["node", "list"]);
        let told = |name: &str| entry(&nodes, name)["settings_revision"] == *revision;
        if good.iter().all(|node| told(node.name())) { Ok(()) } else { Err(nodes.to_string()) }
    });
    bad.start();
    eventually(LONG, "the host to be reachable again", || {
        let states: Vec<_> = good.iter().map(|node| states(node, bad.name())).collect();
        if states.iter().all(|state| state.0 == "up") { Ok(()) } else { Err(format!("{states:?}")) }
    });
}

/// Returns the states of a node and of its VM service, according to `at`.
fn states(at: &Node, name: &str) -> (String, String) {
    let nodes = at.cli(["node", "list"]);
    let text = |key: &str| entry(&nodes, name)[key].as_str().unwrap_or_default().to_owned();
    (text("state"), text("vm_service"))
}

/// Returns the leader, its term, the replica host and its epoch.
pub fn standing(at: &Node) -> [serde_json::Value; 4] {
    let (broker, located) = (at.cli(["broker", "status"]), at.cli(["vm", "locate", "web"]));
    [broker["owner"].clone(), broker["term"].clone(), located["node"].clone(), located["epoch"].clone()]
}

/// Polls until `done`, and checks that every good node is up and its VM service runs.
fn watch(at: &Node, good: &[&Node], done: &AtomicBool) -> usize {
    let mut looks = 0;
    while !done.load(Ordering::Relaxed) {
        let nodes = at.cli(["node", "list"]);
        for node in good {
            let seen = entry(&nodes, node.name());
            assert!(
                seen["state"] == "up" && seen["vm_service"] == "running",
                "{} at {}: {seen}",
                node.name(),
                at.name()
            );
        }
        looks += 1;
    }
    looks
}

/// A member that forges gossip, using the generations that the other hosts announce.
struct Liar {
    double: Double,
    lives: BTreeMap<MemberId, ChitchatId>,
}

impl Liar {
    /// Replaces `bad`, and waits to learn the generations of `good`.
    fn of(bad: &Node, good: &[&Node]) -> Self {
        let double = Double::of(bad, good[0], bad.address().parse().unwrap());
        let heard: Arc<Mutex<BTreeMap<MemberId, ChitchatId>>> = Arc::default();
        let (endpoint, into) = (double.calls.endpoint(Alpn::Gossip).clone(), Arc::clone(&heard));
        double.runtime.spawn(async move {
            while let Ok(link) = endpoint.accept().await {
                let into = Arc::clone(&into);
                tokio::spawn(async move {
                    while let Ok(bytes) = link.connection().read_datagram().await {
                        let known = Message::decode(&bytes).map(|message| message.digest).unwrap_or_default();
                        let named = known.into_iter().filter_map(|known| {
                            Some((MemberId::from_number(known.id.node_id.parse().ok()?), known.id))
                        });
                        into.lock().unwrap().extend(named);
                    }
                });
            }
        });
        let members: Vec<MemberId> = good.iter().map(|node| double.member(node.name())).collect();
        let lives = eventually(LONG, "the other hosts to gossip their state", || {
            let heard = heard.lock().unwrap().clone();
            if members.iter().all(|member| heard.contains_key(member)) { Ok(heard) } else { Err(format!("{heard:?}")) }
        });
        Self { double, lives: lives.into_iter().filter(|(member, _)| members.contains(member)).collect() }
    }

    /// Sends `count` forgeries of every kind to `node`, each of which arrives.
    fn tells(&self, node: &Node, count: usize) {
        let link = self.double.link(node, Alpn::Gossip);
        self.double.runtime.block_on(async {
            for number in 0..count {
                let mut stream = link.connection().open_uni().await.expect("the connection stays");
                // An oversized message is rejected in transit.
                drop(stream.write_all(&self.forged(number)).await);
                drop(stream.finish());
            }
        });
    }

    fn myself(&self, life: u64) -> ChitchatId {
        let me = self.double.list.members.iter().find(|member| member.id == self.double.me).unwrap();
        ChitchatId::new(me.id.number().to_string(), life, me.control)
    }

    /// The forgery with this number.
    fn forged(&self, number: usize) -> Vec<u8> {
        let n = number as u64;
        let value = |key: &str, text: &str, version| Value { key: key.into(), text: text.into(), version, status: 0 };
        let known =
            |id: &ChitchatId, heartbeat| NodeDigest { id: id.clone(), heartbeat, last_gc_version: 0, version: 0 };
        let dead = r#"{"vm_service":{"state":"stopped","reason":"forged"},"storage":[],"settings_revision":0,"#
            .to_owned()
            + r#""applied":0,"replicas":0,"version":"0"}"#;
        let about = |id: &ChitchatId, collected, version| NodeDelta {
            id: id.clone(),
            last_gc_version: collected,
            from_version: 0,
            values: vec![value("facts", &dead, version)],
        };
        let message = |digest: Vec<NodeDigest>, news: Vec<NodeDelta>| Message {
            kind: MessageKind::SynAck,
            digest,
            deltas: news,
            cluster: String::new(),
        };
        let later = |id: &ChitchatId| ChitchatId { generation_id: id.generation_id + n + 1, ..id.clone() };
        let lives = self.lives.values();
        let unknown = |at: u64| ChitchatId::new((n * 50 + at).to_string(), 1, ([10, 1, 2, 3], 7443).into());
        let mine = self.myself(1);
        let forged = match number % KINDS {
            // Heartbeats so high that no real one can exceed them.
            0 => message(lives.map(|id| known(id, u64::MAX)).collect(), Vec::new()),
            // Later generations, which would supersede the real ones.
            1 => message(lives.clone().map(|id| known(&later(id), 1)).collect(), Vec::new()),
            2 => message(
                lives.clone().map(|id| known(&later(id), 1)).collect(),
                lives.map(|id| about(&later(id), 0, 1)).collect(),
            ),
            // Nodes that do not exist.
            3 => message((0..50).map(|at| known(&unknown(at), 1)).collect(), Vec::new()),
            4 => message(
                (0..50).map(|at| known(&unknown(at / 2), at)).collect(),
                (0..50).map(|at| about(&unknown(at), 0, 1)).collect(),
            ),
            // Forged state of other hosts and of the receiver, including the highest possible version.
            5 => message(Vec::new(), lives.map(|id| about(id, 0, 1_000_000 + n)).collect()),
            6 => message(Vec::new(), lives.map(|id| about(id, 0, u64::MAX)).collect()),
            // A state that must be discarded.
            7 => message(Vec::new(), lives.map(|id| about(id, 1 << 40, (1 << 41) + n)).collect()),
            // Unbounded state of its own: generations, values and value sizes.
            8 => message(
                vec![known(&self.myself(n), n), known(&self.myself(n), n + 1)],
                vec![about(&self.myself(n), 0, 1)],
            ),
            9 => {
                let values = (0..500).map(|key| value(&format!("{n}-{key}"), "x", n * 500 + key + 1)).collect();
                message(
                    vec![known(&mine, n + 1)],
                    vec![NodeDelta { id: mine, last_gc_version: 0, from_version: 0, values }],
                )
            }
            10 => {
                let values = vec![value("facts", &"x".repeat(60_000), n + 1)];
                message(
                    vec![known(&mine, n + 1)],
                    vec![NodeDelta { id: mine, last_gc_version: 0, from_version: 0, values }],
                )
            }
            // Garbage, an oversized message, and bytes that trigger an assertion in chitchat.
            _ => return self.broken(n),
        };
        forged.encode()
    }

    fn broken(&self, n: u64) -> Vec<u8> {
        match n % 3 {
            0 => n.to_le_bytes().repeat(30),
            1 => vec![0x53; 80_000],
            _ => {
                // A value with a version of at least 1,000, followed by the claim that the node's newest version is
                // 999.
                let life = self.lives.values().next().unwrap();
                let values = vec![Value { key: "x".into(), text: "x".into(), version: 1000 + n, status: 0 }];
                let news = vec![NodeDelta { id: life.clone(), last_gc_version: 0, from_version: 0, values }];
                let mut bytes =
                    Message { kind: MessageKind::Ack, digest: Vec::new(), deltas: news, cluster: String::new() }
                        .encode();
                bytes.pop();
                bytes.push(2);
                bytes.extend(999u64.to_le_bytes());
                let length = (bytes.len() - 7) as u16;
                bytes[5..7].copy_from_slice(&length.to_le_bytes());
                bytes.push(0);
                bytes
            }
        }
    }
}
