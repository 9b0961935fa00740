//! Rotating a site's CA, and following the rotation of a peer's CA.

use landfall_proto::authority::{Authority, SUCCESSIONS_MAX, ca_fingerprint};
use landfall_proto::certificate::LEAF_LIFE;
use landfall_proto::id::{Fingerprint, MemberId, Position, UnixMillis};
use landfall_proto::machine::SeededRandom;
use landfall_proto::model::{CaLine, Command, Peer, Succession};
use landfall_proto::seam::{Clock, Time};

use crate::state::State;
use crate::state::fixture::*;

/// A time at which the test certificates are valid.
const NOW: u64 = 1_795_305_600_000;

#[derive(Debug)]
struct FixedClock;

impl Clock for FixedClock {
    fn now(&self) -> Time {
        Time::default()
    }

    fn wall(&self) -> UnixMillis {
        UnixMillis(NOW)
    }
}

fn ca(letter: char, seed: u64) -> Authority {
    Authority::found(&cap(letter), &SeededRandom::new(seed), &FixedClock).unwrap()
}

/// Returns the warrant in which `before` names `next` as its successor.
fn step(before: &Authority, next: &Authority, at: Position) -> Succession {
    before.warrant(next, at, &SeededRandom::new(9), &FixedClock).unwrap()
}

fn rotate(before: &Authority, next: &Authority, at: Position) -> Command {
    Command::RotateCa(Box::new(step(before, next, at)))
}

fn retire(next: &Authority, give_up: bool) -> Command {
    Command::RetireCa { ca: next.fingerprint(), give_up }
}

fn renewed(member: MemberId, next: &Authority) -> Command {
    Command::Renewed { member, ca: next.fingerprint() }
}

/// r1, r2 and r3 with a real CA.
fn ready() -> (Bench, Authority, [MemberId; 3]) {
    let first = ca('r', 1);
    let mut bench = Bench::founded_with(first.certificate());
    bench.at = NOW;
    let (r2, r3) = (bench.join("r2", 2), bench.join("r3", 3));
    (bench, first, [R1, r2, r3])
}

fn trusted(state: &State) -> Vec<Fingerprint> {
    state.trust.ca.line.trusted().iter().map(|ca| ca_fingerprint(ca)).collect()
}

#[test]
fn ca_rotation_completes_once_all_members_and_peers_use_new_ca() {
    let (mut bench, first, [r1, r2, r3]) = ready();
    let next = ca('r', 2);
    bench.ok(Command::Pair { peer: Box::new(peer('p', 5)), ticket: None });
    assert_eq!(trusted(&bench.state), [first.fingerprint()]);
    assert_eq!(bench.refused(retire(&next, true)), "no_rotation");
    bench.ok(rotate(&first, &next, bench.state.applied));
    assert_eq!(trusted(&bench.state), [first.fingerprint(), next.fingerprint()]);
    let other = ca('r', 3);
    assert_eq!(bench.refused(rotate(&next, &other, bench.state.applied)), "rotation_under_way");
    assert_eq!(bench.refused(renewed(r1, &other)), "no_rotation");
    bench.ok(renewed(r1, &next));
    assert_eq!(bench.refused(retire(&next, true)), "too_few_renewed");
    bench.ok(renewed(r2, &next));
    assert_eq!(bench.refused(retire(&next, false)), "not_followed");
    bench.ok(renewed(r3, &next));
    assert_eq!(bench.refused(Command::Followed { cap: cap('q'), ca: next.fingerprint() }), "not_found");
    assert_eq!(bench.refused(retire(&next, false)), "not_followed", "the peer has not");
    bench.ok(Command::Followed { cap: cap('p'), ca: next.fingerprint() });
    let before = bench.state.trust.ca.line.changed;
    bench.ok(retire(&next, false));
    assert_eq!(trusted(&bench.state), [next.fingerprint()]);
    assert!(bench.state.trust.ca.line.changed > before && bench.state.trust.ca.rotation.is_none());
    assert_eq!(State::from_archive(&bench.state.archive().unwrap()).unwrap(), bench.state);
}

#[test]
fn ca_rotation_skips_stragglers_if_forced_or_after_certificate_lifetime() {
    for by_operator in [true, false] {
        let (mut bench, first, [r1, r2, _]) = ready();
        let next = ca('r', 2);
        bench.ok(rotate(&first, &next, bench.state.applied));
        bench.ok(renewed(r1, &next));
        bench.ok(renewed(r2, &next));
        if !by_operator {
            bench.at += u64::try_from(LEAF_LIFE.as_millis()).unwrap() - 1;
            assert_eq!(bench.refused(retire(&next, false)), "not_followed");
            bench.at += 1;
        }
        bench.ok(retire(&next, by_operator));
        assert_eq!(trusted(&bench.state), [next.fingerprint()]);
    }
}

