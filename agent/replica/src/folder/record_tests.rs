//! Reads and writes the `record` file, whole and damaged.

use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use landfall_proto::id::VmId;
use landfall_proto::replica_record::{ReplicaRecord, Standing};
use rustix::fs::{CWD, FileType, Mode, mknodat};

use super::ReplicaStore;
use super::record::{decode_record, encode_record, read_former_name, read_record, write_record};
use super::test_primary::{VM, setup};

/// A record with every field set. The wire tests pin what it means.
const SAMPLE: &str = include_str!("../../../../proto/tests/wire/replica_record.json");

fn sample() -> ReplicaRecord {
    let mut record: ReplicaRecord = serde_json::from_str(SAMPLE).unwrap();
    record.vm.id = VM;
    record
}

fn with_header(version: u8, body: &str) -> Vec<u8> {
    format!("landfall-record {version} {}\n{body}", blake3::hash(body.as_bytes()).to_hex()).into_bytes()
}

pub(super) fn make_fifo(path: &Path) {
    mknodat(CWD, path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
}

#[test]
fn replica_metadata_file_of_format_version_1_is_read_and_a_later_version_is_refused() {
    let path = Path::new("record");
    assert_eq!(decode_record(&with_header(1, SAMPLE), path).unwrap().installation, Some(u128::MAX));
    let refusal = decode_record(&with_header(2, SAMPLE), path).unwrap_err();
    assert!(refusal.message.contains("unsupported format version"), "{refusal}");
}

#[test]
fn replica_metadata_file_has_mode_0600_and_survives_opening_the_replica() {
    let (_scratch, _, store) = setup(&[102_400], 1);
    let folder = store.folder().to_owned();
    drop(store);
    assert_eq!(read_record(&folder, VM), Ok(None));
    for record in [sample(), ReplicaRecord { standing: Standing::Moved, ..sample() }] {
        write_record(&folder, &record).unwrap();
        drop(ReplicaStore::open(&folder, VM).unwrap());
        assert_eq!(read_record(&folder, VM), Ok(Some(record)));
    }
    assert_eq!(fs::metadata(folder.join("record")).unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn replica_metadata_file_with_any_changed_byte_or_truncation_is_refused() {
    let path = Path::new("record");
    let whole = encode_record(&sample()).unwrap();
    for at in 0..whole.len() {
        let mut damaged = whole.clone();
        damaged[at] ^= 1;
        assert_eq!(decode_record(&damaged, path).unwrap_err().code, "bad_record", "byte {at}");
        assert_eq!(decode_record(&whole[..at], path).unwrap_err().code, "bad_record", "cut at {at}");
    }
}

#[test]
fn error_for_invalid_json_in_replica_metadata_does_not_echo_the_content() {
    let refusal = decode_record(&with_header(1, r#"{"standing":"injected"}"#), Path::new("record")).unwrap_err();
    assert!(refusal.message.contains("is invalid") && !refusal.message.contains("injected"), "{refusal}");
}

#[test]
fn replica_metadata_file_of_another_vm_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    write_record(folder.path(), &sample()).unwrap();
    let refusal = read_record(folder.path(), VmId(uuid::Uuid::from_u128(2))).unwrap_err();
    assert!(refusal.message.contains(&format!("belongs to VM {VM}")), "{refusal}");
}

#[test]
fn replica_metadata_is_not_read_from_a_symlink_fifo_or_oversized_file() {
    let outside = tempfile::tempdir().unwrap();
    write_record(outside.path(), &sample()).unwrap();
    fs::write(outside.path().join("vm-name"), "web").unwrap();
    assert_eq!(read_former_name(outside.path()).as_deref(), Some("web"));
    let link = |path: &Path| symlink(outside.path().join(path.file_name().unwrap()), path).unwrap();
    let oversize = |path: &Path| File::create(path).unwrap().set_len(9 << 20).unwrap();
    let creators: [&dyn Fn(&Path); 3] = [&link, &make_fifo, &oversize];
    for create in creators {
        let folder = tempfile::tempdir().unwrap();
        create(&folder.path().join("record"));
        create(&folder.path().join("vm-name"));
        let refusal = read_record(folder.path(), VM).unwrap_err();
        assert!(refusal.message.contains("too large, or is not a regular file"), "{refusal}");
        assert_eq!(read_former_name(folder.path()), None);
    }
}

#[test]
fn writing_replica_metadata_does_not_follow_symlinks() {
    let folder = tempfile::tempdir().unwrap();
    let outside = tempfile::NamedTempFile::new().unwrap();
    for name in ["record", "record.new"] {
        symlink(outside.path(), folder.path().join(name)).unwrap();
    }
    write_record(folder.path(), &sample()).unwrap();
    assert_eq!(fs::metadata(outside.path()).unwrap().len(), 0);
    assert_eq!(read_record(folder.path(), VM), Ok(Some(sample())));
}
