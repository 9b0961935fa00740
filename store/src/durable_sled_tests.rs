//! The store on a real disk: process kills, sync failures, and opening by the wrong node.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::*;

/// Locked exclusively to spawn a child, and shared by tests that need a closed store's file locks to be free. Between
/// fork and exec, a child holds a copy of every open file and its lock.
pub(super) static FORKS: tokio::sync::RwLock<()> = tokio::sync::RwLock::const_new(());

pub(super) fn node(name: &str) -> NodeName {
    name.parse().unwrap()
}

pub(super) fn put(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Batch {
    let mut batch = Batch::new();
    batch.put(key, value);
    batch
}

#[tokio::test]
async fn committed_data_survives_reopening() {
    let _no_forks = FORKS.read().await;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("store");
    let kv = DurableSled::open(&path, &node("r1")).unwrap();
    let mut batch = put("k/1", "one");
    batch.put("k/2", "two");
    batch.put("k/3", "three");
    kv.commit(batch).await.unwrap();
    let mut batch = Batch::new();
    batch.delete("k/2");
    kv.commit(batch).await.unwrap();
    drop(kv);

    let kv = DurableSled::open(&path, &node("r1")).unwrap();
    assert_eq!(kv.get(b"k/2").unwrap(), None);
    let pairs = kv.scan(b"k/", b"k0", 10).unwrap();
    assert_eq!(pairs, [(b"k/1".to_vec(), b"one".to_vec()), (b"k/3".to_vec(), b"three".to_vec())]);
    assert_eq!(kv.scan(b"k/", b"k0", 1).unwrap().len(), 1);
    assert_eq!(kv.last(b"k/", b"k0").unwrap().unwrap().1, b"three");
    assert_eq!(kv.last(b"x", b"a").unwrap(), None);
}

#[tokio::test]
async fn store_rejects_concurrent_open_and_different_node_name() {
    let _no_forks = FORKS.read().await;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("store");
    let kv = DurableSled::open(&path, &node("r1")).unwrap();
    assert!(matches!(DurableSled::open(&path, &node("r1")), Err(OpenError::InUse { .. })));
    drop(kv);
    let error = DurableSled::open(&path, &node("r2")).unwrap_err();
    assert!(matches!(&error, OpenError::OtherNode { owner, .. } if owner == "r1"), "{error}");
    assert_eq!(error.refusal().field.as_deref(), Some("data_dir"));
    DurableSled::open(&path, &node("r1")).unwrap();
}

#[tokio::test]
async fn unknown_format_and_unrelated_directory_are_rejected() {
    let _no_forks = FORKS.read().await;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("store");
    let kv = DurableSled::open(&path, &node("r1")).unwrap();
    kv.commit(put(FORMAT_KEY, 9u32.to_be_bytes())).await.unwrap();
    drop(kv);
    let error = DurableSled::open(&path, &node("r1")).unwrap_err();
    assert!(matches!(&error, OpenError::OtherFormat { found, .. } if found == "9"), "{error}");

    let foreign = folder.path().join("home");
    fs::create_dir(&foreign).unwrap();
    fs::write(foreign.join("thesis.txt"), b"text").unwrap();
    assert!(matches!(DurableSled::open(&foreign, &node("r1")), Err(OpenError::NotAStore { .. })));
    assert_eq!(fs::read(foreign.join("thesis.txt")).unwrap(), b"text");
}

#[tokio::test]
async fn all_commits_fail_after_one_failed_sync() {
    let _no_forks = FORKS.read().await;
    let folder = tempfile::tempdir().unwrap();
    let syncs = AtomicU64::new(0);
    let sync = move |_: &File| match syncs.fetch_add(1, Ordering::SeqCst) {
        // Each commit syncs two files.
        2 => Err(io::Error::from_raw_os_error(5)),
        _ => Ok(()),
    };
    let kv = DurableSled::open_with(folder.path(), &node("r1"), || (), Arc::new(sync)).unwrap();
    let mut health = kv.health();
    kv.commit(put("a", "1")).await.unwrap();
    assert!(matches!(kv.commit(put("b", "2")).await, Err(KvError::Poisoned(_))));
    assert!(matches!(kv.commit(put("c", "3")).await, Err(KvError::Poisoned(_))), "further syncs would succeed");
    health.wait_for(|health| matches!(health, Health::Poisoned(_))).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_commits_share_a_sync() {
    let _no_forks = FORKS.read().await;
    let folder = tempfile::tempdir().unwrap();
    let syncs = Arc::new(AtomicU64::new(0));
    let count = syncs.clone();
    let sync = move |_: &File| {
        count.fetch_add(1, Ordering::SeqCst);
        thread::sleep(Duration::from_millis(20));
        Ok(())
    };
    let kv = Arc::new(DurableSled::open_with(folder.path(), &node("r1"), || (), Arc::new(sync)).unwrap());
    let writers = (0..64u64).map(|n| {
        let kv = kv.clone();
        tokio::spawn(async move { kv.commit(put(n.to_be_bytes(), "v")).await })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap().unwrap();
    }
    assert!(syncs.load(Ordering::SeqCst) < 32, "64 commits in {} syncs", syncs.load(Ordering::SeqCst));
}

/// The environment variable that passes the store's directory to the child process.
const CHILD: &str = "LANDFALL_TEST_STORE_CHILD";

/// Runs as the child process of the next test. Commits numbers forever and prints each once it is durable.
#[tokio::test]
async fn commit_until_killed() {
    let Ok(folder) = std::env::var(CHILD) else { return };
    let kv = Arc::new(DurableSled::open(Path::new(&folder), &node("r1")).unwrap());
    let start: u64 = kv.scan(b"k", b"l", usize::MAX).unwrap().len() as u64;
    for round in 0..u64::MAX {
        let numbers: Vec<u64> = (0..4).map(|n| start + round * 4 + n).collect();
        let commits = numbers.iter().map(|n| {
            let (kv, key) = (kv.clone(), [b"k".to_vec(), n.to_be_bytes().to_vec()].concat());
            tokio::spawn(async move { kv.commit(put(key, vec![7; 300])).await.unwrap() })
        });
        for commit in commits.collect::<Vec<_>>() {
            commit.await.unwrap();
        }
        let mut out = io::stdout();
        for number in numbers {
            writeln!(out, "durable {number}").unwrap();
        }
        out.flush().unwrap();
    }
}

#[tokio::test]
async fn acknowledged_commits_survive_process_kill() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("store");
    let mut acknowledged = BTreeSet::new();
    for round in 0..8usize {
        let forking = FORKS.write().await;
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "durable_sled::tests::commit_until_killed", "--nocapture"])
            .env(CHILD, &path)
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        drop(forking);
        // Kill after a fixed number of acknowledgements, so that the test does not depend on the machine's speed.
        let wanted = acknowledged.len() + 10 + round * 17;
        for line in BufReader::new(child.stdout.take().unwrap()).lines() {
            // The test harness prints no newline before the first output.
            if let Some((_, number)) = line.unwrap().split_once("durable ") {
                acknowledged.insert(number.trim().parse::<u64>().unwrap());
            }
            if acknowledged.len() >= wanted {
                child.kill().unwrap();
                break;
            }
        }
        child.wait().unwrap();
        let kv = DurableSled::open(&path, &node("r1")).unwrap();
        for number in &acknowledged {
            let key = [b"k".to_vec(), number.to_be_bytes().to_vec()].concat();
            assert_eq!(kv.get(&key).unwrap(), Some(vec![7; 300]), "round {round}: {number} was acknowledged");
        }
    }
    assert!(acknowledged.len() > 500);
}
