//! Consensus under random faults, and on a real disk.

use std::time::Duration;

use landfall_proto::id::{Revision, UnixMillis};
use landfall_proto::model::{Command, Outcome};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::test_cluster::{ONE, TestCluster, founding};
use super::*;
use crate::durable_sled::{DurableSled, OpenError as StoreError};

/// Applies random partitions, power losses and proposals. All nodes must converge and keep every acknowledged commit.
async fn chaos(seed: u64) {
    let (mut cluster, all) = TestCluster::with_three_voters(seed, true).await;
    let mut random = ChaCha8Rng::seed_from_u64(seed ^ 0xC0FFEE);
    for id in all {
        cluster.kv(id).set_latency(Duration::from_millis(2 + seed % 7));
    }
    let mut acknowledged = BTreeSet::new();
    for _ in 0..60 {
        let id = all[random.random_range(0..3)];
        match random.random_range(0..6) {
            0 => cluster.isolate(id, true),
            1 => all.into_iter().for_each(|id| cluster.isolate(id, false)),
            2 => {
                cluster.power_off(id).await;
                cluster.start(id).await;
                assert_log_not_rolled_back(&cluster, &all, id, seed);
            }
            3 => drop(try_mark(&cluster, id).await),
            _ => {
                let value = random.random_range(4..1000u64);
                acknowledged.extend(try_set(&cluster, id, value).await);
            }
        }
        tokio::time::sleep(Duration::from_millis(random.random_range(0..900))).await;
    }
    for id in all {
        cluster.isolate(id, false);
    }
    cluster.wait_converged(&all).await;
    let state = cluster.node(ONE).state();
    let kept: BTreeSet<_> = state.settings.history.iter().map(|change| change.revision).collect();
    assert!(acknowledged.is_subset(&kept), "seed {seed}: lost {:?}", acknowledged.difference(&kept));
    for id in all {
        assert_eq!(cluster.node(id).state().archive().unwrap(), state.archive().unwrap(), "seed {seed}");
    }
}

/// Asserts that no node has recorded more of the log of the restarted node `id` than that node's disk has kept. Entries
/// that a later leader replaced do not count.
fn assert_log_not_rolled_back(cluster: &TestCluster, all: &[MemberId], id: MemberId, seed: u64) {
    let kept = cluster.node(id).kept();
    for other in all.iter().filter(|other| **other != id).map(|other| cluster.node(*other)) {
        let noted = other.state().cluster.marks.get(&id).copied().unwrap_or_default();
        assert!(noted.vote <= kept.vote && noted.index <= kept.index, "seed {seed}: {noted} of {kept}");
        let led = other.status().led(id).unwrap_or_default();
        let holds = led.vote < kept.vote || led.index <= kept.index;
        assert!(led.vote <= kept.vote && holds, "seed {seed}: {led} of {kept}");
    }
}

/// Tries to commit every node's log position through `id`, claiming leadership first if necessary.
async fn try_mark(cluster: &TestCluster, id: MemberId) -> Option<()> {
    let half = Duration::from_millis(500);
    let node = cluster.node(id);
    if node.state().cluster.leadership.is_none_or(|leader| leader.member != id) {
        tokio::time::timeout(half, cluster.propose_as(id, None, Command::Lead(id))).await.ok()?.ok()?.ok()?;
    }
    let marks = Command::Mark(node.status().marks(id), Default::default());
    tokio::time::timeout(half, cluster.propose_as(id, node.state().term(), marks)).await.ok()?.ok()?.ok()?;
    Some(())
}

