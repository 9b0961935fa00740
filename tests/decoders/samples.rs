//! Seed inputs for the decoders: golden bytes, product files, and past crash inputs.

use std::fs;
use std::path::{Path, PathBuf};

use landfall_agent::cap_address::frame;
use landfall_agent::gossip::wire::{ChitchatId, Message, MessageKind, NodeDelta, NodeDigest, Value};
use landfall_agent::send::spool::record::SenderRecord;
use landfall_proto::codec;
use landfall_proto::endpoint::{Role, framing};
use landfall_proto::id::{Fingerprint, Position, RequestId, SenderEpoch, UnixMillis, VmId};
use landfall_proto::invitation::{self, Purpose};
use landfall_proto::model::{Command, Found, Proposal};
use landfall_replica::folder::Manifest;
use landfall_replica::image::{ChangeSetWriter, IndexWriter, extent};
use landfall_store::State;
use landfall_vm::libvirt::replicas::machine_disk::{self, Machine};

/// A node's file.
const CONFIG: &str = include_str!("../../agent/vm/src/config/node/example.toml");

/// A VM as libvirt describes it.
const DOMAIN: &str = include_str!("../../agent/vm/src/libvirt/replicas/definition/testdata/primary.xml");

/// The JSON of a replica's record, with every field set.
const REPLICA_RECORD: &str = include_str!("../../proto/tests/wire/replica_record.json");

/// The JSON of that record's field for a third site.
const REPLICA_EXTENSION: &str = include_str!("../../proto/tests/wire/replica_record_extension.json");

