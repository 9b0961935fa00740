//! `doctor` checks for the floating IP address of the site's client access point (CAP).

use landfall_api::shapes::doctor::Problem;

use crate::codes;

/// The state of the floating address, as seen by the node that runs the check.
#[derive(Clone, Debug, Default)]
pub struct CapAddressFact {
    /// The name by which other sites reach this site.
    pub cap: String,
    /// The floating addresses, formatted for display.
    pub addresses: String,
    /// The leader's name and whether it holds the address, or `None` if there is no leader.
    pub owner: Option<(String, bool)>,
    /// Why the leader does not hold the address.
    pub fault: Option<String>,
    /// The MAC address of another machine that uses the address.
    pub conflicting_mac: Option<String>,
    /// Why the leader cannot announce the address.
    pub announce_error: Option<String>,
    /// The members that would be unable to hold the address, each with the reason.
    pub unfit_members: Vec<(String, String)>,
    /// The addresses that this node tried to connect to, each with its error, if any.
    pub connect_results: Vec<(String, Option<String>)>,
}

impl CapAddressFact {
    /// Returns the number of checks performed.
    pub fn check_count(&self) -> usize {
        2 + self.connect_results.len()
    }
}

/// Returns the problems with the floating address, in no particular order.
pub fn findings(fact: &CapAddressFact) -> Vec<Problem> {
    let CapAddressFact { cap, addresses, .. } = fact;
    let mut findings = Vec::new();
    // A missing leader is reported by a separate finding.
    if let Some((leader, false)) = &fact.owner {
        let why = fact.fault.as_deref().unwrap_or("the host has only just become the leader, or has not reported yet");
        let message =
            format!("{leader} leads the site but does not have the site's floating address {addresses}: {why}");
        let remedy = "fix the problem on that host; until then, clients reach the site at the hosts' own addresses";
        findings.push(Problem::critical(codes::CAP_ADDRESS_UNHELD, cap, message, remedy));
    }
    if let Some(mac) = &fact.conflicting_mac {
        let message = format!(
            "{mac} is also using the site's floating address {addresses}, so some clients reach the wrong machine"
        );
        let remedy = "find the machine with that MAC address (`ip neigh`, or the switch's table) and remove the IP \
             address from it";
        findings.push(Problem::critical(codes::CAP_ADDRESS_FOREIGN, cap, message, remedy));
    }
    if let Some(why) = &fact.announce_error {
        let message = format!(
            "the leader cannot announce {addresses} or detect an address conflict ({why}), so clients in the \
             subnet need 5 to 40 s to find a new leader"
        );
        let remedy = "let the agents open /dev/net/tun (systemd: no PrivateDevices=), or give them CAP_NET_RAW as well";
        findings.push(Problem::warning(codes::CAP_ADDRESS_UNANNOUNCED, cap, message, remedy));
    }
    for (node, why) in &fact.unfit_members {
        let message = format!("the host would be unable to take over the site's floating address: {why}");
        let remedy = "fix this now, so that the host can take over if the current leader fails";
        findings.push(Problem::warning(codes::CAP_ADDRESS_UNFIT, node, message, remedy));
    }
    for (address, why) in &fact.connect_results {
        if let Some(why) = why {
            let message = format!("no agent answers at {address} from this host: {why}");
            let remedy = "check that this host has a route to that address, and that no firewall blocks UDP";
            findings.push(Problem::critical(codes::CAP_ADDRESS_UNREACHABLE, cap, message, remedy));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use landfall_api::shapes::doctor::Level;
    use proptest::prelude::*;

    use super::*;

    fn healthy() -> CapAddressFact {
        CapAddressFact {
            cap: "r.contoso.com".to_owned(),
            addresses: "10.0.0.50/24".to_owned(),
            owner: Some(("r1".to_owned(), true)),
            connect_results: vec![("10.0.0.50:7443".to_owned(), None)],
            ..CapAddressFact::default()
        }
    }

    #[test]
    fn each_floating_ip_problem_is_reported_once_with_severity_and_suggested_fix() {
        assert_eq!(findings(&healthy()), []);
        assert_eq!(findings(&CapAddressFact { owner: None, ..healthy() }), [], "that nobody owns it is told elsewhere");
        let unfit = vec![("r2".to_owned(), "there is no interface eth0".to_owned())];
        let unreached = vec![("10.0.0.50:7443".to_owned(), Some("silent".to_owned()))];
        let some = |text: &str| Some(text.to_owned());
        for (level, code, fact) in [
            (
                Level::Critical,
                "cap_address_unheld",
                CapAddressFact { owner: Some(("r1".to_owned(), false)), ..healthy() },
            ),
            (
                Level::Critical,
                "cap_address_foreign",
                CapAddressFact { conflicting_mac: some("52:54:00:00:00:01"), ..healthy() },
            ),
            (Level::Warning, "cap_address_unannounced", CapAddressFact { announce_error: some("EPERM"), ..healthy() }),
            (Level::Warning, "cap_address_unfit", CapAddressFact { unfit_members: unfit, ..healthy() }),
            (Level::Critical, "cap_address_unreachable", CapAddressFact { connect_results: unreached, ..healthy() }),
        ] {
            let found = findings(&fact);
            assert_eq!(found.len(), 1, "{found:?}");
            assert_eq!((found[0].level, found[0].code.as_str()), (level, code));
            assert!(!found[0].remedy.is_empty() && !found[0].about.is_empty(), "{found:?}");
        }
    }

    proptest! {
        #[test]
        fn any_combination_of_floating_ip_problems_gives_one_diagnostic_per_problem(
            held in any::<bool>(),
            foreign in any::<bool>(),
            unannounced in any::<bool>(),
            unfit in 0usize..4,
            silent in prop::collection::vec(any::<bool>(), 0..4),
        ) {
            let dialled = silent.iter().map(|silent| ("10.0.0.50:7443".to_owned(), silent.then(|| "silent".to_owned())));
            let fact = CapAddressFact {
                owner: Some(("r1".to_owned(), held)),
                conflicting_mac: foreign.then(|| "52:54:00:00:00:01".to_owned()),
                announce_error: unannounced.then(|| "EPERM".to_owned()),
                unfit_members: vec![("r2".to_owned(), "there is no interface eth0".to_owned()); unfit],
                connect_results: dialled.collect(),
                ..healthy()
            };
            let silent = silent.iter().filter(|silent| **silent).count();
            let faults = [!held, foreign, unannounced].into_iter().filter(|fault| *fault).count() + unfit + silent;
            prop_assert_eq!(findings(&fact).len(), faults);
        }
    }
}
