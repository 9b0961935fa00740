//! Rules for all commands: initialization, terms, duplicate requests and table limits.

use landfall_proto::id::{MemberId, Position, RequestId, UnixMillis};
use landfall_proto::model::{Command, Found, Outcome, Proposal, Ticket, TicketKind};

use crate::limits;
use crate::state::State;
use crate::state::fixture::{Bench, HOUR, JOIN, R1, entry, founding, replaces};

#[test]
fn cluster_initialization_is_idempotent_and_rejects_different_id() {
    let mut bench = Bench::founded();
    let same = founding();
    assert_eq!(bench.ok(Command::Found(Box::new(same.clone()))), Outcome::Done);
    let other = Found { cluster_id: 10, ..same };
    assert_eq!(bench.refused(Command::Found(Box::new(other))), "already_founded");
    assert_eq!(bench.state.cluster.member_list().unwrap().members.len(), 1);
}

#[test]
fn commands_before_initialization_or_with_stale_term_are_rejected() {
    let proposal = |term, command| Proposal { request: None, at: UnixMillis(1), term, command };
    let mut state = State::default();
    for command in [Command::Probe, Command::Lead(R1), Command::RevokeTicket(1)] {
        assert_eq!(state.apply(Position::new(0, 1), &proposal(None, command)).unwrap_err().code, "not_founded");
    }
    let mut bench = Bench::founded();
    let old = bench.state.term();
    bench.ok(Command::Lead(R1));
    assert!(bench.state.term() > old, "a claim is a new term, also by the same member");
    assert_eq!(bench.apply(proposal(old, Command::Probe)).unwrap_err().code, "stale_term");
    assert_eq!(bench.apply(proposal(None, Command::Probe)).unwrap_err().code, "stale_term");
    assert_eq!(bench.ok(Command::Probe), Outcome::Done);
}

#[test]
fn witness_or_non_member_cannot_claim_leadership() {
    let mut bench = Bench::founded();
    let witness = bench.witness("rw", 9);
    assert_eq!(bench.refused(Command::Lead(witness)), "witness");
    assert_eq!(bench.refused(Command::Lead(MemberId::from_number(77))), "not_a_member");
    assert_eq!(bench.state.cluster.leadership.unwrap().member, R1);
}

#[test]
fn duplicate_request_is_applied_once_and_expired_request_is_rejected() {
    let mut bench = Bench::founded();
    let request = |sequence| Some(RequestId { session: 5, sequence });
    let change = |value: u32| Command::Set {
        changes: [("apply_vm_limit".to_owned(), Some(value.to_string()))].into(),
        expect: None,
        by: "root".into(),
    };
    let first = bench.propose(request(1), change(1));
    for _ in 0..5 {
        assert_eq!(bench.propose(request(1), change(1)), first);
    }
    assert_eq!(bench.state.settings.history.len(), 1);
    bench.propose(request(2), change(2)).unwrap();
    let again = bench.propose(request(1), change(1));
    assert_eq!(bench.state.settings.values["apply_vm_limit"], "2", "carried out twice");
    assert_eq!(again, first);
    for sequence in 3..=101 {
        bench.propose(request(sequence), change(sequence as u32)).unwrap();
    }
    assert_eq!(bench.propose(request(1), change(1)).unwrap_err().code, "too_old");
    assert_eq!(bench.state.settings.values["apply_vm_limit"], "101");
    let last = bench.propose(request(101), change(1)).unwrap();
    assert_eq!(last, Outcome::Set(bench.state.revision()), "the answer of the first time");
}

#[test]
fn requests_of_one_raft_client_session_may_arrive_out_of_order() {
    let mut bench = Bench::founded();
    let request = |sequence| Some(RequestId { session: 5, sequence });
    for sequence in [2, 1, 4, 3] {
        assert_eq!(bench.propose(request(sequence), Command::Probe), Ok(Outcome::Done));
    }
    let late = bench.propose(Some(RequestId { session: 6, sequence: 40 }), Command::Probe);
    assert_eq!(late.unwrap_err().code, "too_old", "a session that is not known cannot be that far");
}

#[test]
fn stale_term_error_is_not_cached_as_request_result() {
    let mut bench = Bench::founded();
    let request = Some(RequestId { session: 5, sequence: 1 });
    let stale = Proposal { request, at: UnixMillis(1), term: None, command: Command::Probe };
    assert_eq!(bench.apply(stale).unwrap_err().code, "stale_term");
    assert_eq!(bench.propose(request, Command::Probe), Ok(Outcome::Done), "the next owner carries it out");
    let refusal = bench.propose(Some(RequestId { session: 5, sequence: 2 }), Command::RevokeTicket(1));
    assert_eq!(refusal.clone().unwrap_err().code, "not_found");
    let again = bench.propose(Some(RequestId { session: 5, sequence: 2 }), Command::RevokeTicket(1));
    assert_eq!(again, refusal, "any other refusal is");
}

#[test]
fn least_recently_used_raft_client_session_is_evicted_first() {
    let mut bench = Bench::founded();
    for session in 0..limits::SESSIONS as u128 {
        bench.propose(Some(RequestId { session, sequence: 1 }), Command::Probe).unwrap();
    }
    bench.propose(Some(RequestId { session: 0, sequence: 1 }), Command::Probe).unwrap();
    bench.propose(Some(RequestId { session: 9999, sequence: 1 }), Command::Probe).unwrap();
    assert_eq!(bench.state.sessions.0.len(), limits::SESSIONS);
    assert!(bench.state.sessions.0.contains(&0) && !bench.state.sessions.0.contains(&1));
}

#[test]
fn numbers_of_join_tokens_authorizations_and_cluster_members_are_limited() {
    let mut bench = Bench::founded();
    for id in 0..limits::TICKETS as u64 {
        bench.ticket(id, TicketKind::Pair);
    }
    let expires_at = UnixMillis(bench.at + HOUR);
    let more = Ticket { id: 999, secret: [0; 32], kind: TicketKind::Pair, expires_at, used_by: None };
    assert_eq!(bench.refused(Command::AddTicket(more)), "too_many");
    bench.at += HOUR;
    bench.ticket(1000, TicketKind::Pair);
    assert_eq!(bench.state.cluster.tickets.len(), 1, "expired ones make room");
    for number in 0..limits::AUTHORIZATION_ENTRIES {
        bench.ok(Command::Authorize(entry(&format!("p{number}.contoso.com"), "T")));
    }
    assert_eq!(bench.refused(Command::Authorize(entry("q.contoso.com", "T"))), "too_many");
    bench.ok(Command::Authorize(entry("p1.contoso.com", "U")));
    for key in 2..=limits::MEMBERS as u8 {
        bench.at += HOUR;
        bench.join(&format!("r{key}"), key);
    }
    bench.ticket(2000, JOIN);
    assert_eq!(bench.refused(bench.join_command(2000, "r99", 99)), "too_many");
    bench.ticket(2001, replaces("r9"));
    bench.ok(bench.join_command(2001, "r9", 99));
}