/// Values of settings, names, addresses.
const TEXTS: &[&str] = &[
    "true",
    "10",
    "64MiB",
    "5s",
    "15min",
    "12h",
    "unlimited",
    "off",
    "auto",
    "random",
    "Kerberos",
    "09:00",
    "100",
    "100,mo-fr 08:00-18:00=20",
    "20; mon-fri 08:00-18:00 5",
    "10.9.0.5/24",
    "fd00::5/64",
    "10.1.0.0/16",
    "r1.contoso.com",
    "*.contoso.com",
    "default",
    "18555bd6-2397-4553-97bb-0fe30a65fe01",
    "\u{202e}r1",
    "..",
];

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// The golden bytes in the files whose names `begin` begins with one of.
fn golden(begin: &[&str]) -> Vec<Vec<u8>> {
    let mut samples = Vec::new();
    for path in files(&root().join("proto/tests/golden")) {
        let name = path.file_stem().unwrap().to_string_lossy().into_owned();
        if begin.iter().any(|begin| name.starts_with(begin)) {
            let file = fs::read(&path).unwrap();
            let mut rest = &file[..];
            while let Some((length, after)) = rest.split_first_chunk::<4>() {
                let (part, after) = after.split_at(u32::from_be_bytes(*length) as usize);
                samples.push(part.to_vec());
                rest = after;
            }
        }
    }
    samples
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> =
        fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

fn stream(role: Role) -> Vec<u8> {
    let mut stream = framing::greeting(role).to_vec();
    [1, 40, 1200].into_iter().for_each(|length| framing::put(&vec![7; length], &mut stream).unwrap());
    stream
}

fn gossip() -> Vec<Vec<u8>> {
    let id = |node: &str| ChitchatId::new(node, 7, ([10, 0, 0, 2], 7443).into());
    let known = |node| NodeDigest { id: id(node), heartbeat: 3, last_gc_version: 0, version: 9 };
    let value = Value { key: "facts".into(), text: "{}".repeat(40), version: 9, status: 0 };
    let news = |node| NodeDelta { id: id(node), last_gc_version: 0, from_version: 0, values: vec![value.clone()] };
    let digest = vec![known("1"), known("2"), known("3")];
    [
        Message { kind: MessageKind::Syn, digest: digest.clone(), deltas: Vec::new(), cluster: "r.test".into() },
        Message { kind: MessageKind::SynAck, digest, deltas: vec![news("2"), news("3")], cluster: String::new() },
        Message { kind: MessageKind::Ack, digest: Vec::new(), deltas: vec![news("2")], cluster: String::new() },
    ]
    .iter()
    .map(Message::encode)
    .collect()
}

/// A call is its kind, then rows, each behind its length: here without entries.
fn raft() -> Vec<Vec<u8>> {
    let call = |kind: u8, rows: &[&[u8]]| {
        let mut bytes = vec![kind];
        for row in rows {
            bytes.extend((row.len() as u32).to_le_bytes());
            bytes.extend_from_slice(row);
        }
        bytes
    };
    vec![
        call(0, &[&[codec::FORMAT, 3, 1, 1, 1, 0, 0]]),
        call(0, &[&[codec::FORMAT, 3, 1, 1, 1, 1, 3, 5, 1, 3, 4], &[codec::FORMAT, 3, 6, 0]]),
        call(1, &[&[codec::FORMAT, 3, 1, 1, 0, 0]]),
        call(2, &[&[codec::FORMAT, 3, 1, 1, 1, 0, 0, 0, 0, 0, 0, 1], &[1, 2, 3, 4]]),
    ]
}

fn codes() -> Vec<Vec<u8>> {
    let purposes = [Purpose::Join, Purpose::Pair];
    let invitations = golden(&["invitation"]).into_iter().map(|bytes| codec::decode(&bytes).unwrap());
    invitations
        .flat_map(|one| purposes.map(|purpose| invitation::to_text(purpose, &one).unwrap().into_bytes()))
        .collect()
}

fn change_sets() -> Vec<Vec<u8>> {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("set");
    let mut writer = ChangeSetWriter::create(&path, None).unwrap();
    for number in 0..3u64 {
        writer.append(&extent::data(0, number * 8192, vec![number as u8; 4096])).unwrap();
    }
    writer.seal(None).unwrap();
    vec![fs::read(&path).unwrap()]
}

/// What follows the checksum of a manifest.
fn manifests() -> Vec<Vec<u8>> {
    let mut manifest = Manifest::empty(VmId(uuid::Uuid::from_u128(7)));
    manifest.see(Fingerprint([3; 32]), SenderEpoch::from_number(9));
    let encoded = manifest.encode().unwrap();
    let body = encoded.iter().position(|byte| *byte == b'\n').unwrap() + 1;
    vec![encoded[body..].to_vec()]
}

fn replica_records() -> Vec<Vec<u8>> {
    let extended = REPLICA_RECORD.replacen('{', &format!(r#"{{"extension":{REPLICA_EXTENSION},"#), 1);
    vec![REPLICA_RECORD.as_bytes().to_vec(), extended.into_bytes()]
}

fn indexes() -> Vec<Vec<u8>> {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("vda.index");
    let mut writer = IndexWriter::create(&path, 16 * 4096, 4096).unwrap();
    (0..16).for_each(|node| writer.push([node; 32]).unwrap());
    writer.finish().unwrap();
    vec![fs::read(&path).unwrap()]
}

/// The beginning of a `machine` disk; the rest is zeroes.
fn machines() -> Vec<Vec<u8>> {
    let folder = tempfile::tempdir().unwrap();
    let (path, tpm) = (folder.path().join("machine"), [("tpm2-00.permall".to_owned(), vec![2; 40])].into());
    let (xml, files) = ("<domain/>".to_owned(), [("dtb".to_owned(), vec![3; 40])].into());
    let machine = Machine { xml, variables: Some(vec![1; 40]), tpm, autostart: true, files, is_original: true };
    machine_disk::write(&path, &machine).unwrap();
    vec![fs::read(&path).unwrap()[..8192].to_vec()]
}

/// An empty state, and one to which every golden command was applied; some are refused, which leaves an answer.
fn states() -> Vec<Vec<u8>> {
    let found: Found = codec::decode(&golden(&["found"])[0]).unwrap();
    let commands = golden(&["command"]).into_iter().filter_map(|bytes| codec::decode(&bytes).ok());
    let mut state = State::default();
    let empty = state.archive().unwrap();
    let begun = [Command::Found(Box::new(found)), Command::Lead(Found::FOUNDER)];
    for (command, sequence) in begun.into_iter().chain(commands).zip(1..) {
        let (request, term) = (Some(RequestId { session: 7, sequence }), state.term());
        let proposal = Proposal { request, at: UnixMillis(1_800_000_000_000), term, command };
        drop(state.apply(Position::new(0, sequence), &proposal));
    }
    vec![empty, state.archive().unwrap()]
}

/// Claims of the addresses that the target looks for, and a question.
fn frames_of_the_lan() -> Vec<Vec<u8>> {
    let (mac, ips) = (frame::Mac([2, 0, 0, 0, 0, 9]), ["10.0.0.9", "fe80::9"].map(|ip| ip.parse().unwrap()));
    ips.into_iter().flat_map(|ip| [frame::announcement(mac, ip), frame::probe(mac, ip)]).collect()
}

/// All seed inputs of `target`.
pub fn of(target: &str) -> Vec<Vec<u8>> {
    let mut samples = match target {
        "frame" => vec![fs::read(root().join("proto/tests/golden/control_request.bin")).unwrap()],
        "stream" => [Role::Control, Role::Data].map(stream).into(),
        "control" => golden(&["control_"]),
        "broker" => golden(&["broker_"]),
        "data" => golden(&["data_", "copy_", "pass_", "leaf_"]),
        "join" => golden(&["join_", "invitation"]),
        "committed" => golden(&["proposal", "command", "answer", "member_list", "found", "peer", "replica", "primary"]),
        "state" => states(),
        "gossip" => gossip(),
        "raft" => raft(),
        "code" => codes(),
        "change_set" => change_sets(),
        "manifest" => manifests(),
        "replica_record" => replica_records(),
        "index" => indexes(),
        "record" => vec![codec::encode(&SenderRecord::default()).unwrap()],
        "config" => vec![CONFIG.as_bytes().to_vec()],
        "domain" => vec![DOMAIN.as_bytes().to_vec()],
        "machine" => machines(),
        "lan" => frames_of_the_lan(),
        "texts" => TEXTS.iter().map(|text| text.as_bytes().to_vec()).collect(),
        _ => Vec::new(),
    };
    for folder in ["seeds", "crashes"] {
        samples
            .extend(files(&root().join("fuzz").join(folder).join(target)).iter().map(|path| fs::read(path).unwrap()));
    }
    samples
}

/// Writes the samples to cargo-fuzz's corpus directory.
pub fn write(target: &str, samples: &[Vec<u8>]) {
    let folder = root().join("fuzz/corpus").join(target);
    fs::create_dir_all(&folder).unwrap();
    for sample in samples {
        fs::write(folder.join(blake3::hash(sample).to_hex().as_str()), sample).unwrap();
    }
}
