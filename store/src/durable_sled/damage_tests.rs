//! Corrupt files, missing files, and files used by another version. The store either opens with all acknowledged data,
//! or fails to open and leaves its files unmodified.

use std::collections::BTreeMap;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;

use super::tests::{FORKS, node, put};
use super::*;

/// Enough to fill several segments of sled's log, so that corruption hits old, new and relocated data.
const ROUNDS: u32 = 40;
const KEYS: u32 = 60;
/// Places in each file that are damaged one at a time.
const PLACES: usize = 4;
/// Bytes overwritten at each place.
const DAMAGE: usize = 48;

type Content = BTreeMap<Vec<u8>, Vec<u8>>;
type Tree = BTreeMap<PathBuf, Vec<u8>>;

fn content(kv: &DurableSled) -> Content {
    kv.scan(b"k", b"l", usize::MAX).unwrap().into_iter().collect()
}

/// Every file below `folder`.
fn files(folder: &Path) -> Tree {
    let mut found = Tree::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    found
}

fn restore_files(folder: &Path, files: &Tree) {
    fs::remove_dir_all(folder).unwrap();
    for (path, bytes) in files {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
    fs::create_dir_all(folder.join("blobs")).unwrap();
}

fn open(folder: &Path) -> Result<DurableSled, OpenError> {
    DurableSled::open(folder, &node("r1"))
}

/// Creates a closed store of several segments by overwriting values across at least two opens. Returns its content.
async fn populate_store(folder: &Path) -> Content {
    let mut random = ChaCha12Rng::seed_from_u64(5);
    for life in 1..=20 {
        let kv = open(folder).unwrap();
        for _ in 0..ROUNDS / 2 {
            let mut batch = Batch::new();
            for key in 0..KEYS {
                let mut value = vec![0; random.random_range(0..900)];
                random.fill(&mut value[..]);
                match random.random_range(0..8) {
                    0 => batch.delete(format!("k{key}")),
                    _ => batch.put(format!("k{key}"), value),
                }
            }
            kv.commit(batch).await.unwrap();
        }
        drop(kv);
        let has = content(&open(folder).unwrap());
        // sled's own threads decide when a segment is used again, so the file's size differs from run to run.
        if life >= 2 && fs::metadata(folder.join("db")).unwrap().len() > 2 << 19 {
            return has;
        }
    }
    panic!("one segment only")
}

fn corruptions(random: &mut ChaCha12Rng, bytes: &[u8]) -> Vec<(String, Vec<u8>)> {
    let mut damages = vec![("emptied".to_owned(), Vec::new())];
    for _ in 0..PLACES {
        let at = random.random_range(0..bytes.len());
        let mut overwritten = bytes.to_vec();
        overwritten[at..].iter_mut().take(DAMAGE).for_each(|byte| *byte ^= 0xa5);
        damages.push((format!("overwritten at {at}"), overwritten));
        damages.push((format!("cut off at {at}"), bytes[..at].to_vec()));
    }
    damages
}

#[tokio::test]
async fn acknowledged_data_survives_corruption_of_any_single_file() {
    let _no_forks = FORKS.read().await;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("store");
    let (wanted, whole) = (populate_store(&path).await, files(&path));
    let mut random = ChaCha12Rng::seed_from_u64(6);
    let mut restored = 0;
    for (file, bytes) in whole.iter().filter(|(_, bytes)| !bytes.is_empty()) {
        for (damage, damaged) in corruptions(&mut random, bytes) {
            restore_files(&path, &whole);
            fs::write(file, damaged).unwrap();
            let shown = format!("{} {damage}", file.display());
            let kv = open(&path).unwrap_or_else(|error| panic!("{shown}: {error}"));
            assert_eq!(content(&kv), wanted, "{shown}");
            kv.commit(put("k", "goes on")).await.unwrap();
            drop(kv);
            assert_eq!(open(&path).unwrap().get(b"k").unwrap().as_deref(), Some(&b"goes on"[..]), "{shown}");
            restored +=
                usize::from(fs::read_dir(&path).unwrap().flatten().any(|entry| entry.path().join("db").exists()));
        }
    }
    println!("restored {restored} times");
    assert!(restored > PLACES, "no damage of sled's log was found");
}

#[tokio::test]
async fn store_with_corrupt_database_and_journal_fails_to_open_and_is_unmodified() {
    let _no_forks = FORKS.read().await;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("store");
    let (wanted, whole) = (populate_store(&path).await, files(&path));
    let mut random = ChaCha12Rng::seed_from_u64(7);
    let mut refused = 0;
    for round in 0..3 * PLACES {
        restore_files(&path, &whole);
        for name in ["db", "journal"] {
            let mut bytes = whole[&path.join(name)].clone();
            // The first round corrupts both files completely.
            let (at, length) =
                if round == 0 { (0, bytes.len()) } else { (random.random_range(0..bytes.len()), DAMAGE) };
            bytes[at..].iter_mut().take(length).for_each(|byte| *byte ^= 0xa5);
            fs::write(path.join(name), bytes).unwrap();
        }
        let before = files(&path);
        match open(&path) {
            // The corruption hit only redundant or unused data.
            Ok(kv) => assert_eq!(content(&kv), wanted),
            Err(error) => {
                refused += 1;
                let refusal = error.refusal();
                assert_eq!((refusal.code.as_str(), refusal.field.as_deref()), ("store_damaged", Some("data_dir")));
                assert!(refusal.message.contains(&*path.to_string_lossy()), "{refusal}");
                assert!(files(&path) == before, "a file was changed");
            }
        }
    }
    assert!(refused > 0, "a store of which nothing is left was opened");
}

/// Opens and writes the store like a version that has no journal.
fn write_as_older_version(path: &Path, write: impl FnOnce(&sled::Db)) {
    let db = sled_files::open(path).unwrap();
    write(&db);
    db.flush().unwrap();
    sled_files::close(db);
}

#[tokio::test]
async fn writes_survive_alternating_between_old_and_new_versions() {
    let _no_forks = FORKS.read().await;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("store");
    fs::create_dir(&path).unwrap();
    write_as_older_version(&path, |db| {
        db.insert(FORMAT_KEY, &FORMAT.to_be_bytes()).unwrap();
        db.insert(NODE_KEY, "r1").unwrap();
        db.insert("k1", "older").unwrap();
    });
    let kv = open(&path).unwrap();
    assert_eq!(kv.get(b"k1").unwrap().unwrap(), b"older");
    kv.commit(put("k2", "newer")).await.unwrap();
    drop(kv);

    // Downgrade and upgrade twice. Each version must see the other's writes.
    for round in ["1", "2"] {
        write_as_older_version(&path, |db| {
            assert_eq!(db.get("k2").unwrap().unwrap(), "newer");
            db.insert("k1", round).unwrap();
            db.remove("k3").unwrap();
        });
        let kv = open(&path).unwrap();
        assert_eq!(kv.get(b"k1").unwrap().unwrap(), round.as_bytes());
        assert_eq!(kv.get(b"k3").unwrap(), None);
        kv.commit(put("k3", "newer")).await.unwrap();
    }
    assert!(files(&path).keys().all(|path| !path.to_string_lossy().contains("damaged-")), "it was no damage");
}

#[tokio::test]
async fn journal_of_newer_format_is_rejected_and_left_unmodified() {
    let _no_forks = FORKS.read().await;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("store");
    drop(open(&path).unwrap());
    let mut bytes = fs::read(path.join(journal::FILE)).unwrap();
    journal::set_version(&mut bytes, 2);
    fs::write(path.join(journal::FILE), bytes).unwrap();
    let before = files(&path);
    let error = open(&path).unwrap_err();
    assert!(matches!(&error, OpenError::OtherFormat { .. }), "{error}");
    assert!(files(&path) == before);
}

#[tokio::test]
async fn journal_compaction_limits_size_and_keeps_all_data() {
    let _no_forks = FORKS.read().await;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("store");
    let kv = open(&path).unwrap();
    let mut longest = 0;
    for number in 0..40u8 {
        kv.commit(put([b'k', number % 3], vec![number; 1 << 20])).await.unwrap();
        longest = fs::metadata(path.join(journal::FILE)).unwrap().len().max(longest);
    }
    assert!(longest < 14 << 20, "{longest} bytes for 3 MiB of content");
    let wanted = content(&kv);
    drop(kv);
    fs::remove_file(path.join("db")).unwrap();
    assert!(content(&open(&path).unwrap()) == wanted);
}
