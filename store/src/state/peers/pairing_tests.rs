//! Pairing with other clusters, and their authorization.

use landfall_proto::id::{Fingerprint, MemberId, Position, UnixMillis};
use landfall_proto::model::{Command, MemberList, TicketKind};

use crate::state::fixture::{Bench, HOUR, cap, entry, founding, member, name, peer};

#[test]
fn pairing_rejects_duplicate_ca_or_site_name() {
    let mut bench = Bench::founded();
    let pair = |peer| Command::Pair { peer: Box::new(peer), ticket: None };
    bench.ok(pair(peer('p', 5)));
    let mut renamed = peer('q', 5);
    renamed.ca = peer('p', 5).ca;
    assert_eq!(bench.refused(pair(renamed)), "ca_in_use");
    let mut remade = peer('p', 9);
    remade.ca = vec![0; 10];
    assert_eq!(bench.refused(pair(remade)), "cap_in_use");
    let mut own = peer('x', 5);
    own.ca = founding().ca;
    assert_eq!(bench.refused(pair(own)), "same_cluster");
    assert_eq!(bench.refused(pair(peer('r', 5))), "same_cluster");
    bench.ok(pair(peer('p', 3)));
    assert_eq!(bench.state.peers.get(&cap('p')).unwrap().list.position, Position::new(0, 5), "no older list");
}

#[test]
fn site_pairing_code_is_reusable_only_by_the_same_public_key_and_only_until_it_expires() {
    let mut bench = Bench::founded();
    bench.ticket(1, TicketKind::Pair);
    let pair =
        |key, letter| Command::Pair { peer: Box::new(peer(letter, 1)), ticket: Some((1, Fingerprint([key; 32]))) };
    bench.ok(pair(50, 'p'));
    bench.ok(pair(50, 'p'));
    assert_eq!(bench.refused(pair(51, 'q')), "ticket_used");
    bench.at += HOUR;
    assert_eq!(bench.refused(pair(50, 'p')), "ticket_expired");
}

#[test]
fn pairing_code_that_grants_replication_does_so_once_and_keeps_existing_authorizations() {
    let mut bench = Bench::founded();
    let pair = |id, letter| Command::Pair { peer: Box::new(peer(letter, 1)), ticket: Some((id, Fingerprint([5; 32]))) };
    bench.ticket(1, TicketKind::Pair);
    bench.ok(pair(1, 'o'));
    assert!(!bench.state.resolved_settings().replication_enabled);
    for id in [2, 3] {
        bench.ticket(id, TicketKind::PairAndAuthorize);
    }
    bench.ok(pair(2, 'p'));
    assert_eq!(bench.state.site().permit(&cap('p')).unwrap().storage.as_str(), "default");
    assert!(!bench.state.trust.is_trusted(&cap('p')) && bench.state.site().permit(&cap('o')).is_err());
    bench.ok(Command::Deauthorize(name(cap('p').as_str())));
    bench.ok(pair(2, 'p'));
    assert_eq!(bench.state.site().permit(&cap('p')).unwrap_err().code, "unauthorized_primary");
    bench.ok(Command::Authorize(entry("*.contoso.com", "T")));
    bench.ok(pair(3, 'q'));
    assert_eq!(bench.state.site().permit(&cap('q')).unwrap().trust_group.as_str(), "T");
}

#[test]
fn stale_peer_member_list_is_rejected() {
    let mut bench = Bench::founded();
    bench.ok(Command::Pair { peer: Box::new(peer('p', 5)), ticket: None });
    let list = |position, names: &[&str]| {
        let member = |(id, name): (usize, &&str)| member(MemberId::from_number(id as u64 + 1), name, 100 + id as u8);
        let members = names.iter().enumerate().map(member).collect();
        Command::Relist(MemberList {
            cap: cap('p'),
            position: Position::new(0, position),
            members,
            cap_addresses: Vec::new(),
            level: Default::default(),
        })
    };
    assert_eq!(bench.refused(list(4, &["p1", "p2"])), "stale_list");
    assert_eq!(bench.refused(list(5, &["p1", "p2"])), "stale_list", "the same position with another content");
    bench.at += 10;
    bench.ok(list(6, &["p1", "p2"]));
    let peer = bench.state.peers.get(&cap('p')).unwrap();
    assert_eq!((peer.list.members.len(), peer.confirmed_at), (2, UnixMillis(bench.at)));
    assert_eq!(bench.refused(list(7, &[])), "invalid_value");
    bench.ok(Command::Unpair(cap('p')));
    assert_eq!(bench.refused(list(8, &["p1"])), "not_found");
}

#[test]
fn most_specific_authorization_entry_wins() {
    let (mut bench, _) = Bench::ready();
    bench.ok(Command::Deauthorize(name("p-broker-cap.contoso.com")));
    let group =
        |bench: &Bench| bench.state.site().permit(&cap('p')).map(|permit| permit.trust_group.as_str().to_owned());
    assert_eq!(group(&bench).unwrap_err().code, "unauthorized_primary");
    bench.ok(Command::Authorize(entry("*", "any")));
    assert_eq!(group(&bench).unwrap(), "any");
    bench.ok(Command::Authorize(entry("*.contoso.com", "domain")));
    assert_eq!(group(&bench).unwrap(), "domain");
    bench.ok(Command::Authorize(entry("p-broker-cap.contoso.com", "exact")));
    assert_eq!(group(&bench).unwrap(), "exact");
    let stranger = bench.state.site().permit(&cap('q')).unwrap_err();
    assert_eq!(stranger.code, "unknown_peer", "a wildcard matches pinned names only");
    assert_eq!(bench.refused(Command::Deauthorize(name("*.example.com"))), "not_found");
}

#[test]
fn authorization_entries_cannot_be_added_while_any_server_is_allowed() {
    let (mut bench, _) = Bench::ready();
    bench.ok(Command::Pair { peer: Box::new(peer('q', 1)), ticket: None });
    assert_eq!(bench.state.site().permit(&cap('q')).unwrap_err().code, "unauthorized_primary");
    bench.set(&[("allowed_from_any_server", "true"), ("default_storage_location", "big")]);
    let permit = bench.state.site().permit(&cap('q')).unwrap();
    assert_eq!((permit.trust_group.as_str(), permit.storage.as_str()), ("DEFAULT", "big"));
    assert_eq!(bench.refused(Command::Authorize(entry("q.contoso.com", "T"))), "any_server_allowed");
    bench.ok(Command::Deauthorize(name("p-broker-cap.contoso.com")));
}
