//! A sample response to `cluster status`.

use super::*;

pub fn cluster_status() -> ClusterStatus {
    let member = |node, number, role, state, address: &str| MemberStatus {
        node: name(node),
        id: MemberId::from_number(number),
        role,
        state,
        address: address.parse().unwrap(),
        version: Some("0.1.0".to_owned()),
        level: Some(Level(2)),
    };
    ClusterStatus {
        cluster: name("Cluster-R"),
        cap: name("r-broker-cap.contoso.com"),
        node: name("r1"),
        role: MemberRole::Voter,
        owner: Some(name("r1")),
        term: Some(Term::from_number(3)),
        quorate: true,
        level: Level(2),
        settings_revision: Revision::from_number(12),
        members: vec![
            member("r1", 1, MemberRole::Voter, NodeState::Up, "10.0.0.11:7443"),
            member("rw", 9, MemberRole::Witness, NodeState::Suspect, "10.0.0.13:7443"),
        ],
        cap_address: Some(cap_address()),
        ca: CaStatus { present: Fingerprint([0xab; 32]).into(), rotation: None },
        tolerates_losses: 0,
        warnings: vec!["two voters survive no loss: add a witness".to_owned()],
    }
}