#[test]
fn removed_member_does_not_block_ca_rotation() {
    let (mut bench, first, [r1, r2, r3]) = ready();
    let next = ca('r', 2);
    bench.ok(rotate(&first, &next, bench.state.applied));
    bench.ok(renewed(r1, &next));
    bench.ok(renewed(r2, &next));
    bench.ok(Command::Remove(r3));
    bench.ok(retire(&next, false));
}

#[test]
fn successor_ca_not_signed_by_current_ca_is_rejected() {
    let (mut bench, first, _) = ready();
    let (next, foreign) = (ca('r', 2), ca('r', 3));
    let at = bench.state.applied;
    let forged = Succession { warrant: step(&foreign, &next, at).warrant, ca: next.certificate().to_vec() };
    assert_eq!(bench.refused(Command::RotateCa(Box::new(forged))), "ca_not_followed");
    let swapped = Succession { ca: foreign.certificate().to_vec(), ..step(&first, &next, at) };
    assert_eq!(bench.refused(Command::RotateCa(Box::new(swapped))), "ca_not_followed");
    let of_p = ca('p', 4);
    assert_eq!(bench.refused(rotate(&of_p, &next, at)), "ca_not_followed", "another site's word");
    assert_eq!(bench.refused(rotate(&first, &of_p, at)), "ca_not_followed", "another site's CA");
    assert_eq!(bench.refused(rotate(&first, &next, Position::new(1, 9))), "ca_not_followed", "another life's word");
    // Replay a warrant from before the last rotation.
    let old = rotate(&first, &next, at);
    bench.ok(old.clone());
    let waiting = bench.state.site().waits_for().unwrap().0;
    waiting.into_iter().for_each(|member| drop(bench.ok(renewed(member, &next))));
    bench.ok(retire(&next, false));
    assert_eq!(bench.refused(old), "ca_not_followed");
    let stale = rotate(&next, &foreign, at);
    assert_eq!(bench.refused(stale), "ca_not_followed", "it is older than the present CA");
}

/// Runs a rotation from `before` to `next` to completion.
fn complete_rotation(bench: &mut Bench, before: &Authority, next: &Authority) {
    bench.ok(rotate(before, next, bench.state.applied));
    let (members, peers) = bench.state.site().waits_for().unwrap();
    members.into_iter().for_each(|member| drop(bench.ok(renewed(member, next))));
    peers.into_iter().for_each(|cap| drop(bench.ok(Command::Followed { cap, ca: next.fingerprint() })));
    bench.ok(retire(next, false));
}

/// Returns a site that is paired with q and has pinned the CA `first`.
fn paired(first: &Authority) -> Bench {
    let mut p = Bench::founded_with(ca('p', 50).certificate());
    p.at = NOW;
    // The fixture's own cluster is called r.
    let line = CaLine::of(first.certificate().to_vec());
    p.ok(Command::Pair {
        peer: Box::new(Peer { ca: first.certificate().to_vec(), line, ..peer('q', 5) }),
        ticket: None,
    });
    p
}

fn follow(bench: &Bench) -> Command {
    Command::Follow { cap: cap('q'), line: Box::new(bench.state.trust.ca.line.clone()) }
}

fn pins(p: &Bench) -> Vec<Fingerprint> {
    p.state.peers.get(&cap('q')).unwrap().line.trusted().iter().map(|ca| ca_fingerprint(ca)).collect()
}

/// A cluster called q with CAs of its own.
fn q() -> (Bench, Vec<Authority>) {
    let cas: Vec<Authority> = (0..8).map(|number| ca('q', 100 + number)).collect();
    let mut found = founding();
    (found.cap, found.ca) = (cap('q'), cas[0].certificate().to_vec());
    let mut bench = Bench::founded_as(found);
    bench.at = NOW;
    bench.join("q2", 2);
    (bench, cas)
}

#[test]
fn peer_accepts_successor_ca_signed_by_pinned_ca() {
    let (mut q, cas) = q();
    let mut p = paired(&cas[0]);
    q.ok(rotate(&cas[0], &cas[1], q.state.applied));
    p.ok(follow(&q));
    assert_eq!(pins(&p), [cas[0].fingerprint(), cas[1].fingerprint()]);
    p.ok(follow(&q));
    let earlier = follow(&q);
    let (members, _) = q.state.site().waits_for().unwrap();
    members.into_iter().for_each(|member| drop(q.ok(renewed(member, &cas[1]))));
    q.ok(retire(&cas[1], false));
    p.ok(follow(&q));
    assert_eq!(p.refused(earlier), "ca_not_followed", "what is older comes late");
    assert_eq!(pins(&p), [cas[1].fingerprint()]);
    // A peer is still identified by its original CA after a rotation.
    assert_eq!(p.state.peers.get(&cap('q')).unwrap().ca, cas[0].certificate());
}

