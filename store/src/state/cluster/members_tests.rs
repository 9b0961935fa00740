//! Joining and removing hosts.

use landfall_proto::id::{MemberId, UnixMillis};
use landfall_proto::model::{Command, Outcome, Ticket, TicketKind};

use crate::state::fixture::{Bench, HOUR, JOIN, R1, member, node, replaces};

#[test]
fn cluster_join_token_admits_only_one_host_key_and_only_until_it_expires() {
    let mut bench = Bench::founded();
    bench.ticket(1, JOIN);
    let Outcome::Joined(id) = bench.ok(bench.join_command(1, "r2", 2)) else { panic!() };
    assert_eq!(id.0, bench.state.cluster.members_changed, "the id is the position of the entry");
    assert_eq!(bench.ok(bench.join_command(1, "r2", 2)), Outcome::Joined(id), "the answer was lost");
    assert_eq!(bench.refused(bench.join_command(1, "r3", 3)), "ticket_used");
    assert_eq!(bench.refused(bench.join_command(1, "r3", 2)), "key_in_use");
    assert_eq!(bench.refused(bench.join_command(8, "r3", 3)), "unknown_ticket");
    bench.ticket(2, JOIN);
    assert_eq!(bench.refused(bench.join_command(2, "r4", 2)), "key_in_use", "a key joins once");
    assert_eq!(bench.ok(bench.join_command(2, "r2", 2)), Outcome::Joined(id), "its certificate ended while it slept");
    assert_eq!(bench.refused(bench.join_command(2, "r3", 3)), "ticket_used");
    bench.ticket(3, TicketKind::Join { witness: true, replaces: None });
    assert_eq!(bench.refused(bench.join_command(3, "r2", 2)), "key_in_use", "what a host is does not change that way");
    bench.at += HOUR;
    assert_eq!(bench.refused(bench.join_command(2, "r2", 2)), "ticket_expired");
    bench.ticket(4, TicketKind::Pair);
    assert_eq!(bench.refused(bench.join_command(4, "r3", 3)), "unknown_ticket", "a pairing code admits no host");
    assert_eq!(bench.state.cluster.tickets.len(), 1, "expired tickets are gone");
}

#[test]
fn removed_host_cannot_rejoin_with_its_already_used_join_token() {
    let mut bench = Bench::founded();
    bench.join("r2", 2);
    let r3 = bench.join("r3", 3);
    bench.ok(Command::Remove(r3));
    assert_eq!(bench.refused(bench.join_command(3, "r3", 3)), "ticket_used");
    let again = bench.join("r3", 4);
    assert!(again > r3, "ids are never used again");
}

#[test]
fn joining_under_an_existing_host_name_requires_a_replacement_join_token() {
    let mut bench = Bench::founded();
    let old = bench.join("r2", 2);
    bench.ticket(11, JOIN);
    assert_eq!(bench.refused(bench.join_command(11, "r2", 4)), "name_taken");
    bench.ticket(12, replaces("r2"));
    assert_eq!(bench.refused(bench.join_command(12, "r5", 4)), "ticket_for_other_node");
    let Outcome::Joined(new) = bench.ok(bench.join_command(12, "r2", 4)) else { panic!() };
    assert!(new > old && !bench.state.cluster.members.contains(&old));
    assert_eq!(bench.state.cluster.member_named(&node("r2")).unwrap().id, new);
    let expires_at = UnixMillis(bench.at + HOUR);
    let unknown = Ticket { id: 13, secret: [0; 32], kind: replaces("r9"), expires_at, used_by: None };
    assert_eq!(bench.refused(Command::AddTicket(unknown)), "not_found");
}

#[test]
fn leader_and_last_non_witness_host_cannot_be_removed_from_the_cluster() {
    let mut bench = Bench::founded();
    bench.witness("rw", 9);
    assert_eq!(bench.refused(Command::Remove(R1)), "last_node");
    bench.join("r2", 2);
    assert_eq!(bench.refused(Command::Remove(R1)), "is_owner");
    assert_eq!(bench.refused(Command::Remove(MemberId::from_number(99))), "not_found");
}

#[test]
fn updating_a_host_address_changes_the_member_list_only_if_the_address_differs() {
    let mut bench = Bench::founded();
    let same = member(R1, "r1", 1);
    let before = bench.state.cluster.members_changed;
    bench.ok(Command::Readdress { member: R1, control: same.control, data: same.data, outside: Default::default() });
    assert_eq!(bench.state.cluster.members_changed, before);
    let moved = "10.9.9.9:7443".parse().unwrap();
    bench.ok(Command::Readdress { member: R1, control: moved, data: same.data, outside: Default::default() });
    let list = bench.state.cluster.member_list().unwrap();
    assert!(list.position > before && list.members[0].control == moved);
}
