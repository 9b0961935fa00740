//! Logs that earlier code has applied give the same answers and rows today. Hosts take snapshots at different
//! positions, so they would diverge if an upgrade changed the effect of an old entry.
//!
//! `tests/versions/record` has made the logs. Never record a released level again to make this test pass.
//! With `LANDFALL_LOGS=FILE`, it replays the larger set that the script also writes.
//!
//! The file consists of rows. A log is its number of entries, the snapshot from which it starts, and its entries. An
//! entry is its position, proposal and answer, the snapshot's head after it, the number of rows that it has added or
//! removed, and those rows.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use landfall_proto::codec;
use landfall_proto::id::Position;
use landfall_proto::level::Level;
use landfall_proto::model::{Answer, Command, Proposal, SiteChange};
use serde::de::DeserializeOwned;

use crate::rows::{RowReader, RowWriter};
use crate::state::State;
use crate::state::part::split_row;
use crate::state::sessions::ANSWER_TAG;
use crate::state::snapshot::Head;

/// The commands that are newer than the recorded logs.
const NOT_RECORDED: [&str; 3] = ["KeepOff", "PausedAtPeer", "Silence"];

/// One recorded entry.
struct Entry<'a> {
    position: Position,
    proposal: Proposal,
    answer: Answer,
    head: &'a [u8],
    changed_rows: Vec<&'a [u8]>,
}

/// One recorded log.
struct Log<'a> {
    snapshot: &'a [u8],
    entries: Vec<Entry<'a>>,
}

fn recording(level: u8) -> Vec<u8> {
    let committed = format!("{}/../tests/versions/stored/logs-{level}.zst", env!("CARGO_MANIFEST_DIR"));
    let file = std::env::var("LANDFALL_LOGS").unwrap_or(committed);
    zstd::decode_all(std::fs::File::open(file).unwrap()).unwrap()
}

fn logs(recording: &[u8]) -> impl Iterator<Item = Log<'_>> {
    let mut rows = RowReader::new(recording);
    std::iter::from_fn(move || {
        let count: u64 = (!rows.is_empty()).then(|| rows.next().unwrap())?;
        let snapshot = rows.next_raw().unwrap();
        let entry = |_| Entry {
            position: rows.next().unwrap(),
            proposal: rows.next().unwrap(),
            answer: rows.next().unwrap(),
            head: rows.next_raw().unwrap(),
            changed_rows: (0..rows.next::<u64>().unwrap()).map(|_| rows.next_raw().unwrap()).collect(),
        };
        Some(Log { snapshot, entries: (0..count).map(entry).collect() })
    })
}

/// Splits a snapshot into its head and its rows.
fn split(snapshot: &[u8]) -> (&[u8], impl Iterator<Item = &[u8]>) {
    let mut reader = RowReader::new(snapshot);
    let mut rows = std::iter::from_fn(move || reader.next_raw().ok()).skip(1);
    (rows.next().unwrap(), rows)
}

fn without_wording(answer: Answer) -> Answer {
    answer.map_err(|refusal| landfall_proto::Refusal { message: String::new(), remedy: None, ..refusal })
}

/// Encodes rows again, so that neither their level nor the wording of a cached refusal matters.
#[derive(Default)]
struct Normalizer(HashMap<Vec<u8>, Vec<u8>>);

impl Normalizer {
    fn row(&mut self, head: &[u8], bytes: &[u8]) -> Vec<u8> {
        let normalize = || match split_row(bytes).unwrap() {
            (ANSWER_TAG, row) => {
                let (session, sequence, answer): (u128, u64, Answer) = codec::decode(&row).unwrap();
                codec::encode(&(ANSWER_TAG, session, sequence, without_wording(answer))).unwrap()
            }
            _ => split(&load(head, [bytes]).archive().unwrap()).1.next().expect("the row is written again").to_vec(),
        };
        self.0.entry(bytes.to_vec()).or_insert_with(normalize).clone()
    }
}

fn load<'a>(head: &'a [u8], rows: impl IntoIterator<Item = &'a [u8]>) -> State {
    let mut snapshot = RowWriter::default();
    snapshot.push(&1u32).unwrap();
    [head].into_iter().chain(rows).for_each(|row| snapshot.push_raw(row).unwrap());
    State::from_archive(&snapshot.finish()).unwrap()
}

