//! Trust in a primary site's VM definitions, and its resource limits.

use landfall_proto::model::{Allowance, Amendment, Command, Networks, Outcome, Quota};

use crate::state::State;
use crate::state::fixture::{Bench, cap, entry, name};

const P: &str = "p-broker-cap.contoso.com";

fn trust(primary: &str, trusted: bool, storage: Option<&str>) -> Command {
    amend(primary, Amendment { trusted: Some(trusted), storage: storage.map(name), ..Amendment::default() })
}

fn amend(primary: &str, amendment: Amendment) -> Command {
    Command::Amend(name(primary), Box::new(amendment))
}

fn is_trusted(bench: &Bench, letter: char) -> bool {
    assert_eq!(State::from_archive(&bench.state.archive().unwrap()).unwrap(), bench.state);
    bench.state.trust.is_trusted(&cap(letter))
}

#[test]
fn marking_a_site_trusted_leaves_its_authorization_unchanged_and_ends_with_that_authorization() {
    let (mut bench, _) = Bench::ready();
    let before = bench.state.site().permit(&cap('p')).unwrap();
    assert!(!is_trusted(&bench, 'p'));
    for withdrawal in [trust(P, false, None), Command::Authorize(entry(P, "T1")), Command::Deauthorize(name(P))] {
        assert_eq!(bench.ok(trust(P, true, None)), Outcome::Done);
        assert!(is_trusted(&bench, 'p') && !is_trusted(&bench, 'q'));
        assert_eq!(bench.state.site().permit(&cap('p')).unwrap(), before);
        bench.ok(withdrawal);
        assert!(!is_trusted(&bench, 'p') && bench.state.trust.trusted.is_empty());
    }
    bench.ok(trust(P, true, Some("ssd")));
    assert_eq!(bench.state.site().permit(&cap('p')).unwrap().storage.as_str(), "ssd");
}

#[test]
fn site_authorized_by_wildcard_keeps_its_trust_group_and_can_be_marked_trusted_individually() {
    let (mut bench, _) = Bench::ready();
    bench.ok(Command::Deauthorize(name(P)));
    bench.ok(Command::Authorize(entry("*.contoso.com", "domain")));
    bench.ok(trust(P, true, None));
    assert_eq!(bench.state.site().permit(&cap('p')).unwrap().trust_group.as_str(), "domain");
    assert!(is_trusted(&bench, 'p') && !is_trusted(&bench, 'q'));
    bench.ok(trust("*.contoso.com", true, None));
    bench.ok(trust(P, false, None));
    assert!(!is_trusted(&bench, 'p') && is_trusted(&bench, 'q'));
}

#[test]
fn allowing_any_server_trusts_no_site_without_explicit_entry() {
    let (mut bench, _) = Bench::ready();
    bench.ok(Command::Deauthorize(name(P)));
    bench.set(&[("allowed_from_any_server", "true"), ("default_storage_location", "big")]);
    let before = bench.state.site().permit(&cap('p')).unwrap();
    assert!(!is_trusted(&bench, 'p'));
    assert_eq!(bench.refused(trust(P, true, Some("ssd"))), "any_server_allowed");
    bench.ok(trust(P, true, None));
    assert!(is_trusted(&bench, 'p') && !is_trusted(&bench, 'q'));
    bench.set(&[("allowed_from_any_server", "false")]);
    assert_eq!(bench.state.site().permit(&cap('p')).unwrap(), before);
}

#[test]
fn authorizing_a_site_again_keeps_its_disk_quota_and_allowed_networks() {
    let (mut bench, _) = Bench::ready();
    let limits = Allowance { quota: Quota(Some(1 << 30)), networks: "br1".parse().unwrap() };
    let quota = |quota| Amendment { quota: Some(quota), ..Amendment::default() };
    let networks = |networks| Amendment { networks: Some(networks), ..Amendment::default() };
    bench.ok(Command::Deauthorize(name(P)));
    bench.ok(amend("*.contoso.com", quota(limits.quota)));
    bench.ok(amend("*.contoso.com", networks(limits.networks.clone())));
    for command in [Command::Authorize(entry(P, "T1")), Command::Authorize(entry(P, "T2")), trust(P, true, None)] {
        bench.ok(command);
        assert_eq!(bench.state.trust.allowance(&cap('p')), limits);
    }
    assert_eq!(bench.refused(amend(P, quota(Quota(Some(5))))), "invalid_value");
    bench.ok(amend(P, quota(Quota(None))));
    assert!(is_trusted(&bench, 'p'));
    assert_eq!(bench.state.trust.allowance(&cap('p')), Allowance { quota: Quota(None), ..limits.clone() });
    bench.ok(amend(P, networks(Networks(None))));
    assert_eq!(
        (bench.state.trust.allowance(&cap('p')), bench.state.trust.allowance(&cap('q'))),
        (Allowance::default(), limits)
    );
    bench.ok(Command::Deauthorize(name("*.contoso.com")));
    assert!(bench.state.trust.allowances.is_empty());
}
