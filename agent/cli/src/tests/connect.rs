//! Tests the commands that give an agent the new address of another agent.

use landfall_api::shapes::samples;
use landfall_proto::invitation::{Purpose, from_text};
use landfall_proto::message::join::BY_KEY;

use super::*;

const ADDRESS: &str = "10.1.0.12:7443";

#[test]
fn cluster_and_peer_connect_commands_authenticate_by_key_without_a_join_secret() {
    let agent = Agent::start();
    let status = samples::cluster_status();
    assert_eq!(agent.ask(&["cluster", "connect", ADDRESS]).code, 0);
    let calls = agent.calls();
    assert_eq!(calls.iter().map(|call| call.0).collect::<Vec<_>>(), ["cluster_status", "cluster_join"]);
    let token = from_text(Purpose::Join, calls[1].1["token"].as_str().unwrap()).unwrap();
    assert_eq!((token.ticket, token.secret, token.agents), (BY_KEY, [0; 32], vec![ADDRESS.parse().unwrap()]));
    assert_eq!((token.cap, token.ca), (status.cap, status.ca.present.0));

    let peer = samples::peer_status();
    assert_eq!(agent.ask(&["peer", "connect", peer.cap.as_str(), ADDRESS]).code, 0);
    let calls = agent.calls();
    assert_eq!(calls.iter().map(|call| call.0).collect::<Vec<_>>(), ["peer_list", "peer_accept"]);
    let code = from_text(Purpose::Pair, calls[1].1["code"].as_str().unwrap()).unwrap();
    assert_eq!((code.ticket, code.cap, code.ca), (BY_KEY, peer.cap, peer.ca_key.0));
}

#[test]
fn connect_rejects_unknown_peer_and_malformed_address_locally() {
    let agent = Agent::start();
    let unknown = agent.ask(&["peer", "connect", "nobody.contoso.com", ADDRESS]);
    assert!(unknown.code == 4 && unknown.err.contains("landfall peer list"), "{unknown:?}");
    assert_eq!(agent.ask(&["cluster", "connect", "10.1.0.12"]).code, 2);
    assert_eq!(agent.calls().iter().map(|call| call.0).collect::<Vec<_>>(), ["peer_list"]);
}