#[test]
fn peer_catches_up_on_missed_ca_rotations_only_within_chain_limit() {
    let (mut q, cas) = q();
    let mut p = paired(&cas[0]);
    for pair in cas.windows(2).take(SUCCESSIONS_MAX) {
        complete_rotation(&mut q, &pair[0], &pair[1]);
    }
    let mut late = p.clone();
    p.ok(follow(&q));
    assert_eq!(pins(&p), [cas[SUCCESSIONS_MAX].fingerprint()]);
    complete_rotation(&mut q, &cas[SUCCESSIONS_MAX], &cas[SUCCESSIONS_MAX + 1]);
    assert_eq!(q.state.trust.ca.line.after.len(), SUCCESSIONS_MAX, "older ones are forgotten");
    let Err(refusal) = late.run(follow(&q)) else { panic!("it follows what it cannot know") };
    assert!(refusal.code == "ca_not_followed" && refusal.remedy.unwrap().contains("peer invite"));
    assert_eq!(pins(&late), [cas[0].fingerprint()]);
    p.ok(follow(&q));
}

#[test]
fn forged_or_conflicting_successor_ca_of_peer_is_rejected() {
    let (mut q, cas) = q();
    let mut p = paired(&cas[0]);
    let follow_cascade = |first: &Authority, after: Vec<Succession>, rotating, index| {
        let line = CaLine { first: first.certificate().to_vec(), after, rotating, changed: Position::new(0, index) };
        Command::Follow { cap: cap('q'), line: Box::new(line) }
    };
    let at = Position::new(0, 50);
    let forged = Succession { warrant: step(&cas[2], &cas[1], at).warrant, ca: cas[1].certificate().to_vec() };
    assert_eq!(p.refused(follow_cascade(&cas[0], vec![forged.clone()], true, 60)), "ca_not_followed");
    assert_eq!(p.refused(follow_cascade(&cas[0], vec![forged], false, 60)), "ca_not_followed");
    assert_eq!(p.refused(follow_cascade(&cas[3], vec![], false, 60)), "ca_not_followed", "a CA out of nowhere");
    let of_r = ca('r', 77);
    assert_eq!(
        p.refused(follow_cascade(&cas[0], vec![step(&cas[0], &of_r, at)], true, 60)),
        "ca_not_followed",
        "for another CAP"
    );
    assert_eq!(pins(&p), [cas[0].fingerprint()]);
    q.ok(rotate(&cas[0], &cas[1], q.state.applied));
    p.ok(follow(&q));
    // A stolen old key later signs a different successor.
    assert_eq!(p.refused(follow_cascade(&cas[0], vec![step(&cas[0], &cas[4], at)], true, 90)), "ca_not_followed");
    assert_eq!(p.refused(follow_cascade(&cas[0], vec![], false, 90)), "ca_not_followed", "nor is it taken back");
    assert_eq!(pins(&p), [cas[0].fingerprint(), cas[1].fingerprint()]);
}

#[test]
fn quorum_loss_recovery_keeps_new_ca_only_if_surviving_host_has_certificate_from_it() {
    for has_renewed in [true, false] {
        let (mut q, cas) = q();
        let mut p = paired(&cas[0]);
        q.ok(rotate(&cas[0], &cas[1], q.state.applied));
        if has_renewed {
            q.ok(renewed(R1, &cas[1]));
        }
        p.ok(follow(&q));
        let state = q.state.clone();
        q.recover(state, R1, &[]);
        let kept =
            if has_renewed { vec![cas[0].fingerprint(), cas[1].fingerprint()] } else { vec![cas[0].fingerprint()] };
        assert_eq!(trusted(&q.state), kept);
        p.ok(follow(&q));
        assert_eq!(pins(&p), kept);
        // If the recovery dropped the new CA, a rotation to a different one can start.
        let next = if has_renewed { &cas[1] } else { &cas[2] };
        if !has_renewed {
            q.ok(rotate(&cas[0], next, q.state.applied));
            q.ok(renewed(R1, next));
        }
        q.ok(retire(next, false));
        p.ok(follow(&q));
        assert_eq!(pins(&p), [next.fingerprint()]);
    }
}

#[test]
fn pairing_again_cannot_replace_pinned_ca() {
    let (mut q, cas) = q();
    let mut p = paired(&cas[0]);
    let known = p.state.peers.get(&cap('q')).unwrap().clone();
    let pair = |line: CaLine| Command::Pair { peer: Box::new(Peer { line, ..known.clone() }), ticket: None };
    let mut claimed = CaLine::of(cas[5].certificate().to_vec());
    claimed.changed = Position::new(0, 99);
    assert_eq!(p.refused(pair(claimed)), "ca_not_followed");
    q.ok(rotate(&cas[0], &cas[1], q.state.applied));
    p.ok(pair(q.state.trust.ca.line.clone()));
    assert_eq!(pins(&p).len(), 2);
    p.ok(pair(CaLine::of(cas[0].certificate().to_vec())));
    assert_eq!(pins(&p).len(), 2, "an older word changes nothing");
}
