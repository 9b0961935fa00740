//! Authentication in the join protocol: identities, trust and ticket proofs.

use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::{DialError, Link};
use landfall_proto::id::Fingerprint;
use landfall_proto::invitation::{is_proven, proof};
use landfall_proto::trust::{Caller, Distrust};

use crate::fixture::{Agent, Cluster, fqdn, label, soon};

const TICKET: u64 = 4711;
const SECRET: [u8; 32] = [5; 32];

/// Opens a join connection from `stranger` to r1. Returns the client's end and the server's end.
async fn connected(stranger: &Agent, r1: &Agent, r: &Cluster) -> (Link, Link) {
    let address = r1.control.local_address().unwrap();
    let near = soon(stranger.control.dial_join(address, &r.cap, r.authority.fingerprint())).await.unwrap();
    let far = soon(r1.control.accept()).await.unwrap();
    assert_eq!(far.alpn(), Alpn::Join);
    (near, far)
}

#[tokio::test]
async fn cluster_join_proof_is_valid_only_for_its_secret_token_id_and_connection() {
    let mut r = Cluster::found("r", 60);
    let r1 = r.member("r1", 1);
    r.update_trust(&r1, &[]);
    let stranger = Agent::stranger(61);
    let (near, far) = connected(&stranger, &r1, &r).await;
    assert_eq!(*far.caller(), Caller::Stranger { key: stranger.control.identity().key().fingerprint() });
    assert_eq!(label(&near.caller()), "unlisted r1.contoso.com");
    let good = proof(near.connection(), TICKET, &SECRET).unwrap();
    assert!(is_proven(far.connection(), TICKET, &SECRET, &good).unwrap());
    assert!(!is_proven(far.connection(), TICKET, &[6; 32], &good).unwrap());
    assert!(!is_proven(far.connection(), TICKET + 1, &SECRET, &good).unwrap());
    let mut bent = good;
    bent[31] ^= 1;
    assert!(!is_proven(far.connection(), TICKET, &SECRET, &bent).unwrap());
    let (_near, other) = connected(&stranger, &r1, &r).await;
    assert!(!is_proven(other.connection(), TICKET, &SECRET, &good).unwrap());
}

#[tokio::test]
async fn joining_host_trusts_only_the_site_named_in_its_token() {
    let mut r = Cluster::found("r", 62);
    let r1 = r.member("r1", 1);
    r.update_trust(&r1, &[]);
    let stranger = Agent::stranger(63);
    let address = r1.control.local_address().unwrap();
    let error = soon(stranger.control.dial_join(address, &r.cap, Fingerprint([0; 32]))).await.unwrap_err();
    assert!(matches!(error, DialError::Untrusted { distrust: Distrust::UnknownIssuer, .. }), "{error}");
    let other = fqdn("x-broker-cap.contoso.com");
    let error = soon(stranger.control.dial_join(address, &other, r.authority.fingerprint())).await.unwrap_err();
    assert!(matches!(error, DialError::Untrusted { distrust: Distrust::WrongCap { .. }, .. }), "{error}");
}

#[tokio::test]
async fn pairing_connection_is_anonymous_and_survives_trust_changes() {
    let (mut r, mut p) = (Cluster::found("r", 64), Cluster::found("p", 65));
    let (r1, p1) = (r.member("r1", 1), p.member("p1", 1));
    r.update_trust(&r1, &[]);
    p.update_trust(&p1, &[]);
    let (near, far) = connected(&p1, &r1, &r).await;
    assert_eq!(*far.caller(), Caller::Stranger { key: p1.member().key });
    // Trust changes do not close a join connection at either end.
    r.update_trust(&r1, &[&p]);
    p.update_trust(&p1, &[&r]);
    assert_eq!((r1.control.examine(), p1.control.examine()), (0, 0));
    assert!(!near.is_closed() && !far.is_closed());
}
