//! Whose definitions are trusted.

use landfall_proto::level::Form;
use landfall_proto::model::{Command, Outcome};

use super::State;
use super::fixture::{Bench, cap, entry, name};

const P: &str = "p-broker-cap.contoso.com";

fn trust(primary: &str, trusted: bool, storage: Option<&str>) -> Command {
    Command::Trust { form: Form, primary: name(primary), trusted, storage: storage.map(name), trust_group: None }
}

fn is_trusted(bench: &Bench, letter: char) -> bool {
    assert_eq!(State::from_archive(&bench.state.archive().unwrap()).unwrap(), bench.state);
    bench.state.is_trusted(&cap(letter))
}

#[test]
fn trust_changes_nothing_else_of_an_entry_and_goes_with_it() {
    let (mut bench, _) = Bench::ready();
    let before = bench.state.permit(&cap('p')).unwrap();
    assert!(!is_trusted(&bench, 'p'));
    for withdrawal in [trust(P, false, None), Command::Authorize(entry(P, "T1")), Command::Deauthorize(name(P))] {
        assert_eq!(bench.ok(trust(P, true, None)), Outcome::Done);
        assert!(is_trusted(&bench, 'p') && !is_trusted(&bench, 'q'));
        assert_eq!(bench.state.permit(&cap('p')).unwrap(), before);
        bench.ok(withdrawal);
        assert!(!is_trusted(&bench, 'p') && bench.state.trusted.is_empty());
    }
    bench.ok(trust(P, true, Some("ssd")));
    assert_eq!(bench.state.permit(&cap('p')).unwrap().storage.as_str(), "ssd");
}

#[test]
fn one_primary_under_a_wildcard_keeps_its_group_and_has_its_own_trust() {
    let (mut bench, _) = Bench::ready();
    bench.ok(Command::Deauthorize(name(P)));
    bench.ok(Command::Authorize(entry("*.contoso.com", "domain")));
    bench.ok(trust(P, true, None));
    assert_eq!(bench.state.permit(&cap('p')).unwrap().trust_group.as_str(), "domain");
    assert!(is_trusted(&bench, 'p') && !is_trusted(&bench, 'q'));
    bench.ok(trust("*.contoso.com", true, None));
    bench.ok(trust(P, false, None));
    assert!(!is_trusted(&bench, 'p') && is_trusted(&bench, 'q'));
}

#[test]
fn while_any_server_is_allowed_nobody_is_trusted_until_an_entry_says_so() {
    let (mut bench, _) = Bench::ready();
    bench.ok(Command::Deauthorize(name(P)));
    bench.set(&[("allowed_from_any_server", "true"), ("default_storage_location", "big")]);
    let before = bench.state.permit(&cap('p')).unwrap();
    assert!(!is_trusted(&bench, 'p'));
    assert_eq!(bench.refused(trust(P, true, Some("ssd"))), "any_server_allowed");
    bench.ok(trust(P, true, None));
    assert!(is_trusted(&bench, 'p') && !is_trusted(&bench, 'q'));
    bench.set(&[("allowed_from_any_server", "false")]);
    assert_eq!(bench.state.permit(&cap('p')).unwrap(), before);
}