fn normalized_head(bytes: &[u8]) -> Vec<u8> {
    codec::encode(&codec::decode::<Head>(bytes).unwrap()).unwrap()
}

/// Describes the lines in which `state` differs from the state with `head` and `rows`.
fn differences(state: &State, head: &[u8], rows: &BTreeSet<Vec<u8>>) -> String {
    let mut rows = Vec::from_iter(rows.iter().map(Vec::as_slice));
    // By tag, because a session must precede its answers.
    rows.sort_by_key(|row| row[1]);
    let recorded = load(head, rows);
    let mut counts = BTreeMap::<String, i32>::new();
    for (state, sign) in [(state, 1), (&recorded, -1)] {
        format!("{state:#?}").lines().for_each(|line| *counts.entry(line.trim().to_owned()).or_default() += sign);
    }
    counts
        .iter()
        .filter(|(_, count)| **count != 0)
        .map(|(line, count)| format!("{count:+} {line}"))
        .collect::<Vec<_>>()
        .join("\n")
}

#[test]
fn logs_of_the_last_release_replay_to_the_same_answers_and_rows() {
    replay(9);
}

#[test]
fn logs_of_level_10_replay_to_the_same_answers_and_rows() {
    replay(10);
}

fn replay(level: u8) {
    for (number, log) in logs(&recording(level)).enumerate() {
        let mut normalizer = Normalizer::default();
        let mut state = State::from_archive(log.snapshot).unwrap();
        let mut recorded: BTreeSet<&[u8]> = split(log.snapshot).1.collect();
        for Entry { position, proposal, answer, head, changed_rows } in log.entries {
            let place = || format!("log {number}, {position}: {proposal:?}");
            assert_eq!(without_wording(state.apply(position, &proposal)), without_wording(answer), "{}", place());
            for row in changed_rows {
                _ = recorded.remove(row) || recorded.insert(row);
            }
            let snapshot = state.archive().unwrap();
            let (actual_head, actual) = split(&snapshot);
            let actual: BTreeSet<_> = actual.map(|row| normalizer.row(head, row)).collect();
            let expected: BTreeSet<_> = recorded.iter().map(|row| normalizer.row(head, row)).collect();
            let is_same = actual == expected && normalized_head(actual_head) == normalized_head(head);
            assert!(is_same, "{}\n{}", place(), differences(&state, head, &expected));
        }
    }
}

/// Returns the names of the variants of an enum, which serde lists when it meets an unknown one.
fn variants<T: DeserializeOwned + std::fmt::Debug>() -> BTreeSet<String> {
    let error = serde_json::from_str::<T>("\"?\"").unwrap_err().to_string();
    error.split('`').skip(3).step_by(2).map(str::to_owned).collect()
}

fn variant(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphanumeric).collect()
}

#[test]
fn recorded_logs_have_every_command_and_refusals_at_every_level() {
    let (mut commands, mut changes) = (variants::<Command>(), variants::<SiteChange>());
    assert!(commands.len() > 50 && changes.len() > 50);
    let mut refusals = BTreeMap::<Level, BTreeSet<String>>::new();
    for log in logs(&[recording(9), recording(10)].concat()) {
        let mut level = State::from_archive(log.snapshot).unwrap().cluster.level;
        for Entry { proposal, answer, .. } in log.entries {
            match (&proposal.command, answer) {
                (_, Err(refusal)) => _ = refusals.entry(level).or_default().insert(refusal.code),
                (command, Ok(_)) => {
                    commands.remove(&variant(command));
                    match command {
                        Command::Site(change) => _ = changes.remove(&variant(change)),
                        Command::Raise(raised) => level = level.max(*raised),
                        _ => {}
                    }
                }
            }
        }
    }
    assert_eq!(Vec::from_iter(commands.into_iter().chain(changes)), NOT_RECORDED, "no recorded log has these");
    assert!((1..=10).all(|level| refusals[&Level(level)].len() >= 10), "{refusals:?}");
}