/// Restores a follower's disk from an older copy, and checks that the leader repairs its log.
async fn put_back(id_at: usize, seed: u64) {
    let (mut cluster, all) = TestCluster::with_three_voters(seed, true).await;
    let id = all[id_at];
    cluster.set(ONE, 5).await;
    cluster.wait_converged(&all).await;
    let copy = cluster.kv(id).durable();
    for value in 6..40 {
        cluster.set(ONE, value).await;
    }
    cluster.wait_converged(&all).await;
    cluster.propose(ONE, Command::Mark(cluster.node(ONE).status().marks(ONE), Default::default())).await;
    cluster.wait_converged(&all).await;
    let marks = cluster.node(ONE).state().cluster.marks.clone();
    assert_eq!(marks.len(), 3);
    cluster.stop(id).await;
    cluster.kv(id).put_back(copy);
    cluster.start(id).await;
    let kept = cluster.node(id).kept();
    let noted = all
        .map(|other| cluster.node(other).state().cluster.marks.get(&id).copied())
        .into_iter()
        .flatten()
        .max_by_key(|mark| mark.index);
    assert!(kept.index < noted.unwrap().index, "its loss shows: {kept} of {noted:?}");
    // Nothing excludes the node in this test. The leader keeps running and sends the lost entries again.
    cluster.wait_converged(&all).await;
    cluster.wait_for_leader(&all).await;
    assert!(all.iter().all(|id| cluster.node(*id).status().fault.is_none()), "seed {seed}");
    assert_eq!(cluster.node(id).state().cluster.marks.get(&id), marks.get(&id));
}

#[tokio::test(start_paused = true)]
async fn leader_survives_follower_restored_from_old_backup() {
    for seed in 0..4 {
        put_back(1 + seed as usize % 2, 130 + seed).await;
    }
}

/// Tries to change a setting through `id`, claiming leadership first if necessary. Returns the revision.
async fn try_set(cluster: &TestCluster, id: MemberId, value: u64) -> Option<Revision> {
    let half = Duration::from_millis(500);
    let node = cluster.node(id);
    if node.state().cluster.leadership.is_none_or(|leader| leader.member != id) {
        tokio::time::timeout(half, cluster.propose_as(id, None, Command::Lead(id))).await.ok()?.ok()?.ok()?;
    }
    let changes = [("maximum_active_transfers".to_owned(), Some(value.to_string()))].into();
    let set = Command::Set { changes, expect: None, by: "chaos".to_owned() };
    let asked = tokio::time::timeout(half, cluster.propose_as(id, node.state().term(), set)).await;
    match asked.ok()?.ok()?.ok()? {
        Outcome::Set(revision) => Some(revision),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn acknowledged_commits_survive_random_partitions_and_power_loss() {
    for seed in 100..112 {
        chaos(seed).await;
    }
}

/// Reopens the store once all tasks of the previous node have released it.
async fn reopen(folder: &std::path::Path) -> DurableSled {
    for _ in 0..1000 {
        match DurableSled::open(folder, &"r1".parse().unwrap()) {
            Ok(store) => return store,
            Err(StoreError::InUse { .. }) => tokio::time::sleep(Duration::from_millis(10)).await,
            Err(other) => panic!("{other}"),
        }
    }
    panic!("a host that was shut down keeps its store open");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_releases_disk_store_on_shutdown_and_recovers_state_on_restart() {
    let folder = tempfile::tempdir().unwrap();
    let timing = Timing { heartbeat_ms: 20, election_min_ms: 50, election_max_ms: 100 };
    let mut term = None;
    for life in 1..4u64 {
        let kv = Arc::new(reopen(folder.path()).await);
        let setup = ConsensusSetup { kv, timing, ..TestCluster::new(life, true).setup(ONE) };
        let node = Consensus::open(setup).await.unwrap();
        node.found(BTreeSet::from([ONE])).await.unwrap();
        let mut status = node.watch_status();
        let leads = status.wait_for(|status| status.is_leader);
        drop(tokio::time::timeout(Duration::from_secs(60), leads).await.unwrap().unwrap());
        node.linearizable().await.unwrap();
        assert_eq!(node.state().term(), term, "life {life}");
        let propose = |term, command| node.propose(Proposal { request: None, at: UnixMillis(1), term, command });
        propose(None, Command::Found(Box::new(founding()))).await.unwrap().answer.unwrap();
        propose(None, Command::Lead(ONE)).await.unwrap().answer.unwrap();
        for number in 0..50 {
            let changes = [("apply_vm_limit".to_owned(), Some((life * 50 + number).to_string()))].into();
            let set = Command::Set { changes, expect: None, by: "test".to_owned() };
            propose(node.state().term(), set).await.unwrap().answer.unwrap();
        }
        assert_eq!(node.state().settings.history.len() as u64, life * 50);
        term = node.state().term();
        node.shutdown().await;
    }
}
