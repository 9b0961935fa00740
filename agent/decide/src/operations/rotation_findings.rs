//! `doctor` checks for members and peers that delay a CA rotation.

use std::time::Duration;

use landfall_proto::id::UnixMillis;

use landfall_api::shapes::doctor::Problem;

use crate::codes;

/// How long a rotation may run before it causes warnings. It takes seconds if all nodes are up.
const GRACE_PERIOD: Duration = Duration::from_secs(60);

/// The state of a CA rotation in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RotationFact {
    /// When the rotation started.
    pub begun_at: UnixMillis,
    /// The rotation's deadline, formatted for display.
    pub ends_by: String,
    /// Members without a certificate from the new CA, and whether each is reachable.
    pub nodes: Vec<(String, bool)>,
    /// Paired sites that have not accepted the new CA.
    pub peers: Vec<String>,
}

/// Returns a warning for each member or peer that delays the rotation.
pub fn findings(fact: &RotationFact, now: UnixMillis) -> Vec<Problem> {
    if u128::from(now.0.saturating_sub(fact.begun_at.0)) < GRACE_PERIOD.as_millis() {
        return Vec::new();
    }
    let end = format!("the CA rotation will wait until {}", fact.ends_by);
    let finish = "to finish the rotation without waiting, run `landfall cluster rotate-ca --finish`";
    let nodes = fact.nodes.iter().map(|(node, live)| {
        let remedy = match live {
            true => "search the host's log for `certificate_not_renewed` to find the reason".to_owned(),
            false => {
                format!("start the host's agent; if the host is permanently lost, run `landfall node remove {node}`")
            }
        };
        let message = format!("the host has no certificate from the new CA yet; {end}");
        Problem::warning(codes::CA_ROTATION_NODE, node, message, format!("{remedy}; {finish}"))
    });
    let peers = fact.peers.iter().map(|cap| {
        let message = format!("that site has not accepted the new CA yet; {end}");
        let remedy = format!(
            "check that the other site's agents are running and can reach this site, and search its events for \
             `peer_ca_refused`; if that site is permanently lost, run `landfall peer remove {cap}`; {finish}"
        );
        Problem::warning(codes::CA_ROTATION_PEER, cap, message, remedy)
    });
    nodes.chain(peers).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn stalled_ca_rotation_names_pending_hosts_and_peers_with_remedy() {
        let fact = RotationFact {
            begun_at: UnixMillis(1_000),
            ends_by: "2026-12-07".to_owned(),
            nodes: vec![("r3".to_owned(), false), ("r2".to_owned(), true)],
            peers: vec!["p.contoso.com".to_owned()],
        };
        assert!(findings(&fact, UnixMillis(60_000)).is_empty(), "it may be over in a moment");
        let found = findings(&fact, UnixMillis(61_000));
        let codes: Vec<&str> = found.iter().map(|finding| finding.code.as_str()).collect();
        assert_eq!(codes, ["ca_rotation_node", "ca_rotation_node", "ca_rotation_peer"]);
        assert!(found[0].remedy.contains("node remove r3") && found[1].remedy.contains("the host's log"));
        assert!(
            found.iter().all(|finding| finding.remedy.contains("--finish") && finding.message.contains("2026-12-07"))
        );
        assert!(findings(&RotationFact::default(), UnixMillis(u64::MAX)).is_empty());
    }

    proptest! {
        #[test]
        fn each_host_and_peer_site_delaying_ca_rotation_is_reported_after_one_minute(nodes in 0usize..5, peers in 0usize..5, waited in 0u64..120_000) {
            let fact = RotationFact {
                begun_at: UnixMillis(1_000),
                ends_by: "2026-12-07".to_owned(),
                nodes: (0..nodes).map(|number| (format!("r{number}"), number % 2 == 0)).collect(),
                peers: (0..peers).map(|number| format!("p{number}.contoso.com")).collect(),
            };
            let found = findings(&fact, UnixMillis(1_000 + waited));
            let expected = if waited < 60_000 { 0 } else { nodes + peers };
            prop_assert_eq!(found.len(), expected);
        }
    }
}
